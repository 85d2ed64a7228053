//! Lists the kinds of lock over which a check is repeated.
//!
//! A backend usually has separate code for readers and for fenced locks, and each can make the same mistakes
//! as the code for plain locks. A check is therefore written once, for a *first* and a *second* client. The
//! table in `conformance.rs` names the list of kinds that those two clients take in turn.

use Kind::{Fenced, Plain, Shared};

use crate::backend::LockBackend;

/// The way in which a test client acquires and extends its keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The client sends `acquire` and `extend`.
    Plain,
    /// The client sends `acquire_fenced`, and extends with `raise`, as the lock manager does.
    Fenced,
    /// The client is a reader, whose requests have `shared` set.
    Shared,
}

impl Kind {
    pub(super) fn is_supported_by(self, backend: &dyn LockBackend) -> bool {
        match self {
            Plain => true,
            Fenced => backend.can_fence(),
            Shared => backend.can_share(),
        }
    }
}

/// The kinds of the first and the second client.
pub(super) type Pair = [Kind; 2];

/// The default, for a check that does not depend on the kind of lock or that chooses its clients itself.
pub(super) const PLAIN: &[Pair] = &[[Plain, Plain]];
/// Each kind of first client, with a second client that it excludes.
pub(super) const EACH_KIND: &[Pair] = &[[Plain, Plain], [Fenced, Fenced], [Shared, Plain]];
/// Two clients of the same kind, including two readers.
pub(super) const SAME_KIND: &[Pair] = &[[Plain, Plain], [Fenced, Fenced], [Shared, Shared]];
/// Every combination of kinds. Only the last pair can hold a key together.
pub(super) const ALL_PAIRS: &[Pair] = &[
    [Plain, Plain],
    [Plain, Fenced],
    [Plain, Shared],
    [Fenced, Plain],
    [Fenced, Fenced],
    [Fenced, Shared],
    [Shared, Plain],
    [Shared, Fenced],
    [Shared, Shared],
];
/// Every combination of kinds that exclude each other.
pub(super) const CONFLICTS: &[Pair] = ALL_PAIRS.split_at(ALL_PAIRS.len() - 1).0;
