//! Tests what happens to a fencing token while the lock is held: extensions and transfers keep the token, and
//! restore the counters on nodes that have lost them. Further tests check which nodes count towards a fencing
//! token, and that invalid requests fail before anything is sent. The tests of acquiring a fencing token, and
//! the shared helpers, are in `fencing.rs`.

use std::{assert_matches, num::NonZeroU64};

use redlock_core::{ConfigError, Error, InvalidRequest, LockParts, Redlock, UnlockOutcome};
use redlock_tests::harness::{Harness, MinimalBackend, ms, outcome_codes, s};

use crate::in_memory::fencing::{
    AHEAD, counters, fenced, non_zero, sleep_until_raise_is_in_flight, with_next_counters,
};

#[test]
fn extension_recreates_lost_fencing_counters_without_changing_the_fencing_token() {
    Harness::new(3).test(async |harness| {
        let mut lock = fenced(harness).lock("x", s(10)).await.unwrap();
        let fence = lock.fence();
        harness.nodes[0].remove_counter("x");
        lock.extend(s(10)).await.unwrap();
        assert_eq!(lock.fence(), fence);
        assert_eq!(harness.nodes[0].counter("x"), fence);
        assert_eq!(harness.requests(), [2, 2, 2]);
        let guard = lock.keep_alive();
        harness.nodes[1].remove_counter("x");
        harness.sleep(60_000).await;
        assert!(guard.is_valid());
        assert_eq!(guard.fence(), fence);
        assert_eq!(harness.nodes[1].counter("x"), fence);
        assert_eq!(guard.unlock().await.unwrap(), UnlockOutcome::Released);
    });
}

#[test]
fn extension_recreates_keys_and_fencing_counters_on_a_node_that_lost_its_data() {
    Harness::new(3).test(async |harness| {
        let mut lock = fenced(harness).lock(["x", "y"], s(10)).await.unwrap();
        harness.nodes[0].clear();
        lock.extend(s(10)).await.unwrap();
        harness.sleep(1).await;
        for name in ["x", "y"] {
            assert_eq!(harness.nodes[0].get(name).as_deref(), Some(lock.token().as_str()));
            assert_eq!(harness.nodes[0].counter(name), lock.fence());
        }
    });
}

/// Only the lock's keys decide whether an extension succeeds.
#[test]
fn extension_succeeds_even_if_counters_exceed_the_fencing_token() {
    Harness::new(3).test(async |harness| {
        let mut lock = fenced(harness).lock("x", s(10)).await.unwrap();
        let fence = lock.fence();
        harness.nodes[0].set_counter("x", non_zero(AHEAD));
        harness.nodes[1].set_counter("x", non_zero(AHEAD));
        lock.extend(s(20)).await.unwrap();
        assert_eq!(lock.fence(), fence);
        let fence = fence.map(NonZeroU64::get);
        assert_eq!(counters(harness, "x"), [Some(AHEAD), Some(AHEAD), fence]);
        assert!(harness.nodes.iter().all(|node| node.ttl("x").unwrap() > s(19)));
        harness.nodes.iter().for_each(|node| node.remove("x"));
        assert_matches!(lock.extend(s(10)).await, Err(Error::Lost(_)));
    });
}

#[test]
fn transfer_keeps_the_fencing_token() {
    Harness::new(3).test(async |harness| {
        let lock = fenced(harness).lock("x", s(10)).await.unwrap();
        let fence = lock.fence();
        let parts = lock.into_parts();
        assert_eq!(parts.fence, fence);
        let text = serde_json::to_string(&parts).unwrap();
        let parts: LockParts = serde_json::from_str(&text).unwrap();
        harness.nodes[2].clear();
        // The receiving lock manager does not enable fencing, but must still keep the fencing token.
        let mut lock = harness.redlock().from_parts(&parts).await.unwrap();
        assert_eq!(lock.fence(), fence);
        assert_ne!(lock.token(), &parts.token);
        harness.sleep(1).await;
        assert_eq!(harness.nodes[2].counter("x"), fence, "the transfer must restore the counter too");
        harness.nodes[0].remove_counter("x");
        lock.extend(s(10)).await.unwrap();
        assert_eq!(harness.nodes[0].counter("x"), fence);
        lock.unlock().await.unwrap();
        assert!(fenced(harness).lock("x", s(10)).await.unwrap().fence() > fence);
    });
}

