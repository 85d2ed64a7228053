//! A held lock: until when it is valid, how it ends, and a view of it for the code that it guards.

use std::{
    fmt,
    num::NonZeroU64,
    ops::Deref,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use futures_util::future::{Either, select};

use crate::{
    error::{Error, LostRound},
    lock::latch::Latch,
    queue::Ticket,
    resources::Resources,
    round::{annotation, claim::Claim, held, nodes::Nodes},
    rules::validity::Ttl,
    telemetry::{Call, Kind, LockTelemetry, Loss, Outcome},
};

/// A view of a lock, for the code that works under it. Clones are cheap.
///
/// Give a clone to each thread and task that the work starts, and let it end when the lease is over. When a
/// lock is dropped, its leases are over at once, but nobody else gets the lock before the last of them has
/// been dropped, too, or the TTL has ended: until then, somebody may still be at work.
#[derive(Clone)]
pub struct Lease {
    state: Share,
}

impl Lease {
    pub(crate) fn new(state: Share) -> Self {
        Self { state }
    }

    /// Whether the lock is valid now, see [`Lock::is_valid`](crate::Lock::is_valid).
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.state.remaining().is_some()
    }

    /// How long the lock stays valid without another extension, see
    /// [`Lock::remaining`](crate::Lock::remaining).
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.state.remaining().unwrap_or_default()
    }

    /// The name, see [`Lock::name`](crate::Lock::name).
    #[must_use]
    pub fn name(&self) -> &str {
        self.state.name()
    }

    /// The locked resources.
    #[must_use]
    pub fn resources(&self) -> &Resources {
        &self.state.claim.resources
    }

    /// The lock's fencing token, see [`Lock::fence`](crate::Lock::fence).
    #[must_use]
    pub fn fence(&self) -> Option<NonZeroU64> {
        self.state.fence
    }

    /// Completes when the lock is lost or released: no later than its validity ends, whatever the network
    /// does.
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
        if self.shares.fetch_sub(1, Ordering::AcqRel) == 1 && self.is_dropped.load(Ordering::Relaxed) {
            self.release_in_background();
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
    /// Whether the owner has dropped the lock, which is to be released.
    is_dropped: AtomicBool,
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

#[derive(Clone, Copy, Debug)]
struct Validity {
    valid_until: Instant,
    /// Released, or known to be lost. It never changes back.
    over: bool,
    /// The end of the minimum hold, if the lease was ended before it while it was still valid.
    kept_until: Option<Instant>,
}

impl LeaseState {
    pub(crate) fn new(
        nodes: Arc<Nodes>,
        claim: Arc<Claim>,
        since: Instant,
        valid_until: Instant,
        ticket: Ticket,
        fence: Option<NonZeroU64>,
    ) -> Self {
        let state = Mutex::new(Validity { valid_until, over: false, kept_until: None });
        let telemetry = LockTelemetry::begin(nodes.telemetry(), &**nodes.runtime());
        let (over, ticket) = (Latch::default(), Mutex::new(ticket));
        let (shares, is_dropped) = (AtomicUsize::new(1), AtomicBool::new(false));
        Self { nodes, claim, since, fence, state, over, shares, is_dropped, ticket, telemetry }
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

    /// Ends the lease in this process: it is released, lost, or handed over. Returns whether it was still
    /// valid.
    pub(crate) fn end(&self) -> bool {
        let disputed = self.claim.ledger.close();
        let before = {
            let mut state = self.state();
            let before = *state;
            state.over = true;
            before
        };
        self.over.set();
        if before.over {
            return false;
        }
        let (Claim { resources, token, shared, .. }, now) = (&*self.claim, self.nodes.now());
        if !shared {
            self.ticket().rivals(|rivals| rivals.released(disputed, self.since, now));
        }
        self.telemetry.ended(self.nodes.telemetry(), now, resources, token, before.valid_until);
        now < before.valid_until
    }

    /// Ends the lease, and lets the last [`Share`] release the lock.
    pub(crate) fn end_by_drop(&self) {
        self.end();
        self.is_dropped.store(true, Ordering::Relaxed);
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

    /// The place in the queue of the process: dropping it passes the turn on.
    pub(crate) fn take_ticket(&self) -> Ticket {
        self.ticket().take()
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
        let cut = |valid_until: Instant| most.map_or(valid_until, |most| most.min(valid_until));
        let lost = match extended {
            Ok((valid_until, _)) if self.extend_to(cut(valid_until)) => {
                self.ticket().stay(self.valid_until());
                annotation::write(&self.nodes, &self.claim).await;
                return Ok(());
            }
            Ok((_, replies)) => LostRound { attempts: 1, replies, ..LostRound::lapsed() },
            Err(lost) => lost,
        };
        let lapsed = self.remaining().is_none();
        if lost.no_quorum_holds || lapsed {
            if !lapsed {
                self.report_lost(Loss::Gone);
            }
            self.end();
            drop(self.take_ticket());
            return Err(Error::Lost(lost.report(&self.claim.resources)));
        }
        Err(lost.into_holder_error(&self.claim.resources))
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
        memory::MemoryBackend, queue::Waiters, rules::validity::Drift, runtime::tests::IdleRuntime,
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
        LeaseState::new(nodes.clone(), claim, nodes.now(), valid_until, ticket, None)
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
