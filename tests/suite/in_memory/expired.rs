//! Tests that no work starts or resumes, and no call reports success, once a lock is known to have expired.
//!
//! Most tests stall the whole simulation for longer than the TTL, as SIGSTOP or a suspended machine would.

use std::{
    assert_matches,
    cell::{Cell, RefCell},
    future::{pending, poll_fn, ready},
    pin::pin,
    sync::atomic::{AtomicBool, Ordering},
    task::Poll,
    time::{Duration, Instant},
};

use futures_util::{
    FutureExt as _, StreamExt as _,
    future::{join, join_all},
    stream::FuturesUnordered,
};
use redlock_core::{BoxFuture, Error, Lease, LockRequest, LossCause, Redlock, Runtime};
use redlock_tests::harness::{
    Harness, loss_cause, ms, s,
    sim_runtime::{SimRuntime, poll_once},
};

const TTL: Duration = Duration::from_secs(1);

/// The requests for each kind of lock.
const KINDS: [fn(&Redlock) -> LockRequest; 6] = [
    |redlock| redlock.lock("x", TTL),
    |redlock| redlock.lock("x", TTL).shared(),
    |redlock| redlock.lock("x", TTL).fenced(),
    |redlock| redlock.lock(["x", "y"], TTL).note("import"),
    |redlock| redlock.lock_any(["x", "y"], TTL),
    |redlock| redlock.semaphore("s", 2).lock(TTL),
];

/// Awaits `call`, and stalls the process for three TTLs once the call has run for 50 ms.
async fn with_stall<T>(harness: &Harness, call: impl IntoFuture<Output = T>) -> T {
    let stall = async {
        harness.sleep(50).await;
        harness.runtime.stall(3 * TTL);
    };
    join(call.into_future(), stall).await.0
}

#[test]
fn closure_does_not_resume_after_a_stall() {
    for (number, kind) in KINDS.into_iter().enumerate() {
        for with_outcome in [false, true] {
            Harness::new(3).test(async |harness| {
                let has_written = Cell::new(false);
                let job = kind(&harness.redlock()).using(async |_| {
                    harness.sleep(100).await;
                    has_written.set(true);
                });
                let result = if with_outcome {
                    with_stall(harness, job.with_outcome()).await.map(drop)
                } else {
                    with_stall(harness, job).await
                };
                assert!(!has_written.get(), "kind {number}");
                assert_eq!(result.unwrap_err().loss_cause(), Some(LossCause::Expired), "kind {number}");
            });
        }
    }
}

/// A runtime that stalls for three TTLs when it spawns its first task, which is the task that extends a lock.
#[derive(Debug)]
struct StallsOnSpawn(SimRuntime, AtomicBool);

impl Runtime for StallsOnSpawn {
    fn now(&self) -> Instant {
        self.0.now()
    }

    fn unix_time(&self) -> Duration {
        self.0.unix_time()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<()> {
        self.0.sleep(duration)
    }

    fn spawn(&self, task: BoxFuture<()>) {
        if !self.1.swap(true, Ordering::Relaxed) {
            self.0.stall(3 * TTL);
        }
        self.0.spawn(task);
    }
}

#[test]
fn closure_is_not_called_if_the_lock_expires_right_after_it_was_acquired() {
    Harness::new(3).test(async |harness| {
        let runtime = StallsOnSpawn(harness.runtime.clone(), AtomicBool::new(false));
        let redlock = Redlock::builder(runtime).nodes(harness.nodes.clone()).build().unwrap();
        let was_called = Cell::new(false);
        let result = redlock.using("x", TTL, |_| ready(was_called.replace(true))).await;
        assert!(!was_called.get());
        assert_matches!(result, Err(Error::Lost(_)));
    });
}

#[test]
fn closure_that_waits_for_the_loss_returns_its_own_value_after_a_stall() {
    Harness::new(3).test(async |harness| {
        let job = harness.redlock().using("x", TTL, async |lease| {
            tokio::select! {
                biased;
                () = lease.lost() => "stopped",
                () = harness.sleep(100) => "written",
            }
        });
        let (value, outcome) = with_stall(harness, job.with_outcome()).await.unwrap();
        assert_eq!((value, loss_cause(outcome)), ("stopped", LossCause::Expired));
    });
}

#[test]
fn wait_for_the_loss_counts_inside_a_combinator() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        let job = redlock.using("x", TTL, async |lease| {
            let mut waits: FuturesUnordered<_> = [lease.lost()].into_iter().collect();
            join(waits.next(), harness.sleep(10)).await.0
        });
        assert_eq!(with_stall(harness, job).await.unwrap(), Some(()));
    });
}

