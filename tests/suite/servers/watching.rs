//! Tests release notifications on real servers. A watch asks a server to report changes to a key
//! (`CLIENT TRACKING`), and completes once the key is free, so that a waiter need not sleep for its whole
//! retry delay. The tests check which commands complete a watch, and what happens if a connection breaks or a
//! server does not allow tracking. They tell that a watch has started by counting the server's `GET` calls,
//! because a watch reads its key.

use std::{sync::Arc, time::Duration};

use redlock_core::{BackendErrorKind, LockBackend, Redlock, Resources, node::Watch};
use redlock_redis_rs::{
    RedisBackend,
    redis::{Value, sentinel::SentinelNodeConnectionInfo},
};
use redlock_tests::{
    harness::adapter::Adapter::{self, Fred, RedisRs},
    harness::fake::{Fake, Reply},
    harness::proxy::Proxy,
    harness::sentinel,
    harness::server::{Server, eventually, manager},
};
use rstest::rstest;
use tokio::{runtime::Builder, task::JoinHandle};

const TTL: Duration = Duration::from_mins(1);
/// The timeout for events that must happen eventually. It is generous because the machine may be busy.
const LONG: Duration = Duration::from_mins(1);
/// The script with which other Redlock libraries release a lock.
const OTHER_LIBRARY_RELEASE: &str =
    r#"if redis.call("get", KEYS[1]) == ARGV[1] then return redis.call("del", KEYS[1]) else return 0 end"#;

type WatchResult = Result<(), (BackendErrorKind, String)>;

async fn watch(node: &dyn LockBackend, name: &str) -> WatchResult {
    let names = Resources::from(name);
    let watched = node.watch(Watch::new(&names, LONG)).await;
    watched.map_err(|error| (error.kind(), format!("{error}: {error:?}")))
}

fn spawn_watch(node: &Arc<dyn LockBackend>, name: &'static str) -> JoinHandle<WatchResult> {
    let node = node.clone();
    tokio::spawn(async move { watch(&*node, name).await })
}

