//! Tests that fencing tokens are unique and increasing, and how many round trips they take. Each node keeps a
//! counter per resource and returns the counter's next value when it grants a lock. If a quorum returns the
//! same value, that value is the fencing token. Otherwise the client *raises* the counters to the highest
//! value in a second round trip. Most tests preset the counters to choose between the two cases, and many
//! inject a fault between the round trips.

use std::{assert_matches, num::NonZeroU64, time::Duration};

use redlock_core::{Error, MemoryBackend, NodeOutcome, Redlock, Runtime};
use redlock_tests::harness::{Harness, ms, outcome_codes, s};

/// A counter value far ahead of any wall clock time in microseconds. Clients propose their wall clock time as
/// the next counter value, so tests start from this base to keep the proposals from having any effect.
pub(crate) const AHEAD: u64 = 1 << 52;

pub(crate) fn non_zero(number: u64) -> NonZeroU64 {
    NonZeroU64::new(number).unwrap()
}

/// Returns a lock manager that requests a fencing token for every lock.
pub(crate) fn fenced(harness: &Harness) -> Redlock {
    harness.builder().fenced().build().unwrap()
}

/// Returns a harness with one node per entry of `next`. Each node returns its entry as the counter value the
/// next time it grants "x".
pub(crate) fn with_next_counters(next: &[u64]) -> Harness {
    let harness = Harness::new(next.len());
    for (node, next) in harness.nodes.iter().zip(next) {
        node.set_counter("x", non_zero(next - 1));
    }
    harness
}

/// Returns the fencing counter of `resource` on each node.
pub(crate) fn counters(harness: &Harness, resource: &str) -> Vec<Option<u64>> {
    harness.nodes.iter().map(|node| node.counter(resource).map(NonZeroU64::get)).collect()
}

#[test]
fn first_fencing_token_is_the_wall_clock_and_takes_one_round_trip() {
    Harness::new(3).test(async |harness| {
        let clock = u64::try_from(harness.runtime.unix_time().as_micros()).unwrap();
        let lock = fenced(harness).lock("x", s(10)).await.unwrap();
        assert_eq!(lock.fence(), Some(non_zero(clock)));
        assert_eq!(lock.lease().fence(), lock.fence());
        assert!(lock.replies().iter().all(|reply| reply.fence == lock.fence()), "{:?}", lock.replies());
        assert_eq!(harness.requests(), [1, 1, 1]);
        let guard = lock.keep_alive();
        assert_eq!(guard.fence(), Some(non_zero(clock)));
        guard.unlock().await.unwrap();
        harness.assert_free("x");
        assert_eq!(counters(harness, "x"), [Some(clock); 3], "counters outlive the keys");

        let next = fenced(harness).lock("x", s(10)).await.unwrap();
        assert_eq!(
            next.fence(),
            Some(non_zero(clock + 1)),
            "the fencing token must increase even within one microsecond"
        );
    });
}

#[test]
fn locks_have_a_fencing_token_only_on_request() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        let first = redlock.lock("x", s(10)).fenced().await.unwrap();
        let fence = first.fence().unwrap();
        assert!(redlock.try_lock("x", s(10)).await.is_err(), "a fenced lock must exclude unfenced locks");
        first.unlock().await.unwrap();
        let without = redlock.lock("x", s(10)).await.unwrap();
        assert_eq!((without.fence(), without.lease().fence()), (None, None));
        assert!(without.replies().iter().all(|reply| reply.fence.is_none()));
        assert!(redlock.try_lock("x", s(10)).fenced().await.is_err());
        without.unlock().await.unwrap();
        assert_eq!(counters(harness, "x"), [Some(fence.get()); 3]);
        assert!(redlock.lock("x", s(10)).fenced().await.unwrap().fence().unwrap() > fence);
    });
}

#[test]
fn closure_passed_to_the_using_method_sees_the_fencing_token() {
    Harness::new(3).test(async |harness| {
        let used = harness.redlock().using("x", s(10), |lease| async move { lease.fence() }).fenced();
        assert_eq!(used.await.unwrap(), harness.nodes[0].counter("x"));
    });
}

