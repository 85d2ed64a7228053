//! Depth-first search through every state of a model. Of a state that it has left it keeps a fingerprint.

use std::{
    collections::HashSet,
    fmt,
    hash::{BuildHasher as _, BuildHasherDefault, Hash, Hasher},
};

/// States, the steps between them, and what may not happen.
pub(super) trait Model {
    type State: Copy + Hash + fmt::Debug;

    fn first_states(&self) -> Vec<Self::State>;

    /// Adds every state that is one step away.
    fn steps(&self, state: &Self::State, into: &mut Steps<Self::State>);

    /// One state for all that differ in names only.
    fn representative(&self, state: &Self::State) -> Self::State;

    /// What is wrong with the state.
    fn violation(&self, state: &Self::State) -> Option<&'static str>;

    /// What the state shows to be possible, as bits.
    fn witnesses(&self, state: &Self::State) -> u8;
}

/// Each state, and what leads to it, with a number.
pub(super) type Steps<State> = Vec<((&'static str, u32), State)>;

#[derive(Debug)]
pub(super) struct Explored {
    pub(super) states: usize,
    /// The bits of all states.
    pub(super) witnesses: u8,
    pub(super) end: End,
    /// To the last state: not the shortest one, and names may change on it.
    pub(super) path: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// Every state has been seen, and nothing is wrong.
    Holds,
    /// There are more states than the search may see.
    OutOfBounds,
    Violated(&'static str),
}

pub(super) fn explore<M: Model>(model: &M, most: usize) -> Explored {
    let fingerprints = BuildHasherDefault::<Folded>::default();
    // Of 64 bits: among 10^8 states, two have the same ones with a probability of 3 in 10,000.
    let mut seen = HashSet::with_hasher(fingerprints.clone());
    let (mut open, mut path) = (Vec::new(), Vec::new());
    let (mut states, mut witnesses, mut end) = (0, 0, End::Holds);
    let mut next: Steps<M::State> =
        model.first_states().into_iter().map(|state| (("starts", 0), state)).collect();
    loop {
        for (step, state) in next.drain(..) {
            let state = model.representative(&state);
            if seen.insert(fingerprints.hash_one(state)) {
                open.push((path.len(), step, state));
            }
        }
        let Some((depth, step, state)) = open.pop() else { break };
        path.truncate(depth);
        path.push((step, state));
        states += 1;
        witnesses |= model.witnesses(&state);
        if let Some(wrong) = model.violation(&state) {
            end = End::Violated(wrong);
            break;
        }
        if states >= most {
            end = End::OutOfBounds;
            break;
        }
        model.steps(&state, &mut next);
    }
    let path = path.iter().map(|(step, state)| format!("{step:?}\n      {state:?}")).collect();
    Explored { states, witnesses, end, path }
}

/// Multiplies, and folds the halves of the product: the standard hasher takes longer than a step.
#[derive(Default)]
struct Folded(u64);

impl Hasher for Folded {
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

    /// Two counters, each counting to a bound. Their names do not matter.
    struct Counters {
        bound: u8,
        forbidden: [u8; 2],
    }

    impl Model for Counters {
        type State = [u8; 2];

        fn first_states(&self) -> Vec<[u8; 2]> {
            vec![[0, 0]]
        }

        fn steps(&self, state: &[u8; 2], into: &mut Steps<[u8; 2]>) {
            for which in (0..2).filter(|which| state[*which] < self.bound) {
                let mut next = *state;
                next[which] += 1;
                into.push((("counts", 0), next));
            }
        }

        fn representative(&self, state: &[u8; 2]) -> [u8; 2] {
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
    fn every_state_is_visited_once_until_one_is_wrong_or_there_are_too_many() {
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
