//! Tests locks that are extended automatically, by `using` or by a `KeepAlive` guard.
//!
//! `using` runs a closure under a lock, and must cancel the closure if the lock is lost. The tests also check
//! how often a lock is extended, which faults it survives, and when it is released.

use std::{assert_matches, cell::Cell, future::pending, pin::pin, time::Duration};

use redlock_core::{BackendErrorKind, Error, Lease, LockRequest, Runtime, UnlockOutcome};
use redlock_tests::harness::{Harness, ms, s};
use rstest::rstest;

use crate::in_memory::queue::task;

/// Runs `using` while another client overwrites the lock's keys after 100 ms. Returns the result of `using`
/// and how long it took.
fn run_with_stolen_lock(ttl: Duration) -> (Result<(), Error>, Duration) {
    let harness = Harness::new(3);
    harness.run(async {
        let nodes = harness.nodes.clone();
        let runtime = harness.runtime.clone();
        harness.runtime.spawn(Box::pin(async move {
            runtime.sleep(ms(100)).await;
            nodes.iter().for_each(|node| node.set("x", "thief", s(60)));
        }));
        let runtime = harness.runtime.clone();
        harness.timed(harness.redlock().using("x", ttl, |_| async move { runtime.sleep(s(60)).await })).await
    })
}

#[test]
fn using_method_cancels_its_closure_when_another_client_overwrites_the_lock() {
    for (ttl, validity) in [(s(1), ms(988)), (s(2), ms(1_978))] {
        let (result, took) = run_with_stolen_lock(ttl);
        assert_matches!(result, Err(Error::Lost(_)));
        assert!(took <= validity, "{took:?}");
        assert!((ttl / 3..=ttl / 2).contains(&took), "the first extension should detect the loss: {took:?}");
    }
}

#[test]
fn using_method_cancels_its_closure_on_time_when_failing_nodes_let_the_lock_expire() {
    let faults: [fn(&Harness); 4] = [
        |harness| harness.nodes.iter().for_each(|node| node.stop()),
        |harness| harness.nodes.iter().for_each(|node| node.shut_down()),
        |harness| harness.nodes.iter().for_each(|node| node.delay_requests(s(600))),
        |harness| {
            harness.nodes.iter().for_each(|node| node.fail_next(usize::MAX, BackendErrorKind::Transient))
        },
    ];
    for (number, fault) in faults.into_iter().enumerate() {
        let harness = Harness::new(3);
        harness.run(async {
            let (guard, runtime) = (DropFlag::default(), harness.runtime.clone());
            let dropped = guard.flag.clone();
            let running = harness.redlock().lock("x", s(1)).using(|_| async move {
                let _guard = guard;
                runtime.sleep(s(60)).await;
            });
            let disturbed = async {
                harness.sleep(10).await;
                fault(&harness);
            };
            let ((result, took), ()) = tokio::join!(harness.timed(running), disturbed);
            assert_matches!(result, Err(Error::Lost(_)), "{number}");
            assert_eq!(took, ms(988), "{number}");
            assert!(dropped.get(), "{number}: the closure's future should have been dropped");
        });
    }
}

/// Sets `flag` when it is dropped, so that a test can tell that a closure's future was dropped.
#[derive(Default)]
struct DropFlag {
    flag: std::rc::Rc<Cell<bool>>,
}

impl Drop for DropFlag {
    fn drop(&mut self) {
        self.flag.set(true);
    }
}

#[test]
fn closure_that_handles_the_lost_lock_returns_its_own_result() {
    let harness = Harness::new(3);
    harness.run(async {
        let nodes = harness.nodes.clone();
        let result = harness.redlock().using("x", s(1), |lease| async move {
            nodes.iter().for_each(|node| node.clear());
            lease.lost().await;
            assert!(!lease.is_valid());
            assert_eq!(lease.remaining(), ms(0));
            Err::<(), _>("my own error")
        });
        assert_eq!(result.await.unwrap(), Err("my own error"));
    });
}

#[test]
fn using_method_returns_the_result_of_its_closure_even_if_the_unlock_fails() {
    let harness = Harness::new(3);
    harness.run(async {
        let nodes = harness.nodes.clone();
        let result = harness.redlock().using("x", s(1), |_| async move {
            nodes.iter().for_each(|node| node.shut_down());
            42
        });
        assert_eq!(result.await.unwrap(), 42);
    });
}

