//! Tests that a flapping server (a server that keeps going down and coming back) does not cause a flood of
//! connections, requests or log lines. Several tasks acquire and release locks on three real servers, each
//! behind a proxy. The first server's proxy refuses connections every other second. The tests then compare
//! the load on that server with the number of locks.

use std::{
    thread,
    time::{Duration, Instant},
};

use redlock_tests::{harness::adapter::Adapter, harness::proxy::Proxy, harness::server::Server};
use tokio::task::JoinSet;
use tracing::Level;

use crate::telemetry::capture::Capture;

/// The measurements from a run in which one of three servers refused connections every other second.
#[derive(Debug)]
struct Flapping {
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
    /// Runs `TASKS` tasks that share one lock manager for `seconds`, while the first server flaps. Panics if
    /// any call fails, because the other two servers still form a quorum.
    fn measure(adapter: Adapter, seconds: u64) -> Self {
        // Use servers with an append-only file. The client would log a warning about a server without one.
        let servers = [(); 3].map(|()| Server::start_durable());
        let proxies: Vec<Proxy> = servers.iter().map(Proxy::without_recording).collect();
        let urls: Vec<String> = proxies.iter().map(Proxy::url).collect();
        let capture = Capture::default();
        let end = Instant::now() + Duration::from_secs(seconds);
        let work = async {
            // Use a long timeout, because the servers write each command to a disk that may be busy.
            let redlock = adapter.manager_of(urls).node_timeout(Duration::from_secs(5)).build().unwrap();
            let kept = redlock.lock("kept", TTL).await.unwrap().keep_alive();
            let mut tasks = JoinSet::new();
            for task in 0..TASKS {
                let redlock = redlock.clone();
                tasks.spawn(async move {
                    let mut locks = 0;
                    while Instant::now() < end {
                        let lock = redlock.lock(format!("resource {task}"), TTL).await.unwrap();
                        lock.unlock().await.unwrap();
                        locks += 1;
                        tokio::time::sleep(PAUSE_BETWEEN_LOCKS).await;
                    }
                    locks
                });
            }
            let locks = tasks.join_all().await.into_iter().sum();
            kept.unlock().await.unwrap();
            locks
        };
        let locks = thread::scope(|scope| {
            scope.spawn(|| {
                while Instant::now() < end {
                    thread::sleep(Duration::from_secs(1));
                    proxies[0].refuse();
                    thread::sleep(Duration::from_secs(1));
                    proxies[0].accept();
                }
            });
            // Use a single-threaded runtime, because `capture` only records events on the current thread.
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            capture.during(Level::INFO, || runtime.block_on(work))
        });
        Self {
            seconds,
            locks,
            connections: [0, 1].map(|node: usize| proxies[node].connections()),
            // An acquire runs one `SET`, and a release one `GET`. The total number of commands depends on
            // timing, because each acquire that waited for a connection may also probe the server.
            acquires: servers[0].calls("set"),
            releases: servers[0].calls("get"),
            lines: capture.info_log(),
        }
    }

    /// Asserts that the tasks made progress, and that the flapping caused few connections, commands and log
    /// lines.
    fn check(&self) {
        let Self { seconds, locks, connections, acquires, releases, lines } = self;
        assert!(*locks > 20 * seconds, "{self:?}");
        assert!(connections[0] as u64 >= seconds / 4, "the client reconnected too rarely: {self:?}");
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
/// How long a task sleeps between releasing its lock and acquiring it again.
const PAUSE_BETWEEN_LOCKS: Duration = Duration::from_millis(20);
