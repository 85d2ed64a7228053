//! Derives a fencing token from the counters that the nodes return.
//!
//! Each node keeps a counter for each resource, and increases the counter whenever it grants the lock. If a
//! quorum of nodes returns the same number, that number is the fencing token. Otherwise the client sends a
//! *raise*: a second request that tells the nodes to increase their counters to the highest number returned.
//!
//! # Why fencing tokens are unique and ordered
//!
//! An attempt uses a number as its fencing token only if, on each node of a quorum, there was an instant at
//! which the key held the attempt's lock token *and* the counter equaled that number. Any two quorums share a
//! node. That node grants the key to one attempt at a time, and increases its counter with each grant, so two
//! attempts never get the same fencing token. For the same reason, an attempt that starts after another
//! attempt has finished gets a higher fencing token. This argument does not depend on any clock.

use std::{num::NonZeroU64, time::Duration};

use crate::{
    rules::{drift::MAX_TTL, quorum},
    validation_error::ConfigError,
};

#[cfg(test)]
mod model_tests;

/// The highest value that a fencing counter can have. The servers' Lua scripts store numbers as doubles,
/// which cannot represent every integer above this limit.
pub const MAX_FENCE: u64 = (1 << 53) - 1;

/// Returns the value to which a node sets the counters of all requested resources when it grants a lock, or
/// `None` if that value would exceed [`MAX_FENCE`].
///
/// `highest` is the highest of those counters before the grant, or 0 if none of them exists. The result is
/// always above `highest`, and is never below the number that the client proposed.
pub(crate) fn next_counter(highest: u64, proposal: u64) -> Option<NonZeroU64> {
    NonZeroU64::new((highest + 1).max(proposal)).filter(|counter| counter.get() <= MAX_FENCE)
}

/// Caps the number that a client proposes as its fencing token, so that a client with a fast clock cannot
/// push the counter far into the future. `now` is the node's wall-clock time. Both arguments are in
/// microseconds.
pub(crate) fn cap_proposal(proposal: u64, now: u64) -> u64 {
    proposal.min(now.saturating_add(MAX_AHEAD_MICROS))
}

/// What a client does after a quorum of nodes has granted a fenced lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AfterGrants {
    /// A quorum of nodes has this counter value, so the client uses the value as its fencing token.
    Done(NonZeroU64),
    /// The counters disagree, so the client must tell the nodes to raise them to this number. A
    /// [`RaiseTally`] then decides whether the number becomes the fencing token.
    Raise(NonZeroU64),
}

/// Decides whether the counters already agree on a fencing token or must be raised. `counters` has one entry
/// for each node that granted the lock. Returns `None` if fewer than `quorum` nodes granted it.
pub(crate) fn after_grants(counters: &[NonZeroU64], quorum: usize) -> Option<AfterGrants> {
    if counters.len() < quorum {
        return None;
    }
    let has_quorum =
        |number: &&NonZeroU64| counters.iter().filter(|counter| counter == number).count() >= quorum;
    match counters.iter().find(has_quorum) {
        Some(token) => Some(AfterGrants::Done(*token)),
        None => counters.iter().max().copied().map(AfterGrants::Raise),
    }
}

/// Counts the replies to a raise, which is a request that tells the nodes to increase their counters to `to`.
#[derive(Clone, Debug)]
pub(crate) struct RaiseTally {
    to: NonZeroU64,
    quorum: usize,
    /// The number of nodes that have not replied yet.
    missing: usize,
    /// The number of nodes that hold the attempt's lock token and whose counter equals `to`.
    acknowledged: usize,
    /// The number of nodes that hold the attempt's lock token but whose counter is already above `to`.
    higher: usize,
    /// The highest counter that any node has returned, or `to` if no counter was higher.
    highest: NonZeroU64,
}

/// The result of a raise, given the replies that have arrived so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RaiseDecision {
    /// The result depends on nodes that have not replied yet.
    Open,
    /// A quorum of nodes has this counter value, so the client uses the value as its fencing token.
    Done(NonZeroU64),
    /// Too many counters were already above the requested number for a quorum to agree on it. The client must
    /// send another raise with this number, which is the highest counter seen.
    Again(NonZeroU64),
    /// The attempt cannot get a fencing token, because too many nodes failed or do not hold its lock token.
    Failed,
}

impl RaiseTally {
    /// Creates an empty tally. `nodes` is the total number of nodes, because the client sends the raise even
    /// to nodes that have not granted the lock.
    pub(crate) fn new(to: NonZeroU64, nodes: usize, quorum: usize) -> Self {
        Self { to, quorum, missing: nodes, acknowledged: 0, higher: 0, highest: to }
    }