#[test]
fn using_method_does_not_wait_for_a_hanging_extension_after_its_closure_ends() {
    // If one node hangs, `using` returns as soon as the closure ends. If all nodes hang, it waits only for
    // the unlock to time out, which takes 300 ms.
    for (hanging, max_delay) in [(1, ms(0)), (3, ms(300))] {
        let harness = Harness::new(3);
        harness.run(async {
            let (nodes, runtime) = (harness.nodes.clone(), harness.runtime.clone());
            let result = harness.redlock().using("x", s(6), |_| async move {
                runtime.sleep(ms(1_900)).await;
                nodes[..hanging].iter().for_each(|node| node.stop());
                runtime.sleep(ms(200)).await;
                "done"
            });
            let (result, took) = harness.timed(result).await;
            assert_eq!(result.unwrap(), "done");
            assert!((ms(2_100)..=ms(2_100) + max_delay).contains(&took), "{hanging}: {took:?}");
            harness.nodes.iter().for_each(|node| node.resume());
            harness.sleep(10_000).await;
            harness.assert_free("x");
        });
        harness.assert_idle();
    }
}

#[test]
fn using_method_extends_the_lock_two_to_three_times_per_ttl() {
    let harness = Harness::new(3);
    harness.run(async {
        let runtime = harness.runtime.clone();
        harness.redlock().using("x", s(1), |_| async move { runtime.sleep(ms(500)).await }).await.unwrap();
        assert_eq!(harness.requests(), [3, 3, 3], "acquire, one extension, release");

        harness.nodes.iter().for_each(|node| node.delay_replies(ms(20)));
        let runtime = harness.runtime.clone();
        harness.redlock().using("x", s(1), |_| async move { runtime.sleep(s(100)).await }).await.unwrap();
        for requests in harness.requests() {
            assert!((220..=260).contains(&requests), "{requests} in a hundred TTLs");
        }
    });
}

#[test]
fn failing_extensions_are_retried_at_a_bounded_rate() {
    let harness = Harness::new(3);
    harness.run(async {
        let (nodes, runtime) = (harness.nodes.clone(), harness.runtime.clone());
        let result = harness.redlock().using("x", s(10), |_| async move {
            nodes.iter().for_each(|node| node.fail_next(usize::MAX, BackendErrorKind::Transient));
            runtime.sleep(s(60)).await;
        });
        assert_matches!(result.await, Err(Error::Lost(_)));
        for requests in harness.requests() {
            assert!((6..=12).contains(&requests), "{requests} in one TTL");
        }
    });
}

#[test]
fn lock_survives_one_failed_extension() {
    let faults: [fn(&Harness); 3] = [
        |harness| harness.nodes.iter().for_each(|node| node.lose_next_replies(1)),
        |harness| harness.nodes.iter().for_each(|node| node.fail_next(1, BackendErrorKind::Transient)),
        |harness| harness.nodes.iter().for_each(|node| node.fail_next(1, BackendErrorKind::Rejected)),
    ];
    for fault in faults {
        let harness = Harness::new(3);
        harness.run(async {
            let (runtime, harness) = (harness.runtime.clone(), &harness);
            let result = harness.redlock().using("x", s(1), |lease| async move {
                runtime.sleep(ms(10)).await;
                fault(harness);
                runtime.sleep(s(10)).await;
                lease.is_valid()
            });
            assert!(result.await.unwrap());
        });
    }
}

#[test]
fn using_method_does_not_leave_tasks_or_timers_behind() {
    for work_time in [ms(1), ms(333), ms(334), ms(5_000)] {
        let harness = Harness::new(3);
        harness.run(async {
            harness.nodes.iter().for_each(|node| node.delay_replies(ms(2)));
            let runtime = harness.runtime.clone();
            harness
                .redlock()
                .using("x", s(1), |_| async move { runtime.sleep(work_time).await })
                .await
                .unwrap();
            harness.sleep(60).await;
            harness.assert_idle();
        });
    }
}

#[test]
fn cancelling_the_using_method_drops_its_closure_and_releases_the_lock() {
    let harness = Harness::new(3);
    harness.run(async {
        let (guard, runtime) = (DropFlag::default(), harness.runtime.clone());
        let dropped = guard.flag.clone();
        let redlock = harness.redlock();
        let using = redlock.using("x", s(1), |_| async move {
            let _guard = guard;
            runtime.sleep(s(60)).await;
        });
        assert!(harness.cancel_after(s(5), using).await.is_none());
        assert!(dropped.get());
        harness.sleep(10).await;
        harness.assert_free("x");
        harness.assert_idle();
    });
}

/// Unlike a call that is still acquiring its lock, a `using` whose closure has started is not abandoned.
#[rstest]
#[case::kept(|request| request, false)]
#[case::with_max_hold(|request: LockRequest| request.max_hold(s(3)), true)]
fn unpolled_using_method_extends_its_lock_until_max_hold(
    #[case] configure: fn(LockRequest) -> LockRequest,
    #[case] becomes_free: bool,
) {
    Harness::new(3).test(async |harness| {
        let has_started = Cell::new(false);
        let using = configure(harness.redlock().lock("x", s(1))).using(|_| async {
            has_started.set(true);
            pending::<()>().await;
        });
        let mut using = pin!(using.into_future());
        assert!(harness.cancel_after(ms(10), &mut using).await.is_none() && has_started.get());
        let other = harness.redlock();
        harness.sleep(2_500).await;
        assert_matches!(other.try_lock("x", s(1)).await, Err(Error::Contended(_)));
        harness.sleep(3_500).await;
        assert_eq!(other.try_lock("x", s(1)).await.is_ok(), becomes_free);
    });
}

