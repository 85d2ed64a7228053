//! Tests how long a call waits to acquire a lock, and which error it returns when it gives up.
//!
//! The tests cover unresponsive nodes, retry delays and `acquire_timeout`. They run on simulated time, so
//! they can assert exact durations.

use std::{assert_matches, future::IntoFuture, time::Duration};

use redlock_core::{BackendErrorKind, Error, LockBackend, MemoryBackend, UnlockOutcome};
use redlock_tests::harness::{Harness, attempts, ms, outcome_codes, s};

#[test]
fn slow_or_unresponsive_minority_does_not_delay_any_operation() {
    const RTT: Duration = Duration::from_millis(2);
    for (nodes, slow, fenced) in [(3, 1, false), (3, 1, true), (5, 2, false), (5, 2, true)] {
        for stops in [true, false] {
            let harness = Harness::new(nodes);
            harness.run(async {
                let case = format!("{nodes} nodes, stopped: {stops}, fenced: {fenced}");
                for (position, node) in harness.nodes.iter().enumerate() {
                    match position < slow {
                        true if stops => node.stop(),
                        true => node.delay_replies(ms(400)),
                        false => node.delay_replies(RTT),
                    }
                }
                let builder = harness.builder();
                let redlock = if fenced { builder.fenced() } else { builder }.build().unwrap();
                let (lock, took) = harness.timed(redlock.lock("x", s(10))).await;
                let mut lock = lock.unwrap();
                assert_eq!(took, RTT, "lock: {case}");
                let (extended, took) = harness.timed(lock.extend(s(10))).await;
                assert!(extended.is_ok());
                assert_eq!(took, RTT, "extend: {case}");
                let parts = lock.into_parts();
                let (lock, took) = harness.timed(redlock.from_parts(&parts)).await;
                let lock = lock.unwrap();
                assert_eq!(took, RTT, "from_parts: {case}");
                let (unlocked, took) = harness.timed(lock.unlock()).await;
                assert_eq!(unlocked.unwrap(), UnlockOutcome::Released);
                assert_eq!(took, RTT, "unlock: {case}");
                let (used, took) = harness.timed(redlock.using("x", s(10), |_| async {})).await;
                assert!(used.is_ok());
                assert_eq!(took, 2 * RTT, "using: {case}");
            });
        }
    }
}

#[test]
fn attempt_that_depends_on_an_unresponsive_node_ends_at_the_node_timeout() {
    let harness = Harness::new(3);
    harness.run(async {
        harness.nodes[0].stop();
        harness.nodes[1].set("x", "other", s(60));
        let (error, took) = harness.timed(harness.redlock().lock("x", s(10)).retry_count(0)).await;
        let error = error.unwrap_err();
        assert_matches!(error, Error::Contended(_));
        assert_eq!(outcome_codes(&error), "xrg");
        assert!(
            (ms(1_000)..ms(1_500)).contains(&took),
            "one node timeout for the silent node, and one to rule out a split vote: {took:?}"
        );
        assert_eq!(harness.nodes[2].get("x"), None);
        assert_eq!(harness.nodes[1].get("x").as_deref(), Some("other"));
    });
}

#[test]
fn no_quorum_error_arrives_in_time_and_names_the_failed_nodes() {
    let harness = Harness::new(3);
    harness.run(async {
        harness.nodes[0].shut_down();
        harness.nodes[1].stop();
        harness.nodes[2].fail_next(100, BackendErrorKind::Transient);
        let redlock = harness.redlock();
        let (error, took) = harness.timed(redlock.lock("x", s(10)).retry_count(3)).await;
        let error = error.unwrap_err();
        assert_matches!(error, Error::NoQuorum(_));
        assert_eq!(attempts(&error), 4);
        assert!(took <= 4 * (ms(300) + ms(500)), "{took:?}");
        let text = error.to_string();
        for part in [
            "\"x\"",
            "4 attempts",
            "node 0: no usable reply: connection refused",
            "node 2: temporary error: simulated failure",
        ] {
            assert!(text.contains(part), "{part:?} is not in {text:?}");
        }
    });
}

