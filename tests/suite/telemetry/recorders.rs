//! Tests a program that has several recorders.

use metrics_exporter_prometheus::PrometheusHandle;
use redlock_tests::harness::{Harness, s};

use crate::telemetry::capture::with_prometheus;

#[test]
fn separate_recorders_do_not_share_gauges() {
    let harness = Harness::new(3);
    let lock_and_scrape = |name: &'static str, exporter: &PrometheusHandle| {
        harness.run(async {
            let lock = harness.builder().build().unwrap().lock(name, s(10)).await.unwrap();
            (lock, exporter.render())
        })
    };
    with_prometheus(|first| {
        let _held = lock_and_scrape("a", first);
        let (_lock, scrape) = with_prometheus(|second| lock_and_scrape("b", second));
        assert!(scrape.contains("redlock_locks_held 1\n"), "{scrape}");
    });
}
