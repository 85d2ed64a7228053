//! Computes how long a client can rely on a lock with a given TTL. A server's clock may run faster than the
//! client's clock, in which case the lock's key expires earlier than the client expects. The client therefore
//! subtracts a drift allowance from the TTL, and treats only the rest as the lock's validity. All rounding
//! shortens the validity, which is the safe direction.

use std::time::Duration;

pub use crate::validation_error::MAX_TTL;
use crate::validation_error::{ConfigError, InvalidRequest};

/// A validated TTL. It is a whole number of milliseconds, because the nodes expire keys in that unit, and the
/// TTL of a lock never exceeds [`MAX_TTL`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ttl {
    millis: u64,
}

impl Ttl {
    /// A value above every valid TTL, for callers that must pass an upper limit but do not want one.
    pub(crate) const UNBOUNDED: Self = Self { millis: u64::MAX };

    /// Rounds `ttl` down to whole milliseconds, so that the client never counts on a longer TTL than it sends
    /// to the nodes. Fails if `ttl` exceeds [`MAX_TTL`], or if the drift allowance would leave no validity.
    pub(crate) fn new(ttl: Duration, drift: Drift) -> Result<Self, InvalidRequest> {
        if ttl > MAX_TTL {
            return Err(InvalidRequest::TtlTooLong { ttl, max: MAX_TTL });
        }
        let rounded = Self::from_millis(ttl.as_millis());
        if drift.validity(rounded).is_zero() {
            return Err(InvalidRequest::TtlTooShort { ttl, drift: drift.allowance(rounded) });
        }
        Ok(rounded)
    }

    pub(crate) fn get(self) -> Duration {
        Duration::from_millis(self.millis)
    }

    fn from_millis(millis: u128) -> Self {
        Self { millis: u64::try_from(millis).unwrap_or(u64::MAX) }
    }
}

/// The fraction of each TTL that the client does not rely on, because clocks run at slightly different rates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Drift {
    /// The drift factor in parts per billion, rounded up. An integer avoids floating-point rounding errors in
    /// later calculations.
    billionths: u64,
}

impl Drift {
    pub(crate) const DEFAULT_FACTOR: f64 = 0.01;

    pub(crate) fn new(factor: f64) -> Result<Self, ConfigError> {
        if !(0.0..1.0).contains(&factor) {
            return Err(ConfigError::InvalidDriftFactor { factor });
        }
        Ok(Self { billionths: (factor * 1e9).ceil() as u64 })
    }

    /// Returns the drift allowance for `ttl`, which is `ttl * factor + EXPIRY_PRECISION`, rounded up.
    pub(crate) fn allowance(self, ttl: Ttl) -> Duration {
        // Each whole second of the TTL adds exactly `billionths` nanoseconds to the allowance. Only the
        // allowance for the remaining milliseconds needs rounding.
        let (seconds, millis) = (ttl.millis / 1_000, ttl.millis % 1_000);
        let rest = (millis * self.billionths).div_ceil(1_000);
        Duration::from_nanos(seconds.saturating_mul(self.billionths).saturating_add(rest)) + EXPIRY_PRECISION
    }

    /// Returns the TTL to request so that a lock is valid for at least `validity` after the drift allowance
    /// is subtracted. The result is capped at `longest`, even if the lock is then valid for less time.
    pub(crate) fn ttl_for(self, validity: Duration, longest: Ttl) -> Ttl {
        let valid_billionths = u128::from(1_000_000_000_u64.saturating_sub(self.billionths));
        // Add one nanosecond, because `allowance` may round up by that much.
        let scaled_nanos =
            (validity + EXPIRY_PRECISION).as_nanos().saturating_add(1).saturating_mul(1_000_000_000);
        let millis = scaled_nanos.checked_div(valid_billionths).unwrap_or(u128::MAX) / 1_000_000 + 1;
        Ttl::from_millis(millis).min(longest)
    }

    /// Returns `ttl` minus its drift allowance, or zero if the allowance is longer than `ttl`.
    pub(crate) fn validity(self, ttl: Ttl) -> Duration {
        ttl.get().saturating_sub(self.allowance(ttl))
    }
}

