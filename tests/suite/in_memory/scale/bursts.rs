//! Tests that a request gets more time behind a long queue, but only there and only within the limits.

use std::{assert_matches, pin::pin};

use futures_util::future::join_all;
use redlock_core::{
    BackendErrorKind, Error, Lock, LockRequest, Redlock, RedlockBuilder, Runtime as _, UnlockOutcome,
};
use redlock_tests::harness::{Harness, ms, outcome_codes, s, sim_runtime::poll_once};
use rstest::rstest;

use super::{TTL, fixed_rate::FixedRate, names};
use crate::in_memory::queue::{queued, task};

/// The number of requests that take three node timeouts to drain, at the default rate of a `Client`.
const BURST: usize = 1_500;

/// A lock manager, and its connections to three nodes that each answer one request every millisecond.
struct Client<'a> {
    harness: &'a Harness,
    redlock: Redlock,
    connections: Vec<FixedRate>,
}

impl<'a> Client<'a> {
    /// Creates a client that has not connected yet.
    fn cold(harness: &'a Harness, configure: impl FnOnce(RedlockBuilder) -> RedlockBuilder) -> Self {
        let connections = FixedRate::to_all(harness, ms(1));
        let builder = Redlock::builder(harness.runtime.clone()).entropy(harness.sim.entropy());
        Self { harness, redlock: configure(builder.nodes(connections.clone())).build().unwrap(), connections }
    }

    async fn connected(harness: &'a Harness) -> Self {
        Self::cold(harness, |builder| builder).connect().await
    }

    async fn connect(self) -> Self {
        self.acquire("first").await.forget();
        self
    }

    /// Acquires a lock, and waits for the replies of all nodes.
    async fn acquire(&self, name: &str) -> Lock {
        let lock = self.redlock.lock(name, TTL).await.unwrap();
        self.harness.sleep(1).await;
        lock
    }

    /// Sends `count` requests to each node. Their calls do not retry, and have a node timeout of 2 s by
    /// default.
    async fn send(&self, prefix: &str, count: usize) {
        for name in names(prefix, count) {
            let call = queued(self.redlock.try_lock(name, s(60))).await;
            drop(task(self.harness, async { call.await.map(Lock::forget) }));
        }
    }

    /// Polls `call` once, and returns the timeout in milliseconds of the request that it sends for `x`.
    async fn timeout_of(&self, method: &str, call: impl IntoFuture) -> u128 {
        let mut call = pin!(call.into_future());
        assert!(poll_once(&mut call).await.is_pending());
        self.latest_timeout(method)
    }

    fn latest_timeout(&self, method: &str) -> u128 {
        self.connections[0]
            .latest_timeout(method, "x")
            .expect("the request should have been sent")
            .as_millis()
    }

    fn timeouts(&self) -> usize {
        self.connections.iter().map(FixedRate::timeouts).sum()
    }
}

/// The burst begins just before the first extensions of the kept locks are due.
#[rstest]
#[case::plain(|redlock: &Redlock, name: String| redlock.lock(name, TTL))]
#[case::fenced(|redlock: &Redlock, name: String| redlock.try_lock(name, TTL).fenced())]
#[case::semaphore(|redlock: &Redlock, name: String| redlock.semaphore(name, 2).lock(TTL))]
fn burst_of_calls_succeeds_beside_kept_locks(#[case] request: fn(&Redlock, String) -> LockRequest) {
    Harness::new(3).test(async |harness| {
        let client = Client::connected(harness).await;
        let kept =
            join_all(names("kept", 20).iter().map(async |name| client.acquire(name).await.keep_alive()))
                .await;
        harness.sleep(3_300).await;
        let call = |name| task(harness, request(&client.redlock, name).into_future());
        let (results, took) = harness.timed(join_all(names("x", BURST).into_iter().map(call))).await;
        assert!(results.into_iter().all(|result| result.is_ok_and(|lock| lock.attempts() == 1)));
        assert!(took >= ms(1_500), "{took:?}");
        harness.sleep(10_000).await;
        assert!(kept.iter().all(|guard| guard.is_valid()));
        assert_eq!(client.timeouts(), 0);
    });
}

#[test]
fn burst_of_releases_succeeds() {
    Harness::new(3).test(async |harness| {
        let client = Client::connected(harness).await;
        let mut locks = Vec::new();
        for name in names("x", BURST) {
            locks.push(client.acquire(&name).await);
        }
        let unlock = |lock: Lock| task(harness, lock.unlock());
        let (results, took) = harness.timed(join_all(locks.into_iter().map(unlock))).await;
        assert!(results.iter().all(|result| matches!(result, Ok(UnlockOutcome::Released))));
        assert_eq!((took, client.timeouts()), (ms(1_500), 0));
    });
}

/// The ways in which a lock manager comes to send a request for the key `x`.
#[derive(Clone, Copy, Debug)]
enum Request {
    Lock,
    LockAny,
    LockWithMinHold,
    Extend,
    Unlock,
    UnlockWithinMinHold,
    ReleaseLeftover,
    ReleaseAfterTransfer,
    Takeover,
}