#[test]
fn call_keeps_retrying_until_shortly_before_the_acquire_timeout() {
    let harness = Harness::new(3);
    harness.run(async {
        for node in &harness.nodes {
            node.set("x", "other", s(60));
        }
        let request = harness.redlock().lock("x", s(10)).retry_forever().acquire_timeout(s(2));
        let (error, took) = harness.timed(request).await;
        assert_matches!(error, Err(Error::Contended(_)));
        assert!((ms(1_490)..=ms(2_000)).contains(&took), "{took:?}");

        for node in &harness.nodes {
            node.stop();
        }
        let request = harness.redlock().lock("x", s(10)).retry_forever().acquire_timeout(ms(1_200));
        let (error, took) = harness.timed(request).await;
        assert_matches!(error, Err(Error::NoQuorum(_)));
        assert!((ms(500)..=ms(1_200)).contains(&took), "{took:?}");
    });
}

#[test]
fn custom_retry_delays_are_used_between_attempts() {
    let harness = Harness::new(1);
    harness.run(async {
        harness.nodes[0].set("x", "other", s(60));
        let request =
            harness.redlock().lock("x", s(10)).retry_forever().retry_delays(|| [ms(10), ms(100), ms(1_000)]);
        let (error, took) = harness.timed(request).await;
        assert_eq!((attempts(&error.unwrap_err()), took), (4, ms(1_110)));
    });
}

/// Two clients each get two of five nodes, so the unresponsive fifth node could still decide the attempt. If
/// the clients waited for its vote, their keys would block each other for a whole node timeout.
#[test]
fn split_vote_is_retried_without_waiting_for_an_unresponsive_node() {
    for seed in 0..20 {
        let harness = Harness::seeded(seed, 5);
        harness.run(async {
            harness.nodes[4].stop();
            let contend = async |near_nodes: [usize; 2]| {
                let redlock = harness.redlock_over(|node| {
                    let near = near_nodes.iter().any(|index| harness.nodes[*index].name() == node.name());
                    harness.with_request_delay(node, move |verb| {
                        ms(if verb == "acquire" { u64::from(!near) } else { 2 })
                    })
                });
                for _ in 0..20 {
                    let request =
                        redlock.lock("x", s(20)).retry_forever().retry_delay(ms(20)).retry_jitter(ms(10));
                    let lock = request.await.unwrap();
                    harness.sleep(5).await;
                    lock.unlock().await.unwrap();
                }
            };
            let (_, took) = harness.timed(async { tokio::join!(contend([0, 1]), contend([2, 3])) }).await;
            // Each client's first attempt may take the whole node timeout of 1 s, because the client does not
            // yet know that node 4 is unresponsive.
            assert!(took < s(5), "seed {seed}: {took:?}");
        });
    }
}

#[test]
fn uncontended_attempt_waits_for_a_previously_unresponsive_node() {
    let harness = Harness::new(3);
    harness.run(async {
        harness.nodes[0].stop();
        harness.nodes[1].shut_down();
        let redlock = harness.redlock();
        redlock.try_lock("x", s(20)).await.unwrap_err();
        // Node 0 responds again, but more slowly than node 2.
        harness.nodes[0].resume();
        harness.nodes[0].delay_replies(ms(300));
        let lock = redlock.try_lock("x", s(20)).await.unwrap();
        assert_eq!(lock.took(), ms(300));
    });
}

#[test]
fn contended_attempt_waits_for_a_node_that_has_recovered() {
    let harness = Harness::new(3);
    harness.run(async {
        let redlock = harness.redlock();
        harness.nodes[2].stop();
        redlock.lock("y", s(10)).await.unwrap().unlock().await.unwrap();
        harness.sleep(2_000).await;
        harness.nodes[2].resume();
        redlock.lock("y", s(10)).await.unwrap().unlock().await.unwrap();
        harness.nodes[0].set("x", "other", s(60));
        harness.nodes[2].delay_replies(ms(5));
        let lock = redlock.lock("x", s(10)).await.unwrap();
        assert_eq!((lock.attempts(), lock.took()), (1, ms(5)));
    });
}

