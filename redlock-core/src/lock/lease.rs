//! A held lock: until when it is valid, how it ends, and a view of it for the code that it guards.

use std::{
    fmt, mem,
    num::NonZeroU64,
    ops::Deref,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use futures_util::future::{Either, select};

use crate::{
    error::{Error, LossCause, LostRound},
    lock::latch::Latch,
    queue::Ticket,
    resources::Resources,
    round::{annotation, claim::Claim, held, nodes::Nodes},
    rules::drift::Ttl,
    telemetry::{Call, Kind, LockTelemetry, Loss, Outcome},
};

/// A cloneable handle that tells the code working under a lock whether the lock is still valid.
///
/// [`Redlock::using`](crate::Redlock::using) passes a lease to its closure, and
/// [`Lock::lease`](crate::Lock::lease) returns one for any lock. Clones are cheap. Give a clone to each
/// thread or task that the work starts, and have that thread or task stop when the lease becomes invalid.
///
/// # Examples
///
/// ```
/// # use std::time::Duration;
/// # async fn example(redlock: redlock_core::Redlock) -> Result<(), redlock_core::Error> {
/// let job = redlock.using("export", Duration::from_secs(10), |lease| {
///     // `using` cannot cancel blocking code, so the thread checks the lease itself.
///     tokio::task::spawn_blocking(move || {
///         for page in 0..1000 {
///             if !lease.is_valid() {
///                 break;
///             }
///             println!("exporting page {page}");
///         }
///     })
/// });
/// job.await?.expect("the export panicked");
/// # Ok(())
/// # }
/// ```
///
/// # Leases delay the release of a dropped lock
///
/// Dropping a lock invalidates its leases immediately, but the tasks that have them may still be working. The
/// library therefore delays the release, and other clients cannot acquire the lock until every `Lease` is
/// dropped or the TTL expires. An explicit [`unlock`](crate::Lock::unlock) does not wait for leases.
#[derive(Clone)]
pub struct Lease {
    state: Share,
}

impl Lease {
    pub(crate) fn new(state: Share) -> Self {
        Self { state }
    }

    /// Returns `true` if the lock has not expired, been released or been found to be lost.
    ///
    /// This method sends no request, and has the same limits as [`Lock::is_valid`](crate::Lock::is_valid).
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(lease: redlock_core::Lease) -> Result<(), redlock_core::Error> {
    /// # fn process_next_item() {}
    /// while lease.is_valid() {
    ///     process_next_item();
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.state.remaining().is_some()
    }

    /// Returns how long the lock remains valid without another extension, or zero if it is no longer valid.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(lease: redlock_core::Lease) -> Result<(), redlock_core::Error> {
    /// # async fn query() {}
    /// // Do not wait for the query for longer than the lock is known to be valid.
    /// if tokio::time::timeout(lease.remaining(), query()).await.is_err() {
    ///     eprintln!("the query took too long");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.state.remaining().unwrap_or_default()
    }

    /// Returns the lock's name without the [`key_prefix`](crate::RedlockBuilder::key_prefix).
    ///
    /// After [`lock_any`](crate::Redlock::lock_any), the result is the candidate name that `lock_any`
    /// acquired. If the lock covers several resources, the result is the first resource's name.
    #[must_use]
    pub fn name(&self) -> &str {
        self.state.name()
    }

    /// Returns the keys that the lock covers, including the
    /// [`key_prefix`](crate::RedlockBuilder::key_prefix).
    #[must_use]
    pub fn resources(&self) -> &Resources {
        &self.state.claim.resources
    }

    /// Returns the lock's fencing token, or `None` if the lock was acquired without fencing.
    ///
    /// [`Lock::fence`](crate::Lock::fence) explains how to use a fencing token.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(
    /// #     lease: redlock_core::Lease, balance: redlock_core::FencedRegister<u32>,
    /// # ) -> Result<(), redlock_core::Error> {
    /// let fence = lease.fence().expect("the lock is fenced");
    /// if balance.write(fence, 150).is_err() {
    ///     eprintln!("a later holder has already used the balance");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn fence(&self) -> Option<NonZeroU64> {
        self.state.fence
    }

    /// Waits until the lock is lost or released.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(lease: redlock_core::Lease) -> Result<(), redlock_core::Error> {
    /// # async fn work() {}
    /// tokio::select! {
    ///     () = work() => println!("the work finished"),
    ///     () = lease.lost() => eprintln!("the lock is no longer held, so the work was cancelled"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// This method uses a local timer, so it completes when the lock expires, even during a network
    /// partition. It sends no request. If the lock's keys are deleted on the servers, the method keeps
    /// waiting until the next extension finds them missing or the lock expires.
    ///
    /// # Cancellation
    ///
    /// Dropping the future has no effect on the lock.
    pub async fn lost(&self) {
        self.state.ended().await;
    }
}

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Lease").field(&*self.state).finish()
    }
}

