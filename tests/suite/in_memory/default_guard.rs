//! Tests the default restart guard, under which a server that has just started waits before it votes on new
//! locks. The last tests cover the errors while too few servers may vote.

use std::{
    assert_matches,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::future::join_all;
use redlock_core::{
    BackendError, ConfigError, Error, Lock, LockBackend, MemoryBackend, Redlock, async_trait,
    node::{Acquire, AcquireReply, Answer, Extend, Release, ReleaseReply, Uptime},
};
use redlock_tests::harness::{Harness, Interceptor, ms, outcome_codes, s};

const TTL: Duration = Duration::from_secs(10);

/// Returns a lock manager with the default options that has had a reply from every server.
async fn known(harness: &Harness) -> Redlock {
    let redlock = harness.redlock();
    redlock.lock("other", TTL).await.unwrap().unlock().await.unwrap();
    harness.sleep(100).await;
    redlock
}

/// Requests the name `x` in one of `KINDS` ways, without waiting for a holder.
async fn try_kind(redlock: &Redlock, kind: usize) -> Result<Lock, Error> {
    match kind {
        0 => redlock.try_lock("x", TTL).await,
        1 => redlock.try_lock(["x", "y"], TTL).await,
        2 => redlock.try_lock("x", TTL).fenced().await,
        3 => redlock.try_lock("x", TTL).shared().await,
        4 => redlock.lock_any(["x"], TTL).retry_count(0).await,
        _ => redlock.lock_any(["x"], TTL).max_attempts(1).await,
    }
}

const KINDS: usize = 6;

#[test]
fn restarted_servers_grant_no_kind_of_lock_until_the_ttl_has_passed() {
    let cases = [1, 3].into_iter().flat_map(|nodes| (0..KINDS).map(move |kind| (nodes, kind)));
    for ((nodes, kind), is_new) in cases.flat_map(|case| [(case, false), (case, true)]) {
        Harness::new(nodes).test(async |harness| {
            let second = if is_new { harness.redlock() } else { known(harness).await };
            let first = harness.redlock().lock("x", TTL).await.unwrap();
            harness.nodes.iter().for_each(MemoryBackend::restart_empty);
            for pause in [0, 9_999] {
                harness.sleep(pause).await;
                let error = try_kind(&second, kind).await.unwrap_err();
                assert_matches!(error, Error::NoQuorum(_), "kind {kind}");
            }
            harness.sleep(1).await;
            assert!(!first.is_valid() && try_kind(&second, kind).await.is_ok(), "kind {kind}");
        });
    }
}

#[test]
fn error_names_the_restarted_server_the_wait_and_the_remedy() {
    Harness::new(1).test(async |harness| {
        let redlock = known(harness).await;
        harness.nodes[0].restart_empty();
        harness.sleep(3_000).await;
        let error = redlock.try_lock("x", TTL).await.unwrap_err().to_string();
        let reason = "node 0: temporary error: the server has just started and may have lost earlier locks; it \
                      can vote on this lock in 7 s (see \"Avoiding the wait\" in docs/restarts.md)";
        assert!(include_str!("../../../docs/restarts.md").contains("# Avoiding the wait\n"));
        assert!(error.contains(reason), "{error}");
        harness.assert_free("x");
    });
}

#[test]
fn wait_covers_min_hold_but_lasts_for_at_most_a_minute() {
    for (min_hold, wait) in [(s(30), s(30)), (s(86_400), s(60))] {
        Harness::new(1).test(async |harness| {
            let redlock = known(harness).await;
            harness.nodes[0].restart_empty();
            let (lock, took) = harness.timed(redlock.lock("x", TTL).min_hold(min_hold).retry_forever()).await;
            assert!(lock.is_ok() && (wait..wait + s(1)).contains(&took), "{took:?}");
        });
    }
}

#[test]
fn servers_that_restart_with_their_data_vote_at_once() {
    Harness::new(3).test(async |harness| {
        let redlock = known(harness).await;
        harness.nodes.iter().for_each(MemoryBackend::shut_down);
        harness.nodes.iter().for_each(MemoryBackend::start);
        assert_eq!(redlock.try_lock("x", TTL).await.unwrap().attempts(), 1);
    });
}

/// Each extension writes the key to the node that has just lost it, and the next extension needs that node.
#[test]
fn restarted_servers_still_extend_and_transfer_a_lock() {
    Harness::new(3).test(async |harness| {
        let receiver = known(harness).await;
        let mut lock = harness.redlock().lock("x", TTL).await.unwrap();
        for node in &harness.nodes {
            node.restart_empty();
            lock.extend(TTL).await.unwrap();
            harness.sleep(1).await;
        }
        receiver.from_parts(&lock.into_parts()).await.unwrap().extend(TTL).await.unwrap();
    });
}

#[test]
fn trusted_servers_vote_at_once_after_an_empty_restart() {
    Harness::new(3).test(async |harness| {
        let trusting = || harness.builder().trust_restarted_servers();
        let redlock = trusting().build().unwrap();
        let first = redlock.lock("x", TTL).await.unwrap();
        harness.nodes[1..].iter().for_each(MemoryBackend::restart_empty);
        assert!(redlock.try_lock("y", TTL).await.is_ok());
        assert!(trusting().build().unwrap().try_lock("x", TTL).await.is_ok() && first.is_valid());
        let conflict = trusting().max_ttl(TTL).build().unwrap_err();
        assert_matches!(conflict, ConfigError::ConflictingRestartOptions);
    });
}

#[test]
fn known_node_has_no_vote_until_its_new_server_is_identified() {
    Harness::new(1).test(async |harness| {
        let is_identified = Arc::new(AtomicBool::new(true));
        let second = harness.redlock_over(|node| LateIdentity::new(node, &is_identified));
        let _first = harness.redlock().lock("x", TTL).await.unwrap();
        assert_matches!(second.try_lock("x", TTL).await, Err(Error::Contended(_)));
        harness.sleep(100).await;

        harness.nodes[0].shut_down();
        harness.nodes[0].start();
        is_identified.store(false, Relaxed);
        let error = second.try_lock("y", TTL).await.unwrap_err();
        assert!(matches!(error, Error::NoQuorum(_)) && error.to_string().contains("not reported"), "{error}");
        is_identified.store(true, Relaxed);
        assert!(second.try_lock("y", TTL).await.is_ok());
    });
}

#[test]
fn new_node_has_no_vote_for_as_long_as_its_uptime_is_pending() {
    Harness::new(1).test(async |harness| {
        let builder = || harness.builder_over(|node| LateIdentity::new(node, &Arc::default()));
        let trusting = || builder().trust_restarted_servers();
        trusting().allow_eviction().build().unwrap().lock("y", TTL).await.unwrap().forget();
        for builder in
            [builder(), builder().max_ttl(TTL).unknown_uptime_votes(), builder().allow_eviction(), trusting()]
        {
            let error = builder.build().unwrap().lock("x", TTL).acquire_timeout(s(600)).await.unwrap_err();
            assert!(
                matches!(error, Error::NoQuorum(_)) && error.to_string().contains("not reported"),
                "{error}"
            );
        }
    });
}

#[test]
fn wrapper_that_forwards_only_three_methods_is_guarded() {
    Harness::new(1).test(async |harness| {
        let wrapped = || harness.redlock_over(|node| Interceptor::new(node, |_, request| request));
        let first = wrapped().lock("x", TTL).await.unwrap();
        harness.nodes[0].restart_empty();
        assert!(matches!(wrapped().try_lock("x", TTL).await, Err(Error::NoQuorum(_))) && first.is_valid());
    });
}

#[test]
fn backend_that_reports_only_an_uptime_is_guarded() {
    Harness::new(1).test(async |harness| {
        let redlock = harness.redlock_over(|node| LateIdentity {
            node,
            is_identified: Arc::default(),
            knows_uptime: true,
        });
        assert!(redlock.try_lock("x", TTL).await.is_ok());
        harness.nodes[0].restart_empty();
        let (lock, took) = harness.timed(redlock.lock("y", TTL).retry_forever()).await;
        assert!(lock.is_ok() && (TTL..TTL + s(1)).contains(&took), "{took:?}");
    });
}

/// Each attempt writes its keys to all three servers, where the other attempts find them.
#[test]
fn competitors_do_not_take_each_other_for_a_holder_while_too_few_servers_may_vote() {
    let cases = (2..=3).flat_map(|restarted| (0..KINDS).map(move |kind| (restarted, kind)));
    for ((restarted, kind), sets_max_ttl) in cases.flat_map(|case| [(case, false), (case, true)]) {
        Harness::new(3).test(async |harness| {
            harness.nodes.iter().for_each(|node| node.delay_requests(ms(2)));
            let mut managers = Vec::new();
            for _ in 0..3 {
                let strict = harness.builder().max_ttl(TTL).build().unwrap();
                managers.push(if sets_max_ttl { strict } else { known(harness).await });
            }
            harness.nodes[..restarted].iter().for_each(MemoryBackend::restart_empty);
            let calls = managers.iter().zip([0, 1, 3]).map(async |(redlock, delay)| {
                harness.sleep(delay).await;
                try_kind(redlock, kind).await
            });
            for result in join_all(calls).await {
                assert_matches!(result, Err(Error::NoQuorum(_)), "{restarted}, {kind}");
            }
        });
    }
}

#[test]
fn only_a_server_that_may_vote_can_show_a_holder() {
    Harness::new(3).test(async |harness| {
        let redlock = known(harness).await;
        harness.nodes[1..].iter().for_each(MemoryBackend::restart_empty);
        harness.nodes[1..].iter().for_each(|node| node.set("x", "holder", s(60)));
        let error = redlock.try_lock("x", TTL).await.unwrap_err();
        assert!(matches!(error, Error::NoQuorum(_)) && outcome_codes(&error) == "gxx", "{error}");

        harness.nodes[0].set("x", "holder", s(60));
        let error = redlock.try_lock("x", TTL).await.unwrap_err();
        assert!(matches!(error, Error::Contended(_)) && outcome_codes(&error) == "rxx", "{error}");
    });
}

/// Each call tries a random name first, and looks up the other name only if that attempt fails.
#[test]
fn pool_is_not_contended_if_only_waiting_servers_show_a_holder_of_one_name() {
    Harness::new(3).test(async |harness| {
        let redlock = known(harness).await;
        harness.nodes[1..].iter().for_each(MemoryBackend::restart_empty);
        harness.nodes[0].delay_requests(ms(2));
        harness.nodes.iter().for_each(|node| node.set("x", "holder", s(60)));
        harness.nodes[1..].iter().for_each(|node| node.set("y", "competitor", s(60)));
        for _ in 0..10 {
            let error = redlock.lock_any(["x", "y"], TTL).retry_count(0).await.unwrap_err();
            assert_matches!(error, Error::NoQuorum(_));
        }
    });
}

/// A node whose backend may not know its server yet, as when a grant arrives in time but the probe does not.
#[derive(Debug)]
struct LateIdentity {
    node: MemoryBackend,
    is_identified: Arc<AtomicBool>,
    /// Whether the backend knows the uptime even before it has identified the server.
    knows_uptime: bool,
}

impl LateIdentity {
    fn new(node: MemoryBackend, is_identified: &Arc<AtomicBool>) -> Self {
        Self { node, is_identified: is_identified.clone(), knows_uptime: false }
    }
}

#[async_trait]
impl LockBackend for LateIdentity {
    async fn acquire(&self, request: Acquire<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        let answer = self.node.acquire(request).await?;
        if self.is_identified.load(Relaxed) {
            return Ok(answer);
        }
        Ok(Answer::new(answer.reply, None, if self.knows_uptime { answer.uptime } else { Uptime::Pending }))
    }

    async fn extend(&self, request: Extend<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.node.extend(request).await
    }

    async fn release(&self, request: Release<'_>) -> Result<Answer<ReleaseReply>, BackendError> {
        self.node.release(request).await
    }
}
