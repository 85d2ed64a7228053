//! Tracks whether a node is responsive and how many requests to it are in flight, so that rounds can avoid
//! waiting for a node that is down.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use super::NodeEntry;
use crate::{
    backend::{BackendError, BackendErrorKind},
    rules::reply::{NodeOutcome, NodeReply},
    runtime::Origin,
    settings::MIN_TIMEOUT,
};

/// What the client has learned from a node's replies and timeouts.
#[derive(Debug, Default)]
pub(super) struct Health {
    /// Whether a request has gone unanswered, and the node has not replied to any request since.
    unresponsive: AtomicBool,
    /// The error with which the node was last marked as unresponsive.
    last_error: Mutex<Option<BackendError>>,
    /// The number of replies that the node has sent, including error replies.
    reply_count: AtomicU64,
    /// The number of requests that have been sent. The count also numbers the requests, from 1.
    sent: AtomicU64,
    /// The highest number of a request that the node has replied to.
    newest_answered: AtomicU64,
    /// Counts the requests in flight: each holds a clone of this `Arc`.
    in_flight: Arc<()>,
    /// When the last trial request was let through in spite of the node's backlog.
    last_trial: Mutex<Option<Instant>>,
}

impl NodeEntry {
    pub(crate) fn has_connected(&self) -> bool {
        self.health.reply_count.load(Ordering::Relaxed) > 0 || self.backend.has_connected()
    }

    pub(crate) fn is_unresponsive(&self) -> bool {
        self.health.unresponsive.load(Ordering::Relaxed)
    }

    /// Returns the number of requests that a new request would queue behind. A connection answers in order,
    /// so these are the requests that were sent after the newest answered request.
    ///
    /// Older requests do not count even if they are still in flight. Their callers have stopped polling them,
    /// or they went to a failed server of a Cluster, so they delay no other request.
    pub(in crate::round) fn queue_length(&self) -> u64 {
        self.health
            .sent
            .load(Ordering::Relaxed)
            .saturating_sub(self.health.newest_answered.load(Ordering::Relaxed))
    }

    /// Returns the node's last error as a reply, or `None` if the node is responsive.
    pub(crate) fn known_failure(&self) -> Option<NodeReply> {
        let error = || self.health.last_error.lock().unwrap_or_else(PoisonError::into_inner).clone();
        self.is_unresponsive().then(error).flatten().map(|error| self.failed(error))
    }

    /// Returns whether an acquire request should skip this node.
    ///
    /// A node is skipped if it is unresponsive and a `quorum` of other nodes have far fewer requests in
    /// flight, so that rounds can succeed without it. Otherwise a busy client would pile up tens of thousands
    /// of requests for a node that is down, and spend more on them than on the requests that succeed.
    ///
    /// A trial request is let through now and then to notice when the node recovers. The requests already in
    /// flight cannot be relied on for that, because they never finish if their runtime has stalled.
    pub(in crate::round) fn should_skip(&self, nodes: &[Arc<Self>], quorum: usize) -> bool {
        let in_flight = |node: &Self| Arc::strong_count(&node.health.in_flight);
        let has_smaller_backlog =
            |other: &&Arc<Self>| in_flight(other) + MAX_EXTRA_BACKLOG <= in_flight(self);
        self.is_unresponsive()
            && in_flight(self) > MAX_EXTRA_BACKLOG
            && nodes.iter().filter(has_smaller_backlog).count() >= quorum
            && !self.allow_trial_request()
    }

    /// Returns whether a trial request may be sent now, and records the time if so. At most one is allowed in
    /// each `MIN_TIMEOUT`.
    fn allow_trial_request(&self) -> bool {
        let (now, mut last_trial) =
            (self.settings.now(), self.health.last_trial.lock().unwrap_or_else(PoisonError::into_inner));
        let is_due = last_trial.is_none_or(|at| now.saturating_duration_since(at) >= MIN_TIMEOUT);
        if is_due {
            *last_trial = Some(now);
        }
        is_due
    }

    /// Registers a request as in flight until the returned value is dropped.
    pub(in crate::round) fn begin_request(&self) -> InFlightRequest {
        let (reply_count_at_start, origin) =
            (self.health.reply_count.load(Ordering::Relaxed), Origin::here());
        let number = self.health.sent.fetch_add(1, Ordering::Relaxed) + 1;
        InFlightRequest { number, reply_count_at_start, origin, _in_flight: self.health.in_flight.clone() }
    }

