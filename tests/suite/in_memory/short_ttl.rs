//! Tests the minimum timeout that calls get if the TTL is below 5 s and `node_timeout` is not set.

use std::{
    assert_matches,
    future::pending,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::join_all;
use redlock_core::{
    BackendError, Error, LockBackend, LockRequest, Redlock, RedlockBuilder, UnlockOutcome, async_trait,
    node::{Acquire, AcquireReply, Answer, Extend, Release, ReleaseReply},
};
use redlock_tests::harness::{Harness, confirmed, ms, s, sim_runtime::SimRuntime, unconfirmed};
use rstest::rstest;

#[rstest]
#[case::lock(|redlock: &Redlock| redlock.lock("x", s(1)))]
#[case::try_lock(|redlock: &Redlock| redlock.try_lock("x", s(1)))]
#[case::fenced(|redlock: &Redlock| redlock.lock("x", s(1)).fenced())]
#[case::shared(|redlock: &Redlock| redlock.lock("x", s(1)).shared())]
#[case::lock_any(|redlock: &Redlock| redlock.lock_any(["x", "y"], s(1)))]
#[case::semaphore(|redlock: &Redlock| redlock.semaphore("x", 2).lock(s(1)))]
fn lock_with_a_ttl_of_1_s_tolerates_replies_that_take_200_ms(
    #[case] request: fn(&Redlock) -> LockRequest,
    #[values(1, 3)] nodes: usize,
    #[values(false, true)] is_kept_alive: bool,
) {
    // The seed decides when the automatic extensions are due.
    for seed in 0..10 {
        Harness::seeded(seed, nodes).test(async |harness| {
            harness.nodes.iter().for_each(|node| node.delay_replies(ms(200)));
            let request = request(&harness.redlock());
            if is_kept_alive {
                request.using(|_| harness.sleep(10_000)).await.unwrap();
            } else {
                let mut lock = request.await.unwrap();
                lock.extend(s(1)).await.unwrap();
                assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
            }
        });
    }
}

#[rstest]
#[case::quarter_of_the_ttl(400, None, 100)]
#[case::minimum(1_000, None, 250)]
#[case::minimum(4_000, None, 250)]
#[case::five_percent_of_the_ttl(6_000, None, 300)]
#[case::node_timeout(1_000, Some(50), 50)]
fn calls_to_hung_servers_fail_after_their_timeout(
    #[case] ttl: u64,
    #[case] node_timeout: Option<u64>,
    #[case] expected: u64,
) {
    Harness::new(3).test(async |harness| {
        let redlock = with_node_timeout(harness.builder(), node_timeout);
        let mut lock = redlock.lock("x", ms(ttl)).await.unwrap();
        harness.nodes.iter().for_each(|node| node.stop());
        for (call, (result, took)) in [
            ("extend", harness.timed(async { lock.extend(ms(ttl)).await.map(drop) }).await),
            ("unlock", harness.timed(async { confirmed(lock.unlock().await).map(drop) }).await),
            ("try_lock", harness.timed(async { redlock.try_lock("y", ms(ttl)).await.map(drop) }).await),
        ] {
            assert_matches!(result, Err(Error::NoQuorum(_)), "{call}");
            assert_eq!(took, ms(expected), "{call}");
        }
    });
}

/// The first extension keeps its short timeout, which leaves time for the retries.
#[rstest]
#[case::at_least_the_timeout_of_a_call(1_000, None, [50, 250], 150)]
#[case::until_the_retry_is_due(2_000, None, [100, 300], 300)]
#[case::node_timeout(1_000, Some(50), [50, 150], 150)]
fn automatic_extension_waits_longer_only_after_a_timeout(
    #[case] ttl: u64,
    #[case] node_timeout: Option<u64>,
    #[case] timeouts: [u64; 2],
    #[case] retried_after: u64,
) {
    Harness::new(1).test(async |harness| {
        let (backend, redlock) = Recorder::with_manager(harness, true, node_timeout);
        redlock.lock("x", ms(ttl)).await.unwrap().keep_alive().lost().await;
        let sent = backend.sent("extend");
        assert_eq!([sent[0].timeout, sent[1].timeout], timeouts.map(ms));
        assert_eq!(sent[1].at - sent[0].at, ms(retried_after));
    });
}

#[test]
fn release_retries_keep_the_shorter_timeout() {
    Harness::new(1).test(async |harness| {
        let (backend, redlock) = Recorder::with_manager(harness, true, None);
        unconfirmed(redlock.lock("x", s(1)).await.unwrap().unlock().await);
        harness.sleep(200).await;
        let sent: Vec<_> = backend.sent("release").iter().map(|sent| [sent.at, sent.timeout]).collect();
        assert_eq!(sent, [[0, 250], [300, 50], [400, 50]].map(|millis| millis.map(ms)));
    });
}

/// The factor of four applies to 5% of the TTL, and not to the minimum.
#[rstest]
#[case(1, 250)]
#[case(2, 400)]
fn first_connection_and_bursts_do_not_multiply_the_minimum(#[case] ttl: u64, #[case] longest: u64) {
    Harness::new(1).test(async |harness| {
        let (backend, redlock) = Recorder::with_manager(harness, false, None);
        redlock.lock("x", s(ttl)).await.unwrap().forget();
        assert_eq!(backend.sent("acquire")[0].timeout, ms(longest), "first connection");

        let (backend, redlock) = Recorder::with_manager(harness, true, None);
        let lock = |number| redlock.lock(format!("x{number}"), s(ttl)).into_future();
        let locks = join_all((0..1_000).map(lock)).await;
        join_all(locks.into_iter().map(|lock| lock.unwrap().unlock())).await;
        let timeouts = backend.sent("release").into_iter().map(|sent| sent.timeout);
        assert_eq!(timeouts.max(), Some(ms(longest)), "burst");
    });
}

fn with_node_timeout(builder: RedlockBuilder, millis: Option<u64>) -> Redlock {
    let builder = if let Some(millis) = millis { builder.node_timeout(ms(millis)) } else { builder };
    builder.build().unwrap()
}

/// A backend that records its requests. It grants every lock, but never answers an extension or a release.
#[derive(Debug)]
struct Recorder {
    runtime: SimRuntime,
    has_connected: bool,
    requests: Mutex<Vec<SentRequest>>,
}

#[derive(Clone, Copy, Debug)]
struct SentRequest {
    verb: &'static str,
    at: Duration,
    timeout: Duration,
}

impl Recorder {
    fn with_manager(
        harness: &Harness,
        has_connected: bool,
        node_timeout: Option<u64>,
    ) -> (Arc<Self>, Redlock) {
        let runtime = harness.runtime.clone();
        let backend = Arc::new(Self { runtime, has_connected, requests: Mutex::default() });
        (backend.clone(), with_node_timeout(harness.builder_over(|_| backend.clone()), node_timeout))
    }

    fn record(&self, verb: &'static str, timeout: Duration) {
        self.requests.lock().unwrap().push(SentRequest { verb, at: self.runtime.elapsed(), timeout });
    }

    fn sent(&self, verb: &str) -> Vec<SentRequest> {
        self.requests.lock().unwrap().iter().filter(|request| request.verb == verb).copied().collect()
    }
}

#[async_trait]
impl LockBackend for Recorder {
    async fn acquire(&self, request: Acquire<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.record("acquire", request.timeout);
        Ok(AcquireReply::Granted.into())
    }

    async fn extend(&self, request: Extend<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.record("extend", request.timeout);
        pending().await
    }

    async fn release(&self, request: Release<'_>) -> Result<Answer<ReleaseReply>, BackendError> {
        self.record("release", request.timeout);
        pending().await
    }

    fn has_connected(&self) -> bool {
        self.has_connected
    }
}
