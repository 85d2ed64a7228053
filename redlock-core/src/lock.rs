//! A lock that its owner holds, and its parts, for a hand-over.

use std::{
    fmt,
    num::NonZeroU64,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::join;

use crate::{
    error::{Error, reply::NodeReply},
    lock::{
        hold::{HoldLimits, HoldUntil},
        lease::{Lease, LeaseState, Share},
    },
    queue::Ticket,
    resources::Resources,
    round::{WonRound, annotation, held, nodes::Nodes},
    rules::validity::Ttl,
    runtime::rarely,
    telemetry::{Call, Kind, Loss, Outcome},
    token::Token,
};

pub(crate) mod hold;
pub(crate) mod keep_alive;
pub(crate) mod latch;
pub(crate) mod lease;

/// A lock: yours for as long as [`is_valid`](Lock::is_valid) returns true.
///
/// * [`unlock`](Lock::unlock) releases it, and returns whether it was still held.
/// * Dropping it sends the release, and waits for nothing. A program that ends right then may take the
///   release with it, and the lock stays for its TTL: end with `unlock().await`, or with
///   [`Redlock::idle`](crate::Redlock::idle). While anybody still has a [`Lease`] of it, the last one to drop
///   it sends the release: what works under a dropped lock stays alone.
/// * [`forget`](Lock::forget) leaves it until its TTL ends.
///
/// If the lock has a [`min_hold`](crate::LockRequest::min_hold) that has not passed, unlocking or dropping it
/// makes the keys expire when the minimum ends.
#[must_use = "keep it, as in `let lock = ..`: one that is dropped is released (`let _ = ..` drops it at once)"]
pub struct Lock {
    state: Share,
    ttl: Ttl,
    attempts: u32,
    took: Duration,
    replies: Vec<NodeReply>,
    /// When it may be released, and when a keep-alive ends, if it has such a time. Boxed, as few locks do.
    until: Option<Box<HoldUntil>>,
    /// Whether `Drop` still has to release it.
    armed: bool,
}

impl Lock {
    /// The lock of a round that was won. Others of the process wait for it behind the ticket.
    pub(crate) fn new(
        nodes: &Arc<Nodes>,
        won: WonRound,
        ttl: Ttl,
        hold: &HoldLimits,
        mut ticket: Ticket,
    ) -> Self {
        let WonRound { claim, start, valid_until, took, replies, fence } = won;
        let until = hold.from(start);
        let valid_until = until.as_ref().map_or(valid_until, |until| until.cut(valid_until));
        if !claim.shared {
            // Calls that want the lock alone go on asking the nodes, as more readers may come.
            ticket.won(start, valid_until);
        }
        let max_hold_end = until.as_ref().and_then(|until| until.max);
        let state = LeaseState::new(nodes.clone(), claim, start, valid_until, max_hold_end, ticket, fence);
        Self { state: Share::of_owner(state), ttl, attempts: 1, took, replies, until, armed: true }
    }

    /// The same lock, whose note has been sent, if it has one.
    pub(crate) async fn annotated(self) -> Self {
        annotation::write(&self.state.nodes, &self.state.claim).await;
        self
    }

    /// The same lock, which took so many attempts more.
    pub(crate) fn after(mut self, attempts: u32) -> Self {
        self.attempts = self.attempts.saturating_add(attempts);
        self
    }

    /// The name, without the lock manager's [`key_prefix`](crate::RedlockBuilder::key_prefix): of a lock on
    /// one of several, the one that it is. Of a lock on several, it is the first.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # async fn example(redlock: redlock_core::Redlock) -> Result<(), redlock_core::Error> {
    /// let lock = redlock.lock_any(["db-1:5432", "db-2:5432"], Duration::from_secs(10)).await?;
    /// let url = format!("postgres://{}/test", lock.name());
    /// # drop(url);
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn name(&self) -> &str {
        self.state.name()
    }

    /// The locked resources.
    #[must_use]
    pub fn resources(&self) -> &Resources {
        &self.state.claim.resources
    }

    /// The value that is stored at the keys.
    #[must_use]
    pub fn token(&self) -> &Token {
        &self.state.claim.token
    }

    /// The fencing token, if the lock was requested with one: see
    /// [`RedlockBuilder::fenced`](crate::RedlockBuilder::fenced) and
    /// [`LockRequest::fenced`](crate::LockRequest::fenced). It is below 2^53, and extensions do not change
    /// it.
    ///
    /// No other lock on one of these resources ever has the same number, and every lock that is requested
    /// after this one was won has a higher one. Send it with each write: a resource that remembers the
    /// highest number and refuses a lower one is safe from a holder that was paused for so long that it has
    /// lost its lock. This does not depend on clocks.
    #[must_use]
    pub fn fence(&self) -> Option<NonZeroU64> {
        self.state.fence
    }

    /// Whether the lock is valid now: no other client can hold it at this instant.
    ///
    /// Any amount of time can pass between this call and your next step.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.state.remaining().is_some()
    }

    /// How long the lock stays valid without an extension: the TTL, minus the time of acquiring it, minus
    /// clock drift. It is zero when the lock is no longer valid.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.state.remaining().unwrap_or_default()
    }

    /// The number of attempts that it took to get the lock, including the last one. Waiting for other calls
    /// of the same lock manager is no attempt.
    #[must_use]
    pub fn attempts(&self) -> u32 {
        self.attempts
    }

    /// How long the winning attempt took, from its first request to its decision.
    #[must_use]
    pub fn took(&self) -> Duration {
        self.took
    }

    /// The reply of each node at the moment when the last attempt won.
    #[must_use]
    pub fn replies(&self) -> &[NodeReply] {
        &self.replies
    }

    /// A view of the lock, for the code that it guards.
    #[must_use]
    pub fn lease(&self) -> Lease {
        Lease::new(self.state.clone())
    }

    /// Extends the lock to `ttl` from now. It never shortens the lock: if its remaining validity is longer,
    /// it requests that from the nodes.
    ///
    /// This is one attempt, without retries. Nodes that have lost the lock's keys get them back.
    ///
    /// # Errors
    ///
    /// * [`Error::Lost`] when the validity has ended, before or meanwhile, or when the nodes report that the
    ///   keys are gone. The lock is over: stop the work that it guards.
    /// * [`Error::NoQuorum`] or [`Error::Rejected`] when no quorum confirmed it. The lock keeps its validity,
    ///   so you can try again.
    /// * [`Error::InvalidRequest`] for a TTL that is too short or too long.
    ///
    /// # Cancellation
    ///
    /// Dropping the future leaves the validity as it was.
    pub async fn extend(&mut self, ttl: Duration) -> Result<(), Error> {
        let ttl = self.state.nodes.ttl(ttl)?;
        self.state.extend(ttl).await?;
        self.ttl = ttl;
        Ok(())
    }

    /// Releases the lock: one attempt, decided by a quorum.
    ///
    /// If the lock has a [`min_hold`](crate::LockRequest::min_hold) that has not passed, this makes the keys
    /// expire when the minimum ends, and returns [`UnlockOutcome::Kept`].
    ///
    /// # Errors
    ///
    /// [`Error::NoQuorum`] or [`Error::Rejected`] when no quorum replied whether a valid lock was still held.
    /// The lock is over all the same. On nodes that did not release it, the release is retried in the
    /// background, until the keys have expired.
    ///
    /// # Cancellation
    ///
    /// Dropping the future releases the lock in the background.
    pub async fn unlock(mut self) -> Result<UnlockOutcome, Error> {
        self.armed = false;
        release(&self.state, self.hold_until(|until| until.min)).await
    }

    /// Asks the nodes whether the lock is still held, and then drops it, so that its last lease releases it.
    pub(crate) async fn check_and_drop(self) -> Result<UnlockOutcome, Error> {
        match self.state.extend_within(self.ttl, Duration::MAX, self.hold_until(|until| until.max)).await {
            Ok(()) => Ok(UnlockOutcome::Deferred),
            Err(Error::Lost(_)) => Ok(UnlockOutcome::NotHeld),
            Err(error) => Err(error),
        }
    }

    /// Ends the lock without releasing it: its keys stay until their TTL ends.
    pub fn forget(mut self) {
        self.armed = false;
        self.state.end();
        drop(self.state.take_ticket());
    }

    /// Takes the lock apart, to hand it to another process, which takes it over with
    /// [`Redlock::from_parts`](crate::Redlock::from_parts). The lock and its leases end in this process. If
    /// no process takes it over, it ends with its TTL.
    ///
    /// The hand-over includes only nodes that have confirmed the lock's keys. Keys that may still reach other
    /// nodes are removed in the background.
    #[must_use]
    pub fn into_parts(mut self) -> LockParts {
        self.armed = false;
        let remaining = self.remaining();
        let LeaseState { nodes, claim, .. } = &*self.state;
        self.state.end();
        drop(self.state.take_ticket());
        // The process that takes the lock over cannot know of them.
        let unsettled = (0..nodes.len()).filter(|node| claim.ledger.is_unsettled(*node)).collect();
        drop(nodes.release_from(claim, unsettled));
        let now = nodes.now();
        let left = self.until.as_ref().map(|until| until.left(now)).unwrap_or_default();
        LockParts {
            remaining,
            longest_ttl: claim.ledger.ttl().get(),
            max_hold: left.max,
            min_hold: left.min,
            fence: self.fence(),
            shared: claim.shared,
            ..LockParts::new(self.resources().as_slice(), self.token().clone(), self.ttl.get())
        }
    }

    pub(crate) fn state(&self) -> &Share {
        &self.state
    }

    pub(crate) fn ttl(&self) -> Ttl {
        self.ttl
    }

    /// One of the moments that bound how long it is held, if it has that one.
    pub(crate) fn hold_until(&self, which: impl FnOnce(&HoldUntil) -> Option<Instant>) -> Option<Instant> {
        self.until.as_deref().and_then(which)
    }
}

