//! The state of the model. Every time is a countdown in ticks, so a history can be arbitrarily long although
//! the number of states is finite.

use std::hash::{Hash, Hasher};

use crate::key::Key;

pub const SERVERS: usize = 3;
pub const QUORUM: usize = SERVERS / 2 + 1;
pub const MAX_CLIENTS: usize = 4;
/// The `vote_left` of a vote that never runs out.
pub const FOREVER: u8 = u8::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct State {
    /// Servers are interchangeable, so they are kept sorted.
    pub servers: [(Server, Name); SERVERS],
    pub clients: [Client; MAX_CLIENTS],
    pub restarts_left: u8,
}

/// A server's name in a printed history. States that differ only in these names are equal.
#[derive(Clone, Copy, Debug, Eq)]
pub struct Name(pub char);

impl PartialEq for Name {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Hash for Name {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Server {
    pub key: Key,
    pub snapshot: Key,
    /// The time until the server's uptime reaches `max_ttl`.
    pub guard_left: u8,
    /// What each client knows about this server.
    pub links: [Link; MAX_CLIENTS],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Link {
    /// The server's reply in the client's latest round.
    pub reply: Reply,
    /// How long the server's latest vote for this client still lasts, if the rule needs to know.
    pub vote_left: u8,
    /// Whether the server has ever stored this client's key, as in `Ledger::may_be_written`.
    pub had_key: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Reply {
    /// The server has not executed the request.
    #[default]
    Missing,
    Vote,
    /// A grant that counts if it is delayed for this long, because the guard has ended by then.
    VoteAfter(u8),
    /// A refusal after which the client may restore its key.
    Refused,
    /// A reply that can have no further effect.
    Spent,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Client {
    pub phase: Phase,
    /// The request of the latest round, and its TTL. Servers may still execute it after the round's success.
    pub request: Request,
    pub ttl: u8,
    /// The validity that the latest round gives the lock if it succeeds.
    pub round_left: u8,
    /// The lock's validity. `is_valid()` is true unless this is 0.
    pub valid_left: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Phase {
    #[default]
    Idle,
    /// The latest round has not succeeded.
    Requesting,
    /// The latest round has succeeded.
    Confirmed,
    /// The client has called `into_parts`.
    Transferred,
    /// The attempt was rolled back, or the lock was released or has expired.
    Ended,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Request {
    #[default]
    Acquire,
    Replace,
    Extend,
}

impl Client {
    pub fn is_valid(self) -> bool {
        self.valid_left > 0
    }

    pub fn is_active(self) -> bool {
        matches!(self.phase, Phase::Requesting | Phase::Confirmed)
    }

    pub fn has_ended(self) -> bool {
        matches!(self.phase, Phase::Transferred | Phase::Ended)
    }
}

impl State {
    pub fn new(restarts: u8) -> Self {
        let servers = ['A', 'B', 'C'].map(|name| (Server::default(), Name(name)));
        Self { servers, clients: Default::default(), restarts_left: restarts }
    }

    pub fn server(&mut self, server: usize) -> &mut Server {
        &mut self.servers[server].0
    }

    pub fn links(&mut self, client: usize) -> impl Iterator<Item = &mut Link> {
        self.servers.iter_mut().map(move |(server, _)| &mut server.links[client])
    }

    pub fn count_servers(&self, predicate: impl Fn(&Server) -> bool) -> usize {
        self.servers.iter().filter(|(server, _)| predicate(server)).count()
    }
}
