//! Checks fencing tokens while the fencing stress test is running. A client calls `Judge::begin` before it
//! requests a lock, and `Judge::complete` once it has acquired the lock. The judge reports a violation if the
//! new fencing token was already used for the resource, or is not higher than every token that was known when
//! the request began.

use std::{
    collections::HashMap,
    fmt,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Instant,
};

/// Records the fencing token of every acquired lock, and detects duplicate and out-of-order tokens.
#[derive(Debug, Default)]
pub struct Judge {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Maps each resource and fencing token to the client that received the token.
    tokens: HashMap<(&'static str, u64), usize>,
    /// The highest fencing token so far for each resource.
    highest: HashMap<&'static str, u64>,
    /// The fencing token and expiry of each resource's most recent lock, until that lock is released. Used to
    /// count overlapping locks.
    held: HashMap<&'static str, (u64, Instant)>,
    /// How many times each resource has been locked.
    wins: HashMap<&'static str, u64>,
    acquires: u64,
    overlaps: u64,
    violations: Vec<Violation>,
}

/// A violation of the guarantees of fencing tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Violation {
    /// Two locks on the same resource received the same fencing token.
    Twice {
        /// The name of the locked resource.
        resource: &'static str,
        /// The duplicated fencing token.
        token: u64,
        /// The two clients that received the token.
        clients: [usize; 2],
    },
    /// A lock's fencing token is not higher than the token of a lock that was acquired before it was
    /// requested.
    Order {
        /// The client that acquired the later lock.
        client: usize,
        /// The resources of the later lock.
        resources: &'static [&'static str],
        /// The fencing token of the later lock.
        token: u64,
        /// The highest fencing token of these resources at the time when the later lock was requested.
        before: u64,
    },
}

impl Judge {
    /// Returns the highest fencing token so far for any of `resources`, or 0 if there is none. Call this
    /// before requesting a lock, and pass the result to `complete`.
    pub(super) fn begin(&self, resources: &'static [&'static str]) -> u64 {
        let state = self.state();
        resources.iter().filter_map(|resource| state.highest.get(resource)).max().copied().unwrap_or(0)
    }

    /// Records that `client` acquired a lock with the fencing token `token`, valid until `until`, and checks
    /// the token. `before` is the value that `begin` returned for this request.
    pub(super) fn complete(
        &self,
        client: usize,
        resources: &'static [&'static str],
        before: u64,
        token: u64,
        until: Instant,
    ) {
        let mut state = self.state();
        state.acquires += 1;
        if token <= before {
            state.violations.push(Violation::Order { client, resources, token, before });
        }
        let now = Instant::now();
        for &resource in resources {
            *state.wins.entry(resource).or_default() += 1;
            if let Some(other) = state.tokens.insert((resource, token), client) {
                state.violations.push(Violation::Twice { resource, token, clients: [other, client] });
            }
            let highest = state.highest.entry(resource).or_default();
            *highest = token.max(*highest);
            let held = state.held.insert(resource, (token, until));
            state.overlaps += u64::from(held.is_some_and(|(_, until)| until > now));
        }
    }

    /// Records that the lock with the fencing token `token` is about to be released, so that the next lock
    /// does not count as an overlap.
    pub(super) fn release(&self, resources: &'static [&'static str], token: u64) {
        let mut state = self.state();
        for resource in resources {
            if state.held.get(resource).is_some_and(|(last, _)| *last == token) {
                state.held.remove(resource);
            }
        }
    }

    /// Returns how many times each resource has been locked.
    pub(super) fn wins(&self) -> HashMap<&'static str, u64> {
        self.state().wins.clone()
    }

    pub(super) fn has_violations(&self) -> bool {
        !self.state().violations.is_empty()
    }

    /// Returns the number of acquired locks, the number of overlaps with a lock that was still held, and the
    /// violations.
    pub(super) fn verdict(&self) -> (u64, u64, Vec<Violation>) {
        let state = self.state();
        (state.acquires, state.overlaps, state.violations.clone())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Twice { resource, token, clients: [one, other] } => {
                write!(f, "clients {one} and {other} have the token {token} for {resource}")
            }
            Self::Order { client, resources, token, before } => {
                write!(
                    f,
                    "client {client} has {token} for {resources:?}, and {before} was won before it began"
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_and_out_of_order_fencing_tokens_are_violations() {
        let (x, both): (&[&str], &[&str]) = (&["x"], &["x", "y"]);
        let judge = Judge::default();
        let complete = |client, resources, highest_before, token| {
            judge.complete(client, resources, highest_before, token, Instant::now());
        };
        let (first, second) = (judge.begin(x), judge.begin(both));
        complete(1, x, first, 7);
        complete(2, both, second, 5);
        assert!(!judge.has_violations(), "concurrent requests may receive tokens in either order");
        assert_eq!([judge.begin(x), judge.begin(&["y"])], [7, 5]);
        let highest_before = judge.begin(both);
        complete(3, both, highest_before, 6);
        complete(4, &["y"], 0, 6);
        let (acquires, _, violations) = judge.verdict();
        assert_eq!(acquires, 4);
        assert_eq!(
            violations,
            [
                Violation::Order { client: 3, resources: both, token: 6, before: 7 },
                Violation::Twice { resource: "y", token: 6, clients: [3, 4] },
            ]
        );
    }
}
