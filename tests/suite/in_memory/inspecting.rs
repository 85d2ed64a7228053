//! Tests how long `inspect` waits for the remaining nodes if the replies of a majority disagree, as they do
//! while a lock changes hands.

use std::assert_matches;

use redlock_core::KeyState;
use redlock_tests::harness::{Harness, ms, s};

#[test]
fn inspect_waits_only_briefly_for_a_hung_node_that_it_does_not_know_about() {
    Harness::new(3).test(async |harness| {
        harness.nodes[0].set("x", "holder", s(60));
        harness.nodes[2].stop();
        let start = harness.now();
        assert_matches!(harness.redlock().inspect("x").await, Ok(KeyState::Held { .. }));
        assert!(harness.now() - start <= ms(250), "{:?}", harness.now() - start);
    });
}

#[test]
fn inspect_waits_only_briefly_for_an_unresponsive_node_which_may_have_recovered() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        harness.nodes[0].set("x", "holder", s(60));
        harness.nodes[2].stop();
        let _lock = redlock.lock("other", s(60)).await.unwrap();
        harness.sleep(10_000).await;
        let start = harness.now();
        assert_matches!(redlock.inspect("x").await, Ok(KeyState::Held { .. }));
        assert_eq!(harness.now() - start, ms(250));
        // No lock request has reached the node since it recovered, so it still counts as unresponsive.
        let redlock = harness.redlock();
        redlock.lock("third", s(10)).await.unwrap().forget();
        harness.sleep(200_000).await;
        harness.nodes[0].set("x", "leftover", s(60));
        harness.nodes[2].restart_empty();
        harness.nodes[2].delay_replies(ms(5));
        assert_eq!(redlock.inspect("x").await.unwrap(), KeyState::Free);
    });
}

#[test]
fn inspect_waits_for_a_distant_node_that_decides_the_result() {
    for (near, far) in [(1, 200), (1_000, 2_000)] {
        Harness::new(3).test(async |harness| {
            harness.nodes[0].set("x", "leftover", s(60));
            harness
                .nodes
                .iter()
                .zip([near, near, far])
                .for_each(|(node, delay)| node.delay_replies(ms(delay)));
            assert_eq!(harness.redlock().inspect("x").await.unwrap(), KeyState::Free);
        });
    }
}
