//! Decides which replies are votes, and whether a round has won.
//!
//! [`Ballot::count`] is the only code that turns a grant into a vote, and [`Ballot::won`] is the only code
//! that creates a [`Won`]. A lock cannot be created or extended without that proof.

use std::{
    mem,
    time::{Duration, Instant},
};

use crate::{
    backend::{BackendError, BackendErrorKind},
    rules::{
        drift::{Drift, Ttl},
        quorum::{Decision, Tally, Vote},
        reply::{NodeOutcome, NodeReply},
    },
};

/// The validity that a round asks for. Once it has been computed, it can only be shortened.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Term {
    start: Instant,
    valid_until: Instant,
}

impl Term {
    /// Computes the validity of keys with this `ttl`. `start` must precede the round's first request.
    pub(crate) fn new(start: Instant, ttl: Ttl, drift: Drift) -> Self {
        Self { start, valid_until: start + drift.validity(ttl) }
    }

    /// Shortens the term to `limit`, if there is one.
    pub(crate) fn at_most(self, limit: Option<Duration>) -> Self {
        let length = self.valid_until - self.start;
        Self { valid_until: self.start + limit.map_or(length, |limit| limit.min(length)), ..self }
    }

    pub(crate) fn start(self) -> Instant {
        self.start
    }

    pub(crate) fn valid_until(self) -> Instant {
        self.valid_until
    }
}

/// Proves that a quorum of distinct, admitted servers has granted a term before its end.
///
/// It does not prove that the term began before the request was sent. The code that creates the [`Term`] must
/// ensure that.
#[derive(Debug)]
pub(crate) struct Won(Term);

impl Won {
    pub(crate) fn term(&self) -> Term {
        self.0
    }
}

/// The replies of one round, and their votes.
#[derive(Debug)]
pub(crate) struct Ballot {
    tally: Tally,
    /// The replies in the order of their arrival. The first `counted` of them are in the tally.
    replies: Vec<NodeReply>,
    counted: usize,
    /// What the round can win. A release or a failed attempt can win nothing.
    term: Option<Term>,
    /// The time from which a grant is late.
    deadline: Option<Instant>,
    /// When the latest replies were counted, if the round has a deadline.
    counted_at: Option<Instant>,
}

impl Ballot {
    /// Creates an empty ballot whose deadline is the end of `term`.
    pub(crate) fn new(tally: Tally, term: Option<Term>) -> Self {
        let (replies, deadline) = (Vec::with_capacity(tally.missing()), term.map(Term::valid_until));
        Self { tally, replies, counted: 0, term, deadline, counted_at: None }
    }

    /// Makes sure that the deadline is no later than `deadline`, and returns the result.
    pub(crate) fn close_by(&mut self, deadline: Instant) -> Instant {
        *self.deadline.insert(self.deadline.map_or(deadline, |own| own.min(deadline)))
    }

    /// Gives up the term, because the round's keys are being released. Grants still count until `deadline`,
    /// but only to explain the failure.
    pub(crate) fn concede(&mut self, deadline: Instant) {
        (self.term, self.deadline) = (None, Some(deadline));
    }

    /// Discards the replies and their votes, so that the round can send a second request.
    pub(crate) fn reset(&mut self) {
        self.replies.clear();
        (self.tally, self.counted) = (self.tally.cleared(), 0);
    }

    /// Takes new `replies`, without counting them yet. A node's second reply is ignored.
    pub(crate) fn receive(&mut self, replies: &mut Vec<NodeReply>) {
        for reply in replies.drain(..) {
            if self.replies.iter().all(|earlier| earlier.node != reply.node) {
                self.replies.push(reply);
            }
        }
    }

