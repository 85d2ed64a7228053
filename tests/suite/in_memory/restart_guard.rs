//! Tests the restart guard, which stops a recently started server from voting on new locks.
//!
//! A server that restarts without its keys could grant a lock that another client still holds. With `max_ttl`
//! set, the server has no vote until every lock that it may have lost has expired. The last tests cover
//! servers that cannot vote because their uptime is unknown or their role is unsafe.

use std::{sync::Arc, time::Duration};

use redlock_core::{
    Acquire, AcquireReply, BackendError, Error, Extend, InvalidRequest, LockBackend, MemoryBackend, Redlock,
    Release, ReleaseReply, ServerInfo, ServerRole, async_trait,
};
use redlock_tests::harness::{Harness, MinimalBackend, attempts, ms, outcome_codes};

const TTL: Duration = Duration::from_secs(30);

/// Returns a lock manager with the restart guard turned on.
fn guarded(harness: &Harness) -> Redlock {
    harness.builder().max_ttl(TTL).build().unwrap()
}

/// Acquires a lock on nodes 0 and 1 only, and then restarts node 1 without its keys. The returned lock is
/// still valid, although only node 0 has its key.
async fn lock_then_restart_node(harness: &Harness, redlock: &Redlock) -> redlock_core::Lock {
    harness.nodes[2].shut_down();
    let lock = redlock.lock("x", TTL).await.unwrap();
    harness.nodes[2].start();
    harness.nodes[1].restart_empty();
    lock
}

/// Shows that the scenario is unsafe without the guard, so that the next test cannot pass by accident.
#[test]
fn two_clients_can_hold_one_lock_if_a_restarted_empty_node_votes_at_once() {
    Harness::new(3).test(async |harness| {
        let first = lock_then_restart_node(harness, &harness.redlock()).await;
        let second = harness.redlock().try_lock("x", TTL).await.unwrap();
        assert!(first.is_valid() && second.is_valid());
    });
}

#[test]
fn ignoring_recently_restarted_nodes_preserves_mutual_exclusion_after_data_loss() {
    Harness::new(3).test(async |harness| {
        // Node 2 restarts with its keys, but it cannot vote either, because a client cannot tell whether a
        // restart has lost data.
        let first = lock_then_restart_node(harness, &guarded(harness)).await;
        let second = guarded(harness);
        let mut tries = 0;
        while first.is_valid() {
            let error = second.try_lock("x", TTL).await.unwrap_err();
            assert!(matches!(error, Error::NoQuorum(_)), "{error}");
            assert_eq!(outcome_codes(&error), "rxx");
            tries += 1;
            harness.sleep(100).await;
        }
        assert!(tries > 200, "{tries}");
        first.forget();
        harness.sleep(1_000).await;
        drop(second.try_lock("x", TTL).await.unwrap());
    });
}

/// Also checks that the error explains why the node cannot vote, and that the failed attempt leaves no keys.
#[test]
fn recently_restarted_node_cannot_vote_until_max_ttl_has_passed() {
    Harness::new(3).test(async |harness| {
        harness.nodes[0].restart_empty();
        harness.nodes[1].restart_empty();
        harness.sleep(12_000).await;
        let error = guarded(harness).try_lock("x", TTL).await.unwrap_err();
        let why = "node 1: temporary error: the server started only 12 s ago and may have lost earlier \
                   locks; it can vote once it has been running for 30 s";
        assert!(error.to_string().contains(why), "{error}");
        harness.sleep(1_000).await;
        harness.assert_free("x");
        // The nodes regain their votes exactly 30 s after the restart.
        harness.sleep(16_999).await;
        assert!(guarded(harness).try_lock("x", TTL).await.is_err());
        harness.sleep(1).await;
        drop(guarded(harness).try_lock("x", TTL).await.unwrap());
    });
}

#[test]
fn ignoring_recently_restarted_nodes_delays_locking_only_when_they_are_a_majority() {
    Harness::new(3).test(async |harness| {
        harness.nodes[0].restart_empty();
        let lock = guarded(harness).try_lock("x", TTL).await.unwrap();
        lock.unlock().await.unwrap();
        harness.nodes[1].restart_empty();
        let (lock, took) = harness.timed(guarded(harness).lock("x", TTL).retry_forever()).await;
        drop(lock.unwrap());
        assert!((TTL - ms(1)..TTL + ms(400)).contains(&took), "{took:?}");
    });
}

/// A node that restarts without its data has also lost its fencing counters. The next fencing token must
/// still be higher than the previous one.
#[test]
fn recently_restarted_nodes_cannot_vote_on_locks_with_fencing_tokens() {
    Harness::new(3).test(async |harness| {
        let redlock = guarded(harness);
        let first = redlock.lock("x", TTL).fenced().await.unwrap();
        let before = first.fence().unwrap();
        first.unlock().await.unwrap();
        harness.nodes[1..].iter().for_each(MemoryBackend::restart_empty);
        let error = redlock.lock("x", TTL).fenced().retry_count(0).await.unwrap_err();
        assert!(matches!(error, Error::NoQuorum(_)), "{error}");
        assert!(error.to_string().contains("may have lost earlier locks"), "{error}");
        let later = redlock.lock("x", TTL).fenced().retry_forever().await.unwrap();
        assert!(later.fence().unwrap() > before);
    });
}

