//! Sets up and checks the fencing tokens of a run. [`FencingPlan`] chooses the fence quorum and the skew of
//! the wall clocks, which together determine how much loss of counters the library must tolerate.
//! [`TokenHistory`] checks that each new fencing token is unique and higher than the tokens of earlier
//! holders.

use std::{num::NonZeroU64, time::Duration};

use rand::{RngExt, SeedableRng, rngs::ChaCha8Rng, seq::IndexedRandom};
use redlock_core::Resources;

use super::{
    checks::common_resource,
    faults::{Fault, Faults},
};
use crate::harness::sim_runtime::SimRuntime;

/// Whether a run uses fencing tokens. With `Sometimes`, half of the seeds do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Fencing {
    Never,
    #[default]
    Sometimes,
    Always,
}

impl Fencing {
    /// Decides whether this run uses fencing tokens. Always draws a random number, so that the later random
    /// choices are the same for all three settings.
    pub(super) fn choose(self, rng: &mut ChaCha8Rng) -> bool {
        let drawn = rng.random_bool(0.5);
        self == Self::Always || self == Self::Sometimes && drawn
    }
}

/// The settings for fencing tokens in one run.
#[derive(Clone, Copy, Debug)]
pub(super) struct FencingPlan {
    /// The value that clients pass to `fence_quorum`.
    pub(super) quorum: usize,
    /// Whether all wall clocks stay within [`SMALL_SKEW`] of the true time.
    pub(super) clocks_agree: bool,
    /// Whether the restart guard reliably stops a restarted node from voting too early. This is `false` if
    /// clocks can jump, even with the guard enabled.
    pub(super) guard: bool,
}

/// How soon a node serves requests again after losing its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Restart {
    AtOnce,
    /// Only after all locks from before the loss have expired.
    Late,
}

/// All fencing tokens that were issued in a run, and statistics about them.
#[derive(Debug, Default)]
pub(super) struct TokenHistory {
    issued: Vec<IssuedToken>,
    /// The number of locks that took one, two, and more than two round trips to acquire.
    pub(super) round_trips: [u64; 3],
    pub(super) misordered_tokens: u64,
}

#[derive(Debug)]
struct IssuedToken {
    resources: Resources,
    fence: NonZeroU64,
    /// The time at which the client reported the lock, which is at or slightly after its acquisition.
    acquired_at: Duration,
}

impl FencingPlan {
    /// Chooses random settings, and skews the wall clocks of `processes` accordingly. Returns `None` if this
    /// run does not use fencing tokens.
    pub(super) fn random<'a>(
        fencing: Fencing,
        guard: bool,
        seed: u64,
        nodes: usize,
        faults: Faults,
        processes: impl Iterator<Item = &'a SimRuntime>,
    ) -> Option<Self> {
        let mut rng = ChaCha8Rng::seed_from_u64(seed.rotate_left(16));
        if !fencing.choose(&mut rng) {
            return None;
        }
        let majority = nodes / 2 + 1;
        let quorum = if rng.random_bool(0.6) { majority } else { rng.random_range(majority..=nodes) };
        let max_skew = *MAX_SKEWS.choose(&mut rng).expect("MAX_SKEWS is not empty");
        for process in processes {
            let skew = if max_skew > 0 { rng.random_range(-max_skew..=max_skew) } else { NO_CLOCK };
            process.skew_wall_clock(skew);
        }
        let clocks_keep_time = !faults.has(Fault::Drift) && !faults.has(Fault::FreezeClient);
        let clocks_agree = max_skew == SMALL_SKEW && clocks_keep_time;
        let guard = guard && !faults.has(Fault::Jump);
        Some(Self { quorum, clocks_agree, guard })
    }

    /// Returns whether the wall clocks keep fencing tokens in order after a node loses its counters.
    ///
    /// Clients propose their wall clock time as the next token. That proposal exceeds the lost counter if the
    /// clocks agree and the node does not vote again too soon.
    pub(super) fn clocks_cover_counter_loss(self, restart: Restart) -> bool {
        self.clocks_agree && (restart == Restart::Late || self.guard)
    }

    /// Returns the number of nodes that may lose their counters regardless of the clocks. Any two quorums
    /// must still share at least one node that has kept its counter.
    pub(super) fn tolerated_counter_losses(self, nodes: usize) -> usize {
        2 * self.quorum - nodes - 1
    }
}

impl TokenHistory {
    /// Records the fencing token of a lock that was acquired at `now`, in an attempt that started at `began`.
    ///
    /// Returns an error if another lock on one of these resources had the same token, or had a higher token
    /// and was acquired before `began`.
    pub(super) fn add(
        &mut self,
        resources: &Resources,
        fence: NonZeroU64,
        began: Duration,
        now: Duration,
    ) -> Result<(), String> {
        let conflicting =
            || self.issued.iter().filter(|other| common_resource(&other.resources, resources).is_some());
        let same = conflicting().find(|other| other.fence == fence);
        let higher = conflicting().find(|other| other.acquired_at < began && other.fence > fence);
        let checked = match (same, higher) {
            (Some(same), _) => Err(format!("fencing token {fence} twice, before at {:?}", same.acquired_at)),
            (None, Some(higher)) => {
                let IssuedToken { fence: before, acquired_at, .. } = higher;
                Err(format!("fencing token {fence} of a round of {began:?}, but {before} at {acquired_at:?}"))
            }
            (None, None) => Ok(()),
        };
        self.issued.push(IssuedToken { resources: resources.clone(), fence, acquired_at: now });
        checked
    }
}

/// The limits on wall clock skew that a run chooses from, in milliseconds: a negligible skew, a skew that
/// makes nodes cap the proposed tokens, and a skew of days. Zero stands for machines without a wall clock.
const MAX_SKEWS: [i64; 4] = [SMALL_SKEW, 30_000, 400_000_000, 0];
/// A skew in milliseconds that is small enough for the restart guard to keep fencing tokens in order.
///
/// The guard must last longer than an attempt plus twice the skew. Even the slowest successful attempt is
/// shorter than the guard by the drift allowance, and twice this skew fits into that allowance.
const SMALL_SKEW: i64 = 20;
/// A skew in milliseconds that sets a wall clock back to 1970, which simulates a machine without a clock.
const NO_CLOCK: i64 = -4_000_000_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    fn number(number: u64) -> NonZeroU64 {
        NonZeroU64::new(number).unwrap()
    }

    #[test]
    fn duplicate_and_out_of_order_fencing_tokens_are_detected() {
        let second = Duration::from_secs;
        let mut tokens = TokenHistory::default();
        let mut add = |resources: &[&str], fence, began, acquired_at| {
            tokens.add(
                &resources.iter().copied().collect(),
                number(fence),
                second(began),
                second(acquired_at),
            )
        };
        add(&["a"], 5, 0, 1).unwrap();
        add(&["a"], 4, 1, 2).unwrap();
        add(&["b"], 4, 1, 3).unwrap();
        assert!(add(&["a"], 5, 0, 4).unwrap_err().contains("twice"));
        assert!(add(&["a", "b"], 3, 2, 5).unwrap_err().contains("but 5 at 1s"));
        add(&["a", "b"], 6, 2, 6).unwrap();
        assert!(add(&["b"], 2, 7, 8).is_err());
    }
}