/// Sets the key "a" as if another client held the lock, and spawns a watch on it. Returns once the watch has
/// read the key from the server.
async fn watch_held_key(node: &Arc<dyn LockBackend>, server: &Server) -> JoinHandle<WatchResult> {
    server.command::<()>(&["SET", "a", "theirs", "PX", "600000"]);
    let before = server.calls("get");
    let watching = spawn_watch(node, "a");
    assert!(eventually(LONG, || server.calls("get") > before).await);
    watching
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_completes_on_any_command_that_frees_the_key(#[values(RedisRs, Fred)] adapter: Adapter) {
    let server = Server::start();
    let node = adapter.open(&server.url());
    let freeing_commands: [&[&str]; 7] = [
        &["EVAL", OTHER_LIBRARY_RELEASE, "1", "a", "theirs"],
        &["DEL", "a"],
        &["UNLINK", "a"],
        &["RENAME", "a", "b"],
        &["PEXPIRE", "a", "30"],
        &["FLUSHALL"],
        &["FLUSHDB"],
    ];
    for command in freeing_commands {
        let watching = watch_held_key(&node, &server).await;
        server.command::<Value>(command);
        assert_eq!(watching.await.unwrap(), Ok(()), "{command:?}");
    }
    assert_eq!(watch(&*node, "free").await, Ok(()));
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_continues_after_an_extension_or_a_change_of_holder(#[values(RedisRs, Fred)] adapter: Adapter) {
    let server = Server::start();
    let node = adapter.open(&server.url());
    let watching = watch_held_key(&node, &server).await;
    for changes in [&["PEXPIRE", "a", "700000"][..], &["SET", "a", "another's", "PX", "600000"]] {
        let before = server.calls("get");
        server.command::<Value>(changes);
        assert!(eventually(LONG, || server.calls("get") > before).await, "the watch must reread the key");
        assert!(!watching.is_finished(), "{changes:?}");
    }
    server.command::<()>(&["DEL", "a"]);
    assert_eq!(watching.await.unwrap(), Ok(()));
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_watches_share_one_connection(#[values(RedisRs, Fred)] adapter: Adapter) {
    let server = Server::start();
    let redlock = adapter.manager([&server]).build().unwrap();
    redlock.lock("a", TTL).await.unwrap().unlock().await.unwrap();
    drop(redlock);
    let gets = server.calls("get");
    assert!(eventually(LONG, || server.clients().is_empty()).await);

    let node = adapter.open(&server.url());
    let first = watch_held_key(&node, &server).await;
    let others: Vec<_> = (0..100).map(|_| spawn_watch(&node, "a")).collect();
    server.command::<()>(&["DEL", "a"]);
    for watching in others.into_iter().chain([first]) {
        assert_eq!(watching.await.unwrap(), Ok(()));
    }
    assert!(eventually(LONG, || server.clients().len() == 1).await, "{:?}", server.clients());
    // The 101 watches also share their reads. The client reads the key once before the release and once after
    // it, plus some reads for watches that started late.
    assert!(server.calls("get") - gets < 60, "{}", server.calls("get"));
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_fails_on_disconnect_and_the_next_watch_reconnects(#[values(RedisRs, Fred)] adapter: Adapter) {
    let mut server = Server::start();
    let node = adapter.open(&server.url());
    for restart in [false, true] {
        let watching = watch_held_key(&node, &server).await;
        if restart {
            server.restart_empty();
        } else {
            server.command::<u64>(&["CLIENT", "KILL", "TYPE", "normal"]);
        }
        let (kind, text) = watching.await.unwrap().unwrap_err();
        assert_eq!(kind, BackendErrorKind::Indeterminate, "{text}");
    }
    let watching = watch_held_key(&node, &server).await;
    server.command::<()>(&["DEL", "a"]);
    assert_eq!(watching.await.unwrap(), Ok(()));
}

/// Each runtime has its own connection for watches, so shutting down one runtime must not affect a watch on
/// another.
#[rstest]
fn watch_survives_the_shutdown_of_another_runtime(#[values(RedisRs, Fred)] adapter: Adapter) {
    let server = Server::start();
    let node = adapter.open(&server.url());
    let runtime = || Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let (first, second) = (runtime(), runtime());
    first.block_on(async { drop(watch_held_key(&node, &server).await) });
    let others = second.block_on(watch_held_key(&node, &server));
    first.shutdown_timeout(LONG);
    server.command::<()>(&["DEL", "a"]);
    assert_eq!(second.block_on(others).unwrap(), Ok(()));
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watching_without_acl_permission_is_rejected_without_reconnecting_each_time(
    #[values(RedisRs, Fred)] adapter: Adapter,
) {
    let server = Server::start();
    let user = ["ACL", "SETUSER", "locker", "reset", "on", ">secret", "~a", "+get", "+ping"];
    let url = format!("redis://locker:secret@{}", server.address());
    server.command::<()>(&[&user[..], &["+client|tracking", "+client|id"]].concat());
    server.command::<()>(&["SET", "a", "theirs", "PX", "600000"]);
    let node = adapter.open(&url);
    let watching = spawn_watch(&node, "a");
    assert!(eventually(LONG, || server.calls("get") > 0).await);
    server.command::<()>(&["DEL", "a"]);
    assert_eq!(watching.await.unwrap(), Ok(()));
    let (kind, text) = watch(&*node, "b").await.unwrap_err();
    assert_eq!(kind, BackendErrorKind::Rejected, "{text}");
    assert!(text.contains("NOPERM"), "{text}");

    server.command::<()>(&user);
    let node = adapter.open(&url);
    let connections_received = |server: &Server| {
        let stats: String = server.command(&["INFO", "stats"]);
        let line = stats.lines().find_map(|line| line.strip_prefix("total_connections_received:"));
        line.unwrap().trim().parse::<u64>().unwrap()
    };
    let before = connections_received(&server);
    for _ in 0..5 {
        let (kind, text) = watch(&*node, "a").await.unwrap_err();
        assert_eq!(kind, BackendErrorKind::Rejected, "{text}");
        assert!(text.contains("NOPERM"), "{text}");
    }
    assert_eq!(connections_received(&server) - before, 2, "one connection for all watches, and one for INFO");
}

/// The fake server imitates a server or proxy that lacks RESP3 or client tracking. The client must remember
/// the refusal instead of reconnecting for every watch.
#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_without_tracking_support_is_tried_only_once(#[values(RedisRs, Fred)] adapter: Adapter) {
    for (command, refusal) in [
        ("HELLO", Reply::say("-ERR unknown command 'HELLO'")),
        ("HELLO", Reply::Close),
        ("HELLO", Reply::SayAndClose("-ERR unknown command 'HELLO'".to_owned())),
        ("CLIENT", Reply::say("-ERR unknown command 'CLIENT'")),
        ("CLIENT", Reply::Close),
    ] {
        let fake = Fake::start({
            let refusal = refusal.clone();
            move |asked| match &*asked.words[0] {
                "HELLO" if command != "HELLO" => {
                    Reply::say("%2\r\n$6\r\nserver\r\n$5\r\nredis\r\n$5\r\nproto\r\n:3")
                }
                word if word == command => refusal.clone(),
                _ => Reply::usual(asked),
            }
        });
        let node = adapter.open(&fake.url());
        for _ in 0..5 {
            let (kind, text) = watch(&*node, "a").await.unwrap_err();
            assert_eq!(kind, BackendErrorKind::Rejected, "{command} {refusal:?}: {text}");
        }
        assert_eq!(fake.connections(), 1, "{command} {refusal:?}");
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watching_works_again_after_a_timeout_or_an_outage(#[values(RedisRs, Fred)] adapter: Adapter) {
    let mut server = Server::start();
    let proxy = Proxy::to(&server);
    proxy.blackhole_first(1);
    let node = adapter.open(&proxy.url());
    let (kind, text) = watch(&*node, "a").await.unwrap_err();
    assert_eq!(kind, BackendErrorKind::Indeterminate, "{text}");
    assert_eq!(watch(&*node, "a").await, Ok(()));

    let node = adapter.open(&server.url());
    server.kill();
    let (kind, text) = watch(&*node, "a").await.unwrap_err();
    assert_eq!(kind, BackendErrorKind::Indeterminate, "{text}");
    server.restart();
    assert_eq!(watch(&*node, "a").await, Ok(()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_completes_when_an_extended_lock_is_released() {
    let servers = [Server::start()];
    let redlock = manager(&servers).build().unwrap();
    let mut lock = redlock.lock("b", TTL).await.unwrap();
    let node = RedisRs.open(&servers[0].url());
    let watching = spawn_watch(&node, "b");
    assert!(eventually(LONG, || servers[0].calls("get") > 0).await);
    lock.extend(2 * TTL).await.unwrap();
    lock.unlock().await.unwrap();
    assert_eq!(watching.await.unwrap(), Ok(()));
}

/// Returns a manager whose retry delay is a whole day, so that only a release notification can wake its calls
/// during a test.
fn manager_with_long_delay(adapter: Adapter, servers: &[Server]) -> Redlock {
    adapter.manager(servers).retry_delay(24 * 60 * LONG).retry_count(1).build().unwrap()
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiter_wakes_when_a_lock_from_another_library_is_released_or_expires(
    #[values(RedisRs, Fred)] adapter: Adapter,
) {
    let servers = Server::start_some(3);
    for expires in [false, true] {
        // Use a new manager for each case. A manager that has just released the lock would check the keys
        // before its first attempt, but this test expects that attempt to be made and to fail.
        let redlock = manager_with_long_delay(adapter, &servers);
        for server in &servers {
            server.command::<()>(&["SET", "a", "theirs", "PX", "600000"]);
        }
        let before: Vec<u64> = servers.iter().map(|server| server.calls("get")).collect();
        let waiting = {
            let redlock = redlock.clone();
            tokio::spawn(async move { redlock.lock("a", TTL).await })
        };
        let watched =
            || servers.iter().zip(&before).filter(|(server, before)| server.calls("get") > **before).count();
        assert!(eventually(LONG, || watched() >= 2).await);
        let free: &[&str] = if expires {
            &["PEXPIRE", "a", "500"]
        } else {
            &["EVAL", OTHER_LIBRARY_RELEASE, "1", "a", "theirs"]
        };
        for server in &servers {
            server.command::<Value>(free);
        }
        let lock =
            tokio::time::timeout(LONG, waiting).await.expect("the waiter should wake").unwrap().unwrap();
        assert!(lock.attempts() > 1);
        lock.unlock().await.unwrap();
        let gone = || servers.iter().all(|server| server.get("a").is_none());
        assert!(eventually(LONG, gone).await);
    }
}

/// The Redis user has the permissions to acquire locks, but not the permission for `CLIENT TRACKING`.
#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiter_polls_if_it_lacks_permission_for_the_client_tracking_command(
    #[values(RedisRs, Fred)] adapter: Adapter,
) {
    let servers = Server::start_some(3);
    let rights = ["+eval", "+get", "+set", "+del", "+pexpire", "+pttl", "+ping", "+info"];
    for server in &servers {
        let user = ["ACL", "SETUSER", "locker", "reset", "on", ">secret", "~a"];
        server.command::<()>(&[&user[..], &rights].concat());
        server.command::<()>(&["SET", "a", "theirs"]);
    }
    let urls = servers.iter().map(|server| format!("redis://locker:secret@{}", server.address()));
    let redlock = adapter.manager_of(urls).build().unwrap();
    let request = redlock.lock("a", TTL).retry_forever().retry_delay(Duration::from_millis(100));
    let waiting = tokio::spawn(request.into_future());
    assert!(eventually(LONG, || servers.iter().all(|server| server.calls("get") > 0)).await);
    servers.iter().for_each(|server| server.command::<()>(&["DEL", "a"]));
    let lock = waiting.await.unwrap().unwrap();
    assert!(lock.attempts() > 1);
    lock.unlock().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_works_on_a_master_found_through_sentinel() {
    let group = sentinel::SentinelGroup::start_stable();
    let node = RedisBackend::open_sentinel(
        [group.sentinel.url()],
        sentinel::MASTER,
        SentinelNodeConnectionInfo::default(),
    );
    let node: Arc<dyn LockBackend> = Arc::new(node.unwrap());
    let watching = watch_held_key(&node, &group.servers[0]).await;
    group.servers[0].command::<()>(&["DEL", "a"]);
    assert_eq!(watching.await.unwrap(), Ok(()));
}
