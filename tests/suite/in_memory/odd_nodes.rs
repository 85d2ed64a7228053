//! A faulty backend for tests that need a release to keep failing. It wraps an in-memory node, fails the
//! releases of one particular resource, and passes on all other acquires, extensions and releases.

use redlock_core::{
    BackendError, BackendErrorKind, LockBackend, MemoryBackend, async_trait,
    node::{Acquire, AcquireReply, Answer, Extend, Release, ReleaseReply},
};

/// A node that fails with a transient error whenever a release includes the resource "stubborn".
#[derive(Debug)]
pub(crate) struct Stubborn(pub(crate) MemoryBackend);

#[async_trait]
impl LockBackend for Stubborn {
    async fn acquire(&self, request: Acquire<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.0.acquire(request).await
    }

    async fn extend(&self, request: Extend<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.0.extend(request).await
    }

    async fn release(&self, request: Release<'_>) -> Result<Answer<ReleaseReply>, BackendError> {
        if request.resources.iter().any(|name| name == "stubborn") {
            return Err(BackendError::new(BackendErrorKind::Transient, "no"));
        }
        self.0.release(request).await
    }
}
