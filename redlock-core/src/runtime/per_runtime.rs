use std::{
    fmt,
    sync::{Arc, OnceLock},
};

#[cfg(feature = "tokio")]
use super::tokio::Own;

/// A value that lives on a runtime, such as a connection with its task, for authors of a
/// [`LockBackend`](crate::LockBackend): one for each runtime of tokio (with the feature `tokio`), and one for
/// all others.
///
/// A value stands still while nobody drives its runtime, or while all threads of that compute, and callers on
/// another runtime would wait for it. It is dropped with its runtime.
///
/// On a thread outside of tokio, the value is that of a multi-thread runtime, if one has a value. So a
/// program with one runtime has one value, whichever thread calls.
pub struct PerRuntime<T> {
    make: Box<dyn Fn() -> T + Send + Sync>,
    shared: OnceLock<Arc<T>>,
    #[cfg(feature = "tokio")]
    own: Own<T>,
}

impl<T: Send + Sync + 'static> PerRuntime<T> {
    /// Each value comes from `make`, at its first use. `make` must not use this itself.
    pub fn new(make: impl Fn() -> T + Send + Sync + 'static) -> Self {
        Self {
            make: Box::new(make),
            shared: OnceLock::new(),
            #[cfg(feature = "tokio")]
            own: Own::new(),
        }
    }

    /// Returns the value for the runtime that the caller is in.
    #[inline]
    pub fn get(&self) -> Arc<T> {
        self.get_or_borrow(|| true)
    }

    /// Returns the value for the caller's runtime. A caller outside tokio borrows the value of a multi-thread
    /// runtime only if `may_borrow` returns `true`, because a borrowed value stalls whenever that runtime
    /// does.
    #[inline]
    #[cfg_attr(not(feature = "tokio"), allow(unused_variables, reason = "only tokio has values to borrow"))]
    pub(crate) fn get_or_borrow(&self, may_borrow: fn() -> bool) -> Arc<T> {
        #[cfg(feature = "tokio")]
        if let Some(value) = self.own.get(&self.make, may_borrow) {
            return value;
        }
        self.shared.get_or_init(|| Arc::new((self.make)())).clone()
    }
}

impl<T> fmt::Debug for PerRuntime<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PerRuntime").finish_non_exhaustive()
    }
}
