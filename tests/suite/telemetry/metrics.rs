//! Tests the values of the counters, the duration histograms and the gauge of pending releases. Each test
//! runs a scenario against in-memory nodes on simulated time, so the expected counts and durations are exact.
//! `with_recorded_metrics` returns the final value of each metric, with a histogram reduced to the sum of its
//! samples in milliseconds.

use redlock_core::MemoryBackend;
use redlock_tests::harness::{Harness, ms, s};

use crate::{
    in_memory::{
        fencing::{AHEAD, fenced, with_next_counters},
        odd_nodes::Stubborn,
    },
    telemetry::capture::{run_mixed_workload, with_recorded_metrics},
};

#[test]
fn counters_record_the_outcome_of_each_call_and_attempt_and_node_request() {
    let harness = Harness::new(3);
    let ((), metrics) =
        with_recorded_metrics(|| harness.run(run_mixed_workload(&harness, &harness.redlock())));
    let expected = [
        ("redlock_locks_total{outcome=granted}", 3),
        ("redlock_locks_total{outcome=contended}", 1),
        ("redlock_locks_total{outcome=no_quorum}", 2),
        ("redlock_locks_total{outcome=rejected}", 1),
        ("redlock_rounds_total{outcome=won}", 3),
        // The contended call waits locally, because its own manager holds the lock. Only its last attempt is
        // sent to the nodes, so there is just one refused round.
        ("redlock_rounds_total{outcome=refused}", 1),
        ("redlock_rounds_total{outcome=no_quorum}", 2),
        ("redlock_rounds_total{outcome=rejected}", 1),
        ("redlock_extensions_total{outcome=extended}", 2),
        ("redlock_unlocks_total{outcome=released}", 1),
        ("redlock_unlocks_total{outcome=not_held}", 1),
        ("redlock_unlocks_total{outcome=dropped}", 1),
        ("redlock_lost_total{reason=gone}", 1),
        ("redlock_lost_total{reason=expired}", 0),
        ("redlock_pending_releases{node=node 2}", 0),
        ("redlock_lock_duration_seconds{outcome=granted}", 0),
        ("redlock_node_requests_total{node=node 0,verb=acquire,outcome=granted}", 4),
        ("redlock_node_requests_total{node=node 0,verb=acquire,outcome=rejected}", 1),
    ];
    for (name, value) in expected {
        assert_eq!(metrics.get(name), Some(&value), "{name} in {metrics:#?}");
    }
    assert!(metrics.keys().all(|name| !name.contains("secret")), "{metrics:#?}");
}

#[test]
fn duration_histograms_use_the_runtime_clock() {
    let harness = Harness::new(1);
    let ((), metrics) = with_recorded_metrics(|| {
        harness.run(async {
            harness.nodes[0].delay_replies(ms(7));
            let lock = harness.redlock().lock("x", s(10)).await.unwrap();
            harness.sleep(500).await;
            drop(lock.into_parts());
            let request = harness.redlock().lock("x", s(10)).into_future();
            assert!(harness.cancel_after(ms(50), request).await.is_none());
            harness.sleep(100).await;
        });
    });
    assert_eq!(metrics["redlock_lock_duration_seconds{outcome=granted}"], 7);
    assert_eq!(metrics["redlock_lock_duration_seconds{outcome=cancelled}"], 50);
    assert_eq!(metrics["redlock_hold_duration_seconds{}"], 500);
    // The node received two acquire requests, which took 7 ms each. It refused the second, so the cancelled
    // call did not need to send a release.
    assert_eq!(metrics["redlock_node_request_duration_seconds{node=node 0}"], 14);
}

