//! Writes and removes the notes of locks, and finds out why a lock was refused.
//!
//! A note is a short text that the holder stores next to its keys to tell other clients who holds the lock.
//! Notes are sent on a best-effort basis, because locks work without them. A call that was refused can read
//! the keys and their notes from the nodes, so that its error names the holder.

use std::{sync::Arc, time::Duration};

use crate::{
    backend::{
        inspect::{Holder, KeyState},
        note::Note,
    },
    error::Refusal,
    resources::Resources,
    round::{best_effort, claim::Claim, inspection::Inspection, nodes::Nodes},
    rules::{
        quorum::quorum,
        reply::{NodeOutcome, NodeReply},
    },
    runtime::BoxFuture,
};

/// Sends the claim's note to the nodes, if the claim has a note. The note gets the keys' current expiry, so
/// it must be written again whenever their TTL changes.
pub(crate) async fn write(nodes: &Nodes, claim: &Arc<Claim>) {
    if claim.note.is_some() {
        best_effort::send(nodes, request(nodes, claim, true)).await;
    }
}

/// Tells the nodes to remove the claim's note, if the claim has a note. Does not wait for their replies.
pub(crate) async fn remove(nodes: &Nodes, claim: &Arc<Claim>) {
    if claim.note.is_some() {
        best_effort::send(nodes, request(nodes, claim, false)).await;
    }
}

/// Removes the claim's note in a background task. This function is for destructors, which cannot await.
pub(crate) fn remove_later(nodes: &Nodes, claim: &Arc<Claim>) {
    if claim.note.is_some() {
        nodes.runtime().spawn_eagerly(request(nodes, claim, false));
    }
}

/// Returns a future that writes the claim's note to the nodes, or removes the note if `writes` is `false`.
fn request(nodes: &Nodes, claim: &Arc<Claim>, writes: bool) -> BoxFuture<()> {
    let timeout = nodes.timeout(claim.ledger.ttl());
    best_effort::for_each_responsive_node(nodes, timeout, |node| {
        let claim = claim.clone();
        Box::pin(async move {
            let note = claim.note.as_ref().filter(|_| writes).map(Note::as_str);
            node.annotate(&claim, note, timeout).await;
        })
    })
}

/// Reads the keys from the nodes that refused an attempt, to find out which key is held and by whom.
///
/// A key is reported as never expiring only if so many nodes have a key without an expiry that the other
/// nodes cannot form a quorum.
pub(crate) async fn why_refused(
    nodes: &Nodes,
    resources: &Resources,
    replies: &[NodeReply],
    notes: bool,
    timeout: Duration,
) -> Refusal {
    let refused = replies.iter().filter(|reply| matches!(reply.outcome, NodeOutcome::Refused));
    let mut inspection = Inspection::new(nodes, resources, timeout);
    refused.for_each(|reply| inspection.add(reply.node, notes));
    let key = |position: usize| resources.as_slice().get(position).cloned();
    let (mut refusal, mut without_expiry) = (Refusal::default(), Vec::new());
    while refusal.holder.is_none()
        && let Some((_, states)) = inspection.next().await
    {
        let states = states.map(|answer| answer.reply).unwrap_or_default();
        let never_expires = |state: &KeyState| matches!(state, KeyState::Held { remaining: None, .. });
        without_expiry.extend(states.iter().position(never_expires));
        refusal.held_key = refusal
            .held_key
            .or_else(|| states.iter().position(|state| *state != KeyState::Free).and_then(key));
        refusal.holder = Holder::first_with_note(states);
    }
    let blocks_forever = nodes.len() - without_expiry.len() < quorum(nodes.len());
    Refusal {
        non_expiring_key: without_expiry.first().copied().filter(|_| blocks_forever).and_then(key),
        ..refusal
    }
}
