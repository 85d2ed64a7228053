//! The record of one run: every call, and who held which lock when. All times count from the run's start.

use std::{ops::Range, time::Duration};

use redlock_core::{Error, Resources};

use super::{Condition, workload::Wanted};

/// What the clients did during one run.
#[derive(Clone, Debug)]
pub(super) struct History {
    pub(super) condition: Condition,
    pub(super) calls: Vec<Call>,
    /// The locks in the order in which they were acquired.
    pub(super) holds: Vec<Hold>,
    /// The times at which a holder's keys were on fewer than a majority of the servers, not counting servers
    /// that had failed.
    pub(super) hidden_holds: Vec<Range<Duration>>,
    /// The servers that are hung or down at the moment.
    pub(super) failed_servers: Vec<usize>,
}

/// One call that tried to acquire a lock.
#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) wanted: Wanted,
    pub(super) time: Range<Duration>,
    pub(super) attempts: u32,
    pub(super) error: Option<Error>,
}

/// One lock, from the return of the call that acquired it until the start of its unlock.
#[derive(Clone, Debug)]
pub(super) struct Hold {
    pub(super) names: Resources,
    /// The lock token, or `None` for a reader.
    pub(super) token: Option<String>,
    pub(super) time: Range<Duration>,
}

impl History {
    pub(super) fn new(condition: Condition) -> Self {
        Self { condition, calls: vec![], holds: vec![], hidden_holds: vec![], failed_servers: vec![] }
    }

    /// Returns the number of jobs that ended within `time`.
    pub(super) fn jobs_done(&self, time: Range<Duration>) -> usize {
        self.holds.iter().filter(|hold| time.contains(&hold.time.end)).count()
    }

    /// Returns whether the lock, or each permit, was held at some moment within `time`.
    pub(super) fn was_held(&self, wanted: &Wanted, time: &Range<Duration>) -> bool {
        wanted.is_blocked(|name| self.holds_within(time).any(|hold| hold.covers(name)))
    }

    /// Returns for how much of `time` other locks kept a call from getting what it wanted.
    pub(super) fn time_blocked(&self, wanted: &Wanted, time: &Range<Duration>) -> Duration {
        let conflicts = |hold: &&Hold| !wanted.shared || hold.token.is_some();
        let holds: Vec<_> = self.holds_within(time).filter(conflicts).collect();
        let mut changes: Vec<_> = holds.iter().flat_map(|hold| [hold.time.start, hold.time.end]).collect();
        changes.retain(|change| time.contains(change));
        changes.extend([time.start, time.end]);
        changes.sort_unstable();
        let is_held = |name: &str, at| holds.iter().any(|hold| hold.covers(name) && hold.time.contains(at));
        let blocked = changes.windows(2).filter(|span| wanted.is_blocked(|name| is_held(name, &span[0])));
        blocked.map(|span| span[1] - span[0]).sum()
    }

    fn holds_within(&self, time: &Range<Duration>) -> impl Iterator<Item = &Hold> {
        self.holds.iter().filter(|hold| overlap(&hold.time, time))
    }
}

impl Hold {
    fn covers(&self, name: &str) -> bool {
        self.names.iter().any(|held| held == name)
    }
}

impl Wanted {
    /// Returns whether the call is blocked if the names for which `is_held` returns `true` are held.
    fn is_blocked(&self, is_held: impl FnMut(&str) -> bool) -> bool {
        if self.any { self.names.iter().all(is_held) } else { self.names.iter().any(is_held) }
    }
}

/// Returns whether two spans of time have a moment in common.
pub(super) fn overlap(one: &Range<Duration>, other: &Range<Duration>) -> bool {
    one.start <= other.end && other.start <= one.end
}
