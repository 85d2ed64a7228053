//! Helpers that record the library's spans, events and metrics, so that tests can make assertions about them.
//! `Capture` is a `tracing` layer that stores spans and events in memory. `with_recorded_metrics` and
//! `with_prometheus` install a metrics recorder. Each helper records only the calling thread, so tests that
//! run in parallel do not see each other's output.

use std::{
    assert_matches,
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex, MutexGuard, Once, PoisonError},
    thread,
};

use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use redlock_core::{BackendErrorKind, Error, Redlock, UnlockOutcome};
use redlock_tests::harness::{Harness, s};
use tracing::{
    Event, Level, Metadata, Subscriber,
    field::{Field, Visit},
    span,
    subscriber::Interest,
};
use tracing_subscriber::{
    filter::LevelFilter,
    layer::{Context, Layer, SubscriberExt},
    registry::{LookupSpan, Registry},
};

/// A `tracing` layer that stores spans and events in the order in which they occur. Clones share the storage.
#[derive(Clone, Debug, Default)]
pub(crate) struct Capture(Arc<Mutex<Recorded>>);

#[derive(Debug, Default)]
struct Recorded {
    events: Vec<Entry>,
    /// The spans, each with the ID that the subscriber gave it.
    spans: Vec<(u64, Entry)>,
}

/// A recorded event or span, with the values of its fields.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) level: Level,
    /// The event's message, or the span's name.
    pub(crate) text: String,
    pub(crate) fields: BTreeMap<&'static str, String>,
    /// The name and ID of the span that was current when this event or span was created.
    pub(crate) parent: Option<(&'static str, u64)>,
}

impl Capture {
    /// Runs `test`, and records the spans and events that are no more verbose than `max_level`.
    pub(crate) fn during<T>(&self, max_level: Level, test: impl FnOnce() -> T) -> T {
        let subscriber =
            Registry::default().with(self.clone().with_filter(LevelFilter::from_level(max_level)));
        with_subscriber(subscriber, test)
    }

    /// Runs `test` on the harness's simulated runtime. Returns the test's output, and the spans and events of
    /// all levels.
    pub(crate) fn of<T>(harness: &Harness, test: impl Future<Output = T>) -> (T, Self) {
        let capture = Self::default();
        let output = capture.during(Level::TRACE, || harness.run(test));
        (output, capture)
    }

    pub(crate) fn events(&self) -> Vec<Entry> {
        self.recorded().events.clone()
    }

    /// Returns the events whose message is `text`.
    pub(crate) fn events_named(&self, text: &str) -> Vec<Entry> {
        self.events().into_iter().filter(|entry| entry.text == text).collect()
    }

    /// Returns the events that a service logs by default (info, warn and error), each as `LEVEL message`.
    pub(crate) fn info_log(&self) -> Vec<String> {
        let events = self.events().into_iter().filter(|entry| entry.level <= Level::INFO);
        events.map(|entry| format!("{} {}", entry.level, entry.text)).collect()
    }

    pub(crate) fn spans(&self) -> Vec<Entry> {
        self.recorded().spans.iter().map(|(_, span)| span.clone()).collect()
    }

    /// Returns the span in which the event `entry` occurred, if any.
    pub(crate) fn parent_span(&self, entry: &Entry) -> Option<Entry> {
        let (_, parent) = entry.parent?;
        self.recorded().spans.iter().rfind(|(span, _)| *span == parent).map(|(_, span)| span.clone())
    }

    pub(crate) fn last_span(&self) -> Entry {
        self.spans().pop().expect("at least one span should have been recorded")
    }

    fn recorded(&self) -> MutexGuard<'_, Recorded> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Entry {
    /// Returns the value of `field`, or an empty string if the field was not recorded.
    pub(crate) fn get(&self, field: &str) -> &str {
        self.fields.get(field).map_or("", String::as_str)
    }

