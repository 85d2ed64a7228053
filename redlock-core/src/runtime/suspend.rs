//! Measures how long the machine has been suspended. On Linux, the monotonic clock behind `Instant` stops
//! during a suspension, but a lock's keys continue to expire on the servers. The runtimes add the suspended
//! time to their clocks, so that an expired lock does not look valid after the machine resumes.

use std::{
    sync::{
        LazyLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use rustix::time::{ClockId, Timespec, clock_gettime};

/// Returns how long the machine has been suspended since the first call to this function. The result never
/// decreases. All runtimes in the process share the same count, so that their clocks remain comparable.
pub(super) fn suspended_time() -> Duration {
    static TRACKER: LazyLock<SuspendedTime> = LazyLock::new(SuspendedTime::default);
    let suspended = TRACKER.since_start();
    #[cfg(test)]
    let suspended = suspended + SIMULATED.get();
    suspended
}

#[cfg(test)]
thread_local! {
    /// The simulated suspension that a test has added for this thread.
    static SIMULATED: std::cell::Cell<Duration> = const { std::cell::Cell::new(Duration::ZERO) };
}

/// Makes `suspended_time` on this thread behave as if the machine had been suspended for an extra
/// `suspended`.
#[cfg(test)]
pub(super) fn simulate_suspension(suspended: Duration) {
    SIMULATED.set(suspended);
}

/// Tracks how long the machine has been suspended since this value was created.
#[derive(Debug)]
struct SuspendedTime {
    /// The time for which the machine had already been suspended when this value was created.
    at_start: Duration,
    /// The highest suspended time counted so far, in nanoseconds and excluding `at_start`.
    highest: AtomicU64,
}

impl SuspendedTime {
    fn since_start(&self) -> Duration {
        self.record(suspended_since_boot())
    }

    /// Records a reading from `suspended_since_boot`, and returns the highest suspended time counted so far.
    /// A single reading can be slightly too low, but never too high. Using the maximum keeps the runtime's
    /// clock from going backwards. Increases are ignored until they total `MIN_STEP_NANOS`.
    fn record(&self, suspended: Duration) -> Duration {
        let since_start = suspended.saturating_sub(self.at_start);
        let nanos = u64::try_from(since_start.as_nanos()).unwrap_or(u64::MAX);
        let highest = self.highest.load(Ordering::Relaxed);
        if nanos.saturating_sub(highest) < MIN_STEP_NANOS {
            return Duration::from_nanos(highest);
        }
        self.highest.fetch_max(nanos, Ordering::Relaxed);
        Duration::from_nanos(nanos)
    }
}

impl Default for SuspendedTime {
    fn default() -> Self {
        Self { at_start: suspended_since_boot(), highest: AtomicU64::new(0) }
    }
}

/// Returns how long the machine has been suspended since it booted. This is the difference between
/// `CLOCK_BOOTTIME`, which includes suspended time, and `CLOCK_MONOTONIC`, which does not.
///
/// `CLOCK_BOOTTIME` is read first, so that a delay between the two reads makes the result too low rather than
/// too high.
fn suspended_since_boot() -> Duration {
    let boot_time = read(ClockId::Boottime);
    let awake_time = read(ClockId::Monotonic);
    boot_time.saturating_sub(awake_time)
}

fn read(clock: ClockId) -> Duration {
    let Timespec { tv_sec, tv_nsec } = clock_gettime(clock);
    Duration::new(tv_sec.unsigned_abs(), u32::try_from(tv_nsec).unwrap_or(0))
}

/// The smallest increase that counts as a suspension. Readings vary slightly, and that noise must not move a
/// paused clock. The total that is ignored stays below 1 ms, which the drift allowance covers.
const MIN_STEP_NANOS: u64 = 1_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suspended_time_starts_at_zero_and_never_decreases() {
        let seconds = Duration::from_secs;
        let time = SuspendedTime { at_start: seconds(100), highest: AtomicU64::new(0) };
        assert_eq!(time.record(seconds(100)), seconds(0));
        assert_eq!(time.record(seconds(130)), seconds(30));
        assert_eq!(time.record(seconds(129)), seconds(30));
        assert_eq!(time.record(seconds(7)), seconds(30));
        assert_eq!(time.record(seconds(131)), seconds(31));
    }

    #[test]
    fn increases_count_only_once_they_add_up_to_a_millisecond() {
        let time = SuspendedTime { at_start: Duration::ZERO, highest: AtomicU64::new(0) };
        let record = |micros| time.record(Duration::from_micros(micros)).as_micros();
        assert_eq!([1, 999, 1_000, 1_001, 1_999, 2_000].map(record), [0, 0, 1_000, 1_000, 1_000, 2_000]);
    }

    #[test]
    fn suspended_time_stays_near_zero_while_the_machine_is_awake() {
        let time = SuspendedTime::default();
        for _ in 0..1_000 {
            time.since_start();
        }
        assert!(time.since_start() < Duration::from_millis(100), "{time:?}");
    }
}
