//! Tests that a lock manager recognizes the keys of its timed-out attempts after an outage, across calls and
//! in its wait queue. `own_keys.rs` tests how a single call treats such keys.

use std::{assert_matches, time::Duration};

use futures_util::future::join_all;
use redlock_core::{BackendErrorKind, Error, MemoryBackend, Redlock};
use redlock_tests::harness::{Harness, ms, outcome_codes, s};
use rstest::rstest;

use super::own_keys::with_faulty_nodes;

#[derive(Clone, Copy, Debug)]
enum Calls {
    OneWaiting,
    Queued,
    SingleAttempts,
}

impl Calls {
    /// Tries to lock "x" for about `time`, and returns the errors of all calls.
    async fn errors(self, harness: &Harness, redlock: &Redlock, time: Duration) -> Vec<Error> {
        let request = || redlock.lock("x", s(60));
        let wait = async |extra| request().acquire_timeout(time + ms(extra)).await.unwrap_err();
        match self {
            Self::OneWaiting => vec![wait(0).await],
            Self::Queued => join_all([0, 0, 7, 40].map(wait)).await,
            Self::SingleAttempts => {
                let (end, mut errors) = (harness.now() + time, Vec::new());
                while harness.now() < end {
                    errors.push(request().retry_count(0).await.unwrap_err());
                    harness.sleep(100).await;
                }
                errors
            }
        }
    }

    /// Makes the calls while the first `working` nodes execute an attempt, lose its reply, and are then
    /// unreachable for `outage` milliseconds. No release arrives, and the other nodes are always down.
    async fn errors_around_outage(self, harness: &Harness, working: usize, outage: u64) -> Vec<Error> {
        let redlock = with_faulty_nodes(harness, &Vec::from_iter(0..working), 60_000).await;
        let (working, down) = harness.nodes.split_at(working);
        down.iter().for_each(MemoryBackend::shut_down);
        working.iter().for_each(|node| node.delay_replies(ms(2)));
        let faults = async {
            harness.sleep(1).await;
            working.iter().for_each(MemoryBackend::shut_down);
            harness.sleep(outage).await;
            working.iter().for_each(MemoryBackend::start);
        };
        tokio::join!(biased; self.errors(harness, &redlock, ms(outage) + s(5)), faults).0
    }
}

#[rstest]
fn free_name_is_not_reported_as_held(
    #[values(Calls::OneWaiting, Calls::Queued, Calls::SingleAttempts)] calls: Calls,
    #[values((1, 1), (3, 3), (3, 2))] (nodes, working): (usize, usize),
) {
    for outage in [50, 2_000, 12_000] {
        let harness = Harness::seeded(outage, nodes);
        let errors = harness.run(calls.errors_around_outage(&harness, working, outage));
        assert!(errors.iter().any(|error| outcome_codes(error).contains('r')), "no key was left");
        for error in errors {
            assert_matches!(error, Error::NoQuorum(_), "after {outage} ms");
        }
    }
}

#[rstest]
fn real_holder_is_reported_after_an_outage(
    #[values(Calls::OneWaiting, Calls::Queued, Calls::SingleAttempts)] calls: Calls,
    #[values((1, 1), (3, 3), (3, 2))] (nodes, working): (usize, usize),
) {
    for outage in [50, 2_000, 12_000] {
        let harness = Harness::seeded(outage, nodes);
        harness.nodes.iter().for_each(|node| node.set("x", "holder", s(100)));
        let errors = harness.run(calls.errors_around_outage(&harness, working, outage));
        // Single attempts rightly fail with `NoQuorum` during the outage, so check only the last calls.
        for error in errors.iter().rev().take(4) {
            assert_matches!(error, Error::Contended(_), "after {outage} ms");
        }
    }
}

/// Node 1 has the key of an earlier call. The holder's keys are on node 2, and on node 0, which is down.
#[rstest]
fn real_holder_is_reported_beside_a_leftover_key(
    #[values(Calls::OneWaiting, Calls::Queued, Calls::SingleAttempts)] calls: Calls,
) {
    Harness::new(3).test(async |harness| {
        let redlock = with_faulty_nodes(harness, &[1], 60_000).await;
        harness.nodes[2].set("x", "holder", s(60));
        harness.nodes[0].shut_down();
        assert_matches!(redlock.try_lock("x", s(60)).await, Err(Error::NoQuorum(_)));
        for error in calls.errors(harness, &redlock, s(5)).await {
            assert!(matches!(error, Error::Contended(_)) && outcome_codes(&error) == "xrr", "{error}");
        }
    });
}

/// The other calls make more attempts than the lock manager can remember. Each attempt either fails without
/// writing a key, or is granted by one node and loses to a holder.
#[rstest]
fn attempts_that_leave_no_key_do_not_displace_a_leftover_token(#[values(false, true)] is_held: bool) {
    Harness::new(3).test(async |harness| {
        let redlock = with_faulty_nodes(harness, &[0, 1], 600_000).await;
        redlock.try_lock("x", s(600)).await.unwrap_err();
        for node in &harness.nodes[..2] {
            node.set("y", "holder", s(600));
        }
        if !is_held {
            harness.nodes.iter().for_each(|node| node.fail_next(usize::MAX, BackendErrorKind::Transient));
        }
        for _ in 0..4_100 {
            redlock.try_lock("y", s(1)).await.unwrap_err();
        }
        harness.nodes.iter().for_each(|node| node.fail_next(0, BackendErrorKind::Transient));
        let error = redlock.try_lock("x", s(600)).await.unwrap_err();
        assert!(matches!(error, Error::NoQuorum(_)) && outcome_codes(&error).starts_with("rr"), "{error}");
    });
}
