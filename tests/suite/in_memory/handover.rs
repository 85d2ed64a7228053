//! Tests transferring a held lock to another process. The sender calls `into_parts`, and the receiver calls
//! `from_parts`, which replaces the sender's lock token on the nodes with a new token. At most one receiver
//! may get the lock, even if the parts are delivered twice or if requests arrive late or out of order.

use std::assert_matches;

use redlock_core::{BackendErrorKind, Error, LockBackend as _, LockParts, Redlock, UnlockOutcome};
use redlock_tests::harness::{Harness, MinimalBackend, ms, s, unconfirmed};

#[test]
fn transfer_replaces_the_lock_token() {
    Harness::new(3).test(async |harness| {
        let parts = harness.redlock().lock(["a", "b"], s(10)).await.unwrap().into_parts();
        let lock = harness.redlock().from_parts(&parts).await.unwrap();
        assert_ne!(lock.token(), &parts.token);
        for name in ["a", "b"] {
            assert_eq!(harness.values(name), vec![Some(lock.token().as_str().to_owned()); 3]);
        }
    });
}

#[test]
fn exported_lock_can_be_imported_only_once() {
    Harness::new(3).test(async |harness| {
        let parts = harness.redlock().lock("x", s(10)).await.unwrap().into_parts();
        let first = harness.redlock().from_parts(&parts).await.unwrap();
        let second = harness.redlock().from_parts(&parts).await.unwrap_err();
        assert_matches!(second, Error::Lost(_));
        assert!(first.is_valid());
        assert_eq!(first.unlock().await.unwrap(), UnlockOutcome::Released);
    });
}

#[test]
fn exactly_one_of_two_concurrent_receivers_gets_the_lock() {
    for seed in 0..200 {
        Harness::seeded(seed, 3).test(async |harness| {
            let parts = harness.redlock().lock("x", s(10)).await.unwrap().into_parts();
            for (node, delay) in harness.nodes.iter().zip([1, 2, 3]) {
                node.delay_requests(ms(delay));
            }
            let (one, two) = (harness.redlock(), harness.redlock());
            let (first, second) = tokio::join!(one.from_parts(&parts), two.from_parts(&parts));
            assert!(first.is_err() || second.is_err(), "both receivers got the lock");
            assert!(
                first.is_ok() || second.is_ok(),
                "one of two receivers must get a majority of three nodes"
            );
        });
    }
}

/// The first receiver fails to unlock, and the same parts are then delivered to a second receiver, which must
/// not get the lock. A third client acquires the lock normally. The first receiver's retried releases must
/// not delete that client's keys.
#[test]
fn importing_a_lock_again_after_a_failed_unlock_does_not_break_mutual_exclusion() {
    Harness::new(3).test(async |harness| {
        let (first, second, third) = (harness.redlock(), harness.redlock(), harness.redlock());
        let parts = harness.redlock().lock("x", s(30)).await.unwrap().into_parts();
        let lock = first.from_parts(&parts).await.unwrap();
        // The release fails on every node, so the client retries it in the background.
        harness.nodes.iter().for_each(|node| node.fail_next(1, BackendErrorKind::Indeterminate));
        assert_matches!(unconfirmed(lock.unlock().await), Error::NoQuorum(_));
        let again = second.from_parts(&parts).await;
        assert_matches!(again, Err(Error::Lost(_)));
        let contender = third.lock("x", s(30)).retry_forever().await.unwrap();
        for _ in 0..30 {
            assert!(contender.is_valid());
            assert!(
                harness.nodes.iter().filter(|node| node.get("x").is_some()).count() >= 2,
                "{:?}",
                harness.values("x")
            );
            harness.sleep(900).await;
        }
    });
}

#[test]
fn acquire_request_still_in_flight_during_a_transfer_does_not_leave_a_key_behind() {
    Harness::new(3).test(async |harness| {
        let sender = harness.redlock_over(|node| {
            let delay = if node.name() == Some("node 2") { ms(300) } else { ms(0) };
            harness.with_request_delay(node, move |_| delay)
        });
        let parts = sender.lock("x", s(60)).await.unwrap().into_parts();
        let lock = harness.redlock().from_parts(&parts).await.unwrap();
        assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
        harness.sleep(3_000).await;
        harness.assert_free("x");
    });
}

