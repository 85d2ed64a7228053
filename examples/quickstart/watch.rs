//! Tracks which nodes are up, for the demo's output. The votes on a lock cannot show this: an attempt
//! succeeds as soon as a quorum grants it, so a node that is down looks the same as a node that is slightly
//! slower. The remaining requests continue in the background, though. This module wraps each backend to
//! record how every request ends.

use std::{
    collections::BTreeSet,
    future::Future,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use redlock_redis_rs::{
    NodeOutcome, async_trait,
    node::{Acquire, AcquireReply, Answer, BackendError, Extend, LockBackend, Release, ReleaseReply},
};

use crate::timeline::Timeline;

/// The failure or recovery of a node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HealthChange {
    pub(crate) at: Duration,
    pub(crate) node: usize,
    pub(crate) is_up: bool,
}

/// The history of all node failures and recoveries during the run.
#[derive(Debug)]
pub(crate) struct Health {
    timeline: Arc<Timeline>,
    changes: Mutex<Vec<HealthChange>>,
}

impl Health {
    pub(crate) fn new(timeline: Arc<Timeline>) -> Self {
        Self { timeline, changes: Mutex::default() }
    }

    #[cfg(test)]
    pub(crate) fn changes(&self) -> Vec<HealthChange> {
        self.lock_changes().clone()
    }

    /// Returns the positions of the nodes that were down at the time `at`.
    pub(crate) fn down(&self, at: Duration) -> BTreeSet<usize> {
        let mut down = BTreeSet::new();
        for change in self.lock_changes().iter().filter(|change| change.at <= at) {
            if change.is_up {
                down.remove(&change.node);
            } else {
                down.insert(change.node);
            }
        }
        down
    }

    /// Records the result of a request, and prints a line if the node's state has changed. A node counts as
    /// down from the start of its first failed request until its next successful reply.
    fn record(&self, node: usize, requested_at: Duration, failure: Option<String>) {
        let now = self.timeline.now();
        let mut changes = self.lock_changes();
        let last = changes.iter().rev().find(|change| change.node == node);
        let was_up = last.is_none_or(|change| change.is_up);
        let is_up = failure.is_none();
        // Ignore a result that confirms the known state. Also ignore a request that was sent before the last
        // change, because its result is out of date.
        if is_up == was_up || last.is_some_and(|change| requested_at < change.at) {
            return;
        }
        changes.push(HealthChange { at: if is_up { now } else { requested_at }, node, is_up });
        let what = failure.map_or("is up again".into(), |why| format!("is down: {why}"));
        self.timeline.health_change(now, node, &what);
    }

    fn lock_changes(&self) -> MutexGuard<'_, Vec<HealthChange>> {
        self.changes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A backend wrapper that reports the result of each request to `Health`, and returns that result unchanged.
/// It forwards only the methods that this demo needs. See the `wrapper` example for a complete wrapper.
#[derive(Debug)]
pub(crate) struct ObservedNode {
    node: Arc<dyn LockBackend>,
    position: usize,
    health: Arc<Health>,
}

impl ObservedNode {
    pub(crate) fn new(node: Arc<dyn LockBackend>, position: usize, health: Arc<Health>) -> Self {
        Self { node, position, health }
    }

    /// Awaits `request`, and records whether it succeeded.
    async fn observe<T>(
        &self,
        timeout: Duration,
        request: impl Future<Output = Result<T, BackendError>>,
    ) -> Result<T, BackendError> {
        let mut guard = RequestGuard {
            observed: self,
            requested_at: self.health.timeline.now(),
            timeout,
            finished: false,
        };
        let result = request.await;
        guard.finish(result.as_ref().err());
        result
    }
}

#[async_trait]
impl LockBackend for ObservedNode {
    async fn acquire(&self, request: Acquire<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.observe(request.timeout, self.node.acquire(request)).await
    }

    async fn extend(&self, request: Extend<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.observe(request.timeout, self.node.extend(request)).await
    }

    async fn release(&self, request: Release<'_>) -> Result<Answer<ReleaseReply>, BackendError> {
        self.observe(request.timeout, self.node.release(request)).await
    }

    fn name(&self) -> Option<&str> {
        self.node.name()
    }
}

/// A guard for one in-flight request, which records a timeout even if the request's future is dropped.
struct RequestGuard<'a> {
    observed: &'a ObservedNode,
    requested_at: Duration,
    timeout: Duration,
    finished: bool,
}

impl RequestGuard<'_> {
    fn finish(&mut self, error: Option<&BackendError>) {
        self.finished = true;
        let failure = error.map(|error| NodeOutcome::Failed(error.clone()).to_string());
        self.observed.health.record(self.observed.position, self.requested_at, failure);
    }
}

impl Drop for RequestGuard<'_> {
    /// Records a timeout if the request was dropped after its timeout had passed. The lock manager enforces
    /// the same timeout as the backend, so it may drop the request before the backend can return an error.
    fn drop(&mut self) {
        let waited = self.observed.health.timeline.now().saturating_sub(self.requested_at);
        if !self.finished && waited >= self.timeout {
            self.finish(Some(&BackendError::timed_out(self.timeout)));
        }
    }
}
