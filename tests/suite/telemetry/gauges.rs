//! Tests the gauges for the number of held locks, the acquisition time of the oldest lock, and the health of
//! each node. Each test uses in-memory nodes on simulated time, and scrapes a Prometheus exporter between its
//! steps. Lock managers with the same label, or with no label, share their gauges, so some tests use several
//! managers.

use std::assert_matches;

use metrics_exporter_prometheus::PrometheusHandle;
use redlock_core::{BackendErrorKind, Error, Lease, Redlock, Runtime};
use redlock_tests::harness::{Harness, s};
use rstest::rstest;

use crate::telemetry::capture::{scrape, with_prometheus};

/// Returns the number of locks held by managers without a label, and the time at which the oldest of these
/// locks was acquired. The time is in seconds since the simulation started, or `None` if no lock is held.
fn held(harness: &Harness, exporter: &PrometheusHandle) -> (f64, Option<f64>) {
    held_by(harness, exporter, "")
}

/// Returns the lock count and the oldest acquisition time from the gauges that have `labels`, for example
/// `{manager="reports"}`.
fn held_by(harness: &Harness, exporter: &PrometheusHandle, labels: &str) -> (f64, Option<f64>) {
    let samples = scrape(exporter);
    let oldest = samples[&format!("redlock_oldest_lock_timestamp_seconds{labels}")];
    let start = harness.runtime.unix_time().as_secs_f64() - harness.runtime.elapsed().as_secs_f64();
    let oldest = (oldest > 0.0).then(|| ((oldest - start) * 1e3).round() / 1e3);
    (samples[&format!("redlock_locks_held{labels}")], oldest)
}

#[rstest]
fn gauges_of_held_locks_return_to_zero_no_matter_how_the_lock_ends(
    #[values(
        "unlocked",
        "dropped",
        "forgotten",
        "handed over",
        "gone",
        "expired",
        "not noticed",
        "used",
        "aborted"
    )]
    end: &str,
) {
    let harness = Harness::new(3);
    with_prometheus(|exporter| {
        harness.run(async {
            let redlock = harness.redlock();
            assert_eq!(held(&harness, exporter), (0.0, None));
            // Keep a `Lease` until the end, to check that a remaining lease does not count as a held lock.
            let mut lease = None;
            harness.sleep(5_000).await;
            if end == "used" || end == "aborted" {
                let critical_section = |_: Lease| async {
                    harness.sleep(25_000).await;
                    assert_eq!(held(&harness, exporter), (1.0, Some(5.0)), "extensions keep the start time");
                    harness.sleep(1_000).await;
                };
                let using = redlock.using("x", s(10), critical_section);
                let done = harness.cancel_after(s(if end == "used" { 60 } else { 25 }) + s(1) / 2, using);
                assert_eq!(done.await.is_some(), end == "used");
            } else {
                let mut lock = redlock.lock("x", s(10)).await.unwrap();
                lease = Some(lock.lease());
                harness.sleep(1_000).await;
                assert!(redlock.try_lock("x", s(10)).await.is_err());
                assert_eq!(held(&harness, exporter), (1.0, Some(5.0)));
                match end {
                    "unlocked" => drop(lock.unlock().await.unwrap()),
                    "dropped" => drop(lock),
                    "forgotten" => lock.forget(),
                    "handed over" => drop(lock.into_parts()),
                    "gone" => {
                        harness.nodes.iter().for_each(|node| node.clear());
                        assert_matches!(lock.extend(s(10)).await, Err(Error::Lost(_)));
                        assert_eq!(held(&harness, exporter), (0.0, None), "a lost lock should not count");
                    }
                    "expired" => {
                        lock.lease().lost().await;
                        assert_eq!(held(&harness, exporter), (0.0, None), "a lost lock should not count");
                    }
                    "not noticed" => {
                        harness.sleep(60_000).await;
                        assert_eq!(
                            held(&harness, exporter),
                            (1.0, Some(5.0)),
                            "an unnoticed expiry still counts"
                        );
                    }
                    end => panic!("unknown case: {end}"),
                }
            }
            assert_eq!(held(&harness, exporter), (0.0, None));
            drop(lease);
        });
    });
}

