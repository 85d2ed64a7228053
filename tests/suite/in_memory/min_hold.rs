//! Tests `min_hold`, which keeps a lock on the nodes for a minimum time, even if its holder finishes early or
//! exits. The typical use is a periodic job that is scheduled on several machines but must run only once per
//! period. Most tests end such a job in some way, and then measure when another client can acquire the lock.

use std::{
    assert_matches,
    future::IntoFuture,
    panic::{AssertUnwindSafe, resume_unwind},
    time::Duration,
};

use futures_util::FutureExt as _;
use redlock_core::{Error, InvalidRequest, LockRequest, Redlock, Runtime, UnlockOutcome};
use redlock_tests::{
    harness::sim_runtime::SimRuntime,
    harness::{Harness, MinimalBackend, attempts, ms, s},
};

use crate::in_memory::queue::{assert_queues_empty, queued, task};

const TTL: Duration = Duration::from_secs(2);
const MIN_HOLD: Duration = Duration::from_secs(10);
/// The drift allowance by which the keys outlive `MIN_HOLD`: 1% for clock drift, 2 ms for the precision of
/// the nodes' expiry, and a margin for rounding.
const DRIFT_ALLOWANCE: Duration = Duration::from_millis(105);

/// Returns the request that a periodic job makes for its lock "x", with a minimum hold of `MIN_HOLD`.
fn job_request(redlock: &Redlock) -> LockRequest {
    redlock.lock("x", TTL).min_hold(MIN_HOLD)
}

/// Creates a lock manager in a new simulated process, and returns both so that the test can kill the process.
fn redlock_in_new_process(harness: &Harness) -> (SimRuntime, Redlock) {
    let process = harness.sim.process(0);
    let builder = Redlock::builder(process.clone()).nodes(harness.nodes.clone());
    (process, builder.entropy(harness.sim.entropy()).build().unwrap())
}

/// Tries to acquire "x" from another process every 10 ms, and returns the time from `start` until an attempt
/// succeeds.
async fn time_until_free(harness: &Harness, start: std::time::Instant) -> Duration {
    let (_, other) = redlock_in_new_process(harness);
    loop {
        match other.try_lock("x", TTL).await {
            Ok(lock) => {
                let elapsed = harness.now() - start;
                drop(lock);
                return elapsed;
            }
            Err(Error::Contended(_)) => harness.sleep(10).await,
            Err(error) => panic!("{error}"),
        }
    }
}

/// Asserts that `elapsed` is at least `min_hold`, and exceeds it by no more than the drift allowance and
/// 20 ms for polling.
fn assert_just_after(elapsed: Duration, min_hold: Duration) {
    let (least, most) = (min_hold, min_hold + DRIFT_ALLOWANCE + ms(20));
    assert!((least..=most).contains(&elapsed), "{elapsed:?}, not {least:?} to {most:?}");
}

/// A function that acquires the job's lock and then lets go of it in one particular way.
type JobEnding = fn(&Harness, &SimRuntime, Redlock) -> redlock_core::BoxFuture<()>;

/// The ways in which a job can end before its minimum hold has passed, each with a name for failure messages.
const JOB_ENDINGS: [(&str, JobEnding); 5] = [
    ("unlocked", |_, _, redlock| {
        Box::pin(async move {
            let lock = job_request(&redlock).await.unwrap();
            let UnlockOutcome::Kept { remaining: kept, .. } = lock.unlock().await.unwrap() else {
                panic!("the lock should be kept until the minimum hold has passed")
            };
            assert_eq!(kept, MIN_HOLD);
        })
    }),
    ("dropped", |_, _, redlock| Box::pin(async move { drop(job_request(&redlock).await.unwrap()) })),
    ("a guard is dropped", |harness, _, redlock| {
        let later = harness.runtime.sleep(s(3));
        Box::pin(async move {
            let guard = job_request(&redlock).await.unwrap().keep_alive();
            later.await;
            drop(guard);
        })
    }),
    ("a routine returns", |_, _, redlock| {
        Box::pin(async move { assert_eq!(job_request(&redlock).using(async |_| 5).await.unwrap(), 5) })
    }),
    ("a routine panics", |_, _, redlock| {
        Box::pin(async move {
            let routine = async |_| resume_unwind(Box::new("of the routine"));
            let used = AssertUnwindSafe(job_request(&redlock).using(routine).into_future()).catch_unwind();
            assert!(used.await.is_err());
        })
    }),
];

