//! Computes how long a server that may have forgotten locks must wait before it votes on a new lock.
//!
//! The wait must outlast the previous holder's work. The holder of a plain lock does not notice a restart, so
//! it can work for the whole TTL. The holder of a lock that is kept alive notices at its next extension,
//! which is due within 30 s, so a minute is enough whatever the TTL.

use std::time::Duration;

/// The properties of a new lock that determine how long a server waits.
#[derive(Clone, Copy, Debug)]
pub struct NewLock {
    /// The TTL that the caller asked for.
    pub ttl: Duration,
    /// The TTL of the lock's keys, which a minimum hold can raise above `ttl`.
    pub key_ttl: Duration,
    /// Whether the lock will be extended in the background, and its work will stop if it is lost.
    pub is_kept_alive: bool,
}

impl NewLock {
    /// Describes a lock that has no minimum hold, and is not known to be kept alive.
    #[must_use]
    pub fn plain(ttl: Duration) -> Self {
        Self { ttl, key_ttl: ttl, is_kept_alive: false }
    }

    /// Returns the whole length of the wait. Set `has_copy` if the server has an append-only file or is a
    /// promoted replica. Such a server has probably kept any lock that is older than a minute.
    pub(crate) fn length_of_wait(self, has_copy: bool) -> Duration {
        let limit = if self.is_kept_alive || has_copy { SHORT_WAIT } else { LONGEST_WAIT };
        self.ttl.min(limit).max(self.key_ttl.min(SHORT_WAIT))
    }
}

/// The longest wait for a lock that is kept alive, and the most that a minimum hold counts for. Without that
/// limit, a harmless restart would lock a daily job out for a day.
pub(crate) const SHORT_WAIT: Duration = Duration::from_mins(1);
/// The longest wait for a plain lock.
pub const LONGEST_WAIT: Duration = Duration::from_hours(1);

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    fn any_duration() -> impl Strategy<Value = Duration> {
        prop_oneof![1..120_000_u64, 1..7_200_000_u64, 1..u64::MAX].prop_map(Duration::from_millis)
    }

    fn any_lock() -> impl Strategy<Value = NewLock> {
        (any_duration(), any_duration(), any::<bool>()).prop_map(|(ttl, min_hold, is_kept_alive)| NewLock {
            ttl,
            key_ttl: ttl.max(min_hold),
            is_kept_alive,
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn wait_outlasts_the_keys_for_up_to_a_minute_but_never_exceeds_their_ttl_or_an_hour(
            lock in any_lock(),
            has_copy: bool,
        ) {
            let wait = lock.length_of_wait(has_copy);
            prop_assert!(lock.key_ttl.min(SHORT_WAIT) <= wait && wait <= lock.key_ttl.min(LONGEST_WAIT));
        }

        #[test]
        fn wait_exceeds_a_minute_only_to_cover_a_plain_lock_on_a_server_without_a_copy(
            lock in any_lock(),
            has_copy: bool,
        ) {
            let wait = lock.length_of_wait(has_copy);
            prop_assert_eq!(wait > SHORT_WAIT, lock.ttl > SHORT_WAIT && !lock.is_kept_alive && !has_copy);
            prop_assert!(wait <= SHORT_WAIT || wait == lock.ttl.min(LONGEST_WAIT));
        }

        #[test]
        fn longer_lock_never_waits_less(lock in any_lock(), more in any_duration(), has_copy: bool) {
            let held_longer = NewLock { key_ttl: lock.key_ttl + more, ..lock };
            let longer = NewLock { ttl: lock.ttl + more, ..held_longer };
            prop_assert!([lock, held_longer, longer].map(|it| it.length_of_wait(has_copy)).is_sorted());
        }
    }
}