/// The test also checks that serialized parts without a `fence` field can still be parsed.
#[test]
fn transferred_lock_is_rejected_if_its_fencing_token_is_too_large_or_unsupported() {
    Harness::new(3).test(async |harness| {
        let mut parts = harness.redlock().lock("x", s(10)).await.unwrap().into_parts();
        assert_eq!(parts.fence, None);
        let mut json = serde_json::to_value(&parts).unwrap();
        json.as_object_mut().unwrap().remove("fence");
        assert_eq!(
            serde_json::from_value::<LockParts>(json).unwrap(),
            parts,
            "parts from an older version have no `fence` field"
        );
        let requests = harness.requests();
        for (fence, max) in [(1 << 53, (1 << 53) - 1), (u64::MAX, (1 << 53) - 1)] {
            parts.fence = Some(non_zero(fence));
            let error = harness.redlock().from_parts(&parts).await.unwrap_err();
            let expected = InvalidRequest::FenceTooHigh { fence: non_zero(fence), max };
            assert_matches!(&error, Error::InvalidRequest(invalid) if *invalid == expected);
        }
        parts.fence = Some(non_zero(1));
        let error = harness.redlock_over(MinimalBackend).from_parts(&parts).await.unwrap_err();
        assert_matches!(error, Error::InvalidRequest(InvalidRequest::FencingUnsupported { .. }));
        assert_eq!(harness.requests(), requests, "invalid parts must cause no request");
        assert!(harness.redlock().from_parts(&parts).await.is_ok(), "the parts must still be usable");
    });
}

#[test]
fn fencing_on_an_unsupported_backend_fails_before_any_request() {
    Harness::new(3).test(async |harness| {
        let builder = || Redlock::builder(harness.runtime.clone()).node(harness.nodes[0].clone());
        let builder =
            || builder().node(MinimalBackend(harness.nodes[1].clone())).node(harness.nodes[2].clone());
        let error = builder().fenced().build().unwrap_err();
        assert_matches!(&error, ConfigError::FencingUnsupported { node } if node == "node 1");
        let redlock = builder().build().unwrap();
        let error = redlock.lock("x", s(10)).fenced().await.unwrap_err();
        let expected = InvalidRequest::FencingUnsupported { node: "node 1".to_owned() };
        assert_matches!(&error, Error::InvalidRequest(invalid) if *invalid == expected);
        assert_eq!(harness.requests(), [0, 0, 0]);
        redlock.lock("x", s(10)).await.unwrap().unlock().await.unwrap();
    });
}

#[test]
fn fenced_lock_waits_for_more_than_a_majority_if_configured_to() {
    Harness::new(5).test(async |harness| {
        harness.nodes[3].delay_requests(ms(5));
        harness.nodes[4].shut_down();
        let redlock = harness.builder().fenced().fence_quorum(4).build().unwrap();
        let (lock, took) = harness.timed(redlock.lock("x", s(10)).retry_count(0)).await;
        assert!(lock.unwrap().fence().is_some());
        assert_eq!(took, ms(5), "the call must wait for the fourth grant");
    });
}

#[test]
fn server_listed_twice_counts_once_towards_the_fencing_quorum() {
    with_next_counters(&[AHEAD + 10, AHEAD + 20]).test(async |harness| {
        harness.nodes.iter().for_each(|node| node.delay_requests(ms(1)));
        let duplicate = harness.nodes[0].clone().with_name("other way");
        let redlock = harness.builder().fenced().node(duplicate).build().unwrap();
        let overwriting = async {
            sleep_until_raise_is_in_flight(harness).await;
            harness.nodes[1].set("x", "other", s(60));
        };
        let (lock, ()) = tokio::join!(redlock.lock("x", s(10)).retry_count(0), overwriting);
        let error = lock.unwrap_err();
        assert_matches!(error, Error::Contended(_));
        assert_eq!(outcome_codes(&error), "grx");
        harness.sleep(100).await;
        assert_eq!(harness.nodes[0].get("x"), None);
    });
}

#[test]
fn fencing_token_ignores_the_counter_of_a_recently_restarted_server() {
    with_next_counters(&[AHEAD + 10, AHEAD + 30, AHEAD + 20]).test(async |harness| {
        harness.nodes[1].shut_down();
        harness.nodes[1].start();
        let redlock = harness.builder().fenced().max_ttl(s(60)).build().unwrap();
        let lock = redlock.lock("x", s(10)).await.unwrap();
        assert_eq!(lock.fence(), Some(non_zero(AHEAD + 20)));
        assert_eq!(lock.replies()[1].fence, None, "{:?}", lock.replies());
    });
}
