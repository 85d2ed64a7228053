//! Tests what happens when a lease ends, for example because `max_hold` has passed or the nodes have failed.
//! Work may still be running under the lock at that point, so the client keeps the keys until every `Lease`
//! is dropped or the TTL expires. The tests measure how long the next client has to wait, and check that the
//! holder learns why its lease ended.

use std::{assert_matches, future::pending, time::Duration};

use futures_util::future::join;
use redlock_core::{BackendErrorKind, Error, LockRequest, LossCause, MemoryBackend, UnlockOutcome};
use redlock_tests::harness::{Harness, ms, outcome_codes, s, unconfirmed};

const TTL: Duration = Duration::from_secs(30);

/// Acquires and releases "x" as another client, and returns how long that client had to wait.
async fn wait_of_next_holder(harness: &Harness) -> Duration {
    let (lock, waited) = harness.timed(harness.redlock().lock("x", TTL).retry_forever()).await;
    lock.unwrap().unlock().await.unwrap();
    waited
}

#[test]
fn lock_past_its_maximum_hold_time_excludes_others_until_its_lease_is_dropped() {
    for max_hold in [s(2), s(100)] {
        Harness::new(3).test(async |harness| {
            let (redlock, mut task_lease) = (harness.redlock(), None);
            let job = redlock.using("x", TTL, |lease| {
                task_lease = Some(lease);
                pending::<()>()
            });
            let (result, took) = harness.timed(job.max_hold(max_hold)).await;
            assert_matches!(result, Err(Error::Lost(_)));
            assert_eq!(took, max_hold);
            assert!(!task_lease.as_ref().unwrap().is_valid());

            let task = async {
                harness.sleep(5_000).await;
                drop(task_lease);
            };
            let ((), waited) = join(task, wait_of_next_holder(harness)).await;
            assert!((s(5)..s(6)).contains(&waited), "max_hold {max_hold:?}: {waited:?}");
        });
    }
}

#[test]
fn lease_that_is_never_dropped_excludes_others_for_at_most_one_ttl() {
    for (max_hold, is_transferred) in [(s(2), false), (s(100), false), (s(2), true)] {
        Harness::new(3).test(async |harness| {
            let mut lock = harness.redlock().lock("x", TTL).max_hold(max_hold).await.unwrap();
            if is_transferred {
                lock = harness.redlock().from_parts(&lock.into_parts()).await.unwrap();
            }
            let guard = lock.keep_alive();
            guard.lost().await;
            let waited = wait_of_next_holder(harness).await;
            assert!((TTL / 2..=TTL).contains(&waited), "max_hold {max_hold:?}: {waited:?}");
        });
    }
}

#[test]
fn max_hold_is_used_as_the_ttl_when_the_ttl_exceeds_max_ttl() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.builder().max_ttl(s(10)).build().unwrap();
        let _lock = redlock.lock("x", TTL).max_hold(s(5)).await.unwrap();
        assert_eq!(harness.nodes[0].ttl("x"), Some(s(5)));
    });
}

#[test]
fn idle_method_waits_a_bounded_time_for_the_last_lease_to_be_dropped() {
    Harness::new(3).test(async |harness| {
        harness.nodes.iter().for_each(|node| node.delay_requests(ms(5)));
        let redlock = harness.redlock();
        let lease = redlock.lock("x", TTL).await.unwrap().lease();
        let task = async {
            harness.sleep(100).await;
            drop(lease);
        };
        let shutdown = async {
            redlock.idle().await;
            harness.assert_free("x");
        };
        join(task, shutdown).await;

        let _never_dropped = redlock.lock("x", TTL).await.unwrap().lease();
        let ((), took) = harness.timed(redlock.idle()).await;
        assert_eq!(took, s(10), "`idle` must not wait forever for a lease");
    });
}

/// Runs an endless closure under the lock, injects `fault` into every node, and returns the error.
async fn loss_after(harness: &Harness, request: LockRequest, fault: fn(&MemoryBackend)) -> Error {
    let closure = |_| async {
        harness.nodes.iter().for_each(fault);
        pending::<()>().await;
    };
    request.using(closure).await.unwrap_err()
}

#[test]
fn error_for_a_lost_lock_includes_the_cause_and_the_last_node_replies() {
    type Fault = fn(&MemoryBackend);
    let wrong_password: Fault = |node| node.fail_next(usize::MAX, BackendErrorKind::Rejected);
    let cases: [(Fault, _, _, _); 5] = [
        (|_| {}, LossCause::MaxHold, "", "its maximum hold time has passed"),
        (MemoryBackend::clear, LossCause::KeysGone, "rrr", "no longer have its keys"),
        (MemoryBackend::shut_down, LossCause::NoQuorum, "xxx", "connection refused"),
        (MemoryBackend::stop, LossCause::NoQuorum, "xxx", "no answer within"),
        (wrong_password, LossCause::NoQuorum, "xxx", "rejected"),
    ];
    for (fault, cause, replies, text) in cases {
        Harness::new(3).test(async |harness| {
            let error = loss_after(harness, harness.redlock().lock("x", TTL).max_hold(s(100)), fault).await;
            assert_eq!(error.loss_cause(), Some(cause), "{error}");
            assert_eq!(outcome_codes(&error), replies, "{error}");
            assert!(error.to_string().contains(text) && format!("{error:?}").contains(text), "{error:?}");
        });
    }
}

#[test]
fn loss_cause_ignores_failures_before_a_successful_extension() {
    Harness::new(3).test(async |harness| {
        let mut lock = harness.redlock().lock("x", TTL).await.unwrap();
        harness.nodes.iter().for_each(|node| node.fail_next(1, BackendErrorKind::Transient));
        assert_eq!(lock.extend(TTL).await.unwrap_err().loss_cause(), None);
        lock.extend(TTL).await.unwrap();
        harness.sleep(31_000).await;
        assert_eq!(lock.extend(TTL).await.unwrap_err().loss_cause(), Some(LossCause::Expired));
    });
}

#[test]
fn with_outcome_method_returns_both_the_closure_result_and_the_unlock_outcome() {
    for keeps_lease in [false, true] {
        Harness::new(3).test(async |harness| {
            let run = async |name: &str, fault: fn(&MemoryBackend)| {
                let closure = async |lease| {
                    harness.nodes[..2].iter().for_each(fault);
                    keeps_lease.then_some(lease)
                };
                harness.redlock().using(name, TTL, closure).with_outcome().await.unwrap()
            };
            let (lease, outcome) = run("healthy", |_| {}).await;
            let expected = if keeps_lease { UnlockOutcome::Deferred } else { UnlockOutcome::Released };
            assert_eq!(outcome.unwrap(), expected);
            assert_eq!(harness.nodes[0].get("healthy").is_some(), lease.is_some());

            assert_matches!(run("wiped", MemoryBackend::clear).await.1, Err(Error::Lost(_)));
            assert_matches!(unconfirmed(run("down", MemoryBackend::shut_down).await.1), Error::NoQuorum(_));
        });
    }
}

#[test]
fn failed_unlock_does_not_block_the_next_call_of_the_same_client() {
    for next_names in [&["x"][..], &["y", "x"]] {
        Harness::new(3).test(async |harness| {
            let redlock = harness.redlock();
            let lock = redlock.lock("x", TTL).await.unwrap();
            harness.nodes.iter().for_each(|node| node.fail_next(1, BackendErrorKind::Transient));
            unconfirmed(lock.unlock().await);

            let (lock, took) = harness.timed(redlock.try_lock(next_names, TTL)).await;
            assert_eq!((lock.unwrap().attempts(), took), (1, Duration::ZERO));
        });
    }
}
