//! Tests acquiring a lock: how votes are counted, how the validity is computed, and how failed attempts are
//! retried and cleaned up. The tests run on in-memory nodes in simulated time, so they can assert exact
//! durations. They imitate a competing client by setting a key to "other" directly on a node.

use std::{
    assert_matches,
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use redlock_core::{
    BackendError, BackendErrorKind, Error, Lock, LockBackend, MemoryBackend, Redlock, Resources, Runtime,
};
use redlock_tests::harness::{Harness, Interceptor, attempts, confirmed, ms, s};

/// A key on only half of the nodes could belong to a split vote, so the call retries until the same lock
/// token has stayed for a whole node timeout. The failed call must leave none of its own keys behind.
#[test]
fn holder_on_half_of_the_nodes_is_reported_as_contention() {
    for (nodes, taken) in [(2, vec![1]), (4, vec![2, 3])] {
        Harness::new(nodes).test(async |harness| {
            for node in &taken {
                harness.nodes[*node].set("x", "other", s(60));
            }
            let (error, took) = harness.timed(harness.redlock().lock("x", s(10)).retry_count(0)).await;
            assert_matches!(error, Err(Error::Contended(_)));
            assert!(
                (ms(500)..s(1)).contains(&took),
                "the call must retry for one node timeout, but took {took:?}"
            );
            for (node, value) in harness.values("x").into_iter().enumerate() {
                assert_eq!(value.as_deref(), taken.contains(&node).then_some("other"), "node {node}");
            }
            harness.assert_idle();
        });
    }
}

#[test]
fn key_from_a_failed_attempt_does_not_block_the_next_attempt() {
    Harness::new(3).test(async |harness| {
        harness.nodes[1].set("x", "other", ms(250));
        harness.nodes[2].shut_down();
        let (lock, took) = harness.timed(harness.redlock().lock("x", s(60)).retry_delay(s(1))).await;
        let lock = lock.unwrap();
        assert_eq!(
            (lock.attempts(), took),
            (2, ms(250)),
            "the call must retry as soon as the other client's key expires"
        );
        assert_eq!(harness.nodes[0].get("x").as_deref(), Some(lock.token().as_str()));
    });
}

#[test]
fn three_way_split_vote_is_resolved_quickly() {
    for seed in 0..50 {
        let harness = Harness::seeded(seed, 3);
        // Each client has a different `home` node, which its acquire reaches first. Every client thus gets
        // exactly one vote in its first attempt, which forces a split vote.
        let contend = async |home: usize| {
            let redlock = harness.redlock_over(|node| {
                let delay = if node.name() == harness.nodes[home].name() { ms(0) } else { ms(1) };
                harness.with_request_delay(node, move |verb| if verb == "acquire" { delay } else { ms(2) })
            });
            let lock: Lock = redlock.lock("x", s(10)).retry_count(8).await.unwrap();
            let from = harness.now();
            harness.sleep(5).await;
            let to = harness.now();
            let attempts = lock.attempts();
            lock.unlock().await.unwrap();
            (from, to, attempts)
        };
        harness.run(async {
            let (a, b, c) = tokio::join!(contend(0), contend(1), contend(2));
            let mut holds = [a, b, c];
            holds.sort_unstable();
            assert!(holds.iter().all(|(_, _, attempts)| *attempts > 1), "seed {seed}: no split: {holds:?}");
            assert!(holds.windows(2).all(|pair| pair[0].1 <= pair[1].0), "seed {seed}: {holds:?}");
        });
        assert!(harness.runtime.elapsed() < ms(1_500), "seed {seed}: {:?}", harness.runtime.elapsed());
    }
}

#[test]
fn grants_after_the_validity_do_not_count_and_are_released() {
    // A TTL of 10 s gives a validity of 9,898 ms.
    for delay in [9_898, 9_990, 20_000] {
        Harness::new(3).test(async |harness| {
            harness.nodes.iter().for_each(|node| node.delay_replies(ms(delay)));
            // The node timeout is longer than every delay, so only the end of the validity can fail the
            // attempt.
            let redlock = harness.builder().node_timeout(s(60)).build().unwrap();
            let watching = async {
                harness.sleep(9_890).await;
                assert!(harness.values("x").iter().all(Option::is_some), "{delay}: a node has no key");
                // Look just before the keys would expire, so that only a release can have removed them.
                harness.sleep(105).await;
                harness.assert_free("x");
            };
            let (result, ()) = tokio::join!(redlock.lock("x", s(10)).retry_count(0), watching);
            let error = result.unwrap_err();
            assert_matches!(error, Error::NoQuorum(_), "{delay}");
        });
    }
}

#[test]
fn acquired_lock_always_has_some_validity_left() {
    for delay in 285..300 {
        Harness::new(1).test(async |harness| {
            harness.nodes[0].delay_replies(ms(delay));
            let redlock = harness.builder().node_timeout(s(5)).build().unwrap();
            // The validity is 295 ms, because the TTL is reduced by 3 ms for clock drift and by 2 ms for the
            // precision of key expiry.
            match redlock.try_lock("x", ms(300)).await {
                Ok(lock) => {
                    assert!(delay < 295, "{delay}");
                    assert_eq!(lock.remaining(), ms(295 - delay));
                }
                Err(error) => assert!(delay >= 295, "{delay}: {error}"),
            }
        });
    }
}

#[test]
fn validity_is_measured_from_the_successful_attempt() {
    Harness::new(3).test(async |harness| {
        harness.nodes.iter().for_each(|node| node.set("x", "other", ms(1_500)));
        let lock = harness.redlock().lock("x", ms(500)).retry_count(20).await.unwrap();
        assert!(lock.attempts() > 1);
        assert_eq!(lock.remaining(), ms(493));
    });
}

/// Wraps `node` so that the first acquire, the first extension and the first release each fail with a broken
/// connection after `delay`. If `runs_request` is set, the node runs the request and only the reply is lost.
fn disconnecting(harness: &Harness, node: MemoryBackend, runs_request: bool, delay: Duration) -> Interceptor {
    let (runtime, seen) = (harness.runtime.clone(), Mutex::new(BTreeSet::new()));
    Interceptor::new(node, move |verb, request| {
        if !seen.lock().unwrap().insert(verb) {
            return request;
        }
        let ended = runtime.sleep(delay);
        Box::pin(async move {
            if runs_request {
                request.await?;
            }
            ended.await;
            Err(BackendError::new(BackendErrorKind::Indeterminate, "broken pipe").disconnected())
        })
    })
}

/// Servers and load balancers close idle connections. A client that was frozen at the time only notices when
/// its next request fails, so that failure must not fail the call.
#[test]
fn request_is_resent_once_after_a_disconnect() {
    for runs_request in [false, true] {
        Harness::new(3).test(async |harness| {
            let redlock = harness.redlock_over(|node| disconnecting(harness, node, runs_request, ms(1)));
            let mut lock = redlock.try_lock("x", s(10)).await.unwrap();
            lock.extend(s(10)).await.unwrap();
            let unlocked = confirmed(lock.unlock().await);
            // If the first release ran, the resent release finds no keys. The client cannot tell whether it
            // removed the keys itself or they had expired, so the release is unconfirmed.
            assert_eq!(unlocked.is_ok(), !runs_request, "{unlocked:?}");
            harness.assert_free("x");
        });
    }
}

/// Each case lists the failures of successive tries, of which `r` is a refusal by a former primary and `d` is
/// a broken connection, and then the number of acquire requests that the node receives.
#[test]
fn request_is_resent_once_after_a_refusal_and_once_after_a_disconnect() {
    for (failures, tries) in [("r", 2), ("rr", 2), ("dd", 2), ("dr", 3), ("rd", 3), ("drd", 3), ("rdr", 3)] {
        Harness::new(1).test(async |harness| {
            let sent = Arc::new(Mutex::new(0));
            let redlock = harness.redlock_over(|node| {
                let sent = sent.clone();
                Interceptor::new(node, move |verb, request| {
                    if verb != "acquire" {
                        return request;
                    }
                    let mut sent = sent.lock().unwrap();
                    *sent += 1;
                    let error = match failures.chars().nth(*sent - 1) {
                        Some('r') => {
                            BackendError::new(BackendErrorKind::Transient, "MOVED").unsent().rerouted()
                        }
                        Some(_) => BackendError::new(BackendErrorKind::Indeterminate, "reset").disconnected(),
                        None => return request,
                    };
                    Box::pin(async { Err(error) })
                })
            });
            let is_locked = redlock.try_lock("x", s(10)).await.is_ok();
            assert_eq!((*sent.lock().unwrap(), is_locked), (tries, tries > failures.len()), "{failures}");
        });
    }
}

#[test]
fn acquire_request_cut_off_by_a_disconnect_is_not_resent_after_the_release() {
    Harness::new(3).test(async |harness| {
        harness.nodes[..2].iter().for_each(|node| node.set("x", "other", s(60)));
        let flaky = disconnecting(harness, harness.nodes[2].clone(), false, ms(10));
        let redlock = Redlock::builder(harness.runtime.clone()).nodes(harness.nodes[..2].iter().cloned());
        redlock.node(flaky).build().unwrap().try_lock("x", s(10)).await.unwrap_err();
        harness.sleep(100).await;
        assert_eq!(
            (harness.nodes[2].requests(), harness.nodes[2].get("x")),
            (1, None),
            "the node must receive only the release"
        );
    });
}

#[test]
fn rejection_by_a_majority_fails_the_call_without_retries() {
    Harness::new(3).test(async |harness| {
        harness.nodes[..2].iter().for_each(|node| node.fail_next(100, BackendErrorKind::Rejected));
        let (error, took) = harness.timed(harness.redlock().lock("x", s(10)).retry_forever()).await;
        let error = error.unwrap_err();
        assert_matches!(error, Error::Rejected(_));
        assert_eq!((attempts(&error), took), (1, ms(0)));
        // Repair node 0. Node 1 still rejects requests, but the other two nodes form a quorum.
        harness.nodes[0].fail_next(0, BackendErrorKind::Rejected);
        harness.redlock().try_lock("x", s(10)).await.unwrap().unlock().await.unwrap();
        harness.assert_free("x");
    });
}

#[test]
fn late_release_of_a_failed_attempt_does_not_delete_keys_of_the_next_attempt() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock_over(|node| {
            harness.with_request_delay(node, |verb| if verb == "release" { ms(400) } else { ms(0) })
        });
        // Only node 0 grants the first attempt, and the release of that key is delayed by 400 ms. The test
        // deletes the key directly, so that the second attempt can acquire node 0 while the old release is
        // still in flight.
        harness.nodes[1].set("x", "other", ms(100));
        harness.nodes[2].set("x", "other", ms(100));
        let deleting = async {
            harness.sleep(50).await;
            harness.nodes[0].remove("x");
        };
        let request = redlock.lock("x", s(10)).retry_delay(ms(200)).retry_jitter(ms(0));
        let (lock, ()) = tokio::join!(request, deleting);
        let lock = lock.unwrap();
        assert_eq!(lock.attempts(), 2);
        harness.sleep(3_000).await;
        assert_eq!(harness.holding("x", lock.token().as_str()), 3);
        assert!(harness.redlock().try_lock("x", s(10)).await.is_err());
    });
}

