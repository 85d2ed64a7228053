//! Tests of when a node replaces its connection, and how often it reconnects. Proxies and fake servers make
//! connections hang, close or respond slowly, and the tests count the connections that the node opens. Every
//! test covers both redis-rs and fred.

use std::{
    assert_matches,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use redlock_core::{
    BackendErrorKind, Error, LockBackend, LossCause, UnlockOutcome, node::AcquireReply as Vote,
};
use redlock_redis_rs::RedisBackend;
use redlock_tests::{
    harness::adapter::Adapter,
    harness::cluster::Cluster,
    harness::fake::{Fake, Reply},
    harness::loss_cause,
    harness::proxy::{AfterDrop, Proxy},
    harness::server::{Server, eventually, everywhere},
    harness::sim_runtime::poll_once,
    harness::unconfirmed,
};

use crate::connections::requests::{self, TTL, proxy_to};

/// The time limit for a node to recover. A node replaces an unresponsive connection after about 2 s.
const RECOVERY_LIMIT: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_millis(50);
const ADAPTERS: [Adapter; 2] = [Adapter::RedisRs, Adapter::Fred];

async fn acquire(node: &dyn LockBackend, timeout: Duration) -> Result<Vote, BackendErrorKind> {
    requests::acquire(node, "a", timeout).await.map_err(|error| error.kind())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unresponsive_connection_is_replaced_within_seconds() {
    for adapter in ADAPTERS {
        let server = Server::start();
        let proxy = proxy_to(&server);
        let node = adapter.open(&proxy.url());
        assert_eq!(acquire(&*node, TTL).await, Ok(Vote::Granted));
        assert_eq!(proxy.connections(), 1);

        proxy.blackhole();
        let start = Instant::now();
        // Send about 500 requests per second, each in its own task, until one of them gets a reply.
        let answered = Arc::new(AtomicUsize::new(0));
        while answered.load(Ordering::Relaxed) == 0 && start.elapsed() < RECOVERY_LIMIT {
            let (node, answered) = (node.clone(), answered.clone());
            tokio::spawn(async move {
                if acquire(&*node, TIMEOUT).await.is_ok() {
                    answered.fetch_add(1, Ordering::Relaxed);
                }
            });
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        let took = start.elapsed();
        assert!(answered.load(Ordering::Relaxed) > 0, "{adapter:?}: no request succeeded within {took:?}");
        assert_eq!(proxy.connections(), 2, "{adapter:?}");
    }
}

/// The servers close the connections while the client cannot notice, as happens when a serverless function is
/// frozen or the runtime's only thread is busy.
#[tokio::test]
async fn calls_succeed_after_connections_close_while_the_runtime_is_blocked() {
    for adapter in ADAPTERS {
        let servers = Server::start_some(3);
        let redlock = adapter.manager(&servers).node_timeout(RECOVERY_LIMIT).build().unwrap();
        let close_all = || {
            let close = |server: &&Server| server.command::<u64>(&["CLIENT", "KILL", "TYPE", "normal"]) > 0;
            // A call returns once a quorum has replied, so the third connection may not be open yet.
            assert!(servers.iter().filter(close).count() >= 2);
            thread::sleep(TIMEOUT);
        };
        redlock.lock("warm", TTL).await.unwrap().unlock().await.unwrap();
        close_all();
        let mut lock =
            redlock.try_lock("a", TTL).await.unwrap_or_else(|error| panic!("{adapter:?}: {error}"));
        close_all();
        lock.extend(2 * TTL).await.unwrap_or_else(|error| panic!("{adapter:?}: {error}"));
        close_all();
        assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released, "{adapter:?}");
        let is_gone = || everywhere(&servers, "a", None);
        assert!(eventually(RECOVERY_LIMIT, is_gone).await, "{adapter:?}: the key was not deleted");
    }
}

/// A server with persistence keeps its keys across a restart but loses its cached scripts, so `EVALSHA` with
/// a previously valid hash would fail.
#[tokio::test]
async fn calls_succeed_after_a_restart_clears_the_script_cache() {
    for adapter in ADAPTERS {
        let mut servers = [Server::start_durable()];
        let redlock = adapter.manager(&servers).node_timeout(RECOVERY_LIMIT).build().unwrap();
        for shared in [false, true] {
            let lock = async |name: &str| {
                let request = redlock.try_lock(name, TTL);
                let lock = if shared { request.shared().await } else { request.fenced().await };
                lock.unwrap_or_else(|error| panic!("{adapter:?}, shared: {shared}: {error}"))
            };
            // Run each script once before the restart, so that the node switches to sending only its hash.
            let mut restart = async || {
                let mut warm = lock("warm").await;
                warm.extend(2 * TTL).await.unwrap();
                warm.unlock().await.unwrap();
                servers[0].restart();
            };
            restart().await;
            let mut lock = lock("a").await;
            restart().await;
            lock.extend(2 * TTL).await.unwrap_or_else(|error| panic!("{adapter:?}, {shared}: {error}"));
            restart().await;
            assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released, "{adapter:?}, {shared}");
        }
    }
}

/// An unresponsive connection breaks while its replacement is still being opened. The request on the old
/// connection must fail, but a request that is waiting for the new connection must keep waiting and succeed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reconnection_is_not_disturbed_when_the_old_connection_breaks() {
    for adapter in ADAPTERS {
        let (hang_next_request, close_connection, allow_handshake) = (flag(false), flag(false), flag(true));
        let server = Fake::start_with_greeting(reply_when_set(allow_handshake.clone(), Reply::Nothing), {
            let (hang_next_request, hang) =
                (hang_next_request.clone(), reply_when_set(close_connection.clone(), Reply::Close));
            move |command| {
                let is_first = command.is_lock_request() && hang_next_request.swap(false, Ordering::Relaxed);
                if is_first { hang() } else { Reply::usual(command) }
            }
        });
        let node = adapter.open(&server.url());
        assert_eq!(acquire(&*node, TTL).await, Ok(Vote::Granted));
        allow_handshake.store(false, Ordering::Relaxed);
        hang_next_request.store(true, Ordering::Relaxed);
        let spawn_acquire = || {
            let node = node.clone();
            tokio::spawn(async move { acquire(&*node, TTL).await })
        };
        let old = spawn_acquire();
        let start = Instant::now();
        while server.connections() == 1 && start.elapsed() < RECOVERY_LIMIT {
            assert!(acquire(&*node, TIMEOUT).await.is_err());
        }
        let new = spawn_acquire();
        // Give the new request time to start waiting for the new connection.
        tokio::time::sleep(TIMEOUT).await;
        close_connection.store(true, Ordering::Relaxed);
        assert_eq!(old.await.unwrap(), Err(BackendErrorKind::Indeterminate), "{adapter:?}");
        allow_handshake.store(true, Ordering::Relaxed);
        assert_eq!(new.await.unwrap(), Ok(Vote::Granted), "{adapter:?}");
        assert_eq!(server.connections(), 2, "{adapter:?}");
    }
}

