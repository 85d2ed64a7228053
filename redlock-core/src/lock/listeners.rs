//! Finds out whether the closure of `using` is itself waiting for the loss of its lock.
//!
//! `using` does not poll a closure whose lock has expired, unless the closure is waiting in `Lease::lost`. A
//! future cannot tell which task polls it, so `using` records its thread for the duration of each poll. A
//! `lost` future that is polled on that thread in the meantime must be part of the closure.

use std::{
    ptr,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

/// Counts the `Lease::lost` futures that the closure of `using` is waiting for.
#[derive(Debug, Default)]
pub(crate) struct Listeners {
    /// The [ID](thread_id) of the thread that is polling the closure, or zero between polls.
    polling_thread: AtomicUsize,
    count: AtomicUsize,
}

impl Listeners {
    /// Runs `poll`, which polls the closure.
    pub(crate) fn in_closure<T>(&self, poll: impl FnOnce() -> T) -> T {
        self.polling_thread.store(thread_id(), Relaxed);
        let polled = poll();
        self.polling_thread.store(0, Relaxed);
        polled
    }

    /// Returns a guard that counts the caller as a listener, or `None` if the caller is not part of the
    /// closure.
    pub(crate) fn register(&self) -> Option<Listener<'_>> {
        (self.polling_thread.load(Relaxed) == thread_id()).then(|| {
            self.count.fetch_add(1, Relaxed);
            Listener(self)
        })
    }

    /// Returns whether the closure is waiting for the loss of its lock.
    pub(crate) fn any(&self) -> bool {
        self.count.load(Relaxed) > 0
    }
}

/// A `Lease::lost` future that the closure is waiting for. Dropping the guard ends the wait.
pub(crate) struct Listener<'a>(&'a Listeners);

impl Drop for Listener<'_> {
    fn drop(&mut self) {
        self.0.count.fetch_sub(1, Relaxed);
    }
}

/// Returns a nonzero number that no other running thread has. Unlike a `ThreadId`, it fits in an atomic.
fn thread_id() -> usize {
    thread_local!(static MARKER: u8 = const { 0 });
    MARKER.with(|marker| ptr::from_ref(marker).addr())
}