#[test]
fn with_one_node_down_a_held_lock_is_reported_whichever_node_replies_first() {
    for slow in 1..3 {
        let harness = Harness::new(3);
        harness.run(async {
            harness.nodes.iter().for_each(|node| node.set("x", "other", s(60)));
            harness.nodes[0].shut_down();
            harness.nodes[slow].delay_replies(ms(5));
            let (error, took) = harness.timed(harness.redlock().try_lock("x", s(30))).await;
            let error = error.unwrap_err();
            assert_matches!(error, Error::Contended(_), "{slow}");
            assert_eq!(took, ms(5), "{slow}");
        });
    }
}

/// If the first call marked the nodes as unresponsive, the second call would abandon its first attempt as
/// soon as node 0 refused it.
#[test]
fn nodes_are_not_marked_unresponsive_for_missing_a_timeout_shortened_by_a_tiny_ttl() {
    let harness = Harness::new(3);
    harness.run(async {
        harness.nodes[0].set("x", "other", s(60));
        harness.nodes.iter().for_each(|node| node.delay_replies(ms(5)));
        harness.nodes[0].delay_replies(ms(4));
        let redlock = harness.redlock();
        redlock.lock("y", ms(5)).retry_count(0).await.unwrap_err();
        let lock = redlock.lock("x", s(60)).await.unwrap();
        assert_eq!(lock.attempts(), 1);
    });
}

#[test]
fn last_attempt_waits_for_previously_unresponsive_nodes() {
    let harness = Harness::new(3);
    harness.run(async {
        let redlock = harness.redlock();
        harness.nodes[1].stop();
        harness.nodes[2].stop();
        redlock.try_lock("y", s(10)).await.unwrap_err();
        harness.nodes[1].resume();
        harness.nodes[2].resume();
        harness.nodes[0].set("x", "other", s(60));
        harness.nodes[1].delay_replies(ms(5));
        harness.nodes[2].delay_replies(ms(5));
        assert_eq!(redlock.try_lock("x", s(10)).await.unwrap().took(), ms(5));
    });
}

#[test]
fn acquire_timeout_shorter_than_the_node_timeout_still_allows_retries() {
    for (ttl, wait) in [(s(60), s(2)), (s(60), s(3)), (s(10), ms(500)), (s(3_600), s(60))] {
        let harness = Harness::new(3);
        harness.run(async {
            harness.nodes.iter().for_each(|node| node.set("x", "other", wait / 2));
            let request =
                harness.redlock().lock("x", ttl).retry_forever().retry_delay(ms(50)).retry_jitter(ms(0));
            let (lock, took) = harness.timed(request.acquire_timeout(wait)).await;
            assert!(lock.is_ok(), "{ttl:?}, {wait:?}: {lock:?} after {took:?}");
        });
    }
}

#[test]
fn lock_that_expires_just_before_the_acquire_timeout_is_acquired() {
    for seed in 0..20 {
        for (wait, expires_after) in
            [(s(3), ms(2_800)), (s(3), ms(2_940)), (s(30), ms(29_900)), (ms(400), ms(340))]
        {
            let harness = Harness::seeded(seed, 3);
            harness.run(async {
                for node in &harness.nodes {
                    node.delay_replies(ms(2));
                    node.set("x", "other", expires_after);
                }
                let request = harness.redlock().lock("x", s(60)).retry_forever().acquire_timeout(wait);
                let (lock, took) = harness.timed(request).await;
                assert!(lock.is_ok(), "{expires_after:?} of {wait:?}: {lock:?} after {took:?}");
                assert!(took <= wait, "{took:?}");
            });
        }
    }
}

#[test]
fn lock_is_acquired_if_nodes_recover_just_before_the_acquire_timeout() {
    let harness = Harness::new(3);
    harness.run(async {
        harness.nodes.iter().for_each(MemoryBackend::shut_down);
        let back = async {
            harness.sleep(2_800).await;
            harness.nodes.iter().for_each(MemoryBackend::start);
        };
        let request = harness.redlock().lock("x", s(60)).retry_forever().acquire_timeout(s(3));
        let (lock, ()) = tokio::join!(request.into_future(), back);
        assert!(lock.is_ok(), "{lock:?}");
    });
}

