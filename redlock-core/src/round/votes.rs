//! The votes of one round: this collects the replies, and [`Tally`] decides.

use std::{mem, sync::Arc, time::Instant};

use crate::{
    backend::{BackendError, BackendErrorKind},
    error::{
        LostRound,
        reply::{NodeOutcome, NodeReply},
    },
    round::{fan_out::FanOut, node::Node, nodes::Nodes},
    rules::quorum::{Decision, Patience, Tally, quorum},
};

/// The votes of a round, and their replies.
#[derive(Debug)]
pub(crate) struct Votes {
    nodes: Arc<Nodes>,
    tally: Tally,
    /// In the order in which they came.
    replies: Vec<NodeReply>,
    /// Whether a node has to be [admitted](Nodes::admission) to vote.
    admits: bool,
    /// The clock at the last replies, if there is a deadline.
    read: Option<Instant>,
    /// The clock at the last grant or refusal, if there is a deadline.
    last_vote: Option<Instant>,
}

impl Votes {
    pub(crate) fn new(nodes: &Arc<Nodes>) -> Self {
        Self {
            nodes: nodes.clone(),
            tally: Tally::new(nodes.len()),
            replies: Vec::with_capacity(nodes.len()),
            admits: false,
            read: None,
            last_vote: None,
        }
    }

    /// The votes of a round that acquires: a node may have forgotten that somebody else has the lock.
    /// One that is `fenced` may need more of them.
    pub(crate) fn of_acquire(nodes: &Arc<Nodes>, fenced: bool) -> Self {
        let needed = if fenced { nodes.fence_quorum() } else { quorum(nodes.len()) };
        Self { tally: Tally::with_quorum(nodes.len(), needed), admits: true, ..Self::new(nodes) }
    }

    /// Collects replies until the round is [final](Tally::is_final), and returns whether a quorum granted it.
    ///
    /// `patience` is called again after each reply, because an attempt can become the call's last attempt while
    /// it waits.
    pub(crate) async fn collect(
        &mut self,
        fan_out: &mut FanOut,
        deadline: Option<Instant>,
        patience: impl Fn() -> Patience + Send + Sync,
    ) -> bool {
        while !self.tally.is_final(patience(), self.unresponsive()) && self.receive(fan_out, deadline).await {
        }
        self.tally.decision() == Decision::Won
    }

    /// Waits for at least one reply, and counts the votes of all replies that have arrived. Returns `false` if no
    /// further vote can count, because all nodes have replied or the deadline has passed.
    pub(super) async fn receive(&mut self, fan_out: &mut FanOut, deadline: Option<Instant>) -> bool {
        let counted = self.replies.len();
        let expects_more = fan_out.receive(&mut self.replies).await;
        // The clock must be read after the replies have arrived. Otherwise a pause of this process could make a
        // late grant look timely.
        self.read = deadline.map(|_| self.nodes.now());
        let is_late = self.read.zip(deadline).is_some_and(|(now, deadline)| now >= deadline);
        (counted..self.replies.len()).for_each(|reply| self.count(reply, is_late));
        expects_more && !is_late
    }

    /// Counts the vote of the reply at this index. A grant does not count if it is late, or if its node may not
    /// vote.
    fn count(&mut self, reply: usize, is_late: bool) {
        if let NodeOutcome::Granted | NodeOutcome::Refused = self.replies[reply].outcome {
            self.last_vote = self.read;
        }
        if let NodeOutcome::Granted = self.replies[reply].outcome {
            let outcome = if is_late { NodeOutcome::Late } else { self.vote_of_a_grant(reply) };
            if !matches!(outcome, NodeOutcome::Granted) {
                self.replies[reply].fence = None;
            }
            self.replies[reply].outcome = outcome;
        }
        if let Some(vote) = self.replies[reply].outcome.vote() {
            self.tally.count(vote);
        }
    }

    /// Forgets the replies, for another request of the same round.
    pub(super) fn begin_anew(&mut self) {
        self.replies.clear();
        self.tally = self.tally.again();
    }

    pub(super) fn replies(&self) -> &[NodeReply] {
        &self.replies
    }

    pub(crate) fn tally(&self) -> &Tally {
        &self.tally
    }

    /// The clock at the decision, if there was a deadline.
    pub(crate) fn decided(&self) -> Option<Instant> {
        self.read
    }

    /// The nodes that refused.
    pub(crate) fn refused(&self) -> Vec<usize> {
        let refused = |reply: &&NodeReply| matches!(reply.outcome, NodeOutcome::Refused);
        self.replies.iter().filter(refused).map(|reply| reply.node).collect()
    }

    /// The replies for the user, by node; nodes without a reply are pending.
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

    pub(crate) fn lost(&mut self) -> LostRound {
        LostRound {
            reason: self.tally.loss_reason(),
            no_quorum_holds: self.tally.no_quorum_holds(),
            is_certain: self.tally.is_certain(),
            was_left: false,
            last_vote: self.last_vote,
            attempts: 1,
            replies: self.take_replies(),
        }
    }

    /// Returns the number of nodes that have not replied and are not expected to reply soon.
    fn unresponsive(&self) -> usize {
        let is_missing = |node: &usize| self.replies.iter().all(|reply| reply.node != *node);
        // A new client does not know yet which nodes are silent, and first connects to all of them.
        let most_have_replied = self.replies.len() >= quorum(self.nodes.len());
        let may_be_silent = |node: &Node| node.is_silent() || most_have_replied && !node.has_connected();
        let is_silent = |node: &usize| is_missing(node) && may_be_silent(self.nodes.get(*node));
        (0..self.nodes.len()).filter(is_silent).count()
    }

    /// The vote of a node that grants. Where it has none, its keys are removed as if it had.
    fn vote_of_a_grant(&self, reply: usize) -> NodeOutcome {
        let node = self.nodes.get(self.replies[reply].node);
        let server = node.backend.server();
        if self.admits {
            let admission = self.nodes.admission();
            if let Some(server) = &server {
                self.nodes.telemetry().runs_on(node.position, || admission.risks(server));
            }
            if admission.is_needed() {
                let admitted = admission.check(|| node.backend.uptime(), server.as_deref());
                let failed = admitted.as_ref().err();
                self.nodes.telemetry().admitted(&**self.nodes.runtime(), node.position, failed);
                if let Err(error) = admitted {
                    return NodeOutcome::Failed(error);
                }
            }
        }
        self.one_vote_for_each_server(reply, server.as_deref().and_then(|server| server.id.as_ref()))
    }

    /// Of the nodes that lead to one server, the first to grant has its vote: with two votes, a majority of
    /// nodes could be a minority of servers.
    fn one_vote_for_each_server(&self, reply: usize, id: Option<&Arc<str>>) -> NodeOutcome {
        let Some(id) = id else { return NodeOutcome::Granted };
        let has_voted = |other: &&NodeReply| {
            let server = || self.nodes.get(other.node).backend.server();
            matches!(other.outcome, NodeOutcome::Granted)
                && server().is_some_and(|it| it.id.as_ref() == Some(id))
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

/// Why a node has no vote when its server has voted over another node.
fn same_server(other: &NodeReply) -> BackendError {
    let other = other.name.as_deref().map_or_else(|| format!("node {}", other.node), ToOwned::to_owned);
    let message = format!("the same server as {other}, which has already voted; list each server only once");
    BackendError::new(BackendErrorKind::Rejected, message)
}
