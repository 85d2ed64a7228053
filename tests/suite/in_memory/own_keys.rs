//! Tests calls that are refused by their own keys, because a node executed an attempt without replying, and
//! the attempt's release did not arrive. Such keys must not be reported as a holder.

use std::{assert_matches, time::Instant};

use redlock_core::{
    BackendError, BackendErrorKind, Error, LockBackend, MemoryBackend, Redlock, Runtime as _,
    node::pass_on_requests,
};
use redlock_tests::harness::{Harness, ms, outcome_codes, s, sim_runtime::SimRuntime};
use rstest::rstest;

/// A node that loses the releases that are sent before `until`, and cannot inspect keys.
#[derive(Debug)]
struct LosesReleases {
    node: MemoryBackend,
    runtime: SimRuntime,
    until: Instant,
}

impl LosesReleases {
    async fn filter<T>(
        &self,
        method: &str,
        request: impl Future<Output = Result<T, BackendError>>,
    ) -> Result<T, BackendError> {
        match method {
            "release" if self.runtime.now() < self.until => {
                Err(BackendError::new(BackendErrorKind::Indeterminate, "lost"))
            }
            "inspect" => Err(BackendError::new(BackendErrorKind::Rejected, "unsupported")),
            _ => request.await,
        }
    }
}

impl LockBackend for LosesReleases {
    pass_on_requests! { |this| this.node, through filter }
}

/// Returns a lock manager that has connected. For the next `millis` milliseconds, the nodes at the positions
/// in `faulty` receive none of its releases. Those nodes also execute its next request without replying.
pub(super) async fn with_faulty_nodes(harness: &Harness, faulty: &[usize], millis: u64) -> Redlock {
    let wrap = |(position, node): (usize, &MemoryBackend)| {
        let until = harness.now() + ms(if faulty.contains(&position) { millis } else { 0 });
        LosesReleases { node: node.clone(), runtime: harness.runtime.clone(), until }
    };
    let builder = Redlock::builder(harness.runtime.clone()).entropy(harness.sim.entropy());
    let redlock = builder.nodes(harness.nodes.iter().enumerate().map(wrap)).build().unwrap();
    redlock.lock("first", s(10)).await.unwrap().forget();
    harness.nodes.iter().for_each(|node| node.delay_replies(ms(1)));
    faulty.iter().for_each(|node| harness.nodes[*node].lose_next_replies(1));
    redlock
}

#[rstest]
#[case::one_node(1, &[0])]
#[case::all_nodes(3, &[0, 1, 2])]
#[case::majority(5, &[0, 1, 2])]
fn call_refused_by_its_own_keys_fails_with_no_quorum(#[case] nodes: usize, #[case] faulty: &[usize]) {
    Harness::new(nodes).test(async |harness| {
        let redlock = with_faulty_nodes(harness, faulty, 60_000).await;
        let error = redlock.lock("x", s(10)).await.unwrap_err();
        assert!(matches!(error, Error::NoQuorum(_)) && outcome_codes(&error).contains('r'), "{error}");
        let message = error.to_string();
        assert!(!message.contains("polled too late") && !message.contains("split"), "{message}");
    });
}

/// The other client's refusal arrives first, so that the attempt sees it.
#[test]
fn own_keys_on_a_majority_outweigh_the_key_of_another_client() {
    Harness::new(3).test(async |harness| {
        let redlock = with_faulty_nodes(harness, &[0, 1], 60_000).await;
        harness.nodes[2].set("x", "competitor", s(60));
        harness.nodes[2].delay_replies(ms(0));
        let error = redlock.lock("x", s(10)).await.unwrap_err();
        assert!(matches!(error, Error::NoQuorum(_)) && outcome_codes(&error) == "rrr", "{error}");
    });
}

