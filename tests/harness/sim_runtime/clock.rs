//! Models the imperfect clock of a simulated process, which can drift, jump forward or freeze.
//!
//! A `Clock` does not tick. It converts the simulation's true time into the local time that the process sees,
//! and converts local deadlines back into true time for timers.

use std::time::Duration;

/// The mapping from true time to the local time of one process.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Clock {
    /// How much faster than true time the clock runs, in parts per million. A negative value means slower.
    pub(super) drift_ppm: i32,
    /// The total of all the clock's forward jumps.
    pub(super) ahead: Duration,
    /// The total local time that the clock has lost while it was frozen.
    pub(super) behind: Duration,
    /// The local time at which the clock was frozen, or `None` if the clock is running.
    pub(super) frozen_at: Option<Duration>,
}

impl Clock {
    /// Creates a clock that drifts by `drift_ppm`, and has neither jumped nor been frozen.
    pub(super) fn new(drift_ppm: i32) -> Self {
        Self { drift_ppm, ..Self::default() }
    }

    pub(super) fn read(self, elapsed: Duration) -> Duration {
        if let Some(shown) = self.frozen_at {
            return shown;
        }
        // Skip the scaling for clocks without drift, which are the majority. This saves noticeable time,
        // because the simulation reads a clock at every step.
        let counted = if self.drift_ppm == 0 { elapsed } else { scale(elapsed, self.rate(), MILLION, 0) };
        counted.saturating_add(self.ahead).saturating_sub(self.behind)
    }

    /// Freezes the clock at the local time that it shows at true time `now`.
    pub(super) fn freeze(&mut self, now: Duration) {
        self.frozen_at = Some(self.read(now));
    }

    /// Restarts a frozen clock at true time `now`. The clock continues from the local time at which it froze.
    pub(super) fn thaw(&mut self, now: Duration) {
        if let Some(shown) = self.frozen_at.take() {
            self.behind += self.read(now).saturating_sub(shown);
        }
    }

    /// Returns the earliest true time at which the clock shows at least `local`, assuming that the clock does
    /// not freeze or jump before then.
    pub(super) fn true_time_at(self, local: Duration) -> Duration {
        let (local, rate) = (local.saturating_add(self.behind).saturating_sub(self.ahead), self.rate());
        if self.drift_ppm == 0 { local } else { scale(local, MILLION, rate, rate - 1) }
    }

    /// Returns the number of microseconds that the clock counts per second of true time.
    fn rate(self) -> u64 {
        MILLION.saturating_add_signed(self.drift_ppm.into())
    }
}

/// Returns `(duration * numerator + extra) / denominator`, calculated in nanoseconds and rounded down. Pass
/// `denominator - 1` as `extra` to round up instead.
fn scale(duration: Duration, numerator: u64, denominator: u64, extra: u64) -> Duration {
    let nanos = duration.as_nanos();
    let product =
        u64::try_from(nanos).ok().and_then(|nanos| nanos.checked_mul(numerator)?.checked_add(extra));
    match product {
        // The product fits in 64 bits for durations of up to a few hours, and 64-bit arithmetic is several
        // times faster than the 128-bit fallback.
        Some(product) => Duration::from_nanos(product / denominator),
        None => {
            let product = nanos.saturating_mul(numerator.into()).saturating_add(extra.into());
            let nanos = product / u128::from(denominator);
            let seconds = u64::try_from(nanos / NANOS_PER_SECOND).unwrap_or(u64::MAX);
            Duration::new(seconds, u32::try_from(nanos % NANOS_PER_SECOND).unwrap_or(0))
        }
    }
}

const MILLION: u64 = 1_000_000;
const NANOS_PER_SECOND: u128 = 1_000_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadline_on_a_drifting_clock_is_due_as_soon_as_that_clock_reaches_it() {
        let hours = |hours: u64| Duration::from_secs(3_600 * hours);
        for drift_ppm in [-4_500, -1, 0, 1, 4_500] {
            let ahead = Duration::from_millis(7);
            let clock = Clock { ahead, behind: ahead / 2, ..Clock::new(drift_ppm) };
            // The last two durations overflow 64 bits in `scale`, so they test its 128-bit fallback.
            for local in [Duration::from_nanos(7_000_001), hours(1), hours(30), hours(1 << 40)] {
                let due = clock.true_time_at(local);
                assert!(clock.read(due) >= local, "{clock:?} {local:?}");
                assert!(clock.read(due - Duration::from_nanos(1)) < local, "{clock:?} {local:?}");
            }
        }
        assert_eq!(Clock::new(500_000).read(hours(10)), hours(15));
    }

    #[test]
    fn thawed_clock_continues_from_the_time_it_froze() {
        let seconds = Duration::from_secs;
        let mut clock = Clock::new(500_000);
        for (freezes_at, thaws_at, local_time) in [(2, 10, 3), (12, 13, 6)] {
            clock.freeze(seconds(freezes_at));
            assert_eq!(clock.read(seconds(thaws_at)), seconds(local_time));
            clock.thaw(seconds(thaws_at));
            assert_eq!(clock.read(seconds(thaws_at)), seconds(local_time));
        }
        assert_eq!(clock.read(seconds(15)), seconds(9));
        assert_eq!(clock.true_time_at(seconds(9)), seconds(15));
    }
}
