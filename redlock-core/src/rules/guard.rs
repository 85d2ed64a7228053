//! Decides how long a server must wait before it votes on new locks. This is the default restart guard.
//!
//! After a server starts, its grant of a new lock is not a vote until that lock's TTL has passed. The rule
//! needs no evidence of a restart, because a crash can leave none. [`Facts::cause_of_wait`] has the
//! exceptions, and `guard/length.rs` limits the length of the wait.
//!
//! Suppose that two clients hold a lock whose TTL is within that limit. Their majorities share a server,
//! which had the first holder's key less than one TTL ago, and then granted the lock again. That server has
//! therefore restarted within the TTL, so the second grant cannot have been a vote.
//!
//! A waiting server still votes on extensions and transfers. An empty server refuses them anyway, and
//! ignoring a server that does have the keys would lose intact locks.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use self::{
    length::{LONGEST_WAIT, NewLock},
    uptime::UptimeReading,
};
use crate::backend::server::{ServerInfo, StartedFrom};

pub(crate) mod length;
pub(crate) mod uptime;

/// The facts that decide whether a server waits.
#[derive(Clone, Copy, Debug)]
struct Facts {
    /// Whether the server was already running at the last reply of the node's previous server.
    has_taken_over: bool,
    /// Whether this lock manager, or another running client on this machine, has used a previous server.
    is_replacement: bool,
    started_from: Option<StartedFrom>,
    is_local: bool,
    /// Whether the server is the lock manager's only server, and stands alone.
    is_only_server: bool,
    /// Whether the server has had an append-only file since it started.
    has_append_only_file: bool,
}

/// The reason why a server waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The server has taken over from another server.
    Failover,
    /// The server has started recently.
    Start,
}

impl Facts {
    /// Returns why the server must wait, or `None` if it votes at once. The first arm that fits decides.
    fn cause_of_wait(self) -> Option<Cause> {
        match self {
            Self { has_taken_over: true, .. } => Some(Cause::Failover),
            Self { started_from: Some(StartedFrom::AppendOnlyFile), .. } => None,
            Self { is_replacement: true, .. } => Some(Cause::Start),
            Self { started_from: Some(StartedFrom::Snapshot), .. } => Some(Cause::Start),
            // Tests start a server and lock at once. Local clients tell one another about a restart instead.
            Self { is_local: true, .. } => None,
            // A wiped disk looks the same, which is why this exception does not extend to several servers.
            Self { is_only_server: true, has_append_only_file: true, .. } => None,
            _ => Some(Cause::Start),
        }
    }

    /// Adds what the server's location shows.
    fn at(self, location: Location) -> Self {
        let is_replacement = self.is_replacement || location == Location::LocalReplacement;
        Self { is_replacement, is_local: location != Location::Remote, ..self }
    }
}

/// Where a server runs, and what the other clients there know about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Location {
    Remote,
    Local,
    /// The server is local, and another running client has used a previous server at the same address.
    LocalReplacement,
}

/// The server processes that have replied through one node.
#[derive(Debug)]
pub(crate) struct ServerHistory {
    is_only_server: bool,
    /// The processes that have an ID, in the order of their latest replies. There is usually only one current
    /// process, but a sharding proxy can lead each connection to another server.
    known: Vec<KnownProcess>,
    /// When the latest request that one of those processes answered had been sent.
    last_reply: Option<Instant>,
    /// How many identified processes the node has had.
    processes: u32,
}

#[derive(Debug)]
struct KnownProcess {
    lifetime: Arc<Lifetime>,
    /// The number of the newest connection over which the process has replied.
    newest_connection: Option<u64>,
    /// The latest uptime, or `None` once another process with the same ID has replied.
    reading: Option<UptimeReading>,
}

impl KnownProcess {
    /// Returns whether this process has sent the reply in which `server` reported the `next` uptime.
    fn has_sent(&mut self, server: &ServerInfo, next: UptimeReading, now: Instant) -> bool {
        if self.lifetime.server.id != server.id {
            return false;
        }
        self.reading.take_if(|reading| reading.advance(next, now));
        self.reading.is_some()
    }
}

