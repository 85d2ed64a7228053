//! Simulates applications that use the library. Each client task performs a few random operations: it
//! acquires a lock and holds it, runs a closure with `using`, or takes over a lock that a client has
//! transferred. The task also cancels calls, panics and leaks locks, like real applications do. It reports
//! each lock that it acquires to the checker.

use std::{
    any::Any,
    future::{Future, IntoFuture as _, poll_fn},
    mem,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::Arc,
    sync::OnceLock,
    task::Poll,
    time::Duration,
};

use rand::{RngExt, SeedableRng, rngs::ChaCha8Rng, seq::IndexedRandom};
use redlock_core::{Error, Lease, Lock, LockRequest, Redlock, Runtime, Token, UnlockOutcome};

use super::{Outcome, World, checks::Hold, faults::Fault};
use crate::harness::{
    confirmed,
    sim_runtime::{SimRuntime, poll_once},
};

/// One task of a client. A client is a process with one current lock manager, which all of its tasks share.
pub(super) struct Client {
    pub(super) world: Arc<World>,
    /// The index of the client that this task belongs to.
    pub(super) number: usize,
    pub(super) process: SimRuntime,
    pub(super) rng: ChaCha8Rng,
    /// The random generator for cancellations. It is separate from `rng`, so that disabling cancellations
    /// does not change the task's other choices.
    pub(super) cancel_rng: ChaCha8Rng,
}

impl Client {
    pub(super) async fn run(mut self) {
        let operations = self.rng.random_range(2..10);
        for _ in 0..operations {
            if self.world.faults_have_ended() {
                break;
            }
            let rng = ChaCha8Rng::from_rng(&mut self.rng);
            let polls = self.cancel_rng.random_range(0..60);
            let cancelled = self.cancel_rng.random_bool(0.15) && self.world.faults.has(Fault::Cancel);
            let operation = self.catch_closure_panic(self.operation(rng));
            if cancelled {
                self.world.network.count_fault(Fault::Cancel);
                if drop_after(polls, operation).await.is_none() {
                    self.trace(|| "cancels its operation".to_owned());
                    self.world.record_outcome(self.number, Outcome::Cancelled);
                }
            } else {
                operation.await;
            }
            let pause = self.rng.random_range(0..100);
            self.sleep(pause).await;
        }
        self.trace(|| "is done".to_owned());
        self.world.task_done(self.number);
    }

    /// Runs an operation, and catches the deliberate panic of a `using` closure. Any other panic propagates
    /// and fails the run.
    async fn catch_closure_panic(&self, operation: impl Future<Output = ()>) {
        if let Err(panic) = catch_panic(operation).await {
            if !panic.is::<ClosurePanic>() {
                resume_unwind(panic);
            }
            self.trace(|| "survives a panic of its routine".to_owned());
        }
    }

    async fn operation(&self, mut rng: ChaCha8Rng) {
        match rng.random_range(0..10) {
            0..5 => {
                let RandomRequest { mut request, shared } = self.request(&mut rng);
                let min_hold = rng.random_bool(0.2).then(|| millis(rng.random_range(1..MAX_MIN_HOLD_MILLIS)));
                // The margin keeps the minimum hold from raising the TTL.
                let longest = self.world.common_ttl.map_or(Duration::MAX, |ttl| ttl * 9 / 10);
                if let Some(min_hold) = min_hold {
                    request = request.min_hold(min_hold.min(longest));
                }
                let neglected = self.world.faults.has(Fault::Cancel) && rng.random_bool(0.1);
                match self.await_request(request, neglected.then(|| rng.random_range(0..2_000))).await {
                    Ok(lock) => {
                        if min_hold.is_some() {
                            // With `min_hold`, the keys may stay on the nodes even after an unlock, so they
                            // must not count as leftovers.
                            self.world.abandon(lock.token().as_str());
                        }
                        let hold =
                            self.record_acquired(lock.lease(), Some(lock.token()), AcquiredBy::Lock, shared);
                        self.hold(&mut rng, lock, hold, shared).await;
                    }
                    Err(error) => self.record_failure(&error),
                }
            }
            5..9 => self.run_using(&mut rng).await,
            _ => self.take_over(&mut rng).await,
        }
    }

