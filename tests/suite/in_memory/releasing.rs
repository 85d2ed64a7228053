//! Tests that keys are removed from the nodes once no lock needs them.
//!
//! The tests cover unlocking, dropping a lock, cancelling a call, and failed attempts. Many of them pause or
//! delay a node, because a request that arrives late can write a key after the client has given up.

use std::{assert_matches, future::IntoFuture as _};

use redlock_core::{Error, LockBackend, LossCause, UnlockOutcome};
use redlock_tests::{
    harness::sim_runtime::poll_once,
    harness::{Harness, loss_cause, ms, s, unconfirmed},
};

#[test]
fn late_acquire_on_a_paused_node_is_rolled_back_when_it_resumes() {
    Harness::new(3).test(async |harness| {
        harness.nodes[0].stop();
        harness.nodes[1].set("x", "other", s(60));
        harness.redlock().lock("x", s(30)).retry_count(0).await.unwrap_err();
        harness.sleep(10_000).await;
        harness.nodes[0].resume();
        harness.sleep(10).await;
        assert_eq!(harness.nodes[0].get("x"), None, "a leftover key would block this node for a whole TTL");
        harness.sleep(60_000).await;
        harness.assert_idle();
    });
}

#[test]
fn unlock_that_finds_no_keys_is_not_retried() {
    Harness::new(3).test(async |harness| {
        let lock = harness.redlock().lock("x", s(10)).await.unwrap();
        harness.nodes.iter().for_each(|node| node.clear());
        let (unlocked, took) = harness.timed(lock.unlock()).await;
        assert_eq!((loss_cause(unlocked), took), (LossCause::KeysGone, ms(0)));
        harness.sleep(30_000).await;
        assert_eq!(harness.requests(), [2, 2, 2], "one acquire, one release");
        harness.assert_idle();
    });
}

#[test]
fn unlocking_an_expired_lock_does_not_affect_the_next_holder() {
    Harness::new(3).test(async |harness| {
        let old = harness.redlock().lock("x", s(1)).await.unwrap();
        harness.sleep(1_000).await;
        let new = harness.redlock().lock("x", s(10)).await.unwrap();
        assert!(!old.is_valid());
        assert_matches!(old.unlock().await, Err(Error::Lost(_)));
        assert!(harness.values("x").iter().all(|value| value.as_deref() == Some(new.token().as_str())));
        assert_eq!(new.unlock().await.unwrap(), UnlockOutcome::Released);
    });
}

/// The holder knows from its own clock that the lock has expired, so it needs no reply from the nodes.
#[test]
fn unlocking_an_expired_lock_reports_the_loss_even_if_all_nodes_are_down() {
    Harness::new(3).test(async |harness| {
        let lock = harness.redlock().lock("x", s(1)).await.unwrap();
        harness.sleep(1_000).await;
        harness.nodes.iter().for_each(|node| node.shut_down());
        assert_matches!(lock.unlock().await, Err(Error::Lost(_)));
    });
}

#[test]
fn unlock_without_a_quorum_returns_promptly_and_finishes_in_the_background() {
    Harness::new(3).test(async |harness| {
        let lock = harness.redlock().lock("x", s(20)).await.unwrap();
        harness.nodes[0].stop();
        harness.nodes[1].shut_down();
        let (unlocked, took) = harness.timed(lock.unlock()).await;
        assert_matches!(unconfirmed(unlocked), Error::NoQuorum(_));
        assert!(took <= s(1), "{took:?}");
        harness.sleep(5_000).await;
        harness.nodes[0].resume();
        harness.nodes[1].start();
        harness.sleep(3_000).await;
        harness.assert_free("x");
        harness.assert_idle();
    });
}

#[test]
fn uncontended_lock_and_unlock_each_send_one_request_per_node() {
    for nodes in 1..=5 {
        for reply_delay in [ms(0), ms(7)] {
            Harness::new(nodes).test(async |harness| {
                harness.nodes[0].delay_replies(reply_delay);
                harness.redlock().lock("x", s(10)).await.unwrap().unlock().await.unwrap();
                harness.sleep(30_000).await;
                assert_eq!(harness.requests(), vec![2; nodes], "{reply_delay:?}");
                harness.assert_idle();
            });
        }
    }
}

