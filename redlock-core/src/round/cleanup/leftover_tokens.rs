//! Remembers the lock tokens of recent attempts that too few nodes replied to.
//!
//! Such an attempt can leave keys that block the lock manager's next calls. A failed attempt never holds the
//! lock, so its keys must not count as a holder.

use std::{
    collections::HashSet,
    mem,
    sync::{Mutex, MutexGuard, PoisonError},
};

use crate::backend::inspect::HolderPrefix;

/// The leftover lock tokens of one lock manager. It keeps at least the latest [`GENERATION_SIZE`].
#[derive(Debug, Default)]
pub(crate) struct LeftoverTokens(Mutex<Generations>);

#[derive(Debug, Default)]
struct Generations {
    newer: HashSet<HolderPrefix>,
    older: HashSet<HolderPrefix>,
}

impl LeftoverTokens {
    pub(in crate::round) fn insert(&self, token: HolderPrefix) {
        let mut generations = self.generations();
        if generations.newer.len() == GENERATION_SIZE {
            generations.older = mem::take(&mut generations.newer);
        }
        generations.newer.insert(token);
    }

    pub(crate) fn contains(&self, token: HolderPrefix) -> bool {
        let generations = self.generations();
        generations.newer.contains(&token) || generations.older.contains(&token)
    }

    fn generations(&self) -> MutexGuard<'_, Generations> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// How many tokens a generation holds. Two full generations take about 75 kB, and the chance that they
/// contain a real holder's token prefix is below one in a million.
const GENERATION_SIZE: usize = 2_048;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latest_tokens_are_remembered_within_the_limit() {
        let token = |number: usize| HolderPrefix::of(format!("{number:08x}").as_bytes());
        let leftovers = LeftoverTokens::default();
        for number in 0..10_000 {
            assert!(!leftovers.contains(token(number)));
            leftovers.insert(token(number));
            assert!(leftovers.contains(token(number)));
            assert!(leftovers.contains(token(number.saturating_sub(2_047))), "{number}");
            let generations = leftovers.generations();
            assert!(generations.newer.len() + generations.older.len() <= 4_096, "{number}");
        }
    }
}