impl fmt::Debug for Lock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.state.fmt(f)
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if self.armed {
            let LeaseState { nodes, claim, .. } = &*self.state;
            let is_kept = self.state.keep_until(self.hold_until(|until| until.min)).is_some();
            self.state.end_by_drop();
            if is_kept {
                nodes.telemetry().kept(&claim.token);
            } else {
                nodes.telemetry().dropped(&claim.token);
            }
        }
    }
}

/// Whether the lock was still held when it was unlocked, and whether it is held on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum UnlockOutcome {
    /// A quorum of nodes held the lock until now.
    Released,
    /// No quorum held it any more: it had lapsed, or its keys were deleted. Another client may have held it
    /// meanwhile.
    NotHeld,
    /// The lock still excludes other clients, because its [`min_hold`](crate::LockRequest::min_hold) has not
    /// passed. The keys expire when the minimum ends, even if this process exits.
    #[non_exhaustive]
    Kept {
        /// The shortest time for which no other client can acquire the lock. The keys outlive this time by
        /// the drift allowance, or by up to a TTL on a server that could not be reached.
        remaining: Duration,
    },
    /// A quorum still held the lock, but a task has a clone of its [`Lease`], so the lock is released when
    /// the last clone is dropped. Only [`LockRequest::with_outcome`](crate::LockRequest::with_outcome)
    /// returns this.
    Deferred,
}