/// `usual` is the node timeout. An attempt derives it from the requested TTL, even if `min_hold` is longer.
/// An unlock derives it from the longest TTL that the keys have had.
#[rstest]
#[case(Request::Lock, 500)]
#[case(Request::LockAny, 500)]
#[case(Request::LockWithMinHold, 500)]
#[case(Request::Extend, 500)]
#[case(Request::Unlock, 500)]
#[case(Request::UnlockWithinMinHold, 1_010)]
#[case(Request::ReleaseLeftover, 500)]
#[case(Request::ReleaseAfterTransfer, 500)]
#[case(Request::Takeover, 500)]
fn timeout_grows_only_beyond_256_queued_requests(
    #[case] request: Request,
    #[case] usual: u128,
    #[values(0, 256, 257, 556)] queue_length: usize,
) {
    Harness::new(3).test(async |harness| {
        let client = Client::connected(harness).await;
        let (redlock, fill_queue) = (&client.redlock, client.send("other", queue_length));
        let timeout = match request {
            Request::Lock => {
                fill_queue.await;
                client.timeout_of("acquire", redlock.lock("x", TTL)).await
            }
            Request::LockAny => {
                let _held = client.acquire("y").await;
                fill_queue.await;
                client.timeout_of("acquire", redlock.lock_any(["x", "y"], TTL)).await
            }
            Request::LockWithMinHold => {
                fill_queue.await;
                client.timeout_of("acquire", redlock.lock("x", TTL).min_hold(s(20))).await
            }
            Request::Extend => {
                let mut lock = client.acquire("x").await;
                fill_queue.await;
                client.timeout_of("extend", lock.extend(TTL)).await
            }
            Request::Unlock => {
                let lock = client.acquire("x").await;
                fill_queue.await;
                client.timeout_of("release", lock.unlock()).await
            }
            Request::UnlockWithinMinHold => {
                let mut lock = redlock.lock("x", TTL).min_hold(s(5)).await.unwrap();
                lock.extend(ms(20_200)).await.unwrap();
                harness.sleep(1).await;
                fill_queue.await;
                client.timeout_of("shorten", lock.unlock()).await
            }
            Request::ReleaseLeftover => {
                let lock = client.acquire("x").await;
                harness.nodes[0].fail_next(1, BackendErrorKind::Transient);
                lock.unlock().await.unwrap();
                harness.sleep(1).await;
                fill_queue.await;
                client.timeout_of("release", redlock.lock("x", TTL)).await
            }
            Request::ReleaseAfterTransfer => {
                harness.nodes[0].lose_next_replies(1);
                let lock = client.acquire("x").await;
                fill_queue.await;
                let _parts = lock.into_parts();
                harness.runtime.sleep(ms(1) / 2).await;
                client.latest_timeout("release")
            }
            Request::Takeover => {
                let parts = client.acquire("x").await.into_parts();
                fill_queue.await;
                client.timeout_of("replace", redlock.from_parts(&parts)).await
            }
        };
        assert_eq!(timeout, usual + queue_length.saturating_sub(256) as u128);
    });
}

/// The queue forms just before the extension can be due, and gets no reply until after the extension.
#[rstest]
#[case(256, 500)]
#[case(556, 800)]
fn background_extension_gets_more_time_only_beyond_256_queued_requests(
    #[case] queue_length: usize,
    #[case] expected: u128,
) {
    Harness::new(3).test(async |harness| {
        let client = Client::connected(harness).await;
        let _kept = client.acquire("x").await.keep_alive();
        harness.sleep(3_300).await;
        client.send("dead", queue_length).await;
        while client.connections[0].latest_timeout("extend", "x").is_none() {
            harness.sleep(1).await;
        }
        assert_eq!(client.latest_timeout("extend"), expected);
    });
}

/// A manager that has not connected yet allows four node timeouts, which a queue does not multiply again.
#[rstest]
#[case(2, 400)]
#[case(10, 2_000)]
#[case(60, 8_000)]
fn queue_does_not_change_the_timeout_of_a_cold_manager(
    #[case] ttl: u64,
    #[case] expected: u128,
    #[values(0, 256, 3_000)] queue_length: usize,
) {
    Harness::new(3).test(async |harness| {
        let client = Client::cold(harness, |builder| builder);
        client.send("other", queue_length).await;
        assert_eq!(client.timeout_of("acquire", client.redlock.lock("x", s(ttl))).await, expected);
    });
}

/// The call is dropped while its attempt is the 256th request in the queue.
#[rstest]
fn release_of_a_cold_manager_keeps_the_node_timeout(#[values(500, 3_000)] node_timeout: u64) {
    Harness::new(3).test(async |harness| {
        let client = Client::cold(harness, |builder| builder.node_timeout(ms(node_timeout)));
        client.send("other", 255).await;
        drop(queued(client.redlock.lock("x", TTL)).await);
        assert_eq!(client.latest_timeout("release"), node_timeout.into());
    });
}

