//! Settles the unfinished writes of a lock that this process is transferring to another process.
//!
//! A lock is acquired before the slowest nodes have replied, so `into_parts` often finds writes in flight.
//! The receiver needs those keys if another node fails. However, the receiver cannot remove a key that is
//! written after its takeover, so the sender must. `takeover.rs` is the receiver's side of a transfer.

use std::{sync::Arc, time::Duration};

use crate::{
    round::{claim::Claim, nodes::Nodes, tally::Votes},
    rules::quorum::Patience,
};

/// Starts a background task for each write that may still take effect. The task waits for the write, and then
/// releases the keys unless the receiver can use them.
pub(crate) fn settle_writes(nodes: &Arc<Nodes>, claim: &Arc<Claim>) {
    for node in (0..nodes.len()).filter(|node| claim.ledger.is_write_uncertain(*node)) {
        nodes.run_in_background(settle(nodes.clone(), claim.clone(), node));
    }
}

async fn settle(nodes: Arc<Nodes>, claim: Arc<Claim>, node: usize) {
    let ledger = &claim.ledger;
    // The deadline matters because a write never finishes if its runtime has stalled.
    let deadline = nodes.now() + nodes.timeout(ledger.ttl());
    let mut interval = FIRST_POLL_INTERVAL;
    while ledger.is_write_in_flight(node) && nodes.now() < deadline {
        // Signalling the end of a write would add a cost to every lock, so this task polls instead.
        nodes.runtime().sleep(interval.min(deadline.saturating_duration_since(nodes.now()))).await;
        interval *= 2;
    }
    // A write without a reply may still be executed at any later time.
    if ledger.is_write_uncertain(node)
        || ledger.is_written(node) && !confirm_token_on_quorum(&nodes, &claim).await
    {
        drop(nodes.release_from(&claim, vec![node]));
    }
}

/// Asks all nodes, and returns whether a quorum still has the claim's lock token. If node failures make the
/// result uncertain, sleeps for one node timeout and returns `false`.
///
/// If a quorum has the token, no takeover has finished yet. The receiver will later replace or release the
/// token on every node, which covers the writes that have finished by now.
async fn confirm_token_on_quorum(nodes: &Arc<Nodes>, claim: &Arc<Claim>) -> bool {
    // Check the token with a minimal extension, which every backend supports and which never shortens a key.
    let ttl = claim.ledger.ttl();
    let (shortest, timeout) = (nodes.drift().ttl_for(Duration::ZERO, ttl), nodes.timeout(ttl));
    let mut fan_out = nodes.extend_all(claim, None, shortest, timeout);
    let mut votes = Votes::new(nodes, None);
    let has_quorum = votes.collect(&mut fan_out, Patience::Holder).await;
    if !has_quorum && !votes.tally().no_quorum_holds() {
        // A node has failed, and a takeover may be in flight that needs the slow node. Let it finish.
        nodes.runtime().sleep(timeout).await;
    }
    has_quorum
}

/// The interval doubles with each poll, so that a hung server causes only a few wake-ups.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(2);
