//! Tests that the default restart guard finds its evidence in the `INFO` of real servers. The rules and their
//! timing are tested in simulated time, in `in_memory/restart_evidence.rs`.

use std::time::Duration;

use redlock_redis_rs::{Error, Redlock};
use redlock_tests::harness::{
    adapter::Adapter,
    proxy::Proxy,
    server::{Server, eventually},
};

const TTL: Duration = Duration::from_secs(60);
const SOON: Duration = Duration::from_secs(10);
const ADAPTERS: [Adapter; 2] = [Adapter::RedisRs, Adapter::Fred];

fn new_manager(adapter: Adapter, urls: impl IntoIterator<Item = String>) -> Redlock {
    adapter.manager_of(urls).node_timeout(SOON).build().unwrap()
}

/// Returns a lock manager that has had a reply from the server at `url`.
async fn known(adapter: Adapter, url: String) -> Redlock {
    let redlock = new_manager(adapter, [url]);
    redlock.lock("other", TTL).await.unwrap().unlock().await.unwrap();
    redlock
}

async fn assert_waits(redlock: &Redlock, reason: &str) {
    let error = redlock.lock("x", TTL).await.unwrap_err();
    assert!(matches!(error, Error::NoQuorum(_)) && error.to_string().contains(reason), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_server_waits_unless_it_has_reloaded_its_append_only_file() {
    for adapter in ADAPTERS {
        let mut server = Server::start_durable();
        let redlock = known(adapter, server.url()).await;
        server.restart();
        redlock.lock("x", TTL).await.unwrap().forget();
        // The server still reports that its append-only file is enabled.
        server.restart_empty();
        assert_waits(&redlock, "has restarted").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rewritten_append_only_file_does_not_pass_for_a_reloaded_one() {
    let mut server = Server::start_durable();
    let redlock = known(Adapter::RedisRs, server.url()).await;
    server.restart_empty();
    server.command::<()>(&["SET", "data", "1"]);
    server.command::<()>(&["BGREWRITEAOF"]);
    assert!(eventually(SOON, || server.info("persistence", "aof_base_size") > 0.0).await);
    assert_waits(&redlock, "has restarted").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_manager_waits_for_a_server_that_loaded_a_snapshot() {
    let mut server = Server::start();
    server.command::<()>(&["SET", "data", "1"]);
    server.command::<()>(&["SAVE"]);
    server.restart();
    // Redis 6.2 does not report a snapshot.
    let reports_snapshot = server.command::<String>(&["INFO", "persistence"]).contains("rdb_last_load_keys");
    for adapter in ADAPTERS {
        let result = new_manager(adapter, [server.url()]).try_lock(format!("{adapter:?}"), TTL).await;
        assert_eq!(result.is_err_and(|error| error.to_string().contains("has restarted")), reports_snapshot);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_that_takes_over_an_address_waits() {
    let servers = Server::start_some(2);
    assert!(eventually(SOON, || servers[1].info("server", "uptime_in_seconds") >= 3.0).await);
    for adapter in ADAPTERS {
        let proxy = Proxy::to(&servers[0]);
        let redlock = known(adapter, proxy.url()).await;
        proxy.redirect_to(&servers[1]);
        proxy.cut();
        assert_waits(&redlock, "has taken over from another server").await;
    }
}
