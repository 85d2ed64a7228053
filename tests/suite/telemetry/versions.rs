//! Tests the features `metrics` and `metrics-0_25` together. The other tests read the metrics through version
//! 0.24 of the `metrics` crate, and these tests check that an exporter for 0.25 shows the same.

use std::collections::BTreeSet;

use metrics_exporter_prometheus_0_19::{PrometheusBuilder, PrometheusHandle};
use redlock_tests::harness::{Harness, s};

use crate::telemetry::capture::{run_mixed_workload, with_prometheus};

/// Runs `test` with a new Prometheus exporter as the current thread's recorder for `metrics` 0.25.
fn with_prometheus_0_19<T>(test: impl FnOnce(&PrometheusHandle) -> T) -> T {
    let recorder = PrometheusBuilder::new().build_recorder();
    let handle = recorder.handle();
    metrics_0_25::with_local_recorder(&recorder, || test(&handle))
}

/// Returns the lines of a scrape, except for quantiles, which each exporter estimates in its own way.
fn exact_lines(scrape: &str) -> BTreeSet<&str> {
    scrape.lines().filter(|line| !line.contains("quantile=")).collect()
}

#[test]
fn exporters_for_both_versions_show_the_same_metrics() {
    let harness = Harness::new(3);
    let (old, new) = with_prometheus(|old| {
        with_prometheus_0_19(|new| {
            harness.run(async {
                let redlock = harness.builder().label("jobs").build().unwrap();
                run_mixed_workload(&harness, &redlock).await;
                let _lock = redlock.lock("held", s(10)).await.unwrap();
                (old.render(), new.render())
            })
        })
    });
    assert!(new.contains("redlock_locks_held{manager=\"jobs\"} 1\n"), "{new}");
    assert_eq!(exact_lines(&old), exact_lines(&new));
}

#[test]
fn separate_recorders_for_0_25_do_not_share_gauges() {
    let harness = Harness::new(3);
    let lock_and_scrape = |name: &'static str, exporter: &PrometheusHandle| {
        harness.run(async {
            let lock = harness.builder().build().unwrap().lock(name, s(10)).await.unwrap();
            (lock, exporter.render())
        })
    };
    with_prometheus_0_19(|first| {
        let _held = lock_and_scrape("a", first);
        let (_lock, scrape) = with_prometheus_0_19(|second| lock_and_scrape("b", second));
        assert!(scrape.contains("redlock_locks_held 1\n"), "{scrape}");
    });
}
