//! Decides where a held lock's keys may be written again.
//!
//! A key on one more node gives the holder a new quorum, so a write at the wrong time can hide a second
//! holder. The request that restores keys therefore needs a [`Restorable`], which only this module creates:
//! for the refusals of an extension or a takeover, for an extension's stragglers, and for spreading.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    backend::{Answer, inspect::KeyState},
    rules::{
        ballot::{Ballot, Won},
        drift::{Drift, Ttl},
        quorum::quorum,
        reply::{NodeOutcome, NodeReply},
    },
};

/// Proves that the rules allow a held lock's keys to be written to these nodes.
#[derive(Clone, Debug)]
pub(crate) struct Restorable(Vec<usize>);

impl Restorable {
    /// Returns the nodes that have refused an extension or a takeover, and may get its keys.
    /// `may_have_had_keys` says whether an earlier request may have written the keys to a node.
    ///
    /// After a success, every node that refused gets the keys, for example because it lost its data. After a
    /// failure that does not prove a loss, only nodes that never had the keys get them, because the next
    /// extension may need their votes. Keys that have vanished are not restored then, because another client
    /// may have held the lock in the meantime. Nor are keys written to a node that may not vote on a new
    /// lock, because it may have forgotten its vote for another client.
    pub(crate) fn after_round(ballot: &Ballot, may_have_had_keys: impl Fn(usize) -> bool) -> Option<Self> {
        let may_restore = |reply: &&NodeReply| {
            matches!(reply.outcome, NodeOutcome::Refused)
                && !ballot.is_closed()
                && !ballot.tally().no_quorum_holds()
                && (ballot.won().is_some() || reply.accepts_new_keys() && !may_have_had_keys(reply.node))
        };
        Self::unless_empty(ballot.replies().iter().filter(may_restore).map(|reply| reply.node).collect())
    }

    fn unless_empty(nodes: Vec<usize>) -> Option<Self> {
        (!nodes.is_empty()).then_some(Self(nodes))
    }

    /// Returns the positions of the nodes.
    pub(crate) fn nodes(&self) -> &[usize] {
        &self.0
    }
}

/// Judges the replies that arrive after an extension has succeeded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stragglers(());

impl Stragglers {
    pub(crate) fn of(_: &Won) -> Self {
        Self(())
    }

    /// Returns the node that has sent `reply`, if it has refused the extension.
    pub(crate) fn restorable(self, reply: &NodeReply) -> Option<Restorable> {
        matches!(reply.outcome, NodeOutcome::Refused).then(|| Restorable(vec![reply.node]))
    }
}

/// The period in which a new lock may be spread.
///
/// A restarted server may have forgotten its vote for a competitor whose attempt is still running. That
/// attempt must end before the holder's first keys expire, or both clients could count the same server. The
/// period ignores extensions, because a failed extension leaves some of those keys unchanged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SpreadingPeriod {
    /// The end of the validity of the keys with which the lock was acquired.
    keys_last_until: Instant,
    margin: Duration,
}

impl SpreadingPeriod {
    /// Returns the period for a lock that has been `won` with keys of this `ttl`.
    pub(crate) fn new(won: &Won, ttl: Ttl, drift: Drift) -> Self {
        Self {
            keys_last_until: won.term().start() + drift.validity(ttl),
            margin: MIN_MARGIN.max(ttl.get() / 2),
        }
    }

    pub(crate) fn contains(self, now: Instant) -> bool {
        self.keys_last_until.saturating_duration_since(now) >= self.margin
    }
}

/// The reads with which one try of spreading confirms that the lock still has its quorum.
///
/// A lock that has lost its majority must not regain it. Otherwise its holder would never learn that another
/// client may have held the lock in the meantime.
#[derive(Debug)]
pub(crate) struct Confirmation {
    needed: usize,
    /// The ID of each server that has shown the lock's keys, if that server has an ID.
    servers: Vec<Option<Arc<str>>>,
}

impl Confirmation {
    pub(crate) fn new(node_count: usize) -> Self {
        Self { needed: quorum(node_count), servers: Vec::new() }
    }

    /// Counts a node's `keys` if all of them show the holder's `token`, and its server has not been counted
    /// under another address. Each node must be read only once.
    pub(crate) fn count(&mut self, keys: &Answer<Vec<KeyState>>, token: &str) {
        let is_ours = |key: &KeyState| matches!(key, KeyState::Held { holder, .. } if holder == token);
        let id = keys.server.as_ref().and_then(|server| server.id.clone());
        if keys.reply.iter().all(is_ours) && (id.is_none() || !self.servers.contains(&id)) {
            self.servers.push(id);
        }
    }

    pub(crate) fn has_quorum(&self) -> bool {
        self.servers.len() >= self.needed
    }

    /// Returns the nodes that are `missing` the keys, if a quorum has confirmed the lock and `now` is within
    /// its `period`.
    pub(crate) fn restorable(
        self,
        missing: Vec<usize>,
        period: SpreadingPeriod,
        now: Instant,
    ) -> Option<Restorable> {
        Restorable::unless_empty(missing).filter(|_| self.has_quorum() && period.contains(now))
    }
}

/// The least validity that must be left for a write. It covers both clients' default timeouts of 250 ms.
const MIN_MARGIN: Duration = Duration::from_millis(500);
