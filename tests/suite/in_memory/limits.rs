//! Tests the limits on arguments and on resource usage. Invalid requests and invalid options must fail before
//! anything is sent. A call that waits for a long time must not accumulate tasks or timers, and must not
//! flood the nodes with requests.

use std::{
    assert_matches,
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use redlock_core::{
    BackendError, BackendErrorKind, ConfigError, Error, InvalidRequest, LockBackend, MAX_TTL, MemoryBackend,
    Redlock, Runtime, async_trait,
    node::{Acquire, AcquireReply, Answer, Extend, Release, ReleaseReply},
};
use redlock_tests::harness::{Harness, ms, s};

#[test]
fn invalid_requests_are_refused_before_anything_is_sent() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        let none: [&str; 0] = [];
        let invalid = async |request: redlock_core::LockRequest| match request.await {
            Err(Error::InvalidRequest(invalid)) => invalid,
            other => panic!("{other:?}"),
        };
        assert_eq!(invalid(redlock.lock(none, s(1))).await, InvalidRequest::NoResources);
        for permits in [10_001, i32::MAX as u32, u32::MAX] {
            let too_many = InvalidRequest::TooManyPermits { permits, max: 10_000 };
            assert_eq!(invalid(redlock.semaphore("a", permits).lock(s(1))).await, too_many);
        }
        let too_short = invalid(redlock.lock("a", ms(2))).await;
        assert_matches!(too_short, InvalidRequest::TtlTooShort { .. });
        assert_eq!(harness.requests(), [0, 0, 0]);

        let mut lock = redlock.lock("a", s(1)).await.unwrap();
        for ttl in [ms(0), Duration::MAX] {
            assert_matches!(lock.extend(ttl).await, Err(Error::InvalidRequest(_)));
        }
        assert!(lock.is_valid(), "an invalid extension must leave the lock valid");
        assert_eq!(harness.requests(), [1, 1, 1]);
    });
}

#[test]
fn minimum_and_maximum_ttl_are_accepted() {
    Harness::new(3).test(async |harness| {
        let lock = harness.redlock().lock("a", ms(3)).await.unwrap();
        assert_eq!(lock.remaining(), Duration::from_micros(970));
        lock.unlock().await.unwrap();
        let mut lock =
            harness.redlock().lock("a", MAX_TTL).retry_count(0).acquire_timeout(Duration::MAX).await.unwrap();
        lock.extend(MAX_TTL).await.unwrap();
        let guard = lock.keep_alive();
        harness.sleep(1_000).await;
        guard.unlock().await.unwrap();
        harness.sleep(1).await;
        harness.assert_idle();
    });
}

#[test]
fn builder_rejects_invalid_configurations() {
    let harness = Harness::new(3);
    let error = harness.builder().drift_factor(1.0).build().unwrap_err();
    assert_matches!(error, ConfigError::InvalidDriftFactor { .. });
    let error = harness.builder().max_ttl(ms(2)).build().unwrap_err();
    assert_matches!(error, ConfigError::InvalidMaxTtl(_));
    let error = harness.builder().fence_quorum(1).build().unwrap_err();
    assert_matches!(error, ConfigError::InvalidFenceQuorum { least: 2, nodes: 3, .. });
    let error = harness.builder().fence_counter_ttl(ms(59_999)).build().unwrap_err();
    assert_matches!(error, ConfigError::InvalidFenceCounterTtl { .. });
    let error = harness.builder().node_timeout(ms(0)).build().unwrap_err();
    assert_matches!(error, ConfigError::ZeroNodeTimeout);
    let error = Redlock::builder(harness.runtime.clone()).build().unwrap_err();
    assert_matches!(error, ConfigError::NoNodes);
    let error = harness.builder().node(harness.nodes[1].clone()).build().unwrap_err();
    assert_matches!(error, ConfigError::DuplicateNode { name } if name == "node 1");
    let nameless = || MemoryBackend::new(harness.runtime.clone());
    Redlock::builder(harness.runtime.clone()).node(nameless()).node(nameless()).build().unwrap();
}

