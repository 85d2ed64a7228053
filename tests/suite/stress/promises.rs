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

/// In each of these seeds, a call's deadline cuts its attempt short. That attempt's keys then block the last
/// attempt of a second call of the same lock manager, so the second call returns `NoQuorum`.
#[rstest]
fn no_quorum_after_a_timed_out_attempt_is_not_a_false_alarm(
    #[values(2_362_625_662_847_676_555, 3_400_800, 3_402_875, 3_404_267)] seed: u64,
) {
    let verdict = check(seed);
    assert!(verdict.breaches.is_empty() && verdict.jobs[0] > 0, "{verdict}");
}
