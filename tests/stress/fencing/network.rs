//! Simulates an unreliable network between a client and a server in the fencing stress test. `FaultyNetwork`
//! wraps a backend, and randomly drops or delays its requests and replies. It also sends some fencing
//! requests a second time, after a delay.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use rand::{RngExt, rngs::ChaCha8Rng};
use redlock_core::{
    BackendError, BackendErrorKind, LockBackend,
    node::{Acquire, AcquireFenced, AcquireReply, Answer, Extend, FencedReply, Raise, Release, ReleaseReply},
};

use super::{RunState, scripts::BuggyNode};

/// Counts the network faults that were injected during a run, and the raise requests that the clients sent.
#[derive(Debug, Default)]
pub struct Counts {
    /// The number of requests that were dropped before they reached the server.
    pub lost_requests: AtomicU64,
    /// The number of requests that were delayed.
    pub late_requests: AtomicU64,
    /// The number of replies that were dropped after the server had executed the request.
    pub lost_replies: AtomicU64,
    /// The number of replies that were delayed.
    pub late_replies: AtomicU64,
    /// The number of requests that were sent a second time.
    pub repeats: AtomicU64,
    /// The number of requests that raised a server's counter to a new lock's fencing token, in the extra
    /// round trip of an acquire. Raises that also extend a lock are not counted.
    pub raises: AtomicU64,
}

impl Counts {
    pub(super) fn snapshot(&self) -> Self {
        let copy = |count: &AtomicU64| AtomicU64::new(count.load(Ordering::Relaxed));
        Self {
            lost_requests: copy(&self.lost_requests),
            late_requests: copy(&self.late_requests),
            lost_replies: copy(&self.lost_replies),
            late_replies: copy(&self.late_replies),
            repeats: copy(&self.repeats),
            raises: copy(&self.raises),
        }
    }
}

/// A backend that injects random network faults between one client and one server.
#[derive(Debug)]
pub(super) struct FaultyNetwork {
    node: Arc<BuggyNode>,
    state: Arc<RunState>,
    rng: Mutex<ChaCha8Rng>,
}

/// The faults that were randomly chosen for one request.
struct RequestFaults {
    request_is_lost: bool,
    request_is_late_by: Duration,
    reply_is_lost: bool,
    reply_is_late_by: Duration,
    repeated_after: Option<Duration>,
}

impl FaultyNetwork {
    pub(super) fn new(node: BuggyNode, state: &Arc<RunState>, rng: ChaCha8Rng) -> Arc<Self> {
        Arc::new(Self { node: Arc::new(node), state: state.clone(), rng: Mutex::new(rng) })
    }

    fn choose_faults(&self) -> RequestFaults {
        let mut rng = self.rng.lock().unwrap_or_else(PoisonError::into_inner);
        let mut late =
            || Duration::from_micros(if rng.random_bool(0.25) { rng.random_range(0..5_000) } else { 0 });
        let (request_is_late_by, reply_is_late_by) = (late(), late());
        let repeated = rng.random_bool(0.05).then(|| rng.random_range(0..50_000));
        RequestFaults {
            request_is_lost: rng.random_bool(0.05),
            request_is_late_by,
            reply_is_lost: rng.random_bool(0.05),
            reply_is_late_by,
            repeated_after: repeated.map(Duration::from_micros),
        }
    }

    /// Runs `request` with random faults, and returns the result that the client sees. If the request is to
    /// be duplicated, calls `repeat` with the delay after which to send the copy.
    ///
    /// Each request is delayed independently, so a release can reach the server before the acquire that it
    /// undoes.
    async fn send_with_faults<T>(
        &self,
        request: impl Future<Output = Result<T, BackendError>> + Send,
        repeat: impl FnOnce(Duration) + Send,
    ) -> Result<T, BackendError> {
        let (faults, counts) = (self.choose_faults(), &self.state.counts);
        if let Some(after) = faults.repeated_after {
            repeat(after);
        }
        if faults.request_is_lost {
            counts.lost_requests.fetch_add(1, Ordering::Relaxed);
            return Err(lost());
        }
        if !faults.request_is_late_by.is_zero() {
            counts.late_requests.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(faults.request_is_late_by).await;
        }
        let reply = request.await;
        if !faults.reply_is_late_by.is_zero() {
            counts.late_replies.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(faults.reply_is_late_by).await;
        }
        if faults.reply_is_lost {
            counts.lost_replies.fetch_add(1, Ordering::Relaxed);
            return Err(lost());
        }
        reply
    }
}

#[async_trait]
impl LockBackend for FaultyNetwork {
    async fn acquire(&self, request: Acquire<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.send_with_faults(self.node.acquire(request), |_| ()).await
    }

    async fn extend(&self, request: Extend<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.send_with_faults(self.node.extend(request), |_| ()).await
    }

    async fn release(&self, request: Release<'_>) -> Result<Answer<ReleaseReply>, BackendError> {
        self.send_with_faults(self.node.release(request), |_| ()).await
    }

    fn can_fence(&self) -> bool {
        self.node.can_fence()
    }

    async fn acquire_fenced(&self, request: AcquireFenced<'_>) -> Result<Answer<FencedReply>, BackendError> {
        let repeat = |after| {
            self.state.counts.repeats.fetch_add(1, Ordering::Relaxed);
            let (node, ttl, proposal) = (self.node.clone(), request.ttl, request.proposal);
            let (resources, token) = (request.resources.clone(), request.token.clone());
            tokio::spawn(async move {
                tokio::time::sleep(after).await;
                let acquire = Acquire::new(&resources, &token, ttl, REPEAT_TIMEOUT);
                let _ = node.acquire_fenced(AcquireFenced::new(acquire, proposal, None)).await;
            });
        };
        // Send no duplicates while a deliberate bug is enabled. The client's own requests are enough to
        // expose the bug.
        let repeat = |after| {
            if self.node.is_bug_free() {
                repeat(after)
            }
        };
        self.send_with_faults(self.node.acquire_fenced(request), repeat).await
    }

    async fn raise(&self, request: Raise<'_>) -> Result<Answer<FencedReply>, BackendError> {
        if request.ttl.is_none() {
            self.state.counts.raises.fetch_add(1, Ordering::Relaxed);
        }
        let repeat = |after| {
            self.state.counts.repeats.fetch_add(1, Ordering::Relaxed);
            let (node, fence) = (self.node.clone(), request.fence);
            let (resources, token) = (request.resources.clone(), request.token.clone());
            tokio::spawn(async move {
                tokio::time::sleep(after).await;
                let _ = node.raise(Raise::new(&resources, &token, fence, None, REPEAT_TIMEOUT)).await;
            });
        };
        let repeat = |after| {
            if self.node.is_bug_free() {
                repeat(after)
            }
        };
        self.send_with_faults(self.node.raise(request), repeat).await
    }

    fn name(&self) -> Option<&str> {
        self.node.name()
    }

    fn timed_out(&self, timeout: Duration) -> BackendError {
        self.node.timed_out(timeout)
    }
}

fn lost() -> BackendError {
    BackendError::new(BackendErrorKind::Indeterminate, "lost on purpose")
}

/// The timeout of a duplicated request.
const REPEAT_TIMEOUT: Duration = Duration::from_secs(1);
