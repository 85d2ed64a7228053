//! Tests that new servers on the client's own machine vote at once, and that the clients on that machine tell
//! one another about a restart.

use std::{fs, future::pending, sync::Arc, time::Duration};

use redlock_core::{Error, LockBackend, Redlock, TokioRuntime, node::Extend};
use redlock_fred::FredBackend;
use redlock_redis_rs::{RedisBackend, redis::sentinel::SentinelNodeConnectionInfo};
use redlock_tests::harness::{
    adapter::Adapter,
    fake::{Fake, Reply},
    sentinel::{MASTER, SentinelGroup},
    server::{Server, eventually},
};
use rstest::rstest;
use tokio::{runtime::Builder, sync::oneshot};

const TTL: Duration = Duration::from_mins(1);
const SOON: Duration = Duration::from_secs(10);

fn manager_of(node: impl LockBackend) -> Redlock {
    Redlock::builder(TokioRuntime::current()).node(node).node_timeout(SOON).build().unwrap()
}

/// Counts the sockets through which clients say that they know a server on this server's port.
fn signs(server: &Server) -> usize {
    let sockets = fs::read("/proc/self/net/unix").unwrap();
    String::from_utf8_lossy(&sockets).matches(&format!("@redlock/{}/", server.port())).count()
}

#[tokio::test]
async fn new_local_server_votes_at_once_however_its_node_is_opened() {
    let (server, group) = (Server::start_with(&["--unixsocket", "socket"]), SentinelGroup::start_stable());
    let (client, sentinel) = (server.client(), group.sentinel.address());
    let login = SentinelNodeConnectionInfo::default();
    let nodes: [Arc<dyn LockBackend>; 8] = [
        Adapter::RedisRs.open(&format!("redis://LocalHost:{}", server.port())),
        Adapter::Fred.open(&format!("redis://localhost:{}", server.port())),
        Adapter::RedisRs.open(&format!("redis+unix://{}/socket", server.folder().display())),
        Arc::new(RedisBackend::open(server.url()).unwrap().with_name("cache")),
        Arc::new(FredBackend::open(&server.url()).unwrap().with_name("cache")),
        Arc::new(RedisBackend::from_clients(move || Ok(client.clone()))),
        Arc::new(RedisBackend::open_sentinel([group.sentinel.url()], MASTER, login).unwrap()),
        Adapter::Fred.open(&format!("redis-sentinel://{sentinel}?sentinelServiceName={MASTER}")),
    ];
    for (position, node) in nodes.into_iter().enumerate() {
        let result = manager_of(node).try_lock(position.to_string(), TTL).await;
        assert!(result.is_ok(), "node {position}: {result:?}");
    }
}