#[test]
fn differing_counters_are_raised_to_the_highest_in_a_second_round_trip() {
    with_next_counters(&[AHEAD + 10, AHEAD + 20, AHEAD + 15]).test(async |harness| {
        let lock = fenced(harness).lock("x", s(10)).await.unwrap();
        assert_eq!(lock.fence(), Some(non_zero(AHEAD + 20)));
        assert_eq!(lock.attempts(), 1);
        assert!(lock.replies().iter().all(|reply| reply.fence == lock.fence()), "{:?}", lock.replies());
        assert_eq!(harness.requests(), [2, 2, 2]);
        assert_eq!(counters(harness, "x"), [Some(AHEAD + 20); 3]);
        drop(lock);
        harness.sleep(1).await;
        let next = fenced(harness).lock("x", s(10)).await.unwrap();
        assert_eq!(next.fence(), Some(non_zero(AHEAD + 21)));
        assert_eq!(harness.requests(), [4, 4, 4], "the next lock must need no second round trip");
    });
}

#[test]
fn majority_of_equal_counters_needs_no_second_round_trip() {
    with_next_counters(&[AHEAD + 10, AHEAD + 30, AHEAD + 10]).test(async |harness| {
        let lock = fenced(harness).lock("x", s(10)).await.unwrap();
        assert_eq!((lock.fence(), harness.requests()), (Some(non_zero(AHEAD + 10)), vec![1, 1, 1]));
        let fences = [10, 30, 10].map(|next| Some(non_zero(AHEAD + next)));
        assert!(lock.replies().iter().map(|reply| reply.fence).eq(fences), "{:?}", lock.replies());
    });
}

#[test]
fn fenced_lock_does_not_wait_for_nodes_beyond_the_quorum() {
    for (next, trips) in [([10, 10, 10], 1), ([10, 20, 10], 2)] {
        with_next_counters(&next.map(|next| AHEAD + next)).test(async |harness| {
            harness.nodes[..2].iter().for_each(|node| node.delay_requests(ms(1)));
            harness.nodes[2].stop();
            let lock = fenced(harness).lock("x", s(10)).await.unwrap();
            assert_eq!(lock.took(), ms(trips), "{next:?}");
            assert_matches!(lock.replies()[2].outcome, NodeOutcome::Pending, "{next:?}");
        });
    }
}

#[test]
fn higher_counter_found_while_synchronizing_counters_becomes_the_fencing_token() {
    with_next_counters(&[AHEAD + 10, AHEAD + 20, AHEAD + 30]).test(async |harness| {
        let redlock = with_a_slow_node(harness);
        // Node 1 loses the key before the raise arrives. The quorum now needs the slow node 2, whose counter
        // is higher than the value that the client is raising the counters to.
        let removing = async {
            sleep_until_raise_is_in_flight(harness).await;
            harness.nodes[1].remove("x");
        };
        let (lock, ()) = tokio::join!(redlock.lock("x", s(10)), removing);
        let lock = lock.unwrap();
        assert_eq!(lock.fence(), Some(non_zero(AHEAD + 30)));
        assert_eq!(lock.attempts(), 1);
        assert_eq!(harness.requests(), [3, 3, 3]);
        assert_eq!(counters(harness, "x"), [AHEAD + 30, AHEAD + 20, AHEAD + 30].map(Some));
    });
}

#[test]
fn slow_node_completes_the_quorum_when_another_fails_before_counters_are_synchronized() {
    with_next_counters(&[AHEAD + 10, AHEAD + 20, AHEAD + 15]).test(async |harness| {
        let redlock = with_a_slow_node(harness);
        let failing = async {
            sleep_until_raise_is_in_flight(harness).await;
            harness.nodes[1].shut_down();
        };
        let (lock, ()) = tokio::join!(redlock.lock("x", s(10)), failing);
        let lock = lock.unwrap();
        assert_eq!((lock.fence(), lock.attempts()), (Some(non_zero(AHEAD + 20)), 1));
        assert_eq!(counters(harness, "x"), [Some(AHEAD + 20); 3]);
        assert_matches!(lock.replies()[1].outcome, NodeOutcome::Failed(_), "{:?}", lock.replies());
        assert_eq!(lock.replies()[1].fence, None);
    });
}

