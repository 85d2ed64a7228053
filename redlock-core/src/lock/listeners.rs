//! Finds out whether the closure of `using` is itself waiting for the loss of its lock.
//!
//! `using` does not poll a closure whose lock has expired, unless the closure is waiting in `Lease::lost`. A
//! future cannot tell which task polls it, so `using` marks its thread for the duration of each poll. A
//! `lost` future that is polled on that thread in the meantime must be part of the closure.
//!
//! If calls of `using` are nested, only the innermost call counts. That call may drop its closure without
//! polling it, and the outer closure would then resume without having seen its own loss.

use std::{
    cell::Cell,
    mem::DropGuard,
    ptr,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
};

/// Tracks the `Lease::lost` futures in the closure of `using`.
#[derive(Debug, Default)]
pub(crate) struct Listeners {
    waiting: AtomicUsize,
    was_notified: AtomicBool,
}

impl Listeners {
    /// Runs `poll`, which polls the closure.
    pub(crate) fn in_closure<T>(&self, poll: impl FnOnce() -> T) -> T {
        let _restore = DropGuard::new(POLLED.replace(self), |previous| POLLED.set(previous));
        poll()
    }

    /// Returns a guard that counts the caller as a listener, or `None` if the caller is not part of the
    /// closure.
    pub(crate) fn register(&self) -> Option<Listener<'_>> {
        ptr::eq(POLLED.get(), self).then(|| {
            self.waiting.fetch_add(1, Relaxed);
            Listener(self)
        })
    }

    /// Returns whether the closure is waiting for the loss of its lock.
    pub(crate) fn any(&self) -> bool {
        self.waiting.load(Relaxed) > 0
    }

    /// Returns whether a `Lease::lost` future has completed in the closure, which therefore knows of the
    /// loss.
    pub(crate) fn was_notified(&self) -> bool {
        self.was_notified.load(Relaxed)
    }
}

/// A `Lease::lost` future that the closure is waiting for. Dropping the guard ends the wait.
pub(crate) struct Listener<'a>(&'a Listeners);

impl Listener<'_> {
    /// Ends the wait because the future has completed.
    pub(crate) fn mark_notified(self) {
        self.0.was_notified.store(true, Relaxed);
    }
}

impl Drop for Listener<'_> {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Relaxed);
    }
}

thread_local! {
    /// Identifies the lock whose closure this thread is polling. The pointer is only ever compared.
    static POLLED: Cell<*const Listeners> = const { Cell::new(ptr::null()) };
}
