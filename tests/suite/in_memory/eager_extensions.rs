//! Tests `Lock::keep_alive_eagerly`, with which `redlock run` extends its lock. By default, the command stops
//! its job when only a third of the TTL is left, so a job survives only if the validity stays above that.

use std::{ops::RangeInclusive, pin::pin, time::Duration};

use redlock_core::{LockRequest, MemoryBackend};
use redlock_tests::harness::{Harness, ms, s};
use rstest::rstest;

/// A fault that affects all nodes.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Down,
    Hang,
    /// Requests that are sent during the fault are never answered.
    Silence,
    /// Every reply takes 2 s.
    Slow,
}

impl Fault {
    fn begin(self, node: &MemoryBackend) {
        match self {
            Self::Down => node.shut_down(),
            Self::Hang => node.stop(),
            Self::Silence => node.delay_replies(s(3_600)),
            Self::Slow => node.delay_replies(s(2)),
        }
    }
}

/// Makes `node` healthy. Its replies take some time, so that a fault can begin during an extension.
fn heal(node: &MemoryBackend) {
    node.start();
    node.delay_replies(ms(100));
}

/// Returns whether a job survives a fault that begins after `start` ms, and lasts for `length` ms.
fn survives(fault: Fault, start: u64, length: u64, configure: fn(LockRequest) -> LockRequest) -> bool {
    Harness::seeded(start, 3).test(async |harness| {
        harness.nodes.iter().for_each(heal);
        let guard = configure(harness.redlock().lock("x", TTL)).await.unwrap().keep_alive_eagerly();
        let mut job = pin!(async {
            harness.sleep(start).await;
            harness.nodes.iter().for_each(|node| fault.begin(node));
            harness.sleep(length).await;
            harness.nodes.iter().for_each(heal);
            harness.sleep(30_000).await;
        });
        while guard.remaining() > TTL / 3 {
            if harness.cancel_after(guard.remaining() - TTL / 3, &mut job).await.is_some() {
                return true;
            }
        }
        false
    })
}

/// Follows the extensions for `duration`, and checks that they are `expected` seconds apart. The first
/// interval counts from this call.
async fn assert_intervals(harness: &Harness, duration: Duration, expected: RangeInclusive<u64>) {
    let end = harness.now() + duration;
    while harness.now() < end {
        let interval = until_extension(harness).await;
        assert!((s(*expected.start())..=s(*expected.end())).contains(&interval), "{interval:?}");
    }
}

/// Waits for the next extension, for at most the TTL, and returns how long that took.
async fn until_extension(harness: &Harness) -> Duration {
    let (start, before) = (harness.now(), harness.nodes[0].requests());
    while harness.nodes[0].requests() == before && harness.now() < start + TTL {
        harness.sleep(100).await;
    }
    harness.now() - start
}

#[rstest]
#[case::plain(|request| request)]
#[case::fenced(LockRequest::fenced)]
#[case::shared(LockRequest::shared)]
fn job_survives_an_outage_of_10_s_at_every_phase(
    #[case] configure: fn(LockRequest) -> LockRequest,
    #[values(Fault::Down, Fault::Hang, Fault::Silence)] fault: Fault,
) {
    for start in (0..15_000).step_by(50) {
        assert!(survives(fault, start, 10_000, configure), "the outage began after {start} ms");
    }
}

/// The job is at risk from one TTL before the minimum hold ends until the first eager extension, which is due
/// up to 3 s after the hold ends.
#[rstest]
fn job_survives_an_outage_of_10_s_except_around_the_end_of_the_minimum_hold(
    #[values(Fault::Down, Fault::Hang, Fault::Silence)] fault: Fault,
) {
    let survives = |start| survives(fault, start, 10_000, |request| request.min_hold(s(60)));
    for start in (0..30_000).chain(63_000..78_000).step_by(200) {
        assert!(survives(start), "the outage began after {start} ms");
    }
    assert!(!(60_000..63_000).step_by(100).all(survives), "the manual's exception can be narrowed");
}

#[test]
fn outage_of_about_3_s_can_stop_a_job_in_the_last_ttl_of_the_minimum_hold() {
    let survives = |start| survives(Fault::Down, start, 3_300, |request| request.min_hold(s(60)));
    assert!(!(30_000..60_000).step_by(20).all(survives));
}

#[test]
fn job_survives_replies_after_2_s_at_every_phase() {
    for start in (0..15_000).step_by(100) {
        assert!(survives(Fault::Slow, start, 60_000, |request| request), "slow after {start} ms");
    }
}

#[rstest]
fn job_never_survives_an_outage_of_20_s(#[values(Fault::Down, Fault::Hang, Fault::Silence)] fault: Fault) {
    for start in (0..6_000).step_by(100) {
        assert!(!survives(fault, start, 20_000, |request| request), "the outage began after {start} ms");
    }
}

#[test]
fn eager_extensions_are_2_to_3_s_apart() {
    Harness::new(3).test(async |harness| {
        let _guard = harness.redlock().lock("x", TTL).await.unwrap().keep_alive_eagerly();
        assert_intervals(harness, s(300), 2..=3).await;
    });
}

#[test]
fn extensions_keep_the_usual_intervals_until_the_minimum_hold_has_passed() {
    for seed in 0..20 {
        Harness::seeded(seed, 3).test(async |harness| {
            let end = harness.now() + s(50);
            let _guard = harness.redlock().lock("x", TTL).min_hold(s(50)).await.unwrap().keep_alive_eagerly();
            while harness.now() <= end {
                let interval = until_extension(harness).await;
                let is_early = interval < s(10) && harness.now() <= end;
                assert!(!is_early && interval <= s(15), "seed {seed}: {interval:?}");
            }
            assert!(harness.now() <= end + s(3), "seed {seed}");
            assert_intervals(harness, s(30), 2..=3).await;
        });
    }
}

#[rstest]
fn keep_alive_and_using_keep_their_intervals(#[values(0, 50)] min_hold: u64) {
    Harness::new(1).test(async |harness| {
        let request = harness.redlock().lock("x", TTL).min_hold(s(min_hold));
        let guard = request.clone().await.unwrap().keep_alive();
        assert_intervals(harness, s(300), 10..=15).await;
        guard.unlock().await.unwrap();
        request.using(|_| assert_intervals(harness, s(300), 10..=15)).await.unwrap();
    });
}

/// The command's default TTL.
const TTL: Duration = Duration::from_secs(30);