/// Drops the call after each delay from 0 to 129 ms. The cases combine a fault of node 2 (none, paused, lost
/// replies or slow requests) with the number of nodes on which another client has the key.
#[test]
fn cancelling_a_lock_call_at_any_point_leaves_no_keys() {
    for (fault, taken_nodes) in [(0, 0), (1, 0), (2, 0), (3, 0), (0, 1), (0, 2), (1, 1), (2, 1), (3, 1)] {
        for cancel_at in 0..130 {
            Harness::seeded(cancel_at, 3).test(async |harness| {
                for node in &harness.nodes {
                    node.delay_requests(ms(3));
                    node.delay_replies(ms(4));
                }
                harness.nodes[..taken_nodes].iter().for_each(|node| node.set("x", "other", ms(60)));
                match fault {
                    1 => harness.nodes[2].stop(),
                    2 => harness.nodes[2].lose_next_replies(2),
                    3 => harness.nodes[2].delay_requests(ms(300)),
                    _ => {}
                }
                let redlock = harness.redlock();
                let request = redlock.lock("x", s(60)).retry_delay(ms(30)).retry_jitter(ms(5)).retry_count(2);
                let locked = harness.cancel_after(ms(cancel_at), request.into_future()).await;
                drop(locked);
                harness.sleep(1_000).await;
                harness.nodes[2].resume();
                harness.sleep(4_000).await;
                assert_eq!(
                    harness.values("x"),
                    [None, None, None],
                    "fault {fault}, {taken_nodes} nodes taken, dropped at {cancel_at} ms"
                );
                harness.sleep(60_000).await;
                harness.assert_idle();
            });
        }
    }
}

#[test]
fn lock_request_sends_nothing_until_it_is_polled() {
    Harness::new(3).test(async |harness| {
        drop(harness.redlock().lock("x", s(10)).into_future());
        harness.sleep(1_000).await;
        assert_eq!(harness.requests(), [0, 0, 0]);
    });
}

#[test]
fn dropping_a_lock_or_its_unlock_future_releases_the_lock() {
    Harness::new(3).test(async |harness| {
        drop(harness.redlock().lock("x", s(60)).await.unwrap());
        harness.sleep(1).await;
        harness.assert_free("x");

        let lock = harness.redlock().lock("x", s(60)).await.unwrap();
        drop(lock.unlock());
        harness.sleep(1).await;
        harness.assert_free("x");

        let lock = harness.redlock().lock("x", s(60)).await.unwrap();
        harness.nodes.iter().for_each(|node| node.delay_requests(ms(10)));
        let mut unlock = Box::pin(lock.unlock());
        assert!(poll_once(&mut unlock).await.is_pending());
        drop(unlock);
        harness.sleep(11).await;
        harness.assert_free("x");
        harness.assert_idle();
    });
}

#[test]
fn forget_method_leaves_the_lock_held_until_its_ttl_expires() {
    Harness::new(3).test(async |harness| {
        harness.redlock().lock("x", s(10)).await.unwrap().forget();
        harness.sleep(9_999).await;
        assert!(harness.redlock().try_lock("x", s(10)).await.is_err());
        harness.sleep(1).await;
        harness.redlock().try_lock("x", s(10)).await.unwrap().forget();
    });
}

#[test]
fn key_written_by_a_slow_node_after_unlock_is_removed() {
    Harness::new(3).test(async |harness| {
        // On node 2, the release arrives before the acquire. This can happen when the two requests use
        // different connections.
        let redlock = harness.redlock_over(|node| {
            let delay = if node.name().unwrap() == "node 2" { ms(200) } else { ms(0) };
            harness.with_request_delay(node, move |verb| if verb == "acquire" { delay } else { ms(2) })
        });
        let lock = redlock.lock("x", s(10)).await.unwrap();
        lock.unlock().await.unwrap();
        harness.sleep(100).await;
        assert_eq!(harness.requests(), [2, 2, 1]);
        harness.sleep(150).await;
        assert!(harness.nodes[2].get("x").is_some(), "the delayed acquire should have written the key");
        harness.sleep(1_000).await;
        harness.assert_free("x");
        // Besides the acquire and the release that overtook it, node 2 receives two more releases. The client
        // sends one without waiting for the reply to the acquire, and one after that reply.
        assert_eq!(harness.requests(), [2, 2, 4]);
        harness.assert_idle();
    });
}

