//! Hides the differences between tokio and smol from the rest of the adapter.
//!
//! redis-rs supports both runtimes, and chooses one each time it connects. The adapter has to spawn its own
//! tasks on the same runtime.

use std::sync::Arc;

use redlock_core::Runtime;
#[cfg(feature = "smol")]
use redlock_core::SmolRuntime;
#[cfg(feature = "tokio")]
use redlock_core::TokioRuntime;

/// Returns the runtime that redis-rs would choose for the caller: tokio inside a tokio runtime, and smol
/// otherwise. Returns `None` outside a tokio runtime if the `smol` feature is disabled.
pub(crate) fn runtime() -> Option<Arc<dyn Runtime>> {
    #[cfg(feature = "tokio")]
    if let Ok(runtime) = TokioRuntime::try_current() {
        return Some(Arc::new(runtime.bound()));
    }
    #[cfg(feature = "smol")]
    let fallback: Option<Arc<dyn Runtime>> = Some(Arc::new(SmolRuntime::new()));
    #[cfg(not(feature = "smol"))]
    let fallback = None;
    fallback
}

/// Exempts `future` from tokio's cooperative scheduling, to keep requests in order.
///
/// Once a task has used up its budget, tokio makes it yield before it can add a command to redis-rs's queue,
/// even if the queue has space. A later request could then overtake that command.
#[cfg(feature = "tokio")]
pub(crate) fn unconstrained<F: Future>(future: F) -> impl Future<Output = F::Output> {
    tokio::task::unconstrained(future)
}

/// Returns `future` unchanged, because only tokio has a cooperative scheduling budget.
#[cfg(not(feature = "tokio"))]
pub(crate) fn unconstrained<F: Future>(future: F) -> F {
    future
}
