//! Checks the guarantees of fencing tokens, and the limits of those guarantees. Configurations that meet the
//! documented assumptions must have no violation. Configurations just outside those assumptions, for example
//! with one data loss too many, must produce a violation.

use super::{
    Expected::{Breaks, Holds, HoldsSoFar},
    Fencing, HUGE, LARGE, SMALL,
    setup::{Clocks, Loss, Setup},
};

/// Returns a configuration in which nodes lose data up to `losses` times. Clients always propose 0, so only
/// the size of the quorum can keep fencing tokens in order.
fn lossy<const A: usize>(quorum: usize, losses: u8, loss: Loss) -> Setup<A> {
    Setup { quorum: Some(quorum), losses, loss, first_counters: 0, ..Setup::PLAIN }
}

/// Returns a configuration in which clients propose the time on their clocks, and each attempt must finish
/// within one tick.
pub(super) fn timed<const A: usize>(end: u8, skews: &'static [i8]) -> Setup<A> {
    Setup { first_counters: 0, clocks: Clocks::Skewed { end, skews }, patience: Some(1), ..Setup::PLAIN }
}

/// Returns a `timed` configuration in which one node restarts without its data, and then cannot vote for
/// `guard` ticks.
fn guarded<const A: usize>(end: u8, skews: &'static [i8], guard: u8) -> Setup<A> {
    Setup { losses: 1, guard, ..timed(end, skews) }
}

/// Returns a `timed` configuration in which a counter can expire `ttl` ticks after its last change.
fn expiring(end: u8, skews: &'static [i8], ttl: u8) -> Setup<2> {
    Setup { counter_ttl: Some(ttl), ..timed(end, skews) }
}

const EXACT_CLOCKS: &[i8] = &[0];
const SKEWED_CLOCKS: &[i8] = &[-1, 0, 1];
/// A clock that is so far behind that clients always propose 0, as if they had no clock.
const NO_CLOCKS: &[i8] = &[-100];

/// The bit for the first resource in `Setup::wants`.
pub(super) const X: u8 = 1;
/// The bit for the second resource in `Setup::wants`.
pub(super) const Y: u8 = 2;
pub(super) const BOTH: u8 = X | Y;

#[test]
fn fencing_tokens_are_unique_and_in_order() {
    let zero_counters = Setup { first_counters: 0, ..Setup::PLAIN };
    let any_proposal = Setup { clocks: Clocks::Any(&[0, 3]), ..zero_counters };
    let extended_and_restored = Setup { put_backs: 1, extends: true, ..zero_counters };
    let several_resources = Setup { wants: [BOTH, Y], ..zero_counters };
    let setups = [Setup::PLAIN, any_proposal, extended_and_restored, several_resources];
    Fencing::<3, 2>::check(SMALL, Holds, &setups);
    Fencing::<3, 3>::check(15_000, HoldsSoFar, &[Setup { first_counters: 0, ..Setup::PLAIN }]);
}

/// Fencing tokens stay in order as long as any two quorums share at least one node that has kept its data.
#[test]
fn token_order_survives_data_loss_only_with_enough_quorum_overlap() {
    Fencing::<3, 2>::check(SMALL, Holds, &[lossy(3, 1, Loss::All)]);
    Fencing::<3, 2>::check(SMALL, Breaks, &[lossy(2, 1, Loss::All), lossy(2, 1, Loss::Rollback)]);
    Fencing::<4, 2>::check(SMALL, Breaks, &[lossy(3, 2, Loss::All), lossy(2, 0, Loss::All)]);
}

/// The order also breaks if counters expire and tokens are not based on clocks.
#[test]
fn losing_counters_breaks_token_order_if_restarted_servers_vote_immediately() {
    Fencing::<3, 2>::check(SMALL, Breaks, &[guarded(4, EXACT_CLOCKS, 0), expiring(6, NO_CLOCKS, 3)]);
}

