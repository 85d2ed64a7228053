//! Shows why the algorithm needs each of its assumptions about servers, clocks and randomness. Most tests
//! violate one assumption on purpose, and assert that two clients then hold the same lock. These tests
//! document the limits of the algorithm, so the lack of mutual exclusion is the expected result.

use std::assert_matches;

use redlock_core::{BackendErrorKind, Error, MemoryBackend, Redlock};
use redlock_tests::harness::{Harness, s};

/// Mutual exclusion relies on two quorums sharing a node that still has the first holder's key. If the only
/// shared node loses that key, a second client can acquire the lock, even though a majority lost no data.
#[test]
fn one_node_losing_its_keys_early_can_break_mutual_exclusion() {
    Harness::new(3).test(async |harness| {
        harness.nodes[2].fail_next(1, BackendErrorKind::Transient);
        let first = harness.redlock().lock("x", s(30)).await.unwrap();
        // Only node 1 loses data. Node 2 never had the key, so nodes 1 and 2 can grant the lock again.
        harness.nodes[1].clear();
        let second = harness.redlock().try_lock("x", s(30)).await.unwrap();
        assert!(first.is_valid() && second.is_valid());
    });
}

#[test]
fn data_loss_is_safe_if_the_node_stays_down_for_a_ttl() {
    Harness::new(3).test(async |harness| {
        harness.nodes[2].shut_down();
        let first = harness.redlock().lock("x", s(30)).await.unwrap();
        harness.nodes[2].start();
        harness.nodes[1].clear();
        harness.nodes[1].shut_down();
        assert!(harness.redlock().try_lock("x", s(30)).await.is_err());
        harness.sleep(30_000).await;
        assert!(!first.is_valid());
        harness.nodes[1].start();
        assert!(harness.redlock().try_lock("x", s(30)).await.is_ok());
    });
}

/// When a host pauses a virtual machine, the clocks inside the machine stop too. The client therefore cannot
/// tell that its lock has expired until it contacts the nodes.
#[test]
fn client_in_a_paused_vm_considers_its_expired_lock_valid_until_it_tries_extending() {
    Harness::new(3).test(async |harness| {
        let machine = harness.sim.process(0);
        let nodes = harness.nodes.clone();
        let redlock = Redlock::builder(machine.clone()).nodes(nodes).entropy(harness.sim.entropy());
        let redlock = redlock.build().unwrap();
        let mut first = redlock.lock("x", s(10)).await.unwrap();
        machine.freeze();
        harness.sleep(60_000).await;
        machine.thaw();
        let second = harness.redlock().try_lock("x", s(10)).await.unwrap();
        assert!(first.is_valid() && second.is_valid());
        let extended = first.extend(s(10)).await;
        assert_matches!(extended, Err(Error::Lost(_)));
        assert!(!first.is_valid() && second.is_valid());
    });
}

/// Clients with the same random bytes generate the same lock token, so the nodes cannot tell them apart.
/// Clones of a virtual machine would have this problem if lock tokens consisted only of random bytes.
#[test]
fn two_clients_that_generate_the_same_random_token_break_mutual_exclusion() {
    Harness::new(3).test(async |harness| {
        let clone = || harness.builder().entropy(|bytes| bytes.fill(7)).build().unwrap();
        let first = clone().try_lock("x", s(10)).await.unwrap();
        let second = clone().try_lock("x", s(10)).await.unwrap();
        assert!(first.is_valid() && second.is_valid());
    });
}

/// By default, the NTP daemon chrony may speed up a clock by 8.3% to correct it. A node with such a clock
/// expires keys while the holder still considers the lock valid, unless `drift_factor` covers the difference.
#[test]
fn clock_drift_above_the_drift_factor_breaks_mutual_exclusion() {
    let harness = Harness::new(0);
    let nodes: Vec<_> = (0..3).map(|_| MemoryBackend::new(harness.sim.process(83_333))).collect();
    let outlives_its_keys = |drift_factor: f64| {
        let redlock = Redlock::builder(harness.runtime.clone()).nodes(nodes.clone());
        let redlock = redlock.entropy(harness.sim.entropy()).drift_factor(drift_factor).build().unwrap();
        harness.run(async {
            let name = drift_factor.to_string();
            let first = redlock.lock(&*name, s(10)).await.unwrap();
            harness.sleep(9_500).await;
            let second = redlock.try_lock(&*name, s(10)).await.unwrap();
            assert!(second.is_valid());
            first.is_valid()
        })
    };
    assert!(outlives_its_keys(0.01));
    assert!(!outlives_its_keys(0.1));
}