    /// Awaits a lock request. If `pause_millis` is set, polls the call once and then neglects it for that
    /// long, which simulates a caller that is busy with something else.
    async fn await_request(&self, request: LockRequest, pause_millis: Option<u64>) -> Result<Lock, Error> {
        let mut call = request.into_future();
        if let Some(pause_millis) = pause_millis {
            if let Poll::Ready(result) = poll_once(&mut call).await {
                return result;
            }
            self.sleep(pause_millis).await;
        }
        call.await
    }

    /// Builds a lock request with random resources and options.
    fn request(&self, rng: &mut ChaCha8Rng) -> RandomRequest {
        let is_long = self.world.max_ttl > MAX_TTL && rng.random_bool(0.3);
        let ttl = if is_long { self.world.max_ttl } else { ttl(rng) };
        let (redlock, ttl) = (self.redlock(), self.world.common_ttl.unwrap_or(ttl));
        let kind = if self.world.sharing { rng.random_range(0..8) } else { 0 };
        let request = match rng.random_range(0..4) {
            _ if kind == 1 => redlock.lock_any(RESOURCES, ttl),
            _ if kind == 2 => redlock.semaphore("s", PERMITS).lock(ttl),
            0 => redlock.lock(RESOURCES, ttl),
            _ => redlock.lock(*RESOURCES.choose(rng).expect("RESOURCES is not empty"), ttl),
        };
        let request = match rng.random_range(0..4) {
            0 => request.retry_forever(),
            1 => request.retry_forever().retry_delay(millis(rng.random_range(1..3_000))),
            _ => request
                .retry_count(rng.random_range(0..8))
                .retry_delay(millis(rng.random_range(1..150)))
                .retry_jitter(millis(rng.random_range(0..50))),
        };
        let request = if rng.random_bool(0.2) {
            request.acquire_timeout(millis(rng.random_range(1..1_000)))
        } else {
            request
        };
        let shared = kind > 4;
        // Leave some locks unfenced even in a run with fencing tokens. Fenced and unfenced locks must still
        // exclude each other, but only the fenced locks are checked for token order.
        let request = if self.world.fencing.is_some() && rng.random_bool(0.9) && !shared {
            request.fenced()
        } else {
            request
        };
        RandomRequest { request: if shared { request.shared() } else { request }, shared }
    }

    /// Holds a lock for a while and extends it at random. Then unlocks, drops, forgets, leaks or transfers
    /// it.
    async fn hold(&self, rng: &mut ChaCha8Rng, mut lock: Lock, hold: usize, shared: bool) {
        let hold_guard = HoldGuard { client: self, hold };
        self.trace(|| {
            let fence = lock.fence().map_or(String::new(), |fence| format!(" and has {fence}"));
            format!("holds {} for {:?}{fence}", &lock.token().as_str()[..6], lock.remaining())
        });
        for _ in 0..rng.random_range(0..4) {
            self.sleep(rng.random_range(0..1_000)).await;
            let extended = if rng.random_bool(0.8) {
                lock.extend(ttl(rng).min(self.world.common_ttl.unwrap_or(MAX_TTL))).await
            } else {
                let kept = lock.keep_alive();
                self.sleep(rng.random_range(0..2_000)).await;
                lock = kept.stop();
                Ok(())
            };
            match extended {
                Ok(()) => self.trace(|| format!("holds for another {:?}", lock.remaining())),
                Err(error) => self.record_failure(&error),
            }
        }
        self.sleep(rng.random_range(0..300)).await;
        let names = lock.resources().clone();
        match rng.random_range(0..9) {
            0 => drop((hold_guard, lock)),
            8 => {
                self.trace(|| "forgets that it has a lock".to_owned());
                self.world.abandon(lock.token().as_str());
                self.world.leak(lock);
                mem::forget(hold_guard);
            }
            1 => {
                self.trace(|| "leaves its lock to expire".to_owned());
                self.world.abandon(lock.token().as_str());
                lock.forget();
            }
            2 => {
                self.trace(|| "hands its lock over".to_owned());
                self.world.offer_transfer(lock.into_parts());
            }
            _ => match self.unlock(lock, hold).await {
                Ok(found) => {
                    self.trace(|| format!("unlocks: {found:?}"));
                    if let UnlockOutcome::Kept { remaining, .. } = found {
                        self.world.checks().record_kept(
                            self.number,
                            self.process.clone(),
                            names,
                            shared,
                            remaining,
                        );
                    }
                    let outcome = match found {
                        UnlockOutcome::Kept { .. } => Outcome::Kept,
                        _ => Outcome::Unlocked,
                    };
                    self.world.record_outcome(self.number, outcome);
                }
                Err(error) => self.record_failure(&error),
            },
        }
    }

