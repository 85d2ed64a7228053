//! Timestamps that are needed only for telemetry. If all telemetry features are disabled, taking a timestamp
//! does not read the clock, so callers can time their work unconditionally.

use std::time::{Duration, Instant};

use crate::runtime::Runtime;

/// A point in time, or `None` if all telemetry features are disabled.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment(pub(super) Option<Instant>);

impl Moment {
    pub(crate) fn now(clock: &dyn Runtime) -> Self {
        Self(cfg!(any(feature = "tracing", feature = "metrics-0_25")).then(|| clock.now()))
    }

    /// Returns the time that passed between `earlier` and `self`, or zero if telemetry is disabled.
    pub(super) fn since(self, earlier: Self) -> Duration {
        let since = |(now, earlier): (Instant, Instant)| now.saturating_duration_since(earlier);
        self.0.zip(earlier.0).map_or(Duration::ZERO, since)
    }
}