/// A call reserves time for its last attempt, based on how long its earlier attempts took. The call must end
/// on time if the nodes stop responding, and must reserve enough time if the nodes are slow.
#[test]
fn acquire_timeout_is_met_when_nodes_are_slow_or_stop_responding() {
    for seed in 0..20 {
        let harness = Harness::seeded(seed, 3);
        harness.run(async {
            harness.nodes.iter().for_each(|node| node.set("x", "other", s(60)));
            let silence = async {
                harness.sleep(2_000).await;
                harness.nodes.iter().for_each(MemoryBackend::stop);
            };
            let request = harness.redlock().lock("x", s(60)).retry_forever().acquire_timeout(s(3));
            let ((error, took), ()) = tokio::join!(harness.timed(request), silence);
            // The nodes have been unresponsive for less than a node timeout, so the error is based on their
            // earlier refusals.
            assert_matches!(error, Err(Error::Contended(_)));
            assert!(took <= s(3), "{took:?}");
        });
        let harness = Harness::seeded(seed, 3);
        harness.run(async {
            for node in &harness.nodes {
                node.set("x", "other", ms(1_990));
                node.delay_replies(ms(400));
            }
            let request = harness.redlock().lock("x", s(60)).retry_forever().acquire_timeout(s(3));
            let (lock, took) = harness.timed(request).await;
            assert!(lock.is_ok(), "{lock:?} after {took:?}");
        });
    }
}

#[test]
fn retry_count_limits_attempts_even_with_an_acquire_timeout() {
    let harness = Harness::new(3);
    harness.run(async {
        harness.nodes.iter().for_each(|node| node.set("x", "other", s(60)));
        let request = harness.redlock().lock("x", s(10)).retry_delay(s(2)).retry_jitter(ms(0));
        let (error, took) = harness.timed(request.clone().retry_count(1).acquire_timeout(s(3))).await;
        assert_eq!((attempts(&error.unwrap_err()), took), (2, s(2)));
        let (error, took) = harness.timed(request.retry_forever().acquire_timeout(s(3))).await;
        assert_eq!((attempts(&error.unwrap_err()), took), (3, ms(2_950)), "at 0, 2 and 2.95 s");
    });
}

#[test]
fn acquire_timeout_retries_until_the_deadline_unless_the_call_sets_retry_count() {
    let harness = Harness::new(3);
    harness.run(async {
        let once = harness.builder().retry_count(0).build().unwrap();
        for redlock in [harness.redlock(), once] {
            harness.nodes.iter().for_each(|node| node.set("x", "other", s(3)));
            let request = redlock.lock("x", s(10)).acquire_timeout(s(10));
            let (counted, took) = harness.timed(request.clone().retry_count(3)).await;
            assert!(counted.is_err() && took < s(1), "{took:?}");
            let (lock, _) = harness.timed(request).await;
            lock.unwrap().unlock().await.unwrap();
        }
    });
}

#[test]
fn cleanup_of_a_failed_attempt_does_not_overrun_the_acquire_timeout() {
    let harness = Harness::new(3);
    harness.run(async {
        harness.nodes[1].set("x", "other", s(60));
        harness.nodes[2].set("x", "other", s(60));
        harness.nodes[0].delay_replies(ms(0));
        let redlock = harness.builder().node_timeout(s(1)).build().unwrap();
        harness.nodes[1].delay_replies(ms(900));
        harness.nodes[2].delay_replies(ms(900));
        let stopping = async {
            harness.sleep(1).await;
            harness.nodes[0].stop();
        };
        let request = redlock.lock("x", s(60)).retry_forever().acquire_timeout(s(1));
        let ((error, took), ()) = tokio::join!(harness.timed(request), stopping);
        assert!(error.is_err());
        assert!(took <= s(1), "{took:?}");
    });
}

#[test]
fn zero_acquire_timeout_makes_a_single_attempt() {
    let harness = Harness::new(3);
    harness.run(async {
        harness.nodes.iter().for_each(|node| node.delay_replies(ms(20)));
        let lock = harness.redlock().lock("x", s(10)).retry_forever().acquire_timeout(s(0)).await.unwrap();
        assert_eq!((lock.attempts(), lock.took()), (1, ms(20)));
        let (error, took) =
            harness.timed(harness.redlock().lock("x", s(10)).retry_forever().acquire_timeout(s(0))).await;
        assert_matches!(error, Err(Error::Contended(_)));
        assert!(took <= ms(50), "{took:?}");
    });
}

