//! When a node's connection is replaced, and how often a new one is made, with both adapters.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use redlock_core::{AcquireReply as Vote, BackendErrorKind, LockBackend, UnlockOutcome};
use redlock_redis_rs::RedisBackend;
use redlock_tests::{
    adapter::Adapter,
    cluster::Cluster,
    fake::{Fake, Reply},
    server::{Server, eventually, everywhere},
    sim_runtime::poll_once,
};

use crate::connections::requests::{self, TTL, proxy_to};

/// Seconds, not forever.
const BOUND: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_millis(50);
const ADAPTERS: [Adapter; 2] = [Adapter::RedisRs, Adapter::Fred];

async fn acquire(node: &dyn LockBackend, timeout: Duration) -> Result<Vote, BackendErrorKind> {
    requests::acquire(node, "a", timeout).await.map_err(|error| error.kind())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_that_swallows_everything_is_replaced_after_seconds() {
    for adapter in ADAPTERS {
        let server = Server::start();
        let proxy = proxy_to(&server);
        let node = adapter.open(&proxy.url());
        assert_eq!(acquire(&*node, TTL).await, Ok(Vote::Granted));
        assert_eq!(proxy.connections(), 1);

        proxy.swallow();
        let start = Instant::now();
        let mut asked = 0;
        // 500 requests a second, none of which waits for another.
        let answered = Arc::new(AtomicUsize::new(0));
        while answered.load(Ordering::Relaxed) == 0 && start.elapsed() < BOUND {
            let (node, answered) = (node.clone(), answered.clone());
            tokio::spawn(async move {
                if acquire(&*node, TIMEOUT).await.is_ok() {
                    answered.fetch_add(1, Ordering::Relaxed);
                }
            });
            asked += 1;
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        let took = start.elapsed();
        assert!(answered.load(Ordering::Relaxed) > 0, "{adapter:?}: not used again after {took:?}");
        assert!(asked > 100, "{asked} requests");
        assert_eq!(proxy.connections(), 2, "{adapter:?}");
    }
}

/// A function is frozen, or the only thread of a runtime is busy, while the servers close its connections.
#[tokio::test]
async fn the_next_call_works_whatever_became_of_its_connections_meanwhile() {
    for adapter in ADAPTERS {
        let servers = Server::start_some(3);
        let redlock = adapter.manager(&servers).build().unwrap();
        let close_all = || {
            let close = |server: &&Server| server.command::<u64>(&["CLIENT", "KILL", "TYPE", "normal"]) > 0;
            // The last call may not have waited for the third one.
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
        assert!(eventually(BOUND, is_gone).await, "{adapter:?}: the key stays");
    }
}

/// They have lost the scripts that the node sends by their hashes.
#[tokio::test]
async fn the_next_call_works_after_the_servers_have_restarted_with_their_data() {
    for adapter in ADAPTERS {
        let mut servers = [Server::start_durable()];
        let redlock = adapter.manager(&servers).node_timeout(BOUND).build().unwrap();
        for shared in [false, true] {
            let lock = async |name: &str| {
                let request = redlock.try_lock(name, TTL);
                let lock = if shared { request.shared().await } else { request.fenced().await };
                lock.unwrap_or_else(|error| panic!("{adapter:?}, shared: {shared}: {error}"))
            };
            // Once a connection has sent each script, it sends their hashes.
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

/// A request over the old one gets its error then. Those that wait for the new one keep waiting for it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_connection_may_break_while_the_next_one_is_being_made() {
    for adapter in ADAPTERS {
        let (hangs, breaks, greets) = (flag(false), flag(false), flag(true));
        let server = Fake::start_with_greeting(wait_for(greets.clone(), Reply::Nothing), {
            let (hangs, hang) = (hangs.clone(), wait_for(breaks.clone(), Reply::Close));
            move |command| {
                let is_first = command.is_request() && hangs.swap(false, Ordering::Relaxed);
                if is_first { hang() } else { Reply::usual(command) }
            }
        });
        let node = adapter.open(&server.url());
        assert_eq!(acquire(&*node, TTL).await, Ok(Vote::Granted));
        greets.store(false, Ordering::Relaxed);
        hangs.store(true, Ordering::Relaxed);
        let ask = || {
            let node = node.clone();
            tokio::spawn(async move { acquire(&*node, TTL).await })
        };
        let old = ask();
        let start = Instant::now();
        while server.connections() == 1 && start.elapsed() < BOUND {
            assert!(acquire(&*node, TIMEOUT).await.is_err());
        }
        let new = ask();
        // So long that it waits for the connection.
        tokio::time::sleep(TIMEOUT).await;
        breaks.store(true, Ordering::Relaxed);
        assert_eq!(old.await.unwrap(), Err(BackendErrorKind::Indeterminate), "{adapter:?}");
        greets.store(true, Ordering::Relaxed);
        assert_eq!(new.await.unwrap(), Ok(Vote::Granted), "{adapter:?}");
        assert_eq!(server.connections(), 2, "{adapter:?}");
    }
}

type Flag = Arc<AtomicBool>;

fn flag(set: bool) -> Flag {
    Arc::new(AtomicBool::new(set))
}

/// A server's reply, which it sends once the flag is set. It ends by itself, as its thread does.
fn wait_for(flag: Flag, reply: Reply) -> impl Fn() -> Reply {
    move || {
        let start = Instant::now();
        while !flag.load(Ordering::Relaxed) && start.elapsed() < 2 * BOUND {
            thread::sleep(Duration::from_millis(1));
        }
        reply.clone()
    }
}

/// Behind an address that leads elsewhere by now, it may do so for ever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_to_a_server_that_only_loads_is_replaced_after_seconds() {
    for adapter in ADAPTERS {
        let loads = Arc::new(AtomicBool::new(false));
        let (greeted, asked) = (loads.clone(), loads.clone());
        let greet = move || {
            greeted.store(false, Ordering::Relaxed);
            Reply::Nothing
        };
        let server = Fake::start_with_greeting(greet, move |command| {
            if command.is_request() && asked.load(Ordering::Relaxed) {
                return Reply::say("-LOADING Redis is loading the dataset in memory");
            }
            Reply::usual(command)
        });
        let node = adapter.open(&server.url());
        assert_eq!(acquire(&*node, TTL).await, Ok(Vote::Granted));
        loads.store(true, Ordering::Relaxed);
        let start = Instant::now();
        while let Err(kind) = acquire(&*node, TTL).await {
            assert_eq!(kind, BackendErrorKind::Transient, "{adapter:?}");
            assert!(start.elapsed() < BOUND, "{adapter:?}: never replaced");
            tokio::time::sleep(TIMEOUT).await;
        }
        assert_eq!(server.connections(), 2, "{adapter:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_answers_nothing_or_logins_alone_has_no_more_than_two_connections() {
    let cases = ADAPTERS.map(|adapter| [(adapter, true), (adapter, false)]).concat();
    join_all(cases.into_iter().map(|(adapter, logins)| async move {
        let server = Server::start();
        let proxy = proxy_to(&server);
        if logins {
            // Scripts and writes wait.
            server.command::<()>(&["CLIENT", "PAUSE", "600000", "WRITE"]);
        } else {
            proxy.swallow_first(usize::MAX);
        }
        let node = adapter.open(&proxy.url());
        let start = Instant::now();
        while proxy.connections() < 4 {
            assert_eq!(acquire(&*node, TIMEOUT).await, Err(BackendErrorKind::Indeterminate));
            assert!(start.elapsed() < 10 * BOUND, "{adapter:?}: never replaced");
        }
        let clients = || server.clients();
        assert!(eventually(BOUND, || clients().len() <= 2).await, "{adapter:?}, {logins}: {:?}", clients());
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_that_its_caller_drops_is_no_sign_of_a_lost_connection() {
    for adapter in ADAPTERS {
        let server = Fake::start(Reply::usual);
        let node = adapter.open(&server.url());
        assert_eq!(acquire(&*node, TTL).await, Ok(Vote::Granted));
        // On a busy machine, its reply may be there at the first poll. So it has to be a right one.
        let _ = poll_once(&mut Box::pin(acquire(&*node, TTL))).await;
        tokio::time::sleep(Duration::from_millis(2_100)).await;
        assert_eq!(acquire(&*node, TTL).await, Ok(Vote::Granted));
        assert_eq!(server.connections(), 1, "{adapter:?}");
    }
}

/// When a server closes a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Closes {
    AtOnce,
    AfterTheHandshake,
    AfterEachReply,
}

fn closing(closes: Closes) -> Fake {
    let greet = move || if closes == Closes::AtOnce { Reply::Close } else { Reply::Nothing };
    Fake::start_with_greeting(greet, move |command| match &*command.words[0] {
        "EVAL" if closes == Closes::AfterEachReply => Reply::SayAndClose(":1".to_owned()),
        "EVAL" => Reply::Close,
        _ => Reply::usual(command),
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_closes_its_connections_is_connected_to_at_a_bounded_rate() {
    let mut tasks = Vec::new();
    let mut servers = Vec::new();
    let end = Instant::now() + Duration::from_secs(5);
    for adapter in ADAPTERS {
        for closes in [Closes::AtOnce, Closes::AfterTheHandshake, Closes::AfterEachReply] {
            let server = Arc::new(closing(closes));
            let node = adapter.open(&server.url());
            servers.push((adapter, closes, server.clone()));
            for _ in 0..TASKS {
                let (node, server) = (node.clone(), server.clone());
                tasks.push(tokio::spawn(async move {
                    // With so many tasks, a busy machine may need longer until it connects again.
                    let goes_on = || Instant::now() < end || server.connections() < 2;
                    while goes_on() && Instant::now() < end + 10 * BOUND {
                        let _ = acquire(&*node, 4 * TIMEOUT).await;
                    }
                }));
            }
        }
    }
    for task in tasks {
        task.await.unwrap();
    }
    for (adapter, closes, server) in servers {
        let connections = server.connections();
        assert!((2..40).contains(&connections), "{adapter:?}, {closes:?}: {connections} connections");
    }
}

/// How many tasks send requests to one node.
const TASKS: usize = 1_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_attempt_of_a_process_has_time_to_connect_over_a_long_line() {
    for adapter in ADAPTERS {
        let servers = Server::start_some(3);
        let proxies: Vec<_> = servers.iter().map(proxy_to).collect();
        proxies.iter().for_each(|proxy| proxy.delay_replies(Duration::from_millis(300)));
        let redlock = adapter.manager_of(proxies.iter().map(|proxy| proxy.url())).build().unwrap();
        // Later, a node has half a second for each request.
        let lock = redlock.try_lock("a", Duration::from_secs(10)).await;
        assert!(lock.is_ok(), "{adapter:?}: {lock:?}");
    }
}

/// The attempt that is under way goes on while others begin: the next one would take as long.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_may_take_longer_than_requests_wait_for_it() {
    // A login is one trip of redis-rs, and several of fred. Requests wait for two seconds.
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

/// At first each server of a Cluster has a second, as one that hangs must not keep the others from serving.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_to_a_cluster_may_take_longer_than_a_second() {
    let (_cluster, proxies) = Cluster::start_behind_proxies(2, &[]);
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
