//! Tests that a server gets only one vote, even if several nodes (entries in the lock manager's list) point
//! to it. Otherwise a server that is listed twice could form a quorum of three nodes by itself. The tests
//! list clones of the same in-memory server under different names.

use std::assert_matches;

use redlock_core::{BackendErrorKind, Error, NodeOutcome, Redlock};
use redlock_tests::harness::{Harness, attempts, ms, outcome_codes, s};

/// Builds a lock manager with one node for each entry of `servers`. An entry is an index into
/// `harness.nodes`, so a repeated index lists the same server twice. The nodes are named "way 0", "way 1" and
/// so on.
fn redlock_with_servers(harness: &Harness, servers: &[usize]) -> Redlock {
    let nodes = (0..)
        .zip(servers)
        .map(|(number, server)| harness.nodes[*server].clone().with_name(format!("way {number}")));
    Redlock::builder(harness.runtime.clone()).nodes(nodes).entropy(harness.sim.entropy()).build().unwrap()
}

#[test]
fn server_listed_twice_cannot_form_a_quorum_alone() {
    Harness::new(2).test(async |harness| {
        harness.nodes[1].shut_down();
        let error = redlock_with_servers(harness, &[0, 0, 1]).lock("a", s(10)).await.unwrap_err();
        assert_matches!(error, Error::NoQuorum(_));
        let reason = "way 1: rejected: the same server as way 0, which has already voted";
        assert!(error.to_string().contains(reason), "{error}");
        harness.assert_free("a");
        harness.nodes[1].start();
        let lock = redlock_with_servers(harness, &[0, 0, 1]).lock("a", s(10)).await.unwrap();
        assert_eq!(harness.values("a"), [(); 2].map(|()| Some(lock.token().as_str().to_owned())));
        lock.unlock().await.unwrap();
        harness.assert_free("a");
        // The failed call may have left keys on the server that was down. Wait until the background releases
        // of those keys have finished.
        harness.sleep(20_000).await;
        harness.assert_idle();
    });
}

#[test]
fn locking_fails_without_retries_when_too_few_distinct_servers_exist_for_a_quorum() {
    Harness::new(2).test(async |harness| {
        for servers in [&[0, 0, 0][..], &[0, 0], &[0, 0, 0, 1], &[0, 1, 0, 1, 0]] {
            let redlock = redlock_with_servers(harness, servers);
            let error = redlock.lock("a", s(10)).retry_forever().await.unwrap_err();
            assert!(matches!(error, Error::Rejected(_)) && attempts(&error) == 1, "{servers:?}: {error}");
            harness.sleep(1).await;
            harness.assert_free("a");
        }
        // With three nodes, the quorum is two, so two distinct servers are enough.
        drop(redlock_with_servers(harness, &[0, 1, 0]).lock("a", s(10)).await.unwrap());
    });
}

#[test]
fn extension_and_transfer_count_a_duplicate_server_once() {
    Harness::new(2).test(async |harness| {
        let redlock = redlock_with_servers(harness, &[0, 0, 1]);
        let mut lock = redlock.lock("a", s(10)).await.unwrap();
        harness.nodes[1].shut_down();
        let error = lock.extend(s(10)).await.unwrap_err();
        assert!(matches!(error, Error::NoQuorum(_)) && outcome_codes(&error).contains('g'), "{error}");
        harness.nodes[1].start();
        lock.extend(s(10)).await.unwrap();
        let parts = lock.into_parts();
        harness.nodes[1].shut_down();
        let error = redlock.from_parts(&parts).await.unwrap_err();
        assert_matches!(error, Error::NoQuorum(_));
        assert!(error.to_string().contains("the same server as"), "{error}");
    });
}

#[test]
fn only_the_first_grant_counts_when_two_nodes_are_the_same_server() {
    Harness::new(2).test(async |harness| {
        harness.nodes[1].shut_down();
        let error = redlock_with_slow_duplicate(harness).try_lock("a", s(10)).await.unwrap_err();
        assert_eq!(outcome_codes(&error), "xgx", "{error}");
        let NodeOutcome::Failed(first) = &error.report().unwrap().replies[0].outcome else {
            panic!("{error}")
        };
        assert_eq!(first.kind(), BackendErrorKind::Rejected, "{error}");
        assert!(first.message().starts_with("the same server as server 0"), "{error}");
    });
}

#[test]
fn grant_from_a_server_listed_twice_counts_if_its_first_reply_was_a_refusal() {
    Harness::new(2).test(async |harness| {
        // The key expires after the direct request to server 0 is refused, but before the slow request
        // arrives.
        harness.nodes[0].set("a", "other", ms(1));
        let lock = redlock_with_slow_duplicate(harness).try_lock("a", s(10)).await.unwrap();
        assert_matches!(lock.replies()[1].outcome, NodeOutcome::Refused, "{:?}", lock.replies());
    });
}

/// Builds a lock manager with three nodes, in this order: server 0 with its requests delayed by 5 ms, server
/// 0 again without a delay, and server 1.
fn redlock_with_slow_duplicate(harness: &Harness) -> Redlock {
    let nodes = harness.nodes.iter().enumerate();
    let nodes = nodes.map(|(number, node)| node.clone().with_name(format!("server {number}")));
    Redlock::builder(harness.runtime.clone())
        .node(harness.with_request_delay(harness.nodes[0].clone(), |_| ms(5)))
        .nodes(nodes)
        .entropy(harness.sim.entropy())
        .build()
        .unwrap()
}
