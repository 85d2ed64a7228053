//! Tests the fencing stress run, which checks fencing tokens on real servers while faults are injected. With
//! the library's own Lua scripts, the run must find no violation. With each deliberate bug in `Broken`, the
//! run must find a violation, which shows that its checks work.

use std::time::{Duration, Instant};

use redlock_tests::{
    harness::adapter::Adapter,
    stress::fencing::{Broken, Plan, Report, late_raise, run},
};

/// How long a test may repeat the stress run while waiting for the faults that it needs.
const TIME_LIMIT: Duration = Duration::from_mins(2);

fn plan(seconds: u64, broken: Option<Broken>) -> Plan {
    Plan { length: Duration::from_secs(seconds), seed: 1, clients: 8, nodes: 3, restarts: false, broken }
}

/// Repeats the stress run until `is_conclusive` accepts its report, and asserts that no run finds a
/// violation. On a busy machine, a single run may end before any lock is acquired or any fault occurs.
async fn assert_no_violations(plan: &Plan, is_conclusive: fn(&Report) -> bool) {
    let start = Instant::now();
    loop {
        let report = run(plan).await;
        assert_eq!(report.violations, []);
        if is_conclusive(&report) {
            return;
        }
        assert!(start.elapsed() < TIME_LIMIT, "{report:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_stay_unique_and_ordered_when_lock_keys_are_deleted() {
    assert_no_violations(&plan(4, None), |report| report.acquires > 0 && report.removed > 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_stay_ordered_with_a_larger_quorum_if_restarted_servers_wait_before_voting() {
    let plan = Plan { nodes: 5, restarts: true, ..plan(8, None) };
    assert_no_violations(&plan, |report| report.acquires > 0 && report.restarts > 0).await;
}

/// Covers the bugs that a random run exposes within a few acquisitions. `Broken::RaiseLowers` needs a
/// particular order of requests, so `late_raise_never_lowers_a_fencing_counter` covers that bug.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deliberate_fencing_bugs_are_detected() {
    for broken in Broken::ALL.into_iter().filter(|broken| *broken != Broken::RaiseLowers) {
        let report = run(&plan(120, Some(broken))).await;
        assert_ne!(report.violations, [], "{broken:?} in {} locks", report.acquires);
    }
}

/// A raise is the request that increases a server's counter to the holder's fencing token. If another client
/// has already moved the counter past that value, the raise must leave the counter unchanged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_raise_never_lowers_a_fencing_counter() {
    for adapter in [Adapter::RedisRs, Adapter::Fred] {
        assert_eq!(late_raise(adapter, None).await, [], "{adapter:?}");
    }
    assert_ne!(late_raise(Adapter::RedisRs, Some(Broken::RaiseLowers)).await, []);
}
