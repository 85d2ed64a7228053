//! What one round claims.

use crate::{
    backend::note::Note, resources::Resources, round::ledger::Ledger, rules::drift::Ttl, token::Token,
};

/// Resources, the token of the one round that claims them, and the state of its keys on the nodes.
///
/// Every round has a token of its own: with one for all rounds, the late release of the first would delete
/// the key of the second.
#[derive(Debug)]
pub(crate) struct Claim {
    pub(crate) resources: Resources,
    pub(crate) token: Token,
    pub(crate) ledger: Ledger,
    /// What the nodes store beside the keys of a round that was won.
    pub(crate) note: Option<Note>,
    /// Whether it is that of a reader.
    pub(crate) shared: bool,
}

impl Claim {
    pub(crate) fn new(resources: Resources, token: Token, ttl: Ttl, nodes: usize) -> Self {
        Self { resources, token, ledger: Ledger::new(ttl, nodes), note: None, shared: false }
    }

    /// The same with a note.
    pub(crate) fn with_note(self, note: Option<Note>) -> Self {
        Self { note, ..self }
    }

    /// The same of a reader, if it is `shared`.
    pub(crate) fn sharing(self, shared: bool) -> Self {
        Self { shared, ..self }
    }

    /// The claim of a lock from another process, which has written its keys.
    pub(crate) fn handed_over(resources: Resources, token: Token, ttl: Ttl, nodes: usize) -> Self {
        Self { resources, token, ledger: Ledger::written(ttl, nodes), note: None, shared: false }
    }
}
