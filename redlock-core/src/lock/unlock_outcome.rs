//! Defines [`UnlockOutcome`], the result of releasing a lock that was not lost.

use std::time::Duration;

use crate::error::Error;

/// What a successful [`Lock::unlock`](crate::Lock::unlock) did with the lock's keys.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum UnlockOutcome {
    /// The lock was valid when the unlock began, and a quorum of the servers still had its keys and has
    /// removed them.
    Released,
    /// The lock still excludes other clients, because its [`min_hold`](crate::LockRequest::min_hold) has not
    /// passed. The keys expire when the minimum hold ends, even if this process exits.
    ///
    /// The lock was valid when the unlock began, but this outcome does not confirm that the servers still had
    /// its keys. You get it even if no server replies.
    #[non_exhaustive]
    Kept {
        /// The shortest time for which no other client can acquire the lock. The keys outlive this time by
        /// the allowance for [clock drift](crate::RedlockBuilder::drift_factor). A server that the release
        /// could not reach keeps them for up to one TTL longer than this time.
        remaining: Duration,
    },
    /// A quorum still held the lock, but a task has a clone of its [`Lease`](crate::Lease), so the lock is
    /// released when the last clone is dropped. Only
    /// [`LockRequest::with_outcome`](crate::LockRequest::with_outcome) returns this.
    Deferred,
    /// The lock was valid when the unlock began, but the replies do not show whether the servers still had
    /// its keys. One faulty server can cause this outcome.
    ///
    /// You no longer hold the lock. The library retries the release in the background, until the release
    /// succeeds or the keys have expired. The exception is `with_outcome` while a task still has a
    /// [`Lease`](crate::Lease): the lock is then released when the last clone is dropped.
    #[non_exhaustive]
    Unconfirmed {
        /// An [`Error::NoQuorum`] or an [`Error::Rejected`], which lists the servers' replies.
        reason: Error,
    },
}

impl UnlockOutcome {
    /// Turns the error of a release into [`Unconfirmed`](Self::Unconfirmed), unless the lock was lost.
    pub(crate) fn unless_lost(error: Error) -> Result<Self, Error> {
        if let Error::Lost(_) = error { Err(error) } else { Ok(Self::Unconfirmed { reason: error }) }
    }
}

/// Two unconfirmed releases are equal if their reasons have the same message.
impl PartialEq for UnlockOutcome {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Released, Self::Released) | (Self::Deferred, Self::Deferred) => true,
            (Self::Kept { remaining }, Self::Kept { remaining: other }) => remaining == other,
            (Self::Unconfirmed { reason }, Self::Unconfirmed { reason: other }) => {
                reason.to_string() == other.to_string()
            }
            _ => false,
        }
    }
}

impl Eq for UnlockOutcome {}
