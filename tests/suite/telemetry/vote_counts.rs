//! Tests that a call records its vote counts once, and only in its own span. Some tests read the default
//! format of tracing-subscriber, which appends every recorded value to the span's text.

use std::fs;

use redlock_tests::harness::{Harness, attempts, ms, s};
use rstest::rstest;
use tempfile::NamedTempFile;
use tracing::{Instrument as _, info_span};
use tracing_subscriber::{filter::Targets, fmt::format::FmtSpan, layer::SubscriberExt as _};

use crate::telemetry::capture::{Capture, with_subscriber};

/// Runs `test` on three nodes, and returns the log, which has a line for each span that has closed.
fn logged(filter: &str, test: impl AsyncFnOnce(&Harness)) -> String {
    let file = NamedTempFile::new().unwrap();
    let format = tracing_subscriber::fmt().with_ansi(false).without_time().with_span_events(FmtSpan::CLOSE);
    let subscriber = format.with_writer(file.reopen().unwrap()).finish();
    with_subscriber(subscriber.with(filter.parse::<Targets>().unwrap()), || Harness::new(3).test(test));
    fs::read_to_string(file).unwrap()
}

#[test]
fn call_with_many_attempts_records_each_field_once() {
    let log = logged("info", async |harness| {
        harness.nodes.iter().for_each(|node| node.set("x", "holder", s(3_600)));
        let error = harness.redlock().lock("x", s(10)).retry_count(999).await.unwrap_err();
        assert_eq!(attempts(&error), 1_000);
    });
    for field in "resources attempts yes no failed rejected pending outcome elapsed_ms".split(' ') {
        assert_eq!(log.matches(&format!("{field}=")).count(), 1, "{field}");
    }
    assert!(log.contains("yes=0 no=3 failed=0 rejected=0 pending=0"), "{log}");
}

/// The first call is cancelled between two attempts, after the other calls have made their attempts. The last
/// call waits in the queue, and never makes an attempt.
#[test]
fn calls_in_one_task_keep_their_own_counts() {
    let harness = Harness::new(3);
    harness.nodes.iter().for_each(|node| node.set("x", "holder", s(60)));
    harness.nodes[1..].iter().for_each(|node| node.set("y", "holder", s(60)));
    let redlock = harness.redlock();
    let call = |name, millis| harness.cancel_after(ms(millis), redlock.lock(name, s(10)));
    let (_, capture) = Capture::of(&harness, async {
        tokio::join!(biased; call("x", 50), call("free", 50), call("y", 5_000), call("x", 20))
    });
    let spans = capture.spans();
    let ends: Vec<_> = spans.iter().map(|span| format!("{} {}", span.get("outcome"), span.votes())).collect();
    assert_eq!(ends, ["cancelled 0/3/0/0/0", "granted 3/0/0/0/0", "contended 1/2/0/0/0", "cancelled ////"]);
}

#[test]
fn call_cancelled_during_an_attempt_has_the_counts_of_that_attempt() {
    let harness = Harness::new(3);
    harness.nodes[1..].iter().for_each(|node| node.stop());
    let (_, capture) =
        Capture::of(&harness, harness.cancel_after(ms(10), harness.redlock().lock("x", s(10))));
    let span = capture.last_span();
    assert_eq!((span.get("outcome"), span.votes().as_str()), ("cancelled", "1/0/0/0/2"));
}

#[rstest]
fn span_of_the_caller_is_never_written_to(#[values("info", "info,redlock=warn")] filter: &str) {
    let log = logged(filter, async |harness| {
        let batch = async {
            let redlock = harness.redlock();
            let mut lock = redlock.lock("x", s(10)).fenced().await.unwrap();
            lock.extend(s(10)).await.unwrap();
            lock.unlock().await.unwrap();
            harness.nodes.iter().for_each(|node| node.stop());
            assert!(harness.cancel_after(ms(10), redlock.lock("y", s(10))).await.is_none());
        };
        batch.instrument(info_span!("batch", failed = 7, pending = 42)).await;
    });
    assert!(!log.is_empty() && log.lines().all(|line| line.contains("batch{failed=7 pending=42}")), "{log}");
}
