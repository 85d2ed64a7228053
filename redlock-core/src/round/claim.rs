//! A claim describes what one attempt writes to the nodes: its keys, its lock token and an optional note. If
//! the attempt succeeds, the lock keeps the same claim and uses it for every extension and for the release.

use crate::{
    backend::note::Note,
    resources::Resources,
    round::cleanup::ledger::Ledger,
    rules::{drift::Ttl, guard::length::NewLock},
    token::Token,
};

/// The keys and the lock token of one attempt, with a record of the nodes that may hold those keys.
///
/// Every attempt has its own lock token. If a retry reused the token, a delayed release from the failed
/// attempt could delete the key that the retry has just written.
#[derive(Debug)]
pub(crate) struct Claim {
    pub(crate) resources: Resources,
    pub(crate) token: Token,
    pub(crate) ledger: Ledger,
    /// The text that the nodes store next to the keys once the lock is acquired.
    pub(crate) note: Option<Note>,
    /// Whether the claim is for a shared lock (a reader) rather than an exclusive lock.
    pub(crate) shared: bool,
    /// The lock as the restart guard sees it.
    pub(crate) lock: NewLock,
}

impl Claim {
    /// Creates a claim for an exclusive lock whose keys have not been written to any node yet.
    pub(crate) fn new(resources: Resources, token: Token, ttl: Ttl, nodes: usize) -> Self {
        let (ledger, lock) = (Ledger::new(ttl, nodes), NewLock::plain(ttl.get()));
        Self { resources, token, ledger, note: None, shared: false, lock }
    }

    /// Sets the note to store next to the keys.
    pub(crate) fn with_note(self, note: Option<Note>) -> Self {
        Self { note, ..self }
    }

    /// Sets whether the claim is for a shared lock.
    pub(crate) fn sharing(self, shared: bool) -> Self {
        Self { shared, ..self }
    }

    /// Creates the claim for a lock that another process acquired and transferred to this process. Its keys
    /// are assumed to be on every node.
    pub(crate) fn handed_over(resources: Resources, token: Token, ttl: Ttl, nodes: usize) -> Self {
        let (ledger, lock) = (Ledger::already_written(ttl, nodes), NewLock::plain(ttl.get()));
        Self { resources, token, ledger, note: None, shared: false, lock }
    }
}