#[rstest]
#[case::four_node_timeouts(100, 10, 400)]
#[case::quarter_of_the_ttl(500, 4, 1_000)]
#[case::two_seconds(1_000, 60, 2_000)]
#[case::node_timeout_above_the_limits(3_000, 10, 3_000)]
fn long_queue_lengthens_the_timeout_only_up_to_the_limits(
    #[case] node_timeout: u64,
    #[case] ttl: u64,
    #[case] expected: u64,
) {
    Harness::new(3).test(async |harness| {
        let client = Client::cold(harness, |builder| builder.node_timeout(ms(node_timeout))).connect().await;
        client.send("other", 4_000).await;
        let (result, took) = harness.timed(client.redlock.try_lock("x", s(ttl))).await;
        assert_matches!(result, Err(Error::NoQuorum(_)));
        assert_eq!(took, ms(expected));
    });
}

#[rstest]
#[case::plain(|redlock: &Redlock| redlock.lock("x", TTL))]
#[case::any(|redlock: &Redlock| redlock.lock_any(["x", "y"], TTL))]
fn acquire_timeout_holds_behind_a_long_queue(#[case] request: fn(&Redlock) -> LockRequest) {
    Harness::new(3).test(async |harness| {
        let client = Client::connected(harness).await;
        client.send("other", BURST).await;
        let (result, took) = harness.timed(request(&client.redlock).acquire_timeout(ms(800))).await;
        assert_matches!(result, Err(Error::NoQuorum(_)));
        assert_eq!(took, ms(800));
    });
}

#[rstest]
#[case::minority(1, 800)]
#[case::majority(2, 500)]
#[case::all(3, 500)]
fn timeout_is_not_lengthened_once_a_majority_is_unresponsive(#[case] hung: usize, #[case] expected: u128) {
    Harness::new(3).test(async |harness| {
        let client = Client::connected(harness).await;
        harness.nodes[..hung].iter().for_each(|node| node.stop());
        drop(client.redlock.try_lock("detects the outage", TTL).await);
        harness.sleep(600).await;
        client.send("other", 556).await;
        assert_eq!(client.timeout_of("acquire", client.redlock.lock("x", TTL)).await, expected);
    });
}

/// The slow nodes answer the first request, and so stay responsive.
#[rstest]
#[case::minority(1, 500)]
#[case::majority(2, 800)]
fn queue_counts_only_if_a_quorum_needs_its_node(#[case] slow: usize, #[case] expected: u128) {
    Harness::new(3).test(async |harness| {
        let client = Client::connected(harness).await;
        client.connections[..slow].iter().for_each(|connection| connection.set_time_per_request(ms(400)));
        client.connections[slow..].iter().for_each(|connection| connection.set_time_per_request(ms(1) / 10));
        client.send("other", 557).await;
        harness.sleep(450).await;
        assert_eq!(client.timeout_of("acquire", client.redlock.lock("x", TTL)).await, expected);
    });
}

/// The overtaken requests are still in flight, but a new request does not wait for them.
#[test]
fn requests_that_a_newer_reply_has_overtaken_are_not_a_queue() {
    Harness::new(3).test(async |harness| {
        let client = Client::connected(harness).await;
        client.send("dead", BURST).await;
        client.acquire("newer").await.forget();
        assert_eq!(client.timeout_of("acquire", client.redlock.lock("x", TTL)).await, 500);
    });
}

/// The oldest call is not polled again until all newer requests have been answered.
#[test]
fn reply_that_is_read_late_does_not_bring_a_drained_queue_back() {
    Harness::new(3).test(async |harness| {
        let client = Client::connected(harness).await;
        let oldest = queued(client.redlock.lock("oldest", s(60))).await;
        client.send("other", 600).await;
        harness.sleep(700).await;
        oldest.await.unwrap().forget();
        assert_eq!(client.timeout_of("acquire", client.redlock.lock("x", TTL)).await, 500);
    });
}

/// The grants arrive within the lengthened timeout, but after `max_hold` has ended.
#[rstest]
#[case::plain(|redlock: &Redlock| redlock.lock("x", TTL))]
#[case::any(|redlock: &Redlock| redlock.lock_any(["x", "y"], TTL))]
fn grant_that_expired_in_the_queue_is_not_blamed_on_late_polling(
    #[case] request: fn(&Redlock) -> LockRequest,
) {
    Harness::new(3).test(async |harness| {
        let client = Client::connected(harness).await;
        client.send("other", 1_000).await;
        let error = request(&client.redlock).max_hold(ms(700)).retry_count(0).await.unwrap_err();
        assert!(matches!(error, Error::NoQuorum(_)) && outcome_codes(&error).contains('l'), "{error}");
        assert!(!error.to_string().contains("polled too late"), "{error}");
    });
}
