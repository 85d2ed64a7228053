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
    cfg_select! {
        feature = "smol" => Some(Arc::new(SmolRuntime::new())),
        _ => None,
    }
}

/// Exempts `future` from tokio's cooperative scheduling, to keep requests in order.
///
/// Once a task has used up its budget, tokio makes it yield before it can add a command to redis-rs's queue,
/// even if the queue has space. A later request could then overtake that command.
pub(crate) fn unconstrained<F: Future>(future: F) -> impl Future<Output = F::Output> {
    cfg_select! {
        feature = "tokio" => tokio::task::unconstrained(future),
        _ => future,
    }
}
