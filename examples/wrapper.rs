//! A backend that wraps another backend, here to log failed requests.
//!
//! ```text
//! cargo run --example wrapper
//! ```
//!
//! `LockBackend` has only three required methods, but a wrapper must forward every method. If it relies on a
//! default method, it still compiles and acquires locks, but it silently loses a protection or a feature of
//! the inner backend. The worst case is `server`: without it, a server that is listed twice gets two votes.

use std::{error::Error, sync::Arc, time::Duration};

use redlock_redis_rs::{
    MemoryBackend, Redlock, TokioRuntime, async_trait,
    node::{
        Acquire, AcquireFenced, AcquireReply, Annotate, BackendError, Extend, FencedReply, HoldBack, Inspect,
        KeyState, LockBackend, Raise, Release, ReleaseReply, Replace, ServerInfo, Shorten, Watch,
    },
};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let runtime = TokioRuntime::current();
    let servers = ["a", "b", "c"].map(|name| MemoryBackend::new(runtime.clone()).with_name(name));
    servers[0].shut_down();

    let redlock = Redlock::builder(runtime).nodes(servers.map(|inner| Logged { inner })).build()?;
    let lock = redlock.lock("report", Duration::from_secs(10)).await?;
    println!("two of three servers granted the lock");
    lock.unlock().await?;
    Ok(())
}

/// Forwards every request to `inner`, and prints a line when a request fails.
#[derive(Debug)]
struct Logged<B> {
    inner: B,
}

impl<B: LockBackend> Logged<B> {
    fn log<T>(&self, request: &str, result: Result<T, BackendError>) -> Result<T, BackendError> {
        if let Err(error) = &result {
            // Only the kind is printed, because a server's message can repeat the lock's secret token. Call
            // `BackendError::redact` first if you need the message.
            println!("{request} failed on server {}: {}", self.name().unwrap_or("?"), error.kind());
        }
        result
    }
}

// With this lint, clippy reports any method that the wrapper does not forward, including methods that a later
// version adds to the trait.
//
// Do not await anything before you call the inner backend. Requests must reach the server in the order in
// which they were first polled, or a release could overtake the acquire that it is meant to undo.
#[deny(clippy::missing_trait_methods)]
#[async_trait]
impl<B: LockBackend> LockBackend for Logged<B> {
    async fn acquire(&self, request: Acquire<'_>) -> Result<AcquireReply, BackendError> {
        self.log("acquire", self.inner.acquire(request).await)
    }

    async fn extend(&self, request: Extend<'_>) -> Result<AcquireReply, BackendError> {
        self.log("extend", self.inner.extend(request).await)
    }

    async fn release(&self, request: Release<'_>) -> Result<ReleaseReply, BackendError> {
        self.log("release", self.inner.release(request).await)
    }

    // The lock manager uses the server's identity to give each server one vote.
    fn server(&self) -> Option<Arc<ServerInfo>> {
        self.inner.server()
    }

    // The restart guard uses the uptime to exclude a server that may have forgotten its locks.
    fn uptime(&self) -> Result<Duration, BackendError> {
        self.inner.uptime()
    }

    fn name(&self) -> Option<&str> {
        self.inner.name()
    }

    fn has_connected(&self) -> bool {
        self.inner.has_connected()
    }

    fn timed_out(&self, timeout: Duration) -> BackendError {
        self.inner.timed_out(timeout)
    }

    fn can_shorten(&self) -> bool {
        self.inner.can_shorten()
    }

    async fn shorten(&self, request: Shorten<'_>) -> Result<AcquireReply, BackendError> {
        self.log("shorten", self.inner.shorten(request).await)
    }

    fn can_fence(&self) -> bool {
        self.inner.can_fence()
    }

    async fn acquire_fenced(&self, request: AcquireFenced<'_>) -> Result<FencedReply, BackendError> {
        self.log("acquire_fenced", self.inner.acquire_fenced(request).await)
    }

    async fn raise(&self, request: Raise<'_>) -> Result<FencedReply, BackendError> {
        self.log("raise", self.inner.raise(request).await)
    }

    fn can_share(&self) -> bool {
        self.inner.can_share()
    }

    async fn hold_back(&self, request: HoldBack<'_>) -> Result<(), BackendError> {
        self.log("hold_back", self.inner.hold_back(request).await)
    }

    fn can_annotate(&self) -> bool {
        self.inner.can_annotate()
    }

    async fn annotate(&self, request: Annotate<'_>) -> Result<(), BackendError> {
        self.log("annotate", self.inner.annotate(request).await)
    }

    async fn replace(&self, request: Replace<'_>) -> Result<AcquireReply, BackendError> {
        self.log("replace", self.inner.replace(request).await)
    }

    async fn inspect(&self, request: Inspect<'_>) -> Result<Vec<KeyState>, BackendError> {
        self.log("inspect", self.inner.inspect(request).await)
    }

    async fn watch(&self, request: Watch<'_>) -> Result<(), BackendError> {
        self.log("watch", self.inner.watch(request).await)
    }
}

#[cfg(test)]
mod tests {
    use redlock_core::conformance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn wrapper_gets_the_same_conformance_report_as_the_inner_backend() {
        let runtime = TokioRuntime::current();
        let inner = MemoryBackend::new(runtime.clone());
        let expected = conformance::check(&inner, &runtime).await.unwrap();
        let report = conformance::check(&Logged { inner }, &runtime).await.unwrap();
        assert_eq!(report.to_string(), expected.to_string());
    }

    #[tokio::test(start_paused = true)]
    async fn server_that_is_listed_twice_has_one_vote() {
        let runtime = TokioRuntime::current();
        let (listed_twice, down) = (MemoryBackend::new(runtime.clone()), MemoryBackend::new(runtime.clone()));
        down.shut_down();
        let nodes = [listed_twice.clone(), listed_twice, down].map(|inner| Logged { inner });
        let redlock = Redlock::builder(runtime).nodes(nodes).build().unwrap();
        assert!(redlock.try_lock("report", Duration::from_secs(10)).await.is_err());
    }
}