/// What a lock manager knows about one server process.
#[derive(Debug)]
pub struct Lifetime {
    server: Arc<ServerInfo>,
    /// The process's number among those of its node, or `None` if the process has no ID.
    pub(crate) number: Option<u32>,
    /// The period in which the node may have granted locks that the process lacks.
    pub(crate) gap: Option<Gap>,
}

/// A server may lack the locks that were granted more than `age` before `seen`.
///
/// The difference is never computed, because on some systems an `Instant` cannot precede the client's boot.
#[derive(Clone, Debug)]
pub(crate) struct Gap {
    seen: Instant,
    age: Duration,
    pub(crate) cause: Cause,
    /// Whether the server would not wait if it had been started with an append-only file.
    is_avoidable: bool,
    /// The facts about a server that has a local address. Its location decides whether it waits after all.
    local: Option<Facts>,
}

impl ServerHistory {
    /// Creates the history for one node of a lock manager that has `node_count` nodes.
    pub(crate) fn new(node_count: usize) -> Self {
        Self { is_only_server: node_count == 1, known: Vec::new(), last_reply: None, processes: 0 }
    }

    pub(crate) fn has_identified_a_server(&self) -> bool {
        self.last_reply.is_some()
    }

    /// Records a reply from `server` only if it certainly comes from the same process as the previous reply.
    /// Returns `None`, and records nothing, in any other case.
    pub(crate) fn recognize(&mut self, server: &ServerInfo, reading: UptimeReading) -> Option<Arc<Lifetime>> {
        let latest = self.known.last_mut().filter(|latest| latest.lifetime.server.id == server.id)?;
        latest
            .reading
            .as_mut()
            .filter(|previous| !previous.falls_to(reading))?
            .advance(reading, reading.sent);
        latest.newest_connection = latest.newest_connection.max(server.connection);
        self.last_reply = self.last_reply.max(Some(reading.sent));
        Some(latest.lifetime.clone())
    }

    /// Records a reply from `server`, which has at least the uptime of `reading` at `now`.
    ///
    /// A server without an ID is not remembered, so each of its replies is judged as a first reply. The
    /// result is `None` if such a server need not wait.
    pub(crate) fn record(
        &mut self,
        server: Option<&Arc<ServerInfo>>,
        reading: UptimeReading,
        now: Instant,
    ) -> Option<Arc<Lifetime>> {
        let Some(server) = server.filter(|server| server.id.is_some()) else {
            let uptime = reading.uptime.filter(|uptime| *uptime < LONGEST_WAIT)?;
            let server = server.cloned().unwrap_or_default();
            let gap = self.gap(&server, None, uptime, now)?;
            return Some(Arc::new(Lifetime { server, number: None, gap: Some(gap) }));
        };
        let position = self.known.iter_mut().position(|known| known.has_sent(server, reading, now));
        if let Some(latest) = self.recognize(server, reading) {
            return Some(latest);
        }
        // A server that returns has kept its keys, unless it has been promoted since it was last in use,
        // which takes a new connection. If every return counted as a failover, two connections to different
        // servers would stop all locking.
        let has_kept_keys = |known: &KnownProcess| {
            server.was_promoted != Some(true)
                || server.connection.is_some() && server.connection <= known.newest_connection
        };
        let known = position.map(|position| self.known.remove(position)).filter(has_kept_keys);
        let known = known.unwrap_or_else(|| KnownProcess {
            lifetime: Arc::new(self.new_lifetime(server, reading.uptime, now)),
            newest_connection: None,
            reading: Some(reading),
        });
        if self.known.len() == MAX_LIFETIMES {
            self.known.remove(0);
        }
        self.known.push(known);
        self.recognize(server, reading)
    }

