//! Deliberate errors of clients and nodes. The model finds each, and holds without it: see promises.rs.

use super::{
    Expected::Breaks,
    Fencing, LARGE, SMALL,
    promises::{BOTH, X, Y, timed},
    setup::{Clocks, Deviation, Deviation::*, Loss, Setup},
};

fn finds<const N: usize, const A: usize>(most: usize, setup: Setup<A>, deviations: &[Deviation]) {
    for deviation in deviations {
        Fencing::<N, A>::check(most, Breaks, &[Setup { deviation: Some(*deviation), ..setup }]);
    }
}

#[test]
fn errors_of_clients_and_nodes_are_found() {
    let of_clients = [
        RaiseIsLeftOut,
        OneGrantIsAQuorum,
        OneRaiseIsAQuorum,
        HigherIsAcknowledged,
        HigherIsTheToken,
        OldAcknowledgementsCount,
        OldGrantsCount,
    ];
    let of_nodes =
        [GrantDoesNotCount, CountersEndWithKeys, RaiseNeedsNoKey, RaiseAcknowledgesHigher, RaiseLowers];
    finds::<3, 3>(SMALL, Setup::PLAIN, &of_clients);
    finds::<3, 3>(SMALL, Setup::PLAIN, &of_nodes);
    finds::<3, 2>(SMALL, Setup { executions: 2, ..Setup::PLAIN }, &[OneNodeVotesTwice]);
    finds::<3, 3>(SMALL, Setup { extends: true, ..Setup::PLAIN }, &[ExtensionChangesTheToken]);
    finds::<3, 3>(SMALL, Setup { clocks: Clocks::Any(&[0, 2]), ..Setup::PLAIN }, &[ProposalReplaces]);
}

#[test]
fn errors_of_nodes_with_several_resources_are_found() {
    let two = Setup { wants: [BOTH, Y], ..Setup::PLAIN };
    finds::<3, 2>(SMALL, two, &[RaiseNeedsOneKey, RaiseChangesOneCounter, OneCounterCounts]);
    finds::<3, 2>(SMALL, Setup { executions: 2, ..two }, &[PartlyHeldDoesNotCount]);
    let apart = Setup { wants: [BOTH, X, Y], first_counters: 0, ..Setup::PLAIN };
    finds::<3, 3>(SMALL, apart, &[EachCountsForItself]);
}

#[test]
#[ignore = "a large model, for a release build"]
fn errors_about_time_are_found() {
    let ahead = Setup { losses: 1, guard: 4, ..timed(8, &[0, 4]) };
    finds::<3, 2>(LARGE, ahead, &[ProposalIsNotLimited]);
    let rolls_back = Setup { losses: 1, loss: Loss::Rollback, guard: 2, ..timed(7, &[0]) };
    finds::<3, 2>(LARGE, rolls_back, &[DeadlineIsIgnored, GuardLetsRaisesPass]);
}
