//! Tests release notifications, which let a waiter retry as soon as another process's lock is free.
//!
//! A waiter watches the lock's keys on the nodes, and a notification ends its retry delay early. Many tests
//! set a very long retry delay, so that only a notification can explain a prompt acquire. Others make the
//! notifications unreliable, and check that the waiter falls back to polling at a bounded rate.

use std::{
    future::IntoFuture as _,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use redlock_core::{
    BackendError, BackendErrorKind, LockBackend, LockRequest, MemoryBackend, Redlock, RedlockBuilder,
    Runtime as _, async_trait,
    node::{Acquire, AcquireReply, Answer, Extend, Release, ReleaseReply, Watch},
};
use redlock_tests::{
    harness::sim_runtime::SimRuntime,
    harness::{Harness, MinimalBackend, attempts, ms, s},
};

use crate::in_memory::queue::task;

const TTL: Duration = Duration::from_mins(1);
/// A retry delay that is longer than any test. A waiter that acquires the lock sooner must have been
/// notified.
const NEVER: Duration = Duration::from_hours(24);

/// Returns a lock manager whose retry delay is so long that only a release notification makes it retry.
fn waiter(harness: &Harness) -> Redlock {
    harness.builder().retry_delay(NEVER).retry_jitter(s(0)).retry_count(1).build().unwrap()
}

/// Delays every request and every reply on all nodes by `one_way`.
fn slow_down(harness: &Harness, one_way: Duration) {
    for node in &harness.nodes {
        node.delay_requests(one_way);
        node.delay_replies(one_way);
    }
}

#[test]
fn release_by_another_process_wakes_a_waiter_before_its_retry_delay() {
    for nodes in [1, 3, 5] {
        let harness = Harness::new(nodes);
        let (holder, waiter) = (harness.redlock(), waiter(&harness));
        harness.run(async {
            for _ in 0..3 {
                let lock = holder.lock("x", TTL).await.unwrap();
                let released = async {
                    harness.sleep(1_000).await;
                    lock.unlock().await.unwrap();
                };
                let ((lock, took), ()) = tokio::join!(harness.timed(waiter.lock("x", TTL)), released);
                assert_eq!(took, s(1));
                let lock = lock.unwrap();
                assert_eq!(lock.attempts(), 2);
                lock.unlock().await.unwrap();
                // A manager that locks again right after its own release may back off first. Sleep, so that
                // no backoff affects the next iteration.
                harness.sleep(1_000).await;
            }
        });
        harness.assert_idle();
    }
}

#[test]
fn waiter_is_woken_when_the_keys_expire_or_are_deleted() {
    let harness = Harness::new(3);
    let (holder, waiter) = (harness.redlock(), waiter(&harness));
    harness.run(async {
        holder.lock("x", s(5)).await.unwrap().forget();
        let (lock, took) = harness.timed(waiter.lock("x", TTL)).await;
        assert_eq!((lock.unwrap().attempts(), took), (2, s(5)));
        harness.sleep(1_000).await;

        holder.lock("x", TTL).await.unwrap().forget();
        let flushed = async {
            harness.sleep(1_000).await;
            harness.nodes[0].clear();
            harness.sleep(1_000).await;
            harness.nodes[2].remove("x");
        };
        let ((lock, took), ()) = tokio::join!(harness.timed(waiter.lock("x", TTL)), flushed);
        // The 2 ms of tolerance allow for a short backoff after the notification.
        assert!(
            (s(2)..s(2) + ms(2)).contains(&took),
            "the waiter should wake once a quorum is free: {took:?}"
        );
        assert_eq!(lock.unwrap().attempts(), 2);
    });
}

#[test]
fn waiter_for_several_resources_retries_once_all_are_free() {
    let harness = Harness::new(3);
    let (holder, waiter) = (harness.redlock(), waiter(&harness));
    harness.run(async {
        let (x, y) = (holder.lock("x", TTL).await.unwrap(), holder.lock("y", TTL).await.unwrap());
        let released = async {
            harness.sleep(1_000).await;
            x.unlock().await.unwrap();
            harness.sleep(1_000).await;
            y.unlock().await.unwrap();
        };
        let ((lock, took), ()) = tokio::join!(harness.timed(waiter.lock(["x", "y"], TTL)), released);
        assert_eq!((lock.unwrap().attempts(), took), (2, s(2)));
    });
}

#[test]
fn waiter_is_notified_even_if_a_minority_of_nodes_has_failed() {
    for fail_node in [MemoryBackend::stop, MemoryBackend::shut_down] {
        for node in 0..3 {
            let harness = Harness::new(3);
            let (holder, waiter) = (harness.redlock(), waiter(&harness));
            harness.run(async {
                let lock = holder.lock("x", TTL).await.unwrap();
                fail_node(&harness.nodes[node]);
                let released = async {
                    harness.sleep(10_000).await;
                    lock.unlock().await.unwrap();
                };
                let ((lock, took), ()) = tokio::join!(harness.timed(waiter.lock("x", TTL)), released);
                assert_eq!((lock.unwrap().attempts(), took), (2, s(10)));
            });
        }
    }
}

#[test]
fn waiter_stops_watching_the_keys_when_it_is_cancelled_or_times_out() {
    let harness = Harness::new(3);
    let (holder, waiter) = (harness.redlock(), waiter(&harness));
    harness.run(async {
        let lock = holder.lock("x", TTL).await.unwrap();
        assert!(harness.cancel_after(s(1), waiter.lock("x", TTL)).await.is_none());
        harness.sleep(10_000).await;
        let (gave_up, took) = harness.timed(waiter.lock("x", TTL).acquire_timeout(s(2))).await;
        assert_eq!((attempts(&gave_up.unwrap_err()), took <= s(2)), (2, true));
        lock.unlock().await.unwrap();
        harness.sleep(10_000).await;
    });
    harness.assert_idle();
    harness.assert_free("x");
}

/// An in-memory node that records its watches, and whose release notifications can be made unreliable.
#[derive(Clone, Debug)]
struct NotifyingNode {
    node: MemoryBackend,
    runtime: SimRuntime,
    notifications: Notifications,
    watches: Watches,
}

/// The `eager` flag of every watch so far. An eager watch completes on any change to the keys, without
/// verifying that they are free.
type Watches = Arc<Mutex<Vec<bool>>>;

/// Returns a builder whose nodes behave as `notifications` says, and record their watches in `watches`.
fn notifying_builder(harness: &Harness, notifications: Notifications, watches: &Watches) -> RedlockBuilder {
    let runtime = &harness.runtime;
    harness.builder_over(|node| NotifyingNode {
        node,
        runtime: runtime.clone(),
        notifications,
        watches: watches.clone(),
    })
}

/// The ways in which a `NotifyingNode` can respond to a watch.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Notifications {
    /// The watch works normally.
    Accurate,
    /// The watch never completes.
    Lost,
    /// The watch fails at once.
    Rejected,
    /// The watch completes at once, although the keys have not changed.
    Spurious,
    /// The watch works, but fails after 10 s, like on a server that closes idle connections.
    WhileConnected,
    /// The watch panics.
    Panics,
}

