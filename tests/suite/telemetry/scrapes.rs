//! Tests how the metrics appear to Prometheus from one scrape to the next. The alerts in `docs/alerts.yml`
//! depend on this: for example, Prometheus misses a counter's first increase unless it has already scraped
//! the counter at zero. The tests install a real exporter and parse its text output. The alert expressions
//! themselves are tested with Prometheus by `tests/tools/alerts`.

use std::{
    assert_matches,
    collections::BTreeSet,
    fs,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use metrics_exporter_prometheus::PrometheusBuilder;
use metrics_util::MetricKindMask;
use redlock_core::{Error, MemoryBackend, Redlock};
use redlock_tests::{
    harness::adapter::Adapter,
    harness::server::Server,
    harness::{Harness, s},
};
use rstest::rstest;

use crate::{
    in_memory::fencing::{AHEAD, fenced, with_next_counters},
    telemetry::capture::{Scrape, run_mixed_workload, scrape, with_prometheus},
};

/// Returns the sum of all series that start with `name` and contain the text `labels`.
fn sum(samples: &Scrape, name: &str, labels: &str) -> f64 {
    let is_selected = |sample: &&str| sample.starts_with(name) && sample.contains(labels);
    samples.iter().filter(|(sample, _)| is_selected(&sample.as_str())).map(|(_, value)| value).sum()
}

/// Returns how much `series` grew between two scrapes. Like `increase()` in Prometheus, this function reports
/// no growth for a series that is missing from the first scrape.
fn increase(before: &Scrape, after: &Scrape, series: &str) -> f64 {
    before.get(series).map_or(0.0, |before| after[series] - before)
}

#[test]
fn first_lost_lock_is_visible_as_a_counter_increase() {
    let harness = Harness::new(3);
    with_prometheus(|exporter| {
        harness.run(async {
            let redlock = harness.builder().label("reports").build().unwrap();
            let before = scrape(exporter);
            let mut lock = redlock.lock("x", s(10)).await.unwrap();
            harness.nodes.iter().for_each(MemoryBackend::clear);
            assert_matches!(lock.extend(s(10)).await, Err(Error::Lost(_)));
            let after = scrape(exporter);
            let [gone, expired] = ["gone", "expired"]
                .map(|reason| format!(r#"redlock_lost_total{{manager="reports",reason="{reason}"}}"#));
            assert_eq!((before[&gone], after[&gone]), (0.0, 1.0));
            assert_eq!((before[&expired], after[&expired]), (0.0, 0.0));
            // This is the condition of the alert for lost locks: `increase(redlock_lost_total[10m]) > 0`.
            assert!(increase(&before, &after, &gone) > 0.0);
            assert_eq!(increase(&before, &after, &expired), 0.0);
            let lost = r#"redlock_extensions_total{manager="reports",outcome="lost"}"#;
            assert_eq!(increase(&before, &after, lost), 1.0);
        });
    });
}

#[rstest]
fn every_counter_and_gauge_is_exported_before_first_use(#[values("", "reports")] label: &str) {
    let (harness, counting) = (Harness::new(3), with_next_counters(&[AHEAD + 10, AHEAD + 20, AHEAD + 15]));
    let (before, after) = with_prometheus(|exporter| {
        let redlock = harness.builder().label(label).build().unwrap();
        let fenced_manager = fenced(&counting);
        let before = exporter.render();
        harness.run(run_mixed_workload(&harness, &redlock));
        harness.run(async {
            let mut lock = redlock.lock("x", s(10)).await.unwrap();
            let lease = lock.lease();
            harness.cancel_after(s(0), lock.extend(s(10))).await;
            let parts = lock.into_parts();
            redlock.from_parts(&parts).await.unwrap().lease().lost().await;
            drop(lease);
            assert!(redlock.from_parts(&parts).await.is_err());
            assert!(redlock.lock("", s(10)).await.is_err());
            harness.nodes.iter().for_each(MemoryBackend::shut_down);
            harness.cancel_after(s(1), redlock.lock("x", s(10))).await;
        });
        counting.run(async { fenced_manager.lock("x", s(10)).await.unwrap().unlock().await.unwrap() });
        drop((redlock, fenced_manager));
        (before, exporter.render())
    });
    // Returns the series in the exporter's output `text` whose metric type is `kind`.
    let names = |text: &str, kind: &str| -> BTreeSet<String> {
        let of_kind = text.lines().filter_map(|line| line.strip_circumfix("# TYPE ", kind));
        let of_kind: Vec<&str> = of_kind.map(str::trim).collect();
        let samples = text.lines().filter(|line| !line.starts_with('#'));
        let samples = samples.filter_map(|line| line.rsplit_once(' ').map(|(sample, _)| sample));
        let has_kind = |sample: &&str| of_kind.contains(&sample.split('{').next().unwrap());
        samples.filter(has_kind).map(ToOwned::to_owned).collect()
    };
    for kind in ["counter", "gauge"] {
        assert_eq!(names(&before, kind), names(&after, kind));
    }
    let labelled =
        names(&after, "counter").iter().filter(|name| name.contains(r#"manager="reports""#)).count();
    let counters = names(&before, "counter").len();
    // A manager has 28 counter series for its calls, and 30 more for each of its three nodes.
    if label.is_empty() {
        assert_eq!((counters, labelled), (28 + 3 * 30, 0));
    } else {
        // `fenced_manager` has no label, so the two managers share no series and each has a full set.
        assert_eq!((counters - labelled, labelled), (28 + 3 * 30, 28 + 3 * 30));
    }
}

#[test]
fn recorder_installed_after_the_manager_counts_later_calls() {
    let harness = Harness::new(3);
    // Use a unique label. Managers without a label share their gauges across the process, so locks held by
    // parallel tests would be counted too.
    let redlock = harness.builder().label("later").build().unwrap();
    let lock = || harness.run(async { redlock.lock("x", s(10)).await.unwrap() });
    let before = lock();
    let samples = with_prometheus(|exporter| {
        drop(before);
        lock().forget();
        scrape(exporter)
    });
    assert_eq!(samples[r#"redlock_locks_total{manager="later",outcome="granted"}"#], 1.0);
    assert_eq!(samples[r#"redlock_locks_held{manager="later"}"#], 0.0);
}

#[test]
fn series_dropped_by_the_exporter_as_idle_reappears_on_use() {
    let idle = Duration::from_millis(20);
    let builder = PrometheusBuilder::new().idle_timeout(MetricKindMask::ALL, Some(idle));
    let recorder = builder.build_recorder();
    let (harness, exporter) = (Harness::new(3), recorder.handle());
    metrics::with_local_recorder(&recorder, || {
        let redlock = harness.redlock();
        let lock = || harness.run(async { redlock.lock("x", s(10)).await.unwrap() });
        let held = lock();
        assert_eq!(scrape(&exporter)["redlock_locks_held"], 1.0);
        thread::sleep(2 * idle);
        assert_eq!(scrape(&exporter), Scrape::new());
        drop(held);
        harness.run(harness.sleep(1_000));
        let other = lock();
        let samples = scrape(&exporter);
        assert_eq!(
            (samples["redlock_locks_held"], samples[r#"redlock_locks_total{outcome="granted"}"#]),
            (1.0, 1.0)
        );
        drop(other);
    });
}

#[rstest]
#[tokio::test]
async fn health_gauge_tracks_a_real_server_through_kill_and_restart(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
) {
    let recorder = PrometheusBuilder::new().build_recorder();
    let exporter = recorder.handle();
    // A thread-local recorder sees every task, because this test's runtime has only one thread. The guard
    // keeps the recorder installed until the test ends.
    let _local = metrics::set_default_local_recorder(&recorder);
    let mut servers = Server::start_some(3);
    let redlock = adapter.manager(&servers).node_timeout(s(10)).build().unwrap();
    let gauge = format!(r#"redlock_node_healthy{{node="{}"}}"#, servers[0].address());
    let health_after_lock = async |redlock: &Redlock| {
        redlock.lock("x", s(60)).await.unwrap().unlock().await.unwrap();
        // A call returns as soon as it has a quorum, so wait for the remaining server's reply.
        tokio::time::sleep(Duration::from_millis(50)).await;
        scrape(&exporter)[&gauge]
    };
    assert_eq!(scrape(&exporter)[&gauge], 1.0);
    assert_eq!(health_after_lock(&redlock).await, 1.0);
    servers[0].kill();
    assert!(eventually(async || health_after_lock(&redlock).await == 0.0).await);
    let failed = sum(&scrape(&exporter), "redlock_node_requests_total{", r#"outcome="indeterminate""#);
    assert!(failed >= 1.0);
    servers[0].restart();
    assert!(eventually(async || health_after_lock(&redlock).await == 1.0).await);
    assert_eq!(sum(&scrape(&exporter), "redlock_locks_held", ""), 0.0);
}

/// Evaluates `condition` repeatedly, and returns whether it became true within ten seconds.
async fn eventually(condition: impl AsyncFn() -> bool) -> bool {
    let start = Instant::now();
    while start.elapsed() < s(10) {
        if condition().await {
            return true;
        }
    }
    false
}

fn read_doc(file: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs").join(file)).unwrap()
}

#[test]
fn every_alert_is_documented_and_uses_existing_metrics() {
    let harness = Harness::new(3);
    let samples = with_prometheus(|exporter| {
        let _redlock = harness.redlock();
        scrape(exporter)
    });
    let exists = |name: &str| samples.keys().any(|sample| sample.split('{').next() == Some(name));
    let (page, rules) = (read_doc("observability.md"), read_doc("alerts.yml"));
    let rules: Vec<&str> = rules.split("- alert: ").skip(1).collect();
    assert!(rules.len() >= 7, "{rules:?}");
    for rule in rules {
        let (name, rule) = rule.split_once('\n').unwrap();
        assert!(page.contains(&format!("\n| `{name}` | ")), "docs/observability.md does not explain {name}");
        let expression = rule.split("labels:").next().unwrap();
        let names = expression.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
        let names: Vec<&str> = names.filter(|name| name.starts_with("redlock_")).collect();
        assert!(!names.is_empty() && names.iter().all(|name| exists(name)), "{name}: {expression}");
    }
}
