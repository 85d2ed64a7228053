//! What holds, and how far: beyond the bounds of a promise, the model finds where it breaks.

use super::{
    Expected::{Breaks, Holds, HoldsSoFar},
    Fencing, HUGE, LARGE, SMALL,
    setup::{Clocks, Loss, Setup},
};

/// Proposals are 0. Some nodes lose their data.
fn lossy<const A: usize>(quorum: usize, losses: u8, loss: Loss) -> Setup<A> {
    Setup { quorum: Some(quorum), losses, loss, first_counters: 0, ..Setup::PLAIN }
}

/// Proposals are the clients' clocks. A round lasts no longer than a tick.
pub(super) fn timed<const A: usize>(end: u8, skews: &'static [i8]) -> Setup<A> {
    Setup { first_counters: 0, clocks: Clocks::Skewed { end, skews }, patience: Some(1), ..Setup::PLAIN }
}

/// As `timed`, with a node that restarts empty.
fn guarded<const A: usize>(end: u8, skews: &'static [i8], guard: u8) -> Setup<A> {
    Setup { losses: 1, guard, ..timed(end, skews) }
}

/// As `timed`, with counters that expire.
fn expiring(end: u8, skews: &'static [i8], ttl: u8) -> Setup<2> {
    Setup { counter_ttl: Some(ttl), ..timed(end, skews) }
}

const TRUE_CLOCKS: &[i8] = &[0];
const SKEWED_CLOCKS: &[i8] = &[-1, 0, 1];
/// Proposals of 0, whatever the time.
const NO_CLOCKS: &[i8] = &[-100];

pub(super) const X: u8 = 1;
pub(super) const Y: u8 = 2;
pub(super) const BOTH: u8 = X | Y;

#[test]
fn tokens_are_unique_and_in_order() {
    let new = Setup { first_counters: 0, ..Setup::PLAIN };
    let any_proposal = Setup { clocks: Clocks::Any(&[0, 3]), ..new };
    let extended_and_put_back = Setup { put_backs: 1, extends: true, ..new };
    let several_resources = Setup { wants: [BOTH, Y], ..new };
    let setups = [Setup::PLAIN, any_proposal, extended_and_put_back, several_resources];
    Fencing::<3, 2>::check(SMALL, Holds, &setups);
    Fencing::<3, 3>::check(15_000, HoldsSoFar, &[Setup { first_counters: 0, ..Setup::PLAIN }]);
}

#[test]
fn tokens_outlive_as_many_losses_as_quorums_have_nodes_in_common_less_one() {
    Fencing::<3, 2>::check(SMALL, Holds, &[lossy(3, 1, Loss::All)]);
    Fencing::<3, 2>::check(SMALL, Breaks, &[lossy(2, 1, Loss::All), lossy(2, 1, Loss::Rollback)]);
    Fencing::<4, 2>::check(SMALL, Breaks, &[lossy(3, 2, Loss::All), lossy(2, 0, Loss::All)]);
}

#[test]
fn clocks_and_a_guard_make_up_for_losses() {
    Fencing::<3, 2>::check(SMALL, Breaks, &[guarded(4, TRUE_CLOCKS, 0), expiring(6, NO_CLOCKS, 3)]);
}

#[test]
#[ignore = "a large model, for a release build"]
fn large_models_hold() {
    let two = [
        Setup { keys_vanish_in_steps: true, ..Setup::PLAIN },
        Setup { first_counters: 3, ..Setup::PLAIN },
        Setup { clocks: Clocks::Any(&[0, 2, 4]), ..Setup::PLAIN },
        Setup { put_backs: 1, extends: true, ..Setup::PLAIN },
        Setup { wants: [BOTH, Y], ..Setup::PLAIN },
    ];
    Fencing::<3, 2>::check(LARGE, Holds, &two);
    let new = Setup { first_counters: 0, ..Setup::PLAIN };
    let three = [
        Setup::PLAIN,
        Setup { clocks: Clocks::Any(&[0, 3]), ..new },
        Setup { wants: [BOTH, X, Y], ..new },
        Setup { wants: [BOTH, BOTH, Y], ..new },
    ];
    Fencing::<3, 3>::check(LARGE, Holds, &three);
    Fencing::<4, 2>::check(LARGE, Holds, &[Setup::PLAIN]);
    Fencing::<5, 2>::check(LARGE, Holds, &[Setup::PLAIN]);
}

#[test]
#[ignore = "a large model, for a release build"]
fn huge_models_hold_so_far() {
    let twice = Setup { executions: 2, first_counters: 0, ..Setup::PLAIN };
    Fencing::<3, 2>::check(HUGE, HoldsSoFar, &[twice, Setup { wants: [BOTH, Y], ..twice }]);
    let new = Setup { first_counters: 0, ..Setup::PLAIN };
    let extended_and_put_back = Setup { extends: true, put_backs: 1, ..new };
    let in_steps = Setup { keys_vanish_in_steps: true, ..new };
    Fencing::<3, 3>::check(HUGE, HoldsSoFar, &[extended_and_put_back, in_steps, guarded(5, TRUE_CLOCKS, 2)]);
    Fencing::<3, 4>::check(HUGE, HoldsSoFar, &[Setup { first_counters: 0, ..Setup::PLAIN }]);
    Fencing::<5, 3>::check(HUGE, HoldsSoFar, &[new]);
}

#[test]
#[ignore = "a large model, for a release build"]
fn large_models_with_losses_keep_their_promises() {
    Fencing::<3, 3>::check(LARGE, Holds, &[lossy(3, 2, Loss::All)]);
    Fencing::<3, 2>::check(LARGE, Holds, &[lossy(3, 2, Loss::Rollback)]);
    Fencing::<3, 2>::check(LARGE, Breaks, &[lossy(3, 3, Loss::All)]);
    Fencing::<4, 2>::check(LARGE, Holds, &[lossy(3, 1, Loss::All)]);
    Fencing::<5, 2>::check(LARGE, Holds, &[lossy(4, 2, Loss::All)]);
    Fencing::<5, 2>::check(LARGE, Breaks, &[lossy(3, 1, Loss::All), lossy(4, 3, Loss::All)]);
}

#[test]
#[ignore = "a large model, for a release build"]
fn large_models_with_clocks_keep_their_promises() {
    let all_lost = Setup { losses: 3, ..guarded(6, TRUE_CLOCKS, 2) };
    let holds = [
        guarded(7, TRUE_CLOCKS, 2),
        all_lost,
        guarded(8, SKEWED_CLOCKS, 4),
        expiring(7, TRUE_CLOCKS, 2),
        expiring(8, SKEWED_CLOCKS, 4),
    ];
    Fencing::<3, 2>::check(LARGE, Holds, &holds);
    let rolled_back = Setup { losses: 2, loss: Loss::Rollback, ..guarded(6, TRUE_CLOCKS, 2) };
    Fencing::<3, 2>::check(HUGE, HoldsSoFar, &[rolled_back, guarded(8, &[0, 4], 4)]);
    let breaks = [
        guarded(5, TRUE_CLOCKS, 1),
        guarded(7, SKEWED_CLOCKS, 3),
        guarded(8, &[0, -4], 4),
        expiring(7, TRUE_CLOCKS, 1),
        expiring(7, SKEWED_CLOCKS, 3),
    ];
    Fencing::<3, 2>::check(LARGE, Breaks, &breaks);
}
