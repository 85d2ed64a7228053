//! Implements the `min_hold` and `max_hold` options, which limit how briefly and for how long a lock is held.
//!
//! [`HoldLimits`] stores the two limits as durations, and calculates the TTL that a request needs. Once the
//! lock is acquired, the durations are converted to points in time, which [`HoldUntil`] stores.

use std::time::{Duration, Instant};

use crate::{
    rules::drift::{MAX_TTL, Ttl},
    settings::Settings,
    validation_error::InvalidRequest,
};

/// The minimum and maximum hold times of a request. For a lock that is transferred to another process, these
/// are the times that remain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct HoldLimits {
    pub(crate) min: Option<Duration>,
    pub(crate) max: Option<Duration>,
}

impl HoldLimits {
    /// Validates `ttl`, and returns the TTL for the lock's keys.
    ///
    /// The maximum hold limits only how long the lock is valid. The keys get the whole TTL, so that they
    /// still exclude other clients while the holder is stopping its work. If `ttl` is longer than the manager
    /// allows but the maximum hold is not, the maximum hold is used as the TTL.
    pub(crate) fn ttl(self, settings: &Settings, ttl: Duration) -> Result<Ttl, InvalidRequest> {
        let capped_ttl = settings.ttl(self.max.map_or(ttl, |max| ttl.min(max)))?;
        Ok(settings.ttl(ttl).unwrap_or(capped_ttl))
    }

    /// Returns the TTL to request from the nodes. The result is `ttl`, unless the lock needs a longer TTL to
    /// remain valid for the whole minimum hold.
    pub(crate) fn ttl_covering_min_hold(self, settings: &Settings, ttl: Ttl) -> Result<Ttl, InvalidRequest> {
        Ok(self.shortest_ttl_for_min_hold(settings)?.map_or(ttl, |shortest| shortest.max(ttl)))
    }

    /// Returns the shortest TTL that keeps a lock valid for the minimum hold, or `None` if there is no
    /// minimum.
    ///
    /// Fails if the minimum hold exceeds the maximum hold, or needs a longer TTL than the manager allows.
    pub(crate) fn shortest_ttl_for_min_hold(
        self,
        settings: &Settings,
    ) -> Result<Option<Ttl>, InvalidRequest> {
        let Some(min_hold) = self.min.filter(|min| !min.is_zero()) else { return Ok(None) };
        if let Some(max_hold) = self.max.filter(|max| min_hold > *max) {
            return Err(InvalidRequest::MinHoldTooLong { min_hold, max_hold });
        }
        // Capping the minimum at `MAX_TTL` hides no error: with the drift allowance added, the TTL is still
        // too long, and the next line rejects it.
        let needed = settings.drift.ttl_for(min_hold.min(MAX_TTL), Ttl::UNBOUNDED);
        settings.ttl(needed.get()).map(Some)
    }

    /// Returns the times at which the two limits end for a lock that was acquired at `start`, or `None` if
    /// the lock has no limits.
    pub(crate) fn starting_at(self, start: Instant) -> Option<Box<HoldUntil>> {
        let after = |limit: Option<Duration>| limit.and_then(|limit| start.checked_add(limit));
        let until = HoldUntil { min: after(self.min), max: after(self.max) };
        (until.min.is_some() || until.max.is_some()).then(|| Box::new(until))
    }
}

/// The times at which a lock's minimum hold and maximum hold end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HoldUntil {
    pub(crate) min: Option<Instant>,
    pub(crate) max: Option<Instant>,
}

impl HoldUntil {
    /// Returns how much of each limit remains at `now`. A minimum hold that has passed becomes `None`, and a
    /// maximum hold that has passed becomes zero.
    pub(crate) fn remaining(&self, now: Instant) -> HoldLimits {
        let remaining = |until: Instant| until.saturating_duration_since(now);
        HoldLimits { min: self.min.map(remaining).filter(|min| !min.is_zero()), max: self.max.map(remaining) }
    }
}

#[cfg(test)]
mod tests {
    use std::{assert_matches, sync::Arc};

    use super::*;
    use crate::{
        rules::{admission::Admission, drift::Drift},
        runtime::{Runtime as _, tests::IdleRuntime},
    };

    fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn settings(max_ttl: Option<Duration>, drift: f64) -> Settings {
        let settings = Settings::new(Arc::new(IdleRuntime::default()), Drift::new(drift).unwrap());
        Settings { admission: Admission { max_ttl, ..Admission::default() }, ..settings }
    }

    fn limits(min: Duration, max: Option<Duration>) -> HoldLimits {
        HoldLimits { min: Some(min), max }
    }

    #[test]
    fn ttl_is_raised_just_enough_to_cover_min_hold() {
        let settings = settings(None, 0.01);
        let ttl = settings.ttl(s(10)).unwrap();
        for min in [Duration::ZERO, Duration::from_nanos(1), s(1), Duration::from_millis(9_897)] {
            assert_eq!(limits(min, None).ttl_covering_min_hold(&settings, ttl), Ok(ttl), "{min:?}");
        }
        assert_eq!(HoldLimits::default().ttl_covering_min_hold(&settings, ttl), Ok(ttl));
        for min in [s(10), s(60), MAX_TTL / 2] {
            let requested = limits(min, Some(min)).ttl_covering_min_hold(&settings, ttl).unwrap();
            let excess = settings.drift.validity(requested) - min;
            assert!(excess <= Duration::from_millis(2), "{min:?}: {excess:?}");
        }
    }

    #[test]
    fn min_hold_that_needs_more_than_max_ttl_is_rejected() {
        let guarded = settings(Some(s(60)), 0.01);
        let ttl = guarded.ttl(s(10)).unwrap();
        assert!(limits(s(59), None).ttl_covering_min_hold(&guarded, ttl).is_ok());
        let Err(InvalidRequest::TtlTooLong { ttl: needed, max }) =
            limits(s(60), None).ttl_covering_min_hold(&guarded, ttl)
        else {
            panic!("with the drift allowance, a minimum hold of 60 s needs a TTL above the 60 s limit")
        };
        assert!(needed > s(60) && needed < s(61) && max == s(60), "{needed:?}, {max:?}");
        for (min, drift) in [(MAX_TTL, 0.0), (Duration::MAX, 0.01), (s(1), 0.999_999_999_9)] {
            let settings = settings(None, drift);
            let result = limits(min, None).ttl_covering_min_hold(&settings, ttl);
            assert_matches!(result, Err(InvalidRequest::TtlTooLong { max: MAX_TTL, .. }));
        }
    }

    #[test]
    fn min_hold_longer_than_max_hold_is_rejected() {
        let settings = settings(None, 0.01);
        let ttl = settings.ttl(s(1)).unwrap();
        let (min_hold, max_hold) = (s(3), s(2));
        let result = limits(min_hold, Some(max_hold)).ttl_covering_min_hold(&settings, ttl);
        assert_eq!(result, Err(InvalidRequest::MinHoldTooLong { min_hold, max_hold }));
    }

    #[test]
    fn minimum_and_maximum_hold_times_count_down_as_time_passes() {
        let start = IdleRuntime::default().now();
        let until = limits(s(3), Some(s(5))).starting_at(start).unwrap();
        assert_eq!(until.remaining(start + s(1)), limits(s(2), Some(s(4))));
        assert_eq!(until.remaining(start + s(3)), HoldLimits { min: None, max: Some(s(2)) });
        assert_eq!(until.remaining(start + s(9)), HoldLimits { min: None, max: Some(s(0)) });
        assert_eq!(HoldLimits::default().starting_at(start), None);
    }
}