/// The part in a lock of its owner, or of code that works under it. Once the owner has dropped the lock,
/// whoever has the last part releases it.
pub(crate) struct Share(Arc<LeaseState>);

impl Share {
    pub(crate) fn of_owner(state: LeaseState) -> Self {
        Self(Arc::new(state))
    }

    /// The lock, for the extender, which has no part in it.
    pub(crate) fn lock(&self) -> Arc<LeaseState> {
        self.0.clone()
    }

    /// Whether nobody else has a part.
    pub(crate) fn is_last(&self) -> bool {
        self.shares.load(Ordering::Acquire) == 1
    }
}

impl Clone for Share {
    fn clone(&self) -> Self {
        self.shares.fetch_add(1, Ordering::Relaxed);
        Self(self.0.clone())
    }
}

impl Deref for Share {
    type Target = LeaseState;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        if self.shares.fetch_sub(1, Ordering::AcqRel) == 1 {
            let pending_release = self.state().pending_release.take();
            if pending_release.is_some() {
                self.release_in_background();
            }
        }
    }
}

/// The shared state of a lock, its leases and its keep-alive.
pub(crate) struct LeaseState {
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) claim: Arc<Claim>,
    /// When the round that won it began.
    since: Instant,
    /// The fencing token, if it has one.
    pub(crate) fence: Option<NonZeroU64>,
    state: Mutex<Validity>,
    over: Latch,
    /// How many have a part in the lock.
    shares: AtomicUsize,
    /// Those who wait in this process for the lock are behind it.
    ticket: Mutex<Ticket>,
    telemetry: LockTelemetry,
}

/// The lock, in a line.
impl fmt::Debug for LeaseState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut lock = f.debug_struct("Lock");
        lock.field("resources", &self.claim.resources).field("token", &self.claim.token);
        if let Some(fence) = self.fence {
            lock.field("fence", &fence);
        }
        lock.field("remaining", &self.remaining().unwrap_or_default()).finish_non_exhaustive()
    }
}

#[derive(Debug)]
struct Validity {
    valid_until: Instant,
    /// When the last successful acquire or extension began.
    confirmed: Instant,
    /// Released, or known to be lost. It never changes back.
    over: bool,
    /// Whether `valid_until` is the end of the maximum hold.
    ends_at_max_hold: bool,
    /// The last extension, if it failed while the lease was still valid. It explains a later loss.
    failed_extension: Option<Box<LostRound>>,
    /// The end of the minimum hold, if the lease was ended before it while it was still valid.
    kept_until: Option<Instant>,
    /// Set once the owner has dropped the lock. It makes `Redlock::idle` wait until the last lease has
    /// released it.
    pending_release: Option<Arc<()>>,
}

impl LeaseState {
    pub(crate) fn new(
        nodes: Arc<Nodes>,
        claim: Arc<Claim>,
        since: Instant,
        valid_until: Instant,
        max_hold_end: Option<Instant>,
        ticket: Ticket,
        fence: Option<NonZeroU64>,
    ) -> Self {
        let state = Mutex::new(Validity {
            valid_until,
            confirmed: since,
            over: false,
            ends_at_max_hold: max_hold_end == Some(valid_until),
            failed_extension: None,
            kept_until: None,
            pending_release: None,
        });
        let telemetry = LockTelemetry::begin(nodes.telemetry(), &**nodes.runtime());
        let (over, ticket) = (Latch::default(), Mutex::new(ticket));
        let shares = AtomicUsize::new(1);
        Self { nodes, claim, since, fence, state, over, shares, ticket, telemetry }
    }

    /// The remaining validity; `None` when it has ended or the lease is over.
    pub(crate) fn remaining(&self) -> Option<Duration> {
        let state = self.state();
        let now = self.nodes.now();
        if state.over {
            None
        } else {
            state.valid_until.checked_duration_since(now).filter(|left| !left.is_zero())
        }
    }

    pub(crate) fn valid_until(&self) -> Instant {
        self.state().valid_until
    }

    /// Returns when the last successful acquire or extension began.
    pub(crate) fn confirmed(&self) -> Instant {
        self.state().confirmed
    }

    /// Returns the error for a lease that is no longer valid, with the cause of the loss.
    pub(crate) fn loss(&self) -> Error {
        let state = self.state();
        let (cause, round) = match state.failed_extension.as_deref() {
            Some(failed) if failed.no_quorum_holds => (LossCause::KeysGone, failed.clone()),
            _ if state.ends_at_max_hold => (LossCause::MaxHold, LostRound::lapsed()),
            Some(failed) => (LossCause::NoQuorum, failed.clone()),
            None => (LossCause::Expired, LostRound::lapsed()),
        };
        round.into_loss(&self.claim.resources, cause)
    }