/// A lock that is held, but not by this process. Anyone who knows its token can take, extend and release the
/// lock, so treat it as a secret. One process can take it over.
///
/// Between versions, send it as text, such as JSON: a binary format has no names for fields that are new.
#[derive(Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct LockParts {
    /// The names of the resources.
    pub resources: Vec<String>,
    /// The value at their keys.
    pub token: Token,
    /// The last TTL of the lock.
    pub ttl: Duration,
    /// The remaining validity when the lock was taken apart. Taking the lock over does not shorten it. The
    /// default is zero.
    #[cfg_attr(feature = "serde", serde(default))]
    pub remaining: Duration,
    /// The longest TTL that was requested from a node: how long a key may still live. The default is `ttl`.
    #[cfg_attr(feature = "serde", serde(default))]
    pub longest_ttl: Duration,
    /// The rest of [`max_hold`](crate::LockRequest::max_hold) when the lock was taken apart. It is the bound
    /// after the hand-over. The default is `None`: no bound.
    #[cfg_attr(feature = "serde", serde(default))]
    pub max_hold: Option<Duration>,
    /// The rest of [`min_hold`](crate::LockRequest::min_hold) when the lock was taken apart. It counts on
    /// from the hand-over. The default is `None`: the lock may be released at any time.
    #[cfg_attr(feature = "serde", serde(default))]
    pub min_hold: Option<Duration>,
    /// The [fencing token](Lock::fence), which stays the same after the hand-over. The default is `None`: the
    /// lock has none.
    #[cfg_attr(feature = "serde", serde(default))]
    pub fence: Option<NonZeroU64>,
    /// Whether it is a [shared](crate::LockRequest::shared) lock. The default is `false`.
    #[cfg_attr(feature = "serde", serde(default))]
    pub shared: bool,
}

