//! Tests the warning about a key that never expires. A periodic job treats `Contended` as success, so without
//! the warning it would be skipped forever, and silently.

use std::assert_matches;

use redlock_core::{
    BackendError, Error, KeyState, LockBackend, async_trait,
    node::{Acquire, AcquireReply, Answer, Extend, HolderPrefix, Inspect, Release, ReleaseReply},
};
use redlock_tests::harness::{Harness, s};

use crate::telemetry::capture::Capture;

/// A node on which every key exists and has no expiry.
#[derive(Debug)]
struct Occupied;

#[async_trait]
impl LockBackend for Occupied {
    async fn acquire(&self, _: Acquire<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        Ok(AcquireReply::HeldBy(HolderPrefix::of(b"1")).into())
    }

    async fn extend(&self, _: Extend<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        Ok(AcquireReply::Refused.into())
    }

    async fn release(&self, _: Release<'_>) -> Result<Answer<ReleaseReply>, BackendError> {
        Ok(ReleaseReply::NotHeld.into())
    }

    async fn inspect(&self, request: Inspect<'_>) -> Result<Answer<Vec<KeyState>>, BackendError> {
        Ok(request.resources.iter().map(|_| KeyState::held(b"1", None)).collect::<Vec<_>>().into())
    }
}

#[test]
fn call_with_min_hold_reports_and_logs_a_key_without_expiry() {
    let harness = Harness::new(3);
    let (error, capture) = Capture::of(&harness, async {
        let redlock = harness.redlock_over(|_| Occupied);
        redlock.try_lock("report", s(30)).min_hold(s(600)).await.unwrap_err()
    });
    assert_matches!(error, Error::Contended(_));
    assert!(error.to_string().contains("key \"report\" has no expiry"), "{error}");
    assert_eq!(capture.info_log(), ["WARN key never expires"]);
    let warning = &capture.events_named("key never expires")[0];
    assert!(warning.fields.values().all(|value| !value.contains("report")), "{:?}", warning.fields);
    assert_eq!(capture.events_named("what never expires")[0].get("name"), "\"report\"");
}

#[test]
fn call_with_min_hold_logs_nothing_about_an_ordinary_holder() {
    let harness = Harness::new(3);
    let (error, capture) = Capture::of(&harness, async {
        let _lock = harness.redlock().lock("report", s(30)).await.unwrap();
        harness.redlock().try_lock("report", s(30)).min_hold(s(600)).await.unwrap_err()
    });
    assert!(matches!(error, Error::Contended(_)) && !error.to_string().contains("expiry"), "{error}");
    assert_eq!(capture.info_log(), [""; 0]);
}
