//! Tests split votes, in which competing clients each get some of the nodes but no client gets a quorum.
//!
//! When clients in several regions try the same lock at the same instant, exactly one of them must acquire
//! it. The remaining tests check that a call can tell a split vote from a lock that is really held.

use std::{assert_matches, time::Duration};

use futures_util::future::join_all;
use rand::{RngExt as _, SeedableRng as _, rngs::ChaCha8Rng};
use redlock_core::{Error, Redlock, Runtime as _};
use redlock_tests::{
    harness::{Harness, attempts, ms, s},
    stress::simulation::{Outage, Regions},
};

/// Runs 200 simultaneous starts, and checks that each has exactly one winner. `round_trips` lists each
/// client's round-trip time to each server, in milliseconds.
fn assert_one_winner(round_trips: &[&[u64]], outage: Option<Outage>) {
    let round_trips = round_trips.iter().map(|client| client.iter().copied().map(ms).collect()).collect();
    let regions = Regions { round_trips, outage, start_within: ms(1) };
    for seed in 0..200 {
        assert_eq!(regions.start_together(seed), Ok(()), "seed {seed}: {regions:?}");
    }
}

#[test]
fn simultaneous_try_locks_from_three_regions_have_one_winner() {
    assert_one_winner(&[&[2, 40, 150], &[40, 2, 150], &[150, 150, 2]], None);
    assert_one_winner(&[&[2, 40, 150], &[150, 2, 40], &[40, 150, 2]], None);
}

#[test]
fn simultaneous_try_locks_have_one_winner_while_a_server_is_down() {
    for outage in [Outage::RefusesConnections, Outage::Hangs] {
        assert_one_winner(&[&[2, 40, 150], &[40, 2, 150]], Some(outage));
    }
}

#[test]
fn simultaneous_try_locks_have_one_winner_with_random_latencies() {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    for seed in 0..500 {
        let regions = Regions::random(rng.random());
        assert_eq!(regions.start_together(seed), Ok(()), "seed {seed}: {regions:?}");
    }
}

#[test]
fn try_lock_fails_with_no_quorum_when_competing_clients_keep_splitting_the_vote() {
    Harness::new(3).test(async |harness| {
        harness.nodes.iter().for_each(|node| node.delay_replies(ms(1)));
        // Simulates two other clients that always occupy one node each. Their lock tokens keep changing, so
        // they look like competing attempts and not like a holder.
        let other_clients = async {
            for attempt in 0..5_000 {
                harness.nodes[0].set("x", format!("a{attempt:07}"), s(1));
                harness.nodes[1].set("x", format!("b{attempt:07}"), s(1));
                harness.sleep(1).await;
            }
        };
        let redlock = harness.redlock();
        let calls = [redlock.try_lock("x", s(10)), redlock.try_lock("x", s(10)).max_attempts(1)];
        let ((), results) = tokio::join!(biased; other_clients, join_all(calls.map(IntoFuture::into_future)));
        for error in results.into_iter().map(Result::unwrap_err) {
            assert_matches!(error, Error::NoQuorum(_));
            assert!(error.to_string().contains("split the vote") && attempts(&error) <= 21, "{error}");
        }
    });
}

#[test]
fn try_lock_fails_in_one_round_trip_when_another_client_holds_most_nodes() {
    Harness::new(3).test(async |harness| {
        let _held = harness.redlock().lock("x", s(10)).await.unwrap();
        harness.nodes.iter().for_each(|node| node.delay_replies(ms(40)));
        let (result, took) = harness.timed(harness.redlock().try_lock("x", s(10))).await;
        assert_matches!(result, Err(Error::Contended(_)));
        assert_eq!(took, Duration::from_millis(40));
    });
}

#[test]
fn try_lock_fails_quickly_when_one_node_is_down_and_another_has_the_key() {
    Harness::new(3).test(async |harness| {
        harness.nodes[0].shut_down();
        harness.nodes[1].set("x", "holder", s(600));
        let redlock = harness.builder().node_timeout(s(60)).build().unwrap();
        let (result, took) = harness.timed(redlock.try_lock("x", s(600))).await;
        assert!(matches!(result, Err(Error::Contended(_))) && took < s(4), "{result:?} after {took:?}");
    });
}

/// Each of two lock managers is nearer to a different one of the two live servers.
#[test]
fn semaphore_makes_progress_while_a_server_is_down() {
    for seed in 0..40 {
        Harness::seeded(seed, 3).test(async |harness| {
            harness.nodes[0].shut_down();
            let semaphores = [[1, 1, 2], [1, 2, 1]].map(|distances| {
                let links = harness.nodes.iter().zip(distances).map(|(node, distance)| {
                    let link = node.connect();
                    link.delay_requests(ms(distance));
                    link.delay_replies(ms(distance));
                    link
                });
                let builder = Redlock::builder(harness.runtime.clone()).entropy(harness.sim.entropy());
                builder.nodes(links).build().unwrap().semaphore("a", 2)
            });
            let calls = semaphores.iter().cycle().take(16).map(|semaphore| {
                let runtime = harness.runtime.clone();
                semaphore.lock(s(30)).retry_forever().using(move |_| runtime.sleep(ms(300))).into_future()
            });
            let results = harness.cancel_after(s(5), join_all(calls)).await;
            assert!(results.is_some_and(|results| results.iter().all(Result::is_ok)), "seed {seed}");
        });
    }
}