    /// Updates the node's health with the outcome of a request. Returns whether the outcome is evidence of
    /// the node's health, good or bad.
    ///
    /// A missing reply marks the node as unresponsive, except in three cases in which the node may be fine:
    /// the timeout was unusually short, the node has answered another request in the meantime, or the
    /// connection closed because the runtime that owned it shut down.
    pub(in crate::round) fn record(
        &self,
        outcome: &NodeOutcome,
        timeout: Duration,
        request: &InFlightRequest,
    ) -> bool {
        let replied =
            !matches!(outcome, NodeOutcome::Failed(error) if error.kind() == BackendErrorKind::Indeterminate);
        if replied {
            self.health.reply_count.fetch_add(1, Ordering::Relaxed);
            self.health.newest_answered.fetch_max(request.number, Ordering::Relaxed);
            self.health.unresponsive.store(false, Ordering::Relaxed);
            return true;
        }
        let informative = self.settings.is_full_timeout(timeout)
            && self.health.reply_count.load(Ordering::Relaxed) == request.reply_count_at_start
            && !request.origin.has_ended();
        if informative && let NodeOutcome::Failed(error) = outcome {
            *self.health.last_error.lock().unwrap_or_else(PoisonError::into_inner) = Some(error.clone());
            self.health.unresponsive.store(true, Ordering::Relaxed);
        }
        informative
    }
}

/// Counts a request as in flight, and holds the facts that `NodeEntry::record` needs if the request gets no
/// reply.
pub(in crate::round) struct InFlightRequest {
    /// The position of the request among all requests to the node.
    number: u64,
    /// The node's reply count when the request was sent.
    reply_count_at_start: u64,
    /// The async runtime from which the request was sent.
    pub(in crate::round) origin: Origin,
    _in_flight: Arc<()>,
}

/// An unresponsive node is skipped once it has this many more requests in flight than a quorum of other
/// nodes.
const MAX_EXTRA_BACKLOG: usize = 1_024;

#[cfg(test)]
mod tests {
    use std::{future::pending, thread};

    use async_trait::async_trait;
    use tokio::runtime::Builder;

    use super::*;
    use crate::{
        TokioRuntime,
        backend::{Acquire, AcquireReply, Answer, Extend, LockBackend, Release, ReleaseReply},
        round::{claim::Claim, nodes::Nodes},
        rules::drift::{Drift, Ttl},
        settings::Settings,
        token::entropy::Entropy,
    };

    /// A backend whose connection is a task on the caller's runtime. A release never gets a reply, and fails
    /// when that runtime shuts down.
    #[derive(Debug)]
    struct RuntimeBoundBackend;

    #[async_trait]
    impl LockBackend for RuntimeBoundBackend {
        async fn acquire(&self, _: Acquire<'_>) -> Result<Answer<AcquireReply>, BackendError> {
            unreachable!()
        }

        async fn extend(&self, _: Extend<'_>) -> Result<Answer<AcquireReply>, BackendError> {
            unreachable!()
        }

        async fn release(&self, _: Release<'_>) -> Result<Answer<ReleaseReply>, BackendError> {
            let ended = tokio::spawn(pending::<()>()).await.unwrap_err();
            Err(BackendError::new(BackendErrorKind::Indeterminate, "broken pipe").with_source(ended))
        }
    }

    #[test]
    #[allow(clippy::disallowed_methods)]
    fn runtime_shutdown_does_not_mark_the_node_unresponsive() {
        let tokio = Builder::new_current_thread().enable_time().build().unwrap();
        let drift = Drift::new(0.01).unwrap();
        let settings = Settings::new(Arc::new(TokioRuntime::new(tokio.handle().clone())), drift);
        let nodes =
            Nodes::new(settings, vec![Box::new(RuntimeBoundBackend)], Entropy::system().unwrap(), None);
        let ttl = Ttl::new(Duration::from_mins(1), drift).unwrap();
        let claim = Arc::new(Claim::handed_over("x".into(), "0".repeat(40).parse().unwrap(), ttl, 1));
        tokio.block_on(async { nodes.release_all(&claim).start().await });
        drop(tokio);
        // The release moves to the library's own thread and fails there. It then stays in the cleanup queue
        // for a second, which is long enough for this loop to see it.
        let has_failed = || {
            thread::sleep(Duration::from_millis(1));
            nodes.get(0).cleanup.with(|_| ()).1 == 1
        };
        assert!((0..10_000).any(|_| has_failed()));
        assert!(!nodes.get(0).is_unresponsive());
    }
}
