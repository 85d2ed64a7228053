//! The request that waits for a release notification. A client whose acquire was refused sends it, so that
//! the client can retry as soon as the keys are free instead of waiting for its retry delay to end.

use std::time::Duration;

use crate::resources::Resources;

/// A request to wait until keys are free, for [`LockBackend::watch`](crate::LockBackend::watch).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Watch<'a> {
    /// The keys to watch.
    pub resources: &'a Resources,
    /// The longest time to wait, including the time to connect.
    pub timeout: Duration,
    /// Whether the watch is allowed to complete as soon as the server reports a change to the keys.
    ///
    /// An eager watch saves a round trip, because it does not read the keys again to check that they are
    /// free. Extending a lock also changes its keys, so an eager watch can complete while the lock is still
    /// held. A backend may ignore this field.
    pub eager: bool,
    /// Whether the watch is for a reader that the node refused because a writer is waiting. See
    /// [`hold_back`](crate::LockBackend::hold_back).
    ///
    /// Such a watch waits until new readers are admitted again. It does not wait for the current readers to
    /// release the keys.
    pub shared: bool,
}

impl<'a> Watch<'a> {
    /// Creates a request with `eager` and `shared` set to `false`.
    #[must_use]
    pub fn new(resources: &'a Resources, timeout: Duration) -> Self {
        Self { resources, timeout, eager: false, shared: false }
    }

    /// Returns the request with `eager` set. The watch is then allowed to complete as soon as a key changes,
    /// without checking that the keys are free.
    #[must_use]
    pub fn eager(self) -> Self {
        Self { eager: true, ..self }
    }

    /// Returns the request with `shared` set, so that the watch waits until the node admits new readers of a
    /// [shared lock](crate::LockBackend#shared-locks) again.
    #[must_use]
    pub fn sharing(self) -> Self {
        Self { shared: true, ..self }
    }
}
