//! Tests that the default restart guard finds its facts in the `INFO` of real servers. The rules and their
//! timing are tested in simulated time, in `in_memory/default_guard.rs`.

use std::{sync::Arc, time::Duration};

use redlock_redis_rs::{Error, Lock, RedisBackend, Redlock, TokioRuntime};
use redlock_tests::harness::{
    adapter::Adapter,
    proxy::Proxy,
    sentinel::{self, MASTER},
    server::{Server, eventually, wait_until},
};
use rstest::rstest;
use tokio::runtime::Builder;

const TTL: Duration = Duration::from_mins(1);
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
        assert_waits(&redlock, "has just started").await;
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
    assert_waits(&redlock, "has just started").await;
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
        assert_eq!(
            result.is_err_and(|error| error.to_string().contains("has just started")),
            reports_snapshot
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_that_takes_over_an_address_waits_even_with_max_ttl() {
    let (servers, max_ttl) = (Server::start_some(2), Duration::from_secs(5));
    let is_old = |server: &Server| server.info("server", "uptime_in_seconds") > max_ttl.as_secs_f64();
    assert!(eventually(2 * SOON, || servers.iter().all(is_old)).await);
    for (adapter, sets_max_ttl) in ADAPTERS.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let proxy = Proxy::to(&servers[0]);
        let builder = adapter.manager_of([proxy.url()]).node_timeout(SOON);
        let redlock = if sets_max_ttl { builder.max_ttl(max_ttl) } else { builder }.build().unwrap();
        // An inspection is enough to know a server.
        redlock.inspect("x").await.unwrap();
        proxy.redirect_to(&servers[1]);
        proxy.cut();
        let error = redlock.lock("x", max_ttl).await.unwrap_err().to_string();
        assert!(error.contains("has taken over from another server"), "{error}");
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_manager_gets_no_held_lock_after_every_server_has_crashed(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
    #[values(Server::start_with, Server::start_elsewhere)] start: fn(&[&str]) -> Server,
    #[values(1, 3)] count: usize,
) {
    let mut servers: Vec<_> = (0..count).map(|_| start(&[])).collect();
    let holder = adapter.manager(&servers).node_timeout(SOON).trust_restarted_servers().build().unwrap();
    let held = holder.lock("x", TTL).await.unwrap();
    // A request that is still in flight would be sent again after the restart, and store the key.
    assert!(eventually(SOON, || servers.iter().all(|server| server.get("x").is_some())).await);
    servers.iter_mut().for_each(Server::restart_empty);
    assert_waits(&new_manager(adapter, servers.iter().map(Server::url)), "has just started").await;
    assert!(held.is_valid());
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn append_only_file_exempts_a_new_server_elsewhere_only_if_it_is_the_only_server(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
) {
    let stock = Server::start_elsewhere(&[]);
    // Redis 6.2 does not report that it loaded no snapshot.
    let is_empty = stock.command::<String>(&["INFO", "persistence"]).contains("rdb_last_load_keys");
    let remedy = if is_empty {
        "`--appendonly yes`, but that flag erases an existing server's data"
    } else {
        "docs/restarts.md"
    };
    assert_waits(&new_manager(adapter, [stock.url()]), remedy).await;
    let long = new_manager(adapter, [stock.url()]).try_lock("x", 10 * TTL).await.unwrap_err().to_string();
    let (first_remedy, _) = long.split_once("TTL sets this wait").unwrap();
    assert_eq!(first_remedy.contains("`--appendonly yes`"), is_empty, "{long}");
    assert!(long.contains("in docs/restarts.md)"), "the message was cut off: {long}");

    let servers = [(); 3].map(|()| Server::start_elsewhere(&["--appendonly", "yes"]));
    assert_waits(&new_manager(adapter, servers.iter().map(Server::url)), "docs/restarts.md").await;
    drop(new_manager(adapter, [servers[0].url()]).try_lock("y", TTL).await.unwrap());
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn append_only_file_that_was_not_reloaded_does_not_shorten_the_wait(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
) {
    let mut server = Server::start_durable();
    let redlock = known(adapter, server.url()).await;
    server.restart_empty();
    let error = redlock.lock("x", 10 * TTL).await.unwrap_err().to_string();
    assert!(error.contains("TTL sets this wait"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_primary_with_a_file_waits_if_it_has_a_replica() {
    let (primary, replica) = (Server::start_elsewhere(&["--appendonly", "yes"]), Server::start());
    replica.command::<()>(&["REPLICAOF", "127.0.0.2", &primary.port().to_string()]);
    assert!(eventually(SOON, || primary.info("replication", "connected_slaves") == 1.0).await);
    for adapter in ADAPTERS {
        assert_waits(&new_manager(adapter, [primary.url()]), "s (see \"Avoiding the wait\"").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_primary_with_a_file_waits_if_a_sentinel_names_it() {
    let primary = Server::start_elsewhere(&["--appendonly", "yes"]);
    let sentinel =
        Server::start_sentinel(&format!("sentinel monitor {MASTER} 127.0.0.2 {} 1\n", primary.port()));
    let fred_url = sentinel::fred_url([&sentinel]);
    let redis_rs = RedisBackend::open_sentinel([sentinel.url()], MASTER, Default::default()).unwrap();
    let callers = Adapter::Fred.over_callers_connection(&fred_url).await;
    for node in [Arc::new(redis_rs), Adapter::Fred.open(&fred_url), callers] {
        let redlock =
            Redlock::builder(TokioRuntime::current()).node(node).node_timeout(SOON).build().unwrap();
        assert_waits(&redlock, "has just started").await;
    }
}

/// The server may not report that it has reloaded such a file, and the error must not ask for one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_whose_file_has_no_preamble_is_not_told_to_create_a_file() {
    let mut server = Server::start_elsewhere(&["--appendonly", "yes", "--aof-use-rdb-preamble", "no"]);
    let redlock = known(Adapter::RedisRs, server.url()).await;
    server.restart();
    if server.info("persistence", "aof_base_size") == 0.0 {
        assert_waits(&redlock, "s (see \"Avoiding the wait\"").await;
    } else {
        drop(redlock.lock("x", TTL).await.unwrap());
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn append_only_file_that_is_turned_on_later_does_not_make_an_only_server_new(
    #[values(false, true)] is_written: bool,
) {
    // The delay keeps the first write of the file from finishing.
    let server =
        Server::start_elsewhere(&["--rdb-key-save-delay", if is_written { "0" } else { "20000000" }]);
    server.command::<()>(&["SET", "data", "1"]);
    server.command::<()>(&["CONFIG", "SET", "appendonly", "yes"]);
    let in_progress = if is_written { 0.0 } else { 1.0 };
    assert!(eventually(SOON, || server.info("persistence", "aof_rewrite_in_progress") == in_progress).await);
    for adapter in ADAPTERS {
        assert_waits(&new_manager(adapter, [server.url()]), "has just started").await;
    }
    // This ends the process that writes the file.
    server.command::<()>(&["CONFIG", "SET", "appendonly", "no"]);
}

/// The address moves to the promoted server, and open connections stay, as they do when a DNS name changes.
/// A runtime that only inspects never notices that its server has become a replica.
#[rstest]
fn promoted_server_waits_only_once_while_another_runtime_stays_on_the_old_primary(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
) {
    let (old, new) = (Server::start_with(&["--repl-diskless-sync-delay", "0"]), Server::start());
    new.command::<()>(&["REPLICAOF", "127.0.0.1", &old.port().to_string()]);
    new.wait_for_replication_from(&old);
    wait_until("the replica is older than a restart would make it", || {
        new.info("server", "uptime_in_seconds") >= 3.0
    });
    let address = Proxy::to(&old);
    let [monitor, workers @ ..] =
        [(); 3].map(|()| Builder::new_current_thread().enable_all().build().unwrap());
    let redlock = monitor.block_on(async { new_manager(adapter, [address.url()]) });
    let inspect = || monitor.block_on(redlock.inspect("x")).unwrap();
    inspect();
    new.command::<()>(&["REPLICAOF", "NO", "ONE"]);
    address.redirect_to(&new);
    let mut names = 0..;
    let mut locks_on_both_workers = || {
        workers.each_ref().map(|worker| {
            inspect();
            let request = redlock.try_lock(names.next().unwrap().to_string(), Duration::from_secs(2));
            worker.block_on(request.into_future()).map(Lock::forget).is_ok()
        })
    };
    assert_eq!(locks_on_both_workers(), [false; 2]);
    wait_until("the wait has ended", || locks_on_both_workers() == [true; 2]);
    assert!((0..10).all(|_| locks_on_both_workers() == [true; 2]));
}
