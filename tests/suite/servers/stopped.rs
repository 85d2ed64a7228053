//! Tests that no keys are left on a server that was paused under load. The test pauses one of three servers
//! while it acquires and releases many locks. When the server resumes, it executes the old requests that its
//! kernel has buffered, and the client must release every key that those requests create.

use std::time::{Duration, Instant};

use redlock_tests::harness::server::{Server, eventually, manager};

/// A TTL long enough that no key expires during the test.
const TTL: Duration = Duration::from_mins(10);
/// How long the cleanup may take. The limit is generous because the client retries pending releases one at a
/// time, and pauses for up to a second after each failure.
const CLEANUP_TIMEOUT: Duration = Duration::from_mins(2);
const NODE_TIMEOUT: Duration = Duration::from_millis(100);
/// The minimum time for which the server is paused. It is long enough for the client to abandon the
/// unresponsive connection. The buffered requests can then end at any point, for example between an acquire
/// and its release.
const MIN_PAUSE: Duration = Duration::from_secs(3);
const LOCK_INTERVAL: Duration = Duration::from_micros(1_500);
/// The number of requests in flight above which the client stops sending to an unresponsive server. The test
/// starts more locks than this.
const IN_FLIGHT_LIMIT: usize = 1_024;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_keys_remain_on_a_server_that_was_paused_under_load() {
    let servers = Server::start_some(3);
    let redlock = manager(&servers).node_timeout(NODE_TIMEOUT).build().expect("nodes");
    // This lock only establishes the connections. Ignore the result of `unlock`, which may exceed the short
    // node timeout on a busy machine.
    drop(redlock.lock("first", TTL).retry_forever().await.expect("healthy nodes").unlock().await);
    servers[0].pause();
    let end = Instant::now() + MIN_PAUSE;
    let mut tasks = Vec::new();
    let mut ticks = tokio::time::interval(LOCK_INTERVAL);
    while Instant::now() < end || tasks.len() <= IN_FLIGHT_LIMIT {
        ticks.tick().await;
        let (redlock, number) = (redlock.clone(), tasks.len());
        tasks.push(tokio::spawn(async move {
            if let Ok(lock) = redlock.try_lock(format!("key {number}"), TTL).await {
                tokio::time::sleep(NODE_TIMEOUT / 5).await;
                drop(lock.unlock().await);
            }
        }));
    }
    let number = tasks.len();
    for task in tasks {
        task.await.expect("no panic");
    }
    servers[0].resume();
    let left = || servers[0].command::<usize>(&["DBSIZE"]);
    assert!(eventually(CLEANUP_TIMEOUT, || left() == 0).await, "{} keys of {number} stay", left());
}
