//! Every run of a few fenced rounds on a few nodes, with the decisions of the code itself: what the nodes
//! count is `count` and `limit`, and what the clients conclude is `after_grants` and `RaiseTally`.
//!
//! No two tokens of one resource may be the same, and a round that starts after another one is done must have
//! the higher token: while keys vanish at any time, and requests and replies are lost, late, repeated and
//! reordered. Beside the code as it is, there are deliberate errors of clients and nodes: each must be found.
//!
//! The unit tests run small models. The large ones are for a release build, and take some minutes and less
//! than 6 GB:
//!
//! ```text
//! cargo test --release -p redlock-core --lib fence::model_tests -- --ignored --nocapture --test-threads 1
//! ```
//!
//! What covers more than it seems:
//!
//! * Each attempt is a client of its own, with a value of its own, and may start at any time. So two clients
//!   that acquire twice are among four attempts.
//! * A client decides with any part of the replies that there are. So a step in which a reply arrives is not
//!   needed, nor one in which it is lost. A request that is lost is one that is never executed.
//! * A key may vanish at any time, so nothing rests on mutual exclusion, and there are no releases. Where a
//!   key vanishes no sooner than it is granted again, its holder can only do more. One model checks this.
//! * Nodes have no names, nor have attempts that want the same: states that differ in nothing else are one.

use std::mem;

use self::{
    explorer::{End, Model, Steps, explore},
    nodes::resources,
    setup::{Clocks, Deviation, Setup},
    state::{Phase, RESOURCES, State},
};

mod clients;
mod deviations;
mod explorer;
mod nodes;
mod promises;
mod setup;
mod state;

/// The model of `N` nodes and `A` attempts in one configuration.
struct Fencing<const N: usize, const A: usize> {
    setup: Setup<A>,
}

/// What a configuration has to show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expected {
    /// All tokens are unique and in order, and all attempts can finish, some in one trip, some in more.
    Holds,
    /// As `Holds`, as far as the search goes.
    HoldsSoFar,
    /// The model finds an error.
    Breaks,
}

impl<const N: usize, const A: usize> Model for Fencing<N, A> {
    type State = State<N, A>;

    fn first_states(&self) -> Vec<Self::State> {
        let used = self.setup.wants.iter().fold(0, |all, wants| all | wants);
        let now = u8::from(matches!(self.setup.clocks, Clocks::Skewed { .. }));
        let mut states = vec![State::new([[0; RESOURCES]; N], now)];
        for (node, resource) in (0..N).flat_map(|node| resources(used).map(move |which| (node, which))) {
            let with = |mut state: Self::State, counter| {
                state.nodes[node].counters[resource] = counter;
                state.nodes[node].saved[resource] = counter;
                state
            };
            let counters = 0..=self.setup.first_counters;
            states =
                counters.flat_map(|counter| states.iter().map(move |state| with(*state, counter))).collect();
        }
        states
    }

    fn steps(&self, state: &Self::State, into: &mut Steps<Self::State>) {
        if let Clocks::Skewed { end, .. } = self.setup.clocks
            && state.now < end
        {
            let mut next = *state;
            next.now += 1;
            for node in next.nodes.iter_mut().filter(|node| node.guarded_until <= next.now) {
                node.guarded_until = 0;
                for with in &mut node.with {
                    mem::take(&mut with.unripe).iter().for_each(|reply| with.replies.note(reply));
                }
            }
            into.push((("a tick", next.now.into()), next));
        }
        for attempt in 0..A {
            self.act(state, attempt, into);
            (0..N).for_each(|node| self.serve(state, node, attempt, into));
        }
        (0..N).for_each(|node| self.befall(state, node, into));
    }

    fn representative(&self, state: &Self::State) -> Self::State {
        state.sorted(self.setup.wants.iter().all(|wants| *wants == self.setup.wants[0]))
    }

    fn violation(&self, state: &Self::State) -> Option<&'static str> {
        let done = |attempt: &usize| state.attempts[*attempt].phase == Phase::Done;
        for one in (0..A).filter(done) {
            if state.attempts[one].out_of_order {
                return Some("out of order");
            }
            let has_the_same = |other: usize| state.attempts[one].token == state.attempts[other].token;
            if (0..one).filter(done).any(|other| self.are_rivals(one, other) && has_the_same(other)) {
                return Some("the same token twice");
            }
        }
        None
    }

    /// Bit 0: every attempt is done, and as many nodes as may have lost data. Bits 1 and 2: some attempt has
    /// its token after one trip, and after more.
    fn witnesses(&self, state: &Self::State) -> u8 {
        let done = || state.attempts.iter().filter(|attempt| attempt.phase == Phase::Done);
        let all_done = done().count() == A && state.losses == self.setup.losses;
        done().fold(u8::from(all_done), |seen, attempt| seen | 1 << attempt.trips.min(2))
    }
}

impl<const N: usize, const A: usize> Fencing<N, A> {
    /// Explores at most so many states of each configuration, prints a line, and panics unless the result is
    /// the expected one.
    #[allow(clippy::print_stdout)]
    fn check(most: usize, expected: Expected, setups: &[Setup<A>]) {
        for setup in setups {
            let explored = explore(&Self { setup: *setup }, most);
            println!("{N} nodes, {:?} after {} states: {setup:?}", explored.end, explored.states);
            let is_expected = match explored.end {
                End::Holds => expected != Expected::Breaks,
                End::OutOfBounds => expected == Expected::HoldsSoFar,
                End::Violated(_) => expected == Expected::Breaks,
            };
            assert!(is_expected, "{expected:?} is wrong: {setup:?}\n{}", explored.path.join("\n"));
            assert!(
                expected == Expected::Breaks || explored.witnesses == 0b111,
                "too little happens: {setup:?}"
            );
        }
    }

    fn deviates(&self, deviation: Deviation) -> bool {
        self.setup.deviation == Some(deviation)
    }

    /// Whether two attempts have a resource in common.
    fn are_rivals(&self, one: usize, other: usize) -> bool {
        self.setup.wants[one] & self.setup.wants[other] != 0
    }
}

/// The states of a model for the unit tests.
const SMALL: usize = 1_000_000;
/// The states of a large model, of which each has to end within them.
const LARGE: usize = 150_000_000;
/// How far models are explored that no search finishes soon.
const HUGE: usize = 5_000_000;
