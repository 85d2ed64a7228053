//! Computes how long a server that may have forgotten locks must wait before it votes on a new lock.
//!
//! The wait must outlast the previous holder's validity. A holder may never hear of the restart, for example
//! because its connection does not reconnect, so the wait is the same for every kind of call.

use std::time::Duration;

/// The properties of a new lock that determine how long a server waits.
#[derive(Clone, Copy, Debug)]
pub struct NewLock {
    /// The TTL that the caller asked for.
    pub ttl: Duration,
    /// The TTL of the lock's keys, which a minimum hold can raise above `ttl`.
    pub key_ttl: Duration,
}

impl NewLock {
    /// Describes a lock that has no minimum hold.
    #[must_use]
    pub fn plain(ttl: Duration) -> Self {
        Self { ttl, key_ttl: ttl }
    }

    /// Returns the whole length of the wait. A promoted replica waits for at most a minute, because it has
    /// probably received every lock that is older.
    pub(crate) fn length_of_wait(self, was_promoted: bool) -> Duration {
        let limit = if was_promoted { SHORT_WAIT } else { LONGEST_WAIT };
        self.ttl.min(limit).max(self.key_ttl.min(SHORT_WAIT))
    }
}

/// The longest wait of a promoted replica, and the most that a minimum hold counts for. Without that limit, a
/// harmless restart would lock a daily job out for a day.
pub(crate) const SHORT_WAIT: Duration = Duration::from_mins(1);
/// The longest wait of any server.
pub const LONGEST_WAIT: Duration = Duration::from_hours(1);

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    fn any_duration() -> impl Strategy<Value = Duration> {
        prop_oneof![1..120_000_u64, 1..7_200_000_u64, 1..u64::MAX].prop_map(Duration::from_millis)
    }

    fn any_lock() -> impl Strategy<Value = NewLock> {
        (any_duration(), any_duration())
            .prop_map(|(ttl, min_hold)| NewLock { ttl, key_ttl: ttl.max(min_hold) })
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn wait_outlasts_the_keys_for_up_to_a_minute_but_never_exceeds_their_ttl_or_an_hour(
            lock in any_lock(),
            was_promoted: bool,
        ) {
            let wait = lock.length_of_wait(was_promoted);
            prop_assert!(lock.key_ttl.min(SHORT_WAIT) <= wait && wait <= lock.key_ttl.min(LONGEST_WAIT));
        }

        #[test]
        fn wait_exceeds_a_minute_only_to_cover_the_ttl_on_a_server_that_was_not_promoted(
            lock in any_lock(),
            was_promoted: bool,
        ) {
            let wait = lock.length_of_wait(was_promoted);
            prop_assert_eq!(wait > SHORT_WAIT, lock.ttl > SHORT_WAIT && !was_promoted);
            prop_assert!(wait <= SHORT_WAIT || wait == lock.ttl.min(LONGEST_WAIT));
        }

        #[test]
        fn longer_lock_never_waits_less(lock in any_lock(), more in any_duration(), was_promoted: bool) {
            let held_longer = NewLock { key_ttl: lock.key_ttl + more, ..lock };
            let longer = NewLock { ttl: lock.ttl + more, ..held_longer };
            prop_assert!([lock, held_longer, longer].map(|it| it.length_of_wait(was_promoted)).is_sorted());
        }
    }
}