#[test]
fn unlock_deferred_by_a_minimum_hold_time_is_counted_under_its_own_outcome() {
    let harness = Harness::new(3);
    let ((), metrics) = with_recorded_metrics(|| {
        harness.run(async {
            let redlock = harness.builder().label("jobs").build().unwrap();
            let job = |name: &str| redlock.lock(name, s(10)).min_hold(s(10));
            job("x").await.unwrap().unlock().await.unwrap();
            drop(job("y").await.unwrap());
            job("z").using(async |_| ()).await.unwrap();
        });
    });
    assert_eq!(metrics["redlock_unlocks_total{manager=jobs,outcome=kept}"], 3);
    let unlocks = metrics.iter().filter(|(name, _)| name.starts_with("redlock_unlocks_total"));
    assert_eq!(unlocks.map(|(_, number)| number).sum::<i64>(), 3, "{metrics:#?}");
    assert_eq!(metrics["redlock_locks_held{manager=jobs}"], 0, "kept locks should not count as held");
    assert_eq!(metrics["redlock_lost_total{manager=jobs,reason=expired}"], 0);
}

#[test]
fn extra_round_trips_for_fencing_tokens_are_counted() {
    let harness = with_next_counters(&[AHEAD + 10, AHEAD + 20, AHEAD + 15]);
    let ((), metrics) = with_recorded_metrics(|| {
        harness.run(async {
            let redlock = fenced(&harness);
            redlock.lock("x", s(10)).await.unwrap().unlock().await.unwrap();
            redlock.lock("x", s(10)).await.unwrap().unlock().await.unwrap();
        });
    });
    assert_eq!(metrics["redlock_rounds_total{outcome=won}"], 2);
    assert_eq!(
        metrics["redlock_fence_raises_total{outcome=done}"], 1,
        "only the first lock should need a raise"
    );
    let raised = "redlock_node_requests_total{node=node 0,verb=raise,outcome=granted}";
    assert_eq!(metrics[raised], 1);
}

#[test]
fn gauge_of_pending_releases_returns_to_zero_when_their_retries_end() {
    // Drops a lock that the nodes fail to release, and returns each node's gauge `seconds` later. Unless
    // `keep_runtime` is set, the manager and its runtime are dropped before the gauges are read.
    let pending = |seconds: u64, keep_runtime: bool| {
        let harness = Harness::new(3);
        let mut kept = None;
        let ((), metrics) = with_recorded_metrics(|| {
            let redlock = harness.redlock_over(Stubborn);
            harness.run(async {
                drop(redlock.lock("stubborn", s(10)).await.unwrap());
                harness.sleep(seconds * 1_000).await;
            });
            kept = keep_runtime.then_some((redlock, harness));
        });
        [0, 1, 2].map(|node| metrics[&format!("redlock_pending_releases{{node={node}}}")])
    };
    assert_eq!(pending(1, true), [1, 1, 1]);
    assert_eq!(pending(12, true), [0, 0, 0], "retries should end when the keys expire");
    assert_eq!(pending(1, false), [0, 0, 0], "retries should end when the runtime is dropped");
}

/// The alert `RedlockNoQuorum` relies on this to tell an outage from a split vote.
#[test]
fn attempts_count_as_no_quorum_only_if_too_few_nodes_can_vote() {
    let has_no_quorum = |nodes: usize, prepare: fn(usize, &MemoryBackend)| {
        let harness = Harness::new(nodes);
        let ((), metrics) = with_recorded_metrics(|| {
            harness.run(async {
                for (position, node) in harness.nodes.iter().enumerate() {
                    node.delay_replies(ms(1 + position as u64));
                    prepare(position, node);
                }
                let redlock = harness.builder().max_ttl(s(10)).build().unwrap();
                redlock.lock("x", s(10)).max_attempts(2).await.unwrap_err();
            });
        });
        metrics["redlock_rounds_total{outcome=no_quorum}"] > 0
    };
    for nodes in 2..=5 {
        assert!(
            !has_no_quorum(nodes, |at, node| node.set("x", at.to_string(), s(60))),
            "{nodes}: split vote"
        );
        assert!(has_no_quorum(nodes, |_, node| node.restart_empty()), "{nodes}: restart guard");
        assert!(has_no_quorum(nodes, |_, node| node.shut_down()), "{nodes}: down");
        let one_refuses = |at, node: &MemoryBackend| {
            if at == 0 { node.set("x", "holder", s(60)) } else { node.stop() }
        };
        assert!(has_no_quorum(nodes, one_refuses), "{nodes}: one node refuses, and the others hang");
    }
}
