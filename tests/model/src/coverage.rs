//! The situations that a search must reach before its result `Holds` counts.
//!
//! A model in which no client ever acquires the lock would keep every invariant. These properties make such a
//! model fail.

use stateright::Property;

use crate::{
    search::Case,
    setup::{Disk, Role, Setup},
    state::{Client, Phase, QUORUM, Reply, Request, Server, State},
};

type Condition = fn(&Case, &State) -> bool;

/// Returns a property for each situation that the setup is meant to make possible.
pub fn required_for(setup: &Setup) -> Vec<Property<Case>> {
    let clients = setup.clients.len();
    let restarts = setup.restarts > 0;
    let loses_data = restarts && setup.disks.iter().any(|disk| *disk != Disk::Everything);
    let snapshots = restarts && setup.disks.contains(&Disk::Snapshot);
    let transfers = setup.indices().any(|client| setup.sender(client).is_some());
    let readers = setup.clients.iter().filter(|role| matches!(role, Role::Reads(_))).count();
    let situations: &[(bool, &str, Condition)] = &[
        (true, "client 1 holds the lock", holds::<0>),
        (true, "client 2 holds the lock", holds::<1>),
        (clients > 2, "client 3 holds the lock", holds::<2>),
        (clients > 3, "client 4 holds the lock", holds::<3>),
        (true, "a server votes for a client that conflicts with a holder", has_contention),
        (readers > 1, "two readers hold the lock", |_, state| {
            state.clients.iter().filter(|client| client.is_valid()).count() > 1
        }),
        (setup.extends, "an extension succeeds", |_, state| {
            state.clients.iter().any(|client| has_succeeded(client, Request::Extend))
        }),
        (restarts, "a client acquires the lock after a restart", |case, state| {
            succeeds_after_restart(&case.setup, state, Request::Acquire)
        }),
        (restarts && transfers, "a takeover succeeds after a restart", |case, state| {
            succeeds_after_restart(&case.setup, state, Request::Replace)
        }),
        (
            restarts && setup.extends,
            "a quorum needs the vote of a server under the guard",
            needs_renewed_vote,
        ),
        (restarts, "a server under the guard has a holder's key but no vote", denies_vote),
        (loses_data, "a restart leaves a holder's key on a minority", has_lost_keys),
        (snapshots, "a snapshot holds a key that the server has removed", |_, state| {
            state.count_servers(|server| server.snapshot.exists() && !server.key.exists()) > 0
        }),
    ];
    let required = situations.iter().filter(|(is_required, ..)| *is_required);
    required.map(|&(_, name, condition)| Property::sometimes(name, condition)).collect()
}

fn holds<const CLIENT: usize>(_: &Case, state: &State) -> bool {
    state.clients[CLIENT].is_valid()
}

fn has_contention(Case { setup, .. }: &Case, state: &State) -> bool {
    let has_vote =
        |client: usize| state.count_servers(|server| server.links[client].reply == Reply::Vote) > 0;
    setup.indices().any(|client| state.clients[client].is_valid() && setup.conflicts(client).any(has_vote))
}

/// Returns whether all restarts have happened, and a round that began after a restart has succeeded.
fn succeeds_after_restart(setup: &Setup, state: &State, request: Request) -> bool {
    state.restarts_left == 0
        && state.clients.iter().any(|client| {
            has_succeeded(client, request)
                && state.count_servers(|it| restarted_before(setup, it, client)) > 0
        })
}

/// Returns whether an extension has exactly a quorum of votes, including one given under the guard.
fn needs_renewed_vote(Case { setup, .. }: &Case, state: &State) -> bool {
    state.clients.iter().enumerate().any(|(index, client)| {
        let votes = |server: &Server| server.links[index].reply == Reply::Vote;
        client.request == Request::Extend
            && state.count_servers(votes) == QUORUM
            && state.count_servers(|server| votes(server) && restarted_before(setup, server, client)) > 0
    })
}

fn denies_vote(Case { setup, .. }: &Case, state: &State) -> bool {
    setup.indices().any(|client| {
        let is_denied = |server: &Server| {
            server.key.holds(client) && !setup.rule.may_vote(server, Request::Extend, server.links[client])
        };
        state.clients[client].is_valid() && state.count_servers(is_denied) > 0
    })
}

fn has_lost_keys(Case { setup, .. }: &Case, state: &State) -> bool {
    setup.indices().any(|client| {
        state.clients[client].is_valid() && state.count_servers(|server| server.key.holds(client)) < QUORUM
    })
}

fn has_succeeded(client: &Client, request: Request) -> bool {
    client.phase == Phase::Confirmed && client.request == request
}

/// Returns whether the server is under the guard, and restarted in an earlier tick than the start of the
/// client's latest round.
fn restarted_before(setup: &Setup, server: &Server, client: &Client) -> bool {
    server.guard_left > 0 && setup.max_ttl - server.guard_left > client.ttl - client.round_left
}