#[test]
fn recently_restarted_nodes_can_vote_to_extend_or_transfer_an_existing_lock() {
    Harness::new(3).test(async |harness| {
        let redlock = guarded(harness);
        let mut lock = redlock.lock("x", TTL).await.unwrap();
        for node in 0..3 {
            harness.nodes[node].restart_empty();
            // The first extension restores the key on the restarted node. In the second, that node's vote
            // counts.
            lock.extend(TTL).await.unwrap();
            lock.extend(TTL).await.unwrap();
            harness.sleep(1).await;
        }
        let lock = redlock.from_parts(&lock.into_parts()).await.unwrap();
        lock.unlock().await.unwrap();
        harness.sleep(1).await;
        harness.assert_free("x");
    });
}

#[test]
fn ttl_above_max_ttl_is_rejected_by_every_operation() {
    Harness::new(3).test(async |harness| {
        let redlock = guarded(harness);
        let too_long = |error| match error {
            Error::InvalidRequest(InvalidRequest::TtlTooLong { ttl, max }) => {
                assert_eq!((ttl, max), (TTL + ms(1), TTL));
            }
            error => panic!("{error}"),
        };
        let error = redlock.lock("x", TTL + ms(1)).await.unwrap_err();
        assert!(error.to_string().contains("30.001s") && error.to_string().contains("30s"), "{error}");
        too_long(error);
        too_long(redlock.using("x", TTL + ms(1), |_| async {}).await.unwrap_err());
        let mut lock = redlock.lock("x", TTL).await.unwrap();
        too_long(lock.extend(TTL + ms(1)).await.unwrap_err());
        assert!(lock.is_valid());
        drop(lock);
        harness.sleep(1).await;
        let longer = harness.redlock().lock("x", TTL + ms(1)).await.unwrap();
        too_long(redlock.from_parts(&longer.into_parts()).await.unwrap_err());
    });
}

#[test]
fn max_ttl_option_stops_nodes_with_unknown_uptime_from_voting_by_default() {
    Harness::new(3).test(async |harness| {
        let builder = || harness.builder_over(MinimalBackend);
        let error = builder().max_ttl(TTL).build().unwrap().lock("x", TTL).await.unwrap_err();
        assert!(matches!(error, Error::Rejected(_)) && attempts(&error) == 1, "{error}");
        assert!(error.to_string().contains("`unknown_uptime_votes()`"), "{error}");
        harness.sleep(1).await;
        harness.assert_free("x");
        drop(builder().max_ttl(TTL).unknown_uptime_votes().build().unwrap().lock("x", TTL).await.unwrap());
        drop(builder().build().unwrap().lock("y", TTL).await.unwrap());
    });
}

#[test]
fn safe_servers_only_rejects_replicas_and_unknown_roles() {
    Harness::new(3).test(async |harness| {
        let with_role = |role| harness.builder_over(|node| WithRole { node, role });
        let redlock = with_role(Some(ServerRole::Replica)).safe_servers_only().build().unwrap();
        let error = redlock.lock("x", TTL).await.unwrap_err();
        assert!(matches!(error, Error::Rejected(_)), "{error}");
        assert!(error.to_string().contains("the server is a replica"), "{error}");
        let error = with_role(None).safe_servers_only().build().unwrap().lock("x", TTL).await.unwrap_err();
        assert!(error.to_string().contains("its role is unknown"), "{error}");
        harness.sleep(1).await;
        harness.assert_free("x");
        let safe = with_role(Some(ServerRole::Primary)).safe_servers_only().build().unwrap();
        let mut lock = safe.lock("x", TTL).await.unwrap();
        lock.extend(TTL).await.unwrap();
        drop(with_role(Some(ServerRole::Replica)).build().unwrap().lock("y", TTL).await.unwrap());
    });
}

/// An in-memory node that reports `role` as the role of its server.
#[derive(Debug)]
pub(crate) struct WithRole {
    pub(crate) node: MemoryBackend,
    pub(crate) role: Option<ServerRole>,
}

#[async_trait]
impl LockBackend for WithRole {
    async fn acquire(&self, request: Acquire<'_>) -> Result<AcquireReply, BackendError> {
        self.node.acquire(request).await
    }

    async fn extend(&self, request: Extend<'_>) -> Result<AcquireReply, BackendError> {
        self.node.extend(request).await
    }

    async fn release(&self, request: Release<'_>) -> Result<ReleaseReply, BackendError> {
        self.node.release(request).await
    }

    fn server(&self) -> Option<Arc<ServerInfo>> {
        let mut server = ServerInfo::clone(&*self.node.server()?);
        server.role = self.role;
        Some(Arc::new(server))
    }
}
