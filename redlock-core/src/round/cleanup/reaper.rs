//! The reaper is a background task that retries the failed releases of one node, so that leftover keys do not
//! block other clients until their TTL expires.
//!
//! A reaper is spawned when a release is added to the node's cleanup queue, and exits when the queue is
//! empty. While the node keeps failing, the reaper sends one release at a time and backs off exponentially.
//! Once the node replies, the reaper sends growing batches, because an outage can leave many releases.
//!
//! A release that the node refuses, for example because of the credentials, is retried once a second until
//! the keys have expired.

use std::{future::poll_fn, slice, sync::Arc, time::Duration};

use futures_util::future::join_all;

use crate::{
    backend::BackendErrorKind,
    round::{
        claim::Claim,
        cleanup::queue::{PendingRelease, Queue},
        node::NodeEntry,
        node_request::NodeRequest,
        request::{Action, Request},
    },
    rules::reply::NodeOutcome,
    runtime::within,
};

/// Queues a retry of the claim's release on `node`, and spawns a reaper if the node needs one.
pub(crate) fn schedule_release(node: &Arc<NodeEntry>, claim: &Arc<Claim>) {
    let settings = &node.settings;
    let now = settings.now();
    let due = now + settings.base_timeout(claim.ledger.ttl()).min(MAX_BACKOFF);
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
    node: Arc<NodeEntry>,
    /// The ID that the queue assigned to this reaper. The queue uses it to recognize a reaper that was
    /// replaced.
    id: u64,
}

impl Reaper {
    /// Retries releases until the queue is empty or another reaper has replaced this one.
    async fn run(self) {
        let (node, settings) = (&self.node, &self.node.settings);
        let (mut backoff, mut batch_size) = (Duration::ZERO, 1);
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
            let batch = with_queue(node, |queue| queue.due_releases(batch_size, now));
            let timeouts = batch.iter().map(|pending| settings.base_timeout(pending.claim.ledger.ttl()));
            let timeout = timeouts.max().unwrap_or_default();
            with_queue(node, |queue| queue.check_in(self.id, now + timeout));
            let failures = join_all(batch.into_iter().map(|pending| self.retry(pending))).await;
            (backoff, batch_size) = match failures.into_iter().flatten().next() {
                None => (Duration::ZERO, (2 * batch_size).min(MAX_BATCH)),
                // A rejection lasts until an operator fixes the configuration, so a quick retry is pointless.
                Some(BackendErrorKind::Rejected) => (MAX_BACKOFF, 1),
                Some(BackendErrorKind::Indeterminate | BackendErrorKind::Transient) => {
                    ((backoff * 2).clamp(timeout.min(MAX_BACKOFF), MAX_BACKOFF), 1)
                }
            };
            if !backoff.is_zero() {
                settings.runtime.sleep(backoff).await;
            }
        }
    }

    /// Retries one release and updates the queue. Returns the kind of error if the retry failed.
    async fn retry(&self, pending: PendingRelease) -> Option<BackendErrorKind> {
        if let NodeOutcome::Failed(error) = retry_release(&self.node, &pending.claim).await {
            with_queue(&self.node, |queue| queue.postpone(pending));
            return Some(error.kind());
        }
        with_queue(&self.node, |queue| queue.complete(&pending));
        None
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
async fn retry_release(node: &Arc<NodeEntry>, claim: &Arc<Claim>) -> NodeOutcome {
    let timeout = node.settings.base_timeout(claim.ledger.ttl());
    let request = Request { claim: claim.clone(), action: Action::RetryRelease, timeout };
    let (mut node_request, mut sent) = (NodeRequest::new(node, slice::from_ref(node), &request), None);
    let finished =
        within(&*node.settings.runtime, timeout, poll_fn(|cx| node_request.poll(&mut sent, cx))).await;
    finished.unwrap_or_else(|| node_request.time_out()).reply.outcome
}

/// Calls `change` with the node's cleanup queue locked, and reports the queue's new length to the telemetry.
fn with_queue<T>(node: &NodeEntry, change: impl FnOnce(&mut Queue) -> T) -> T {
    let (output, before, after) = node.cleanup.with(change);
    node.telemetry.pending_releases(node.position, before, after);
    output
}

/// The longest delay before a retry.
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// The most releases that a reaper has in flight.
const MAX_BATCH: usize = 64;
