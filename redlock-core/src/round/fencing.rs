//! The fencing token of a round: the grants agree on it, or the nodes raise their counters in another trip.

use std::{num::NonZeroU64, time::Instant};

use crate::{
    round::AcquireRound,
    rules::fence::{AfterGrants, RaiseTally, Raised, after_grants},
};

/// A round's fencing token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fence {
    None,
    /// The round is not won without it.
    Wanted,
    Failed,
    Won(NonZeroU64),
}

impl AcquireRound {
    /// Makes the fencing token of a round that a quorum has granted, or fails.
    pub(super) async fn make_fence(&mut self, valid_until: Instant) {
        let end = self.bounds.give_up.map_or(valid_until, |give_up| give_up.min(valid_until));
        // Only a node that has a vote has a counter.
        let counters: Vec<_> = self.votes.replies().iter().filter_map(|reply| reply.fence).collect();
        let mut next = after_grants(&counters, self.nodes.fence_quorum());
        self.fence = loop {
            let to = match next {
                Some(AfterGrants::Done(fence)) => break Fence::Won(fence),
                Some(AfterGrants::Raise(to)) => to,
                None => break Fence::Failed,
            };
            let timeout = self.bounds.timeout.min(end.saturating_duration_since(self.nodes.now()));
            // Acquires without a reply yet continue in the background; the raise goes out behind them.
            self.fan_out = self.nodes.raise_all(&self.claim, to, timeout);
            let raised = self.collect_raise(valid_until, to).await;
            self.nodes.telemetry().raised(&self.claim.token, raised, self.votes.tally());
            next = match raised {
                Raised::Done(fence) => Some(AfterGrants::Done(fence)),
                Raised::Again(higher) if !timeout.is_zero() => Some(AfterGrants::Raise(higher)),
                Raised::Again(_) | Raised::Open | Raised::Failed => None,
            };
        };
    }

    /// Waits until it is decided whether the nodes have raised their counters to `to`, in place of the replies so
    /// far. A reply counts here if it would count there.
    async fn collect_raise(&mut self, deadline: Instant, to: NonZeroU64) -> Raised {
        let Self { nodes, votes, fan_out, .. } = self;
        votes.begin_anew();
        let mut raise = RaiseTally::new(to, nodes.len(), nodes.fence_quorum());
        loop {
            let counted = votes.replies().len();
            let more = votes.receive(fan_out, Some(deadline)).await;
            votes.replies()[counted..].iter().for_each(|reply| raise.count(reply.fence));
            match raise.decision() {
                Raised::Open if more => {}
                Raised::Open => return Raised::Failed,
                decided => return decided,
            }
        }
    }
}
