//! Waiting for the nodes to report that a lost round is worth another one.

use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};

use crate::{
    backend::watch::Watch,
    error::reply::{NodeOutcome, NodeReply},
    resources::Resources,
    round::nodes::Nodes,
    rules::{backoff::Rivals, drift::MAX_TTL, quorum::quorum},
};

/// The reports of the nodes about some names. A wait ends with `false` as soon as too few nodes can tell.
pub(crate) struct Reports<'a> {
    nodes: &'a Nodes,
    watch: Watch<'a>,
    /// How many nodes have to grant a round.
    needed: usize,
}

impl<'a> Reports<'a> {
    pub(crate) fn new(nodes: &'a Nodes, names: &'a Resources, fenced: bool) -> Self {
        let needed = if fenced { nodes.fence_quorum() } else { quorum(nodes.len()) };
        // The delay of the call ends the watch.
        Self { nodes, watch: Watch::new(names, MAX_TTL), needed }
    }

    /// Waits for a release, after a round with these replies, and then for the moment of the call. Without
    /// `eager`, a change of the keys may well be an extension.
    pub(crate) async fn until_free(&self, replies: &[NodeReply], rivals: &mut Rivals, eager: bool) -> bool {
        let is_told = self.come(replies, if eager { MAX_TTL } else { BRISK }).await;
        if is_told {
            self.let_others_go_first(rivals.told(|most| self.nodes.draw_time(most)), rivals).await;
        }
        is_told
    }

    /// Leaves the lock to others for so long, and again after each release, until none of them has taken it.
    pub(crate) async fn let_others_go_first(&self, mut moment: Duration, rivals: &mut Rivals) {
        while !moment.is_zero() {
            self.nodes.runtime().sleep(moment).await;
            // A report within a trip is about what the nodes found, and not about a release.
            let found_until = self.nodes.now() + rivals.trip() * 3 / 2;
            if !self.come(&[], MAX_TTL).await || self.nodes.now() <= found_until {
                return;
            }
            rivals.overtaken();
            moment = rivals.told(|most| self.nodes.draw_time(most));
        }
    }

    /// Waits until new readers are let in.
    pub(crate) async fn until_readers_may(self) -> bool {
        // A node may report that at once, and refuse the reader all the same.
        self.nodes.runtime().sleep(Duration::from_millis(5)).await;
        Self { watch: self.watch.sharing(), ..self }.come(&[], Duration::ZERO).await
    }

    /// Waits until a quorum is free. A node that has granted the last round is, and one that has failed will
    /// not tell. A report that comes later than `eager` is verified by reading the keys.
    async fn come(&self, replies: &[NodeReply], eager: Duration) -> bool {
        let is_free = |node: usize| async move {
            match (replies.get(node).map(|reply| &reply.outcome), self.nodes.get(node)) {
                (Some(NodeOutcome::Granted), _) => true,
                (Some(NodeOutcome::Failed(_)), _) => false,
                (_, node) => {
                    let change = Watch { timeout: eager, ..self.watch.eager() };
                    !eager.is_zero() && node.watch(change).await || node.watch(self.watch).await
                }
            }
        };
        let mut watching: FuturesUnordered<_> = (0..self.nodes.len()).map(is_free).collect();
        let mut missing = self.needed;
        while (1..=watching.len()).contains(&missing) {
            missing -= usize::from(watching.next().await == Some(true));
        }
        missing == 0
    }
}

/// An extension rarely follows the change before within this time, but a client that takes short turns does.
/// No verified report would show those: whenever the node reads the keys, the next client has them already.
const BRISK: Duration = Duration::from_millis(100);
