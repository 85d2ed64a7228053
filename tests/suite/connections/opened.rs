//! Tests of nodes that are opened from a URL and therefore manage their own connection. They check how a node
//! behaves while its server is down, restarts, hangs or rejects the credentials. Most tests run once with
//! redis-rs and once with fred.

use std::{
    assert_matches, fs,
    os::fd::OwnedFd,
    sync::{Arc, mpsc::channel},
    time::{Duration, Instant},
};

use redlock_core::{
    BackendErrorKind, ConfigError, Error, LockBackend, Redlock, TokioRuntime, UnlockOutcome,
    node::{Acquire, AcquireReply},
};
use redlock_fred::{
    FredBackend,
    fred::{clients::Client, types::config::Config},
};
use redlock_redis_rs::{
    RedisBackend,
    redis::{self, io::tcp::socket2::SockRef},
};
use redlock_tests::{
    harness::adapter::Adapter::{self, Fred, RedisRs},
    harness::server::{ReservedPort, Server, eventually},
};
use rstest::rstest;
use rustix::process::{PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open};
use tokio::task::{JoinSet, spawn_blocking};

use crate::connections::{
    requests::{
        MAX_DELAY, SHORT, SOON, TTL, acquire, assert_acquire_fails, assert_locking_works, assert_times_out,
        proxy_to, token,
    },
    unresponsive::{black_hole, silent_listener},
};