    /// Counts a node's reply. `counter` is the node's highest counter for the requested resources. It is
    /// `None` if the node does not hold the attempt's lock token, failed, or replied too late.
    pub(crate) fn count(&mut self, counter: Option<NonZeroU64>) {
        debug_assert!(self.missing > 0, "a node replied twice");
        self.missing = self.missing.saturating_sub(1);
        match counter {
            Some(counter) if counter == self.to => self.acknowledged += 1,
            Some(counter) if counter > self.to => {
                self.higher += 1;
                self.highest = self.highest.max(counter);
            }
            // A node that returns less than `to` has not stored the raised counter, so its reply counts as a
            // failure.
            Some(_) | None => {}
        }
    }

    pub(crate) fn decision(&self) -> RaiseDecision {
        if self.acknowledged >= self.quorum {
            RaiseDecision::Done(self.to)
        } else if self.acknowledged + self.higher + self.missing < self.quorum {
            RaiseDecision::Failed
        } else if self.acknowledged + self.missing >= self.quorum {
            RaiseDecision::Open
        } else {
            RaiseDecision::Again(self.highest)
        }
    }
}

/// How far a client's proposed fencing token may be ahead of a node's wall clock, in microseconds.
const MAX_AHEAD_MICROS: u64 = 1_000_000;

/// A lock manager's settings for fencing tokens.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fencing {
    /// Whether every lock gets a fencing token. If this is `false`, a lock gets one only if its call requests
    /// it.
    pub(crate) always: bool,
    /// The number of nodes that must agree on a fencing token. `None` means a majority.
    quorum: Option<usize>,
    /// How long the nodes keep a counter after its last change. `None` means forever.
    pub(crate) counter_ttl: Option<Duration>,
}

impl Fencing {
    pub(crate) fn set_quorum(&mut self, nodes: usize) {
        self.quorum = Some(nodes);
    }

    /// Returns how many nodes must agree on a fencing token when the manager has `nodes` nodes.
    pub(crate) fn quorum(&self, nodes: usize) -> usize {
        self.quorum.unwrap_or_else(|| quorum::quorum(nodes))
    }

    /// Checks that the quorum is between a majority and all of the nodes, and that the counter TTL is in
    /// range.
    pub(crate) fn check(&self, nodes: usize) -> Result<(), ConfigError> {
        let (quorum, least) = (self.quorum(nodes), quorum::quorum(nodes));
        if !(least..=nodes).contains(&quorum) {
            return Err(ConfigError::InvalidFenceQuorum { quorum, least, nodes });
        }
        match self.counter_ttl {
            Some(ttl) if !(MIN_COUNTER_TTL..=MAX_TTL).contains(&ttl) => {
                Err(ConfigError::InvalidFenceCounterTtl { ttl, min: MIN_COUNTER_TTL, max: MAX_TTL })
            }
            _ => Ok(()),
        }
    }
}

impl Default for Fencing {
    fn default() -> Self {
        Self { always: false, quorum: None, counter_ttl: Some(DEFAULT_COUNTER_TTL) }
    }
}

const DEFAULT_COUNTER_TTL: Duration = Duration::from_hours(24);
/// The shortest counter TTL that a user may set. After a counter expires, fencing tokens stay in order only
/// if every wall clock is wrong by less than half of the counter TTL. Clocks that NTP synchronizes are well
/// within that limit.
const MIN_COUNTER_TTL: Duration = Duration::from_mins(1);

#[cfg(test)]
mod tests {
    use super::*;

    fn number(number: u64) -> NonZeroU64 {
        NonZeroU64::new(number).unwrap()
    }

    fn numbers(counters: &[u64]) -> Vec<NonZeroU64> {
        counters.iter().copied().map(number).collect()
    }

    #[test]
    fn counter_is_incremented_or_jumps_to_the_client_clock_if_that_is_higher() {
        assert_eq!(next_counter(0, 0), Some(number(1)));
        assert_eq!(next_counter(7, 0), Some(number(8)));
        assert_eq!(next_counter(7, 7), Some(number(8)));
        assert_eq!(next_counter(7, 8), Some(number(8)));
        assert_eq!(next_counter(7, 100), Some(number(100)));
        assert_eq!(next_counter(MAX_FENCE - 1, 0), Some(number(MAX_FENCE)));
        assert_eq!(next_counter(MAX_FENCE, 0), None);
        assert_eq!(next_counter(0, MAX_FENCE + 1), None);
    }

    #[test]
    fn token_from_the_client_clock_is_capped_one_second_ahead_of_the_node_clock() {
        assert_eq!(cap_proposal(5, 10), 5);
        assert_eq!(cap_proposal(1_000_010, 10), 1_000_010);
        assert_eq!(cap_proposal(1_000_011, 10), 1_000_010);
        assert_eq!(cap_proposal(u64::MAX, u64::MAX), u64::MAX);
    }

