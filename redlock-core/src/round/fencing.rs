//! Obtains the fencing token for an attempt that a quorum has granted.
//!
//! Each node returns its fencing counter with its grant. If a quorum returned the same value, that value is
//! the fencing token. Otherwise the client needs another round trip, in which it tells the nodes to raise
//! their counters to the highest value returned. `rules/fence.rs` explains why the resulting tokens are
//! unique and increasing.

use std::{future::poll_fn, num::NonZeroU64, time::Instant};

use crate::{
    round::AcquireRound,
    rules::fence::{AfterGrants, RaiseDecision, RaiseTally, after_grants},
};

/// The state of a round's fencing token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fence {
    /// The lock does not use a fencing token.
    None,
    /// The round needs a fencing token to succeed, and does not have one yet.
    Wanted,
    /// No quorum agreed on a fencing token, so the round fails.
    Failed,
    /// A quorum agreed on this fencing token.
    Agreed(NonZeroU64),
}

impl AcquireRound {
    /// Obtains the fencing token after a quorum has granted the lock, and sets `self.fence` to `Agreed` or
    /// `Failed`.
    pub(super) async fn make_fence(&mut self, valid_until: Instant) {
        let end = self.bounds.deadline.map_or(valid_until, |deadline| deadline.min(valid_until));
        // Only grants that count as votes have a counter, because the ballot clears any other counter.
        let counters: Vec<_> = self.votes.replies().iter().filter_map(|reply| reply.fence).collect();
        let mut next = after_grants(&counters, self.nodes.fence_quorum());
        // A raise is repeated when it finds a higher counter on another node. One raise for each node is
        // therefore enough, unless another program is changing the counters.
        let mut raises_left = self.nodes.len();
        self.fence = loop {
            let to = match next {
                Some(AfterGrants::Done(fence)) => break Fence::Agreed(fence),
                Some(AfterGrants::Raise(to)) if raises_left > 0 => to,
                Some(AfterGrants::Raise(_)) | None => break Fence::Failed,
            };
            raises_left -= 1;
            let timeout = self.bounds.timeout.min(end.saturating_duration_since(self.nodes.now()));
            // Replacing `fan_out` moves the unanswered acquire requests to the background. Each node receives
            // the raise after its acquire request.
            self.fan_out = self.nodes.raise_all(&self.claim, to, timeout);
            let raised = self.collect_raise(to).await;
            self.nodes.telemetry().counters_raised(&self.claim.token, raised, self.votes.tally());
            next = match raised {
                RaiseDecision::Done(fence) => Some(AfterGrants::Done(fence)),
                RaiseDecision::Again(higher) if !timeout.is_zero() => Some(AfterGrants::Raise(higher)),
                RaiseDecision::Again(_) | RaiseDecision::Open | RaiseDecision::Failed => None,
            };
        };
    }

    /// Collects the replies to a raise until they show whether a quorum has set its counters to `to`.
    ///
    /// These replies replace the replies to the previous request in `votes`. The same rules decide which of
    /// them count, so a late reply or a reply from a node that may not vote is ignored.
    async fn collect_raise(&mut self, to: NonZeroU64) -> RaiseDecision {
        let Self { nodes, votes, fan_out, .. } = self;
        votes.ballot.reset();
        let mut raise = RaiseTally::new(to, nodes.len(), nodes.fence_quorum());
        loop {
            let counted = votes.replies().len();
            let more = poll_fn(|cx| votes.poll_receive(fan_out, cx)).await;
            votes.replies()[counted..].iter().for_each(|reply| raise.count(reply.fence));
            match raise.decision() {
                RaiseDecision::Open if more => {}
                RaiseDecision::Open => return RaiseDecision::Failed,
                decided => return decided,
            }
        }
    }
}