#[test]
fn long_wait_uses_bounded_tasks_timers_and_request_rate() {
    for faulty in [false, true] {
        Harness::new(3).test(async |harness| {
            harness.nodes.iter().for_each(|node| node.set("x", "other", s(7_200)));
            if faulty {
                // Node 0 never replies and node 1 always fails. Only node 2 reports the other client's key,
                // so no attempt gets a majority either way.
                harness.nodes[0].stop();
                harness.nodes[1].fail_next(usize::MAX, BackendErrorKind::Indeterminate);
            }
            let redlock = harness.redlock();
            let mut waiting = Box::pin(redlock.lock("x", s(2)).retry_forever().into_future());
            let mut peak = (0, 0);
            for _ in 0..15 {
                tokio::select! {
                    biased;
                    locked = &mut waiting => panic!("{locked:?}"),
                    () = harness.sleep(60_000) => {}
                }
                peak = peak.max((harness.runtime.tasks(), harness.runtime.timers()));
            }
            assert!(peak.0 <= 8 && peak.1 <= 16, "tasks and timers: {peak:?}");
            // The call has waited for 900 s, and may send each node 21 requests per second. Attempts are at
            // least 100 ms apart (200 ms with the unresponsive node), and each sends an acquire and a
            // release. Retries of pending releases add at most one request per second.
            for requests in harness.requests() {
                assert!(requests <= 900 * 21, "{requests}");
            }
            drop(waiting);
            harness.nodes[0].resume();
            // The client retries a release for up to ten TTLs if the matching acquire may still run. Wait
            // until those retries have ended.
            harness.sleep(25_000).await;
            harness.assert_idle();
        });
    }
}

#[test]
fn long_ttl_causes_neither_long_timeouts_nor_task_buildup() {
    Harness::new(3).test(async |harness| {
        harness.nodes[0].stop();
        harness.nodes[1].set("x", "other", s(1_000_000));
        harness.nodes[2].set("x", "other", s(1_000_000));
        let redlock = harness.redlock();
        let mut waiting = Box::pin(redlock.lock("x", s(24 * 3_600)).retry_forever().into_future());
        for _ in 0..100 {
            tokio::select! {
                biased;
                locked = &mut waiting => panic!("{locked:?}"),
                () = harness.sleep(10_000) => {}
            }
            assert!(harness.runtime.tasks() < 100, "{} tasks", harness.runtime.tasks());
        }
        drop(waiting);
        harness.nodes.iter().for_each(|node| node.stop());
        let (error, took) = harness.timed(redlock.lock("x", s(24 * 3_600))).await;
        assert_matches!(error, Err(Error::NoQuorum(_)));
        assert!(took < s(12), "{took:?}");
    });
}

/// When the timer fires, each node's reply is the timeout error that its backend supplies.
#[test]
fn requests_sent_to_all_nodes_at_once_share_one_timer() {
    Harness::new(3).test(async |harness| {
        let enforced = Arc::new(AtomicUsize::new(0));
        let redlock = harness.redlock_over(|_| Hanging { enforced: enforced.clone() });
        let request = redlock.try_lock("x", s(10)).into_future();
        let (sender, receiver) = tokio::sync::oneshot::channel();
        harness.runtime.spawn(Box::pin(async move { drop(sender.send(request.await)) }));
        harness.sleep(499).await;
        assert_eq!((harness.runtime.timers(), enforced.load(Ordering::Relaxed)), (1, 3));
        let (result, took) = harness.timed(receiver).await;
        let error = result.unwrap().unwrap_err();
        assert_eq!(took, ms(1), "{error}");
        for reply in &error.report().unwrap().replies {
            assert_eq!(reply.to_string(), format!("node {}: no usable reply: no connection yet", reply.node));
        }
    });
}

/// A node that never replies. `enforced` counts the requests that have `caller_enforces_timeout` set, which
/// tells a backend that it needs no timer of its own.
#[derive(Debug)]
struct Hanging {
    enforced: Arc<AtomicUsize>,
}

impl Hanging {
    async fn hang<T>(&self, enforced: bool) -> T {
        self.enforced.fetch_add(usize::from(enforced), Ordering::Relaxed);
        pending().await
    }
}

#[async_trait]
impl LockBackend for Hanging {
    async fn acquire(&self, request: Acquire<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.hang(request.caller_enforces_timeout).await
    }

    async fn extend(&self, request: Extend<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.hang(request.caller_enforces_timeout).await
    }

    async fn release(&self, request: Release<'_>) -> Result<Answer<ReleaseReply>, BackendError> {
        self.hang(request.caller_enforces_timeout).await
    }

    fn timed_out(&self, _: Duration) -> BackendError {
        BackendError::new(BackendErrorKind::Indeterminate, "no connection yet")
    }
}