/// A restarted node may have loaded outdated counters, even if it still has the lock's key. Without the
/// restart guard, the node's vote counts anyway.
#[test]
fn server_that_restarts_before_counters_are_synchronized_loses_its_vote_when_max_ttl_is_configured() {
    let outcome = |guarded: bool| {
        let harness = with_next_counters(&[AHEAD + 10, AHEAD + 20, AHEAD + 15]);
        harness.nodes[0].delay_requests(ms(1));
        harness.nodes[1].delay_requests(ms(3));
        harness.nodes[2].shut_down();
        harness.run(async {
            let builder = harness.builder().fenced();
            let builder = if guarded { builder.max_ttl(s(30)) } else { builder };
            let redlock = builder.build().unwrap();
            // After 2 ms, node 0 has granted the lock, but node 1 has not received the request yet.
            let restarting = async {
                harness.runtime.sleep(ms(2)).await;
                harness.nodes[0].shut_down();
                harness.nodes[0].start();
            };
            let (lock, ()) = tokio::join!(redlock.lock("x", s(10)).retry_count(0), restarting);
            let releases = u64::from(guarded);
            assert_eq!(
                harness.requests()[..2],
                [2 + releases; 2],
                "nodes 0 and 1 must both receive the raise"
            );
            lock.map(|lock| lock.fence())
        })
    };
    assert_eq!(outcome(false).unwrap(), Some(non_zero(AHEAD + 20)));
    let error = outcome(true).unwrap_err();
    assert_matches!(error, Error::NoQuorum(_));
    assert_eq!(outcome_codes(&error), "xgx", "{error}");
    assert!(error.to_string().contains("may have lost earlier locks"), "{error}");
}

/// Makes one attempt to lock "x", injects faults just before the raise arrives, and returns the fencing
/// token. Another client takes the key on the `taken` nodes, and the `down` nodes shut down. The caller must
/// give nodes 0 and 1 different counters, so that a raise is necessary.
async fn lock_with_faults_before_raise(
    harness: &Harness,
    taken: &[usize],
    down: &[usize],
) -> Result<Option<NonZeroU64>, Error> {
    let redlock = with_a_slow_node(harness);
    let injecting_faults = async {
        sleep_until_raise_is_in_flight(harness).await;
        taken.iter().for_each(|node| harness.nodes[*node].set("x", "other", s(60)));
        down.iter().for_each(|node| harness.nodes[*node].shut_down());
    };
    let (lock, ()) = tokio::join!(redlock.lock("x", s(10)).retry_count(0), injecting_faults);
    // This drops the lock, which releases it in the background.
    lock.map(|lock| lock.fence())
}

#[test]
fn call_that_fails_to_synchronize_counters_reports_why_and_removes_its_keys() {
    for (taken, down, replies, contended) in [
        (&[0, 1][..], &[][..], "rr.", true),
        (&[0], &[1], "rxg", true),
        (&[], &[0, 1], "xxg", false),
        (&[0, 1, 2], &[], "rr.", true),
    ] {
        with_next_counters(&[AHEAD + 10, AHEAD + 20, AHEAD + 15]).test(async |harness| {
            let error = lock_with_faults_before_raise(harness, taken, down).await.unwrap_err();
            assert_eq!(outcome_codes(&error), replies, "{error}");
            assert_eq!(matches!(error, Error::Contended(_)), contended, "{error}");
            assert_eq!(matches!(error, Error::NoQuorum(_)), !contended, "{error}");
            harness.nodes.iter().for_each(MemoryBackend::start);
            harness.sleep(5_000).await;
            for (node, value) in harness.values("x").into_iter().enumerate() {
                assert_eq!(value.as_deref(), taken.contains(&node).then_some("other"), "node {node}");
            }
        });
    }
}

#[test]
fn failure_to_synchronize_counters_is_followed_by_a_new_attempt() {
    with_next_counters(&[AHEAD + 10, AHEAD + 20, AHEAD + 15]).test(async |harness| {
        let redlock = with_a_slow_node(harness);
        let removing = async {
            sleep_until_raise_is_in_flight(harness).await;
            harness.nodes[0].remove("x");
            harness.nodes[1].remove("x");
        };
        let (lock, ()) = tokio::join!(redlock.lock("x", s(10)), removing);
        let lock = lock.unwrap();
        assert_eq!(lock.attempts(), 2);
        assert!(lock.fence() > Some(non_zero(AHEAD + 20)));
        // The call returned before the slow node granted the lock, so wait for that grant.
        harness.runtime.sleep(ms(10)).await;
        assert_eq!(harness.values("x"), vec![Some(lock.token().as_str().to_owned()); 3]);
    });
}

#[test]
fn synchronizing_counters_must_finish_within_the_lock_validity() {
    // The validity is 295 ms, and each of the two round trips takes `delay`. The raise is therefore confirmed
    // 1 ms before the validity ends, 1 ms after it ends, or much later.
    for (delay, succeeds) in [(147, true), (148, false), (200, false)] {
        with_next_counters(&[AHEAD + 10, AHEAD + 20, AHEAD + 15]).test(async |harness| {
            harness.nodes.iter().for_each(|node| node.delay_replies(ms(delay)));
            let redlock = harness.builder().fenced().node_timeout(s(5)).build().unwrap();
            let (lock, took) = harness.timed(redlock.lock("x", ms(300)).retry_count(0)).await;
            // A failed call may take one more round trip to remove its keys.
            assert!(took <= ms(295 + delay), "{took:?}");
            match lock {
                Ok(lock) => assert_eq!((succeeds, lock.remaining()), (true, ms(295 - 2 * delay))),
                Err(error) => assert!(!succeeds && matches!(error, Error::NoQuorum(_)), "{error}"),
            }
            harness.sleep(1_000).await;
            harness.assert_free("x");
        });
    }
}

