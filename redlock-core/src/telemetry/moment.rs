//! The clock, for telemetry only: without telemetry nobody reads it.

use std::time::{Duration, Instant};

use crate::runtime::Runtime;

/// `None` without telemetry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment(pub(super) Option<Instant>);

impl Moment {
    pub(crate) fn now(clock: &dyn Runtime) -> Self {
        Self(cfg!(any(feature = "tracing", feature = "metrics")).then(|| clock.now()))
    }

    pub(super) fn since(self, earlier: Self) -> Duration {
        let since = |(now, earlier): (Instant, Instant)| now.saturating_duration_since(earlier);
        self.0.zip(earlier.0).map_or(Duration::ZERO, since)
    }
}
