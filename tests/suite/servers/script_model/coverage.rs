//! Counts what the model has checked, so that the test fails instead of passing without enough evidence.

use std::collections::BTreeMap;

use super::{request::Kind, workload::KINDS};

#[derive(Default)]
pub(super) struct Coverage(BTreeMap<Case, usize>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Case {
    /// The server had to grant or carry out a request of this kind.
    Granted(Kind),
    /// The server had to refuse a request of this kind.
    Refused(Kind),
    /// A lock has expired on one of its keys.
    Expiry,
    /// A writer waited for readers while its marker's key held a lock or other data that expires before the
    /// marker would.
    OccupiedMarkerKey,
    /// A reader extended or transferred its lock, and another reader still expires later.
    ExtensionBeforeLastReader,
}

impl Coverage {
    pub(super) fn count_if(&mut self, has_occurred: bool, case: Case) {
        *self.0.entry(case).or_default() += usize::from(has_occurred);
    }

    pub(super) fn missed_goals(&self) -> Vec<String> {
        let granted = KINDS.iter().filter(|(kind, _)| *kind != Kind::StoreData);
        let granted = granted.map(|(kind, _)| (Case::Granted(*kind), 40));
        let refused = REFUSABLE.map(|kind| (Case::Refused(kind), 40));
        // `ExtensionBeforeLastReader` has the highest goal, because few of those extensions postpone the lock
        // key's expiry by accident.
        let others =
            [(Case::Expiry, 200), (Case::OccupiedMarkerKey, 10), (Case::ExtensionBeforeLastReader, 400)];
        let missed = granted.chain(refused).chain(others).filter_map(|(case, goal)| {
            let count = self.0.get(&case).copied().unwrap_or(0);
            (count < goal).then(|| format!("{case:?}: {count} of {goal}"))
        });
        missed.collect()
    }
}

const REFUSABLE: [Kind; 8] = [
    Kind::Acquire,
    Kind::Restore,
    Kind::AcquireFenced,
    Kind::Extend,
    Kind::Raise,
    Kind::Replace,
    Kind::Shorten,
    Kind::Release,
];
