//! Records the dropped locks whose release is waiting for a `Lease` to be dropped.
//!
//! `Redlock::idle` waits for these releases. A lease may be kept forever, for example by a health check, so
//! each entry counts only until the lock's keys expire.

use std::{
    collections::BTreeSet,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Instant,
};

/// The deferred releases of one lock manager, ordered by the time at which their keys expire.
#[derive(Debug, Default)]
pub(crate) struct DeferredReleases(Mutex<BTreeSet<DeferredRelease>>);

/// One entry in [`DeferredReleases`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DeferredRelease {
    pub(crate) keys_expire: Instant,
    /// A number that distinguishes locks whose keys expire at the same time.
    pub(crate) lock: usize,
}

impl DeferredReleases {
    pub(crate) fn insert(&self, release: DeferredRelease) {
        self.entries().insert(release);
    }

    pub(crate) fn remove(&self, release: DeferredRelease) {
        self.entries().remove(&release);
    }

    /// Returns whether any of the locks still has keys at `now`.
    pub(crate) fn any_has_keys(&self, now: Instant) -> bool {
        self.entries().last().is_some_and(|last| now < last.keys_expire)
    }

    fn entries(&self) -> MutexGuard<'_, BTreeSet<DeferredRelease>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
