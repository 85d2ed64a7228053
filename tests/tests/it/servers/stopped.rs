//! A server that is stopped while many locks come and go, and then continues with the requests that its
//! kernel has buffered.

use std::time::{Duration, Instant};

use redlock_tests::server::{Server, eventually, manager};

/// So long that no key expires during the test.
const TTL: Duration = Duration::from_secs(600);
/// Pending releases are retried one after the other, with a pause of up to a second after each that fails.
const BOUND: Duration = Duration::from_secs(120);
const NODE_TIMEOUT: Duration = Duration::from_millis(100);
/// Longer than a silent connection is kept. What the server then reads from it ends anywhere, for example
/// between an acquire and its release.
const STOPPED: Duration = Duration::from_secs(3);
const PERIOD: Duration = Duration::from_micros(1_500);
/// With more requests than this under way, a silent server is not asked any more.
const FAR: usize = 1_024;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_key_stays_on_a_server_that_was_stopped_under_load() {
    let servers = Server::start_some(3);
    let redlock = manager(&servers).node_timeout(NODE_TIMEOUT).build().expect("nodes");
    // A busy machine may miss the node timeout, so only the connections count.
    drop(redlock.lock("first", TTL).retry_forever().await.expect("healthy nodes").unlock().await);
    servers[0].pause();
    let end = Instant::now() + STOPPED;
    let mut tasks = Vec::new();
    let mut ticks = tokio::time::interval(PERIOD);
    while Instant::now() < end || tasks.len() <= FAR {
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
    assert!(eventually(BOUND, || left() == 0).await, "{} keys of {number} stay", left());
}