    /// Counts the new replies. If the round has a deadline, `now` must have been read after they arrived.
    ///
    /// Returns each node whose server had already voted, together with the node through which it did.
    pub(crate) fn count(&mut self, now: Option<Instant>) -> Vec<(usize, usize)> {
        self.counted_at = now;
        let (is_late, mut duplicates) = (self.is_closed(), Vec::new());
        while let (earlier, [reply, ..]) = self.replies.split_at_mut(self.counted) {
            if let NodeOutcome::Granted = reply.outcome {
                reply.outcome = match &reply.standing.verdict {
                    None => failed("the grant has not been checked".to_owned()),
                    Some(Err(reason)) => NodeOutcome::Failed(reason.clone()),
                    Some(Ok(())) if is_late => NodeOutcome::Late,
                    // The list of nodes may contain one server twice, under different addresses. If that
                    // server had two votes, a majority of the nodes could be a minority of the servers.
                    Some(Ok(())) if let Some(other) = earlier.iter().find(|it| it.has_voted_for(reply)) => {
                        duplicates.push((reply.node, other.node));
                        same_server(other)
                    }
                    Some(Ok(())) => NodeOutcome::Granted,
                };
            }
            // Only a vote's counter may decide a fencing token.
            reply.fence = reply.fence.filter(|_| matches!(reply.outcome, NodeOutcome::Granted));
            if let Some(vote) = reply.vote() {
                self.tally.count(vote);
            }
            self.counted += 1;
        }
        duplicates
    }

    /// Returns the proof of the round's success, if it has a term and a quorum.
    pub(crate) fn won(&self) -> Option<Won> {
        self.term.filter(|_| self.tally.decision() == Decision::Succeeded).map(Won)
    }

    /// Returns whether the latest replies were counted after the deadline, or at an unknown time.
    pub(crate) fn is_closed(&self) -> bool {
        self.deadline.is_some_and(|deadline| self.counted_at.is_none_or(|now| now >= deadline))
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    pub(crate) fn counted_at(&self) -> Option<Instant> {
        self.counted_at
    }

    pub(crate) fn tally(&self) -> &Tally {
        &self.tally
    }

    pub(crate) fn replies(&self) -> &[NodeReply] {
        &self.replies
    }

    /// Takes the replies of a round that has ended.
    pub(crate) fn take_replies(&mut self) -> Vec<NodeReply> {
        mem::take(&mut self.replies)
    }
}

impl NodeReply {
    /// Returns why the node may not vote, if it has granted or refused a new lock.
    ///
    /// Such a node's refusal does not show a holder, because the keys can belong to a competitor's failing
    /// attempt. A refused extension is different: it shows that the keys are gone, whatever the verdict.
    pub(crate) fn no_vote(&self) -> Option<&BackendError> {
        self.standing.verdict.as_ref()?.as_ref().err().filter(|_| !self.standing.needed_own_keys)
    }

    /// Returns whether the node refused this request, but may vote on a new lock.
    pub(crate) fn accepts_new_keys(&self) -> bool {
        matches!((&self.outcome, &self.standing.verdict), (NodeOutcome::Refused, Some(Ok(()))))
    }

    /// Returns whether this counted reply is a vote from the server that has sent `other`.
    fn has_voted_for(&self, other: &Self) -> bool {
        let servers = self.standing.lifetime.as_ref().zip(other.standing.lifetime.as_ref());
        matches!(self.outcome, NodeOutcome::Granted) && servers.is_some_and(|(a, b)| a.is_same_server(b))
    }

    /// Returns the vote that this reply counts as, or `None` if the node has neither replied nor failed yet.
    fn vote(&self) -> Option<Vote> {
        match self.no_vote() {
            Some(reason) if reason.kind() == BackendErrorKind::Rejected => Some(Vote::Rejected),
            Some(_) => Some(Vote::Guarded),
            None => self.outcome.vote(),
        }
    }
}

impl NodeOutcome {
    /// Returns the vote that this outcome counts as, or `None` if the node has neither replied nor failed
    /// yet.
    pub(crate) fn vote(&self) -> Option<Vote> {
        match self {
            Self::Granted | Self::Removed => Some(Vote::Yes),
            Self::Refused | Self::NotHeld => Some(Vote::No),
            Self::Failed(error) if error.kind() == BackendErrorKind::Rejected => Some(Vote::Rejected),
            Self::Failed(_) | Self::Late => Some(Vote::Failed),
            Self::Pending => None,
        }
    }
}

/// Returns the outcome for a node whose server has already voted through the node that sent `other`.
fn same_server(other: &NodeReply) -> NodeOutcome {
    let other = other.name.as_deref().map_or_else(|| format!("node {}", other.node), ToOwned::to_owned);
    failed(format!("the same server as {other}, which has already voted; list each server only once"))
}

fn failed(message: String) -> NodeOutcome {
    NodeOutcome::Failed(BackendError::new(BackendErrorKind::Rejected, message))
}

#[cfg(test)]
pub(super) mod tests;
