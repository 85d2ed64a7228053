//! A request for a lock, and its options.

use std::{fmt, future::IntoFuture, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;

use crate::{
    backend::note::Note,
    error::Error,
    lock::{Lock, hold::HoldLimits},
    manager::Manager,
    redlock::{acquire::acquire, one_of::acquire_one_of},
    resources::Resources,
    rules::retry::{Delay, RetryPolicy},
    runtime::rarely,
    telemetry::{Call, Kind, Outcome},
    terms::{Options, Terms},
};

/// A request for a lock: await it, or change its options first.
///
/// [`Redlock::lock`](crate::Redlock::lock) creates one that returns a [`Lock`].
/// [`Redlock::using`](crate::Redlock::using) creates one that runs a routine under the lock; then `R` is
/// [`Using`](crate::Using).
///
/// `tokio::spawn`, `JoinSet` and `join_all` take a future, which is the request's
/// [`into_future`](IntoFuture::into_future):
///
/// ```
/// use std::time::Duration;
/// use futures_util::future::join_all;
/// # use redlock_core::{MemoryBackend, Redlock, TokioRuntime};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let runtime = TokioRuntime::current();
/// # let redlock = Redlock::builder(runtime.clone()).node(MemoryBackend::new(runtime)).build()?;
/// let ttl = Duration::from_secs(10);
/// let lock = tokio::spawn(redlock.lock("a", ttl).into_future()).await??;
/// let others = join_all(["b", "c"].map(|name| redlock.lock(name, ttl).into_future())).await;
/// assert!(lock.is_valid() && others.iter().all(Result::is_ok));
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use = "nothing is locked until the request is awaited"]
pub struct LockRequest<R = ()> {
    manager: Arc<Manager>,
    resources: Resources,
    ttl: Duration,
    options: Options,
    routine: R,
}

impl<R> LockRequest<R> {
    /// As [`RedlockBuilder::retry_count`](crate::RedlockBuilder::retry_count), for this call.
    pub fn retry_count(mut self, count: u32) -> Self {
        self.options.retry.count = Some(count);
        self.options.counts_retries = true;
        self
    }

    /// Sets a hard limit on the number of attempts that this call makes, including the first.
    ///
    /// The limit also counts the attempts that follow a release notification or a split vote. It replaces the
    /// lock manager's retry count and its [`max_attempts`](crate::RedlockBuilder::max_attempts). If this call
    /// also has a retry count or a timeout, it ends at whichever limit it reaches first.
    ///
    /// With a limit of 0, the call fails with
    /// [`InvalidRequest::ZeroMaxAttempts`](crate::InvalidRequest::ZeroMaxAttempts).
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # async fn example(redlock: redlock_core::Redlock) -> Result<(), redlock_core::Error> {
    /// let lock = redlock.lock("report", Duration::from_secs(10)).max_attempts(5).await?;
    /// assert!(lock.attempts() <= 5);
    /// # Ok(())
    /// # }
    /// ```
    pub fn max_attempts(mut self, attempts: u32) -> Self {
        self.options.retry.max_attempts = Some(attempts);
        if !self.options.counts_retries {
            self.options.retry.count = Some(attempts.saturating_sub(1));
        }
        self
    }

    /// As [`RedlockBuilder::retry_forever`](crate::RedlockBuilder::retry_forever), for this call. If the
    /// manager has [delays of its own](crate::RedlockBuilder::retry_delays), the last one is repeated.
    pub fn retry_forever(mut self) -> Self {
        self.options.retry.count = None;
        self.options.counts_retries = true;
        self
    }

    /// As [`RedlockBuilder::retry_delay`](crate::RedlockBuilder::retry_delay), for this call.
    pub fn retry_delay(mut self, delay: Duration) -> Self {
        self.options.retry.delay.set_delay(delay);
        self
    }

    /// As [`RedlockBuilder::retry_jitter`](crate::RedlockBuilder::retry_jitter), for this call.
    pub fn retry_jitter(mut self, jitter: Duration) -> Self {
        self.options.retry.delay.set_jitter(jitter);
        self
    }

