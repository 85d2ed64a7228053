//! Describes the steps that lead to a violation.

use crate::{
    setup::Disk,
    state::{Reply, Request, State},
    steps::Step,
};

/// Describes a step, given the states before and after it.
pub fn describe(before: &State, step: Step, after: &State) -> String {
    let name = |server: usize| before.servers[server].1.0;
    let later = |server: usize| {
        after.servers.iter().find(|(_, it)| it.0 == name(server)).expect("servers keep their names").0
    };
    match step {
        Step::Tick => "one tick passes".into(),
        Step::Begin { client, request, ttl } => {
            format!("client {} sends {} with a TTL of {ttl}", client + 1, noun(request))
        }
        Step::Execute { client, server } => {
            let verdict = match later(server).links[client].reply {
                _ if !later(server).key.holds(client) => "refuses",
                Reply::Vote if later(server).guard_left > 0 => "is under the guard, but votes for",
                Reply::Vote => "votes for",
                _ if later(server).guard_left > 0 => "is under the guard, and stores the key of",
                _ => "stores the key of",
            };
            format!("{} {verdict} client {}", name(server), client + 1)
        }
        Step::Succeed { client } => format!("client {} counts a quorum", client + 1),
        Step::Restore { client, server } => {
            format!("client {} restores its key on {}", client + 1, name(server))
        }
        Step::LateCopy { client, server, request, .. } => {
            format!("{} executes a late copy of {} from client {}", name(server), noun(request), client + 1)
        }
        Step::End { client } => format!("client {} rolls back or unlocks", client + 1),
        Step::IntoParts { client } => format!("client {} calls into_parts", client + 1),
        Step::Release { client, server } => {
            format!("{} releases the key of client {}", name(server), client + 1)
        }
        Step::Save { server } => format!("{} saves a snapshot", name(server)),
        Step::Restart { server, disk: Disk::Everything } => {
            format!("{} restarts with its data", name(server))
        }
        Step::Restart { server, disk: Disk::Nothing } => format!("{} restarts empty", name(server)),
        Step::Restart { server, disk: Disk::Snapshot } => {
            format!("{} restarts from its snapshot", name(server))
        }
    }
}

fn noun(request: Request) -> &'static str {
    match request {
        Request::Acquire => "an acquire request",
        Request::Replace => "a takeover",
        Request::Extend => "an extension",
    }
}