#[test]
fn timed_out_call_reports_contention_even_with_a_node_down() {
    for slow in 1..3 {
        let harness = Harness::new(3);
        harness.run(async {
            harness.nodes.iter().for_each(|node| node.set("x", "other", s(60)));
            harness.nodes[0].shut_down();
            harness.nodes[slow].delay_replies(ms(5));
            let request = harness.redlock().lock("x", s(30)).retry_forever().acquire_timeout(s(1));
            let (error, took) = harness.timed(request).await;
            let error = error.unwrap_err();
            assert_matches!(error, Error::Contended(_), "{slow}");
            assert!(took <= s(1), "{took:?}");
        });
    }
}

#[test]
fn only_the_last_attempt_waits_for_a_node_that_cannot_change_the_outcome() {
    let harness = Harness::new(3);
    harness.run(async {
        harness.nodes[0].shut_down();
        harness.nodes[1].shut_down();
        harness.nodes[2].stop();
        let request =
            harness.redlock().lock("x", s(10)).retry_count(1).retry_delay(ms(70)).retry_jitter(ms(0));
        let (error, took) = harness.timed(request).await;
        assert_eq!(outcome_codes(&error.unwrap_err()), "xxx");
        assert_eq!(took, ms(70) + ms(500), "expected one retry delay and one node timeout");
    });
}

#[test]
fn call_does_not_wait_for_an_unresponsive_node_once_a_majority_has_decided() {
    let harness = Harness::new(3);
    harness.run(async {
        let redlock = harness.redlock();
        let mut lock = redlock.try_lock("held", s(10)).await.unwrap();
        let gone = redlock.try_lock("gone", s(10)).await.unwrap();
        harness.nodes[2].stop();
        for node in &harness.nodes[..2] {
            node.set("x", "other", s(60));
            node.remove("gone");
            node.fail_next(1, BackendErrorKind::Rejected);
        }
        let (error, took) = harness.timed(lock.extend(s(10))).await;
        assert_matches!(error, Err(Error::Rejected(_)));
        assert_eq!(took, ms(0), "rejected");
        let (error, took) = harness.timed(redlock.try_lock("x", s(10))).await;
        assert_matches!(error, Err(Error::Contended(_)));
        assert_eq!(took, ms(0), "contended");
        let (unlocked, took) = harness.timed(gone.unlock()).await;
        assert_matches!(unlocked, Err(Error::Lost(_)));
        assert_eq!(took, ms(0), "lost");
        harness.nodes[..2].iter().for_each(|node| node.remove("held"));
        let (error, took) = harness.timed(lock.extend(s(10))).await;
        assert_matches!(error, Err(Error::Lost(_)));
        assert_eq!(took, ms(0), "lost");
    });
}

#[test]
fn call_repeats_the_last_delay_when_the_retry_delays_of_its_manager_run_out() {
    let harness = Harness::new(3);
    harness.run(async {
        let _held = harness.redlock().lock("x", s(600)).await.unwrap();
        let builder = harness.builder().retry_forever().retry_delays(|| [50, 100, 200].map(ms));
        let redlock = builder.build().unwrap();
        let lock = || redlock.lock("x", s(10));
        let (refused, took) = harness.timed(lock()).await;
        assert!(refused.is_err() && took == ms(350), "{took:?}");
        let (refused, took) = harness.timed(lock().acquire_timeout(s(20))).await;
        assert!(refused.is_err() && took > s(19), "{took:?}");
        assert!(harness.cancel_after(s(60), lock().retry_forever()).await.is_none());
        let own = lock().retry_forever().retry_delays(|| [ms(30)]);
        assert_eq!(harness.timed(own).await.1, ms(30), "a call's own delays should not repeat");
    });
}

