//! The lock manager.

use std::{fmt, future::Future, sync::Arc, time::Duration};

use crate::{
    backend::note::Note,
    error::{Error, LossCause, LostRound},
    invalid::InvalidRequest,
    lock::{Lock, LockParts, UnlockOutcome, hold::HoldLimits, lease::Lease},
    manager::Manager,
    redlock::{request::LockRequest, using::Using},
    resources::Resources,
    round::{claim::Claim, takeover::Takeover},
    rules::{fence::MAX_FENCE, retry::RetryPolicy, validity::MAX_TTL},
    telemetry::{Call, Kind, Outcome},
};

pub(crate) mod acquire;
pub(crate) mod builder;
pub(crate) mod inspect;
pub(crate) mod one_of;
pub(crate) mod request;
pub(crate) mod semaphore;
pub(crate) mod using;

/// A lock manager over independent nodes. Clones are cheap, and share their nodes.
///
/// ```
/// use std::time::Duration;
/// use redlock_core::{MemoryBackend, Redlock, TokioRuntime, UnlockOutcome};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let runtime = TokioRuntime::current();
/// let redlock = Redlock::builder(runtime.clone())
///     .nodes((0..3).map(|_| MemoryBackend::new(runtime.clone())))
///     .build()?;
///
/// let mut lock = redlock.lock("locks:account:322456", Duration::from_secs(10)).await?;
/// assert!(redlock.try_lock("locks:account:322456", Duration::from_secs(10)).await.is_err());
/// lock.extend(Duration::from_secs(10)).await?;
/// assert_eq!(lock.unlock().await?, UnlockOutcome::Released);
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Redlock {
    manager: Arc<Manager>,
    retry: RetryPolicy,
    note: Option<Note>,
}

impl Redlock {
    pub(crate) fn new(manager: Manager, retry: RetryPolicy, note: Option<Note>) -> Self {
        Self { manager: Arc::new(manager), retry, note }
    }

    /// Locks one resource or several, all or nothing, for `ttl`, with the retries of the manager's
    /// configuration.
    ///
    /// Await the request, or change options for this call first:
    ///
    /// ```
    /// # use std::time::Duration;
    /// # async fn example(redlock: redlock_core::Redlock) -> Result<(), redlock_core::Error> {
    /// let ttl = Duration::from_secs(10);
    /// let lock = redlock.lock(["account:1", "account:2"], ttl).retry_forever().acquire_timeout(ttl).await?;
    /// # drop(lock);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Calls of one lock manager, clones included, that want exactly the same names queue in the order in
    /// which they were first polled, and one at a time makes attempts. When the lock ends here, the next
    /// call gets it in one round trip. A call in the queue uses up its retries with the time of their
    /// delays. When none is left, it makes a final attempt, unless another queued call has just done so.
    ///
    /// Between processes, there is no order. One that has the lock again and again lets others go first for
    /// a moment every half a second, or each time once it knows of them.
    ///
    /// # Errors
    ///
    /// The request returns [`Error::Contended`], [`Error::NoQuorum`] or [`Error::Rejected`] when the last
    /// attempt failed, and [`Error::InvalidRequest`] before anything is sent.
    ///
    /// # Cancellation
    ///
    /// Dropping the future at any time removes, in the background, the keys that it may have written.
    pub fn lock(&self, resources: impl Into<Resources>, ttl: Duration) -> LockRequest {
        let keys = self.keys(&resources.into());
        LockRequest::new(self.manager.clone(), self.retry.clone(), self.note.clone(), keys, ttl)
    }

    /// The only place where names become keys: everything behind it has the keys.
    fn keys(&self, names: &Resources) -> Resources {
        let prefix = self.manager.nodes.settings().key_prefix.as_ref();
        prefix.map_or_else(|| names.clone(), |prefix| names.with_prefix(prefix))
    }

    /// Tries to acquire the lock, and returns [`Error::Contended`] if it is held.
    ///
    /// The call does not wait for the holder. If this lock manager is just releasing the same names, it waits
    /// for that release. If several clients try at the same instant and split the vote, they retry after
    /// short random delays until one of them holds the lock.
    ///
    /// Right after this lock manager has had the lock for half a second and 200 round trips, the call leaves
    /// it free for five trips, or 5 ms if that is longer. Otherwise, a loop could keep others out for ever.
    pub fn try_lock(&self, resources: impl Into<Resources>, ttl: Duration) -> LockRequest {
        self.lock(resources, ttl).retry_count(0)
    }

