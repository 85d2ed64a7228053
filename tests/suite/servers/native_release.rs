//! Tests the release of a lock on one key, which uses `DELEX` or `DELIFEQ` where the server has that command.
//! On older servers, the same tests show that the script gives the same results.

use std::{
    assert_matches, fs,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use redlock_core::{Error, Redlock, TokioRuntime, UnlockOutcome};
use redlock_redis_rs::RedisBackend;
use redlock_tests::harness::{
    adapter::Adapter::{self, Fred, RedisRs},
    fake::{Fake, Reply},
    proxy::{AfterDrop, Proxy},
    sentinel::{MASTER, SentinelGroup},
    server::{Server, eventually},
};
use rstest::rstest;

const TTL: Duration = Duration::from_mins(1);
/// How many releases a connection needs to start its trial.
const SCRIPTED: usize = 101;
const SOON: Duration = Duration::from_secs(20);

fn manager(adapter: Adapter, url: String) -> Redlock {
    adapter.manager_of([url]).node_timeout(SOON).build().unwrap()
}

async fn lock_and_unlock(redlock: &Redlock, times: usize) {
    for _ in 0..times {
        assert_eq!(redlock.lock("a", TTL).await.unwrap().unlock().await.unwrap(), UnlockOutcome::Released);
    }
}

/// Releases locks until the manager uses the native command, if `server` has one and the user may call it.
pub(crate) async fn pass_trial(redlock: &Redlock, server: &Server) {
    if server.native_release_command().is_none() {
        return lock_and_unlock(redlock, 2).await;
    }
    // The first native call is the trial.
    let (before, start) = (native_calls(server), Instant::now());
    lock_and_unlock(redlock, SCRIPTED).await;
    while native_calls(server) < before + 2 {
        assert!(start.elapsed() < SOON, "no release was native");
        lock_and_unlock(redlock, 1).await;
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
    pass_trial(&redlock, &server).await;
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
    pass_trial(&redlock, &server).await;
    let before = native_calls(&server);
    lock_and_unlock(&callers, 2 * SCRIPTED).await;
    for request in [redlock.lock(["a", "b"], TTL), redlock.lock("a", TTL).shared(), callers.lock("a", TTL)] {
        assert_eq!(request.await.unwrap().unlock().await.unwrap(), UnlockOutcome::Released);
    }
    assert_eq!(native_calls(&server), before);
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn release_whose_reply_is_lost_is_unconfirmed(
    #[values(RedisRs, Fred)] adapter: Adapter,
    #[values(false, true)] is_native: bool,
) {
    let server = Server::start();
    let proxy = Proxy::to(&server);
    let redlock = manager(adapter, proxy.url());
    if is_native {
        pass_trial(&redlock, &server).await;
    }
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
    pass_trial(&holder, &server).await;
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
    lock_and_unlock(&redlock, SCRIPTED - 1).await;
    assert_eq!(proxy.connections(), 1);
    lock_and_unlock(&redlock, SCRIPTED).await;
    assert!(eventually(SOON, || refused.load(Relaxed) == 1).await);
    lock_and_unlock(&redlock, 2 * SCRIPTED).await;
    assert_eq!((refused.load(Relaxed), proxy.connections()), (1, 2));
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stolen_lock_is_lost_although_the_server_refuses_writes(#[values(RedisRs, Fred)] adapter: Adapter) {
    let server = Server::start();
    let redlock = manager(adapter, server.url());
    pass_trial(&redlock, &server).await;
    let lock = redlock.lock("a", TTL).await.unwrap();
    server.command::<()>(&["SET", "a", "thief"]);
    server.command::<()>(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
    assert_matches!(lock.unlock().await, Err(Error::Lost(_)));
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permissions_for_the_native_command_change_no_result(#[values(RedisRs, Fred)] adapter: Adapter) {
    let server = Server::start();
    let user = ["ACL", "SETUSER", "locker", "on", ">secret", "~*", "+@all"];
    let native = server.native_release_command();
    let denial = native.map(|name| format!("-{name}"));
    server.command::<()>(&user.into_iter().chain(denial.as_deref()).collect::<Vec<_>>());
    let url = format!("redis://locker:secret@{}", server.address());
    lock_and_unlock(&manager(adapter, url.clone()), 2 * SCRIPTED).await;
    assert_eq!(server.command::<Vec<redis::Value>>(&["ACL", "LOG"]), []);

    if let Some(name) = native {
        server.command::<()>(&["ACL", "SETUSER", "locker", &format!("(+{name} ~a*)")]);
    }
    let redlock = manager(adapter, url);
    pass_trial(&redlock, &server).await;
    assert_eq!(redlock.lock("b", TTL).await.unwrap().unlock().await.unwrap(), UnlockOutcome::Released);
    assert_eq!(server.get("b"), None);
}

/// A lookup would occupy the Sentinel client, which a reconnection needs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trial_over_redis_rs_needs_no_sentinel() {
    let group = SentinelGroup::start_stable();
    let node = RedisBackend::open_sentinel([group.sentinel.url()], MASTER, <_>::default()).unwrap();
    let redlock = Redlock::builder(TokioRuntime::current()).node(node).node_timeout(SOON).build().unwrap();
    lock_and_unlock(&redlock, 1).await;
    group.sentinel.pause();
    pass_trial(&redlock, &group.servers[0]).await;
}

/// The fake proxy never answers the trial, which would time out only after 10 s.
#[rstest]
#[tokio::test]
async fn dropped_manager_leaves_no_task_of_its_trial(#[values(RedisRs, Fred)] adapter: Adapter) {
    let trials = Arc::new(AtomicUsize::new(0));
    let counter = trials.clone();
    let proxy = Fake::start(move |command| match &*command.words[0] {
        "DELEX" => {
            counter.fetch_add(1, Relaxed);
            Reply::Nothing
        }
        "EVAL" if !command.is_lock_request() => Reply::say("$7\r\ndelex:1"),
        _ => Reply::usual(command),
    });
    let redlock = manager(adapter, proxy.url());
    lock_and_unlock(&redlock, SCRIPTED).await;
    assert!(eventually(SOON, || trials.load(Relaxed) == 1).await);
    drop(redlock);
    // The tasks share this thread, so each yield lets them take a step. Waiting instead would let the trial's
    // timeout end them.
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    assert_eq!(tokio::runtime::Handle::current().metrics().num_alive_tasks(), 0);
}