#[test]
fn closure_does_not_resume_if_only_a_nested_closure_waits_for_the_loss() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        let job = redlock.using("outer", TTL, async |outer| {
            drop(redlock.using("inner", TTL, async |_| outer.lost().await).await);
        });
        assert_matches!(with_stall(harness, job).await, Err(Error::Lost(_)));
    });
}

#[test]
fn closure_that_waits_for_the_loss_gets_only_one_more_poll() {
    Harness::new(3).test(async |harness| {
        let late_polls = Cell::new(0);
        let job = harness.redlock().using("x", TTL, async |lease| {
            let mut lost = pin!(lease.lost());
            assert!(poll_once(&mut lost).await.is_pending());
            poll_fn(|cx| {
                if !lease.is_valid() {
                    late_polls.set(late_polls.get() + 1);
                    cx.waker().wake_by_ref();
                }
                Poll::<()>::Pending
            })
            .await;
        });
        assert_matches!(with_stall(harness, job).await, Err(Error::Lost(_)));
        assert_eq!(late_polls.get(), 1);
    });
}

#[test]
fn closure_does_not_resume_if_it_has_stopped_waiting_for_the_loss() {
    Harness::new(3).test(async |harness| {
        let job = harness.redlock().using("x", TTL, async |lease| {
            assert!(harness.cancel_after(ms(10), lease.lost()).await.is_none());
            harness.sleep(100).await;
        });
        assert_matches!(with_stall(harness, job).await, Err(Error::Lost(_)));
    });
}

#[test]
fn closure_does_not_resume_if_only_another_task_waits_for_the_loss() {
    for is_polled_first in [false, true] {
        Harness::new(3).test(async |harness| {
            let job = harness.redlock().using("x", TTL, async |lease| {
                let mut watcher = async move { lease.lost().await }.boxed();
                if is_polled_first {
                    assert!(poll_once(&mut watcher).await.is_pending());
                }
                harness.runtime.spawn(watcher);
                harness.sleep(100).await;
            });
            assert_matches!(with_stall(harness, job).await, Err(Error::Lost(_)), "{is_polled_first}");
        });
    }
}

#[test]
fn closure_does_not_resume_if_only_its_caller_waits_for_the_loss() {
    Harness::new(3).test(async |harness| {
        let shared = RefCell::new(None::<Lease>);
        let job = harness.redlock().using("x", TTL, async |lease| {
            shared.replace(Some(lease));
            harness.sleep(100).await;
        });
        let watcher = async { shared.take().unwrap().lost().await };
        let (result, ()) = with_stall(harness, join(job.into_future(), watcher)).await;
        assert_matches!(result, Err(Error::Lost(_)));
    });
}

/// A runtime whose timers never fire. After a real stall, a task can run before its timers have fired.
#[derive(Debug)]
struct LateTimers(SimRuntime);

impl Runtime for LateTimers {
    fn now(&self) -> Instant {
        self.0.now()
    }

    fn unix_time(&self) -> Duration {
        self.0.unix_time()
    }

    fn sleep(&self, _: Duration) -> BoxFuture<()> {
        Box::pin(pending())
    }

    fn spawn(&self, task: BoxFuture<()>) {
        self.0.spawn(task);
    }
}

#[test]
fn loss_is_reported_at_the_next_poll_even_if_the_timer_has_not_fired() {
    Harness::new(3).test(async |harness| {
        let builder = Redlock::builder(LateTimers(harness.runtime.clone()));
        let guard =
            builder.nodes(harness.nodes.clone()).build().unwrap().lock("x", TTL).await.unwrap().keep_alive();
        let lease = guard.lease();
        let (mut from_guard, mut from_lease) = (pin!(guard.lost()), pin!(lease.lost()));
        assert!(
            poll_once(&mut from_guard).await.is_pending() && poll_once(&mut from_lease).await.is_pending()
        );
        harness.runtime.stall(TTL);
        assert!(poll_once(&mut from_guard).await.is_ready() && poll_once(&mut from_lease).await.is_ready());
    });
}