#[test]
fn lock_is_held_until_the_minimum_however_the_job_ends() {
    for nodes_down in [0, 1] {
        for (name, end) in JOB_ENDINGS {
            Harness::new(3).test(async |harness| {
                harness.nodes[..nodes_down].iter().for_each(|node| node.shut_down());
                let (start, (process, redlock)) = (harness.now(), redlock_in_new_process(harness));
                end(harness, &process, redlock.clone()).await;
                drop(redlock);
                // Let the lock manager finish its background requests before its process is killed.
                harness.sleep(10).await;
                process.kill();
                harness.sleep(1_000).await;
                let sent = harness.requests();
                harness.sleep(100).await;
                assert_eq!(
                    harness.requests(),
                    sent,
                    "{name}: no request should be sent after the process was killed"
                );
                assert!(sent[0] == 2 || name == "a guard is dropped", "{name}: {sent:?}");
                let elapsed = time_until_free(harness, start).await;
                assert_just_after(elapsed, MIN_HOLD);
            });
        }
    }
}

#[test]
fn periodic_job_runs_on_exactly_one_machine_per_period() {
    Harness::new(3).test(async |harness| {
        harness.nodes.iter().for_each(|node| node.delay_replies(ms(3)));
        for _ in 0..10 {
            let mut runs = 0;
            // Five machines start the job 2 s apart, as they would if their wall clocks differed by up to
            // 8 s.
            for _ in 0..5 {
                let (process, redlock) = redlock_in_new_process(harness);
                match job_request(&redlock).retry_count(0).using(async |_| ()).await {
                    Ok(()) => runs += 1,
                    Err(error) => assert_matches!(error, Error::Contended(_)),
                }
                process.kill();
                harness.sleep(2_000).await;
            }
            assert_eq!(runs, 1);
            harness.sleep(2_000).await;
        }
    });
}

#[test]
fn cancelled_call_keeps_the_lock_only_if_its_closure_has_started() {
    Harness::new(3).test(async |harness| {
        let (redlock, start) = (harness.redlock(), harness.now());
        harness.nodes.iter().for_each(|node| node.delay_requests(ms(5)));
        let runtime = harness.runtime.clone();
        let using = |runtime: SimRuntime| {
            job_request(&redlock).using(move |_| async move { runtime.sleep(s(100)).await })
        };
        assert!(harness.cancel_after(ms(4), using(runtime.clone())).await.is_none());
        harness.sleep(50).await;
        harness.assert_free("x");
        assert!(harness.cancel_after(s(1), using(runtime)).await.is_none());
        harness.sleep(100).await;
        assert_eq!(
            harness.values("x").iter().flatten().count(),
            3,
            "the keys should remain, because the closure had started"
        );
        let elapsed = time_until_free(harness, start + ms(54)).await;
        assert_just_after(elapsed, MIN_HOLD);
        harness.sleep(50).await;
        harness.assert_idle();
    });
}

#[test]
fn lock_is_released_at_once_after_the_minimum_has_passed() {
    let ends: [fn(redlock_core::KeepAlive) -> redlock_core::BoxFuture<()>; 3] = [
        |guard| Box::pin(async { assert_eq!(guard.unlock().await.unwrap(), UnlockOutcome::Released) }),
        |guard| Box::pin(async { drop(guard) }),
        |guard| Box::pin(async { drop(guard.stop()) }),
    ];
    for end in ends {
        Harness::new(3).test(async |harness| {
            let guard = job_request(&harness.redlock()).await.unwrap().keep_alive();
            harness.sleep(10_000).await;
            assert!(guard.is_valid());
            end(guard).await;
            harness.sleep(1).await;
            harness.assert_free("x");
            harness.assert_idle();
        });
    }
    Harness::new(3).test(async |harness| {
        let runtime = harness.runtime.clone();
        let used = job_request(&harness.redlock()).using(|_| async move { runtime.sleep(MIN_HOLD).await });
        used.await.unwrap();
        harness.assert_free("x");
    });
}

