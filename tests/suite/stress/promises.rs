//! Checks the promises about errors, time limits and throughput for fixed seeds. The nightly workflow runs
//! fresh seeds.

use redlock_tests::stress::promises::check;
use rstest::rstest;

#[rstest]
fn promises_hold_for_random_workloads(#[values(0, 10, 20)] first_seed: u64) {
    for seed in first_seed..first_seed + 10 {
        let verdict = check(seed);
        assert!(verdict.breaches.is_empty() && verdict.jobs[0] > 0, "{verdict}");
    }
}

/// In each seed, two calls share a lock manager. The first call's deadline cuts its attempt short. The
/// leftover keys block the second call's last attempt, so that call returns `NoQuorum`.
#[rstest]
fn checks_accept_no_quorum_after_a_timed_out_attempt(
    #[values(2_362_625_662_847_676_555, 3_400_800, 3_402_875, 3_404_267)] seed: u64,
) {
    let verdict = check(seed);
    assert!(verdict.breaches.is_empty() && verdict.jobs[0] > 0, "{verdict}");
}
