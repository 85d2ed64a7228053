//! Everything that shared locks change about waiting, both for readers and for the writer that waits for
//! them.
//!
//! Readers pass through their queue in batches, and do not back off before their first attempt. A writer that
//! readers have refused blocks new readers with a *hold-back*, which gives the writer priority.
//!
//! [`Sharing`] knows whether its call is a reader, or a writer that has met readers. It does not know the
//! call's retries or its error. An exclusive call is affected only if a node reports readers, or refuses
//! without naming the holder.

use std::time::{Duration, Instant};

use crate::{
    acquire_params::AcquireParams,
    backend::inspect::HolderPrefix,
    error::FailedRound,
    queue::Ticket,
    resources::Resources,
    round::{best_effort::hold_back, nodes::Nodes},
    rules::{backoff::Holder, reply::NodeOutcome},
    token::Token,
};

/// A call's state as a reader, or as a writer that waits for readers.
pub(super) struct Sharing {
    is_reader: bool,
    /// Whether the call is a reader that waits in a queue. A call with a single attempt does not.
    is_queueing_reader: bool,
    /// The lock token under which this call blocks new readers. It is set once readers may have refused the
    /// call.
    hold_back_token: Option<Token>,
}

impl Sharing {
    pub(super) fn new(params: &AcquireParams) -> Self {
        Self {
            is_reader: params.shared,
            is_queueing_reader: params.shared && params.is_queued(),
            hold_back_token: None,
        }
    }

    /// Assigns a new ticket to the readers' queue if the call belongs there.
    pub(super) fn choose_queue(params: &AcquireParams, ticket: Ticket) -> Ticket {
        if Self::new(params).is_queueing_reader { ticket.for_reader() } else { ticket }
    }

    /// Returns whether the call backs off before its first attempt, and records for later calls how contended
    /// the lock was. This is false for a reader, and for a writer that readers may have refused.
    pub(super) fn takes_turns(&self) -> bool {
        !self.is_reader && !self.waits_for_readers()
    }

    /// Returns whether the call is a writer that readers may have refused.
    pub(super) fn waits_for_readers(&self) -> bool {
        self.hold_back_token.is_some()
    }

    pub(super) fn attempt_begins(&self, ticket: &mut Ticket) {
        if self.is_queueing_reader {
            ticket.begin_reading();
        }
    }

    pub(super) fn attempt_failed(&self, ticket: &Ticket) {
        if self.is_queueing_reader {
            ticket.reader_refused();
        }
    }

    pub(super) fn attempt_succeeded(&self, ticket: &mut Ticket, start: Instant) {
        if self.is_queueing_reader {
            ticket.reader_admitted(start);
        }
    }

    /// Returns whether the call is a writer that readers may have refused in the attempt `failed`. The first
    /// time that this is true, stores `token` as the owner of the hold-back.
    pub(super) fn meets_readers(
        &mut self,
        nodes: &Nodes,
        failed: &FailedRound,
        holder: Holder,
        token: Token,
    ) -> bool {
        let may_have_readers =
            refusals(failed).any(|is_shared| is_shared != Some(false)) && nodes.check_sharing().is_ok();
        let meets_readers = may_have_readers && !self.is_reader && holder != Holder::Nobody;
        if meets_readers {
            self.hold_back_token.get_or_insert(token);
        }
        meets_readers
    }

    /// Returns whether the call is a reader that a waiting writer has blocked in the attempt `failed`.
    /// Readers do not block each other, so if only readers hold the lock, a waiting writer has caused the
    /// refusal.
    pub(super) fn is_held_back(&self, failed: &FailedRound) -> bool {
        let was_refused_by = |readers| refusals(failed).any(|is_shared| is_shared == Some(readers));
        self.is_reader && was_refused_by(true) && !was_refused_by(false)
    }

    /// Blocks new readers of `resources` for `length`. A length of zero lifts the block. Does nothing unless
    /// the call waits for readers.
    pub(super) async fn hold_back(
        &self,
        nodes: &Nodes,
        resources: &Resources,
        length: Duration,
        timeout: Duration,
    ) {
        if let Some(owner) = &self.hold_back_token {
            hold_back(nodes, resources, owner, length, timeout).await;
        }
    }
}

/// For each refusal, returns whether readers hold the key, or `None` if the node did not say.
fn refusals(failed: &FailedRound) -> impl Iterator<Item = Option<bool>> {
    let refused = failed.replies.iter().filter(|reply| matches!(reply.outcome, NodeOutcome::Refused));
    refused.map(|reply| reply.holder.map(HolderPrefix::is_shared))
}
