//! Tests the bounds on what a call does: which keys it leaves behind, how long it waits, and how many
//! requests it sends. The tests slow down or pause in-memory nodes, and then check the keys, the simulated
//! time or the number of requests that each node has received.

use std::{
    assert_matches,
    future::{IntoFuture as _, pending},
    time::Duration,
};

use futures_util::future::join_all;
use redlock_core::{
    BackendError, Error, KeyState, LockBackend, LockRequest, Redlock, async_trait,
    node::{
        Acquire, AcquireFenced, AcquireReply, Answer, Extend, FencedReply, Inspect, Release, ReleaseReply,
    },
};
use redlock_tests::harness::{Harness, ms, s};

#[test]
fn failed_acquire_removes_its_keys_from_reachable_nodes_before_returning() {
    Harness::new(3).test(async |harness| {
        harness.nodes[0].delay_requests(ms(20));
        for node in &harness.nodes[1..] {
            node.delay_requests(ms(30));
            node.set("x", "other", s(60));
        }
        let error = harness.redlock().try_lock("x", s(10)).await.unwrap_err();
        assert_matches!(error, Error::Contended(_));
        assert_eq!(harness.nodes[0].get("x"), None);
    });
}

#[test]
fn node_timeout_is_capped_at_the_lock_validity() {
    Harness::new(3).test(async |harness| {
        harness.nodes.iter().for_each(|node| node.stop());
        let redlock = harness.builder().node_timeout(s(60)).build().unwrap();
        let (error, took) = harness.timed(redlock.try_lock("x", s(1))).await;
        assert_matches!(error, Err(Error::NoQuorum(_)));
        assert!(took <= ms(988), "{took:?}");
    });
}

#[test]
fn keep_alive_interval_follows_the_ttl_of_the_last_extension() {
    Harness::new(3).test(async |harness| {
        let mut lock = harness.redlock().lock("x", s(6)).await.unwrap();
        lock.extend(s(60)).await.unwrap();
        let before = harness.requests();
        let guard = lock.keep_alive();
        harness.sleep(19_000).await;
        assert_eq!(harness.requests(), before);
        assert!(guard.lease().remaining() > s(40));
    });
}

#[test]
fn node_with_a_large_backlog_is_skipped_until_it_catches_up() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        let cycle = async || redlock.lock("x", s(10)).await.unwrap().unlock().await.unwrap();
        cycle().await;
        harness.nodes[2].stop();
        cycle().await;
        harness.sleep(600).await;
        for _ in 0..2_000 {
            cycle().await;
        }
        // The client skips the paused node once that node has 1,024 more requests in flight than the other
        // nodes. The range allows for a few extra requests, which probe whether the node has recovered.
        let sent = harness.requests();
        assert!(sent[0] == 4_004 && (1_028..1_040).contains(&sent[2]), "{sent:?}");

        harness.nodes[2].resume();
        harness.sleep(10_000).await;
        harness.assert_free("x");
        let before = harness.requests()[2];
        cycle().await;
        assert_eq!(harness.requests()[2], before + 2);
    });
}

#[test]
fn nodes_needed_for_a_quorum_are_never_skipped_despite_a_backlog() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        harness.nodes[1..].iter().for_each(|node| node.stop());
        let calls = (0..3_000).map(|number| redlock.try_lock(format!("{number}"), s(10)).into_future());
        assert!(join_all(calls).await.iter().all(Result::is_err));
        assert!(harness.requests().iter().all(|requests| *requests >= 3_000), "{:?}", harness.requests());
    });
}

/// A node that supports every kind of lock, but never replies.
#[derive(Debug)]
struct Unresponsive {
    has_connected: bool,
}

#[async_trait]
impl LockBackend for Unresponsive {
    async fn acquire(&self, _: Acquire<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        pending().await
    }

    async fn acquire_fenced(&self, _: AcquireFenced<'_>) -> Result<Answer<FencedReply>, BackendError> {
        pending().await
    }

    async fn extend(&self, _: Extend<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        pending().await
    }

    async fn release(&self, _: Release<'_>) -> Result<Answer<ReleaseReply>, BackendError> {
        pending().await
    }

    async fn inspect(&self, _: Inspect<'_>) -> Result<Answer<Vec<KeyState>>, BackendError> {
        pending().await
    }

    fn can_fence(&self) -> bool {
        true
    }

    fn can_share(&self) -> bool {
        true
    }

    fn has_connected(&self) -> bool {
        self.has_connected
    }
}

type MakeRequest = fn(&Redlock, Duration) -> LockRequest;

/// Each kind of lock, with the factor that the manual applies to its node timeout.
const KINDS: [(&str, u32, MakeRequest); 6] = [
    ("exclusive", 1, |redlock, ttl| redlock.lock("x", ttl)),
    ("several names", 1, |redlock, ttl| redlock.lock(["x", "y"], ttl)),
    ("shared", 1, |redlock, ttl| redlock.lock("x", ttl).shared()),
    ("fenced", 2, |redlock, ttl| redlock.lock("x", ttl).fenced()),
    ("lock_any", 2, |redlock, ttl| redlock.lock_any(["x", "y", "z"], ttl)),
    ("semaphore", 2, |redlock, ttl| redlock.semaphore("x", 100).lock(ttl)),
];

/// Checks the formula under "How long a call can take" in the docs of `LockRequest`, with the default
/// options.
#[test]
fn call_to_unresponsive_servers_ends_within_the_documented_bound() {
    let longest_delay = ms(300);
    for (kind, factor, request) in KINDS {
        for has_connected in [true, false] {
            Harness::new(3).test(async |harness| {
                for (ttl, node_timeout) in
                    [(s(1), ms(250)), (s(10), ms(500)), (s(30), ms(1_500)), (s(60), s(2))]
                {
                    let node_timeout = node_timeout * factor * if has_connected { 1 } else { 4 };
                    for retries in [0, 3] {
                        let redlock = harness.redlock_over(|_| Unresponsive { has_connected });
                        let (result, took) = harness.timed(request(&redlock, ttl).retry_count(retries)).await;
                        let case = format!("{kind}, connected: {has_connected}, {ttl:?}, {retries} retries");
                        assert_matches!(result, Err(Error::NoQuorum(_)), "{case}");
                        let bound = (retries + 2) * node_timeout + retries * longest_delay;
                        assert!(took <= bound, "{case}: {took:?} exceeds {bound:?}");
                    }
                }
            });
        }
    }
}

#[test]
fn call_to_unresponsive_servers_ends_within_its_acquire_timeout() {
    for (kind, _, request) in KINDS {
        for has_connected in [true, false] {
            Harness::new(3).test(async |harness| {
                for timeout in [ms(1), ms(300), s(5)] {
                    let redlock = harness.redlock_over(|_| Unresponsive { has_connected });
                    let (result, took) =
                        harness.timed(request(&redlock, s(10)).acquire_timeout(timeout)).await;
                    let case = format!("{kind}, connected: {has_connected}, {timeout:?}");
                    assert_matches!(result, Err(Error::NoQuorum(_)), "{case}");
                    // A timeout below 50 ms counts as 50 ms.
                    assert!(took <= timeout.max(ms(50)), "{case}: {took:?}");
                }
            });
        }
    }
}
