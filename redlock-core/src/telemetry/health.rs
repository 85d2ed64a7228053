//! Tracks whether a node is healthy, and decides which changes to log.
//!
//! A node is healthy if its latest request succeeded. Warnings are rate-limited, and a recovery is logged
//! only after a warning, so a node that keeps failing and recovering cannot flood the log.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use super::moment::Moment;
use crate::backend::BackendErrorKind;

/// A node's [`HealthState`] behind a mutex, so that concurrent requests can update it.
#[derive(Debug, Default)]
pub(super) struct ReportedHealth(Mutex<HealthState>);

impl ReportedHealth {
    /// Records the result of a request, where a `failure` of `None` means success, and returns what to
    /// report.
    ///
    /// Reporting is left to the caller, so that the application's subscriber or recorder never runs while the
    /// mutex is held.
    #[inline]
    pub(super) fn record(&self, now: Moment, failure: Option<BackendErrorKind>) -> HealthUpdate {
        let Some(now) = now.0 else { return HealthUpdate { health_changed: false, transition: None } };
        let mut state = self.state();
        let health_changed = failure.is_some() == state.current_failure.is_none();
        HealthUpdate { health_changed, transition: state.record(now, failure) }
    }

    pub(super) fn is_healthy(&self) -> bool {
        self.state().current_failure.is_none()
    }

    fn state(&self) -> MutexGuard<'_, HealthState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The effect of one request's result on a node's health.
#[derive(Clone, Copy, Debug)]
pub(super) struct HealthUpdate {
    /// Whether the node went from healthy to unhealthy, or the reverse. This flag is not rate-limited.
    pub(super) health_changed: bool,
    /// The change to log, or `None` if there is no change or the rate limit suppresses it.
    pub(super) transition: Option<Transition>,
}

/// A node's current health, and what has been logged about it so far.
#[derive(Debug, Default)]
struct HealthState {
    /// The kind of error with which the latest request failed, or `None` if the node is healthy.
    current_failure: Option<BackendErrorKind>,
    /// The kind of error in the latest log line, or `None` if that line was a recovery or there has been no
    /// line.
    logged_failure: Option<BackendErrorKind>,
    /// The time at which a failure was last logged.
    last_warning: Option<Instant>,
    /// The number of changes that the rate limit has suppressed since the latest log line.
    suppressed: u32,
}

/// A change in a node's health that should be logged. `suppressed` is the number of changes that were not
/// logged since the previous log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transition {
    /// The node has started to fail, or now fails with a different kind of error.
    Unhealthy { kind: BackendErrorKind, suppressed: u32 },
    /// The node is healthy again. `failed_for` is the time since its failure was last logged.
    Recovered { failed_for: Duration, suppressed: u32 },
}

impl HealthState {
    /// Records the result of a request, and returns the change to log, if any.
    ///
    /// A failure is logged if it differs from the last logged state and `MIN_WARNING_INTERVAL` has passed
    /// since the last warning. A recovery is logged immediately, but only if the failure before it was
    /// logged.
    fn record(&mut self, now: Instant, failure: Option<BackendErrorKind>) -> Option<Transition> {
        let changed = failure != self.current_failure;
        self.current_failure = failure;
        let since = |last_warning: Instant| now.saturating_duration_since(last_warning);
        let transition = match failure {
            None if self.logged_failure.is_some() => {
                let failed_for = self.last_warning.map(since).unwrap_or_default();
                Transition::Recovered { failed_for, suppressed: self.suppressed }
            }
            Some(kind)
                if self.logged_failure != failure
                    && self.last_warning.is_none_or(|at| since(at) >= MIN_WARNING_INTERVAL) =>
            {
                self.last_warning = Some(now);
                Transition::Unhealthy { kind, suppressed: self.suppressed }
            }
            None | Some(_) => {
                self.suppressed = self.suppressed.saturating_add(changed.into());
                return None;
            }
        };
        self.logged_failure = failure;
        self.suppressed = 0;
        Some(transition)
    }
}

/// The minimum time between two warnings about the same node. Each warning is followed by at most one
/// recovery line, so a flapping node logs at most two lines per interval.
const MIN_WARNING_INTERVAL: Duration = Duration::from_mins(1);

#[cfg(test)]
mod tests {
    use super::{
        BackendErrorKind::{Indeterminate, Rejected, Transient},
        *,
    };

    #[allow(clippy::disallowed_methods)]
    fn some_instant() -> Instant {
        Instant::now()
    }

    fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn health_changes_are_detected_even_when_logging_is_suppressed() {
        let (node, start) = (ReportedHealth::default(), some_instant());
        let observed: Vec<_> = [None, Some(Indeterminate), Some(Transient), None, None, Some(Indeterminate)]
            .map(|failure| (node.record(Moment(Some(start)), failure).health_changed, node.is_healthy()))
            .into();
        let changed = |is_healthy| (true, is_healthy);
        let unchanged = |is_healthy| (false, is_healthy);
        assert_eq!(
            observed,
            [
                unchanged(true),
                changed(false),
                unchanged(false),
                changed(true),
                unchanged(true),
                changed(false)
            ]
        );
    }

    #[test]
    fn failure_and_recovery_are_each_logged_once() {
        let (mut node, start) = (HealthState::default(), some_instant());
        assert_eq!(node.record(start, None), None, "a node counts as healthy until it fails");
        let unhealthy = Transition::Unhealthy { kind: Indeterminate, suppressed: 0 };
        assert_eq!(node.record(start, Some(Indeterminate)), Some(unhealthy));
        for second in 1..600 {
            assert_eq!(node.record(start + s(second), Some(Indeterminate)), None);
        }
        let recovered = Transition::Recovered { failed_for: s(600), suppressed: 0 };
        assert_eq!(node.record(start + s(600), None), Some(recovered));
        assert_eq!(node.record(start + s(601), None), None);
    }

    #[test]
    fn flapping_node_logs_at_most_two_lines_per_minute() {
        let (mut node, start) = (HealthState::default(), some_instant());
        let mut transitions = Vec::new();
        for tenth in 0..6_000 {
            let now = start + Duration::from_millis(100) * tenth;
            transitions.extend(node.record(now, (tenth % 2 == 0).then_some(Indeterminate)));
        }
        assert_eq!(transitions.len(), 20);
        assert_eq!(
            transitions[2],
            Transition::Unhealthy { kind: Indeterminate, suppressed: 598 },
            "the warning must count every suppressed change"
        );
    }

    #[test]
    fn suppressed_failure_is_logged_after_one_minute() {
        let (mut node, start) = (HealthState::default(), some_instant());
        assert!(node.record(start, Some(Indeterminate)).is_some());
        assert!(node.record(start + s(1), None).is_some());
        assert_eq!(node.record(start + s(2), Some(Rejected)), None);
        assert_eq!(node.record(start + s(59), Some(Rejected)), None);
        let unhealthy = Transition::Unhealthy { kind: Rejected, suppressed: 1 };
        assert_eq!(node.record(start + s(60), Some(Rejected)), Some(unhealthy));
    }

    #[test]
    fn new_error_kind_is_logged_after_the_warning_interval() {
        let (mut node, start) = (HealthState::default(), some_instant());
        assert!(node.record(start, Some(Indeterminate)).is_some());
        assert_eq!(node.record(start + s(10), Some(Transient)), None);
        let unhealthy = Transition::Unhealthy { kind: Transient, suppressed: 1 };
        assert_eq!(node.record(start + s(70), Some(Transient)), Some(unhealthy));
    }
}
