//! Hides the differences between tokio and smol from the rest of the adapter.
//!
//! redis-rs supports both runtimes, and chooses one each time it connects. The adapter has to spawn its own tasks
//! on the same runtime.

use std::sync::Arc;

use redlock_core::Runtime;
#[cfg(feature = "smol")]
use redlock_core::SmolRuntime;
#[cfg(feature = "tokio")]
use redlock_core::TokioRuntime;

/// The runtime of the caller, as redis-rs finds it: tokio inside of its context, and smol elsewhere. `None`
/// outside of tokio, if only tokio is compiled in.
pub(crate) fn runtime() -> Option<Arc<dyn Runtime>> {
    #[cfg(feature = "tokio")]
    if let Ok(runtime) = TokioRuntime::try_current() {
        return Some(Arc::new(runtime.bound()));
    }
    #[cfg(feature = "smol")]
    let elsewhere: Option<Arc<dyn Runtime>> = Some(Arc::new(SmolRuntime::new()));
    #[cfg(not(feature = "smol"))]
    let elsewhere = None;
    elsewhere
}

/// The future without tokio's cooperative budget: a task that has used it up would find redis-rs' queue
/// "full", and a later request would overtake this one.
#[cfg(feature = "tokio")]
pub(crate) fn unconstrained<F: Future>(future: F) -> impl Future<Output = F::Output> {
    tokio::task::unconstrained(future)
}

/// Only tasks of tokio have a budget.
#[cfg(not(feature = "tokio"))]
pub(crate) fn unconstrained<F: Future>(future: F) -> F {
    future
}
