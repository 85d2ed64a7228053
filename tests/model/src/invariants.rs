//! The properties that every state must have.

use stateright::Property;

use crate::{
    search::Case,
    setup::{Disk, Setup},
    state::{QUORUM, Request, Server, State},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Invariant {
    Exclusion,
    /// `Exclusion` for only the last client in a chain of two transfers. A case that breaks this invariant
    /// cannot get its result from a shorter history with a single transfer.
    ChainExclusion,
    Survival,
}

impl Invariant {
    /// Returns the invariants that a correct rule keeps in this setup.
    pub fn all_for(setup: &Setup) -> &'static [Self] {
        let loses_data = setup.disks.iter().any(|disk| *disk != Disk::Everything);
        if loses_data { &[Self::Exclusion] } else { &[Self::Exclusion, Self::Survival] }
    }

    pub fn property(self) -> Property<Case> {
        match self {
            Self::Exclusion => {
                Property::always("a valid writer excludes every other valid holder", |case: &Case, state| {
                    has_exclusion(&case.setup, state)
                })
            }
            Self::ChainExclusion => {
                Property::always("mutual exclusion holds after two transfers", |case: &Case, state| {
                    let setup = &case.setup;
                    !setup
                        .indices()
                        .any(|client| setup.is_second_receiver(client) && overlaps(setup, state, client))
                })
            }
            Self::Survival => Property::always(
                "a holder can extend its lock if no server has lost data",
                |case: &Case, state| holders_can_extend(&case.setup, state),
            ),
        }
    }
}

pub fn has_exclusion(setup: &Setup, state: &State) -> bool {
    !setup.indices().any(|client| overlaps(setup, state, client))
}

/// Returns whether both `client` and a conflicting client hold a valid lock.
fn overlaps(setup: &Setup, state: &State, client: usize) -> bool {
    state.clients[client].is_valid() && setup.conflicts(client).any(|other| state.clients[other].is_valid())
}

/// Returns whether an extension by each holder would succeed if its messages arrived at once.
fn holders_can_extend(setup: &Setup, state: &State) -> bool {
    setup.indices().filter(|client| state.clients[*client].is_valid()).all(|client| {
        let votes = |server: &Server| {
            server.key.holds(client) && setup.rule.may_vote(server, Request::Extend, server.links[client])
        };
        state.count_servers(votes) >= QUORUM
    })
}