type Flag = Arc<AtomicBool>;

fn flag(set: bool) -> Flag {
    Arc::new(AtomicBool::new(set))
}

/// Returns a callback for a fake server that blocks until `flag` is set and then returns `reply`. The wait
/// has a time limit, so that the server's thread ends even if the test fails.
fn reply_when_set(flag: Flag, reply: Reply) -> impl Fn() -> Reply {
    move || {
        let start = Instant::now();
        while !flag.load(Ordering::Relaxed) && start.elapsed() < 2 * RECOVERY_LIMIT {
            thread::sleep(Duration::from_millis(1));
        }
        reply.clone()
    }
}

/// The address may point to a different server by now, while the old server keeps replying `LOADING` forever.
/// Only a new connection can reach the healthy server.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_reconnects_within_seconds_if_the_server_keeps_replying_that_it_is_loading() {
    for adapter in ADAPTERS {
        let is_loading = Arc::new(AtomicBool::new(false));
        let (loading_on_connect, loading_on_request) = (is_loading.clone(), is_loading.clone());
        let greet = move || {
            loading_on_connect.store(false, Ordering::Relaxed);
            Reply::Nothing
        };
        let server = Fake::start_with_greeting(greet, move |command| {
            if command.is_lock_request() && loading_on_request.load(Ordering::Relaxed) {
                return Reply::say("-LOADING Redis is loading the dataset in memory");
            }
            Reply::usual(command)
        });
        let node = adapter.open(&server.url());
        assert_eq!(acquire(&*node, TTL).await, Ok(Vote::Granted));
        is_loading.store(true, Ordering::Relaxed);
        let start = Instant::now();
        while let Err(kind) = acquire(&*node, TTL).await {
            assert_eq!(kind, BackendErrorKind::Transient, "{adapter:?}");
            assert!(start.elapsed() < RECOVERY_LIMIT, "{adapter:?}: the connection was never replaced");
            tokio::time::sleep(TIMEOUT).await;
        }
        assert_eq!(server.connections(), 2, "{adapter:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_keeps_at_most_two_connections_to_an_unresponsive_server() {
    let cases = ADAPTERS.map(|adapter| [(adapter, true), (adapter, false)]).concat();
    join_all(cases.into_iter().map(|(adapter, answers_handshake)| async move {
        let server = Server::start();
        let proxy = proxy_to(&server);
        if answers_handshake {
            // The server still answers the handshake, but blocks all scripts and writes.
            server.command::<()>(&["CLIENT", "PAUSE", "600000", "WRITE"]);
        } else {
            proxy.blackhole_first(usize::MAX);
        }
        let node = adapter.open(&proxy.url());
        let start = Instant::now();
        while proxy.connections() < 4 {
            assert_eq!(acquire(&*node, TIMEOUT).await, Err(BackendErrorKind::Indeterminate));
            assert!(start.elapsed() < 10 * RECOVERY_LIMIT, "{adapter:?}: the connection was never replaced");
        }
        let clients = || server.clients();
        assert!(
            eventually(RECOVERY_LIMIT, || clients().len() <= 2).await,
            "{adapter:?}, {answers_handshake}: {:?}",
            clients()
        );
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_request_does_not_cause_a_reconnect() {
    for adapter in ADAPTERS {
        let server = Fake::start(Reply::usual);
        let node = adapter.open(&server.url());
        assert_eq!(acquire(&*node, TTL).await, Ok(Vote::Granted));
        // Start a request and cancel it. On a busy machine the reply may already be there at the first poll,
        // so the fake server must send a valid reply.
        let _ = poll_once(&mut Box::pin(acquire(&*node, TTL))).await;
        // Wait longer than the 2 s after which a node replaces a connection that it considers unresponsive.
        tokio::time::sleep(Duration::from_millis(2_100)).await;
        assert_eq!(acquire(&*node, TTL).await, Ok(Vote::Granted));
        assert_eq!(server.connections(), 1, "{adapter:?}");
    }
}

/// The point at which the fake server closes each connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Closes {
    AtOnce,
    AfterTheHandshake,
    AfterEachReply,
}

fn closing_server(closes: Closes) -> Fake {
    let greet = move || if closes == Closes::AtOnce { Reply::Close } else { Reply::Nothing };
    Fake::start_with_greeting(greet, move |command| match &*command.words[0] {
        "EVAL" if closes == Closes::AfterEachReply => Reply::SayAndClose(":1".to_owned()),
        "EVAL" => Reply::Close,
        _ => Reply::usual(command),
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reconnects_are_rate_limited_when_the_server_keeps_disconnecting() {
    let mut tasks = Vec::new();
    let mut servers = Vec::new();
    let start = Instant::now();
    let end = start + Duration::from_secs(3);
    for adapter in ADAPTERS {
        for closes in [Closes::AtOnce, Closes::AfterTheHandshake, Closes::AfterEachReply] {
            let server = Arc::new(closing_server(closes));
            let node = adapter.open(&server.url());
            servers.push((adapter, closes, server.clone()));
            for _ in 0..TASKS {
                let (node, server) = (node.clone(), server.clone());
                tasks.push(tokio::spawn(async move {
                    // Continue past `end` until the node has reconnected at least once, which can take longer
                    // on a busy machine.
                    let should_continue = || Instant::now() < end || server.connections() < 2;
                    while should_continue() && Instant::now() < end + 10 * RECOVERY_LIMIT {
                        let _ = acquire(&*node, 4 * TIMEOUT).await;
                    }
                }));
            }
        }
    }
    for task in tasks {
        task.await.unwrap();
    }
    let limit = 8 * start.elapsed().as_secs() as usize;
    for (adapter, closes, server) in servers {
        let connections = server.connections();
        assert!((2..limit).contains(&connections), "{adapter:?}, {closes:?}: {connections} connections");
    }
}

/// The number of tasks that send requests to each node concurrently.
const TASKS: usize = 50;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_attempt_gets_extra_time_to_connect_over_a_slow_network() {
    join_all(ADAPTERS.map(async |adapter| {
        // Delay only the request. A slow handshake would come close to the separate limit for connecting.
        let server = Fake::start(|command| {
            if command.is_lock_request() {
                thread::sleep(Duration::from_millis(1_200));
            }
            Reply::usual(command)
        });
        let redlock = adapter.manager_of([server.url()]).build().unwrap();
        // With this TTL, the node timeout is normally 1 s, and 4 s for a node that has not connected yet.
        let lock = redlock.try_lock("a", Duration::from_secs(20)).await;
        assert!(lock.is_ok(), "{adapter:?}: {lock:?}");
    }))
    .await;
}

/// A slow connection attempt must continue in the background after requests stop waiting for it. Starting
/// over would never succeed, because every new attempt would be just as slow.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_handshake_completes_after_waiting_requests_time_out() {
    // Requests wait 2 s for a connection, and these delays make the handshake take longer. The handshake
    // needs one round trip with redis-rs and several with fred.
    join_all([(Adapter::RedisRs, 2_200), (Adapter::Fred, 1_000)].map(async |(adapter, delay)| {
        let server = Server::start();
        let proxy = proxy_to(&server);
        proxy.delay_replies(Duration::from_millis(delay));
        let redlock = adapter.manager_of([proxy.url()]).node_timeout(TTL).build().unwrap();
        let lock = redlock.lock("a", TTL).retry_forever().acquire_timeout(TTL).await;
        assert!(lock.is_ok(), "{adapter:?}: {lock:?}");
    }))
    .await;
}

/// A node initially allows 1 s to connect to each server of a Cluster, so that one hanging server does not
/// block the others. If all servers are slower than that, the node must allow more time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_connects_even_if_handshakes_take_over_a_second() {
    let (_cluster, proxies) = Cluster::start_behind_proxies(2, &["--cluster-node-timeout", "600000"]);
    proxies.iter().for_each(|proxy| proxy.delay_logins(Duration::from_millis(1_500)));
    let url = proxies[0].url();
    let nodes = [
        ("redis-rs", Arc::new(RedisBackend::open_cluster([&url]).unwrap()) as _),
        ("fred", Adapter::Fred.open(&url.replace("redis:", "redis-cluster:"))),
    ];
    let locks = nodes.map(|(name, node)| {
        requests::manager_of([node]).lock(name, TTL).retry_forever().acquire_timeout(TTL).into_future()
    });
    let locks = join_all(locks).await;
    assert!(locks.iter().all(Result::is_ok), "{locks:?}");
}

/// A proxy reconnects to its server without logging in again, and keeps the client's connection open.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_is_replaced_if_it_loses_its_login() {
    for adapter in ADAPTERS {
        for error in ["-NOAUTH Authentication required.", "-ERR Protocol error: unauthenticated bulk length"]
        {
            let is_logged_in = Arc::new(AtomicBool::new(false));
            let login = is_logged_in.clone();
            let server = Fake::start(move |command| {
                login.fetch_or(command.words[0] == "AUTH", Ordering::Relaxed);
                if login.load(Ordering::Relaxed) { Reply::usual(command) } else { Reply::say(error) }
            });
            let node = adapter.open(&format!("redis://:secret@{}", server.address()));
            assert_eq!(acquire(&*node, TTL).await, Ok(Vote::Granted));
            is_logged_in.store(false, Ordering::Relaxed);
            let start = Instant::now();
            while acquire(&*node, TTL).await != Ok(Vote::Granted) {
                assert!(start.elapsed() < RECOVERY_LIMIT, "{adapter:?} never logged in again after {error}");
            }
        }
    }
}

/// redis-rs notices the closed connection only when it sends the release, which it therefore sends twice.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unlock_after_an_empty_restart_reports_the_loss() {
    for adapter in ADAPTERS {
        let mut server = Server::start();
        let redlock = adapter.manager([&server]).node_timeout(RECOVERY_LIMIT).build().unwrap();
        let lock = redlock.lock("a", TTL).await.unwrap();
        server.restart_empty();
        assert_eq!(loss_cause(lock.unlock().await), LossCause::KeysGone, "{adapter:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unlock_is_unconfirmed_if_the_same_server_finds_no_keys_after_a_lost_reply() {
    for adapter in ADAPTERS {
        let server = Server::start();
        let proxy = Proxy::to(&server);
        let redlock = requests::manager_of([adapter.open(&proxy.url())]);
        let lock = redlock.lock("a", TTL).await.unwrap();
        proxy.drop_replies("DEL", 1, AfterDrop::Cut);
        let error = unconfirmed(lock.unlock().await);
        assert_matches!(error, Error::NoQuorum(_), "{adapter:?}");
        assert!(error.to_string().contains("the keys were gone after reconnecting"), "{adapter:?}: {error}");
    }
}
