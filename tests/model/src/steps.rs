//! The steps that clients, servers and time can take, and the states in which each step is possible.

use crate::{
    setup::{Disk, Role, Setup},
    state::{Phase, QUORUM, Reply, Request, SERVERS, Server, State},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Tick,
    /// A client reads its clock and sends a request to all servers. It gives up its previous round.
    Begin {
        client: usize,
        request: Request,
        ttl: u8,
    },
    /// A server executes the request of the client's latest round.
    Execute {
        client: usize,
        server: usize,
    },
    /// A client counts a quorum of votes.
    Succeed {
        client: usize,
    },
    /// A client writes its key to a server that has refused its latest round.
    Restore {
        client: usize,
        server: usize,
    },
    /// A server executes an earlier request, whose reply the client ignores.
    LateCopy {
        client: usize,
        server: usize,
        request: Request,
        ttl: u8,
    },
    /// A client rolls its attempt back, or unlocks.
    End {
        client: usize,
    },
    /// A client stops using its lock, and sends the parts to its receivers.
    IntoParts {
        client: usize,
    },
    /// A server executes the release of a lock token whose client has ended.
    Release {
        client: usize,
        server: usize,
    },
    Save {
        server: usize,
    },
    Restart {
        server: usize,
        disk: Disk,
    },
}

impl Setup {
    /// Adds every step that is possible in `state`.
    pub fn add_steps(&self, state: &State, steps: &mut Vec<Step>) {
        steps.push(Step::Tick);
        self.indices().for_each(|client| self.add_client_steps(state, client, steps));
        for server in 0..SERVERS {
            // A server that equals its neighbor has the same successors.
            if server == 0 || state.servers[server] != state.servers[server - 1] {
                self.add_server_steps(state, server, steps);
            }
        }
    }

    fn add_client_steps(&self, state: &State, client: usize, steps: &mut Vec<Step>) {
        let (own, role) = (state.clients[client], self.clients[client]);
        let request = match (own.phase, role) {
            (Phase::Idle, Role::Writes(_) | Role::Reads(_)) => Some(Request::Acquire),
            (Phase::Idle, Role::TakesOver(sender, _)) => {
                (state.clients[sender].phase == Phase::Transferred).then_some(Request::Replace)
            }
            _ => (own.is_valid() && self.extends).then_some(Request::Extend),
        };
        if let Some(request) = request {
            // An extension never requests less than the validity that remains.
            let ttls = role.ttls().iter().filter(|ttl| **ttl >= own.valid_left);
            steps.extend(ttls.map(|&ttl| Step::Begin { client, request, ttl }));
        }
        if state.count_servers(|server| server.links[client].reply == Reply::Vote) >= QUORUM {
            steps.push(Step::Succeed { client });
        }
        if own.is_active() {
            steps.push(Step::End { client });
        }
        if own.is_valid() && self.indices().any(|other| self.sender(other) == Some(client)) {
            steps.push(Step::IntoParts { client });
        }
    }

    fn add_server_steps(&self, state: &State, server: usize, steps: &mut Vec<Step>) {
        let Server { key, snapshot, guard_left, links } = state.servers[server].0;
        for (client, role) in self.clients.iter().enumerate() {
            let (own, link) = (state.clients[client], links[client]);
            let is_ignored = own.request == Request::Acquire && guard_left > 0 && !self.guarded_servers_store;
            if own.is_active() && link.reply == Reply::Missing && !is_ignored {
                steps.push(Step::Execute { client, server });
            }
            // After a failed extension, the key is written only to a server that never had it.
            if own.is_valid()
                && link.reply == Reply::Refused
                && (own.phase == Phase::Confirmed || !link.had_key)
            {
                steps.push(Step::Restore { client, server });
            }
            if own.has_ended() && key.holds(client) {
                steps.push(Step::Release { client, server });
            }
            if self.late_copies && own.phase != Phase::Idle {
                // A restore is an acquire request, so the late copies include every possible restore.
                let requests: &[Request] = match role {
                    Role::Writes(_) | Role::Reads(_) => &[Request::Acquire, Request::Extend],
                    Role::TakesOver(..) if own.is_active() && !own.is_valid() => &[Request::Replace],
                    Role::TakesOver(..) => &[Request::Acquire, Request::Extend, Request::Replace],
                };
                // Until its first extension, a client has used only one TTL.
                let has_one_ttl = own.is_active() && own.request != Request::Extend;
                for &ttl in role.ttls().iter().filter(|ttl| !has_one_ttl || **ttl == own.ttl) {
                    steps.extend(requests.iter().map(|&request| Step::LateCopy {
                        client,
                        server,
                        request,
                        ttl,
                    }));
                }
            }
        }
        if state.restarts_left == 0 {
            return;
        }
        for &disk in self.disks {
            if disk != Disk::Snapshot || snapshot.exists() {
                steps.push(Step::Restart { server, disk });
            }
        }
        // Only as many snapshots can be used as there are restarts left.
        let saved = state.count_servers(|server| server.snapshot.exists()) - usize::from(snapshot.exists());
        if self.disks.contains(&Disk::Snapshot) && key.exists() && saved < state.restarts_left.into() {
            steps.push(Step::Save { server });
        }
    }
}
