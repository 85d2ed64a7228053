//! Tracks which of the extensions in flight count towards the limit that `pace.rs` sets.
//!
//! An ordinary extension counts until it completes. An extension that waits longer counts only until its node
//! timeout has passed. Even on a shard that never replies, it therefore delays other locks at most as long as
//! an ordinary extension that times out.

use std::{collections::BTreeSet, time::Instant};

/// The extensions that count towards the limit, ordered by when they stop counting.
#[derive(Debug, Default)]
pub(super) struct Load(BTreeSet<Slot>);

impl Load {
    pub(super) fn insert(&mut self, slot: Slot) {
        self.0.insert(slot);
    }

    pub(super) fn remove(&mut self, slot: Slot) {
        self.0.remove(&slot);
    }

    /// Forgets the extensions that no longer count at `now`, and returns how many remain.
    pub(super) fn count(&mut self, now: Instant) -> usize {
        while self.next_change().is_some_and(|time| time <= now) {
            self.0.pop_first();
        }
        self.0.len()
    }

    /// Returns the next time at which an extension stops counting although it is still in flight.
    pub(super) fn next_change(&self) -> Option<Instant> {
        match self.0.first()?.until {
            Until::Time(time) => Some(time),
            Until::Completed => None,
        }
    }
}

/// One extension's place in the [`Load`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Slot {
    pub(super) until: Until,
    /// The ID of the lock that is being extended.
    pub(super) id: u64,
}

/// When an extension stops counting: at the given time, or only when it has completed. `Load` relies on every
/// `Time` sorting before `Completed`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Until {
    Time(Instant),
    Completed,
}