#[test]
fn synchronizing_counters_stops_at_the_acquire_timeout() {
    with_next_counters(&[AHEAD + 10, AHEAD + 20, AHEAD + 15]).test(async |harness| {
        harness.nodes.iter().for_each(|node| node.delay_replies(ms(60)));
        let request = harness.redlock().lock("x", s(10)).fenced().retry_count(0).acquire_timeout(ms(100));
        let (lock, took) = harness.timed(request).await;
        assert_matches!(lock, Err(Error::NoQuorum(_)));
        assert_eq!(took, ms(100));
        harness.sleep(1_000).await;
        harness.assert_free("x");
    });
}

#[test]
fn call_cancelled_while_synchronizing_counters_does_not_leave_keys_behind() {
    with_next_counters(&[AHEAD + 10, AHEAD + 20, AHEAD + 15]).test(async |harness| {
        harness.nodes.iter().for_each(|node| node.delay_requests(ms(10)));
        for after in [11, 15, 19] {
            let redlock = fenced(harness);
            assert!(harness.cancel_after(ms(after), redlock.lock("x", s(60))).await.is_none());
            assert!(harness.nodes[0].get("x").is_some(), "{after}");
            harness.sleep(100).await;
            harness.assert_free("x");
            for (node, ahead) in harness.nodes.iter().zip([10, 20, 15]) {
                node.set_counter("x", non_zero(AHEAD + after * 100 + ahead));
            }
        }
        harness.assert_idle();
    });
}

#[test]
fn larger_fence_quorum_keeps_tokens_increasing_after_counter_loss() {
    Harness::new(5).test(async |harness| {
        // The second client's wall clock is a day behind. The time that it proposes is therefore too low to
        // keep the fencing tokens in order, and only the surviving counters can do so.
        let redlock = |behind: i64| {
            let process = harness.sim.process(0);
            process.skew_wall_clock(-behind);
            let builder = Redlock::builder(process).nodes(harness.nodes.clone());
            builder.entropy(harness.sim.entropy()).fenced().fence_quorum(4).build().unwrap()
        };
        harness.nodes[4].shut_down();
        let first = redlock(0).lock("x", s(10)).await.unwrap();
        let fence = first.fence().unwrap();
        first.unlock().await.unwrap();
        harness.nodes[4].start();
        harness.nodes[0].clear();
        harness.nodes[1].clear();
        let second = redlock(86_400_000).lock("x", s(10)).await.unwrap();
        assert!(second.fence().unwrap() > fence);
        drop(second);
        harness.sleep(1).await;

        harness.nodes[0].shut_down();
        harness.nodes[1].shut_down();
        let error = redlock(0).lock("x", s(10)).retry_count(0).await.unwrap_err();
        assert_matches!(error, Error::NoQuorum(_), "three of five are too few");
        assert_eq!(outcome_codes(&error), "xxggg");
        let mut lock = harness.redlock().lock("x", s(10)).await.unwrap();
        lock.extend(s(20)).await.unwrap();
    });
}

#[test]
fn fencing_tokens_increase_despite_wall_clock_skew() {
    for seed in 0..20 {
        Harness::seeded(seed, 3).test(async |harness| {
            let skews = [0, 3_600_000, -3_600_000, 50, -1_700_000_000_000, 900, i64::from(i32::MAX) * 1_000];
            let clients = skews.map(|skew| {
                let process = harness.sim.process(0);
                process.skew_wall_clock(skew);
                let builder = Redlock::builder(process).nodes(harness.nodes.clone());
                builder.entropy(harness.sim.entropy()).fenced().build().unwrap()
            });
            let mut last = None;
            for turn in 0..60 {
                let client = &clients[(turn * turn + turn) % clients.len()];
                let lost = &harness.nodes[turn % 3];
                if turn % 4 == 0 {
                    lost.shut_down();
                }
                let lock = client.lock("x", s(10)).await.unwrap();
                assert!(lock.fence() > last, "seed {seed}, turn {turn}");
                last = lock.fence();
                lock.unlock().await.unwrap();
                lost.start();
                harness.sleep(turn as u64).await;
            }
            let limit = harness.runtime.unix_time() + s(2);
            assert!(
                u128::from(last.unwrap().get()) < limit.as_micros(),
                "a client whose clock is ahead must not push fencing tokens far into the future"
            );
        });
    }
}