/// Node 2 is the slowest, so its grant is still on its way when the sender calls `into_parts`.
#[test]
fn transfer_directly_after_locking_survives_the_failure_of_any_one_node() {
    let kinds = [(false, false), (true, false), (false, true)];
    for ((shared, fenced), failed) in kinds.into_iter().flat_map(|kind| [0, 1, 2].map(|node| (kind, node))) {
        for delay in [ms(2), ms(300)] {
            Harness::new(3).test(async |harness| {
                harness.nodes[2].delay_requests(delay);
                let request = harness.redlock().lock("x", s(60));
                let request = if shared { request.shared() } else { request };
                let parts = if fenced { request.fenced() } else { request }.await.unwrap().into_parts();
                harness.sleep(1_000).await;
                harness.nodes[failed].shut_down();
                let lock = harness.redlock().from_parts(&parts).await;
                assert!(lock.is_ok(), "shared {shared}, fenced {fenced}, node {failed}, {delay:?}: {lock:?}");
            });
        }
    }
}

/// Node 0 fails after the receiver has unlocked, so the sender cannot tell whether the takeover has happened.
#[test]
fn write_that_arrives_after_the_takeover_is_released_although_another_node_is_down() {
    Harness::new(3).test(async |harness| {
        let sender = harness.redlock_over(|node| {
            let delay = if node.name() == Some("node 2") { ms(100) } else { ms(0) };
            harness.with_request_delay(node, move |_| delay)
        });
        let parts = sender.lock("x", s(60)).await.unwrap().into_parts();
        harness.redlock().from_parts(&parts).await.unwrap().unlock().await.unwrap();
        harness.nodes[0].shut_down();
        harness.sleep(3_000).await;
        harness.assert_free("x");
    });
}

/// The sender checks its token after the takeover has reached node 1, but before it has reached node 2.
#[test]
fn sender_does_not_release_a_key_that_a_takeover_in_flight_needs() {
    Harness::new(3).test(async |harness| {
        let manager = |delay| {
            let connections: Vec<_> = harness.nodes.iter().map(|node| node.connect()).collect();
            connections[2].delay_requests(ms(delay));
            let builder = Redlock::builder(harness.runtime.clone()).entropy(harness.sim.entropy());
            builder.nodes(connections).build().unwrap()
        };
        let parts = manager(10).lock("x", s(60)).await.unwrap().into_parts();
        harness.nodes[0].shut_down();
        assert!(manager(200).from_parts(&parts).await.unwrap().is_valid());
    });
}

#[test]
fn transfer_that_is_never_received_does_not_prolong_the_lock() {
    Harness::new(3).test(async |harness| {
        harness.nodes[2].delay_replies(ms(300));
        let _parts = harness.redlock().lock("x", s(10)).await.unwrap().into_parts();
        harness.sleep(9_990).await;
        assert!(harness.values("x").iter().all(Option::is_some));
        harness.sleep(11).await;
        harness.assert_free("x");
    });
}

/// Node 2 executes the acquire request only after the sender's timeout.
#[test]
fn write_that_times_out_after_a_transfer_is_released() {
    Harness::new(3).test(async |harness| {
        harness.nodes[2].stop();
        let parts = harness.redlock().lock("x", s(60)).await.unwrap().into_parts();
        harness.sleep(3_000).await;
        harness.nodes[2].resume();
        harness.sleep(3_000).await;
        let token = Some(parts.token.as_str().to_owned());
        assert_eq!(harness.values("x"), [token.clone(), token, None]);
    });
}

/// The sender never receives node 2's reply to the acquire, and only learns from an extension that the node
/// has the key. The sender must leave that key in place, because the receiver needs it for a quorum.
#[test]
fn transfer_includes_keys_whose_acquire_reply_was_lost() {
    Harness::new(3).test(async |harness| {
        harness.nodes[2].lose_next_replies(1);
        let mut lock = harness.redlock().lock("x", s(30)).await.unwrap();
        harness.sleep(10).await;
        harness.nodes[1].clear();
        lock.extend(s(30)).await.unwrap();
        harness.nodes[1].clear();
        let parts = lock.into_parts();
        harness.sleep(100).await;
        let lock = harness.redlock().from_parts(&parts).await.unwrap();
        assert!(lock.is_valid());
    });
}

#[test]
fn transfer_preserves_the_remaining_validity_and_the_ttl() {
    Harness::new(3).test(async |harness| {
        let mut lock = harness.redlock().lock("x", s(10)).await.unwrap();
        lock.extend(s(3_600)).await.unwrap();
        lock.extend(s(10)).await.unwrap();
        let before = lock.remaining();
        assert!(before > s(3_500));
        let lock = harness.redlock().from_parts(&lock.into_parts()).await.unwrap();
        assert!(lock.remaining() >= before, "{:?} of {before:?}", lock.remaining());
        assert_eq!(lock.into_parts().ttl, s(10));
    });
}

