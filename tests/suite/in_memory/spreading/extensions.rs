//! Tests that the tries continue after an extension, and write keys with the extended expiry.
//!
//! Node 2 is still occupied when each extension reaches it, so only a try can write its key.

use std::assert_matches;

use redlock_core::{Error, UnlockOutcome};
use redlock_tests::harness::{Harness, ms, s};
use rstest::rstest;

use super::{
    assert_keys_expire_together, contended_lock, delay_replies, late_requests, logged_manager,
    occupy_minority,
};

#[rstest]
#[case::same_ttl(&[10])]
#[case::longer(&[60])]
#[case::twice(&[30, 60])]
#[case::shorter(&[2])]
#[case::longer_then_shorter(&[60, 20])]
fn new_key_expires_with_the_extended_keys(#[case] ttls: &[u64], #[values(90, 650)] occupied_for: u64) {
    Harness::new(3).test(async |harness| {
        let mut lock = contended_lock(harness, &harness.redlock(), occupied_for).await;
        for ttl in ttls {
            harness.sleep(40).await;
            lock.extend(s(*ttl)).await.unwrap();
        }
        harness.sleep(1_000).await;
        assert_keys_expire_together(harness, lock.remaining());

        harness.nodes[0].restart_empty();
        let second = harness.redlock().try_lock("x", s(10)).await;
        assert_matches!(second, Err(Error::Contended(_)));
        assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
    });
}

/// The first read begins after 100 ms, and its replies arrive 40 ms later.
#[test]
fn extension_during_the_read_sets_the_expiry() {
    Harness::new(3).test(async |harness| {
        let mut lock = contended_lock(harness, &harness.redlock(), 135).await;
        delay_replies(&harness.nodes[..2], 40);
        harness.sleep(110).await;
        delay_replies(&harness.nodes[..2], 0);
        lock.extend(s(60)).await.unwrap();
        harness.sleep(100).await;
        assert_keys_expire_together(harness, lock.remaining());
    });
}

/// The extension lasts from 120 to 160 ms, and the try writes at 140 ms. When the extension then restores the
/// key on node 2, the key already exists, so its TTL stays unchanged.
#[test]
fn extension_in_flight_sets_the_expiry() {
    Harness::new(3).test(async |harness| {
        let (redlock, log) = logged_manager(harness);
        let mut lock = contended_lock(harness, &redlock, 130).await;
        delay_replies(&harness.nodes[..2], 40);
        harness.sleep(120).await;
        lock.extend(s(60)).await.unwrap();
        harness.sleep(1_000).await;
        let late = late_requests(&log);
        assert!(late.contains(&"140 ms: acquire on node 2".to_owned()), "{late:?}");
        assert_keys_expire_together(harness, lock.remaining());
    });
}

/// The cancelled extension sets the keys' TTL to 60 s, but leaves the validity unchanged. The next extension
/// therefore requests only 20 s.
#[test]
fn shorter_extension_keeps_the_expiry_of_a_cancelled_extension() {
    Harness::new(3).test(async |harness| {
        let mut lock = contended_lock(harness, &harness.redlock(), 90).await;
        delay_replies(&harness.nodes[..2], 20);
        assert!(harness.cancel_after(ms(10), lock.extend(s(60))).await.is_none());
        lock.extend(s(20)).await.unwrap();
        harness.sleep(1_000).await;
        assert_keys_expire_together(harness, s(58));
    });
}

/// The third try begins after 700 ms, which is just within the first half of this TTL.
#[test]
fn new_key_expires_with_the_others_under_keep_alive() {
    Harness::new(3).test(async |harness| {
        occupy_minority(harness, "x", 699);
        let guard = harness.redlock().lock("x", ms(1_500)).await.unwrap().keep_alive();
        harness.sleep(701).await;
        assert_keys_expire_together(harness, s(1));
        assert!(guard.is_valid());
    });
}

#[test]
fn extensions_neither_add_nor_postpone_tries() {
    Harness::new(3).test(async |harness| {
        let (redlock, log) = logged_manager(harness);
        let mut lock = contended_lock(harness, &redlock, 60_000).await;
        for pause in [50, 150, 2_000, 2_000] {
            lock.extend(s(10)).await.unwrap();
            harness.sleep(pause).await;
        }
        let mut reads = late_requests(&log);
        reads.retain(|request| request.ends_with("inspect on node 0"));
        assert_eq!(reads, [100, 300, 700].map(|millis| format!("{millis} ms: inspect on node 0")));
        harness.assert_idle();
    });
}

#[rstest]
fn extended_lock_that_is_released_within_100_ms_gets_no_try(#[values(0, 60)] min_hold: u64) {
    Harness::new(3).test(async |harness| {
        let (redlock, log) = logged_manager(harness);
        occupy_minority(harness, "x", 50);
        let mut lock = redlock.lock("x", s(10)).min_hold(s(min_hold)).await.unwrap();
        lock.extend(s(10)).await.unwrap();
        harness.sleep(99).await;
        lock.unlock().await.unwrap();
        harness.sleep(5_000).await;
        assert_eq!(late_requests(&log), [""; 0]);
    });
}
