//! A generic model checker that runs a depth-first search through every reachable state of a [`Model`]. The
//! search stops at the first state that violates the model's properties, or when it reaches a state limit. To
//! save memory, it remembers only a 64-bit hash of each state that it has visited.

use std::{
    collections::HashSet,
    fmt,
    hash::{BuildHasher as _, BuildHasherDefault, Hash, Hasher},
};

/// A state machine, together with the properties that all of its reachable states must have.
pub(super) trait Model {
    type State: Copy + Hash + fmt::Debug;

    fn initial_states(&self) -> Vec<Self::State>;

    /// Adds every state that is reachable from `state` in one step to `into`.
    fn steps(&self, state: &Self::State, into: &mut Steps<Self::State>);

    /// Returns a canonical form of `state`, so that the search visits only one of several symmetric states.
    fn canonical(&self, state: &Self::State) -> Self::State;

    /// Returns a description of the property that `state` violates, if there is one.
    fn violation(&self, state: &Self::State) -> Option<&'static str>;

    /// Returns bit flags for the desirable situations that occur in `state`. Tests use the flags to detect a
    /// model that has no violations only because it makes no progress.
    fn witnesses(&self, state: &Self::State) -> u8;
}

/// A list of successor states. Each state is labeled with a description of the step and a number, such as a
/// counter value, for printing the path to a violation.
pub(super) type Steps<State> = Vec<((&'static str, u32), State)>;

/// The result of a search.
#[derive(Debug)]
pub(super) struct Explored {
    /// The number of states that the search visited.
    pub(super) states: usize,
    /// One bit for each noteworthy situation that the search has reached, as `Model::witnesses` defines them.
    /// A test checks these bits to make sure that the search did not pass merely because it never got there.
    pub(super) witnesses: u8,
    pub(super) end: End,
    /// The steps that lead to the last visited state. This may not be the shortest path. Each state is in
    /// canonical form, so nodes and attempts may swap positions from one step to the next.
    pub(super) path: Vec<String>,
}

/// The reason why a search ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// The search visited every state and found no violation.
    Holds,
    /// The search reached its state limit without finding a violation.
    OutOfBounds,
    Violated(&'static str),
}

/// Searches the states of `model` until it finds a violation, has visited every state, or has visited
/// `max_states` states.
pub(super) fn explore<M: Model>(model: &M, max_states: usize) -> Explored {
    let fingerprints = BuildHasherDefault::<FoldHasher>::default();
    // A hash collision would make the search skip a state. With 64-bit hashes and 10^8 states, the
    // probability of any collision is about 0.03%.
    let mut seen = HashSet::with_hasher(fingerprints.clone());
    let (mut to_visit, mut path) = (Vec::new(), Vec::new());
    let (mut states, mut witnesses, mut end) = (0, 0, End::Holds);
    let mut next: Steps<M::State> =
        model.initial_states().into_iter().map(|state| (("starts", 0), state)).collect();
    loop {
        for (step, state) in next.drain(..) {
            let state = model.canonical(&state);
            if seen.insert(fingerprints.hash_one(state)) {
                to_visit.push((path.len(), step, state));
            }
        }
        let Some((depth, step, state)) = to_visit.pop() else { break };
        path.truncate(depth);
        path.push((step, state));
        states += 1;
        witnesses |= model.witnesses(&state);
        if let Some(wrong) = model.violation(&state) {
            end = End::Violated(wrong);
            break;
        }
        if states >= max_states {
            end = End::OutOfBounds;
            break;
        }
        model.steps(&state, &mut next);
    }
    let path = path.iter().map(|(step, state)| format!("{step:?}\n      {state:?}")).collect();
    Explored { states, witnesses, end, path }
}

/// A fast hasher that multiplies each word by a constant and XORs the two halves of the product. The standard
/// hasher would take longer than computing a step of the model.
#[derive(Default)]
struct FoldHasher(u64);

impl Hasher for FoldHasher {
    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            let product = u128::from(self.0 ^ u64::from_le_bytes(word)) * 0xd6e8_feb8_6659_fd93;
            self.0 = (product as u64 ^ (product >> 64) as u64).wrapping_add(0x9e37_79b9_7f4a_7c15);
        }
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A small model for testing the search: two interchangeable counters that each count up to `bound`. The
    /// state `forbidden` is a violation.
    struct Counters {
        bound: u8,
        forbidden: [u8; 2],
    }

    impl Model for Counters {
        type State = [u8; 2];

        fn initial_states(&self) -> Vec<[u8; 2]> {
            vec![[0, 0]]
        }

        fn steps(&self, state: &[u8; 2], into: &mut Steps<[u8; 2]>) {
            for which in (0..2).filter(|which| state[*which] < self.bound) {
                let mut next = *state;
                next[which] += 1;
                into.push((("counts", 0), next));
            }
        }

        fn canonical(&self, state: &[u8; 2]) -> [u8; 2] {
            [state[0].min(state[1]), state[0].max(state[1])]
        }

        fn violation(&self, state: &[u8; 2]) -> Option<&'static str> {
            (*state == self.forbidden).then_some("forbidden")
        }

        fn witnesses(&self, state: &[u8; 2]) -> u8 {
            u8::from(*state == [self.bound; 2])
        }
    }

    #[test]
    fn search_visits_each_state_once_until_a_violation_or_the_limit() {
        let explored = |bound, forbidden| explore(&Counters { bound, forbidden }, 1000);
        let all = explored(9, [9, 0]);
        assert_eq!((all.end, all.states, all.witnesses), (End::Holds, 55, 1));
        let wrong = explored(9, [3, 4]);
        assert_eq!((wrong.end, wrong.path.len()), (End::Violated("forbidden"), 3 + 4 + 1));
        assert!(wrong.path[0].contains("[0, 0]") && wrong.path[7].contains("[3, 4]"), "{wrong:?}");
        let many = explored(99, [99, 0]);
        assert_eq!((many.end, many.states), (End::OutOfBounds, 1000));
    }
}