    /// Ends the lease in this process: it is released, lost, or handed over. Returns whether it was still
    /// valid.
    pub(crate) fn end(&self) -> bool {
        self.claim.ledger.close();
        let (was_over, valid_until) = {
            let mut state = self.state();
            (mem::replace(&mut state.over, true), state.valid_until)
        };
        self.over.set();
        if was_over {
            return false;
        }
        let (Claim { resources, token, .. }, now) = (&*self.claim, self.nodes.now());
        self.telemetry.ended(self.nodes.telemetry(), now, resources, token, valid_until);
        now < valid_until
    }

    /// Ends the lease, and lets the last [`Share`] release the lock.
    pub(crate) fn end_by_drop(&self) {
        self.end();
        self.state().pending_release = Some(self.nodes.settings().background.clone());
    }

    pub(crate) fn name(&self) -> &str {
        let key = self.claim.resources.iter().next().unwrap_or_default();
        let prefix = self.nodes.settings().key_prefix.as_deref().unwrap_or_default();
        key.strip_prefix(prefix).unwrap_or(key)
    }

    /// Ends a valid lease whose minimum hold, which lasts until `min`, has not passed. Its keys must then
    /// remain.
    ///
    /// Returns how long other clients are still excluded, or `None` if the lock can be released as usual.
    pub(crate) fn keep_until(&self, min: Option<Instant>) -> Option<Duration> {
        let min = min?;
        let rest_of_minimum = min.checked_duration_since(self.nodes.now()).filter(|rest| !rest.is_zero())?;
        let validity = self.remaining()?;
        self.state().kept_until = Some(min);
        self.end();
        drop(self.take_ticket());
        Some(if self.nodes.can_shorten() { rest_of_minimum } else { validity })
    }

    /// Releases a lock that was dropped. Before its minimum hold has passed, this only shortens the keys.
    fn release_in_background(&self) {
        let Self { nodes, claim, .. } = self;
        let kept_until = self.state().kept_until;
        if let Some(remaining) = kept_until.and_then(|until| until.checked_duration_since(nodes.now())) {
            if nodes.can_shorten() {
                let (task_nodes, claim) = (nodes.clone(), claim.clone());
                nodes.run_in_background(
                    async move { _ = held::shorten(&task_nodes, &claim, remaining).await },
                );
            }
            return;
        }
        let answered = nodes.release_all(claim).until_most_replied();
        let released = self.take_ticket().pass_on_behind(answered);
        nodes.run_in_background(async { released.await.until(|_| false).await });
        annotation::remove_later(nodes, claim);
    }

    /// Takes the lock's place in the queue of the process. Dropping the ticket passes the turn on.
    ///
    /// The pause that lets other processes acquire the lock counts from here, because this is when the
    /// release is sent. A dropped lock gets here only when its last lease is dropped.
    pub(crate) fn take_ticket(&self) -> Ticket {
        let ticket = self.ticket().take();
        if ticket.is_queued() {
            let (disputed, now) = (self.claim.ledger.close(), self.nodes.now());
            ticket.rivals(|rivals| rivals.released(disputed, self.since, now));
        }
        ticket
    }

    fn ticket(&self) -> MutexGuard<'_, Ticket> {
        self.ticket.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Completes when the lease is over or its validity has ended, whatever the nodes do: the deadline is
    /// local.
    pub(crate) async fn ended(&self) {
        while self.remaining().is_some() {
            let lapsed = self.nodes.settings().sleep_until(self.valid_until());
            if let Either::Left(_) = select(self.over.wait(), lapsed).await {
                return;
            }
        }
        if !self.state().over {
            self.report_lost(Loss::Expired);
        }
    }

    /// Asks all nodes to let the keys live for `ttl` from now, or for the remaining validity if that is
    /// longer: the validity has to rest on the keys that the nodes confirm now, since others may have been
    /// lost and written again. An extension counts only if a quorum confirms it while the lease is still
    /// valid. Otherwise the validity stays as it was.
    pub(crate) async fn extend(&self, ttl: Ttl) -> Result<(), Error> {
        self.extend_within(ttl, Duration::MAX, None).await
    }

