//! Rounds: requests to all nodes, which the votes decide. This file has the one that acquires.

use std::{
    num::NonZeroU64,
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    error::{LostRound, reply::NodeReply},
    round::{claim::Claim, fan_out::FanOut, fencing::Fence, nodes::Nodes, votes::Votes},
    rules::quorum::Patience,
    runtime::box_cold,
    telemetry::Verb,
    token::Token,
};

pub(crate) mod annotation;
pub(crate) mod best_effort;
pub(crate) mod claim;
pub(crate) mod cleanup;
pub(crate) mod fan_out;
mod fencing;
pub(crate) mod held;
pub(crate) mod inspection;
pub(crate) mod ledger;
pub(crate) mod node;
pub(crate) mod nodes;
pub(crate) mod reaper;
pub(crate) mod request;
pub(crate) mod takeover;
pub(crate) mod votes;

/// A round that acquires. It exists before the first request, so any early end rolls it back: when it is
/// dropped without a win, its keys are removed in the background.
#[derive(Debug)]
pub(crate) struct AcquireRound {
    nodes: Arc<Nodes>,
    claim: Arc<Claim>,
    fan_out: FanOut,
    votes: Votes,
    /// What operators know it as.
    verb: Verb,
    fence: Fence,
    bounds: Bounds,
    settled: bool,
}

/// The time that a round has.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    /// For the reply of each node.
    pub(crate) timeout: Duration,
    /// When its call has to end, if it is bounded.
    pub(crate) give_up: Option<Instant>,
    /// From when on no other round would follow, if there is such a time.
    pub(crate) last_from: Option<Instant>,
    /// Whether the round follows a split vote. If it fails, it must find out whether another client has a
    /// majority.
    pub(crate) after_split_vote: bool,
}

impl Bounds {
    /// Returns how long the round should wait for more replies if it is failing at `now`.
    fn patience(&self, now: Instant) -> Patience {
        let is_last = self.last_from.is_some_and(|from| from <= now);
        match (self.after_split_vote, is_last) {
            (true, _) => Patience::AfterSplitVote { is_last },
            (false, true) => Patience::LastAttempt,
            (false, false) => Patience::WillRetry,
        }
    }
}

impl AcquireRound {
    /// Sends nothing yet. One that is `fenced` is not won without a fencing token.
    pub(crate) fn new(nodes: &Arc<Nodes>, claim: Arc<Claim>, fenced: bool, bounds: Bounds) -> Self {
        let proposal = fenced.then(|| nodes.fence_proposal());
        let fan_out = nodes.acquire_all(&claim, proposal, bounds.timeout);
        let votes = Votes::of_acquire(nodes, fenced);
        let (verb, fence) = (Verb::Acquire, if fenced { Fence::Wanted } else { Fence::None });
        Self { nodes: nodes.clone(), claim, fan_out, votes, verb, fence, bounds, settled: false }
    }

    /// Keeps the keys of a round that is won. Returns `false` if nobody polled the round until its time was
    /// up: then they are being removed.
    fn keep(&self) -> bool {
        self.claim.ledger.keep()
    }

    /// Runs to the end of the round, and returns whether it is won.
    pub(crate) async fn has_majority_before(&mut self, valid_until: Instant) -> bool {
        let mut is_granted = self.is_granted(valid_until).await;
        if is_granted && self.fence == Fence::Wanted {
            box_cold(self.make_fence(valid_until)).await;
            // When that has failed, the replies to the raise show why.
            is_granted = self.is_granted(valid_until).await && self.fence != Fence::Failed;
        }
        is_granted && self.keep()
    }

    /// Collects the votes, and returns whether a quorum granted the request before `valid_until`.
    async fn is_granted(&mut self, valid_until: Instant) -> bool {
        let Self { nodes, votes, fan_out, bounds, .. } = self;
        votes.collect(fan_out, Some(valid_until), || bounds.patience(nodes.now())).await
    }

    /// Accepts a won round that began at `start`. Requests without a reply yet continue in the background.
    pub(crate) fn accept(mut self, start: Instant, valid_until: Instant) -> WonRound {
        self.settled = true;
        self.nodes.telemetry().round(self.verb, &self.claim.token, None, self.votes.tally());
        WonRound {
            claim: self.claim.clone(),
            start,
            valid_until,
            took: self.votes.decided().map_or(Duration::ZERO, |at| at.saturating_duration_since(start)),
            replies: self.votes.take_replies(),
            fence: if let Fence::Won(fence) = self.fence { Some(fence) } else { None },
        }
    }

    /// Removes the keys of a lost round: on all nodes, behind the acquires that are still under way.
    pub(crate) fn roll_back(mut self) -> (Rollback, LostRound) {
        self.settled = true;
        let was_left = self.claim.ledger.is_over();
        let fan_out = self.nodes.release_all(&self.claim);
        let lost = LostRound { was_left, ..self.votes.lost() };
        self.nodes.telemetry().round(self.verb, &self.claim.token, Some(lost.reason), self.votes.tally());
        (Rollback { claim: self.claim.clone(), fan_out }, lost)
    }
}

impl Drop for AcquireRound {
    fn drop(&mut self) {
        if !self.settled {
            drop(self.nodes.release_all(&self.claim));
            self.nodes.telemetry().round_cancelled(&self.claim.token, self.votes.tally());
        }
    }
}

/// The result of a won round.
#[derive(Debug)]
pub(crate) struct WonRound {
    pub(crate) claim: Arc<Claim>,
    pub(crate) start: Instant,
    pub(crate) valid_until: Instant,
    /// From the first request to the decision.
    pub(crate) took: Duration,
    pub(crate) replies: Vec<NodeReply>,
    pub(crate) fence: Option<NonZeroU64>,
}

/// The removal of a lost round's keys. It continues in the background when it is dropped.
#[derive(Debug)]
pub(crate) struct Rollback {
    claim: Arc<Claim>,
    fan_out: FanOut,
}

impl Rollback {
    pub(crate) fn claim(&self) -> Arc<Claim> {
        self.claim.clone()
    }

    pub(crate) fn token(&self) -> Token {
        self.claim.token.clone()
    }

    /// Sends the requests.
    pub(crate) async fn begin(self) {
        self.fan_out.start().await;
    }

    /// Waits until the nodes that are known to hold the keys have removed them.
    pub(crate) async fn settle(mut self, nodes: &Nodes) {
        let written: Vec<_> = (0..nodes.len()).filter(|node| self.claim.ledger.is_written(*node)).collect();
        let has_replied =
            |node: &usize, replies: &[NodeReply]| replies.iter().any(|reply| reply.node == *node);
        self.fan_out.until(|replies| written.iter().all(|node| has_replied(node, replies))).await;
    }
}