/// The fixed part of the drift allowance. It is needed because the nodes track expiry only in whole
/// milliseconds.
const EXPIRY_PRECISION: Duration = Duration::from_millis(2);

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proptest::prelude::*;

    use super::*;

    fn drift() -> Drift {
        Drift::new(Drift::DEFAULT_FACTOR).unwrap()
    }

    #[test]
    fn default_drift_allowance_is_one_percent_plus_two_milliseconds() {
        let ttl = Ttl::new(Duration::from_millis(500), drift()).unwrap();
        assert_eq!(drift().allowance(ttl), Duration::from_millis(7));
        assert_eq!(drift().validity(ttl), Duration::from_millis(493));
    }

    #[test]
    fn max_ttl_is_one_hundred_years() {
        assert_eq!(MAX_TTL.as_secs(), 3_153_600_000);
    }

    #[test]
    fn drift_factor_must_be_at_least_zero_and_below_one() {
        for factor in [f64::NAN, f64::INFINITY, f64::NEG_INFINITY, -1.0, -f64::MIN_POSITIVE, 1.0, 2.0] {
            assert_matches!(Drift::new(factor), Err(ConfigError::InvalidDriftFactor { .. }), "{factor}");
        }
        assert!(Drift::new(0.0).is_ok());
        assert!(Drift::new(1.0_f64.next_down()).is_ok());
    }

    #[test]
    fn too_short_and_too_long_ttls_are_rejected() {
        for millis in [0, 1, 2] {
            let ttl = Duration::from_millis(millis);
            assert_matches!(Ttl::new(ttl, drift()), Err(InvalidRequest::TtlTooShort { .. }), "{millis}");
        }
        assert!(Ttl::new(Duration::from_micros(2_999), drift()).is_err(), "the TTL rounds down to 2 ms");
        assert!(Ttl::new(Duration::from_millis(3), drift()).is_ok());
        assert!(Ttl::new(MAX_TTL, drift()).is_ok());
        for ttl in [MAX_TTL + Duration::from_nanos(1), Duration::from_millis(u64::MAX), Duration::MAX] {
            assert_matches!(Ttl::new(ttl, drift()), Err(InvalidRequest::TtlTooLong { .. }), "{ttl:?}");
        }
    }

    proptest! {
        #[test]
        fn drift_is_never_rounded_in_favor_of_the_holder(nanos in 3_000_000..MAX_TTL.as_nanos() as u64, factor in 0.0..0.999_f64) {
            let drift = Drift::new(factor).unwrap();
            let Ok(ttl) = Ttl::new(Duration::from_nanos(nanos), drift) else { return Ok(()) };
            prop_assert!(ttl.get() <= Duration::from_nanos(nanos));
            prop_assert_eq!(ttl.get().subsec_nanos() % 1_000_000, 0);
            // Compute the exact allowance in integers, with the factor scaled by 2^64, so that the expected
            // value has no floating-point error.
            let scaled = (factor * 2_f64.powi(64)) as u128;
            let least = mul_shift_64(ttl.get().as_nanos(), scaled) + 2_000_000;
            let given = drift.allowance(ttl).as_nanos();
            prop_assert!(given >= least, "{} < {}", given, least);
            prop_assert!(given <= least + ttl.get().as_nanos() / 1_000_000_000 + 2, "{} > {}", given, least);
            prop_assert_eq!(drift.validity(ttl) + drift.allowance(ttl), ttl.get());
        }
    }

    proptest! {
        #[test]
        fn computed_ttl_gives_the_requested_validity_plus_at_most_2_ms(nanos in 1..MAX_TTL.as_nanos() as u64 / 2, factor in 0.0..0.4_f64) {
            let drift = Drift::new(factor).unwrap();
            let longest = Ttl::new(MAX_TTL, drift).unwrap();
            let validity = Duration::from_nanos(nanos);
            let ttl = drift.ttl_for(validity, longest);
            prop_assert!(drift.validity(ttl) >= validity, "{:?} of {:?}", drift.validity(ttl), ttl);
            prop_assert!(drift.validity(ttl) <= validity + Duration::from_millis(2), "{:?} of {:?}", drift.validity(ttl), ttl);
            prop_assert_eq!(drift.ttl_for(MAX_TTL, longest), longest);
        }
    }

    /// Returns `(a * b) >> 64`. Both arguments must be less than 2^64.
    fn mul_shift_64(a: u128, b: u128) -> u128 {
        let (low, high) = (b & u128::from(u32::MAX), b >> 32);
        ((a * low) >> 64) + ((a * high) >> 32)
    }
}
