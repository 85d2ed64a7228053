//! Collects the replies of one round, decides how long to wait for them, and reports the result.
//!
//! A [`Ballot`] decides which replies are votes. This module only hands it the replies and the time.

use std::{
    future::poll_fn,
    sync::Arc,
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use crate::{
    error::FailedRound,
    round::{fan_out::FanOut, node::NodeEntry, nodes::Nodes},
    rules::{
        ballot::{Ballot, Term},
        quorum::{Decision, FailureReason, Patience, Tally, quorum},
        reply::{NodeOutcome, NodeReply, most_refusals_by_one_holder},
    },
};

/// A round's ballot, and the state of the wait for its replies.
#[derive(Debug)]
pub(crate) struct Votes {
    nodes: Arc<Nodes>,
    pub(super) ballot: Ballot,
    /// Whether the round waits for a node that has never connected, because the call cannot try again.
    waits_for_connections: bool,
    /// When the latest grant or refusal was received. Only a round with a deadline records this time.
    last_vote: Option<Instant>,
}

impl Votes {
    /// Creates the votes for a round on an existing lock. The round needs a simple majority.
    pub(crate) fn new(nodes: &Arc<Nodes>, term: Option<Term>) -> Self {
        Self::with(nodes, Ballot::new(Tally::new(nodes.len()), term), false)
    }

    /// Creates the votes for a round that acquires a lock.
    ///
    /// If `fenced` is set, the round may need more votes than a simple majority. `is_last` is set if the
    /// call may make no further attempt.
    pub(crate) fn for_acquire(nodes: &Arc<Nodes>, term: Term, fenced: bool, is_last: bool) -> Self {
        let needed = if fenced { nodes.fence_quorum() } else { quorum(nodes.len()) };
        Self::with(nodes, Ballot::new(Tally::with_quorum(nodes.len(), needed), Some(term)), is_last)
    }

    fn with(nodes: &Arc<Nodes>, ballot: Ballot, waits_for_connections: bool) -> Self {
        Self { nodes: nodes.clone(), ballot, waits_for_connections, last_vote: None }
    }

    /// Collects replies until the round is [final](Tally::is_final), and returns whether a quorum granted it.
    pub(crate) async fn collect(&mut self, fan_out: &mut FanOut, patience: Patience) -> bool {
        let has_failed = matches!(patience, Patience::WillRetry | Patience::LastAttempt);
        let is_final = |votes: &Self| {
            let unresponsive = votes.unresponsive();
            votes.tally().is_final(patience, unresponsive)
                && !(has_failed && votes.may_find_holder(unresponsive))
        };
        if !is_final(self) {
            // A loop that awaited the next reply would poll all pending requests again after each reply.
            poll_fn(|cx| {
                let expects_more = ready!(self.poll_receive(fan_out, cx));
                if expects_more && !is_final(self) { Poll::Pending } else { Poll::Ready(()) }
            })
            .await;
        }
        self.tally().decision() == Decision::Succeeded
    }

    /// Counts the votes of all new replies, or returns `Pending` if there are none. In both cases, the next
    /// reply wakes the task.
    ///
    /// The result is `false` if no further vote can count, because all nodes have replied or the deadline has
    /// passed.
    pub(super) fn poll_receive(&mut self, fan_out: &mut FanOut, cx: &mut Context<'_>) -> Poll<bool> {
        let counted = self.replies().len();
        let expects_more = fan_out.poll(cx, |new| self.ballot.receive(new)).is_pending();
        if expects_more && self.replies().len() == counted {
            return Poll::Pending;
        }
        // The clock must be read after the replies have arrived. Otherwise a pause of this process could make
        // a late grant look timely.
        let now = self.ballot.deadline().map(|_| self.nodes.now());
        let is_answer = |reply: &NodeReply| match reply.outcome {
            NodeOutcome::Granted => matches!(reply.standing.verdict, Some(Ok(()))),
            _ => matches!(reply.outcome, NodeOutcome::Refused),
        };
        if self.replies()[counted..].iter().any(is_answer) {
            self.last_vote = now;
        }
        for (node, other) in self.ballot.count(now) {
            self.nodes.telemetry().shares_server(node, other);
        }
        Poll::Ready(expects_more && !self.ballot.is_closed())
    }

    /// Returns whether no holder has refused on a majority so far, but one may once the responsive nodes have
    /// replied.
    fn may_find_holder(&self, unresponsive: usize) -> bool {
        let (majority, expected) = (quorum(self.nodes.len()), self.tally().missing() - unresponsive);
        let most = most_refusals_by_one_holder(self.replies());
        (1..majority).contains(&most) && most + expected >= majority
    }

    pub(super) fn replies(&self) -> &[NodeReply] {
        self.ballot.replies()
    }

    pub(crate) fn tally(&self) -> &Tally {
        self.ballot.tally()
    }

    /// Returns when the latest grant or refusal was received, or `None` if the round has no deadline.
    pub(super) fn last_vote(&self) -> Option<Instant> {
        self.last_vote
    }

    /// Returns the positions of the nodes that refused the request.
    pub(crate) fn refused(&self) -> Vec<usize> {
        let refused = |reply: &&NodeReply| matches!(reply.outcome, NodeOutcome::Refused);
        self.replies().iter().filter(refused).map(|reply| reply.node).collect()
    }

    /// Takes the replies to report to the user, sorted by node. A node that has not replied is listed as
    /// `Pending`.
    pub(crate) fn take_replies(&mut self) -> Vec<NodeReply> {
        let mut replies = self.ballot.take_replies();
        for node in 0..self.nodes.len() {
            if replies.iter().all(|reply| reply.node != node) {
                replies.push(self.nodes.get(node).reply(NodeOutcome::Pending));
            }
        }
        replies.sort_unstable_by_key(|reply| reply.node);
        replies
    }

    /// Takes the replies, and builds the report of why the round failed.
    pub(crate) fn take_failure(&mut self) -> FailedRound {
        FailedRound {
            reason: self.tally().failure_reason(),
            no_quorum_holds: self.tally().no_quorum_holds(),
            is_certain: self.tally().is_certain(),
            was_abandoned: false,
            was_polled_late: false,
            was_blocked_by_own_keys: false,
            round_trip: Duration::ZERO,
            attempts: 1,
            replies: self.take_replies(),
        }
    }

    /// Takes the replies, and builds the report of why an attempt to acquire a lock failed.
    pub(super) fn take_failed_attempt(&mut self) -> FailedRound {
        let mut failed = self.take_failure();
        for reply in &mut failed.replies {
            // The keys on a node that may not vote can belong to a competitor's hopeless attempt, so they do
            // not show a holder.
            if let Some(Err(reason)) = reply.standing.verdict.take() {
                (reply.outcome, reply.holder) = (NodeOutcome::Failed(reason), None);
            }
        }
        let is_anonymous = |it: &NodeReply| matches!(it.outcome, NodeOutcome::Refused) && it.holder.is_none();
        if failed.reason == FailureReason::Refused
            && !self.tally().has_quorum_of_voters()
            && failed.replies.iter().any(is_anonymous)
        {
            // Without a lock token, further attempts could not tell a holder from such a competitor.
            failed.reason = FailureReason::NoQuorum;
        }
        failed
    }

    /// Returns the number of nodes that have not replied and are not expected to reply soon.
    fn unresponsive(&self) -> usize {
        let is_missing = |node: &usize| self.replies().iter().all(|reply| reply.node != *node);
        // A new client does not know yet which nodes are down. Once a majority has replied, it treats a node
        // that has still not connected as unresponsive.
        let skips_unconnected =
            !self.waits_for_connections && self.replies().len() >= quorum(self.nodes.len());
        let seems_down =
            |node: &NodeEntry| node.is_unresponsive() || skips_unconnected && !node.has_connected();
        let is_overdue = |node: &usize| is_missing(node) && seems_down(self.nodes.get(*node));
        (0..self.nodes.len()).filter(is_overdue).count()
    }
}