    /// Unlocks a lock, and checks that the outcome is true. An unconfirmed release is returned as an error.
    async fn unlock(&self, lock: Lock, hold: usize) -> Result<UnlockOutcome, Error> {
        let ending = self.ending(hold, lock.is_valid());
        let unlocked = lock.unlock().await;
        self.check_outcome(ending, unlocked.as_ref());
        confirmed(unlocked)
    }

    /// Returns the state of a lock whose unlock is about to begin.
    fn ending(&self, hold: usize, is_valid: bool) -> Ending {
        let next_holder = self.world.checks().next_holder(hold);
        let next_holder = next_holder.filter(|_| !self.world.rules().assumptions_broken);
        Ending { is_valid, next_holder, repeated_releases: self.repeated_releases() }
    }

    fn repeated_releases(&self) -> u64 {
        self.world.network.ledger(|ledger| ledger.repeated_releases)
    }

    /// Checks that an unlock reports success only for a lock that was held until the unlock began, and
    /// reports `Lost` only for a lock that was not.
    fn check_outcome(&self, ending: Ending, unlocked: Result<&UnlockOutcome, &Error>) {
        let (client, rules) = (self.number, self.world.rules());
        match unlocked {
            // Unless the nodes may lose keys, the checker has verified that a quorum has the keys of every
            // valid lock. However, a release that the network repeats, or that the client resends to a
            // restarted node, can report that they are missing.
            Err(Error::Lost(report)) => assert!(
                !ending.is_valid
                    || rules.assumptions_broken
                    || rules.relies_on_guard
                    || ending.repeated_releases != self.repeated_releases(),
                "client {client} got `Lost` for an intact lock: {report:?}"
            ),
            Err(error) => panic!("client {client} got an error other than `Lost` from an unlock: {error}"),
            Ok(_) => assert!(ending.is_valid, "client {client} got {unlocked:?} for a lock that had expired"),
        }
        if let Ok(UnlockOutcome::Released) = unlocked {
            assert_eq!(
                ending.next_holder, None,
                "client {client} got `Released` after another client held the lock"
            );
        }
    }