    /// Locks one of the names, whichever is free, for `ttl`; [`Lock::resources`] says which. Everything else is
    /// as for [`Redlock::lock`].
    ///
    /// ```
    /// # use std::time::Duration;
    /// # async fn example(redlock: redlock_core::Redlock) -> Result<(), redlock_core::Error> {
    /// let gpus = ["gpu:0", "gpu:1", "gpu:2"];
    /// let lock = redlock.lock_any(gpus, Duration::from_secs(10)).retry_forever().await?;
    /// println!("it is {}", lock.resources());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The call first tries a random name. If that name is held, it asks the nodes which names are free and
    /// tries those. If none is free, it waits until one is released. Calls of one lock manager for exactly
    /// the same names wait in FIFO order, and acquire different names concurrently when several become free.
    ///
    /// [`Error::Contended`] means that all of the names are held.
    pub fn lock_any(&self, resources: impl Into<Resources>, ttl: Duration) -> LockRequest {
        self.lock(resources, ttl).one_of()
    }

    /// Runs `routine` under a lock, which is extended while the routine runs and released afterwards. When
    /// the lock is lost, the routine is dropped at an await, no later than the validity ends.
    ///
    /// Await the request, or change options for this call first, as for [`lock`](Self::lock).
    ///
    /// A background task extends the lock. That task needs a free worker thread: if all of the runtime's
    /// threads are blocked for longer than the remaining validity, the lock is lost.
    ///
    /// If the closure completes, `using` returns its value, even if the lock was lost in the meantime or
    /// cannot be released. Use [`with_outcome`](LockRequest::with_outcome) to learn whether you still held
    /// the lock at the end.
    ///
    /// Threads and tasks that the closure starts can outlive it. Give each of them a clone of the [`Lease`],
    /// and have it stop when the lease becomes invalid. Other clients cannot acquire the lock until every
    /// clone has been dropped or the TTL has expired.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # async fn example(redlock: redlock_core::Redlock) -> Result<(), redlock_core::Error> {
    /// let ttl = Duration::from_secs(10);
    /// let total = redlock.using("nightly-report", ttl, |lease| async move {
    ///     let mut total = 0;
    ///     for part in 0..100 {
    ///         if !lease.is_valid() {
    ///             break;
    ///         }
    ///         total += part;
    ///     }
    ///     total
    /// });
    /// // One attempt: if another process holds the lock, it does the work.
    /// assert_eq!(total.retry_count(0).max_hold(60 * ttl).await?, 4950);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`Redlock::lock`], and [`Error::Lost`] when the routine was dropped.
    ///
    /// # Cancellation
    ///
    /// Dropping the future drops the routine, and then the lock, unless a [`min_hold`](LockRequest::min_hold) has
    /// not passed: the routine had begun. See [`Lock`] for what that means at the end of a program.
    pub fn using<F, Fut>(
        &self,
        resources: impl Into<Resources>,
        ttl: Duration,
        routine: F,
    ) -> LockRequest<Using<F>>
    where
        F: FnOnce(Lease) -> Fut,
        Fut: Future,
    {
        self.lock(resources, ttl).using(routine)
    }

