//! Tests the chaos run, in which worker processes compete for locks on real servers while faults are
//! injected. Two tests break mutual exclusion on purpose, to show that the run's checker detects violations.
//! A third test injects only faults that the lock must survive, and expects no violation.

use std::{path::Path, time::Duration};

use redlock_tests::{
    harness::adapter::Adapter,
    stress::chaos::{Broken, Fault, Plan, Report, Violation, run},
};
use tempfile::TempDir;

/// The maximum number of chaos runs that a test makes while waiting for a conclusive result.
const MAX_RUNS: usize = 20;

fn short_run(faults: Vec<Fault>, broken: Option<Broken>) -> Report {
    let folder = TempDir::new().unwrap();
    let plan = Plan {
        length: Duration::from_secs(4),
        calm: Duration::from_secs(1),
        recovery_timeout: Duration::from_secs(1),
        seed: 1,
        workers: 6,
        nodes: 3,
        adapters: vec![Adapter::RedisRs, Adapter::Fred],
        fenced: true,
        faults,
        broken,
        folder: folder.path().to_owned(),
    };
    run(&plan, Path::new(env!("CARGO_BIN_EXE_chaos"))).unwrap()
}

#[test]
fn checker_detects_overlaps_and_lost_updates_without_mutual_exclusion() {
    let mut violations = Vec::new();
    // On a busy machine, the workers of a single run may acquire too few locks to cause both kinds of
    // violation, so collect the violations of several runs.
    let seen = (0..MAX_RUNS).any(|_| {
        violations.extend(short_run(vec![], Some(Broken::OwnLocks)).verdict.violations);
        violations.iter().any(|found| matches!(found, Violation::Overlap { .. }))
            && violations.iter().any(|found| matches!(found, Violation::LostUpdate { .. }))
    });
    assert!(seen, "{violations:?}");
}

#[test]
fn checker_detects_two_holders_when_all_nodes_lose_their_data() {
    // Flushing the servers causes a violation only if one worker holds a lock while another worker requests
    // it. That is usually the case, but not always, so allow several runs.
    let seen = (0..MAX_RUNS).any(|_| !short_run(vec![Fault::Flush], None).verdict.violations.is_empty());
    assert!(seen, "no violation was detected in {MAX_RUNS} runs");
}

#[test]
fn mutual_exclusion_holds_under_the_faults_that_redlock_is_designed_to_tolerate() {
    // On a busy machine, a run may end before any worker has written. A violation in any run fails the test.
    let is_conclusive = (0..MAX_RUNS).any(|_| {
        let Report { verdict, complaints, .. } = short_run(Fault::survivable(), None);
        assert_eq!(verdict.violations, []);
        let is_about_fencing = |complaint: &&String| complaint.contains("fencing token");
        assert_eq!(complaints.iter().find(is_about_fencing), None);
        verdict.holds > 0 && verdict.writes > 0
    });
    assert!(is_conclusive, "no worker wrote under a lock in {MAX_RUNS} runs");
}
