//! Predicts which lock requests are invalid, and how long a lock may be valid. The fuzz targets compare these
//! predictions with the behavior of `redlock-core`. The calculations deliberately differ from the core's, so
//! that the two are unlikely to share a bug.

use std::time::Duration;

use redlock_core::{InvalidRequest, MAX_TTL};

/// The reason why a lock request is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flaw {
    /// The request is valid.
    Nothing,
    NoResources,
    EmptyResource,
    /// A resource name occurs more than once.
    Repeated,
    /// The TTL exceeds `MAX_TTL`.
    TooLong,
    /// The TTL leaves no validity once the drift allowance is subtracted.
    TooShort,
}

impl Flaw {
    pub(crate) fn of(names: &[String], ttl: Duration, drift: f64) -> Self {
        let millis = ttl.as_millis();
        if names.is_empty() {
            Self::NoResources
        } else if names.iter().any(String::is_empty) {
            Self::EmptyResource
        } else if (1..names.len()).any(|position| names[..position].contains(&names[position])) {
            Self::Repeated
        } else if ttl > MAX_TTL {
            Self::TooLong
        } else if max_validity_ms(millis, drift) <= 0.0 {
            Self::TooShort
        } else {
            Self::Nothing
        }
    }

    /// Panics unless `error` reports this flaw.
    ///
    /// `TtlTooShort` is also accepted for a valid TTL that leaves almost no validity, because the core rounds
    /// the validity down.
    pub(crate) fn assert_reported(self, error: &InvalidRequest, ttl: Duration, drift: f64) {
        let is_expected = match error {
            InvalidRequest::NoResources => self == Self::NoResources,
            InvalidRequest::EmptyResource => self == Self::EmptyResource,
            InvalidRequest::DuplicateResource { .. } => self == Self::Repeated,
            InvalidRequest::TtlTooLong { .. } => self == Self::TooLong,
            InvalidRequest::TtlTooShort { .. } => {
                self == Self::TooShort || self == Self::Nothing && may_be_too_short(ttl, drift)
            }
            _ => false,
        };
        assert!(is_expected, "{self:?} is reported as {error:?}");
    }
}

/// Returns the longest possible validity of a lock with a TTL of `millis`: the TTL minus the drift allowance.
pub(crate) fn max_validity_ms(millis: u128, drift: f64) -> f64 {
    let millis = millis as f64;
    millis - millis * drift - 2.0
}

/// Returns whether `ttl` leaves no validity, or so little that the core may round it down to zero.
pub(crate) fn may_be_too_short(ttl: Duration, drift: f64) -> bool {
    max_validity_ms(ttl.as_millis(), drift) <= rounding_tolerance_ms(ttl)
}

/// Returns how far the core's validity may differ from `max_validity_ms`. The tolerance covers the core's
/// rounding of the drift factor to billionths, and the floating-point error in this module.
fn rounding_tolerance_ms(ttl: Duration) -> f64 {
    ttl.as_secs_f64() * 2e-6 + 1e-3
}

/// Panics if the validity `valid` exceeds the TTL minus the drift allowance.
pub(crate) fn assert_validity_within_ttl(valid: Duration, ttl: Duration, drift: f64) {
    let valid = valid.as_secs_f64() * 1_000.0;
    let max_validity = max_validity_ms(ttl.as_millis(), drift);
    assert!(
        valid <= max_validity + rounding_tolerance_ms(ttl),
        "{valid} ms of validity is too long for TTL {ttl:?} and drift factor {drift}"
    );
}
