//! A model checker for fencing tokens, which explores every interleaving of a few attempts on a few nodes.
//! The model calls the real code for its decisions: nodes use `next_counter` and `cap_proposal`, and clients
//! use `after_grants` and `RaiseTally`.
//!
//! It checks two properties for each resource. No two attempts get the same fencing token, and an attempt
//! that starts after another attempt has finished gets a higher fencing token. Both must hold even though
//! keys can vanish at any time, and messages can be lost, delayed, duplicated or reordered. To show that the
//! checker can find bugs, other tests inject deliberate bugs (*deviations*) and expect a violation.
//!
//! Small models run with the unit tests. The large models need a release build, several minutes and up to 6
//! GB of memory:
//!
//! ```text
//! cargo test --release -p redlock-core --lib fence::model_tests -- --ignored --nocapture --test-threads 1
//! ```
//!
//! These simplifications keep the number of states small without hiding any behavior:
//!
//! * Each attempt acts as a separate client with its own lock token, and can start at any time. A model with
//!   four attempts therefore also covers two clients that each acquire twice.
//! * A client can decide on any subset of the replies that the nodes have sent, so the model needs no steps
//!   for delivering or losing a reply. A lost request is simply a request that a node never executes.
//! * A key can vanish at any time, so the result does not depend on mutual exclusion, and the model needs no
//!   releases. Most configurations remove a key only when the node grants it again, because keeping the key
//!   longer only gives its holder more possible steps. The configurations with `keys_vanish_in_steps` check
//!   this shortcut.
//! * Nodes are interchangeable, and so are attempts that want the same resources. States that differ only in
//!   their order count as one state.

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
mod guarantees;
mod nodes;
mod setup;
mod state;

/// The model of `N` nodes and `A` attempts in one configuration.
struct Fencing<const N: usize, const A: usize> {
    setup: Setup<A>,
}

/// The result that a test expects from exploring a configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expected {
    /// The search visits every state, and all fencing tokens are unique and in order. The search must also
    /// find that all attempts can finish, and that an attempt can take either one round trip or several.
    Holds,
    /// The search finds no violation, but may stop at its state limit. It must still find the successful
    /// attempts that `Holds` requires.
    HoldsSoFar,
    /// The search finds a fencing token that is duplicated or out of order.
    Breaks,
}

impl<const N: usize, const A: usize> Model for Fencing<N, A> {
    type State = State<N, A>;

    fn initial_states(&self) -> Vec<Self::State> {
        let used = self.setup.wants.iter().fold(0, |all, wants| all | wants);
        let now = u8::from(matches!(self.setup.clocks, Clocks::Skewed { .. }));
        let mut states = vec![State::new([[0; RESOURCES]; N], now)];
        for (node, resource) in (0..N).flat_map(|node| resources(used).map(move |which| (node, which))) {
            let with_counter = |mut state: Self::State, counter| {
                state.nodes[node].counters[resource] = counter;
                state.nodes[node].saved[resource] = counter;
                state
            };
            let counters = 0..=self.setup.first_counters;
            states = counters
                .flat_map(|counter| states.iter().map(move |state| with_counter(*state, counter)))
                .collect();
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
                for exchange in &mut node.exchanges {
                    mem::take(&mut exchange.guarded_replies)
                        .iter()
                        .for_each(|reply| exchange.replies.record(reply));
                }
            }
            into.push((("a tick", next.now.into()), next));
        }
        for attempt in 0..A {
            self.add_client_steps(state, attempt, into);
            (0..N).for_each(|node| self.add_node_steps(state, node, attempt, into));
        }
        (0..N).for_each(|node| self.add_fault_steps(state, node, into));
    }

    fn canonical(&self, state: &Self::State) -> Self::State {
        state.sorted(self.setup.wants.iter().all(|wants| *wants == self.setup.wants[0]))
    }

    fn violation(&self, state: &Self::State) -> Option<&'static str> {
        let done = |attempt: &usize| state.attempts[*attempt].phase == Phase::Done;
        for one in (0..A).filter(done) {
            if state.attempts[one].out_of_order {
                return Some("out of order");
            }
            let has_same_token = |other: usize| state.attempts[one].token == state.attempts[other].token;
            if (0..one).filter(done).any(|other| self.share_a_resource(one, other) && has_same_token(other)) {
                return Some("the same token twice");
            }
        }
        None
    }

    /// Returns flags that show that the model makes progress. Bit 0 is set if every attempt has finished and
    /// all permitted data losses have happened. Bit 1 is set if an attempt got its fencing token in one round
    /// trip, and bit 2 if an attempt needed more round trips.
    fn witnesses(&self, state: &Self::State) -> u8 {
        let done = || state.attempts.iter().filter(|attempt| attempt.phase == Phase::Done);
        let all_done = done().count() == A && state.losses == self.setup.losses;
        done().fold(u8::from(all_done), |seen, attempt| seen | 1 << attempt.round_trips.min(2))
    }
}

impl<const N: usize, const A: usize> Fencing<N, A> {
    /// Explores up to `max_states` states of each configuration and prints a summary. Panics if the result is
    /// not `expected`.
    #[allow(clippy::print_stdout)]
    fn check(max_states: usize, expected: Expected, setups: &[Setup<A>]) {
        for setup in setups {
            let explored = explore(&Self { setup: *setup }, max_states);
            println!("{N} nodes, {:?} after {} states: {setup:?}", explored.end, explored.states);
            let is_expected = match explored.end {
                End::Holds => expected != Expected::Breaks,
                End::OutOfBounds => expected == Expected::HoldsSoFar,
                End::Violated(_) => expected == Expected::Breaks,
            };
            assert!(is_expected, "{expected:?} is wrong: {setup:?}\n{}", explored.path.join("\n"));
            assert!(
                expected == Expected::Breaks || explored.witnesses == 0b111,
                "the search did not reach all the expected kinds of success: {setup:?}"
            );
        }
    }

    /// Returns whether this configuration injects the given deliberate bug.
    fn deviates(&self, deviation: Deviation) -> bool {
        self.setup.deviation == Some(deviation)
    }

    /// Returns whether two attempts want at least one resource in common.
    fn share_a_resource(&self, one: usize, other: usize) -> bool {
        self.setup.wants[one] & self.setup.wants[other] != 0
    }
}

/// The state limit for the models that run with the ordinary unit tests.
const SMALL: usize = 1_000_000;
/// The state limit for large models, which must be explored completely within this limit.
const LARGE: usize = 150_000_000;
/// The state limit for models that are too big to explore completely. The search stops at this limit.
const HUGE: usize = 5_000_000;