#[test]
fn unlock_is_not_reported_as_released_after_another_client_held_the_lock() {
    Harness::new(3).test(async |harness| {
        let [a, b, c] = &harness.nodes[..] else { unreachable!() };
        let lock = harness.redlock().lock("x", TTL).await.unwrap();
        let token = lock.token().as_str();
        // A failed extension reached only A, so the lock expires and another client holds it on B and C.
        a.set("x", token, 10 * TTL);
        harness.sleep(1_000).await;
        let other = harness.redlock().lock("x", TTL).await.unwrap();
        assert_eq!(b.get("x").as_deref(), Some(other.token().as_str()));
        other.unlock().await.unwrap();
        // A delayed request of the first client now writes its key on C.
        c.set("x", token, TTL);

        assert_matches!(lock.unlock().await, Err(Error::Lost(_)));
        harness.assert_free("x");
    });
}

#[test]
fn unlock_after_max_hold_reports_the_loss_and_removes_the_keys() {
    Harness::new(3).test(async |harness| {
        let lock = harness.redlock().lock("x", s(60)).max_hold(TTL).await.unwrap();
        harness.sleep(2_000).await;
        assert_matches!(lock.unlock().await, Err(Error::Lost(_)));
        harness.assert_free("x");
    });
}

#[test]
fn transfer_fails_and_removes_the_keys_if_max_hold_ends_before_or_during_it() {
    for held_for in [950, 2_000] {
        for shared in [false, true] {
            Harness::new(3).test(async |harness| {
                let request = harness.redlock().lock("x", s(3_600)).max_hold(TTL);
                let lock = if shared { request.shared() } else { request }.await.unwrap();
                harness.sleep(held_for).await;
                harness.nodes.iter().for_each(|node| node.delay_replies(ms(100)));
                let worker = harness.redlock();
                let error = worker.from_parts(&lock.into_parts()).await.unwrap_err();
                assert_eq!(error.loss_cause(), Some(LossCause::MaxHold), "{error}");
                worker.idle().await;
                harness.assert_free("x");
            });
        }
    }
}

#[test]
fn stalled_call_does_not_acquire_the_lock_after_its_timeout() {
    for (number, kind) in KINDS.into_iter().enumerate() {
        Harness::new(3).test(async |harness| {
            // The holder's keys expire during the stall. The second call waits in the queue behind the first.
            let _held = harness.redlock().lock(["x", "y", "s:permit:1", "s:permit:2"], TTL).await.unwrap();
            let redlock = harness.redlock();
            let calls = [(); 2].map(|()| kind(&redlock).acquire_timeout(ms(500)).into_future());
            for result in with_stall(harness, join_all(calls)).await {
                assert_matches!(result, Err(Error::Contended(_)), "kind {number}");
            }
        });
    }
}

#[test]
fn search_that_stalls_while_it_reads_the_permits_does_not_acquire_one_after_its_timeout() {
    Harness::new(3).test(async |harness| {
        harness.nodes.iter().for_each(|node| node.delay_replies(ms(100)));
        let call = harness.redlock().semaphore("s", 2).lock(s(60)).max_attempts(1).acquire_timeout(ms(500));
        let faster_replies = async {
            harness.sleep(10).await;
            harness.nodes.iter().for_each(|node| node.delay_replies(ms(0)));
        };
        let (result, ()) = join(with_stall(harness, call), faster_replies).await;
        assert!(result.is_err(), "{result:?}");
    });
}

#[test]
fn idle_method_waits_for_a_stored_lease_only_until_the_keys_expire() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        let _stored = redlock.using("x", TTL, ready).await.unwrap();
        assert_eq!(harness.timed(redlock.idle()).await.1, TTL);
        harness.assert_free("x");

        let mut expired = redlock.lock("y", 60 * TTL).await.unwrap();
        harness.sleep(59_000).await;
        expired.extend(TTL).await.unwrap();
        harness.sleep(1_000).await;
        let _stored = expired.lease();
        drop(expired);
        assert_eq!(harness.timed(redlock.idle()).await.1, Duration::ZERO);
    });
}