#[test]
fn expired_or_stolen_lock_is_not_kept_for_the_minimum() {
    Harness::new(3).test(async |harness| {
        let lock = job_request(&harness.redlock()).await.unwrap();
        harness.nodes.iter().for_each(|node| node.set("x", "thief", s(60)));
        let mut guard = lock.keep_alive();
        guard.lost().await;
        assert_matches!(guard.stop().unlock().await, Err(Error::Lost(_)));
        harness.nodes.iter().for_each(|node| node.remove("x"));

        let lock = job_request(&harness.redlock()).await.unwrap();
        harness.sleep(11_000).await;
        assert_matches!(lock.unlock().await, Err(Error::Lost(_)));

        // This lock is found to be lost before its minimum hold has passed. Dropping it must remove its last
        // key, which protects nothing and would only block other clients.
        let mut lock = job_request(&harness.redlock()).await.unwrap();
        harness.nodes[..2].iter().for_each(|node| node.set("x", "thief", s(60)));
        assert_matches!(lock.extend(TTL).await, Err(Error::Lost(_)));
        drop(lock);
        harness.sleep(1).await;
        assert_eq!(harness.nodes[2].get("x"), None);
        guard = harness.redlock().lock("y", TTL).await.unwrap().keep_alive();
        drop(guard);
        harness.sleep(1).await;
        harness.assert_idle();
    });
}

#[test]
fn key_granted_by_a_slow_node_after_unlock_is_kept_for_the_minimum_hold_time() {
    Harness::new(3).test(async |harness| {
        harness.nodes[2].stop();
        let lock = job_request(&harness.redlock()).await.unwrap();
        assert_matches!(lock.unlock().await.unwrap(), UnlockOutcome::Kept { .. });
        harness.sleep(50).await;
        harness.nodes[2].resume();
        harness.sleep(5_000).await;
        assert_eq!(harness.values("x").iter().flatten().count(), 3);
        harness.nodes[0].shut_down();
        let error = harness.redlock().try_lock("x", TTL).await.unwrap_err();
        assert_matches!(error, Error::Contended(_));
    });
}

/// Nodes lose keys like this during a rolling restart without persistence, or when an operator deletes them.
/// The job must restore its keys quickly enough that no other client can acquire the lock.
#[test]
fn job_keeps_its_lock_while_nodes_lose_their_keys_in_turn() {
    for seed in 0..20 {
        Harness::seeded(seed, 3).test(async |harness| {
            let (redlock, runtime) = (harness.redlock(), harness.runtime.clone());
            let uses_keep_alive = seed % 2 == 0;
            let working = task(harness, async move {
                let request = job_request(&redlock);
                if uses_keep_alive {
                    let guard = request.await.unwrap().keep_alive();
                    runtime.sleep(s(20)).await;
                    assert!(guard.is_valid());
                } else {
                    request.using(|_| async move { runtime.sleep(s(20)).await }).await.unwrap();
                }
            });
            harness.sleep(100).await;
            for node in (0..3).cycle().take(9) {
                harness.nodes[node].clear();
                for _ in 0..12 {
                    let refused = harness.redlock().try_lock("x", TTL).await;
                    assert_matches!(refused, Err(Error::Contended(_)), "seed {seed}");
                    harness.sleep(100).await;
                }
            }
            working.await;
        });
    }
}

#[test]
fn job_notices_the_loss_of_all_keys_within_half_its_ttl() {
    Harness::new(3).test(async |harness| {
        let guard = job_request(&harness.redlock()).await.unwrap().keep_alive();
        harness.nodes.iter().for_each(|node| node.clear());
        let ((), took) = harness.timed(guard.lost()).await;
        assert!(took <= TTL / 2, "{took:?}");
    });
}