#[test]
fn receiver_retries_releases_for_as_long_as_keys_written_by_the_sender_may_exist() {
    Harness::new(3).test(async |harness| {
        let mut lock = harness.redlock().lock("x", s(10)).await.unwrap();
        lock.extend(s(3_600)).await.unwrap();
        lock.extend(s(10)).await.unwrap();
        let parts = lock.into_parts();
        // Node 0 misses the transfer, and node 1 misses the unlock. Both keep a key that would live for an
        // hour, although the TTL in the parts is only 10 s.
        harness.nodes[0].shut_down();
        let lock = harness.redlock().from_parts(&parts).await.unwrap();
        harness.nodes[1].shut_down();
        harness.nodes[0].start();
        let _ = lock.unlock().await;
        harness.sleep(60_000).await;
        harness.nodes[1].start();
        harness.sleep(5_000).await;
        harness.assert_free("x");
    });
}

/// The sender waits in the background for the write to the hung node, for up to one node timeout.
#[test]
fn transfer_with_a_hung_node_wakes_the_sender_only_a_few_times() {
    let harness = Harness::new(3);
    harness.nodes[2].stop();
    let redlock = harness.redlock();
    let _parts = harness.run(async { redlock.lock("x", s(60)).await.unwrap().into_parts() });
    let mut steps = 0;
    harness.sim.run_watched(harness.sleep(1_000), |_| steps += 1);
    assert!(steps < 30, "{steps}");
}

#[test]
fn transfer_replaces_the_old_token_on_a_node_missing_one_key() {
    Harness::new(3).test(async |harness| {
        let parts = harness.redlock().lock(["a", "b"], s(60)).await.unwrap().into_parts();
        // Node 0 has lost "a", so it refuses the whole replacement, and "b" keeps the old lock token at
        // first.
        harness.nodes[0].remove("a");
        let lock = harness.redlock().from_parts(&parts).await.unwrap();
        harness.sleep(1).await;
        for name in ["a", "b"] {
            assert_eq!(harness.values(name), vec![Some(lock.token().as_str().to_owned()); 3], "{name}");
        }
        lock.unlock().await.unwrap();
        harness.sleep(1).await;
        harness.assert_free("b");
    });
}

#[test]
fn transfer_carries_over_what_remains_of_the_maximum_hold_time() {
    Harness::new(3).test(async |harness| {
        let lock = harness.redlock().lock("x", s(2)).max_hold(s(10)).await.unwrap();
        harness.sleep(1_000).await;
        let parts = lock.into_parts();
        assert_eq!(parts.max_hold, Some(s(9)));
        let start = harness.now();
        let kept = harness.redlock().from_parts(&parts).await.unwrap().keep_alive();
        kept.lost().await;
        let held = harness.now() - start;
        assert!((s(7)..=s(9)).contains(&held), "{held:?}");

        let mut nearly_expired =
            harness.redlock().lock("y", s(2)).max_hold(s(10)).await.unwrap().into_parts();
        nearly_expired.max_hold = Some(ms(1));
        let error = harness.redlock().from_parts(&nearly_expired).await.unwrap_err();
        assert_matches!(error, Error::Lost(_));
    });
}

#[test]
fn cancelled_transfer_does_not_leave_keys_with_the_new_token() {
    for after in 0..5 {
        Harness::new(3).test(async |harness| {
            let parts = harness.redlock().lock("x", s(60)).await.unwrap().into_parts();
            for node in &harness.nodes {
                node.delay_requests(ms(2));
                node.delay_replies(ms(2));
            }
            let redlock = harness.redlock();
            assert!(harness.cancel_after(ms(after), redlock.from_parts(&parts)).await.is_none(), "{after}");
            harness.sleep(2_000).await;
            for value in harness.values("x").into_iter().flatten() {
                assert_eq!(value, parts.token.as_str(), "{after}");
            }
        });
    }
}

/// Parts from an older version of this library or from another program may have only the required fields.
#[test]
fn serialized_lock_without_optional_fields_is_imported_with_defaults() {
    let token = "0".repeat(40);
    let text = format!(r#"{{"resources":["a"],"token":"{token}","ttl":{{"secs":10,"nanos":0}}}}"#);
    let parts: LockParts = serde_json::from_str(&text).unwrap();
    assert_eq!((parts.remaining, parts.max_hold), (ms(0), None));
    Harness::new(3).test(async |harness| {
        harness.nodes.iter().for_each(|node| node.set("a", token.as_str(), s(5)));
        let lock = harness.redlock().from_parts(&parts).await.unwrap();
        assert!(lock.remaining() > s(9));
    });
}

#[test]
fn transfer_on_an_unsupported_backend_is_rejected() {
    Harness::new(3).test(async |harness| {
        let parts = harness.redlock().lock("x", s(10)).await.unwrap().into_parts();
        let error = harness.redlock_over(MinimalBackend).from_parts(&parts).await.unwrap_err();
        assert_matches!(error, Error::Rejected(_));
        assert!(error.to_string().contains("this backend cannot take over locks"), "{error}");
        assert!(harness.redlock().from_parts(&parts).await.is_ok(), "the parts must still be usable");
    });
}
