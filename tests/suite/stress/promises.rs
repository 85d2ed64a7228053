//! Checks the promises about errors, time limits and throughput for a fixed range of seeds. The nightly
//! workflow runs fresh seeds.

use redlock_tests::stress::promises::check;
use rstest::rstest;

#[rstest]
fn promises_hold_for_random_workloads(#[values(0, 10, 20)] first_seed: u64) {
    for seed in first_seed..first_seed + 10 {
        let verdict = check(seed);
        assert!(verdict.breaches.is_empty() && verdict.jobs[0] > 0, "{verdict}");
    }
}
