//! Tests shared locks, which any number of readers can hold at once but never together with a writer.
//!
//! The tests cover acquiring, waiting, extending and transferring a shared lock, and the options that cannot
//! be combined with one.

use std::{assert_matches, num::NonZeroU64};

use futures_util::future::join_all;
use redlock_core::{Error, InvalidRequest, Lock, LockParts, MemoryBackend, UnlockOutcome};
use redlock_tests::harness::{Harness, MinimalBackend, ms, s};

use crate::in_memory::queue::{assert_queues_empty, task};

/// Asserts that every node has exactly `readers` readers for `key`.
fn assert_reader_count(harness: &Harness, key: &str, readers: usize) {
    let seen: Vec<_> = harness.nodes.iter().map(|node| node.readers(key)).collect();
    assert_eq!(seen, vec![readers; harness.nodes.len()]);
}

/// Also checks that concurrent readers need only one round trip, and that a writer excludes readers.
#[test]
fn readers_share_a_lock_and_exclude_writers() {
    Harness::new(3).test(async |harness| {
        harness.nodes.iter().for_each(|node| node.delay_replies(ms(1)));
        let (redlock, other) = (harness.redlock(), harness.redlock());
        let readers = [&redlock, &redlock, &other].map(|redlock| redlock.lock("index", s(10)).shared());
        let (readers, took) = harness.timed(join_all(readers.map(IntoFuture::into_future))).await;
        let readers: Vec<Lock> = readers.into_iter().map(Result::unwrap).collect();
        assert_eq!(took, ms(1));
        assert_reader_count(harness, "index", 3);
        for redlock in [&redlock, &other] {
            let refused = redlock.try_lock("index", s(10)).await;
            assert_matches!(refused, Err(Error::Contended(_)));
        }
        for reader in readers {
            assert_eq!(reader.unlock().await.unwrap(), UnlockOutcome::Released);
        }
        harness.assert_free("index");
        let writer = other.try_lock("index", s(10)).await.unwrap();
        assert!(redlock.try_lock("index", s(10)).shared().await.is_err());
        writer.unlock().await.unwrap();
        redlock.try_lock(["index", "log"], s(10)).shared().await.unwrap().unlock().await.unwrap();
        assert_queues_empty(&redlock);
    });
}

#[test]
fn waiting_readers_acquire_as_soon_as_the_writer_unlocks() {
    Harness::new(3).test(async |harness| {
        harness.nodes.iter().for_each(|node| node.delay_replies(ms(1)));
        let redlock = harness.redlock();
        let writer = redlock.lock("index", s(10)).await.unwrap();
        let readers: Vec<_> = (0..5)
            .map(|_| redlock.lock("index", s(10)).shared().retry_delay(s(60)).retry_jitter(ms(0)))
            .map(|request| task(harness, request.into_future()))
            .collect();
        harness.sleep(100).await;
        writer.unlock().await.unwrap();
        let (locks, took) = harness.timed(join_all(readers)).await;
        assert!(took <= ms(5), "{took:?}");
        assert!(locks.iter().all(Result::is_ok));
        assert_reader_count(harness, "index", 5);
    });
}

#[test]
fn each_reader_expires_and_extends_independently() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        let read = || redlock.lock("index", s(1)).shared();
        let (mut first, second, third) =
            (read().await.unwrap(), read().await.unwrap(), read().await.unwrap().keep_alive());
        harness.sleep(900).await;
        first.extend(s(5)).await.unwrap();
        harness.sleep(1_000).await;
        assert_eq!([first.is_valid(), second.is_valid(), third.is_valid()], [true, false, true]);
        assert_matches!(second.unlock().await, Err(Error::Lost(_)));
        assert_reader_count(harness, "index", 2);
        harness.sleep(5_000).await;
        assert_reader_count(harness, "index", 1);
        assert!(third.is_valid() && !first.is_valid());
        third.unlock().await.unwrap();
        harness.assert_free("index");
    });
}

#[test]
fn extending_a_shared_lock_recreates_its_key_on_a_node_that_lost_it() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        let mut lock = redlock.lock("index", s(10)).shared().await.unwrap();
        harness.nodes[0].clear();
        lock.extend(s(10)).await.unwrap();
        harness.sleep(1).await;
        assert_reader_count(harness, "index", 1);
        harness.nodes.iter().for_each(MemoryBackend::clear);
        assert_matches!(lock.extend(s(10)).await, Err(Error::Lost(_)));
    });
}

#[test]
fn shared_lock_can_be_transferred_to_another_manager() {
    Harness::new(3).test(async |harness| {
        let (redlock, other) = (harness.redlock(), harness.redlock());
        let staying = redlock.lock("index", s(10)).shared().await.unwrap();
        let parts = redlock.lock("index", s(10)).shared().await.unwrap().into_parts();
        let text = serde_json::to_string(&parts).unwrap();
        let parts: LockParts = serde_json::from_str(&text).unwrap();
        let taken = other.from_parts(&parts).await.unwrap();
        assert_matches!(redlock.from_parts(&parts).await, Err(Error::Lost(_)));
        assert_reader_count(harness, "index", 2);
        assert!(taken.into_parts().shared);
        staying.unlock().await.unwrap();

        // `shared` is serialized even when it is `false`, because binary formats identify fields by position
        // and cannot handle a missing field.
        let exclusive = redlock.lock("log", s(10)).await.unwrap().into_parts();
        assert!(serde_json::to_string(&exclusive).unwrap().contains("shared"));
    });
}

/// If a manager fences all locks by default, its shared locks succeed but have no fencing token.
#[test]
fn shared_lock_is_rejected_with_fencing_or_a_semaphore_or_an_unsupported_backend() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        let invalid = |error: Result<Lock, Error>| match error {
            Err(Error::InvalidRequest(reason)) => reason,
            other => panic!("{other:?}"),
        };
        let fenced = redlock.lock("index", s(10)).shared().fenced().await;
        assert_eq!(
            invalid(fenced).to_string(),
            "a shared lock cannot be fenced; request an exclusive lock instead"
        );
        let permit = redlock.semaphore("exports", 3).lock(s(10)).shared().await;
        assert_matches!(invalid(permit), InvalidRequest::NotShareable { .. });
        let plain = harness.redlock_over(MinimalBackend).lock("index", s(10)).shared().await;
        assert_eq!(invalid(plain).to_string(), "the backend of node 0 does not support shared locks");

        let fencing = harness.builder().fenced().note("who").build().unwrap();
        let before = fencing.lock("index", s(10)).await.unwrap();
        let token = before.fence();
        before.unlock().await.unwrap();
        let reader = fencing.lock("index", s(10)).shared().await.unwrap();
        assert_eq!(reader.fence(), None);
        reader.unlock().await.unwrap();
        let after = fencing.lock("index", s(10)).await.unwrap().fence();
        assert!(after.map(NonZeroU64::get) > token.map(NonZeroU64::get));
    });
}