#[test]
fn try_lock_succeeds_right_after_dropping_the_same_lock() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        harness.nodes.iter().for_each(|node| node.delay_replies(ms(1)));
        for round in 0..1_000 {
            let lock = redlock.lock("x", s(10)).await.unwrap();
            drop(if round % 2 == 0 { Ok(lock) } else { Err(lock.keep_alive()) });
            redlock.try_lock("x", s(10)).await.unwrap().unlock().await.unwrap();
        }
    });
}

#[test]
fn try_lock_succeeds_right_after_cancelling_a_call_for_the_same_lock() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        harness.nodes.iter().for_each(|node| node.delay_replies(ms(1)));
        for _ in 0..100 {
            let mut call = redlock.lock("x", s(10)).into_future();
            assert!(poll_once(&mut call).await.is_pending());
            drop(call);
            redlock.try_lock("x", s(10)).await.unwrap().unlock().await.unwrap();
        }
    });
}

#[test]
fn idle_method_waits_until_all_dropped_locks_are_released() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        redlock.idle().await;
        harness.nodes.iter().for_each(|node| node.delay_replies(ms(20)));
        let kept = redlock.lock("kept", s(10)).await.unwrap().keep_alive();
        for name in ["a", "b", "c"] {
            drop(redlock.lock(name, s(10)).await.unwrap());
        }
        let ((), took) = harness.timed(redlock.idle()).await;
        ["a", "b", "c"].iter().for_each(|name| harness.assert_free(name));
        assert!(took < ms(50) && kept.is_valid(), "{took:?}");
        drop(kept);
        redlock.idle().await;
        harness.assert_free("kept");
        harness.assert_idle();
    });
}

#[test]
fn idle_method_waits_only_one_node_timeout_for_an_unresponsive_node() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        let lock = redlock.lock("x", s(20)).await.unwrap();
        harness.nodes[0].stop();
        drop(lock);
        let ((), took) = harness.timed(redlock.idle()).await;
        assert_eq!(took, s(1));
    });
}

#[test]
fn keys_of_an_unpolled_call_are_removed_after_the_node_timeout() {
    for fenced in [false, true] {
        Harness::new(3).test(async |harness| {
            let (redlock, other) = (harness.redlock(), harness.redlock());
            harness.nodes.iter().for_each(|node| node.delay_replies(ms(1)));
            let call = redlock.lock("x", s(10));
            let mut call = if fenced { call.fenced() } else { call }.into_future();
            assert!(poll_once(&mut call).await.is_pending());
            let (lock, took) = harness.timed(other.lock("x", s(10)).retry_forever()).await;
            assert!(took < ms(600), "{took:?}");
            // When the stalled call is polled again below, it starts over and acquires the lock.
            harness.sleep(100).await;
            lock.unwrap().unlock().await.unwrap();
            let lock = call.await.unwrap();
            assert!(lock.is_valid() && harness.holding("x", lock.token().as_str()) == 3);
        });
    }
}

#[test]
fn try_lock_succeeds_after_going_unpolled_for_longer_than_its_ttl() {
    for unpolled_ms in [100, 700, 1_500] {
        Harness::new(3).test(async |harness| {
            harness.nodes.iter().for_each(|node| node.delay_requests(ms(1)));
            let mut call = harness.redlock().try_lock("x", s(1)).into_future();
            assert!(poll_once(&mut call).await.is_pending());
            harness.sleep(unpolled_ms).await;
            let lock = call.await;
            assert!(lock.is_ok(), "after {unpolled_ms} ms: {lock:?}");
        });
    }
}

#[test]
fn lock_call_that_goes_unpolled_only_briefly_succeeds_without_a_second_attempt() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        harness.nodes.iter().for_each(|node| node.delay_replies(ms(1)));
        let mut call = redlock.lock("x", s(10)).into_future();
        assert!(poll_once(&mut call).await.is_pending());
        harness.sleep(520).await;
        let lock = call.await.unwrap();
        harness.sleep(1_000).await;
        assert!(lock.is_valid() && harness.holding("x", lock.token().as_str()) == 3);
        assert_eq!((lock.attempts(), harness.requests()), (1, vec![1; 3]));
    });
}
