//! Waits for release notifications from the nodes, so that a call can retry before its retry delay ends.
//!
//! The watch asks each node to report when the keys are free, and completes once enough nodes have done so to
//! form a quorum. It then sleeps for the backoff that [`Contention`] chooses, so that other waiters can go
//! first. A notification is only a hint. The call still has to acquire the lock with an ordinary attempt.

use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};

use crate::{
    backend::watch::Watch,
    resources::Resources,
    round::nodes::Nodes,
    rules::{
        backoff::Contention,
        drift::MAX_TTL,
        quorum::quorum,
        reply::{NodeOutcome, NodeReply},
    },
};

/// Watches a set of resources. Each wait returns `false` as soon as too few nodes can send notifications to
/// form a quorum.
pub(crate) struct ReleaseWatch<'a> {
    nodes: &'a Nodes,
    watch: Watch<'a>,
    /// The number of nodes that must grant an attempt.
    needed: usize,
}

impl<'a> ReleaseWatch<'a> {
    pub(crate) fn new(nodes: &'a Nodes, names: &'a Resources, fenced: bool) -> Self {
        let needed = if fenced { nodes.fence_quorum() } else { quorum(nodes.len()) };
        // Use the longest timeout, because the caller drops the watch when its retry delay ends.
        Self { nodes, watch: Watch::new(names, MAX_TTL), needed }
    }

    /// Waits for a release after a failed attempt that received `replies`, and then backs off if there is
    /// contention.
    ///
    /// With `eager`, any change to the keys counts as a release, which saves a round trip. Pass `false` if a
    /// change is more likely to be an extension.
    pub(crate) async fn until_free(
        &self,
        replies: &[NodeReply],
        contention: &mut Contention,
        eager: bool,
    ) -> bool {
        let was_notified = self.until_quorum_free(replies, if eager { MAX_TTL } else { EAGER_WINDOW }).await;
        if was_notified {
            let backoff = contention.backoff_after_release(|max| self.nodes.random_delay(max));
            self.let_others_go_first(backoff, contention).await;
        }
        was_notified
    }

    /// Sleeps for `backoff` so that other clients can acquire the lock first. If another client does, this
    /// waits for its release and backs off again. Returns once a backoff has passed and the lock is still
    /// free.
    pub(crate) async fn let_others_go_first(&self, mut backoff: Duration, contention: &mut Contention) {
        while !backoff.is_zero() {
            self.nodes.runtime().sleep(backoff).await;
            // A notification within about one round trip means that the keys were already free. A later one
            // means that another client acquired the lock during the backoff, and has now released it.
            let already_free_until = self.nodes.now() + contention.rtt() * 3 / 2;
            if !self.until_quorum_free(&[], MAX_TTL).await || self.nodes.now() <= already_free_until {
                return;
            }
            contention.record_overtaken();
            backoff = contention.backoff_after_release(|max| self.nodes.random_delay(max));
        }
    }

    /// Waits until no waiting writer blocks new readers.
    pub(crate) async fn until_readers_admitted(self) -> bool {
        self.nodes.runtime().sleep(READER_PAUSE).await;
        Self { watch: self.watch.sharing(), ..self }.until_quorum_free(&[], Duration::ZERO).await
    }

    /// Waits until the keys are free on a quorum of the nodes.
    ///
    /// A node that granted the last attempt counts as free, and a node that failed is not watched. A change
    /// to the keys within `eager_window` is trusted to be a release. After that time, the watch reads the
    /// keys to verify that they are free.
    async fn until_quorum_free(&self, replies: &[NodeReply], eager_window: Duration) -> bool {
        let is_free = |node: usize| async move {
            match (replies.get(node).map(|reply| &reply.outcome), self.nodes.get(node)) {
                (Some(NodeOutcome::Granted), _) => true,
                (Some(NodeOutcome::Failed(_)), _) => false,
                (_, node) => {
                    let any_change = Watch { timeout: eager_window, ..self.watch.eager() };
                    !eager_window.is_zero() && node.watch(any_change).await || node.watch(self.watch).await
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

/// A key that changes again this soon is assumed to have been released. Verifying would miss such a release:
/// by the time the key is read, the next client already holds it. If the change was an extension, the waiter
/// makes an attempt in vain. Extensions are this close together only with short TTLs (under 1.5 s for
/// `redlock run`).
const EAGER_WINDOW: Duration = Duration::from_millis(100);
/// How long a call for a shared lock sleeps before it starts watching. The watch only waits until no writer
/// is waiting, so it can complete at once although the node would still refuse the call. The pause prevents a
/// busy loop.
const READER_PAUSE: Duration = Duration::from_millis(5);
