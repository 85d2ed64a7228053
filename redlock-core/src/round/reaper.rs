//! The reaper is a background task that retries the failed releases of one node, so that leftover keys do not
//! block other clients until their TTL expires.
//!
//! A reaper is spawned when a release is added to the node's cleanup queue, and exits when the queue is
//! empty. It sends one release at a time, and backs off exponentially while the node keeps failing.

use std::{future::poll_fn, slice, sync::Arc, time::Duration};

use crate::{
    backend::BackendErrorKind,
    error::reply::NodeOutcome,
    round::{
        claim::Claim,
        cleanup::{PendingRelease, Queue},
        node::Node,
        node_request::NodeRequest,
        request::{Action, Request},
    },
    runtime::within,
};

/// Queues a retry of the claim's release on `node`, and spawns a reaper if the node needs one.
pub(crate) fn schedule_release(node: &Arc<Node>, claim: &Arc<Claim>) {
    let settings = &node.settings;
    let now = settings.now();
    let due = now + settings.timeout(claim.ledger.ttl()).min(MAX_BACKOFF);
    let pending = PendingRelease::new(claim.clone(), node.position, now, due);
    let is_stored = claim.ledger.is_written(node.position);
    let add = |queue: &mut Queue| {
        if is_stored {
            queue.mark_stored(claim);
        }
        queue.add(pending, now)
    };
    if let Some(id) = with_queue(node, add) {
        settings.runtime.spawn(Box::pin(Reaper { node: node.clone(), id }.run()));
    }
}

/// The task that retries the pending releases of one node.
struct Reaper {
    node: Arc<Node>,
    /// The ID that the queue assigned to this reaper. The queue uses it to recognize a reaper that was
    /// replaced.
    id: u64,
}

impl Reaper {
    /// Retries releases until the queue is empty or another reaper has replaced this one.
    async fn run(self) {
        let (node, settings) = (&self.node, &self.node.settings);
        let mut backoff = Duration::ZERO;
        loop {
            let now = settings.now();
            let Some(pending) = with_queue(node, |queue| queue.next_release(self.id, now)) else {
                break;
            };
            let until_due = pending.due.saturating_duration_since(now);
            if !until_due.is_zero() {
                settings.runtime.sleep(until_due).await;
                continue;
            }
            let timeout = settings.timeout(pending.claim.ledger.ttl());
            with_queue(node, |queue| queue.check_in(self.id, now + timeout));
            match retry_release(node, &pending.claim).await {
                NodeOutcome::Failed(error) => {
                    backoff = match error.kind() {
                        // A rejection lasts until an operator fixes the configuration, so a quick retry is
                        // pointless.
                        BackendErrorKind::Rejected => MAX_BACKOFF,
                        BackendErrorKind::Indeterminate | BackendErrorKind::Transient => {
                            (backoff * 2).clamp(timeout.min(MAX_BACKOFF), MAX_BACKOFF)
                        }
                    };
                    with_queue(node, |queue| queue.postpone(pending));
                    settings.runtime.sleep(backoff).await;
                }
                _ => {
                    with_queue(node, |queue| queue.complete(&pending));
                    backoff = Duration::ZERO;
                }
            }
        }
    }
}

impl Drop for Reaper {
    /// Unregisters the reaper, so that the next pending release spawns a new one. This matters if the task is
    /// dropped before the queue is empty, for example because its runtime shuts down.
    fn drop(&mut self) {
        with_queue(&self.node, |queue| queue.reaper_exited(self.id));
    }
}

/// Sends one retry of the claim's release to `node`, and waits for the reply or the timeout.
async fn retry_release(node: &Arc<Node>, claim: &Arc<Claim>) -> NodeOutcome {
    let timeout = node.settings.timeout(claim.ledger.ttl());
    let request = Request { claim: claim.clone(), action: Action::RetryRelease, timeout };
    let mut node_request = NodeRequest::new(node, slice::from_ref(node), &request);
    let finished = within(&*node.settings.runtime, timeout, poll_fn(|cx| node_request.poll(cx))).await;
    finished.unwrap_or_else(|| node_request.time_out()).reply.outcome
}

/// Calls `change` with the node's cleanup queue locked, and reports the queue's new length to the telemetry.
fn with_queue<T>(node: &Node, change: impl FnOnce(&mut Queue) -> T) -> T {
    let (output, before, after) = node.cleanup.with(change);
    node.telemetry.pending_releases(node.position, before, after);
    output
}

/// The longest delay before a retry.
const MAX_BACKOFF: Duration = Duration::from_secs(1);