/// The release of a lock normally wakes the next waiter of the same lock manager. If the keys are kept for
/// the minimum hold instead, that waiter must retry at the same rate as if another process held the lock.
#[test]
fn waiter_on_the_same_manager_waits_out_the_minimum_hold_time_without_extra_attempts() {
    for (delay, max_attempts) in [(s(100), 2), (s(1), 12)] {
        Harness::new(3).test(async |harness| {
            let (redlock, start) = (harness.redlock(), harness.now());
            let lock = job_request(&redlock).await.unwrap();
            let waiter = redlock.lock("x", TTL).retry_forever().retry_delay(delay).retry_jitter(ms(0));
            let waiter = task(harness, queued(waiter).await);
            harness.sleep(100).await;
            assert_matches!(lock.unlock().await.unwrap(), UnlockOutcome::Kept { .. });
            let sent = harness.requests()[0];
            let acquired = waiter.await.unwrap();
            assert_just_after(harness.now() - start, MIN_HOLD);
            assert!(acquired.attempts() <= max_attempts, "{delay:?}: {}", acquired.attempts());
            // Each attempt sends one acquire, and each failed attempt sends at most one release.
            assert!(
                harness.requests()[0] - sent < 2 * u64::from(max_attempts),
                "{delay:?}: {:?}",
                harness.requests()
            );
            drop(acquired);
            let call = queued(redlock.lock("x", TTL).retry_delay(delay)).await;
            drop(call);
            harness.sleep(1).await;
            assert_queues_empty(&redlock);
        });
    }
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        drop(job_request(&redlock).await.unwrap());
        let error = redlock.lock("x", TTL).await.unwrap_err();
        assert_matches!(error, Error::Contended(_));
        assert_eq!(attempts(&error), 4);
    });
}

#[test]
fn remaining_minimum_is_transferred_with_the_lock() {
    Harness::new(3).test(async |harness| {
        let start = harness.now();
        let lock = job_request(&harness.redlock()).max_hold(s(60)).await.unwrap();
        harness.sleep(4_000).await;
        let parts = lock.into_parts();
        assert_eq!((parts.min_hold, parts.max_hold), (Some(s(6)), Some(s(56))));
        harness.sleep(1_000).await;
        let (process, redlock) = redlock_in_new_process(harness);
        let transferred = redlock.from_parts(&parts).await.unwrap();
        assert!((s(6)..s(6) + ms(3)).contains(&transferred.remaining()), "{:?}", transferred.remaining());
        assert_matches!(transferred.unlock().await.unwrap(), UnlockOutcome::Kept { .. });
        process.kill();
        let elapsed = time_until_free(harness, start + s(5)).await;
        assert_just_after(elapsed, s(6));

        // The minimum hold in the parts applies even if it is longer than the lock's remaining validity.
        let mut parts = harness.redlock().lock("x", TTL).await.unwrap().into_parts();
        assert_eq!(parts.min_hold, None);
        parts.min_hold = Some(MIN_HOLD);
        let (transferred, start) = (harness.redlock().from_parts(&parts).await.unwrap(), harness.now());
        drop(transferred);
        assert_just_after(time_until_free(harness, start).await, MIN_HOLD);

        // A minimum hold that has already passed is not transferred, so the new holder can release at once.
        let lock = harness.redlock().lock("x", s(60)).min_hold(s(1)).await.unwrap();
        harness.sleep(1_000).await;
        let parts = lock.into_parts();
        assert_eq!(parts.min_hold, None);
        let transferred = harness.redlock().from_parts(&parts).await.unwrap();
        assert_eq!(transferred.unlock().await.unwrap(), UnlockOutcome::Released);
    });
}

#[test]
fn lock_with_a_fencing_token_is_kept_for_the_minimum_hold_time() {
    Harness::new(3).test(async |harness| {
        let (redlock, start) = (harness.redlock(), harness.now());
        let lock = job_request(&redlock).fenced().await.unwrap();
        let fence = lock.fence();
        assert_matches!(lock.unlock().await.unwrap(), UnlockOutcome::Kept { .. });
        let next = redlock.lock("x", TTL).fenced().retry_forever().await.unwrap();
        assert_just_after(harness.now() - start, MIN_HOLD);
        assert!(next.fence() > fence);
    });
}

#[test]
fn closure_is_stopped_at_the_maximum_hold_time_even_if_that_equals_the_minimum() {
    Harness::new(3).test(async |harness| {
        let runtime = harness.runtime.clone();
        let using = job_request(&harness.redlock()).max_hold(MIN_HOLD).using(|_| async move {
            runtime.sleep(s(60)).await;
        });
        let (result, took) = harness.timed(using).await;
        assert_matches!(result, Err(Error::Lost(_)));
        assert_eq!(took, MIN_HOLD);
    });
}