    fn new_lifetime(&mut self, server: &Arc<ServerInfo>, uptime: Option<Duration>, now: Instant) -> Lifetime {
        // If the uptime is unknown, treat a replacement as just started. Treating a first server that way
        // would make every new process wait.
        let uptime = uptime.or(self.last_reply.map(|_| Duration::ZERO));
        let silence = self.last_reply.map(|last_reply| now.saturating_duration_since(last_reply));
        let own = uptime.and_then(|uptime| self.gap(server, silence, uptime, now));
        // An append-only file cannot bring back the locks that the previous process had already forgotten.
        let gap = match (own, self.known.last().and_then(|previous| previous.lifetime.gap.clone())) {
            (Some(own), Some(previous)) => Some(Gap { age: own.age.min(previous.age_at(now)), ..own }),
            (own, previous) => own.or(previous),
        };
        self.processes = self.processes.wrapping_add(1);
        Lifetime { server: server.clone(), number: Some(self.processes), gap }
    }

    /// Applies the rule to a server that has at least this `uptime` at `now`. `silence` is the time since the
    /// last reply of the node's previous server, if the node has had one.
    fn gap(
        &self,
        server: &ServerInfo,
        silence: Option<Duration>,
        uptime: Duration,
        now: Instant,
    ) -> Option<Gap> {
        let remote = Facts {
            has_taken_over: silence.is_some_and(|silence| uptime > silence),
            is_replacement: silence.is_some() || server.unpinned.is_some_and(|it| it.is_replacement),
            started_from: server.started_from,
            is_local: false,
            is_only_server: self.is_only_server && server.stands_alone(),
            has_append_only_file: server.is_persistent == Some(true) && !server.may_have_late_file,
        };
        // Assume the worst location that is possible. `Gap::wait` applies the real location.
        let facts = remote.at(match (server.local_address, &server.id) {
            (None, _) => Location::Remote,
            // Without an ID, other clients cannot tell that the server has been replaced.
            (Some(_), None) => Location::Local,
            (Some(_), Some(_)) => Location::LocalReplacement,
        });
        let cause = facts.cause_of_wait()?;
        Some(Gap {
            seen: now,
            age: if cause == Cause::Failover { silence? } else { uptime },
            cause,
            is_avoidable: Facts { has_append_only_file: true, ..facts }.cause_of_wait().is_none(),
            local: facts.is_local.then_some(remote),
        })
    }
}

impl Lifetime {
    /// Returns the whole length of the server's wait for this lock, if the server must wait at all.
    pub(crate) fn length_of_wait(&self, lock: NewLock) -> Duration {
        lock.length_of_wait(self.server.was_promoted == Some(true))
    }

    /// Returns whether starting the server with `--appendonly yes` would have avoided its wait, and is
    /// harmless. That flag erases the data of a server that has only a snapshot.
    pub(crate) fn needs_append_only_file(&self) -> bool {
        self.gap.as_ref().is_some_and(|gap| gap.is_avoidable)
            && self.server.is_persistent == Some(false)
            && self.server.started_from == Some(StartedFrom::Nothing)
    }

    /// Returns whether the server might not wait if the client could see its address.
    pub(crate) fn may_be_new_and_local(&self) -> bool {
        self.server.unpinned.is_some_and(|it| it.may_be_local && !it.is_replacement)
            && self.server.started_from != Some(StartedFrom::Snapshot)
    }

    /// Returns whether both values describe the same server process.
    pub(crate) fn is_same_server(&self, other: &Self) -> bool {
        self.server.id.is_some() && self.server.id == other.server.id
    }
}

impl Gap {
    /// Returns how much of a wait of this `length` is left at `sent`. Returns `None` if the server's grant of
    /// a request that was sent at that time is a vote. `location` matters only for a local address.
    pub(crate) fn wait(&self, length: Duration, sent: Instant, location: Location) -> Option<Duration> {
        if self.local.is_some_and(|facts| facts.at(location).cause_of_wait().is_none()) {
            return None;
        }
        let left = (self.seen + length).checked_duration_since(sent)?.checked_sub(self.age)?;
        (!left.is_zero()).then(|| left.min(length))
    }

    fn age_at(&self, now: Instant) -> Duration {
        self.age.saturating_add(now.saturating_duration_since(self.seen))
    }
}

/// How many server processes a node remembers.
const MAX_LIFETIMES: usize = 64;

#[cfg(test)]
mod tests;
