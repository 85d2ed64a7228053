//! The choices that define one search: the rule under test, the clients, and the faults.

use std::ops::Range;

use crate::{rule::Rule, state::MAX_CLIENTS};

/// One configuration of the model.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    pub rule: Rule,
    /// How long a server stays under the guard after a restart, in ticks. No TTL may be longer.
    pub max_ttl: u8,
    /// Two to four clients. Each makes one attempt, with its own lock token.
    pub clients: &'static [Role],
    /// How many restarts may happen in total. One server may have all of them.
    pub restarts: u8,
    /// What a server may come back with.
    pub disks: &'static [Disk],
    /// Whether a holder may extend its lock.
    pub extends: bool,
    /// Whether a holder writes its key again on a server that refused it.
    pub restores: bool,
    /// Whether a server under the guard may store the key of an acquire request. Turning this off makes the
    /// search find a longer history, in which the key is restored.
    pub guarded_servers_store: bool,
    /// Whether a server may execute any earlier write or extension at any later time and any number of times,
    /// even after a restart or a release. Otherwise it executes a request at most once, before the client's
    /// next round.
    pub late_copies: bool,
}

/// How a client tries to acquire the lock, and the TTLs from which it picks one for each round.
#[derive(Clone, Copy, Debug)]
pub enum Role {
    /// Acquires an exclusive lock.
    Writes(&'static [u8]),
    /// Acquires a shared lock.
    Reads(&'static [u8]),
    /// Calls `from_parts` with the parts of the client at this index. Two receivers with the same sender
    /// model a duplicate delivery.
    TakesOver(usize, &'static [u8]),
}

impl Role {
    pub fn ttls(self) -> &'static [u8] {
        let (Self::Writes(ttls) | Self::Reads(ttls) | Self::TakesOver(_, ttls)) = self;
        ttls
    }
}

/// What a server has after a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disk {
    Everything,
    Nothing,
    /// The key that it had at an earlier moment, unless that key has expired since.
    Snapshot,
}

impl Setup {
    /// Panics if the model cannot represent this setup, or if the setup breaks the library's limit on TTLs.
    pub fn validate(&self) {
        assert!((2..=MAX_CLIENTS).contains(&self.clients.len()), "a case needs 2 to {MAX_CLIENTS} clients");
        assert!(!self.disks.is_empty(), "a case needs at least one kind of disk");
        for (client, role) in self.clients.iter().enumerate() {
            assert!(!role.ttls().is_empty(), "a client needs at least one TTL");
            assert!(role.ttls().iter().all(|ttl| (1..=self.max_ttl).contains(ttl)), "a TTL is out of range");
            assert!(self.sender(client).is_none_or(|it| it < client), "a sender must precede its receiver");
        }
    }

    /// Returns the client whose lock `client` takes over.
    pub fn sender(&self, client: usize) -> Option<usize> {
        match self.clients[client] {
            Role::TakesOver(sender, _) => Some(sender),
            Role::Writes(_) | Role::Reads(_) => None,
        }
    }

    /// Returns whether the client's lock is shared. A transfer keeps the kind of the lock.
    pub fn is_reader(&self, client: usize) -> bool {
        match self.clients[client] {
            Role::Writes(_) => false,
            Role::Reads(_) => true,
            Role::TakesOver(sender, _) => self.is_reader(sender),
        }
    }

    /// Returns whether the client takes over a lock that has already been transferred once.
    pub fn is_second_receiver(&self, client: usize) -> bool {
        self.sender(client).is_some_and(|sender| self.sender(sender).is_some())
    }

    /// Returns the clients that must not hold the lock at the same time as `client`.
    pub fn conflicts(&self, client: usize) -> impl Iterator<Item = usize> {
        self.indices()
            .filter(move |&other| other != client && !(self.is_reader(client) && self.is_reader(other)))
    }

    pub fn indices(&self) -> Range<usize> {
        0..self.clients.len()
    }
}
