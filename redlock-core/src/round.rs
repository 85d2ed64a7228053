//! Rounds: requests to all nodes, which the votes decide.

use std::{
    num::NonZeroU64,
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    error::{LostRound, reply::NodeReply},
    round::{
        claim::Claim,
        fan_out::FanOut,
        nodes::Nodes,
        votes::{Votes, is_conclusive},
    },
    rules::{
        fence::{AfterGrants, Raised, after_grants},
        quorum::{Decision, LossReason, Tally},
        validity::Ttl,
    },
    runtime::rarely,
    telemetry::Verb,
    token::Token,
};

pub(crate) mod annotation;
pub(crate) mod best_effort;
pub(crate) mod claim;
pub(crate) mod cleanup;
pub(crate) mod fan_out;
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
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) claim: Arc<Claim>,
    pub(crate) fan_out: FanOut,
    pub(crate) votes: Votes,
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
}

impl AcquireRound {
    /// Sends nothing yet. One that is `fenced` is not won without a fencing token.
    pub(crate) fn new(nodes: &Arc<Nodes>, claim: Arc<Claim>, fenced: bool, bounds: Bounds) -> Self {
        let proposal = fenced.then(|| nodes.fence_proposal());
        let fan_out = nodes.acquire_all(&claim, proposal, bounds.timeout);
        let fence = if fenced { Fence::Wanted } else { Fence::None };
        Self::with(nodes, claim, fan_out, fence, bounds)
    }

    pub(crate) fn with(
        nodes: &Arc<Nodes>,
        claim: Arc<Claim>,
        fan_out: FanOut,
        fence: Fence,
        bounds: Bounds,
    ) -> Self {
        let votes =
            if fence == Fence::Wanted { Votes::of_fenced_acquire(nodes) } else { Votes::of_acquire(nodes) };
        Self { nodes: nodes.clone(), claim, fan_out, votes, fence, bounds, settled: false }
    }

    /// Keeps the keys of a round that is won. Returns `false` if nobody polled the round until its time was up:
    /// then they are being removed.
    pub(crate) fn keep(&self) -> bool {
        self.claim.ledger.keep()
    }

    /// Runs to the end of the round, and returns whether it is won. One that others follow gives up early, unless
    /// the missing replies may end them. The last one waits for silent nodes if only they can show why it was
    /// lost.
    pub(crate) async fn has_majority_before(&mut self, valid_until: Instant) -> bool {
        let last_from = self.bounds.last_from;
        let is_last = |nodes: &Nodes| last_from.is_some_and(|from| from <= nodes.now());
        let mut last = is_last(&self.nodes);
        loop {
            self.votes.yield_early(!last);
            let enough = |tally: &Tally| {
                tally.loss_reason() != LossReason::NoQuorum || !last && !tally.may_be_rejected()
            };
            let decision = self.votes.collect(&mut self.fan_out, Some(valid_until), enough).await;
            match (decision, self.fence) {
                (Decision::Won, Fence::None | Fence::Won(_)) => return self.keep(),
                // When it fails, the replies to the raise show why.
                (Decision::Won, Fence::Wanted) => rarely(self.make_fence(valid_until)).await,
                // It may have turned out to be the last one.
                _ if last || !is_last(&self.nodes) => return false,
                _ => last = true,
            }
        }
    }

    /// Makes the fencing token of a round that a quorum has granted, or fails.
    async fn make_fence(&mut self, valid_until: Instant) {
        let end = self.bounds.give_up.map_or(valid_until, |give_up| give_up.min(valid_until));
        let mut next = after_grants(&self.votes.counters(), self.nodes.fence_quorum());
        self.fence = loop {
            let to = match next {
                Some(AfterGrants::Done(fence)) => break Fence::Won(fence),
                Some(AfterGrants::Raise(to)) => to,
                None => break Fence::Failed,
            };
            let timeout = self.bounds.timeout.min(end.saturating_duration_since(self.nodes.now()));
            // Acquires without a reply yet continue in the background; the raise goes out behind them.
            self.fan_out = self.nodes.raise_all(&self.claim, to, timeout);
            let raised = self.votes.collect_raise(&mut self.fan_out, valid_until, to).await;
            self.nodes.telemetry().raised(&self.claim.token, raised, self.votes.tally());
            next = match raised {
                Raised::Done(fence) => Some(AfterGrants::Done(fence)),
                Raised::Again(higher) if !timeout.is_zero() => Some(AfterGrants::Raise(higher)),
                Raised::Again(_) | Raised::Open | Raised::Failed => None,
            };
        };
    }