#[test]
fn min_hold_above_max_hold_is_rejected_before_any_request() {
    Harness::new(3).test(async |harness| {
        let is_too_long =
            |error: Error| matches!(error, Error::InvalidRequest(InvalidRequest::MinHoldTooLong { .. }));
        assert!(is_too_long(job_request(&harness.redlock()).max_hold(s(2)).await.unwrap_err()));
        assert_eq!(harness.requests(), [0, 0, 0]);

        let mut parts = job_request(&harness.redlock()).await.unwrap().into_parts();
        parts.max_hold = Some(s(1));
        assert!(is_too_long(harness.redlock().from_parts(&parts).await.unwrap_err()));
        assert_eq!(harness.requests(), [1, 1, 1]);
    });
}

/// Runs a job that takes `job_duration` under the lock of `request`. Returns the time from the start of the
/// job until the last of its keys expires.
async fn expiry_after_job(harness: &Harness, request: LockRequest, job_duration: Duration) -> Duration {
    let (start, work) = (harness.now(), harness.runtime.sleep(job_duration));
    request.using(|_| work).await.unwrap();
    let last = harness.nodes.iter().filter_map(|node| node.ttl("x")).max();
    harness.now() - start + last.unwrap_or_default()
}

#[test]
#[allow(clippy::print_stdout, reason = "`--nocapture` shows the table")]
fn keys_expire_at_the_end_of_the_minimum_for_every_job_duration_and_ttl() {
    let min_hold = s(50);
    for (ttl, shared) in [(s(5), false), (s(30), false), (s(30), true), (s(300), false)] {
        for job in (0..50).step_by(5).chain([48, 49]).map(s) {
            Harness::new(3).test(async |harness| {
                let request = harness.redlock().lock("x", ttl).min_hold(min_hold);
                let request = if shared { request.shared() } else { request };
                let expiry = expiry_after_job(harness, request, job).await;
                println!("TTL {ttl:?}, shared: {shared}, job {job:?}: the keys expire after {expiry:?}");
                let drift_allowance = (min_hold - job) / 99 + ms(4);
                assert!(
                    (min_hold..=min_hold + drift_allowance).contains(&expiry),
                    "{ttl:?}, {job:?}: {expiry:?}"
                );
            });
        }
    }
}

#[test]
fn keys_stay_for_their_full_ttl_if_the_backend_cannot_shorten_an_expiry() {
    Harness::new(3).test(async |harness| {
        let request = harness.redlock_over(MinimalBackend).lock("x", s(30)).min_hold(MIN_HOLD);
        assert_eq!(expiry_after_job(harness, request, s(1)).await, s(30));
        assert_eq!(harness.requests(), [1, 1, 1]);
    });
}

#[test]
fn ttl_of_a_dropped_lock_is_not_shortened_until_its_last_lease_is_dropped() {
    for (lease_lasts, free_after) in [(s(5), MIN_HOLD), (s(20), s(20))] {
        Harness::new(3).test(async |harness| {
            let start = harness.now();
            let lease = harness.redlock().lock("x", s(30)).min_hold(MIN_HOLD).await.unwrap().lease();
            harness.runtime.sleep(lease_lasts).await;
            assert_eq!(harness.nodes[0].ttl("x"), Some(s(30) - lease_lasts));
            drop(lease);
            assert_just_after(time_until_free(harness, start).await, free_after);
        });
    }
}

#[test]
fn unlock_before_the_minimum_reports_the_loss_if_keys_are_gone() {
    Harness::new(3).test(async |harness| {
        let lock = job_request(&harness.redlock()).await.unwrap();
        harness.nodes[..2].iter().for_each(|node| node.clear());
        assert_matches!(lock.unlock().await, Err(Error::Lost(_)));
    });
}

/// The recipe for periodic jobs relies on this. A key that a failed call left behind would block the job for
/// the whole minimum hold.
#[test]
fn idle_waits_until_a_failed_call_has_removed_its_keys() {
    Harness::new(3).test(async |harness| {
        for node in &harness.nodes {
            node.delay_requests(s(1));
            node.delay_replies(s(7));
        }
        let redlock = harness.redlock();
        let job = redlock.using("report", s(30), |_| async {});
        let result = job.retry_count(0).min_hold(s(600)).max_hold(s(3600)).await;
        assert_matches!(result, Err(Error::NoQuorum(_)));
        assert!(harness.values("report").iter().all(Option::is_some));
        redlock.idle().await;
        harness.assert_free("report");
    });
}