#[test]
#[ignore = "a large model, for a release build"]
fn fencing_tokens_are_unique_and_in_order_in_large_models() {
    let two = [
        Setup { keys_vanish_in_steps: true, ..Setup::PLAIN },
        Setup { first_counters: 3, ..Setup::PLAIN },
        Setup { clocks: Clocks::Any(&[0, 2, 4]), ..Setup::PLAIN },
        Setup { put_backs: 1, extends: true, ..Setup::PLAIN },
        Setup { wants: [BOTH, Y], ..Setup::PLAIN },
    ];
    Fencing::<3, 2>::check(LARGE, Holds, &two);
    let zero_counters = Setup { first_counters: 0, ..Setup::PLAIN };
    let three = [
        Setup::PLAIN,
        Setup { clocks: Clocks::Any(&[0, 3]), ..zero_counters },
        Setup { wants: [BOTH, X, Y], ..zero_counters },
        Setup { wants: [BOTH, BOTH, Y], ..zero_counters },
    ];
    Fencing::<3, 3>::check(LARGE, Holds, &three);
    Fencing::<4, 2>::check(LARGE, Holds, &[Setup::PLAIN]);
    Fencing::<5, 2>::check(LARGE, Holds, &[Setup::PLAIN]);
}

#[test]
#[ignore = "a large model, for a release build"]
fn partial_search_of_huge_models_finds_no_violation() {
    let twice = Setup { executions: 2, first_counters: 0, ..Setup::PLAIN };
    Fencing::<3, 2>::check(HUGE, HoldsSoFar, &[twice, Setup { wants: [BOTH, Y], ..twice }]);
    let zero_counters = Setup { first_counters: 0, ..Setup::PLAIN };
    let extended_and_restored = Setup { extends: true, put_backs: 1, ..zero_counters };
    let in_steps = Setup { keys_vanish_in_steps: true, ..zero_counters };
    Fencing::<3, 3>::check(HUGE, HoldsSoFar, &[extended_and_restored, in_steps, guarded(5, EXACT_CLOCKS, 2)]);
    Fencing::<3, 4>::check(HUGE, HoldsSoFar, &[Setup { first_counters: 0, ..Setup::PLAIN }]);
    Fencing::<5, 3>::check(HUGE, HoldsSoFar, &[zero_counters]);
}

#[test]
#[ignore = "a large model, for a release build"]
fn quorum_overlap_limits_the_tolerated_data_loss_in_large_models() {
    Fencing::<3, 3>::check(LARGE, Holds, &[lossy(3, 2, Loss::All)]);
    Fencing::<3, 2>::check(LARGE, Holds, &[lossy(3, 2, Loss::Rollback)]);
    Fencing::<3, 2>::check(LARGE, Breaks, &[lossy(3, 3, Loss::All)]);
    Fencing::<4, 2>::check(LARGE, Holds, &[lossy(3, 1, Loss::All)]);
    Fencing::<5, 2>::check(LARGE, Holds, &[lossy(4, 2, Loss::All)]);
    Fencing::<5, 2>::check(LARGE, Breaks, &[lossy(3, 1, Loss::All), lossy(4, 3, Loss::All)]);
}

#[test]
#[ignore = "a large model, for a release build"]
fn token_order_needs_the_wait_after_restarts_and_counter_ttl_to_cover_clock_skew() {
    let all_lost = Setup { losses: 3, ..guarded(6, EXACT_CLOCKS, 2) };
    let holds = [
        guarded(7, EXACT_CLOCKS, 2),
        all_lost,
        guarded(8, SKEWED_CLOCKS, 4),
        expiring(7, EXACT_CLOCKS, 2),
        expiring(8, SKEWED_CLOCKS, 4),
    ];
    Fencing::<3, 2>::check(LARGE, Holds, &holds);
    let rolled_back = Setup { losses: 2, loss: Loss::Rollback, ..guarded(6, EXACT_CLOCKS, 2) };
    Fencing::<3, 2>::check(HUGE, HoldsSoFar, &[rolled_back, guarded(8, &[0, 4], 4)]);
    let breaks = [
        guarded(5, EXACT_CLOCKS, 1),
        guarded(7, SKEWED_CLOCKS, 3),
        guarded(8, &[0, -4], 4),
        expiring(7, EXACT_CLOCKS, 1),
        expiring(7, SKEWED_CLOCKS, 3),
    ];
    Fencing::<3, 2>::check(LARGE, Breaks, &breaks);
}