    /// As [`LeaseState::extend`], but waits for replies no longer than `timeout`, and for a validity that
    /// ends at `most`.
    pub(crate) async fn extend_within(
        &self,
        ttl: Ttl,
        timeout: Duration,
        most: Option<Instant>,
    ) -> Result<(), Error> {
        let Claim { resources, token, .. } = &*self.claim;
        let (telemetry, clock) = (self.nodes.telemetry(), &**self.nodes.runtime());
        let call = Call::begin(telemetry, Kind::Extend, clock, resources, Some(token));
        call.watch(|| self.confirm(ttl, timeout, most), |()| Outcome::Extended).await
    }

    /// Reports a loss to operators, once.
    pub(crate) fn report_lost(&self, loss: Loss) {
        let Claim { resources, token, .. } = &*self.claim;
        self.telemetry.lost(self.nodes.telemetry(), resources, token, loss);
    }

    async fn confirm(&self, ttl: Ttl, timeout: Duration, most: Option<Instant>) -> Result<(), Error> {
        let start = self.nodes.now();
        let deadline = self.valid_until();
        let left = deadline.saturating_duration_since(start);
        let ttl = ttl.max(self.nodes.drift().ttl_for(left, self.claim.ledger.ttl()));
        let extended = if self.remaining().is_some() {
            held::extend(&self.nodes, &self.claim, self.fence, ttl, start, deadline, timeout).await
        } else {
            Err(LostRound::lapsed())
        };
        let failed = match extended {
            Ok((valid_until, _))
                if self.extend_to(most.map_or(valid_until, |most| most.min(valid_until))) =>
            {
                self.record_success(start, most);
                self.ticket().stay(self.valid_until());
                annotation::write(&self.nodes, &self.claim).await;
                return Ok(());
            }
            Ok((_, replies)) => LostRound { attempts: 1, replies, ..LostRound::lapsed() },
            Err(failed) => failed,
        };
        if self.remaining().is_some() {
            self.state().failed_extension = Some(Box::new(failed.clone()));
            if !failed.no_quorum_holds {
                return Err(failed.into_holder_error(&self.claim.resources));
            }
            self.report_lost(Loss::Gone);
        } else if !failed.no_quorum_holds {
            // The validity ended during this extension, so its replies matter unless an earlier failure had more time.
            self.state().failed_extension.get_or_insert_with(|| Box::new(failed));
        }
        self.end();
        drop(self.take_ticket());
        Err(self.loss())
    }

    /// Records that an extension that began at `start` has succeeded, so that earlier failures explain no
    /// later loss.
    fn record_success(&self, start: Instant, max_hold_end: Option<Instant>) {
        let mut state = self.state();
        state.confirmed = start;
        state.ends_at_max_hold = max_hold_end == Some(state.valid_until);
        state.failed_extension = None;
    }

    /// Moves the deadline, unless it has passed: a lost lease stays lost.
    fn extend_to(&self, valid_until: Instant) -> bool {
        let mut state = self.state();
        // Read under the lock: once a caller has seen it lapsed, it stays lapsed.
        let now = self.nodes.now();
        let alive = !state.over && now < state.valid_until;
        if alive {
            state.valid_until = state.valid_until.max(valid_until);
        }
        alive
    }

    fn state(&self) -> MutexGuard<'_, Validity> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        memory::MemoryBackend, queue::Waiters, rules::drift::Drift, runtime::tests::IdleRuntime,
        settings::Settings, token::entropy::Entropy,
    };

    const TTL: Duration = Duration::from_secs(1);

    fn held(runtime: &Arc<IdleRuntime>) -> LeaseState {
        let drift = Drift::new(0.01).unwrap();
        let settings = Settings::new(runtime.clone(), drift);
        let backend = MemoryBackend::new(runtime.clone());
        let entropy = Entropy::of_system().unwrap();
        let nodes = Arc::new(Nodes::new(settings, vec![Box::new(backend)], entropy, None));
        let claim = nodes.claim("a".into(), nodes.ttl(TTL).unwrap(), None, false);
        let valid_until = nodes.now() + TTL;
        let ticket = Arc::<Waiters>::default().ticket(&claim.resources, false);
        LeaseState::new(nodes.clone(), claim, nodes.now(), valid_until, None, ticket, None)
    }

    #[test]
    fn an_extension_moves_the_deadline_of_a_valid_lease_only() {
        let runtime = Arc::new(IdleRuntime::default());
        let lease = held(&runtime);
        let later = lease.valid_until() + TTL;
        assert!(lease.extend_to(later));
        assert_eq!(lease.valid_until(), later);

        *runtime.ahead.lock().unwrap() += 3 * TTL;
        assert!(!lease.extend_to(later + 10 * TTL), "it has lapsed");
        assert_eq!(lease.remaining(), None);

        let lease = held(&runtime);
        lease.end();
        assert!(!lease.extend_to(lease.valid_until() + TTL), "it is over");
        assert_eq!(lease.remaining(), None);
    }
}