    /// Returns the vote counts in the format `yes/no/failed/rejected/pending`, for example `2/1/0/0/0`.
    pub(crate) fn votes(&self) -> String {
        ["yes", "no", "failed", "rejected", "pending"].map(|field| self.get(field)).join("/")
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Capture {
    fn on_new_span(&self, attributes: &span::Attributes<'_>, id: &span::Id, context: Context<'_, S>) {
        let mut entry = Entry::new(attributes.metadata(), &context);
        attributes.record(&mut entry);
        self.recorded().spans.push((id.into_u64(), entry));
    }

    fn on_record(&self, id: &span::Id, values: &span::Record<'_>, _: Context<'_, S>) {
        // Search from the end, because the subscriber may reuse the ID of a closed span.
        let mut recorded = self.recorded();
        let (_, entry) = recorded
            .spans
            .iter_mut()
            .rfind(|(span, _)| *span == id.into_u64())
            .expect("`on_new_span` should have stored the span");
        values.record(entry);
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let mut entry = Entry::new(event.metadata(), &context);
        event.record(&mut entry);
        entry.text = entry.fields.remove("message").unwrap_or_default();
        self.recorded().events.push(entry);
    }
}

impl Entry {
    fn new<S: Subscriber + for<'a> LookupSpan<'a>>(
        metadata: &Metadata<'_>,
        context: &Context<'_, S>,
    ) -> Self {
        assert_eq!(metadata.target(), "redlock");
        let parent = context.lookup_current().map(|span| (span.name(), span.id().into_u64()));
        let (level, text) = (*metadata.level(), metadata.name().to_owned());
        Self { level, text, fields: BTreeMap::new(), parent }
    }
}

impl Visit for Entry {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.fields.insert(field.name(), format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.fields.insert(field.name(), value.to_owned());
    }
}

/// Runs `test` with `subscriber` as the current thread's subscriber.
pub(crate) fn with_subscriber<T>(
    subscriber: impl Subscriber + Send + Sync + 'static,
    test: impl FnOnce() -> T,
) -> T {
    static INSTALL_GLOBAL: Once = Once::new();
    INSTALL_GLOBAL.call_once(|| {
        tracing::subscriber::set_global_default(DisableCallsiteCache)
            .expect("no other test should set a global subscriber")
    });
    tracing::subscriber::with_default(subscriber, test)
}

/// A global subscriber that records nothing and only stops `tracing` from caching that a log statement is
/// disabled.
///
/// All threads share that cache. Without this subscriber, a test that has no subscriber could reach a log
/// statement first, and thereby disable the statement for a parallel test that expects its event.
struct DisableCallsiteCache;

impl Subscriber for DisableCallsiteCache {
    fn register_callsite(&self, _: &'static Metadata<'static>) -> Interest {
        Interest::sometimes()
    }

    fn enabled(&self, _: &Metadata<'_>) -> bool {
        false
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        // Before this subscriber is installed, another test's subscriber can cache that a span is enabled. A
        // thread that reads the cache just before the installation then creates its span here.
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn event(&self, _: &Event<'_>) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}

/// Runs `test`, and returns its output and the metrics that it recorded, keyed by `name{label=value,...}`. A
/// histogram is reduced to the sum of its samples, in milliseconds.
pub(crate) fn with_recorded_metrics<T>(test: impl FnOnce() -> T) -> (T, BTreeMap<String, i64>) {
    let recorder = DebuggingRecorder::new();
    let output = metrics::with_local_recorder(&recorder, test);
    let metrics = recorder.snapshotter().snapshot().into_vec().into_iter();
    let value = |value| match value {
        DebugValue::Counter(count) => i64::try_from(count).expect("the count should fit in an i64"),
        DebugValue::Gauge(value) => value.round() as i64,
        DebugValue::Histogram(values) => {
            (values.iter().map(|value| **value).sum::<f64>() * 1e3).round() as i64
        }
    };
    let metrics = metrics.map(|(key, _, description, found)| {
        assert!(description.is_some(), "{key:?} has no description");
        let labels: Vec<_> =
            key.key().labels().map(|label| format!("{}={}", label.key(), label.value())).collect();
        (format!("{}{{{}}}", key.key().name(), labels.join(",")), value(found))
    });
    (output, metrics.collect())
}

/// The values in one Prometheus scrape, keyed by series (the metric's name followed by its labels).
pub(crate) type Scrape = BTreeMap<String, f64>;

/// Runs `test` with a new Prometheus exporter as the current thread's metrics recorder.
pub(crate) fn with_prometheus<T>(test: impl FnOnce(&PrometheusHandle) -> T) -> T {
    let recorder = PrometheusBuilder::new().build_recorder();
    let handle = recorder.handle();
    metrics::with_local_recorder(&recorder, || test(&handle))
}

/// Returns the values that Prometheus would read if it scraped `exporter` now.
pub(crate) fn scrape(exporter: &PrometheusHandle) -> Scrape {
    let text = exporter.render();
    let samples = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    samples
        .map(|line| {
            let (name, value) = line.rsplit_once(' ').unwrap();
            (name.to_owned(), value.parse().unwrap())
        })
        .collect()
}

/// The other thread has no subscriber, and must not disable the log statement for this thread.
#[test]
fn capture_records_an_event_first_reached_by_another_thread() {
    let log_event = || tracing::info!(target: "redlock", "reached");
    let capture = Capture::default();
    capture.during(Level::TRACE, || {
        thread::spawn(log_event).join().unwrap();
        log_event();
    });
    assert_eq!(capture.info_log(), ["INFO reached"]);
}

/// Produces a wide range of telemetry: contention, extensions, a node outage, every kind of node error, a
/// lost lock and a dropped lock. All calls lock the resource "secret", so that tests can check that resource
/// names do not leak into logs or metrics.
pub(crate) async fn run_mixed_workload(harness: &Harness, redlock: &Redlock) {
    let mut lock = redlock.lock("secret", s(10)).await.unwrap();
    assert!(redlock.lock("secret", s(10)).await.is_err());
    lock.extend(s(10)).await.unwrap();
    harness.nodes[0].clear();
    lock.extend(s(10)).await.unwrap();
    harness.nodes[2].shut_down();
    assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
    harness.sleep(2_000).await;
    harness.nodes[2].start();
    harness.sleep(12_000).await;
    for kind in [BackendErrorKind::Indeterminate, BackendErrorKind::Transient, BackendErrorKind::Rejected] {
        harness.nodes.iter().for_each(|node| node.fail_next(1, kind));
        // Ignore the result. This call normally fails, but one test has a subscriber that sends its own
        // requests, and those requests can use up the injected failures first.
        drop(redlock.try_lock("secret", s(10)).await);
        harness.sleep(61_000).await;
    }
    let lock = redlock.lock("secret", s(10)).await.unwrap();
    harness.nodes.iter().for_each(|node| node.clear());
    assert_matches!(lock.unlock().await, Err(Error::Lost(_)));
    drop(redlock.lock("secret", s(10)).await.unwrap());
    harness.sleep(1_000).await;
}