    /// Accepts a won round that began at `start`. Requests without a reply yet continue in the background.
    pub(crate) fn accept(mut self, verb: Verb, start: Instant, valid_until: Instant) -> WonRound {
        self.settled = true;
        self.nodes.telemetry().round(verb, &self.claim.token, None, self.votes.tally());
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
    pub(crate) fn roll_back(mut self, verb: Verb) -> (Rollback, LostRound) {
        self.settled = true;
        let was_left = self.claim.ledger.is_over();
        let fan_out = self.nodes.release_all(&self.claim);
        let lost = LostRound { was_left, ..self.votes.lost() };
        self.nodes.telemetry().round(verb, &self.claim.token, Some(lost.reason), self.votes.tally());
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

/// A round's fencing token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fence {
    None,
    /// The round is not won without it.
    Wanted,
    Failed,
    Won(NonZeroU64),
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

/// Extends the claim's keys, and returns the new end of the validity, and the replies. A quorum has to
/// confirm it before `deadline`; each node has at most `timeout`.
///
/// Nodes that do not have the keys (for example, because they lost their data) get them, but have no vote
/// until the next round. When nothing is decided, only those get them that never had them: the lock may need
/// their votes, and where keys have vanished, somebody else may have had it. Counters that are lower than the
/// fencing token are raised to it. A quorum had it once, so the vote does not depend on how many have it now.
pub(crate) async fn extend(
    nodes: &Arc<Nodes>,
    claim: &Arc<Claim>,
    fence: Option<NonZeroU64>,
    ttl: Ttl,
    start: Instant,
    deadline: Instant,
    timeout: Duration,
) -> Result<(Instant, Vec<NodeReply>), LostRound> {
    let valid_until = start + nodes.drift().validity(ttl);
    let deadline = deadline.min(valid_until);
    let timeout = nodes.timeout(ttl).min(timeout).min(deadline.saturating_duration_since(start));
    let mut fan_out = nodes.extend_all(claim, fence, ttl, timeout);
    let mut votes = Votes::new(nodes);
    let won = votes.collect(&mut fan_out, Some(deadline), is_conclusive).await == Decision::Won;
    if won {
        fan_out.put_back_where_refused();
    }
    let mut refused = votes.refused();
    if !won {
        refused.retain(|node| !claim.ledger.may_be_written(*node));
    }
    let in_time = votes.decided().is_some_and(|now| now < deadline);
    if !refused.is_empty() && in_time && !votes.tally().no_quorum_holds() {
        // Sent here, so that a later release is behind it; it completes in the background.
        nodes.put_back(refused, claim, fence, ttl, timeout).start().await;
    }
    if won {
        nodes.telemetry().round(Verb::Extend, &claim.token, None, votes.tally());
        return Ok((valid_until, votes.take_replies()));
    }
    let lost = votes.lost();
    nodes.telemetry().round(Verb::Extend, &claim.token, Some(lost.reason), votes.tally());
    Err(lost)
}

/// Returns `true` if a quorum removed the claim's keys, and `false` if no quorum held them any more.
pub(crate) async fn release(nodes: &Arc<Nodes>, claim: &Arc<Claim>) -> Result<bool, LostRound> {
    let mut fan_out = nodes.release_all(claim);
    let mut votes = Votes::new(nodes);
    match votes.collect(&mut fan_out, None, is_conclusive).await {
        Decision::Won => {
            nodes.telemetry().round(Verb::Release, &claim.token, None, votes.tally());
            Ok(true)
        }
        Decision::Open | Decision::Lost => {
            let lost = votes.lost();
            nodes.telemetry().round(Verb::Release, &claim.token, Some(lost.reason), votes.tally());
            if lost.no_quorum_holds { Ok(false) } else { Err(lost) }
        }
    }
}