    /// As [`RedlockBuilder::retry_delays`](crate::RedlockBuilder::retry_delays), for this call.
    pub fn retry_delays<F, I>(mut self, delays: F) -> Self
    where
        F: Fn() -> I + Send + Sync + 'static,
        I: IntoIterator<Item = Duration>,
        I::IntoIter: Send + 'static,
    {
        self.options.retry.delay = Delay::Custom(Arc::new(move || Box::new(delays().into_iter())));
        self.options.sets_delays = true;
        self
    }

    /// Tries for all of this time (or for 50 ms, when that is longer), counted from the first poll, and
    /// then gives up. The retry count of the lock manager does not apply, but one that this call sets does.
    /// If the manager has [delays of its own](crate::RedlockBuilder::retry_delays), the last one is
    /// repeated. The default is [that of the lock manager](crate::RedlockBuilder::acquire_timeout).
    ///
    /// Part of it is reserved for the last attempt: one and a half times the longest attempt of this call so
    /// far, but at least 50 ms. Before the first attempt has ended, it is a quarter of the timeout, or the
    /// node timeout if that is shorter.
    pub fn acquire_timeout(mut self, timeout: Duration) -> Self {
        self.options.retry.acquire_timeout = Some(timeout);
        self.options.sets_timeout = true;
        self
    }

    /// Sets the longest time for which the lock is valid, counted from the attempt that acquired it. There is
    /// no limit by default.
    ///
    /// Use this to stop a job that hangs. When the time has passed, every [`Lease`](crate::Lease) becomes
    /// invalid, [`Lock::keep_alive`] stops extending the lock, and [`using`](LockRequest::using) cancels its
    /// closure and returns [`Error::Lost`]. Other clients can acquire the lock once it and all of its leases
    /// have been dropped, or once its TTL has expired. An explicit call to [`Lock::extend`] may exceed the
    /// limit.
    pub fn max_hold(mut self, max_hold: Duration) -> Self {
        self.options.hold.max = Some(max_hold);
        self
    }

    /// Sets the shortest time for which the lock excludes other clients, even if the work finishes sooner.
    /// There is no minimum by default.
    ///
    /// Use this to run a scheduled job once per period on one of many machines. Without a minimum, a short
    /// job could finish before a machine with a late clock starts, and that machine would run the job again.
    /// Choose a time that is longer than the clock skew between your machines, and shorter than the period.
    ///
    /// The time counts from the start of the attempt that acquired the lock. If you unlock or drop the lock
    /// before it has passed, the keys remain and expire when the minimum ends, even if the process exits.
    /// [`Lock::unlock`] then returns [`UnlockOutcome::Kept`](crate::UnlockOutcome::Kept).
    ///
    /// * The drift allowance adds 1% to the minimum by default, so a minimum of 23 h 50 min lasts for 24 h 4
    ///   min.
    /// * The keys remain until their TTL expires instead if the process crashes, if the servers are
    ///   unreachable when the work ends, or if a backend cannot [shorten](crate::LockBackend::shorten) keys.
    /// * If the minimum is longer than the TTL, the keys are created with a TTL that covers it. That TTL must
    ///   not exceed [`max_ttl`](crate::RedlockBuilder::max_ttl).
    /// * The minimum does not apply to a call that is cancelled before it has acquired the lock, or to a lock
    ///   that was lost.
    ///
    /// A `min_hold` over [`max_hold`](Self::max_hold) is
    /// [`InvalidRequest::MinHoldTooLong`](crate::InvalidRequest::MinHoldTooLong).
    pub fn min_hold(mut self, min_hold: Duration) -> Self {
        self.options.hold.min = Some(min_hold);
        self
    }

    /// As [`RedlockBuilder::fenced`](crate::RedlockBuilder::fenced), for this call. With a backend that has
    /// no fencing tokens it fails as
    /// [`InvalidRequest::FencingUnsupported`](crate::InvalidRequest::FencingUnsupported).
    pub fn fenced(mut self) -> Self {
        self.options.fenced = true;
        self
    }

