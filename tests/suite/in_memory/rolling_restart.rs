//! Tests the rolling restart that `docs/servers.md` describes. The nodes keep their data, but each is down
//! for longer than the TTL, so its keys expire. Only a lock's next extension restores them.

use std::time::Duration;

use futures_util::future::{join, join_all};
use redlock_core::{Error, Runtime as _};
use redlock_tests::harness::{Harness, s};
use rstest::rstest;

const TTL: Duration = Duration::from_secs(10);

/// Restarts three nodes with a `pause` after each, and returns the results of 40 jobs that run meanwhile.
fn restart_under_jobs(seed: u64, max_ttl: Option<Duration>, pause: Duration) -> Vec<Result<(), Error>> {
    Harness::seeded(seed, 3).test(async |harness| {
        let builder = harness.builder();
        let redlock = if let Some(max) = max_ttl { builder.max_ttl(max) } else { builder }.build().unwrap();
        let job = |number| {
            let request = redlock.lock(format!("job:{number}"), TTL);
            let request = match number % 3 {
                0 => request,
                1 => request.fenced(),
                _ => request.shared(),
            };
            request.using(|_| harness.runtime.sleep(18 * TTL)).into_future()
        };
        let restarts = async {
            harness.runtime.sleep(TTL).await;
            for node in &harness.nodes {
                node.shut_down();
                harness.runtime.sleep(TTL + s(2)).await;
                node.start();
                assert_eq!(node.get("job:0"), None);
                harness.runtime.sleep(pause).await;
            }
        };
        join(join_all((0..40).map(job)), restarts).await.0
    })
}

#[rstest]
#[case::without_the_guard(None, TTL + s(2))]
#[case::without_the_guard_or_the_margin(None, TTL)]
#[case::with_the_guard(Some(3 * TTL), 3 * TTL + s(2))]
fn documented_pause_between_restarts_loses_no_lock(
    #[case] max_ttl: Option<Duration>,
    #[case] pause: Duration,
) {
    for seed in 0..5 {
        let results = restart_under_jobs(seed, max_ttl, pause);
        assert!(results.iter().all(Result::is_ok), "seed {seed}: {results:?}");
    }
}

#[rstest]
#[case::no_pause(None, s(0))]
#[case::pause_within_the_guard(Some(3 * TTL), TTL)]
fn holders_are_told_of_their_loss_if_the_pause_is_too_short(
    #[case] max_ttl: Option<Duration>,
    #[case] pause: Duration,
) {
    let results = restart_under_jobs(0, max_ttl, pause);
    assert!(results.iter().all(|result| matches!(result, Err(Error::Lost(_)))), "{results:?}");
}