#[async_trait]
impl LockBackend for NotifyingNode {
    async fn acquire(&self, request: Acquire<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.node.acquire(request).await
    }

    async fn extend(&self, request: Extend<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.node.extend(request).await
    }

    async fn release(&self, request: Release<'_>) -> Result<Answer<ReleaseReply>, BackendError> {
        self.node.release(request).await
    }

    async fn watch(&self, request: Watch<'_>) -> Result<(), BackendError> {
        self.watches.lock().unwrap().push(request.eager);
        match self.notifications {
            Notifications::Accurate => self.node.watch(request).await,
            Notifications::Lost => std::future::pending().await,
            Notifications::Rejected => Err(BackendError::new(BackendErrorKind::Rejected, "no watches")),
            Notifications::Spurious => Ok(()),
            Notifications::WhileConnected => {
                tokio::select! {
                    () = self.runtime.sleep(s(10)) => {
                        Err(BackendError::new(BackendErrorKind::Indeterminate, "closed"))
                    }
                    watched = self.node.watch(request) => watched,
                }
            }
            Notifications::Panics => panic!("on purpose"),
        }
    }
}

/// Lets a waiter acquire a lock that another manager releases after 1 s. Returns how long the waiter took,
/// how many attempts it made, and how many watches the nodes received in total.
fn measure_wait(notifications: Notifications) -> (Duration, u32, usize) {
    let harness = Harness::new(3);
    slow_down(&harness, ms(1));
    let (holder, watches) = (harness.redlock(), Watches::default());
    let waiter = notifying_builder(&harness, notifications, &watches).build().unwrap();
    let (took, attempts) = harness.run(async {
        let lock = holder.lock("x", TTL).await.unwrap();
        let released = async {
            harness.sleep(1_000).await;
            lock.unlock().await.unwrap();
        };
        let ((lock, took), ()) = tokio::join!(harness.timed(waiter.lock("x", TTL).retry_forever()), released);
        (took, lock.unwrap().attempts())
    });
    (took, attempts, watches.lock().unwrap().len())
}

