//! Puts a fixed distance between a client and an in-memory server.
//!
//! Every kind of request takes the same time, so requests arrive in the order in which they were sent, as
//! they do on one connection. Unlike the network of the main simulation, this one injects no faults.

use std::time::Duration;

use redlock_core::{
    Acquire, AcquireFenced, AcquireReply, Annotate, BackendError, Extend, FencedReply, HoldBack, Inspect,
    KeyState, LockBackend, MemoryBackend, Raise, Release, ReleaseReply, Runtime as _, Watch, async_trait,
};

use crate::harness::sim_runtime::SimRuntime;

/// A server that a client reaches with a fixed round-trip time.
#[derive(Debug)]
pub(super) struct Distant {
    server: MemoryBackend,
    runtime: SimRuntime,
    one_way: Duration,
}

impl Distant {
    pub(super) fn new(server: MemoryBackend, runtime: SimRuntime, round_trip: Duration) -> Self {
        Self { server, runtime, one_way: round_trip / 2 }
    }

    async fn round_trip<T>(&self, request: impl Future<Output = T> + Send) -> T
    where
        T: Send,
    {
        self.runtime.sleep(self.one_way).await;
        let reply = request.await;
        self.runtime.sleep(self.one_way).await;
        reply
    }
}

#[async_trait]
impl LockBackend for Distant {
    async fn acquire(&self, request: Acquire<'_>) -> Result<AcquireReply, BackendError> {
        self.round_trip(self.server.acquire(request)).await
    }

    async fn extend(&self, request: Extend<'_>) -> Result<AcquireReply, BackendError> {
        self.round_trip(self.server.extend(request)).await
    }

    async fn release(&self, request: Release<'_>) -> Result<ReleaseReply, BackendError> {
        self.round_trip(self.server.release(request)).await
    }

    fn can_fence(&self) -> bool {
        true
    }

    async fn acquire_fenced(&self, request: AcquireFenced<'_>) -> Result<FencedReply, BackendError> {
        self.round_trip(self.server.acquire_fenced(request)).await
    }

    async fn raise(&self, request: Raise<'_>) -> Result<FencedReply, BackendError> {
        self.round_trip(self.server.raise(request)).await
    }

    fn can_share(&self) -> bool {
        true
    }

    async fn hold_back(&self, request: HoldBack<'_>) -> Result<(), BackendError> {
        self.round_trip(self.server.hold_back(request)).await
    }

    fn can_annotate(&self) -> bool {
        true
    }

    async fn annotate(&self, request: Annotate<'_>) -> Result<(), BackendError> {
        self.round_trip(self.server.annotate(request)).await
    }

    async fn inspect(&self, request: Inspect<'_>) -> Result<Vec<KeyState>, BackendError> {
        self.round_trip(self.server.inspect(request)).await
    }

    async fn watch(&self, request: Watch<'_>) -> Result<(), BackendError> {
        self.round_trip(self.server.watch(request)).await
    }
}
