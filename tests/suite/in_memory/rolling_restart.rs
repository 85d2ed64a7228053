//! Tests the procedures in `docs/restarts.md` that stop one server after another: restarts and replacements.
//! Each node comes back without the keys of the running jobs, and only a successful extension restores them.
//!
//! The pause lasts for three TTLs because a waiting client's attempts delay the restoration of a key,
//! especially on busy or distant servers.

use std::time::Duration;

use futures_util::future::{join, join_all};
use redlock_core::{Error, Runtime as _};
use redlock_tests::harness::{Harness, ms, s};
use rstest::rstest;

const TTL: Duration = Duration::from_secs(10);

/// What the operator does with each node.
#[derive(Clone, Copy, Debug)]
enum Maintenance {
    /// The node keeps its data, but is down for longer than the TTL, so its keys expire.
    Restart,
    /// An empty node takes over the address after this downtime.
    Replacement(Duration),
}

/// A replacement that keeps the address unreachable for the longest TTL, which is safe without `max_ttl`.
const SLOW_REPLACEMENT: Maintenance = Maintenance::Replacement(TTL);
/// A replacement without downtime, which only `max_ttl` makes safe in every case.
const QUICK_REPLACEMENT: Maintenance = Maintenance::Replacement(Duration::ZERO);

impl Maintenance {
    /// Stops and starts each node in turn, with a `pause` after each.
    async fn run(self, harness: &Harness, pause: Duration) {
        harness.runtime.sleep(TTL).await;
        for node in &harness.nodes {
            node.shut_down();
            match self {
                Self::Restart => {
                    harness.runtime.sleep(TTL + s(2)).await;
                    node.start();
                }
                Self::Replacement(downtime) => {
                    harness.runtime.sleep(downtime).await;
                    node.restart_empty();
                }
            }
            assert_eq!(node.get("job:0"), None);
            harness.runtime.sleep(pause).await;
        }
    }
}

/// Maintains three nodes with a `pause` after each, and returns the results of 40 jobs that run meanwhile.
fn maintain_under_jobs(
    seed: u64,
    maintenance: Maintenance,
    max_ttl: Option<Duration>,
    pause: Duration,
) -> Vec<Result<(), Error>> {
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
        join(join_all((0..40).map(job)), maintenance.run(harness, pause)).await.0
    })
}

#[rstest]
#[case::restart_without_the_guard(Maintenance::Restart, None, TTL + s(2))]
#[case::restart_without_the_guard_or_the_margin(Maintenance::Restart, None, TTL)]
#[case::restart_with_the_guard(Maintenance::Restart, Some(3 * TTL), 3 * TTL + s(2))]
#[case::replacement_without_the_guard(SLOW_REPLACEMENT, None, TTL + s(2))]
#[case::quick_replacement_with_the_guard(QUICK_REPLACEMENT, Some(TTL), TTL + s(2))]
#[case::slow_replacement_with_the_guard(SLOW_REPLACEMENT, Some(3 * TTL), 3 * TTL + s(2))]
fn documented_pause_between_servers_loses_no_lock(
    #[case] maintenance: Maintenance,
    #[case] max_ttl: Option<Duration>,
    #[case] pause: Duration,
) {
    for seed in 0..5 {
        let results = maintain_under_jobs(seed, maintenance, max_ttl, pause);
        assert!(results.iter().all(Result::is_ok), "seed {seed}: {results:?}");
    }
}

#[rstest]
#[case::restart_without_a_pause(Maintenance::Restart, None, s(0))]
#[case::restart_within_the_guard(Maintenance::Restart, Some(3 * TTL), TTL)]
#[case::replacement_without_a_pause(SLOW_REPLACEMENT, None, s(0))]
#[case::replacement_within_the_guard(SLOW_REPLACEMENT, Some(3 * TTL), TTL)]
fn holders_are_told_of_their_loss_if_the_pause_is_too_short(
    #[case] maintenance: Maintenance,
    #[case] max_ttl: Option<Duration>,
    #[case] pause: Duration,
) {
    let results = maintain_under_jobs(0, maintenance, max_ttl, pause);
    assert!(results.iter().all(|result| matches!(result, Err(Error::Lost(_)))), "{results:?}");
}

/// Restarts three nodes with a round trip of 50 ms while two writers wait for a reader. Returns whether the
/// reader has kept its lock.
fn reader_survives_restarts(seed: u64, max_ttl: Option<Duration>, pause: Duration) -> bool {
    Harness::seeded(seed, 3).test(async |harness| {
        let client = || {
            let builder = harness.builder_over(|node| {
                let connection = node.connect();
                connection.delay_requests(ms(25));
                connection.delay_replies(ms(25));
                connection
            });
            if let Some(max) = max_ttl { builder.max_ttl(max) } else { builder }.build().unwrap()
        };
        let reader = client().lock("job:0", TTL).shared().await.unwrap().keep_alive();
        let writer = async |delay| {
            harness.sleep(delay).await;
            client().lock("job:0", TTL).retry_forever().await
        };
        tokio::select! {
            biased;
            () = reader.lost() => false,
            result = writer(130) => panic!("a writer stopped waiting: {result:?}"),
            result = writer(370) => panic!("a writer stopped waiting: {result:?}"),
            () = Maintenance::Restart.run(harness, pause) => true,
        }
    })
}

/// A writer's attempt can occupy the restarted node just when the reader tries to restore its key there. That
/// loses the lock for about one seed in ten with the usual pause, so this test uses such seeds.
#[rstest]
fn reader_with_waiting_writers_needs_a_pause_of_three_ttls(#[values(7, 34, 39)] seed: u64) {
    assert!(
        !reader_survives_restarts(seed, None, TTL + s(2)),
        "this seed no longer shows the loss; choose another"
    );
    for max_ttl in [None, Some(TTL)] {
        assert!(reader_survives_restarts(seed, max_ttl, 3 * TTL), "{max_ttl:?}");
    }
}
