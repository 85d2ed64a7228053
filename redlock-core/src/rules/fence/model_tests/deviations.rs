//! Checks that the model checker can find bugs. Each test injects deliberate bugs into the clients or the
//! nodes, one at a time, and expects a fencing token that is duplicated or out of order. The tests in
//! `guarantees.rs` check that the model holds without these bugs.

use super::{
    Expected::Breaks,
    Fencing, LARGE, SMALL,
    guarantees::{BOTH, X, Y, timed},
    setup::{Clocks, Deviation, Deviation::*, Loss, Setup},
};

/// Asserts that the search finds a violation when each of the `deviations` is injected into `setup`.
fn assert_detected<const N: usize, const A: usize>(
    max_states: usize,
    setup: Setup<A>,
    deviations: &[Deviation],
) {
    for deviation in deviations {
        Fencing::<N, A>::check(max_states, Breaks, &[Setup { deviation: Some(*deviation), ..setup }]);
    }
}

#[test]
fn model_detects_injected_client_and_node_bugs() {
    let client_bugs = [
        RaiseIsLeftOut,
        OneGrantIsAQuorum,
        OneRaiseIsAQuorum,
        HigherIsAcknowledged,
        HigherIsTheToken,
        OldAcknowledgementsCount,
        OldGrantsCount,
    ];
    let node_bugs =
        [GrantDoesNotCount, CountersEndWithKeys, RaiseNeedsNoKey, RaiseAcknowledgesHigher, RaiseLowers];
    assert_detected::<3, 3>(SMALL, Setup::PLAIN, &client_bugs);
    assert_detected::<3, 3>(SMALL, Setup::PLAIN, &node_bugs);
    assert_detected::<3, 2>(SMALL, Setup { executions: 2, ..Setup::PLAIN }, &[OneNodeVotesTwice]);
    assert_detected::<3, 3>(SMALL, Setup { extends: true, ..Setup::PLAIN }, &[ExtensionChangesTheToken]);
    assert_detected::<3, 3>(
        SMALL,
        Setup { clocks: Clocks::Any(&[0, 2]), ..Setup::PLAIN },
        &[ProposalReplaces],
    );
}

#[test]
fn model_detects_injected_bugs_in_multi_resource_locks() {
    let two = Setup { wants: [BOTH, Y], ..Setup::PLAIN };
    assert_detected::<3, 2>(SMALL, two, &[RaiseNeedsOneKey, RaiseChangesOneCounter, OneCounterCounts]);
    assert_detected::<3, 2>(SMALL, Setup { executions: 2, ..two }, &[PartlyHeldDoesNotCount]);
    let apart = Setup { wants: [BOTH, X, Y], first_counters: 0, ..Setup::PLAIN };
    assert_detected::<3, 3>(SMALL, apart, &[EachCountsForItself]);
}

#[test]
#[ignore = "a large model, for a release build"]
fn model_detects_injected_bugs_in_handling_clocks_and_deadlines_and_restarts() {
    let ahead = Setup { losses: 1, guard: 4, ..timed(8, &[0, 4]) };
    assert_detected::<3, 2>(LARGE, ahead, &[ProposalIsNotLimited]);
    let rolls_back = Setup { losses: 1, loss: Loss::Rollback, guard: 2, ..timed(7, &[0]) };
    assert_detected::<3, 2>(LARGE, rolls_back, &[DeadlineIsIgnored, GuardLetsRaisesPass]);
}
