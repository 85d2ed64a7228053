//! Extending a lock in the background.

use std::{fmt, num::NonZeroU64, sync::Arc, time::Duration};

use crate::{
    error::Error,
    extender::{Extendable, ExtenderEntry, Load, Next},
    lock::{
        Lock, UnlockOutcome,
        lease::{Lease, LeaseState},
    },
    rules::renewal::Renewal,
    runtime::BoxFuture,
};

/// A lock that is extended in the background, a third to a half of its TTL after the last extension. While an
/// extension fails, it is retried every tenth of the TTL, until one succeeds or the validity has ended. All
/// of this comes earlier when clock drift takes more than a third of the TTL.
///
/// The moment is random each time, so that locks taken together are not extended together. When a process
/// holds so many locks that extensions fall behind, the nearest deadlines go first.
///
/// One background task extends all the locks that a lock manager keeps alive on a runtime. It starts with
/// the first guard and ends with the last one. Dropping the guard drops the lock: see [`Lock`] for what that
/// means at the end of a program.
///
/// A lock with a [`min_hold`](crate::LockRequest::min_hold) is extended as often, by what is left of the
/// minimum where that is longer than the TTL: so a server that has lost its keys gets them back.
#[must_use = "keep it, as in `let lock = ..`: one that is dropped is released (`let _ = ..` drops it at once)"]
pub struct KeepAlive {
    /// Dropped first: a lock that is being released is not extended.
    _entry: ExtenderEntry,
    lock: Lock,
}

impl KeepAlive {
    fn new(lock: Lock) -> Self {
        let state = lock.state();
        let nodes = &state.nodes;
        let renewal = Renewal::new(lock.ttl(), nodes.drift(), lock.hold_until(|until| until.max));
        let deadline = state.valid_until();
        let (now, won) = (nodes.now(), state.confirmed());
        let due = renewal.first(now, won, |max| nodes.draw(max));
        let next = Next { due, deadline, load: Load::Light };
        let entry = nodes.extenders.get_or_borrow(|| false).keep(state.lock(), renewal, next);
        Self { _entry: entry, lock }
    }

    /// A view of the lock, for the code that it guards.
    #[must_use]
    pub fn lease(&self) -> Lease {
        self.lock.lease()
    }

    /// The lock's fencing token, see [`Lock::fence`].
    #[must_use]
    pub fn fence(&self) -> Option<NonZeroU64> {
        self.lock.fence()
    }

    /// Whether the lock is valid now, see [`Lock::is_valid`].
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.lock.is_valid()
    }

    /// Returns how long the lock would remain valid if no further extension succeeded.
    ///
    /// The value goes up after each extension, and is zero once the lock has been lost.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.lock.remaining()
    }

    /// Completes when the lock is lost, see [`Lease::lost`].
    pub async fn lost(&self) {
        self.lock.state().ended().await;
    }

    /// Stops extending and returns the lock.
    pub fn stop(self) -> Lock {
        self.lock
    }

    /// Stops extending and releases the lock.
    ///
    /// # Errors
    ///
    /// As [`Lock::unlock`].
    pub async fn unlock(self) -> Result<UnlockOutcome, Error> {
        self.stop().unlock().await
    }
}

impl Lock {
    /// Extends the lock in the background until the guard is dropped: see [`KeepAlive`].
    pub fn keep_alive(self) -> KeepAlive {
        KeepAlive::new(self)
    }
}

impl fmt::Debug for KeepAlive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("KeepAlive").field(&self.lock).finish()
    }
}

impl Extendable for LeaseState {
    fn extend_once(self: Arc<Self>, renewal: Renewal) -> BoxFuture<Option<Next>> {
        Box::pin(async move {
            let nodes = &self.nodes;
            let start = nodes.now();
            let ttl = renewal.ttl(start)?;
            let left = self.valid_until().saturating_duration_since(start);
            let extended = self.extend_within(ttl, renewal.timeout(left), renewal.until()).await;
            let due = match &extended {
                Ok(()) => renewal.next(start, |max| nodes.draw(max)),
                Err(Error::Lost(_)) => return None,
                Err(_) => renewal.retry(nodes.now()),
            };
            let load = match extended {
                Err(Error::NoQuorum(_)) => Load::TooMuch,
                _ if nodes.now() - start > nodes.timeout(ttl) / 4 => Load::Heavy,
                _ => Load::Light,
            };
            Some(Next { due, deadline: self.valid_until(), load })
        })
    }
}
