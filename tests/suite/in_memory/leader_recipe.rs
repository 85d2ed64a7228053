//! Tests the recipe "Leader election" from docs/recipes.md on lock managers that limit how long a call waits,
//! and tests the page's advice against starvation.

use std::{cell::RefCell, num::NonZeroU64, time::Duration};

use futures_util::future::{join_all, select_all};
use redlock_core::{Error, Lease, Redlock, RedlockBuilder, Runtime as _};
use redlock_tests::{
    harness::{Harness, ms, s, sim_runtime::SimRuntime},
    stress::promises::Distant,
};
use rstest::rstest;

use crate::manual::assert_recipe_is_printed;

// The recipe begins here.
async fn campaign(redlock: &Redlock) -> Error {
    let ttl = Duration::from_secs(10);
    loop {
        let elected = async |lease: Lease| {
            // The term is a number that increases with each new leader.
            if let Some(term) = lease.fence() {
                lead(term, lease).await;
            }
        };
        match redlock.using("leader", ttl, elected).fenced().retry_forever().await {
            // The leader resigned. Let another candidate take over.
            Ok(()) => tokio::time::sleep(ttl).await,
            // The lock was lost. Campaign again.
            Err(Error::Lost(_)) => {}
            // The builder's `acquire_timeout` or `max_attempts` ended the wait.
            Err(Error::Contended(_) | Error::NoQuorum(_)) => tokio::time::sleep(ttl / 50).await,
            // A rejected login can be temporary, for example while the servers restart.
            Err(error @ Error::Rejected(_)) => {
                eprintln!("cannot campaign: {error}");
                tokio::time::sleep(ttl).await;
            }
            // The request is invalid, so retrying cannot help.
            Err(error) => return error,
        }
    }
}
// The recipe ends here.

#[test]
fn leader_recipe_matches_the_page() {
    assert_recipe_is_printed(include_str!("leader_recipe.rs"), include_str!("../../../docs/recipes.md"));
}

#[rstest]
#[case::acquire_timeout(|builder: RedlockBuilder| builder.acquire_timeout(s(5)))]
#[case::max_attempts(|builder: RedlockBuilder| builder.max_attempts(3))]
fn standbys_keep_campaigning_beyond_the_limit_of_their_builder(
    #[case] limit: fn(RedlockBuilder) -> RedlockBuilder,
) {
    Harness::new(3).test(async |harness| {
        RUNTIME.set(Some(harness.runtime.clone()));
        LEADERS.take();
        harness.nodes.iter().for_each(|node| node.delay_requests(ms(1)));
        let managers = [(); 3].map(|()| limit(harness.builder()).build().unwrap());
        let mut candidates = select_all(managers.iter().map(|redlock| Box::pin(campaign(redlock))));
        let mut terms_after = async |duration| {
            if let Some((error, ..)) = harness.cancel_after(duration, &mut candidates).await {
                panic!("a candidate gave up: {error}");
            }
            LEADERS.with_borrow(Vec::len)
        };

        harness.nodes[1..].iter().for_each(|node| node.shut_down());
        assert_eq!(terms_after(s(20)).await, 0);
        harness.nodes[1].start();
        assert_eq!(terms_after(s(5)).await, 1);
        // A leader that has resigned sleeps for 10 s, so only a standby can take over this soon.
        assert_eq!(terms_after(2 * TERM).await, 3);
        assert!(LEADERS.take().is_sorted_by(|earlier, later| earlier < later));
    });
}

/// Each candidate makes the recipe's call. After resigning, it sleeps for long enough that the other three
/// candidates can lead once each, instead of for one TTL.
#[rstest]
fn long_sleep_after_resigning_lets_a_distant_candidate_lead(
    #[values(1, 2, 3)] seed: u64,
    #[values(0, 1)] servers_down: usize,
) {
    Harness::seeded(seed, 3).test(async |harness| {
        harness.nodes[..servers_down].iter().for_each(|node| node.shut_down());
        let (ttl, pause) = (s(10), 3 * TERM + s(1));
        let round_trips = [ms(1), ms(1), ms(1), ms(21)];
        let terms = RefCell::new([0_u32; 4]);
        let campaign = async |candidate: usize| {
            let redlock = harness.redlock_over(|node| {
                Distant::standalone(node, harness.runtime.clone(), round_trips[candidate])
            });
            loop {
                let elected = |_| harness.runtime.sleep(TERM);
                redlock.using("leader", ttl, elected).fenced().retry_forever().await.unwrap();
                terms.borrow_mut()[candidate] += 1;
                harness.runtime.sleep(pause).await;
            }
        };
        // The extra half term covers the handoffs, and the time in which all candidates sleep.
        harness.cancel_after(12 * TERM + TERM / 2, join_all((0..4).map(campaign))).await;
        assert_eq!(terms.into_inner(), [3; 4], "terms of each candidate");
    });
}

async fn lead(term: NonZeroU64, _lease: Lease) {
    LEADERS.with_borrow_mut(|terms| terms.push(term));
    tokio::time::sleep(TERM).await;
}

/// Replaces tokio's timer in the recipe, so that the recipe runs unchanged in simulated time.
mod tokio {
    pub(super) mod time {
        use std::time::Duration;

        use redlock_core::Runtime;

        pub(crate) async fn sleep(duration: Duration) {
            super::super::RUNTIME.with_borrow(|runtime| runtime.as_ref().unwrap().sleep(duration)).await;
        }
    }
}

thread_local! {
    static RUNTIME: RefCell<Option<SimRuntime>> = const { RefCell::new(None) };
    /// The term of each leader so far.
    static LEADERS: RefCell<Vec<NonZeroU64>> = const { RefCell::new(Vec::new()) };
}

/// How long a leader works before it resigns.
const TERM: Duration = Duration::from_mins(1);