/// The last attempt has little time, so it may get no replies, for example on a busy machine. The call then
/// reports the holder that earlier attempts found, unless the nodes were unresponsive for a full node
/// timeout.
#[test]
fn last_attempt_cut_short_by_the_deadline_still_reports_contention() {
    for (stop_after, expected) in [(940, "contended"), (300, "no quorum")] {
        let harness = Harness::new(3);
        harness.run(async {
            let holder = harness.redlock().lock("x", s(60)).await.unwrap();
            let call = harness.redlock().lock("x", s(2)).acquire_timeout(s(1)).into_future();
            let stopped = async {
                harness.sleep(stop_after).await;
                harness.nodes.iter().for_each(MemoryBackend::stop);
            };
            let (error, ()) = tokio::join!(call, stopped);
            let error = error.unwrap_err();
            let why = if matches!(error, Error::Contended(_)) { "contended" } else { "no quorum" };
            assert_eq!(why, expected, "the nodes stop after {stop_after} ms: {error}");
            holder.forget();
        });
    }
}

/// The two working nodes reject every request. One of them replies slightly later, so the call must wait for
/// that reply to learn that retrying is pointless.
#[test]
fn unlimited_retries_stop_on_permanent_errors_from_a_majority_even_with_a_node_down() {
    let harness = Harness::new(3);
    harness.run(async {
        harness.nodes[0].shut_down();
        harness.nodes[1..].iter().for_each(|node| node.fail_next(usize::MAX, BackendErrorKind::Rejected));
        harness.nodes[2].delay_replies(ms(5));
        let call = harness.redlock().lock("x", s(10)).retry_forever().into_future();
        let error = harness.cancel_after(s(60), call).await.expect("the call should give up").unwrap_err();
        assert_matches!(error, Error::Rejected(_));
    });
}

/// Checks the worst-case durations that the docs of `LockRequest` give for the default retry settings.
#[test]
fn default_call_takes_at_most_five_node_timeouts_plus_retry_delays() {
    for (ttl, node_timeout, at_most) in [(10, 500, 3_400), (30, 1_500, 8_400), (60, 2_000, 10_900)] {
        let mut longest = ms(0);
        // In each case, `silent` nodes never reply, and `late` nodes refuse the lock just before the node
        // timeout.
        for (silent, late) in [(3, 0), (2, 0), (1, 2), (0, 3)] {
            for seed in 0..50 {
                let harness = Harness::seeded(seed, 3);
                harness.run(async {
                    harness.nodes[..silent].iter().for_each(MemoryBackend::stop);
                    for node in &harness.nodes[3 - late..] {
                        node.set("x", "other", s(100));
                        node.delay_replies(ms(node_timeout - 1));
                    }
                    let (lock, took) = harness.timed(harness.redlock().lock("x", s(ttl))).await;
                    lock.unwrap_err();
                    longest = longest.max(took);
                });
            }
        }
        assert!((ms(at_most - 100)..=ms(at_most)).contains(&longest), "TTL {ttl} s: {longest:?}");
    }
}

#[test]
fn acquire_timeout_of_a_lock_manager_is_the_default_for_all_its_calls() {
    let harness = Harness::new(3);
    harness.run(async {
        let held = harness.redlock().lock("x", s(600)).await.unwrap();
        let bounded = || harness.builder().acquire_timeout(s(2));
        let (redlock, one_retry) = (bounded().build().unwrap(), bounded().retry_count(1).build().unwrap());
        for (call, expected) in [
            (redlock.lock("x", s(30)), s(2)),
            (redlock.lock("x", s(30)).retry_forever(), s(2)),
            (redlock.lock_any(["x"], s(30)), s(2)),
            // A call can override the manager's timeout, and a retry count can end the call earlier.
            (redlock.lock("x", s(30)).acquire_timeout(s(5)), s(5)),
            (redlock.try_lock("x", s(30)), s(0)),
            (one_retry.lock("x", s(30)).retry_jitter(ms(0)), ms(200)),
            (one_retry.lock("x", s(30)).acquire_timeout(s(5)), s(5)),
        ] {
            let (lock, took) = harness.timed(call).await;
            lock.unwrap_err();
            assert!(took <= expected && took + ms(100) >= expected, "{took:?} instead of {expected:?}");
        }
        held.unlock().await.unwrap();
    });
}