impl LockParts {
    /// The parts of a lock of another library, or of a stored one: its resources, the value at their keys,
    /// and its new TTL. The other fields have their defaults.
    #[must_use]
    pub fn new(resources: impl Into<Resources>, token: Token, ttl: Duration) -> Self {
        let resources = resources.into().as_slice().to_vec();
        let remaining = Duration::ZERO;
        let (max_hold, min_hold) = (None, None);
        let (fence, shared) = (None, false);
        Self { resources, token, ttl, remaining, longest_ttl: ttl, max_hold, min_hold, fence, shared }
    }
}

impl fmt::Debug for LockParts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockParts")
            .field("resources", &Resources::from(&self.resources))
            .field("token", &self.token)
            .field("ttl", &self.ttl)
            .field("remaining", &self.remaining)
            .finish_non_exhaustive()
    }
}

impl From<Lock> for LockParts {
    fn from(lock: Lock) -> Self {
        lock.into_parts()
    }
}

async fn release(state: &LeaseState, min: Option<Instant>) -> Result<UnlockOutcome, Error> {
    let LeaseState { nodes, claim, .. } = state;
    let release = || async {
        if let Some(remaining) = state.keep_until(min) {
            let start = nodes.now();
            if nodes.can_shorten() && !rarely(held::shorten(nodes, claim, remaining)).await {
                state.report_lost(Loss::Gone);
                // The keys on the remaining minority protect nothing, and would only hinder other clients.
                drop(nodes.release_all(claim));
                return Ok(UnlockOutcome::NotHeld);
            }
            let elapsed = nodes.now() - start;
            return Ok(UnlockOutcome::Kept { remaining: remaining.saturating_sub(elapsed) });
        }
        let has_lapsed = !state.end();
        // The removal is sent right behind the release, which does not wait for it.
        let released = state.take_ticket().pass_on_behind(held::release(nodes, claim));
        let released = match claim.note {
            Some(_) => rarely(join(released, annotation::remove(nodes, claim))).await.0,
            None => released.await,
        };
        match released {
            Ok(true) => Ok(UnlockOutcome::Released),
            Err(lost) if !has_lapsed => Err(lost.into_holder_error(&claim.resources)),
            // The nodes say so, or have said nothing about a lock that has lapsed anyway.
            Ok(false) | Err(_) => {
                state.report_lost(Loss::Gone);
                Ok(UnlockOutcome::NotHeld)
            }
        }
    };
    let (telemetry, clock) = (nodes.telemetry(), &**nodes.runtime());
    let call = Call::begin(telemetry, Kind::Unlock, clock, &claim.resources, Some(&claim.token));
    call.watch(release, |outcome| match outcome {
        UnlockOutcome::Released | UnlockOutcome::Deferred => Outcome::Released,
        UnlockOutcome::NotHeld => Outcome::NotHeld,
        UnlockOutcome::Kept { .. } => Outcome::Kept,
    })
    .await
}