#[test]
fn spawned_using_method_releases_its_lock_without_being_awaited() {
    Harness::new(3).test(async |harness| {
        let work = harness.runtime.sleep(s(3));
        let _unpolled = task(harness, harness.redlock().lock("x", s(1)).using(|_| work).into_future());
        harness.sleep(2_999).await;
        assert!(harness.values("x").iter().all(Option::is_some));
        harness.sleep(2).await;
        harness.assert_free("x");
    });
}

#[test]
fn using_method_accepts_the_same_options_as_the_lock_method() {
    let harness = Harness::new(3);
    harness.run(async {
        let redlock = harness.redlock();
        let other = redlock.lock("x", s(60)).await.unwrap();
        let (result, took) = harness.timed(redlock.using("x", s(1), |_| async {}).retry_count(0)).await;
        assert_matches!(&result, Err(Error::Contended(report)) if report.attempts == 1);
        assert_eq!(took, ms(0), "a single attempt");
        let waiting = redlock.using("x", s(1), |_| async {}).retry_forever().acquire_timeout(s(5));
        let (result, took) = harness.timed(waiting).await;
        assert_matches!(result, Err(Error::Contended(_)));
        assert!((ms(4_900)..=s(5)).contains(&took), "{took:?}");
        other.unlock().await.unwrap();
        // The manager backs off after it has held a lock for a long time. Wait until that backoff is over, so
        // that it does not affect the timing below.
        harness.sleep(10).await;

        let (runtime, ttl) = (harness.runtime.clone(), s(1));
        let held = redlock.using("x", ttl, |_| async move { runtime.sleep(s(60)).await }).max_hold(s(5));
        let (result, took) = harness.timed(held).await;
        assert_matches!(result, Err(Error::Lost(_)));
        assert!((ms(4_940)..=s(5)).contains(&took), "{took:?}");
        // Options can be set both before and after `.using(..)`.
        let late = redlock.lock("x", ttl).retry_count(2).using(|_| async { 1 }).retry_delay(ms(7));
        assert_eq!(late.await.unwrap(), 1);
        harness.sleep(10).await;
    });
    harness.assert_idle();
}

#[test]
fn future_of_the_using_method_implements_send_when_its_closure_does() {
    fn assert_send<T: Send + 'static>(future: T) -> T {
        future
    }
    let harness = Harness::new(3);
    harness.run(async {
        let used = assert_send(harness.redlock().using("x", s(1), |lease| async move { lease.is_valid() }));
        assert!(assert_send(used.into_future()).await.unwrap());
        // A closure that is not `Send` also works, if the call is awaited on the current thread.
        let count = std::rc::Rc::new(Cell::new(0));
        let counted = count.clone();
        let used = harness.redlock().using("x", s(1), |_| async move { counted.set(counted.get() + 1) });
        used.await.unwrap();
        assert_eq!(count.get(), 1);
    });
}

#[test]
fn using_method_loses_the_lock_when_the_maximum_hold_time_is_reached() {
    for (ttl, hold_limit) in [(s(1), s(5)), (s(10), s(5)), (s(4), s(5))] {
        let harness = Harness::new(3);
        harness.run(async {
            let runtime = harness.runtime.clone();
            let request = harness.redlock().lock("x", ttl).max_hold(hold_limit);
            let (result, took) =
                harness.timed(request.using(|_| async move { runtime.sleep(s(60)).await })).await;
            assert_matches!(result, Err(Error::Lost(_)));
            assert!(took <= hold_limit && took >= hold_limit - ms(60), "TTL {ttl:?}: {took:?}");
        });
    }
}

#[test]
fn keep_alive_extends_the_lock_until_stopped_or_unlocked() {
    let harness = Harness::new(3);
    harness.run(async {
        let guard = harness.redlock().lock("x", s(1)).await.unwrap().keep_alive();
        let lease = guard.lease();
        harness.sleep(10_000).await;
        assert!(guard.is_valid() && lease.is_valid());
        assert!(lease.remaining() > ms(500) && lease.remaining() < s(1), "{:?}", lease.remaining());
        let lock = guard.stop();
        assert!(lock.is_valid());
        harness.sleep(1_000).await;
        assert!(!lease.is_valid(), "the lock should expire after `stop`");
        drop(lock);

        let guard = harness.redlock().lock("x", s(1)).await.unwrap().keep_alive();
        let lease = guard.lease();
        harness.sleep(10_000).await;
        assert_eq!(guard.unlock().await.unwrap(), UnlockOutcome::Released);
        assert!(!lease.is_valid());
        lease.lost().await;
        harness.sleep(100).await;
        harness.assert_free("x");
        harness.assert_idle();
    });
}