    /// Runs a closure under a lock with `using`. The closure works in several steps, and sometimes panics. A
    /// third of the closures also wait for the loss of their lock.
    async fn run_using(&self, rng: &mut ChaCha8Rng) {
        let length = rng.random_range(0..3_000);
        let called_at = self.world.runtime.elapsed();
        let RandomRequest { mut request, shared } = self.request(rng);
        if rng.random_bool(0.2) {
            request = request.max_hold(millis(rng.random_range(100..3_000)));
        }
        let panics = rng.random_bool(0.05);
        let completed = &OnceLock::new();
        let used = request.using(|lease| async move {
            self.trace(|| format!("runs a routine, valid for {:?}", lease.remaining()));
            let hold = self.record_acquired(lease.clone(), None, AcquiredBy::Using { called_at }, shared);
            let _hold_guard = HoldGuard { client: self, hold };
            tokio::select! {
                biased;
                () = lease.lost(), if length % 3 == 0 => {}
                () = self.work(&lease, length) => {}
            }
            if panics {
                // Unlike `panic!`, `resume_unwind` skips the panic hook, so nothing is printed.
                resume_unwind(Box::new(ClosurePanic));
            }
            *completed.get_or_init(|| self.ending(hold, lease.is_valid()))
        });
        let used = if length % 2 == 0 {
            used.await.map(drop).inspect_err(|error| {
                completed.get().into_iter().for_each(|ending| self.check_outcome(*ending, Err(error)));
            })
        } else {
            let check = |(ending, outcome): (_, Result<_, _>)| self.check_outcome(ending, outcome.as_ref());
            used.with_outcome().await.map(check)
        };
        match used {
            Ok(()) => self.world.record_outcome(self.number, Outcome::Used),
            Err(error) => self.record_failure(&error),
        }
    }

    /// Works for `length` milliseconds, and checks that the lease is valid at every step.
    async fn work(&self, lease: &Lease, length: u64) {
        let check = || assert!(lease.is_valid(), "client {} takes a step with an invalid lease", self.number);
        check();
        for step in [length / 2, length - length / 2] {
            self.sleep(step).await;
            check();
        }
    }

    /// Takes over the lock that was last offered for transfer, if any, and holds it.
    async fn take_over(&self, rng: &mut ChaCha8Rng) {
        let Some(parts) = self.world.take_transfer(rng.random_bool(0.5)) else { return };
        match self.redlock().from_parts(&parts).await {
            Ok(lock) => {
                self.trace(|| "took a lock over".to_owned());
                if parts.min_hold.is_some() {
                    self.world.abandon(lock.token().as_str());
                }
                assert_eq!(lock.fence(), parts.fence, "a lock that is handed over has another fencing token");
                let hold = self.record_acquired(lock.lease(), None, AcquiredBy::Transfer, parts.shared);
                self.hold(rng, lock, hold, parts.shared).await;
            }
            Err(error) => self.record_failure(&error),
        }
    }

    /// Reports a newly acquired lock to the checker, and returns the checker's index for it. Unless the lock
    /// belongs to `using`, also spawns a task that records when the client notices the lock's loss.
    fn record_acquired(&self, lease: Lease, token: Option<&Token>, how: AcquiredBy, shared: bool) -> usize {
        self.world.record_outcome(self.number, Outcome::Won);
        let round = token.and_then(|token| self.world.network.ledger(|ledger| ledger.round(token.as_str())));
        let began = match (round, how) {
            (Some((began, _)), _) => Some(began),
            (None, AcquiredBy::Using { called_at }) => Some(called_at),
            (None, AcquiredBy::Lock | AcquiredBy::Transfer) => None,
        };
        if let (Some(fence), Some(began)) = (lease.fence(), began) {
            self.world.record_fence(
                lease.resources(),
                fence,
                began,
                round.map(|(_, round_trips)| round_trips),
            );
        }
        // `using` must cancel its closure by itself when the lock is lost, so no extra task watches that
        // lease.
        let is_using = matches!(how, AcquiredBy::Using { .. });
        let hold = Hold::new(self.number, self.process.clone(), lease.clone(), shared, is_using);
        let hold = self.world.checks().record_hold(hold);
        if !is_using {
            let world = self.world.clone();
            self.process.spawn(Box::pin(async move {
                lease.lost().await;
                world.checks().record_loss_noticed(hold);
            }));
        }
        hold
    }