#[rstest]
#[tokio::test]
async fn name_does_not_make_a_server_local(#[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter) {
    let (server, name) = (Server::start_elsewhere(&[]), "localhost:6379");
    let redlock = match adapter {
        Adapter::RedisRs => manager_of(RedisBackend::open(server.url()).unwrap().with_name(name)),
        Adapter::Fred => manager_of(FredBackend::open(&server.url()).unwrap().with_name(name)),
    };
    let error = redlock.try_lock("x", TTL).await.unwrap_err();
    assert!(error.to_string().contains("has just started"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_local_server_without_an_id_votes_at_once() {
    let server = Fake::start(|command| match &*command.words[0] {
        "EVAL" if !command.is_lock_request() => Reply::say("$19\r\nuptime_in_seconds:0"),
        _ => Reply::usual(command),
    });
    let node = Adapter::RedisRs.open(&server.url());
    let lock = manager_of(node.clone()).try_lock("x", TTL).await.unwrap();
    let answer = node.extend(Extend::new(lock.resources(), lock.token(), TTL, TTL)).await.unwrap();
    assert!(answer.uptime.at_least().is_some_and(|uptime| uptime < TTL), "{answer:?}");
}

#[tokio::test]
async fn holder_on_a_unix_socket_makes_a_new_manager_wait_after_a_crash() {
    let mut server = Server::start_with(&["--unixsocket", "socket"]);
    let url = format!("redis+unix://{}/socket", server.folder().display());
    let held = manager_of(Adapter::RedisRs.open(&url)).try_lock("x", TTL).await.unwrap();
    server.restart();
    let result = manager_of(Adapter::RedisRs.open(&url)).try_lock("x", TTL).await;
    assert!(held.is_valid() && matches!(result, Err(Error::NoQuorum(_))), "{result:?}");
}

/// The first lock needs no wait in any case, so it must not settle whether the server is new.
#[tokio::test]
async fn long_lock_waits_for_a_local_replacement_although_a_short_lock_did_not() {
    let mut server = Server::start();
    let held = manager_of(Adapter::RedisRs.open(&server.url())).try_lock("x", 10 * TTL).await.unwrap();
    server.restart_empty();
    assert!(eventually(SOON, || server.info("server", "uptime_in_seconds") >= 2.0).await);
    let second = manager_of(Adapter::RedisRs.open(&server.url()));
    drop(second.lock("short", Duration::from_secs(1)).await.unwrap());
    let error = second.try_lock("x", 10 * TTL).await.unwrap_err();
    assert!(held.is_valid() && error.to_string().contains("TTL sets this wait"), "{error}");
}

/// The paused server keeps the background release running, and that must not keep the sign.
#[rstest]
#[tokio::test]
async fn sign_lasts_exactly_as_long_as_the_manager_or_one_of_its_locks(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
) {
    let servers = Server::start_some(3);
    let redlock = adapter.manager(&servers).node_timeout(SOON).build().unwrap();
    servers[0].pause();
    let guard = redlock.lock("x", TTL).await.unwrap().keep_alive();
    let lease = guard.lease();
    drop((redlock, guard));
    assert_eq!(signs(&servers[1]), 1);
    servers[1].pause();
    drop(lease);
    // A process that another test is starting has a copy of every socket until it calls `exec`. This loop
    // blocks the runtime, so that no background task can end in the meantime.
    assert!((0..10_000).any(|_| signs(&servers[1]) == 0));
}

/// Each round stands for a `#[tokio::test]` that starts a server on a fixed port.
#[rstest]
fn tests_can_reuse_a_port_whatever_they_leave_behind(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
) {
    let mut server = Server::start();
    for round in 0..10 {
        let mut builder = if round < 5 { Builder::new_current_thread() } else { Builder::new_multi_thread() };
        builder.worker_threads(2).enable_all().build().unwrap().block_on(async {
            let redlock = manager_of(adapter.open(&server.url()));
            let lock = redlock.try_lock("x", TTL).await.unwrap_or_else(|error| panic!("{round}: {error}"));
            let (mut _lock, mut _guard) = (None, None);
            match round % 5 {
                0 => _ = lock.unlock().await.unwrap(),
                1 => _lock = Some(lock),
                2 => _guard = Some(lock.keep_alive()),
                3 => lock.forget(),
                _ => {
                    let (started, has_started) = oneshot::channel();
                    let work = async |_| {
                        started.send(()).unwrap();
                        pending::<()>().await;
                    };
                    tokio::spawn(async move { redlock.using("y", TTL, work).await });
                    has_started.await.unwrap();
                }
            }
            server.kill();
        });
        server.restart_empty();
    }
}

#[rstest]
#[tokio::test]
async fn hung_server_does_not_delay_new_managers(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
) {
    let servers = Server::start_some(3);
    servers[0].pause();
    let mut slow = 0;
    for _ in 0..60 {
        let lock = adapter.manager(&servers).build().unwrap().lock("x", TTL).retry_forever().await.unwrap();
        slow += usize::from(lock.took() > Duration::from_secs(1));
        lock.unlock().await.unwrap();
    }
    assert!(slow < 10, "{slow} of 60 managers waited for the hung server");
}
