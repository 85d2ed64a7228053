//! Nodes that lead to the same server share one vote.

use redlock_core::{BackendErrorKind, Error, NodeOutcome, Redlock};
use redlock_tests::harness::{Harness, answers, attempts, ms, s};

/// A manager whose nodes lead to the given nodes of the harness.
fn leading_to(harness: &Harness, nodes: &[usize]) -> Redlock {
    let nodes =
        (0..).zip(nodes).map(|(number, to)| harness.nodes[*to].clone().with_name(format!("way {number}")));
    Redlock::builder(harness.runtime.clone()).nodes(nodes).entropy(harness.sim.entropy()).build().unwrap()
}

#[test]
fn one_server_is_no_majority_of_three_and_the_error_has_the_reason() {
    Harness::new(2).test(async |harness| {
        harness.nodes[1].shut_down();
        let error = leading_to(harness, &[0, 0, 1]).lock("a", s(10)).await.unwrap_err();
        assert!(matches!(error, Error::NoQuorum(_)), "{error}");
        let reason = "way 1: rejected: the same server as way 0, which has already voted";
        assert!(error.to_string().contains(reason), "{error}");
        harness.assert_free("a");
        harness.nodes[1].start();
        let lock = leading_to(harness, &[0, 0, 1]).lock("a", s(10)).await.unwrap();
        assert_eq!(harness.values("a"), [(); 2].map(|()| Some(lock.token().as_str().to_owned())));
        lock.unlock().await.unwrap();
        harness.assert_free("a");
        // Until the possible keys on the node that was down have been removed.
        harness.sleep(20_000).await;
        harness.assert_at_rest();
    });
}

#[test]
fn nodes_that_leave_no_quorum_of_servers_are_a_mistake_of_configuration() {
    Harness::new(2).test(async |harness| {
        for nodes in [&[0, 0, 0][..], &[0, 0], &[0, 0, 0, 1], &[0, 1, 0, 1, 0]] {
            let redlock = leading_to(harness, nodes);
            let error = redlock.lock("a", s(10)).retry_forever().await.unwrap_err();
            assert!(matches!(error, Error::Rejected(_)) && attempts(&error) == 1, "{nodes:?}: {error}");
            harness.sleep(1).await;
            harness.assert_free("a");
        }
        // Two servers are a quorum of three nodes.
        drop(leading_to(harness, &[0, 1, 0]).lock("a", s(10)).await.unwrap());
    });
}

#[test]
fn extensions_and_hand_overs_count_a_server_once_too() {
    Harness::new(2).test(async |harness| {
        let redlock = leading_to(harness, &[0, 0, 1]);
        let mut lock = redlock.lock("a", s(10)).await.unwrap();
        harness.nodes[1].shut_down();
        let error = lock.extend(s(10)).await.unwrap_err();
        assert!(matches!(error, Error::NoQuorum(_)) && answers(&error).contains('g'), "{error}");
        harness.nodes[1].start();
        lock.extend(s(10)).await.unwrap();
        let parts = lock.into_parts();
        harness.nodes[1].shut_down();
        let error = redlock.from_parts(&parts).await.unwrap_err();
        assert!(matches!(error, Error::NoQuorum(_)), "{error}");
        assert!(error.to_string().contains("the same server as"), "{error}");
    });
}

#[test]
fn the_order_of_the_replies_does_not_matter() {
    Harness::new(2).test(async |harness| {
        harness.nodes[1].shut_down();
        let error = on_two_ways(harness).try_lock("a", s(10)).await.unwrap_err();
        assert_eq!(answers(&error), "xgx", "{error}");
        let NodeOutcome::Failed(first) = &error.report().unwrap().replies[0].outcome else {
            panic!("{error}")
        };
        assert_eq!(first.kind(), BackendErrorKind::Rejected, "{error}");
        assert!(first.message().starts_with("the same server as server 0"), "{error}");
    });
}

#[test]
fn a_node_that_did_not_grant_takes_no_vote_from_another_of_its_server() {
    Harness::new(2).test(async |harness| {
        harness.nodes[0].set("a", "other", ms(1));
        let lock = on_two_ways(harness).try_lock("a", s(10)).await.unwrap();
        assert!(matches!(lock.replies()[1].outcome, NodeOutcome::Refused), "{:?}", lock.replies());
    });
}

/// A manager of three nodes: the harness's two, and before them a slower way to the first.
fn on_two_ways(harness: &Harness) -> Redlock {
    let nodes = harness.nodes.iter().enumerate();
    let nodes = nodes.map(|(number, node)| node.clone().with_name(format!("server {number}")));
    Redlock::builder(harness.runtime.clone())
        .node(harness.detour(harness.nodes[0].clone(), |_| ms(5)))
        .nodes(nodes)
        .entropy(harness.sim.entropy())
        .build()
        .unwrap()
}
