//! A node by its URL, with both adapters, while its server is down, restarts, hangs or refuses the login.

use std::{
    fs,
    os::fd::OwnedFd,
    sync::{Arc, mpsc::channel},
    time::{Duration, Instant},
};

use redlock_core::{
    Acquire, AcquireReply, BackendErrorKind, ConfigError, Error, LockBackend, Redlock, TokioRuntime,
    UnlockOutcome,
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
    adapter::Adapter::{self, Fred, RedisRs},
    server::{ReservedPort, Server, eventually},
};
use rstest::rstest;
use rustix::process::{PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open};
use tokio::task::{JoinSet, spawn_blocking};

use crate::connections::{
    requests::{QUICK, SHORT, SOON, TTL, acquire, ends_by_its_timeout, fails_as, proxy_to, token, works},
    unresponsive::{black_hole, silent_listener},
};

fn open(adapter: Adapter, address: impl std::fmt::Display) -> Arc<dyn LockBackend> {
    adapter.open(&format!("redis://{address}"))
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_manager_needs_no_more_than_urls(#[values(RedisRs, Fred)] adapter: Adapter) {
    let open = |list: &str| match adapter {
        RedisRs => redlock_redis_rs::open(list.split(',')),
        Fred => redlock_fred::open(list.split(',')),
    };
    let servers = Server::start_some(3);
    let urls: Vec<_> = servers.iter().map(Server::url).collect();
    works(&open(&urls.join(", ")).unwrap(), &servers).await;
    let error = open("redis://a,redis://me:sec/ret@b").unwrap_err();
    assert!(error.to_string().starts_with("URL 2: invalid URL: a `/`"), "{error}");
    let twice = open("redis://a,redis://a").unwrap_err();
    assert!(matches!(twice, ConfigError::DuplicateNode { .. }), "{twice}");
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
async fn a_request_that_is_sent_twice_is_granted_twice_and_its_key_lives_no_longer(
    #[values(RedisRs, Fred)] adapter: Adapter,
) {
    let server = Server::start();
    let node = open(adapter, server.address());
    assert_eq!(acquire(&*node, "a", SOON).await.unwrap(), AcquireReply::Granted);
    let (resources, token) = ("a".into(), token());
    let again = node.acquire(Acquire::new(&resources, &token, 2 * TTL, SOON));
    assert_eq!(again.await.unwrap(), AcquireReply::Granted);
    assert!(server.ttl("a").unwrap() <= TTL);
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_database_is_part_of_the_address(#[values(RedisRs, Fred)] adapter: Adapter) {
    let server = Server::start();
    let node = open(adapter, format_args!("{}/3", server.address()));
    assert_eq!(node.name().unwrap(), format!("{}/3", server.address()));
    assert_eq!(acquire(&*node, "a", SOON).await.unwrap(), AcquireReply::Granted);
    assert_eq!(server.get("a"), None);
    assert!(server.command::<String>(&["INFO", "keyspace"]).contains("db3:keys=1"));
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_down_when_it_is_opened_is_used_once_it_is_up(
    #[values(RedisRs, Fred)] adapter: Adapter,
) {
    let mut server = Server::start();
    server.kill();
    let redlock = adapter.manager([&server]).node_timeout(SOON).build().unwrap();
    for _ in 0..2 {
        let start = Instant::now();
        let failed = redlock.try_lock("a", TTL).await.unwrap_err();
        assert!(matches!(failed, Error::NoQuorum(_)), "{failed}");
        assert!(
            failed.to_string().contains("onnection") && failed.to_string().contains("efused"),
            "{failed}"
        );
        assert!(start.elapsed() < QUICK, "less than the node timeout, not {:?}", start.elapsed());
    }
    server.restart();
    let lock = redlock.try_lock("a", TTL).await.expect("the very first request");
    assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_after_an_idle_time_with_a_restart_all_work(#[values(RedisRs, Fred)] adapter: Adapter) {
    let mut server = Server::start();
    let redlock = adapter.manager([&server]).build().unwrap();
    for _ in 0..3 {
        let tasks = (0..20).map(|number| {
            let redlock = redlock.clone();
            async move { redlock.try_lock(format!("{number}"), TTL).await?.unlock().await }
        });
        for unlocked in tasks.collect::<JoinSet<_>>().join_all().await {
            assert_eq!(unlocked.expect("the very first request"), UnlockOutcome::Released);
        }
        server.restart();
        // It is not visible from outside when the client notices the end of its connection.
        tokio::time::sleep(2 * SHORT).await;
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_that_breaks_fails_the_requests_in_flight_at_once(
    #[values(RedisRs, Fred)] adapter: Adapter,
) {
    let mut server = Server::start();
    let node = open(adapter, server.address());
    assert_eq!(acquire(&*node, "warm", SOON).await.unwrap(), AcquireReply::Granted);
    let mut late = 0;
    for number in 0..5 {
        server.pause();
        let (task_node, key) = (node.clone(), format!("key {number}"));
        let task =
            tokio::spawn(async move { acquire(&*task_node, &key, TTL).await.map_err(|error| error.kind()) });
        // So long that the request is under way.
        tokio::time::sleep(Duration::from_millis(20)).await;
        server.kill();
        let start = Instant::now();
        // Meanwhile the client notices the end. A request that meets any state in between ends as well.
        while start.elapsed() < SHORT {
            let asked = Instant::now();
            let error = acquire(&*node, "b", QUICK / 2).await.unwrap_err();
            assert_eq!(error.kind(), BackendErrorKind::Indeterminate, "{error}");
            late += usize::from(asked.elapsed() >= QUICK / 2);
        }
        assert_eq!(task.await.unwrap(), Err(BackendErrorKind::Indeterminate));
        assert!(start.elapsed() < QUICK, "{:?}", start.elapsed());
        server.restart();
        assert_eq!(acquire(&*node, "warm", SOON).await.unwrap(), AcquireReply::Granted);
        assert_eq!(server.get("b"), None);
    }
    // tokio's channel keeps what arrives at the very moment at which its receiver is dropped, so that this rare
    // request waits for its timeout (tokio-rs/tokio#7714).
    assert!(late <= 1, "{late} requests had to wait for their timeouts");
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_login_is_retried_by_the_next_request(#[values(RedisRs, Fred)] adapter: Adapter) {
    let mut server = Server::start_with_password("right");
    let without = open(adapter, server.address());
    let early = open(adapter, format_args!(":soon@{}", server.address()));
    for node in [&without, &early, &without, &early] {
        fails_as(&**node, "a", SOON, BackendErrorKind::Rejected).await;
    }
    server.set_password("soon");
    assert_eq!(acquire(&*early, "a", SOON).await.unwrap(), AcquireReply::Granted);
    fails_as(&*without, "a", SOON, BackendErrorKind::Rejected).await;
    server.set_password("");
    assert_eq!(acquire(&*without, "a", SOON).await.unwrap(), AcquireReply::Granted);
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_to_a_listener_that_never_answers_ends_by_its_timeout(
    #[values(RedisRs, Fred)] adapter: Adapter,
) {
    let unaccepted = ReservedPort::new().listen();
    ends_by_its_timeout(&*open(adapter, unaccepted.local_addr().unwrap())).await;
    let (full, _listener) = black_hole().await;
    ends_by_its_timeout(&*open(adapter, full)).await;
    let silent = silent_listener();
    ends_by_its_timeout(&*open(adapter, silent)).await;

    let servers = Server::start_some(2);
    let nodes = [silent.to_string(), servers[0].address(), servers[1].address()];
    let nodes = nodes.map(|address| open(adapter, address));
    let redlock = Redlock::builder(TokioRuntime::current()).nodes(nodes).node_timeout(TTL).build().unwrap();
    let start = Instant::now();
    works(&redlock, &servers).await;
    assert!(start.elapsed() < TTL / 2, "less than a node timeout for all steps, not {:?}", start.elapsed());
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_timeout_of_a_request_is_kept_be_it_long_or_short(#[values(RedisRs, Fred)] adapter: Adapter) {
    let server = Server::start();
    let node = open(adapter, server.address());
    assert_eq!(acquire(&*node, "a", Duration::MAX).await.unwrap(), AcquireReply::Granted);
    // Longer than redis-rs waits by default.
    server.command::<()>(&["CLIENT", "PAUSE", "900", "ALL"]);
    assert_eq!(acquire(&*node, "a", SOON).await.unwrap(), AcquireReply::Granted);
    server.pause();
    ends_by_its_timeout(&*node).await;
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dropped_node_closes_its_connection(#[values(RedisRs, Fred)] adapter: Adapter) {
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

/// A socket that only the other side has closed takes a descriptor here, and a connection there.
pub(crate) async fn is_closed_with_the_server(node: &dyn LockBackend, server: &Server) {
    acquire(node, "a", SOON).await.unwrap();
    server.command::<()>(&["CLIENT", "KILL", "TYPE", "normal"]);
    // So long that the end has arrived here.
    tokio::time::sleep(SHORT).await;
    let half_closed = format!(":{:04X} 08 ", server.port());
    let is_closed = || !fs::read_to_string("/proc/net/tcp").unwrap().contains(&half_closed);
    assert!(eventually(SOON, is_closed).await);
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_is_closed_when_the_server_closes_it(#[values(RedisRs, Fred)] adapter: Adapter) {
    let server = Server::start();
    is_closed_with_the_server(&*adapter.open(&server.url()), &server).await;
}

/// fred looks every host up on one of them.
#[test]
fn a_host_is_found_while_all_blocking_threads_of_the_runtime_are_at_work() {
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
fn a_runtime_without_network_is_named_as_the_reason(#[values(RedisRs, Fred)] adapter: Adapter) {
    let server = Server::start();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let refused = runtime.block_on(async {
        adapter.manager([&server]).build().unwrap().lock("a", TTL).retry_forever().await.unwrap_err()
    });
    assert!(matches!(refused, Error::Rejected(_)) && refused.to_string().contains("enable_io"), "{refused}");
}

/// Checks all sockets of this process that lead to a port.
pub(crate) fn assert_options_for_locks(port: u16) {
    let ourselves = pidfd_open(getpid(), PidfdFlags::empty()).unwrap();
    let descriptors = fs::read_dir("/proc/self/fd").unwrap();
    let numbers = descriptors.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let sockets = numbers.filter_map(|number: i32| {
        let copy = pidfd_getfd(&ourselves, number, PidfdGetfdFlags::empty()).ok()?;
        let leads_there = SockRef::from(&copy).peer_addr().ok()?.as_socket()?.port() == port;
        leads_there.then_some(copy)
    });
    let sockets: Vec<OwnedFd> = sockets.collect();
    assert!(!sockets.is_empty());
    for socket in sockets.iter().map(SockRef::from) {
        assert!(socket.tcp_nodelay().unwrap() && socket.keepalive().unwrap());
        assert_eq!(socket.tcp_user_timeout().unwrap(), Some(Duration::from_millis(2_500)));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sockets_have_the_options_that_a_lock_needs_by_url_and_by_client() {
    let server = Server::start();
    // Nobody else connects to it.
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