/// Node 0 is down, and node 1 has the call's own key. That key stays for longer than the node timeout.
#[test]
fn own_key_that_stays_on_a_minority_is_not_taken_for_a_holder() {
    Harness::new(3).test(async |harness| {
        let redlock = with_faulty_nodes(harness, &[1], 60_000).await;
        harness.nodes[0].shut_down();
        let error = redlock.lock("x", s(10)).retry_count(1).await.unwrap_err();
        assert!(matches!(error, Error::NoQuorum(_)) && outcome_codes(&error) == "xrg", "{error}");
        assert!(!error.to_string().contains("split"), "{error}");
    });
}

/// The call has one retry. Its second attempt looks like a split vote, so the call continues until a retried
/// release has removed the key.
#[test]
fn call_keeps_resolving_a_vote_that_its_own_key_may_have_split() {
    Harness::new(3).test(async |harness| {
        let redlock = with_faulty_nodes(harness, &[1], 400).await;
        harness.nodes[0].shut_down();
        let lock = redlock.lock("x", s(10)).retry_count(1).await.unwrap();
        assert!(lock.attempts() > 2, "{}", lock.attempts());
    });
}

/// The holder's keys are on node 2, and on node 0, which is down.
#[test]
fn real_holder_is_reported_beside_an_own_key() {
    Harness::new(3).test(async |harness| {
        let redlock = with_faulty_nodes(harness, &[1], 60_000).await;
        harness.nodes[2].set("x", "holder", s(60));
        harness.nodes[0].shut_down();
        let error = redlock.lock("x", s(10)).await.unwrap_err();
        assert!(matches!(error, Error::Contended(_)) && outcome_codes(&error) == "xrr", "{error}");
    });
}

/// After the first attempt, a holder's keys replace the call's own keys on all nodes but the first.
#[test]
fn holder_of_a_majority_is_reported_beside_an_own_key() {
    Harness::new(3).test(async |harness| {
        let redlock = with_faulty_nodes(harness, &[0, 1, 2], 60_000).await;
        let holder = async {
            harness.sleep(100).await;
            harness.nodes[1..].iter().for_each(|node| node.set("x", "holder", s(60)));
        };
        let (result, ()) = tokio::join!(biased; redlock.lock("x", s(10)).into_future(), holder);
        assert_matches!(result, Err(Error::Contended(_)));
    });
}

/// The first attempt leaves its key on node 0, and the second leaves its key on node 1.
#[test]
fn keys_of_different_attempts_are_not_taken_for_a_holder() {
    Harness::new(3).test(async |harness| {
        let redlock = with_faulty_nodes(harness, &[0, 1], 60_000).await;
        harness.nodes[1].fail_next(1, BackendErrorKind::Transient);
        harness.nodes[2].shut_down();
        let second_loss = async {
            harness.sleep(50).await;
            harness.nodes[1].lose_next_replies(1);
        };
        let (result, ()) = tokio::join!(biased; redlock.lock("x", s(10)).into_future(), second_loss);
        let error = result.unwrap_err();
        assert_ne!(harness.nodes[0].get("x"), harness.nodes[1].get("x"));
        assert!(matches!(error, Error::NoQuorum(_)) && outcome_codes(&error) == "rrx", "{error}");
    });
}

/// The node cannot report which names are free, so the search tries both names in a random order.
#[rstest]
fn search_skips_a_name_blocked_by_the_calls_own_key(#[values(1, 2, 3, 4, 5, 6)] seed: u64) {
    Harness::seeded(seed, 1).test(async |harness| {
        let redlock = with_faulty_nodes(harness, &[0], 60_000).await;
        let lock = redlock.lock_any(["x", "y"], s(10)).retry_count(1).await.unwrap();
        assert!(lock.is_valid());
    });
}

/// The retry delay doubles as it does behind a holder. A fixed delay would give about 50 attempts.
#[test]
fn endless_call_backs_off_until_its_own_keys_expire() {
    Harness::new(3).test(async |harness| {
        let redlock = with_faulty_nodes(harness, &[0, 1, 2], 60_000).await;
        let (lock, took) = harness.timed(redlock.lock("x", s(10)).retry_forever()).await;
        let attempts = lock.unwrap().attempts();
        assert!(took >= s(10) && attempts < 25, "{attempts} attempts in {took:?}");
    });
}
