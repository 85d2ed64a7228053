//! The results of a run. A successful run returns a [`Summary`] with statistics, which show that the run
//! exercised the intended faults and outcomes. A failed run returns a [`Violation`].

use std::{fmt, time::Duration};

use super::FaultCounts;

/// The statistics of a run that passed all checks, or the sum of several such runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The number of times that each [`Outcome`] occurred, indexed by `outcome as usize`.
    pub outcomes: [u64; Outcome::COUNT],
    /// For each client, the outcomes of its operations in the order in which they occurred.
    pub outcomes_by_client: Vec<Vec<Outcome>>,
    /// The number of times that each fault was injected.
    pub injected: FaultCounts,
    /// The number of times that two clients held the same resource at once. This is zero unless the faults
    /// break an assumption of the lock.
    pub overlaps: u64,
    /// The number of requests that the clients sent.
    pub requests: u64,
    /// The number of fenced locks that took one, two, and more than two round trips to acquire. Locks
    /// acquired through `using` are not counted.
    pub round_trips: [u64; 3],
    /// The number of fencing tokens that were duplicated or out of order. This is zero unless the faults
    /// break an assumption of fencing tokens.
    pub misordered_tokens: u64,
}

/// The outcome of a client's operation. `simulate` prints the variant names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Outcome {
    Won,
    Contended,
    NoQuorum,
    Lost,
    Unlocked,
    /// The lock was unlocked before its `min_hold` had passed, so its keys stay on the nodes.
    Kept,
    /// A closure passed to `using` ran to completion.
    Used,
    Cancelled,
}

impl Outcome {
    pub(super) const COUNT: usize = 8;

    /// All outcomes.
    pub const ALL: [Self; Self::COUNT] = [
        Self::Won,
        Self::Contended,
        Self::NoQuorum,
        Self::Lost,
        Self::Unlocked,
        Self::Kept,
        Self::Used,
        Self::Cancelled,
    ];
}

impl Summary {
    /// Adds the counts of another run to this summary. `outcomes_by_client` is not merged.
    pub fn add(&mut self, other: &Self) {
        for (mine, theirs) in self.outcomes.iter_mut().zip(other.outcomes) {
            *mine += theirs;
        }
        self.injected.add(&other.injected);
        self.overlaps += other.overlaps;
        self.requests += other.requests;
        self.round_trips.iter_mut().zip(other.round_trips).for_each(|(mine, theirs)| *mine += theirs);
        self.misordered_tokens += other.misordered_tokens;
    }
}

/// A failed check, which indicates a bug.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The seed of the run that failed.
    pub seed: u64,
    /// The simulated time from the start of the run to the failure.
    pub at: Duration,
    /// A description of the failure.
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "seed {} at {:?}: {}", self.seed, self.at, self.what)
    }
}
