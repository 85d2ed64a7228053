//! Collects the replies of one round and turns them into votes.
//!
//! Not every grant is a vote. This module discards a grant that arrives after the deadline, or comes from a
//! server that has already voted. It passes the votes to a [`Tally`], which decides whether the round has
//! succeeded. `admission.rs` has already marked the replies of nodes that may not vote.

use std::{
    future::poll_fn,
    mem,
    sync::Arc,
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use crate::{
    backend::{BackendError, BackendErrorKind},
    error::{
        FailedRound,
        reply::{NodeOutcome, NodeReply, most_refusals_by_one_holder},
    },
    round::{fan_out::FanOut, node::NodeEntry, nodes::Nodes},
    rules::quorum::{Decision, FailureReason, Patience, Tally, quorum},
};

/// The replies that a round has received so far, and the tally of their votes.
#[derive(Debug)]
pub(crate) struct Votes {
    nodes: Arc<Nodes>,
    tally: Tally,
    /// The replies in the order in which they arrived.
    replies: Vec<NodeReply>,
    /// Whether the round waits for a node that has never connected, because the call cannot try again.
    waits_for_connections: bool,
    /// When the latest replies were received. Only a round with a deadline records this time.
    last_received: Option<Instant>,
    /// When the latest grant or refusal was received. Only a round with a deadline records this time.
    last_vote: Option<Instant>,
}

impl Votes {
    /// Creates the votes for a round on an existing lock. The round needs a simple majority.
    pub(crate) fn new(nodes: &Arc<Nodes>) -> Self {
        Self {
            nodes: nodes.clone(),
            tally: Tally::new(nodes.len()),
            replies: Vec::with_capacity(nodes.len()),
            waits_for_connections: false,
            last_received: None,
            last_vote: None,
        }
    }

    /// Creates the votes for a round that acquires a lock.
    ///
    /// If `fenced` is set, the round may need more votes than a simple majority. `is_last` is set if the
    /// call may make no further attempt.
    pub(crate) fn for_acquire(nodes: &Arc<Nodes>, fenced: bool, is_last: bool) -> Self {
        let needed = if fenced { nodes.fence_quorum() } else { quorum(nodes.len()) };
        let tally = Tally::with_quorum(nodes.len(), needed);
        Self { tally, waits_for_connections: is_last, ..Self::new(nodes) }
    }

    /// Collects replies until the round is [final](Tally::is_final), and returns whether a quorum granted it.
    pub(crate) async fn collect(
        &mut self,
        fan_out: &mut FanOut,
        deadline: Option<Instant>,
        patience: Patience,
    ) -> bool {
        let has_failed = matches!(patience, Patience::WillRetry | Patience::LastAttempt);
        let is_final = |votes: &Self| {
            let unresponsive = votes.unresponsive();
            votes.tally.is_final(patience, unresponsive)
                && !(has_failed && votes.may_find_holder(unresponsive))
        };
        if !is_final(self) {
            // A loop that awaited the next reply would poll all pending requests again after each reply.
            poll_fn(|cx| {
                let expects_more = ready!(self.poll_receive(fan_out, deadline, cx));
                if expects_more && !is_final(self) { Poll::Pending } else { Poll::Ready(()) }
            })
            .await;
        }
        self.tally.decision() == Decision::Succeeded
    }

    /// Counts the votes of all new replies, or returns `Pending` if there are none. In both cases, the next
    /// reply wakes the task.
    ///
    /// The result is `false` if no further vote can count, because all nodes have replied or the deadline has
    /// passed.
    pub(super) fn poll_receive(
        &mut self,
        fan_out: &mut FanOut,
        deadline: Option<Instant>,
        cx: &mut Context<'_>,
    ) -> Poll<bool> {
        let counted = self.replies.len();
        let expects_more = fan_out.poll(cx, &mut self.replies).is_pending();
        if expects_more && self.replies.len() == counted {
            return Poll::Pending;
        }
        // The clock must be read after the replies have arrived. Otherwise a pause of this process could make
        // a late grant look timely.
        self.last_received = deadline.map(|_| self.nodes.now());
        let is_late = self.last_received.zip(deadline).is_some_and(|(now, deadline)| now >= deadline);
        (counted..self.replies.len()).for_each(|reply| self.count(reply, is_late));
        Poll::Ready(expects_more && !is_late)
    }

    /// Counts the vote of the reply at this index. A grant does not count if it is late, or if its server
    /// has already voted.
    fn count(&mut self, reply: usize, is_late: bool) {
        if let NodeOutcome::Granted | NodeOutcome::Refused = self.replies[reply].outcome {
            self.last_vote = self.last_received;
        }
        if let NodeOutcome::Granted = self.replies[reply].outcome {
            let outcome = if is_late { NodeOutcome::Late } else { self.one_vote_for_each_server(reply) };
            self.replies[reply].outcome = outcome;
        }
        if !matches!(self.replies[reply].outcome, NodeOutcome::Granted) {
            self.replies[reply].fence = None;
        }
        if let Some(vote) = self.replies[reply].vote() {
            self.tally.count(vote);
        }
    }

    /// Returns whether no holder has refused on a majority so far, but one may once the responsive nodes have
    /// replied.
    fn may_find_holder(&self, unresponsive: usize) -> bool {
        let (majority, expected) = (quorum(self.nodes.len()), self.tally.missing() - unresponsive);
        let most = most_refusals_by_one_holder(&self.replies);
        (1..majority).contains(&most) && most + expected >= majority
    }

    /// Discards the replies and resets the tally, so that the round can send a second request.
    pub(super) fn reset(&mut self) {
        self.replies.clear();
        self.tally = self.tally.cleared();
    }

    pub(super) fn replies(&self) -> &[NodeReply] {
        &self.replies
    }

    pub(crate) fn tally(&self) -> &Tally {
        &self.tally
    }

    /// Returns when the latest replies were received, which for a finished round is when it was decided.
    /// Returns `None` if the round has no deadline.
    pub(crate) fn decided_at(&self) -> Option<Instant> {
        self.last_received
    }

    /// Returns when the latest grant or refusal was received, or `None` if the round has no deadline.
    pub(super) fn last_vote(&self) -> Option<Instant> {
        self.last_vote
    }

    /// Returns the positions of the nodes that refused the request.
    pub(crate) fn refused(&self) -> Vec<usize> {
        let refused = |reply: &&NodeReply| matches!(reply.outcome, NodeOutcome::Refused);
        self.replies.iter().filter(refused).map(|reply| reply.node).collect()
    }

    /// Takes the replies to report to the user, sorted by node. A node that has not replied is listed as
    /// `Pending`.
    pub(crate) fn take_replies(&mut self) -> Vec<NodeReply> {
        let mut replies = mem::take(&mut self.replies);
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
            reason: self.tally.failure_reason(),
            no_quorum_holds: self.tally.no_quorum_holds(),
            is_certain: self.tally.is_certain(),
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
            if let Some(reason) = reply.standing.no_vote.take() {
                (reply.outcome, reply.holder) = (NodeOutcome::Failed(reason), None);
            }
        }
        let is_anonymous = |it: &NodeReply| matches!(it.outcome, NodeOutcome::Refused) && it.holder.is_none();
        if failed.reason == FailureReason::Refused
            && !self.tally.has_quorum_of_voters()
            && failed.replies.iter().any(is_anonymous)
        {
            // Without a lock token, further attempts could not tell a holder from such a competitor.
            failed.reason = FailureReason::NoQuorum;
        }
        failed
    }

    /// Returns the number of nodes that have not replied and are not expected to reply soon.
    fn unresponsive(&self) -> usize {
        let is_missing = |node: &usize| self.replies.iter().all(|reply| reply.node != *node);
        // A new client does not know yet which nodes are down. Once a majority has replied, it treats a node
        // that has still not connected as unresponsive.
        let skips_unconnected = !self.waits_for_connections && self.replies.len() >= quorum(self.nodes.len());
        let seems_down =
            |node: &NodeEntry| node.is_unresponsive() || skips_unconnected && !node.has_connected();
        let is_overdue = |node: &usize| is_missing(node) && seems_down(self.nodes.get(*node));
        (0..self.nodes.len()).filter(is_overdue).count()
    }

    /// Returns `Granted` for the grant at this index, unless another node has already voted for its server.
    ///
    /// The list of nodes may contain one server twice, under different addresses. If that server had two
    /// votes, a majority of the nodes could be a minority of the servers.
    fn one_vote_for_each_server(&self, reply: usize) -> NodeOutcome {
        let Some(server) = &self.replies[reply].standing.lifetime else { return NodeOutcome::Granted };
        let has_voted = |other: &&NodeReply| {
            matches!(other.outcome, NodeOutcome::Granted)
                && other.standing.lifetime.as_ref().is_some_and(|other| other.is_same_server(server))
        };
        match self.replies[..reply].iter().find(has_voted) {
            Some(other) => {
                self.nodes.telemetry().shares_server(self.replies[reply].node, other.node);
                NodeOutcome::Failed(same_server(other))
            }
            None => NodeOutcome::Granted,
        }
    }
}

/// Returns the error for a node whose server has already voted through the node that sent `other`.
fn same_server(other: &NodeReply) -> BackendError {
    let other = other.name.as_deref().map_or_else(|| format!("node {}", other.node), ToOwned::to_owned);
    let message = format!("the same server as {other}, which has already voted; list each server only once");
    BackendError::new(BackendErrorKind::Rejected, message)
}
