//! Tests what is reported when the holder of a new lock writes its key to a node that refused it.

use redlock_core::Redlock;
use redlock_tests::harness::{Harness, MinimalBackend, ms, s};

use crate::telemetry::capture::{Capture, with_recorded_metrics};

/// Holds a lock for a second. Node 2 refuses the attempt, and stays occupied until after the first write.
async fn hold_contended_lock(harness: &Harness, redlock: Redlock) {
    harness.nodes[2].set("x", "competitor", ms(200));
    let lock = redlock.lock("x", s(10)).await.unwrap();
    harness.sleep(1_000).await;
    lock.unlock().await.unwrap();
}

#[test]
fn each_write_counts_as_an_acquire_request_but_not_as_an_attempt() {
    let harness = Harness::new(3);
    let ((), metrics) =
        with_recorded_metrics(|| harness.run(hold_contended_lock(&harness, harness.redlock())));
    let requests = |node: &str| {
        let of_node = format!("redlock_node_requests_total{{node={node},");
        metrics.iter().filter(|(name, _)| name.starts_with(&of_node)).map(|(_, count)| count).sum::<i64>()
    };
    assert_eq!(requests("node 0"), 2, "only the attempt and the release count, and the reads do not");
    assert_eq!(metrics["redlock_node_requests_total{node=node 2,verb=acquire,outcome=refused}"], 2);
    assert_eq!(metrics["redlock_node_requests_total{node=node 2,verb=acquire,outcome=granted}"], 1);
    assert_eq!(metrics["redlock_rounds_total{outcome=won}"], 1);
    assert_eq!(metrics["redlock_rounds_total{outcome=refused}"], 0);
}

#[test]
fn backend_that_cannot_inspect_keys_causes_no_warning() {
    let harness = Harness::new(3);
    let test = async { hold_contended_lock(&harness, harness.redlock_over(MinimalBackend)).await };
    let ((), capture) = Capture::of(&harness, test);
    assert_eq!(capture.info_log(), [""; 0]);
    assert!(capture.events_named("failed request").is_empty());
}
