//! Tests the release of a lock on one key, which uses `DELEX` or `DELIFEQ` where the server has that command.
//! On older servers, the same tests show that the script gives the same results.

use std::{
    assert_matches, fs,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use redlock_core::{Error, Redlock, TokioRuntime, UnlockOutcome};
use redlock_tests::harness::{
    adapter::Adapter::{self, Fred, RedisRs},
    fake::{Fake, Reply},
    proxy::{AfterDrop, Proxy},
    server::{Server, eventually},
};
use rstest::rstest;

const TTL: Duration = Duration::from_mins(1);
/// How many of a node's first releases use the script.
const SCRIPTED: usize = 4;
const SOON: Duration = Duration::from_secs(20);

fn manager(adapter: Adapter, url: String) -> Redlock {
    adapter.manager_of([url]).node_timeout(SOON).build().unwrap()
}

async fn lock_and_unlock(redlock: &Redlock, times: usize) {
    for _ in 0..times {
        assert_eq!(redlock.lock("a", TTL).await.unwrap().unlock().await.unwrap(), UnlockOutcome::Released);
    }
}

fn native_calls(server: &Server) -> u64 {
    server.calls("delex") + server.calls("delifeq")
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn release_removes_only_the_locks_own_key(#[values(RedisRs, Fred)] adapter: Adapter) {
    let server = Server::start_durable();
    let has_native = server.native_release_command().is_some();
    let redlock = manager(adapter, server.url());
    lock_and_unlock(&redlock, SCRIPTED).await;
    let before = native_calls(&server);
    for replacement in [&["SET", "a", "other"][..], &["DEL", "a"], &["RPUSH", "a", "item"]] {
        let lock = redlock.lock("a", TTL).await.unwrap();
        server.command::<()>(&["DEL", "a"]);
        server.command::<()>(replacement);
        assert_matches!(lock.unlock().await, Err(Error::Lost(_)), "{replacement:?}");
        assert_eq!(server.command::<bool>(&["DEL", "a"]), replacement[0] != "DEL");
    }
    let lock = redlock.lock("on a full server", TTL).await.unwrap();
    server.command::<()>(&["CONFIG", "SET", "maxmemory", "1"]);
    assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
    assert_eq!(server.get("on a full server"), None);
    assert_eq!(native_calls(&server) - before, if has_native { 4 } else { 0 });

    // An older server can load the append-only file, because the file has no native release.
    let folder = server.folder().join("appendonlydir");
    let files = fs::read_dir(if folder.exists() { &folder } else { server.folder() }).unwrap();
    let log: Vec<_> = files.flat_map(|file| fs::read(file.unwrap().path()).unwrap_or_default()).collect();
    assert!(String::from_utf8_lossy(&log).contains("\r\nDEL\r\n$16\r\non a full server\r\n"));
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_kinds_of_lock_and_a_callers_connection_keep_the_script(
    #[values(RedisRs, Fred)] adapter: Adapter,
) {
    let server = Server::start();
    let redlock = manager(adapter, server.url());
    let callers =
        Redlock::builder(TokioRuntime::current()).node(adapter.over_callers_connection(&server.url()).await);
    let callers = callers.node_timeout(SOON).trust_restarted_servers().build().unwrap();
    lock_and_unlock(&redlock, SCRIPTED).await;
    let has_run_trial = native_calls(&server) > 0;
    // `native_release_command` sends a native command too, so count the calls again after it.
    assert_eq!(has_run_trial, server.native_release_command().is_some());
    let before = native_calls(&server);
    lock_and_unlock(&callers, SCRIPTED).await;
    for request in [redlock.lock(["a", "b"], TTL), redlock.lock("a", TTL).shared(), callers.lock("a", TTL)] {
        assert_eq!(request.await.unwrap().unlock().await.unwrap(), UnlockOutcome::Released);
    }
    assert_eq!(native_calls(&server), before);
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn release_whose_reply_is_lost_is_unconfirmed(
    #[values(RedisRs, Fred)] adapter: Adapter,
    #[values(0, SCRIPTED, SCRIPTED + 1)] earlier_locks: usize,
) {
    let server = Server::start();
    let proxy = Proxy::to(&server);
    let redlock = manager(adapter, proxy.url());
    lock_and_unlock(&redlock, earlier_locks).await;
    let lock = redlock.lock("a", TTL).await.unwrap();
    proxy.drop_replies(lock.token().as_str(), 1, AfterDrop::Cut);
    assert_matches!(lock.unlock().await, Ok(UnlockOutcome::Unconfirmed { .. }));
    assert_eq!(server.get("a"), None);
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn release_wakes_a_waiting_process(#[values(RedisRs, Fred)] adapter: Adapter) {
    let server = Server::start();
    let holder = manager(adapter, server.url());
    lock_and_unlock(&holder, SCRIPTED).await;
    let lock = holder.lock("a", 10 * TTL).await.unwrap();
    let waiting =
        tokio::spawn(manager(adapter, server.url()).lock("a", TTL).retry_delay(10 * TTL).into_future());
    assert!(eventually(SOON, || server.info("stats", "tracking_total_keys") > 0.0).await);
    lock.unlock().await.unwrap();
    drop(tokio::time::timeout(SOON, waiting).await.unwrap().unwrap().unwrap());
}

/// The fake proxy passes the probe of a server that has `DELEX`, and then treats that command as twemproxy
/// does, or refuses it.
#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_unlock_succeeds_behind_a_proxy_that_lacks_the_native_command(
    #[values(RedisRs, Fred)] adapter: Adapter,
    #[values(Reply::Close, Reply::say("-ERR unknown command 'DELEX'"))] refusal: Reply,
) {
    let refused = Arc::new(AtomicUsize::new(0));
    let counter = refused.clone();
    let proxy = Fake::start(move |command| match &*command.words[0] {
        "DELEX" => {
            counter.fetch_add(1, Relaxed);
            refusal.clone()
        }
        "EVAL" if !command.is_lock_request() => Reply::say("$7\r\ndelex:1"),
        _ => Reply::usual(command),
    });
    let redlock = manager(adapter, proxy.url());
    for released in 1..=2 * SCRIPTED {
        lock_and_unlock(&redlock, 1).await;
        // A short-lived process does not lose its connection, and any other process loses it only once.
        assert_eq!(refused.load(Relaxed), usize::from(released >= SCRIPTED));
    }
}