    #[test]
    fn counters_are_raised_to_the_highest_unless_a_quorum_agrees() {
        let after = |counters: &[u64], quorum| after_grants(&numbers(counters), quorum);
        let done = |token| Some(AfterGrants::Done(number(token)));
        let raise = |to| Some(AfterGrants::Raise(number(to)));
        assert_eq!(after(&[5, 5], 2), done(5));
        assert_eq!(after(&[9, 5, 5], 2), done(5));
        assert_eq!(after(&[5, 9], 2), raise(9));
        assert_eq!(after(&[5, 9, 7], 2), raise(9));
        assert_eq!(after(&[5], 2), None);
        assert_eq!(after(&[], 1), None);
        assert_eq!(after(&[5], 1), done(5));
        assert_eq!(after(&[5, 5, 6], 3), raise(6));
    }

    /// Calls `check` for every possible sequence of replies to a raise to 5, and for every valid quorum size.
    /// Each node fails or returns a counter from 4 to 7. `check` receives the sequence and the tallies, where
    /// the tally at index `i` has counted the first `i` replies.
    fn for_each_reply_sequence(nodes: usize, mut check: impl FnMut(&[Option<u64>], &[RaiseTally])) {
        let replies = [None, Some(4), Some(5), Some(6), Some(7)];
        for quorum in nodes / 2 + 1..=nodes {
            for mut code in 0..replies.len().pow(nodes as u32) {
                let mut sequence = Vec::new();
                let mut tallies = vec![RaiseTally::new(number(5), nodes, quorum)];
                for _ in 0..nodes {
                    sequence.push(replies[code % replies.len()]);
                    code /= replies.len();
                    let mut next = tallies.last().unwrap().clone();
                    next.count(sequence.last().unwrap().map(number));
                    tallies.push(next);
                }
                check(&sequence, &tallies);
            }
        }
    }

    /// The test also checks that every other result is reported as early as possible.
    #[test]
    fn raising_the_counters_succeeds_once_a_quorum_returns_exactly_the_requested_number() {
        for nodes in 1..=5 {
            for_each_reply_sequence(nodes, |sequence, tallies| {
                for (replied, tally) in tallies.iter().enumerate() {
                    let (so_far, missing) = (&sequence[..replied], nodes - replied);
                    let exact = so_far.iter().filter(|reply| **reply == Some(5)).count();
                    let higher = so_far.iter().filter(|reply| **reply > Some(5)).count();
                    let expected = if exact >= tally.quorum {
                        RaiseDecision::Done(number(5))
                    } else if exact + missing >= tally.quorum {
                        RaiseDecision::Open
                    } else if exact + higher + missing >= tally.quorum {
                        RaiseDecision::Again(number(so_far.iter().flatten().copied().max().unwrap()))
                    } else {
                        RaiseDecision::Failed
                    };
                    assert_eq!(tally.decision(), expected, "{sequence:?} after {replied}");
                }
                let last = tallies.last().unwrap();
                assert_ne!(last.decision(), RaiseDecision::Open, "{sequence:?} is never decided");
            });
        }
    }

    #[test]
    fn later_replies_do_not_change_the_final_result_of_raising_the_counters() {
        for_each_reply_sequence(4, |sequence, tallies| {
            for pair in tallies.windows(2) {
                let before = pair[0].decision();
                if matches!(before, RaiseDecision::Done(_) | RaiseDecision::Failed) {
                    assert_eq!(pair[1].decision(), before, "{sequence:?}");
                }
            }
        });
    }

    #[test]
    fn next_attempt_to_raise_the_counters_uses_a_higher_number() {
        for_each_reply_sequence(4, |sequence, tallies| {
            for tally in tallies {
                if let RaiseDecision::Again(next) = tally.decision() {
                    assert!(next > tally.to, "{sequence:?}");
                }
            }
        });
    }

    #[test]
    fn fence_quorum_must_be_between_a_majority_and_all_nodes() {
        for (nodes, valid) in [(1, vec![1]), (2, vec![2]), (3, vec![2, 3]), (5, vec![3, 4, 5])] {
            for quorum in 0..=nodes + 1 {
                let mut fencing = Fencing::default();
                fencing.set_quorum(quorum);
                assert_eq!(fencing.check(nodes).is_ok(), valid.contains(&quorum), "{quorum} of {nodes}");
                assert_eq!(fencing.quorum(nodes), quorum);
            }
            assert_eq!(Fencing::default().quorum(nodes), valid[0]);
        }
    }

    #[test]
    fn counter_ttl_must_be_between_one_minute_and_max_ttl() {
        let check = |counter_ttl| Fencing { counter_ttl, ..Fencing::default() }.check(3).is_ok();
        assert!(check(None) && check(Some(MIN_COUNTER_TTL)) && check(Some(MAX_TTL)));
        let tick = Duration::from_nanos(1);
        assert!(!check(Some(MIN_COUNTER_TTL - tick)) && !check(Some(MAX_TTL + tick)));
    }
}