#[test]
fn held_lock_gauges_combine_managers_with_the_same_label() {
    let harness = Harness::new(3);
    with_prometheus(|exporter| {
        harness.run(async {
            let redlock = harness.redlock();
            let lock = async |redlock: &Redlock, name: &str| redlock.lock(name, s(60)).await.unwrap();
            let first = lock(&redlock, "a").await;
            harness.sleep(1_000).await;
            let other = harness.redlock();
            assert_eq!(held(&harness, exporter), (1.0, Some(0.0)), "a new manager must not reset the gauges");
            let second = lock(&other, "b").await;
            harness.sleep(1_000).await;
            let third = lock(&redlock, "c").await;
            assert_eq!(held(&harness, exporter), (3.0, Some(0.0)));

            let labelled = harness.builder().label("reports").build().unwrap();
            let fourth = lock(&labelled, "d").await;
            assert_eq!(held(&harness, exporter), (3.0, Some(0.0)), "a labelled manager has separate gauges");
            assert_eq!(held_by(&harness, exporter, r#"{manager="reports"}"#), (1.0, Some(2.0)));
            drop((labelled, fourth));
            assert_eq!(held_by(&harness, exporter, r#"{manager="reports"}"#), (0.0, None));

            first.unlock().await.unwrap();
            assert_eq!(held(&harness, exporter), (2.0, Some(1.0)));
            drop((second, other));
            assert_eq!(held(&harness, exporter), (1.0, Some(2.0)), "a dropped manager should not count");
            third.unlock().await.unwrap();
            assert_eq!(held(&harness, exporter), (0.0, None));
        });
    });
}

#[test]
fn transferred_lock_counts_as_held_from_when_its_new_holder_takes_it_over() {
    let harness = Harness::new(3);
    with_prometheus(|exporter| {
        harness.run(async {
            let redlock = harness.redlock();
            let parts = redlock.lock("x", s(10)).await.unwrap().into_parts();
            harness.sleep(2_000).await;
            let lock = redlock.from_parts(&parts).await.unwrap();
            assert_eq!(held(&harness, exporter), (1.0, Some(2.0)));
            lock.unlock().await.unwrap();
            assert!(redlock.from_parts(&parts).await.is_err());
            assert_eq!(held(&harness, exporter), (0.0, None));
        });
    });
}

/// Returns the `redlock_node_healthy` gauge of each node. `manager` is empty for managers without a label,
/// and otherwise has the form `,manager="reports"`.
fn healthy(exporter: &PrometheusHandle, manager: &str) -> [f64; 3] {
    let samples = scrape(exporter);
    [0, 1, 2].map(|node| samples[&format!(r#"redlock_node_healthy{{node="node {node}"{manager}}}"#)])
}

#[test]
fn health_gauge_is_zero_from_node_failure_until_recovery() {
    let harness = Harness::new(3);
    with_prometheus(|exporter| {
        harness.run(async {
            let redlock = harness.redlock();
            let lock_and_unlock = async || redlock.lock("x", s(10)).await.unwrap().unlock().await.unwrap();
            assert_eq!(healthy(exporter, ""), [1.0; 3], "nodes count as healthy before any request");
            lock_and_unlock().await;
            assert_eq!(healthy(exporter, ""), [1.0; 3]);
            for kind in
                [BackendErrorKind::Indeterminate, BackendErrorKind::Transient, BackendErrorKind::Rejected]
            {
                harness.nodes[1].fail_next(1, kind);
                let lock = redlock.lock("x", s(10)).await.unwrap();
                assert_eq!(healthy(exporter, ""), [1.0, 0.0, 1.0], "{kind:?} must show even if not logged");
                lock.unlock().await.unwrap();
                harness.sleep(1_000).await;
                assert_eq!(healthy(exporter, ""), [1.0; 3]);
            }
        });
    });
}

#[test]
fn health_gauge_is_zero_while_any_manager_considers_the_node_unhealthy() {
    let harness = Harness::new(3);
    with_prometheus(|exporter| {
        harness.run(async {
            let (one, other) = (harness.redlock(), harness.redlock());
            let labelled = harness.builder().label("reports").build().unwrap();
            harness.nodes[0].shut_down();
            one.lock("x", s(1)).await.unwrap().forget();
            other.lock("y", s(1)).await.unwrap().forget();
            assert_eq!(healthy(exporter, ""), [0.0, 1.0, 1.0]);
            assert_eq!(healthy(exporter, r#",manager="reports""#), [1.0; 3], "this manager sent no request");
            harness.nodes[0].start();
            one.lock("z", s(1)).await.unwrap().forget();
            assert_eq!(healthy(exporter, ""), [0.0, 1.0, 1.0], "`other` has not seen the recovery");
            drop(other);
            assert_eq!(healthy(exporter, ""), [1.0; 3]);
            drop(labelled);
        });
    });
}
