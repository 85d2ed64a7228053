//! Settles the unfinished writes of a lock that this process is transferring to another process.
//!
//! A lock is acquired before the slowest nodes have replied, so `into_parts` often finds writes in flight.
//! The receiver needs those keys if another node fails. However, the receiver cannot remove a key that is
//! written after its takeover, so the sender must. `takeover.rs` is the receiver's side of a transfer.

use std::{sync::Arc, time::Duration};

use crate::{
    round::{claim::Claim, nodes::Nodes, votes::Votes},
    rules::quorum::Patience,
};

/// Starts a background task that waits for the claim's writes in flight, and then releases the keys that the
/// receiver cannot use. A write that is granted in time stays, unless the lock has already been taken over.
pub(crate) fn settle_writes(nodes: &Arc<Nodes>, claim: &Arc<Claim>) {
    let unsettled: Vec<_> = (0..nodes.len()).filter(|node| claim.ledger.is_write_uncertain(*node)).collect();
    if !unsettled.is_empty() {
        nodes.run_in_background(settle(nodes.clone(), claim.clone(), unsettled));
    }
}

async fn settle(nodes: Arc<Nodes>, claim: Arc<Claim>, mut unsettled: Vec<usize>) {
    let ledger = &claim.ledger;
    // The deadline matters because a write never finishes if its runtime has stalled.
    let deadline = nodes.now() + nodes.timeout(ledger.ttl());
    while unsettled.iter().any(|node| ledger.is_write_in_flight(*node)) && nodes.now() < deadline {
        // Signalling the end of a write would add a cost to every lock, so this task polls instead.
        nodes.runtime().sleep(POLL_INTERVAL).await;
    }
    let was_granted = unsettled.iter().any(|node| ledger.is_written(*node));
    if !(was_granted && is_token_gone(&nodes, &claim).await) {
        // A write without a reply may still be executed at any later time.
        unsettled.retain(|node| ledger.is_write_uncertain(*node));
    }
    drop(nodes.release_from(&claim, unsettled));
}

/// Returns whether so many nodes lack the claim's lock token that no takeover can succeed any more.
///
/// Otherwise a takeover reaches its quorum only after this check. The receiver then releases the old lock
/// token on every node that did not replace it, which covers the writes that have finished by now.
async fn is_token_gone(nodes: &Arc<Nodes>, claim: &Arc<Claim>) -> bool {
    // Every backend can extend, and an extension never shortens a key. With the shortest TTL, an extension
    // therefore only checks the lock token.
    let ttl = claim.ledger.ttl();
    let shortest = nodes.drift().ttl_for(Duration::ZERO, ttl);
    let mut fan_out = nodes.extend_all(claim, None, shortest, nodes.timeout(ttl));
    let mut votes = Votes::new(nodes);
    votes.collect(&mut fan_out, None, Patience::Holder).await;
    votes.tally().no_quorum_holds()
}

const POLL_INTERVAL: Duration = Duration::from_millis(2);
