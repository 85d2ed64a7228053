//! Tests that a flapping server (a server that keeps going down and coming back) does not cause a flood of
//! connections, requests or log lines. Several tasks acquire and release locks on three real servers, each
//! behind a proxy. The first server's proxy refuses connections every other second. The tests then compare
//! the load on that server with the number of locks.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use redlock_tests::harness::{
    adapter::Adapter,
    proxy::Proxy,
    server::{Server, eventually},
};
use tokio::task::JoinSet;
use tracing::Level;

use crate::telemetry::capture::Capture;

/// The measurements from a run in which one of three servers refused connections every other second.
#[derive(Debug)]
struct Flapping {
    /// How long the run took.
    seconds: u64,
    /// The number of locks that the tasks acquired and released.
    locks: u64,
    /// The number of connections to the flapping server and to a healthy server, in that order.
    connections: [usize; 2],
    /// The number of acquire requests that the flapping server executed.
    acquires: u64,
    /// The number of release requests that the flapping server executed, plus a few extensions.
    releases: u64,
    /// The lines that were logged at the level info or above.
    lines: Vec<String>,
}

impl Flapping {
    /// Runs `TASKS` tasks that share one lock manager for at least `seconds`, while the first server flaps.
    /// Panics if any call fails, because the other two servers still form a quorum.
    fn measure(adapter: Adapter, seconds: u64) -> Self {
        // Use servers with an append-only file. The client would log a warning about a server without one.
        let servers = [(); 3].map(|()| Server::start_durable());
        let proxies: Vec<Proxy> = servers.iter().map(Proxy::without_recording).collect();
        let urls: Vec<String> = proxies.iter().map(Proxy::url).collect();
        let capture = Capture::default();
        let start = Instant::now();
        let (locks, is_done) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
        let work = async {
            // Use a long timeout, because the servers write each command to a disk that may be busy.
            let redlock = adapter.manager_of(urls).node_timeout(Duration::from_secs(5)).build().unwrap();
            let kept = redlock.lock("kept", TTL).await.unwrap().keep_alive();
            let mut tasks = JoinSet::new();
            for task in 0..TASKS {
                let (redlock, locks, is_done) = (redlock.clone(), locks.clone(), is_done.clone());
                tasks.spawn(async move {
                    while !is_done.load(Ordering::Relaxed) {
                        let lock = redlock.lock(format!("resource {task}"), TTL).await.unwrap();
                        lock.unlock().await.unwrap();
                        locks.fetch_add(1, Ordering::Relaxed);
                        tokio::time::sleep(PAUSE_BETWEEN_LOCKS).await;
                    }
                });
            }
            tokio::join!(tasks.join_all(), async {
                flap(&proxies[0], &locks, seconds / 2).await;
                is_done.store(true, Ordering::Relaxed);
            });
            kept.unlock().await.unwrap();
        };
        // Use a single-threaded runtime, because `capture` only records events on the current thread.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        capture.during(Level::INFO, || runtime.block_on(work));
        Self {
            seconds: start.elapsed().as_secs(),
            locks: locks.load(Ordering::Relaxed),
            connections: [0, 1].map(|node: usize| proxies[node].connections()),
            // An acquire runs one `SET`, and a release one `GET`. The total number of commands depends on
            // timing, because each acquire that waited for a connection may also probe the server.
            acquires: servers[0].calls("set"),
            releases: servers[0].calls("get"),
            lines: capture.info_log(),
        }
    }

    /// Asserts that the flapping caused few connections, commands and log lines.
    fn check(&self) {
        let Self { seconds, locks, connections, acquires, releases, lines } = self;
        assert!(connections[0] as u64 <= 2 * seconds + 4, "over two connections a second: {self:?}");
        // A healthy server needs two connections: one for requests and one for release notifications. On a
        // busy machine, either connection can stall and be replaced, so allow four.
        assert!(connections[1] <= 4, "too many connections to a healthy server: {self:?}");
        // Whenever a connection closes, each task may resend the acquire request of its current lock.
        let resent = (connections[0] * TASKS) as u64;
        assert!(*acquires <= locks + resent, "the flapping server got too many acquires: {self:?}");
        // A release is repeated if its reply is lost. The tasks do not wait for the flapping server, so any
        // number of releases can be in flight when its connection closes.
        assert!(*releases <= 2 * locks, "the flapping server got too many releases: {self:?}");
        assert!(lines.len() as u64 <= 2 * (seconds / 60 + 1), "{self:?}");
        assert!(lines.iter().any(|line| line == "WARN node unhealthy"), "{self:?}");
    }
}

/// Makes `proxy` refuse and then accept connections, `cycles` times. Panics if the `locks` counter stops
/// growing, or if the client does not reconnect.
async fn flap(proxy: &Proxy, locks: &AtomicU64, cycles: u64) {
    // A phase lasts for one second, or longer if the machine is too slow to complete its locks in that time.
    let phase = async |name: &str| {
        // Each task may finish one lock that it began in the previous phase, so wait for two locks per task.
        let wanted = locks.load(Ordering::Relaxed) + 2 * TASKS as u64;
        tokio::time::sleep(Duration::from_secs(1)).await;
        let has_progressed = eventually(PATIENCE, || locks.load(Ordering::Relaxed) >= wanted).await;
        assert!(has_progressed, "the tasks stalled while the server was {name}");
    };
    phase("up").await;
    for _ in 0..cycles {
        proxy.refuse();
        phase("down").await;
        let connections = proxy.connections();
        proxy.accept();
        phase("up").await;
        let has_reconnected = eventually(PATIENCE, || proxy.connections() > connections).await;
        assert!(has_reconnected, "the client did not reconnect");
    }
}

/// Measures the redis-rs adapter and the fred adapter in parallel, each with its own servers.
fn measure_both_adapters(seconds: u64) -> Vec<Flapping> {
    let running = [Adapter::RedisRs, Adapter::Fred]
        .map(|adapter| thread::spawn(move || Flapping::measure(adapter, seconds)));
    running.map(|thread| thread.join().unwrap()).into()
}

#[test]
fn flapping_server_causes_few_reconnections_and_log_lines() {
    measure_both_adapters(6).iter().for_each(Flapping::check);
}

#[test]
#[ignore = "takes ten minutes"]
#[allow(clippy::print_stdout)]
fn ten_minutes_of_flapping_cause_few_reconnections_and_log_lines() {
    for flapping in measure_both_adapters(600) {
        println!("{flapping:?}");
        flapping.check();
    }
}

/// The number of concurrent tasks. Each task locks a different resource, so there is no contention.
const TASKS: usize = 20;
const TTL: Duration = Duration::from_secs(10);
/// How long to wait for an event. The limit is generous, so that the tests also pass on a busy machine.
const PATIENCE: Duration = Duration::from_secs(30);
/// How long a task sleeps between releasing its lock and acquiring it again.
const PAUSE_BETWEEN_LOCKS: Duration = Duration::from_millis(20);
