//! Decides until when a held lock is valid. Only a round that has won can start or lengthen the validity.

use std::{
    mem,
    time::{Duration, Instant},
};

use crate::rules::{
    ballot::Won,
    drift::{Drift, Ttl},
};

/// The validity of one lock. Its owner must read each `now` while it has exclusive access to this value.
/// Otherwise one thread could see the lock as expired just before another makes it valid again.
#[derive(Debug)]
pub(crate) struct Validity {
    /// The time on the local clock at which the lock expires, unless it is extended.
    until: Instant,
    /// Whether the lock has been released, given up or found to be lost. This flag is never cleared.
    has_ended: bool,
    /// The start of the latest successful round.
    confirmed_at: Instant,
    /// Whether `until` is the end of the maximum hold.
    ends_at_max_hold: bool,
}

impl Validity {
    /// Starts the validity of a new lock, which lasts no longer than `max_hold_end`.
    pub(crate) fn new(won: Won, max_hold_end: Option<Instant>) -> Self {
        let term = won.term();
        let until = max_hold_end.map_or(term.valid_until(), |end| end.min(term.valid_until()));
        Self {
            until,
            has_ended: false,
            confirmed_at: term.start(),
            ends_at_max_hold: max_hold_end == Some(until),
        }
    }

    /// Returns how long the lock remains valid, or `None` if it has expired or ended.
    pub(crate) fn remaining(&self, now: Instant) -> Option<Duration> {
        (!self.has_ended && now < self.until).then(|| self.until - now)
    }

    /// Returns the TTL that an extension by `ttl` must send at `start`. `longest` is the lock's longest TTL.
    ///
    /// The TTL also covers the remaining validity. Some nodes may have lost the keys and had them restored
    /// since the last extension, so the whole validity must be backed by the keys that this round confirms.
    pub(crate) fn ttl_to_send(&self, ttl: Ttl, start: Instant, longest: Ttl, drift: Drift) -> Ttl {
        ttl.max(drift.ttl_for(self.until.saturating_duration_since(start), longest))
    }

    /// Adds the term that an extension has won. Returns `false`, and changes nothing, if the lock has already
    /// expired or ended.
    pub(crate) fn extend(&mut self, won: Won, max_hold_end: Option<Instant>, now: Instant) -> bool {
        let is_valid = self.remaining(now).is_some();
        if is_valid {
            let next = Self::new(won, max_hold_end);
            let until = self.until.max(next.until);
            *self = Self { until, ends_at_max_hold: max_hold_end == Some(until), ..next };
        }
        is_valid
    }

    /// Makes the lock invalid for good. Returns whether it had already ended.
    pub(crate) fn end(&mut self) -> bool {
        mem::replace(&mut self.has_ended, true)
    }

    pub(crate) fn until(&self) -> Instant {
        self.until
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended
    }

    pub(crate) fn confirmed_at(&self) -> Instant {
        self.confirmed_at
    }

    pub(crate) fn ends_at_max_hold(&self) -> bool {
        self.ends_at_max_hold
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

    use super::*;
    use crate::rules::ballot::tests::{at, drift, ttl, win};

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        /// Each step pauses, may end the lock, and then wins an extension that takes some seconds.
        #[test]
        fn validity_is_backed_by_the_latest_keys_and_never_returns(
            steps in vec((0..6_u64, prop::bool::weighted(0.05), 1..20_u64, 0..3_u64), 1..20),
            max_hold in prop::option::of(1..60_u64),
        ) {
            let max_hold_end = max_hold.map(at);
            let (mut validity, mut now, mut was_valid) = (Validity::new(win(0, 10), max_hold_end), 0, true);
            for (pause, ends, seconds, took) in steps {
                let (start, before) = (now + pause, validity.until());
                now = start + took;
                if ends {
                    validity.end();
                }
                was_valid &= !ends && at(now) < before;
                let sent = validity.ttl_to_send(ttl(seconds), at(start), ttl(20), drift());
                prop_assert_eq!(validity.extend(win(start, seconds), max_hold_end, at(now)), was_valid);
                prop_assert_eq!(validity.remaining(at(now)).is_some(), was_valid);
                let until = validity.until();
                if was_valid {
                    prop_assert!(before <= until && until <= at(start) + drift().validity(sent));
                    prop_assert!(until >= max_hold_end.unwrap_or(at(999)).min(win(start, seconds).term().valid_until()));
                } else {
                    prop_assert_eq!(until, before);
                }
                prop_assert!(max_hold_end.is_none_or(|end| until <= end));
                prop_assert_eq!(validity.ends_at_max_hold(), max_hold_end == Some(until));
            }
        }
    }

    #[test]
    fn lock_has_expired_at_the_very_end_of_its_validity() {
        let mut validity = Validity::new(win(0, 10), None);
        assert!(!validity.extend(win(9, 10), None, validity.until()));
    }
}