    fn record_failure(&self, error: &Error) {
        self.trace(|| format!("fails: {error}"));
        self.world.record_outcome(
            self.number,
            match error {
                Error::Contended(_) => Outcome::Contended,
                Error::NoQuorum(_) => Outcome::NoQuorum,
                Error::Lost(_) => Outcome::Lost,
                // Any other error is a bug, because all requests are valid and no simulated node rejects a
                // request.
                error => panic!("client {}: {error}", self.number),
            },
        );
    }

    fn redlock(&self) -> Redlock {
        self.world.state().managers[self.number].clone()
    }

    async fn sleep(&self, length: u64) {
        self.process.sleep(millis(length)).await;
    }

    fn trace(&self, text: impl FnOnce() -> String) {
        self.world.timeline.client(self.process.elapsed(), self.number, text);
    }
}

/// A lock request, and whether it asks for a shared (read) lock.
struct RandomRequest {
    request: LockRequest,
    shared: bool,
}

/// The way in which a client acquired a lock.
#[derive(Clone, Copy)]
enum AcquiredBy {
    /// By awaiting a lock request.
    Lock,
    /// Through `using`. The closure cannot see the lock token, so the ledger cannot tell when the attempt
    /// began. The time of the call, `called_at`, is used instead.
    Using { called_at: Duration },
    /// Through `from_parts`. The fencing token was already checked when the lock was first acquired.
    Transfer,
}

/// The state of a lock at the moment when its unlock begins.
#[derive(Clone, Copy)]
struct Ending {
    is_valid: bool,
    /// A client that has acquired a conflicting lock in the meantime.
    next_holder: Option<usize>,
    /// How many releases the network had repeated by then.
    repeated_releases: u64,
}

/// The payload of the deliberate panic in a `using` closure.
struct ClosurePanic;

/// Tells the checker, when dropped, that the owner has finished with a lock or that its closure has stopped.
struct HoldGuard<'a> {
    client: &'a Client,
    hold: usize,
}

impl Drop for HoldGuard<'_> {
    fn drop(&mut self) {
        self.client.world.checks().end_hold(self.hold);
    }
}

/// Runs a future, and returns its output or the payload of its panic.
async fn catch_panic<F: Future>(future: F) -> Result<F::Output, Box<dyn Any + Send>> {
    let mut future = Box::pin(future);
    poll_fn(|cx| match catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(cx))) {
        Ok(poll) => poll.map(Ok),
        Err(panic) => Poll::Ready(Err(panic)),
    })
    .await
}

/// Runs a future, but drops it and returns `None` if it is still pending after `polls` further polls. This
/// cancels the future at an arbitrary await point.
async fn drop_after<F: Future>(polls: u32, future: F) -> Option<F::Output> {
    let mut future = Box::pin(future);
    let mut left = polls;
    poll_fn(|cx| match future.as_mut().poll(cx) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending if left == 0 => Poll::Ready(None),
        Poll::Pending => {
            left -= 1;
            Poll::Pending
        }
    })
    .await
}

fn ttl(rng: &mut ChaCha8Rng) -> Duration {
    millis(rng.random_range(100..MAX_TTL_MILLIS))
}

fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// The resources that clients lock by name.
pub(super) const RESOURCES: [&str; 2] = ["a", "b"];
/// Every key that clients lock: [`RESOURCES`] and the permits of the semaphore.
pub(super) const ALL_KEYS: [&str; 4] = ["a", "b", "s:permit:1", "s:permit:2"];
/// The number of permits of the semaphore.
pub(super) const PERMITS: u32 = 2;
pub(super) const MAX_TTL_MILLIS: u64 = 5_000;
/// The limit for `min_hold`. A minimum hold can raise a lock's TTL, so this limit leaves a margin that keeps
/// the TTL within [`MAX_TTL`].
const MAX_MIN_HOLD_MILLIS: u64 = 4_900;
pub(super) const MAX_TTL: Duration = Duration::from_millis(MAX_TTL_MILLIS);