    /// Waits until the releases that run in the background have reached the servers.
    ///
    /// Await this before your program exits. Dropping a lock or cancelling a call releases its keys in the
    /// background, and a release that is cut off by the end of `main` leaves the lock in place until its TTL
    /// expires. If a task still has the [`Lease`] of a dropped lock, `idle` also waits for that task to drop
    /// it, and for the release that follows.
    ///
    /// `idle` does not wait for locks that are still held, or for the retries of a release that has failed.
    /// It returns after five node timeouts at the latest, which is 10 s by default.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # async fn example(redlock: redlock_core::Redlock) -> Result<(), redlock_core::Error> {
    /// let lock = redlock.lock("import", Duration::from_secs(10)).await?;
    /// drop(lock);
    /// redlock.idle().await;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn idle(&self) {
        let nodes = &self.manager.nodes;
        let start = nodes.now();
        // A runtime that stands still may never end its requests.
        while nodes.works_in_the_background()
            && nodes.now().saturating_duration_since(start) < nodes.settings().longest_wait()
        {
            // A look costs next to nothing, and a signal would cost each request something.
            nodes.runtime().sleep(Duration::from_millis(1)).await;
        }
    }

    /// As [`Lock::extend`].
    ///
    /// # Errors
    ///
    /// As [`Lock::extend`].
    pub async fn extend(&self, lock: &mut Lock, ttl: Duration) -> Result<(), Error> {
        lock.extend(ttl).await
    }

    /// As [`Lock::unlock`].
    ///
    /// # Errors
    ///
    /// As [`Lock::unlock`].
    pub async fn unlock(&self, lock: Lock) -> Result<UnlockOutcome, Error> {
        lock.unlock().await
    }

    /// Takes over a lock that another process took apart with [`Lock::into_parts`].
    ///
    /// The lock gets a new token, which replaces the old one on a quorum of nodes. That uses the parts up: of
    /// several processes with the same parts at most one gets the lock, and the others get [`Error::Lost`].
    ///
    /// A lock with a [fencing token](Lock::fence) keeps it: it is the same hold. Its [note](crate::Note) is
    /// that of this lock manager, if it has one. The names are those of the parts: a
    /// [`key_prefix`](crate::RedlockBuilder::key_prefix) is part of them already.
    ///
    /// The clocks of two processes have nothing in common, so a new validity begins here, if a quorum of
    /// nodes still holds the lock. It lasts for the TTL, or for the remaining validity at
    /// [`Lock::into_parts`] if that was longer. When the hand-over took longer than the remaining validity,
    /// another client may, in rare cases, have held the lock in between.
    ///
    /// This is one attempt, without retries.
    ///
    /// # Errors
    ///
    /// * [`Error::Lost`] when no quorum holds the lock any more: it lapsed, or another process took the
    ///   parts.
    /// * [`Error::NoQuorum`] when no quorum replied either way. Keys that were taken are released. Another
    ///   try may succeed if a quorum of nodes still has the old token.
    /// * [`Error::Rejected`] when so many nodes reject it that no quorum is left. Backends that cannot
    ///   [replace](crate::LockBackend::replace) tokens do so.
    /// * [`Error::InvalidRequest`] for parts that are invalid, have a fencing token that a node cannot
    ///   [count](crate::LockBackend::can_fence), or are those of a shared lock, and a node cannot
    ///   [share](crate::LockBackend::can_share); nothing was sent.
    ///
    /// # Cancellation
    ///
    /// Dropping the future releases the taken keys, in the background, also before a
    /// [`min_hold`](LockParts::min_hold) has passed.
    pub async fn from_parts(&self, parts: &LockParts) -> Result<Lock, Error> {
        let Manager { nodes, waiters, .. } = &*self.manager;
        let resources = Resources::from(&parts.resources[..]);
        resources.validate()?;
        let ttl = nodes.ttl(parts.ttl)?;
        let longest = nodes.ttl(parts.longest_ttl.max(parts.ttl))?;
        let hold = HoldLimits { min: parts.min_hold, max: parts.max_hold };
        let least = hold.least_ttl(nodes.settings())?;
        if parts.shared {
            nodes.check_sharing()?;
        }
        if let Some(fence) = parts.fence {
            nodes.check_fencing()?;
            if fence.get() > MAX_FENCE {
                return Err(InvalidRequest::FenceTooHigh { fence, max: MAX_FENCE }.into());
            }
        }
        let start = nodes.now();
        let asked = ttl.max(nodes.drift().ttl_for(parts.remaining.min(MAX_TTL), longest));
        if parts.max_hold.is_some_and(|left| nodes.ttl(left.min(asked.get())).is_err()) {
            // Too little of the maximum hold remains for a valid lock.
            return Err(LostRound::lapsed().into_loss(&resources, LossCause::MaxHold));
        }
        let asked = least.map_or(asked, |least| least.max(asked));
        let old = Claim::handed_over(resources, parts.token.clone(), longest, nodes.len());
        let old = old.sharing(parts.shared);
        let takeover = Takeover::new(nodes, old, parts.fence, asked, self.note.clone());
        let claim = takeover.claim();
        let ticket = waiters.ticket(&claim.resources, parts.fence.is_some());
        let take_over = move || async move {
            let won = takeover.decide(start).await?;
            Ok(Lock::new(nodes, won, ttl, &hold, ticket).annotated().await)
        };
        let (telemetry, clock) = (nodes.telemetry(), &**nodes.runtime());
        let call = Call::begin(telemetry, Kind::Extend, clock, &claim.resources, Some(&claim.token));
        call.watch(take_over, |_| Outcome::Extended).await
    }
}

impl fmt::Debug for Redlock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Redlock")
            .field("nodes", &self.manager.nodes)
            .field("waiters", &self.manager.waiters)
            .finish_non_exhaustive()
    }
}
