//! The rounds of a lock that is held: its extension, and its release.

use std::{
    num::NonZeroU64,
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    error::{LostRound, reply::NodeReply},
    round::{annotation, claim::Claim, nodes::Nodes, votes::Votes},
    rules::{drift::Ttl, quorum::Patience},
    telemetry::Verb,
};

/// Extends the claim's keys, and returns the new end of the validity, and the replies. A quorum has to
/// confirm it before `deadline`; each node has at most `timeout`.
///
/// Nodes that do not have the keys (for example, because they lost their data) get them, but have no vote
/// until the next round. When nothing is decided, only those get them that never had them: the lock may need
/// their votes, and where keys have vanished, somebody else may have had it. Counters that are lower than the
/// fencing token are raised to it. A quorum had it once, so the vote does not depend on how many have it now.
pub(crate) async fn extend(
    nodes: &Arc<Nodes>,
    claim: &Arc<Claim>,
    fence: Option<NonZeroU64>,
    ttl: Ttl,
    start: Instant,
    deadline: Instant,
    timeout: Duration,
) -> Result<(Instant, Vec<NodeReply>), LostRound> {
    let valid_until = start + nodes.drift().validity(ttl);
    let deadline = deadline.min(valid_until);
    let timeout = nodes.timeout(ttl).min(timeout).min(deadline.saturating_duration_since(start));
    let mut fan_out = nodes.extend_all(claim, fence, ttl, timeout);
    let mut votes = Votes::new(nodes);
    let won = votes.collect(&mut fan_out, Some(deadline), || Patience::Holder).await;
    if won {
        fan_out.put_back_where_refused();
    }
    let mut refused = votes.refused();
    if !won {
        refused.retain(|node| !claim.ledger.may_be_written(*node));
    }
    let in_time = votes.decided().is_some_and(|now| now < deadline);
    if !refused.is_empty() && in_time && !votes.tally().no_quorum_holds() {
        // Sent here, so that a later release is behind it; it completes in the background.
        nodes.put_back(refused, claim, fence, ttl, timeout).start().await;
    }
    if won {
        nodes.telemetry().round(Verb::Extend, &claim.token, None, votes.tally());
        return Ok((valid_until, votes.take_replies()));
    }
    let lost = votes.lost();
    nodes.telemetry().round(Verb::Extend, &claim.token, Some(lost.reason), votes.tally());
    Err(lost)
}

/// Returns `true` if a quorum removed the claim's keys, and `false` if no quorum held them any more.
pub(crate) async fn release(nodes: &Arc<Nodes>, claim: &Arc<Claim>) -> Result<bool, LostRound> {
    let mut fan_out = nodes.release_all(claim);
    let mut votes = Votes::new(nodes);
    if votes.collect(&mut fan_out, None, || Patience::Holder).await {
        nodes.telemetry().round(Verb::Release, &claim.token, None, votes.tally());
        return Ok(true);
    }
    let lost = votes.lost();
    nodes.telemetry().round(Verb::Release, &claim.token, Some(lost.reason), votes.tally());
    if lost.no_quorum_holds { Ok(false) } else { Err(lost) }
}

/// Makes the claim's keys expire once `remaining` has passed. Returns `false` if a quorum no longer held
/// them.
///
/// The TTL includes the drift allowance, and a delayed request only makes the keys expire later, so they
/// never expire early. A node that misses the request keeps its keys until their previous TTL expires.
pub(crate) async fn shorten(nodes: &Arc<Nodes>, claim: &Arc<Claim>, remaining: Duration) -> bool {
    let mut fan_out = nodes.shorten_all(claim, nodes.drift().ttl_for(remaining, claim.ledger.ttl()));
    let mut votes = Votes::new(nodes);
    let won = votes.collect(&mut fan_out, None, || Patience::Holder).await;
    let failure = (!won).then(|| votes.tally().loss_reason());
    nodes.telemetry().round(Verb::Shorten, &claim.token, failure, votes.tally());
    // Writing the note again makes it expire together with the keys.
    annotation::write(nodes, claim).await;
    !votes.tally().no_quorum_holds()
}
