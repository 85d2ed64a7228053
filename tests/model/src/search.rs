//! Searches the states of one case with stateright, and compares the result with the expected result.

use std::time::Instant;

use stateright::{Checker, Expectation, Model, Path, Property};

use crate::{
    coverage, history,
    invariants::{self, Invariant},
    setup::Setup,
    state::State,
    steps::Step,
};

#[derive(Clone, Copy, Debug)]
pub struct Case {
    pub name: &'static str,
    pub expected: Expected,
    pub setup: Setup,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expected {
    /// The search visits every state, finds no violation, and reaches every situation in `coverage.rs` that
    /// applies to the setup.
    Holds,
    /// The search finds a violation of this invariant.
    Breaks(Invariant),
}

impl Case {
    /// Runs the search, prints its result, and returns whether that is the expected result.
    pub fn check(self) -> bool {
        self.setup.validate();
        let start = Instant::now();
        // A breadth-first search on one thread finds a shortest history, and always the same one.
        let checker = self.checker().spawn_bfs().join();
        let (mut violations, mut unreached) = (Vec::new(), Vec::new());
        for Property { expectation, name, .. } in self.properties() {
            match (expectation, checker.discovery(name)) {
                (Expectation::Always, Some(path)) => violations.push((name, path)),
                (Expectation::Sometimes, None) => unreached.push(name),
                _ => {}
            }
        }
        let (result, is_expected) = match (&violations[..], &unreached[..]) {
            ([], []) => ("Holds", self.expected == Expected::Holds),
            ([], _) => ("Incomplete", false),
            _ => ("Breaks", self.expected != Expected::Holds),
        };
        let remark = if is_expected { "" } else { " (NOT EXPECTED)" };
        let (states, took) = (checker.unique_state_count(), start.elapsed());
        println!("{}: {result}{remark}, {states} states, {took:.1?}", self.name);
        unreached.iter().for_each(|situation| println!("    never reached: {situation}"));
        violations.into_iter().for_each(|(invariant, path)| print_violation(invariant, path));
        is_expected
    }
}

fn print_violation(invariant: &str, path: Path<State, Step>) {
    for pair in path.into_vec().windows(2) {
        if let [(before, Some(step)), (after, _)] = pair {
            println!("    {}", history::describe(before, *step, after));
        }
    }
    println!("    violated: {invariant}");
}

impl Model for Case {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::new(self.setup.restarts)]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        // A history ends at its first violation of mutual exclusion. Otherwise a client could break
        // `ChainExclusion` by merely transferring a lock that already has two holders.
        if invariants::has_exclusion(&self.setup, state) {
            self.setup.add_steps(state, steps);
        }
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        let mut next = *state;
        self.setup.apply(&mut next, step);
        if next == *state {
            return None;
        }
        next.servers.sort_by_key(|(server, _)| *server);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        match self.expected {
            // Checking only this invariant ensures that no other violation can make the case pass.
            Expected::Breaks(invariant) => vec![invariant.property()],
            Expected::Holds => {
                let invariants = Invariant::all_for(&self.setup).iter().map(|it| it.property());
                invariants.chain(coverage::required_for(&self.setup)).collect()
            }
        }
    }
}