#[test]
fn fencing_tokens_increase_across_overlapping_resource_sets() {
    Harness::new(3).test(async |harness| {
        harness.nodes.iter().for_each(|node| node.set_counter("x", non_zero(AHEAD)));
        let redlock = fenced(harness);
        let both = redlock.lock(["x", "y"], s(10)).await.unwrap();
        assert_eq!(both.fence(), Some(non_zero(AHEAD + 1)));
        assert_eq!(
            counters(harness, "y"),
            [Some(AHEAD + 1); 3],
            "every resource's counter must equal the fencing token"
        );
        both.unlock().await.unwrap();
        let one = redlock.lock("y", s(10)).await.unwrap();
        assert_eq!(one.fence(), Some(non_zero(AHEAD + 2)));
        one.unlock().await.unwrap();
        let both = redlock.lock(["y", "x"], s(10)).await.unwrap();
        assert_eq!(both.fence(), Some(non_zero(AHEAD + 3)));
    });
}

/// The next fencing token is still higher, because the wall clock has passed the expired counter's value by
/// then. With `fence_counters_forever`, counters never expire.
#[test]
fn fencing_counters_expire_after_a_day_without_use() {
    Harness::new(3).test(async |harness| {
        let day = Duration::from_hours(24);
        let lock = fenced(harness).lock("x", s(10)).await.unwrap();
        let fence = lock.fence();
        lock.unlock().await.unwrap();
        harness.runtime.sleep(day - ms(1)).await;
        assert_eq!(harness.nodes[0].counter("x"), fence);
        let mut lock = fenced(harness).lock("x", 2 * day).await.unwrap();
        harness.runtime.sleep(day - ms(1)).await;
        lock.extend(2 * day).await.unwrap();
        harness.runtime.sleep(day - ms(1)).await;
        assert_eq!(
            harness.nodes[0].counter("x"),
            lock.fence(),
            "an extension must renew the counter's expiry"
        );
        let last = lock.fence();
        lock.unlock().await.unwrap();
        harness.sleep(2).await;
        assert_eq!(harness.nodes[0].counter("x"), None);
        assert!(fenced(harness).lock("x", s(10)).await.unwrap().fence() > last);

        let forever = harness.builder().fenced().fence_counters_forever().build().unwrap();
        let kept = forever.lock("y", s(10)).await.unwrap().fence();
        harness.runtime.sleep(1_000 * day).await;
        assert_eq!(harness.nodes[0].counter("y"), kept);
    });
}

/// Returns a fenced lock manager, and delays requests by 1 ms on nodes 0 and 1 and by 5 ms on node 2. The
/// client therefore decides whether to raise the counters after 1 ms, from the first two grants alone.
fn with_a_slow_node(harness: &Harness) -> Redlock {
    for (node, delay) in harness.nodes.iter().zip([1, 1, 5]) {
        node.delay_requests(ms(delay));
    }
    fenced(harness)
}

/// Sleeps until the client has sent the raise, but no node has received it yet. The timing assumes that the
/// call starts now and that requests take 1 ms to reach a quorum.
pub(crate) async fn sleep_until_raise_is_in_flight(harness: &Harness) {
    harness.runtime.sleep(Duration::from_micros(1_500)).await;
}

/// Another program keeps increasing the counters, so that every raise finds them higher than it expects.
#[test]
fn attempt_stops_raising_counters_that_keep_growing() {
    with_next_counters(&[AHEAD + 1, AHEAD + 2, AHEAD + 3]).test(async |harness| {
        let (nodes, runtime) = (harness.nodes.clone(), harness.runtime.clone());
        nodes.iter().for_each(|node| node.delay_replies(ms(10)));
        harness.runtime.spawn(Box::pin(async move {
            for step in 1..u64::MAX {
                runtime.sleep(ms(3)).await;
                nodes.iter().for_each(|node| node.set_counter("x", non_zero(AHEAD + 10 * step)));
            }
        }));
        let (result, took) = harness.timed(fenced(harness).try_lock("x", s(10))).await;
        assert!(matches!(result, Err(Error::NoQuorum(_))) && took <= ms(50), "{result:?} after {took:?}");
        harness.assert_free("x");
    });
}
