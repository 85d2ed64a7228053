//! Taking over a lock from another process.

use std::{
    num::NonZeroU64,
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    backend::note::Note,
    error::{Error, LossCause},
    round::{AcquireRound, Bounds, WonRound, claim::Claim, fencing::Fence, nodes::Nodes, votes::Votes},
    rules::{drift::Ttl, quorum::Patience},
    telemetry::Verb,
};

/// A round that takes over a lock: it replaces the old token with one of its own. Once that happens on a
/// quorum, the old token is used up, and requests under way for it no longer change the lock.
///
/// When it is dropped without a win, the keys that it took are removed in the background.
#[derive(Debug)]
pub(crate) struct Takeover {
    old: Arc<Claim>,
    round: AcquireRound,
    ttl: Ttl,
    timeout: Duration,
    fence: Option<NonZeroU64>,
}

impl Takeover {
    /// The keys of the `old` claim have to live for at least `ttl`. It is the same hold, so the fencing token
    /// stays.
    pub(crate) fn new(
        nodes: &Arc<Nodes>,
        old: Claim,
        fence: Option<NonZeroU64>,
        ttl: Ttl,
        note: Option<Note>,
    ) -> Self {
        let old = Arc::new(old);
        let claim = nodes.claim(old.resources.clone(), old.ledger.ttl().max(ttl), note, old.shared);
        let timeout = nodes.timeout(ttl);
        let fan_out = nodes.replace_all(&claim, &old, ttl, timeout);
        let round = AcquireRound {
            nodes: nodes.clone(),
            claim,
            fan_out,
            // Every node may vote: one that has the old token has not forgotten the lock.
            votes: Votes::new(nodes),
            verb: Verb::Replace,
            fence: fence.map_or(Fence::None, Fence::Won),
            bounds: Bounds { timeout, give_up: None, last_from: None, after_split_vote: false },
            settled: false,
        };
        Self { old, round, ttl, timeout, fence }
    }

    pub(crate) fn claim(&self) -> Arc<Claim> {
        self.round.claim.clone()
    }

    /// Asks the nodes. It began at `start`, before which the clock was read.
    pub(crate) async fn decide(mut self, start: Instant) -> Result<WonRound, Error> {
        let valid_until = start + self.round.nodes.drift().validity(self.ttl);
        let Self { round, .. } = &mut self;
        let is_won = round.votes.collect(&mut round.fan_out, Some(valid_until), || Patience::Holder).await;
        if is_won && round.keep() {
            self.clear_up().await;
            return Ok(self.round.accept(start, valid_until));
        }
        let (nodes, old) = (self.round.nodes.clone(), self.old);
        let (rollback, mut lost) = self.round.roll_back();
        // One that was won, and not held, was abandoned.
        lost.no_quorum_holds |= is_won;
        if lost.no_quorum_holds {
            // No quorum has them, so the rest would only block all clients.
            drop(nodes.release_all(&old));
        }
        let claim = rollback.claim();
        rollback.begin().await;
        if is_won {
            return Err(lost.into_loss(&claim.resources, LossCause::Expired));
        }
        Err(lost.into_holder_error(&claim.resources))
    }

    /// Removes the old token from the nodes that did not replace it, behind the requests under way, and
    /// writes the new one on those that refused. The requests start here, and complete in the background.
    async fn clear_up(&mut self) {
        let Self { old, round, ttl, timeout, fence } = self;
        let nodes = &round.nodes;
        let refused = round.votes.refused();
        let old_ones: Vec<usize> = (0..nodes.len()).filter(|node| old.ledger.may_be_written(*node)).collect();
        nodes.release_from(old, old_ones).start().await;
        nodes.put_back(refused, &round.claim, *fence, *ttl, *timeout).start().await;
    }
}