fn open(adapter: Adapter, address: impl std::fmt::Display) -> Arc<dyn LockBackend> {
    adapter.open(&format!("redis://{address}"))
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_function_builds_a_lock_manager_only_from_a_valid_list_of_urls(
    #[values(RedisRs, Fred)] adapter: Adapter,
) {
    let open = |list: &str| match adapter {
        RedisRs => redlock_redis_rs::open(list.split(',')),
        Fred => redlock_fred::open(list.split(',')),
    };
    let servers = Server::start_some(3);
    let urls: Vec<_> = servers.iter().map(Server::url).collect();
    assert_locking_works(&open(&urls.join(", ")).unwrap(), &servers).await;
    let error = open("redis://a,redis://me:sec/ret@b").unwrap_err();
    assert!(error.to_string().starts_with("URL 2: invalid URL: the URL contains a character"), "{error}");
    let twice = open("redis://a,redis://a").unwrap_err();
    assert_matches!(twice, ConfigError::DuplicateNode { .. });
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn builder_from_urls_accepts_options(#[values(RedisRs, Fred)] adapter: Adapter) {
    let server = Server::start();
    let builder = match adapter {
        RedisRs => redlock_redis_rs::builder([server.url()]),
        Fred => redlock_fred::builder([server.url()]),
    };
    let redlock = builder.unwrap().key_prefix("locks:").build().unwrap();
    let _lock = redlock.lock("a", TTL).await.unwrap();
    assert!(server.ttl("locks:a").is_some());
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_acquire_is_granted_without_extending_the_ttl(#[values(RedisRs, Fred)] adapter: Adapter) {
    let server = Server::start();
    let node = open(adapter, server.address());
    assert_eq!(acquire(&*node, "a", SOON).await.unwrap(), AcquireReply::Granted);
    let (resources, token) = ("a".into(), token());
    let again = node.acquire(Acquire::new(&resources, &token, 2 * TTL, SOON));
    assert_eq!(again.await.unwrap().reply, AcquireReply::Granted);
    assert!(server.ttl("a").unwrap() <= TTL);
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn url_selects_the_database_and_includes_it_in_the_node_name(
    #[values(RedisRs, Fred)] adapter: Adapter,
) {
    let server = Server::start();
    let node = open(adapter, format_args!("{}/3", server.address()));
    assert_eq!(node.name().unwrap(), format!("{}/3", server.address()));
    assert_eq!(acquire(&*node, "a", SOON).await.unwrap(), AcquireReply::Granted);
    assert_eq!(server.get("a"), None);
    assert!(server.command::<String>(&["INFO", "keyspace"]).contains("db3:keys=1"));
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_that_is_initially_down_is_used_once_it_starts(#[values(RedisRs, Fred)] adapter: Adapter) {
    let mut server = Server::start();
    server.kill();
    let redlock = adapter.manager([&server]).node_timeout(SOON).build().unwrap();
    for _ in 0..2 {
        let start = Instant::now();
        let failed = redlock.try_lock("a", TTL).await.unwrap_err();
        assert_matches!(failed, Error::NoQuorum(_));
        assert!(
            failed.to_string().contains("onnection") && failed.to_string().contains("efused"),
            "{failed}"
        );
        assert!(
            start.elapsed() < MAX_DELAY,
            "the attempt should fail before the node timeout, but took {:?}",
            start.elapsed()
        );
    }
    server.restart();
    let lock =
        redlock.try_lock("a", TTL).await.expect("the first attempt on a running server should succeed");
    assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_attempt_succeeds_after_the_server_restarted_while_the_client_was_idle(
    #[values(RedisRs, Fred)] adapter: Adapter,
) {
    let mut server = Server::start_durable();
    let redlock = adapter.manager([&server]).node_timeout(SOON).build().unwrap();
    for _ in 0..3 {
        let tasks = (0..20).map(|number| {
            let redlock = redlock.clone();
            async move { redlock.try_lock(format!("{number}"), TTL).await?.unlock().await }
        });
        for unlocked in tasks.collect::<JoinSet<_>>().join_all().await {
            assert_eq!(
                unlocked.expect("the first attempt on a running server should succeed"),
                UnlockOutcome::Released
            );
        }
        server.restart();
        // Give the client time to notice that its connection was closed. The test cannot observe when that
        // happens, so it has to sleep.
        tokio::time::sleep(2 * SHORT).await;
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn broken_connection_fails_in_flight_requests_immediately(#[values(RedisRs, Fred)] adapter: Adapter) {
    let mut server = Server::start();
    let node = open(adapter, server.address());
    assert_eq!(acquire(&*node, "warm", SOON).await.unwrap(), AcquireReply::Granted);
    let mut timed_out = 0;
    for number in 0..5 {
        server.pause();
        let (task_node, key) = (node.clone(), format!("key {number}"));
        let task =
            tokio::spawn(async move { acquire(&*task_node, &key, TTL).await.map_err(|error| error.kind()) });
        // Give the task time to send its request before the server is killed.
        tokio::time::sleep(Duration::from_millis(20)).await;
        server.kill();
        let start = Instant::now();
        // Keep sending requests while the client notices the broken connection. Each request must fail
        // promptly, no matter which stage of the disconnection it runs into.
        while start.elapsed() < SHORT {
            let sent_at = Instant::now();
            let error = acquire(&*node, "b", MAX_DELAY / 2).await.unwrap_err();
            assert_eq!(error.kind(), BackendErrorKind::Indeterminate, "{error}");
            timed_out += usize::from(sent_at.elapsed() >= MAX_DELAY / 2);
        }
        assert_eq!(task.await.unwrap(), Err(BackendErrorKind::Indeterminate));
        assert!(start.elapsed() < MAX_DELAY, "{:?}", start.elapsed());
        server.restart();
        assert_eq!(acquire(&*node, "warm", SOON).await.unwrap(), AcquireReply::Granted);
        assert_eq!(server.get("b"), None);
    }
    // Tolerate one timeout because of a rare race in tokio (tokio-rs/tokio#7714). If a request is sent to a
    // channel just as the receiver is dropped, the request stays in the channel until it times out.
    assert!(timed_out <= 1, "{timed_out} requests had to wait for their timeouts");
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_authentication_is_retried_by_the_next_request(#[values(RedisRs, Fred)] adapter: Adapter) {
    let mut server = Server::start_with_password("right");
    let no_password = open(adapter, server.address());
    let future_password = open(adapter, format_args!(":soon@{}", server.address()));
    for node in [&no_password, &future_password, &no_password, &future_password] {
        assert_acquire_fails(&**node, "a", SOON, BackendErrorKind::Rejected).await;
    }
    server.set_password("soon");
    assert_eq!(acquire(&*future_password, "a", SOON).await.unwrap(), AcquireReply::Granted);
    assert_acquire_fails(&*no_password, "a", SOON, BackendErrorKind::Rejected).await;
    server.set_password("");
    assert_eq!(acquire(&*no_password, "a", SOON).await.unwrap(), AcquireReply::Granted);
}

/// Also checks that one unresponsive node out of three does not slow down a lock manager.
#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_to_an_unresponsive_listener_time_out(#[values(RedisRs, Fred)] adapter: Adapter) {
    let unaccepted = ReservedPort::new().listen();
    assert_times_out(&*open(adapter, unaccepted.local_addr().unwrap())).await;
    let (full, _listener) = black_hole().await;
    assert_times_out(&*open(adapter, full)).await;
    let silent = silent_listener();
    assert_times_out(&*open(adapter, silent)).await;

    let servers = Server::start_some(2);
    let nodes = [silent.to_string(), servers[0].address(), servers[1].address()];
    let nodes = nodes.map(|address| open(adapter, address));
    let redlock = Redlock::builder(TokioRuntime::current()).nodes(nodes).node_timeout(TTL).build().unwrap();
    let start = Instant::now();
    assert_locking_works(&redlock, &servers).await;
    assert!(
        start.elapsed() < TTL / 2,
        "locking waited for the unresponsive node and took {:?}",
        start.elapsed()
    );
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_and_short_request_timeouts_are_honored(#[values(RedisRs, Fred)] adapter: Adapter) {
    let server = Server::start();
    let node = open(adapter, server.address());
    assert_eq!(acquire(&*node, "a", Duration::MAX).await.unwrap(), AcquireReply::Granted);
    // Pause the server for longer than the default response timeout of redis-rs, which is 500 ms.
    server.command::<()>(&["CLIENT", "PAUSE", "900", "ALL"]);
    assert_eq!(acquire(&*node, "a", SOON).await.unwrap(), AcquireReply::Granted);
    server.pause();
    assert_times_out(&*node).await;
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropping_the_last_node_handle_closes_the_connection(#[values(RedisRs, Fred)] adapter: Adapter) {
    let server = Server::start();
    let node = open(adapter, server.address());
    assert_eq!(acquire(&*node, "a", SOON).await.unwrap(), AcquireReply::Granted);
    assert!(eventually(SOON, || server.clients().len() == 1).await, "{:?}", server.clients());
    let kept = node.clone();
    drop(node);
    assert_eq!(acquire(&*kept, "a", SOON).await.unwrap(), AcquireReply::Granted);
    drop(kept);
    assert!(eventually(SOON, || server.clients().is_empty()).await, "{:?}", server.clients());
}

/// Asserts that `node` closes its socket after the server closes the connection. A half-closed socket would
/// waste a file descriptor on the client and a connection on the server's side.
pub(crate) async fn assert_closes_after_server(node: &dyn LockBackend, server: &Server) {
    acquire(node, "a", SOON).await.unwrap();
    server.command::<()>(&["CLIENT", "KILL", "TYPE", "normal"]);
    // Give the server's FIN packet time to reach the client's socket.
    tokio::time::sleep(SHORT).await;
    // In `/proc/net/tcp`, the remote port is followed by the socket's state, and 08 means `CLOSE_WAIT`.
    let half_closed = format!(":{:04X} 08 ", server.port());
    let is_closed = || !fs::read_to_string("/proc/net/tcp").unwrap().contains(&half_closed);
    assert!(eventually(SOON, is_closed).await);
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_closes_its_socket_when_the_server_disconnects(#[values(RedisRs, Fred)] adapter: Adapter) {
    let server = Server::start();
    assert_closes_after_server(&*adapter.open(&server.url()), &server).await;
}

/// This test covers only redis-rs, because fred always resolves host names on tokio's blocking threads.
#[test]
fn host_lookup_works_while_all_blocking_threads_are_busy() {
    let server = Server::start();
    let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).enable_all().build();
    runtime.unwrap().block_on(async {
        let (done, waiting) = channel::<()>();
        let work = spawn_blocking(move || waiting.recv());
        let node = RedisRs.open(&format!("redis://localhost:{}", server.port()));
        let granted = acquire(&*node, "a", SOON).await;
        drop(done);
        assert!(work.await.unwrap().is_err());
        assert_eq!(granted.unwrap(), AcquireReply::Granted);
    });
}

#[rstest]
fn runtime_without_io_fails_with_a_hint_to_enable_io(#[values(RedisRs, Fred)] adapter: Adapter) {
    let server = Server::start();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let refused = runtime.block_on(async {
        adapter.manager([&server]).build().unwrap().lock("a", TTL).retry_forever().await.unwrap_err()
    });
    assert!(matches!(refused, Error::Rejected(_)) && refused.to_string().contains("enable_io"), "{refused}");
}

/// Asserts that every socket of this process that is connected to `port` has `TCP_NODELAY`, TCP keepalive and
/// a `TCP_USER_TIMEOUT` of 2.5 s.
pub(crate) fn assert_options_for_locks(port: u16) {
    let this_process = pidfd_open(getpid(), PidfdFlags::empty()).unwrap();
    let descriptors = fs::read_dir("/proc/self/fd").unwrap();
    let numbers = descriptors.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let sockets = numbers.filter_map(|number: i32| {
        let copy = pidfd_getfd(&this_process, number, PidfdGetfdFlags::empty()).ok()?;
        let is_connected_to_port = SockRef::from(&copy).peer_addr().ok()?.as_socket()?.port() == port;
        is_connected_to_port.then_some(copy)
    });
    let sockets: Vec<OwnedFd> = sockets.collect();
    assert!(!sockets.is_empty());
    for socket in sockets.iter().map(SockRef::from) {
        assert!(socket.tcp_nodelay().unwrap() && socket.keepalive().unwrap());
        assert_eq!(socket.tcp_user_timeout().unwrap(), Some(Duration::from_millis(2_500)));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tcp_options_are_set_for_nodes_from_urls_and_clients() {
    let server = Server::start();
    // Connect through a proxy, so that the only sockets connected to its port belong to the nodes under test.
    let proxy = proxy_to(&server);
    let url = proxy.url();
    let nodes: [Arc<dyn LockBackend>; 4] = [
        RedisRs.open(&url),
        Fred.open(&url),
        Arc::new(RedisBackend::from_client(redis::Client::open(&*url).unwrap())),
        Arc::new(FredBackend::from_client(&Client::new(Config::from_url(&url).unwrap(), None, None, None))),
    ];
    for node in &nodes {
        acquire(&**node, "a", SOON).await.unwrap();
    }
    assert_options_for_locks(proxy.port());
}