#[test]
fn multiple_resources_are_locked_all_or_nothing() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        let lock = redlock.try_lock(["a", "b"], s(10)).await.unwrap();
        let error = redlock.try_lock(["b", "c"], s(10)).await.unwrap_err();
        assert_matches!(error, Error::Contended(_));
        harness.assert_free("c");
        let other = redlock.try_lock("c", s(10)).await.unwrap();
        assert_eq!(lock.unlock().await.unwrap(), redlock_core::UnlockOutcome::Released);
        harness.assert_free("a");
        harness.assert_free("b");
        drop(other);
    });
}

#[test]
fn lock_reports_its_votes_attempts_and_validity() {
    Harness::new(3).test(async |harness| {
        harness.nodes[0].set("x", "other", s(60));
        harness.nodes[2].delay_replies(ms(5));
        let lock = harness.redlock().lock("x", s(10)).await.unwrap();
        let votes: Vec<String> = lock.replies().iter().map(ToString::to_string).collect();
        assert_eq!(votes, ["node 0: held", "node 1: granted", "node 2: granted"]);
        assert_eq!(lock.attempts(), 1);
        assert_eq!(*lock.resources(), Resources::from("x"));
        assert_eq!(lock.remaining(), s(10) - ms(102) - ms(5));
    });
}

#[test]
fn same_seed_produces_the_same_lock_tokens_and_retry_delays() {
    let run = |seed| {
        Harness::seeded(seed, 3).test(async |harness| {
            harness.nodes[0].fail_next(6, BackendErrorKind::Transient);
            harness.nodes[1].fail_next(6, BackendErrorKind::Transient);
            let lock = harness.redlock().lock("x", s(10)).retry_forever().await.unwrap();
            (lock.token().clone(), lock.attempts(), harness.runtime.elapsed())
        })
    };
    assert_eq!(run(5), run(5));
    assert_ne!(run(5).0, run(6).0);
    assert_ne!(run(5).2, run(6).2);
}