/// The first extension looks like a release, and costs the waiter an attempt. The waiter then watches eagerly
/// for only a short time, in case a real release follows. After that, its watch verifies that the keys are
/// free.
#[test]
fn after_a_false_release_notification_a_waiter_checks_the_keys_before_retrying() {
    let harness = Harness::seeded(1, 1);
    let eager = Watches::default();
    let waiter = notifying_builder(&harness, Notifications::Accurate, &eager).build().unwrap();
    let holder = harness.redlock();
    harness.run(async {
        let mut held = holder.lock("x", TTL).await.unwrap();
        let waiting = async {
            let lock = waiter.lock("x", TTL).retry_forever().retry_delay(s(1_000)).await.unwrap();
            assert_eq!(lock.attempts(), 3);
            lock.unlock().await.unwrap();
        };
        let seen = async || {
            harness.sleep(50).await;
            eager.lock().unwrap().clone()
        };
        let extended = async {
            harness.sleep(1_000).await;
            held.extend(TTL).await.unwrap();
            assert_eq!(seen().await, [true, true]);
            harness.sleep(100).await;
            held.extend(TTL).await.unwrap();
            assert_eq!(seen().await, [true, true, false], "the third watch should verify the keys");
            held.unlock().await.unwrap();
        };
        tokio::join!(waiting, extended);
    });
}

#[test]
fn waiter_falls_back_to_retry_delays_without_notifications() {
    // Lost notifications take longest, because the waiter lengthens its retry delay while it believes that
    // the nodes will notify it.
    for (notifications, max_ms) in
        [(Notifications::Lost, 2_200), (Notifications::Rejected, 1_320), (Notifications::Panics, 1_320)]
    {
        let (took, attempts, watches) = measure_wait(notifications);
        assert!(took < ms(max_ms), "{notifications:?}: {took:?}");
        assert!(attempts <= 8, "{notifications:?}: {attempts}");
        assert!(watches <= 3 * 8, "{notifications:?}: {watches}");
    }
}

#[test]
fn waiter_is_notified_even_if_servers_close_idle_connections() {
    let harness = Harness::new(3);
    let holder = harness.redlock();
    let builder = notifying_builder(&harness, Notifications::WhileConnected, &Watches::default());
    let waiter = builder.retry_delay(NEVER).retry_jitter(s(0)).retry_count(1).build().unwrap();
    harness.run(async {
        let lock = holder.lock("x", TTL).await.unwrap();
        let released = async {
            harness.sleep(25_000).await;
            lock.unlock().await.unwrap();
        };
        let ((lock, took), ()) = tokio::join!(harness.timed(waiter.lock("x", TTL)), released);
        assert_eq!((lock.unwrap().attempts(), took), (2, s(25)));
    });
}

/// Another manager keeps all permits of a semaphore alive. Every extension changes a watched key, so it could
/// wake the waiter. The test compares the number of requests with and without a waiter.
#[test]
fn waiter_does_not_retry_every_time_the_holder_extends_the_lock() {
    for permits in [1, 20] {
        let requests = [false, true].map(|waits| {
            let harness = Harness::new(3);
            slow_down(&harness, ms(1));
            harness.run(async {
                let (others, mut guards) = (harness.redlock(), Vec::new());
                for _ in 0..permits {
                    guards.push(others.semaphore("x", permits).lock(s(10)).await.unwrap().keep_alive());
                    harness.sleep(100).await;
                }
                let waiter = harness.redlock();
                let waiting = task(&harness, async move {
                    if waits {
                        drop(waiter.semaphore("x", permits).lock(s(10)).retry_forever().await);
                    }
                });
                harness.sleep(10_000).await;
                let before = harness.requests()[0];
                harness.sleep(20_000).await;
                drop((waiting, guards));
                harness.requests()[0] - before
            })
        });
        let extra = requests[1].saturating_sub(requests[0]);
        assert!(extra < 60, "{permits} permits: {extra} requests to each node in 20 s");
    }
}

#[test]
fn spurious_notifications_cause_a_bounded_number_of_attempts() {
    let (took, attempts, _) = measure_wait(Notifications::Spurious);
    assert!(took < ms(1_320), "{took:?}");
    assert!(attempts < 60, "{attempts} in a second");
}

