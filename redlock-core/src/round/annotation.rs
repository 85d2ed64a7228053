//! The notes of locks on the nodes; and who has the keys, for a call that was refused.

use std::{sync::Arc, time::Duration};

use crate::{
    backend::{
        inspect::{Holder, KeyState},
        note::Note,
    },
    error::{
        Refusal,
        reply::{NodeOutcome, NodeReply},
    },
    resources::Resources,
    round::{best_effort, claim::Claim, inspection::Inspection, nodes::Nodes},
    rules::quorum::quorum,
    runtime::BoxFuture,
};

/// Sends the claim's note to the nodes, if it has one. They keep it for as long as the keys live by now.
pub(crate) async fn write(nodes: &Nodes, claim: &Arc<Claim>) {
    if claim.note.is_some() {
        best_effort::send(nodes, request(nodes, claim, true)).await;
    }
}

/// Sends the removal of the claim's note, if it has one.
pub(crate) async fn remove(nodes: &Nodes, claim: &Arc<Claim>) {
    if claim.note.is_some() {
        best_effort::send(nodes, request(nodes, claim, false)).await;
    }
}

/// As [`remove`], from a destructor.
pub(crate) fn remove_later(nodes: &Nodes, claim: &Arc<Claim>) {
    if claim.note.is_some() {
        nodes.runtime().spawn_eagerly(request(nodes, claim, false));
    }
}

fn request(nodes: &Nodes, claim: &Arc<Claim>, writes: bool) -> BoxFuture<()> {
    let timeout = nodes.timeout(claim.ledger.ttl());
    best_effort::ask_all(nodes, timeout, |node| {
        let claim = claim.clone();
        Box::pin(async move {
            let note = claim.note.as_ref().filter(|_| writes).map(Note::as_str);
            node.annotate(&claim, note, timeout).await;
        })
    })
}

/// Asks the nodes that refused a round about its keys. One never expires if so many nodes say so that no
/// quorum is left.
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
    let (mut refusal, mut endless) = (Refusal::default(), Vec::new());
    while refusal.holder.is_none()
        && let Some((_, states)) = inspection.next().await
    {
        let states = states.unwrap_or_default();
        let never_expires = |state: &KeyState| matches!(state, KeyState::Held { remaining: None, .. });
        endless.extend(states.iter().position(never_expires));
        refusal.held = refusal.held.or_else(|| states.iter().position(|state| *state != KeyState::Free));
        refusal.holder = Holder::of(states);
    }
    let is_endless = nodes.len() - endless.len() < quorum(nodes.len());
    Refusal { endless: endless.first().copied().filter(|_| is_endless), ..refusal }
}