#[test]
fn lock_survives_a_node_that_keeps_restarting() {
    let harness = Harness::new(3);
    harness.run(async {
        let node = harness.nodes[0].clone();
        let runtime = harness.runtime.clone();
        harness.runtime.spawn(Box::pin(async move {
            for _ in 0..600 {
                node.shut_down();
                runtime.sleep(ms(500)).await;
                node.clear();
                node.start();
                runtime.sleep(ms(500)).await;
            }
        }));
        let runtime = harness.runtime.clone();
        let held = harness.redlock().using("x", s(3), |lease| async move {
            runtime.sleep(s(600)).await;
            lease.is_valid()
        });
        assert!(held.await.unwrap());
        assert!(harness.requests()[0] < 3 * 610, "{:?}", harness.requests());
        harness.sleep(10_000).await;
    });
    harness.assert_idle();
}

#[test]
fn keep_alive_extends_at_once_when_little_validity_is_left() {
    let harness = Harness::new(3);
    harness.run(async {
        let lock = harness.redlock().lock("x", s(10)).await.unwrap();
        harness.sleep(7_000).await;
        let guard = lock.keep_alive();
        harness.sleep(60_000).await;
        assert!(guard.is_valid());
        guard.unlock().await.unwrap();

        // The same applies to `using` when slow replies have used up most of the validity.
        harness.nodes.iter().for_each(|node| node.delay_replies(ms(700)));
        let redlock = harness.builder().node_timeout(s(1)).build().unwrap();
        let (nodes, runtime) = (harness.nodes.clone(), harness.runtime.clone());
        let routine = redlock.using("y", s(1), |lease| async move {
            nodes.iter().for_each(|node| node.delay_replies(ms(0)));
            runtime.sleep(s(5)).await;
            lease.is_valid()
        });
        assert!(routine.await.unwrap());
    });
}

/// The ways in which a holder can give up a lock while a task that it spawned is still working with a
/// `Lease`.
#[derive(Clone, Copy, Debug)]
enum End {
    /// The `using` call is cancelled, for example because the client of a web handler disconnects.
    CallIsDropped,
    ClosureReturns,
    GuardIsDropped,
    LockIsDropped,
}

#[test]
fn dropped_lock_stays_held_until_it_expires_or_all_handles_to_it_are_dropped() {
    for end in [End::CallIsDropped, End::ClosureReturns, End::GuardIsDropped, End::LockIsDropped] {
        // In the first case, the task drops its lease before the lock expires. In the second, the lock
        // expires first.
        for (work_time, expected_wait) in [(s(3), ms(2_000)..=ms(2_001)), (s(60), ms(8_900)..=ms(10_100))] {
            let harness = Harness::new(3);
            harness.run(async {
                let (redlock, runtime) = (harness.redlock(), harness.runtime.clone());
                let spawn_work = |lease: Lease| {
                    let task_runtime = runtime.clone();
                    runtime.spawn(Box::pin(async move {
                        task_runtime.sleep(work_time).await;
                        drop(lease);
                    }));
                };
                match end {
                    End::CallIsDropped => {
                        let call = redlock.using("x", s(10), |lease| async {
                            spawn_work(lease);
                            pending::<()>().await;
                        });
                        assert!(harness.cancel_after(s(1), call).await.is_none());
                    }
                    End::ClosureReturns => {
                        let call = redlock.using("x", s(10), |lease| async {
                            spawn_work(lease);
                            harness.sleep(1_000).await;
                        });
                        call.await.unwrap();
                    }
                    End::GuardIsDropped => {
                        let guard = redlock.lock("x", s(10)).await.unwrap().keep_alive();
                        spawn_work(guard.lease());
                        harness.sleep(1_000).await;
                    }
                    End::LockIsDropped => {
                        let lock = redlock.lock("x", s(10)).await.unwrap();
                        spawn_work(lock.lease());
                        harness.sleep(1_000).await;
                    }
                }
                let next = harness.redlock().lock("x", s(10)).retry_forever();
                let (next, took) = harness.timed(next).await;
                assert!(expected_wait.contains(&took), "{end:?}, working for {work_time:?}: {took:?}");
                next.unwrap().unlock().await.unwrap();
            });
        }
    }
}

#[test]
fn explicit_unlock_releases_the_lock_even_while_another_handle_to_it_exists() {
    let harness = Harness::new(3);
    harness.run(async {
        let lock = harness.redlock().lock("x", s(10)).await.unwrap();
        let lease = lock.lease();
        assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
        harness.assert_free("x");
        assert!(!lease.is_valid());
    });
}