/// Runs `clients` separate lock managers that compete for one resource. Returns the average number of
/// attempts per acquired lock, and the average time from one acquire to the next.
fn contention(seed: u64, clients: usize, hold: Duration, one_way: Duration) -> (f64, Duration) {
    let harness = Harness::seeded(seed, 3);
    slow_down(&harness, one_way);
    let clients: Vec<Redlock> = (0..clients).map(|_| harness.redlock()).collect();
    let turns = clients.len() as u32 * TURNS;
    let held = AtomicUsize::new(0);
    let ((rounds, took), held) = harness.run(async {
        let client = |redlock: &Redlock| {
            let (redlock, harness, held) = (redlock.clone(), &harness, &held);
            async move {
                let mut rounds = 0;
                for _ in 0..TURNS {
                    let lock = redlock.lock("x", TTL).retry_forever().await.unwrap();
                    assert_eq!(held.fetch_add(1, Ordering::Relaxed), 0, "two clients hold the lock at once");
                    harness.runtime.sleep(hold).await;
                    held.fetch_sub(1, Ordering::Relaxed);
                    rounds += lock.attempts();
                    lock.unlock().await.unwrap();
                    // Pause before locking again, so that the waiting clients get ahead of this client.
                    harness.runtime.sleep(PAUSE).await;
                }
                rounds
            }
        };
        let all = futures_util::future::join_all(clients.iter().map(client));
        let (rounds, took) = harness.timed(all).await;
        ((rounds.into_iter().sum::<u32>(), took), held.load(Ordering::Relaxed))
    });
    assert_eq!(held, 0);
    (f64::from(rounds) / f64::from(turns), took / turns)
}

/// The number of times that each client in `contention` acquires the lock.
const TURNS: u32 = 20;
/// The time that a client in `contention` waits between an unlock and its next call.
const PAUSE: Duration = Duration::from_millis(3);

#[test]
fn contending_clients_need_few_attempts_and_hand_off_quickly() {
    for (seed, clients, one_way) in [(0, 2, 100), (1, 4, 100), (2, 16, 100), (3, 16, 1_000)] {
        let one_way = Duration::from_micros(one_way);
        let (rounds, per_turn) = contention(seed, clients, ms(1), one_way);
        assert!(rounds < 4.0, "{clients} clients, {one_way:?}: {rounds} rounds for each success");
        assert!(
            per_turn < ms(1) + PAUSE / clients as u32 + 8 * one_way,
            "{clients} clients, {one_way:?}: {per_turn:?}"
        );
    }
}

#[test]
fn fenced_lock_that_needs_all_nodes_waits_without_busy_looping() {
    for fenced in [false, true] {
        let harness = Harness::new(3);
        harness.run(async {
            harness.nodes.iter().for_each(|node| node.delay_replies(ms(1)));
            harness.nodes[0].set("x", "left behind", s(30));
            let redlock = harness.builder().fence_quorum(3).build().unwrap();
            let request = redlock.lock("x", s(60)).retry_forever();
            let request = if fenced { request.fenced() } else { request };
            let (lock, took) = harness.timed(request).await;
            let attempts = lock.unwrap().attempts();
            if fenced {
                // The call retries about five times a second, and once more when node 0 notifies it that the
                // leftover key has expired.
                assert!(took >= s(30) && attempts < 200, "{attempts} attempts in {took:?}");
            } else {
                assert_eq!((attempts, took), (1, ms(1)));
            }
        });
    }
}

/// Runs `request` for a minute while another client holds the lock, and returns how many requests node 0
/// received in that time.
fn attempts_in_a_minute(harness: &Harness, request: LockRequest) -> u64 {
    harness.run(async {
        let before = harness.requests()[0];
        assert!(harness.cancel_after(s(60), request).await.is_none());
        harness.requests()[0] - before
    })
}

/// The delay does not grow if the caller has set it, or if the backend cannot send notifications.
#[test]
fn default_retry_delay_grows_while_notifications_are_available() {
    let harness = Harness::new(3);
    let _held = harness.run(async { harness.redlock().lock("x", s(600)).await.unwrap() });
    let (redlock, unnotified) = (harness.redlock(), harness.redlock_over(MinimalBackend));
    let patient = |redlock: &Redlock| redlock.lock("x", s(10)).retry_forever();
    let attempts = |request| attempts_in_a_minute(&harness, request);
    assert!((15..30).contains(&attempts(patient(&redlock))));
    assert!((15..30).contains(&attempts(redlock.lock("x", s(10)).acquire_timeout(s(100)))));
    assert!(attempts(patient(&redlock).retry_delay(ms(200))) > 250, "an explicit delay should not grow");
    assert!(attempts(patient(&unnotified)) > 250, "the delay should not grow without notifications");
}

#[test]
fn waiter_returns_to_short_retry_delays_when_release_notifications_fail() {
    let harness = Harness::new(3);
    harness.run(async {
        let (redlock, other) = (harness.redlock(), harness.redlock());
        let held = other.lock("x", s(600)).await.unwrap();
        let waiting = task(&harness, redlock.lock("x", s(10)).retry_forever().into_future());
        harness.sleep(60_000).await;
        for node in &harness.nodes {
            node.shut_down();
            node.start();
        }
        held.forget();
        harness.nodes.iter().for_each(MemoryBackend::clear);
        let (lock, took) = harness.timed(waiting).await;
        assert!(lock.is_ok() && took < ms(500), "{took:?}");
    });
}
