//! Decides which wait queue a call joins.
//!
//! Calls share a queue if their names, their kind of lock and their fencing option match. A key stores only a
//! hash of the names, and knows nothing about the state of its queue.

use std::hash::{BuildHasher as _, Hash, Hasher, RandomState};

use crate::resources::Resources;

/// Identifies one wait queue of a lock manager.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct QueueKey {
    /// A hash of the names that does not depend on their order.
    names: u64,
    kind: Kind,
    /// Calls that want a fencing token have a separate queue, because they may need a larger quorum.
    fenced: bool,
}

/// The way in which the calls of a queue want their names.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Each call wants an exclusive lock on all names.
    Exclusive,
    /// Each call wants a shared lock on all names.
    Reader,
    /// Each call wants an exclusive lock on any one of the names.
    AnyName,
}

impl QueueKey {
    /// Returns the key for calls that want an exclusive lock on `resources`.
    pub(super) fn exclusive(resources: &Resources, fenced: bool, hasher: &RandomState) -> Self {
        let names = resources.iter().map(|name| hasher.hash_one(name)).fold(0, u64::wrapping_add);
        Self { names, kind: Kind::Exclusive, fenced }
    }

    pub(super) fn with_kind(self, kind: Kind) -> Self {
        Self { kind, ..self }
    }

    /// Returns the keys of both queues in which a call can hold the exclusive lock on the same names.
    pub(super) fn exclusive_queues(self) -> [Self; 2] {
        [self.fenced, !self.fenced].map(|fenced| Self { kind: Kind::Exclusive, fenced, ..self })
    }
}

impl Hash for QueueKey {
    /// Hashes only `names`, to keep lookups cheap. Few queues have the same names, so collisions are rare.
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.names.hash(state);
    }
}