    /// Shares the lock with any number of others that ask for it like this, on all machines: they read what
    /// it guards. Whoever asks for it otherwise, with this library or another one, waits until all of them
    /// have left, and then keeps them out. The default is a lock that keeps everybody out.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # async fn example(redlock: redlock_core::Redlock) -> Result<(), redlock_core::Error> {
    /// let reading = redlock.lock("index", Duration::from_secs(10)).shared().await?;
    /// # drop(reading);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// * New readers do not keep a call of this library out for ever: once readers have refused it, they
    ///   wait until it had its turn, or has given up. So do not read again under a shared lock: the second
    ///   call waits for a call that waits for the first. Pass the [`Lease`](crate::Lease) on.
    /// * A shared lock has no fencing token, also where the lock manager is
    ///   [fenced](crate::RedlockBuilder::fenced). Of the notes of several readers, the last one is there.
    ///   Everything else is as for any lock.
    /// * It does not become an exclusive one: release it, and lock again.
    ///
    /// With a backend that [cannot share](crate::LockBackend::can_share) it fails as
    /// [`InvalidRequest::SharingUnsupported`](crate::InvalidRequest::SharingUnsupported), and for one of
    /// several names, or with [`fenced`](Self::fenced), as
    /// [`InvalidRequest::NotShareable`](crate::InvalidRequest::NotShareable).
    pub fn shared(mut self) -> Self {
        self.options.shared = true;
        self
    }

    /// As [`RedlockBuilder::note`](crate::RedlockBuilder::note), for this call. With a backend that cannot
    /// store notes it fails as
    /// [`InvalidRequest::NotesUnsupported`](crate::InvalidRequest::NotesUnsupported).
    pub fn note(mut self, note: impl Into<Note>) -> Self {
        self.options.note = Some(note.into());
        self
    }

    /// Locks one of the names in place of all.
    pub(crate) fn one_of(mut self) -> Self {
        self.options.one_of = true;
        self
    }

    /// Says how many permits the names are, if all of them have one.
    pub(crate) fn with_permits(mut self, permits: u32) -> Self {
        self.options.permits = permits;
        self
    }

    /// Splits off the routine.
    pub(crate) fn split(self) -> (LockRequest, R) {
        let Self { manager, resources, ttl, options, routine } = self;
        (LockRequest { manager, resources, ttl, options, routine: () }, routine)
    }
}

impl LockRequest {
    pub(crate) fn new(
        manager: Arc<Manager>,
        retry: RetryPolicy,
        note: Option<Note>,
        resources: Resources,
        ttl: Duration,
    ) -> Self {
        let fenced = manager.nodes.always_fences();
        let hold = HoldLimits::default();
        let options = Options {
            retry,
            hold,
            fenced,
            note,
            counts_retries: false,
            sets_timeout: false,
            sets_delays: false,
            one_of: false,
            permits: 0,
            shared: false,
        };
        Self { manager, resources, ttl, options, routine: () }
    }

    pub(crate) fn with_routine<R>(self, routine: R) -> LockRequest<R> {
        let Self { manager, resources, ttl, options, routine: () } = self;
        LockRequest { manager, resources, ttl, options, routine }
    }

    async fn run(self) -> Result<Lock, Error> {
        let Self { manager, resources, ttl, options, routine: () } = &self;
        let nodes = &manager.nodes;
        let call = Call::begin(nodes.telemetry(), Kind::Lock, &**nodes.runtime(), resources, None);
        let acquire = || async {
            let terms = Terms::new(nodes, resources, *ttl, options)?;
            if options.one_of && resources.iter().len() > 1 {
                rarely(acquire_one_of(manager, &terms)).await
            } else {
                acquire(manager, &terms).await
            }
        };
        call.watch(acquire, |lock| {
            let (attempts, token, fence) = (lock.attempts(), lock.token(), lock.fence());
            Outcome::Granted { attempts, token, fence }
        })
        .await
    }
}

impl<R> fmt::Debug for LockRequest<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockRequest")
            .field("resources", &self.resources)
            .field("ttl", &self.ttl)
            .finish_non_exhaustive()
    }
}

impl IntoFuture for LockRequest {
    type Output = Result<Lock, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}
