//! Decides how long a server must wait before it votes on new locks, if there is evidence that it has
//! forgotten locks. This is the default restart guard.
//!
//! A client cannot tell a first start from a restart that left no trace, and new servers must work at once.
//! A server therefore waits only in these cases:
//!
//! | Evidence | The wait counts from |
//! |---|---|
//! | The node's server ID has changed | the new server's start |
//! | The same, but the new server was running at the old server's last reply (a failover) | that reply |
//! | The server started from a snapshot that had keys | the server's start |
//!
//! A restarted server that has reloaded its append-only file does not wait. If a grant arrives before the
//! backend has identified the server, the client assumes that the server has just restarted.
//!
//! The rule does not apply to extensions and transfers. An empty server refuses them anyway, and ignoring
//! a server that does have the keys would lose intact locks.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use crate::backend::server::{ServerInfo, StartedFrom};

/// The server processes that have replied through one node.
#[derive(Debug, Default)]
pub(crate) struct ServerHistory {
    /// The processes in the order of their latest replies. There is usually only one current process, but a
    /// sharding proxy can lead each connection to another server.
    lifetimes: Vec<Arc<Lifetime>>,
    /// When the latest request whose reply was recorded had been sent.
    last_reply: Option<Instant>,
    /// The assumptions about a server that has replied since then, but has not been identified yet.
    unidentified: Option<Arc<Lifetime>>,
    /// How many identified processes the node has had.
    processes: u32,
}

/// What a lock manager knows about one server process.
#[derive(Debug)]
pub struct Lifetime {
    server: Arc<ServerInfo>,
    /// The process's number among those of its node, or `None` if the process has not been identified.
    pub(crate) number: Option<u32>,
    /// The evidence that the process may lack locks that the node has granted.
    pub(crate) gap: Option<Gap>,
}

/// A server may lack the locks that were granted before `until`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Gap {
    pub(crate) until: Instant,
    /// Whether another running server took over the node, as opposed to a restart.
    pub(crate) is_failover: bool,
}

impl ServerHistory {
    /// Records a reply to a request that was `sent` at this time, if `server` also sent the previous reply.
    /// Returns `None`, and records nothing, for any other server.
    pub(crate) fn recognize(&mut self, server: &ServerInfo, sent: Instant) -> Option<Arc<Lifetime>> {
        let latest = self.lifetimes.last().filter(|latest| latest.server.id == server.id)?;
        (self.last_reply, self.unidentified) = (self.last_reply.max(Some(sent)), None);
        Some(latest.clone())
    }

    /// Records a reply from `server`, which must have an ID, to a request that was `sent` at this time.
    /// `uptime` is a lower bound on the server's uptime at `now`, if the backend reports one.
    pub(crate) fn record(
        &mut self,
        server: &Arc<ServerInfo>,
        uptime: Option<Duration>,
        sent: Instant,
        now: Instant,
    ) -> Arc<Lifetime> {
        if let Some(latest) = self.recognize(server, sent) {
            return latest;
        }
        let position = self.lifetimes.iter().position(|known| known.server.id == server.id);
        // A server that returns has kept its keys, unless it has been a replica in the meantime. If every
        // return counted as a failover, two connections through a sharding proxy would stop all locking.
        let has_kept_keys =
            |known: &Arc<Lifetime>| server.was_promoted != Some(true) || Arc::ptr_eq(&known.server, server);
        let known = position.map(|position| self.lifetimes.remove(position)).filter(has_kept_keys);
        let lifetime = known.unwrap_or_else(|| Arc::new(self.new_lifetime(server, uptime, now)));
        if self.lifetimes.len() == MAX_LIFETIMES {
            self.lifetimes.remove(0);
        }
        self.lifetimes.push(lifetime.clone());
        (self.last_reply, self.unidentified) = (self.last_reply.max(Some(sent)), None);
        lifetime
    }

    /// Records a reply at `now` from a server that the backend has not identified yet.
    ///
    /// If the node has had an identified server, every such reply
    /// counts as a new restart. Otherwise the node's server may never report an ID, so it does not wait.
    pub(crate) fn record_unidentified(&mut self, now: Instant) -> Arc<Lifetime> {
        let gap = self.last_reply.map(|_| Gap { until: now, is_failover: false });
        let first = self.unidentified.take().filter(|_| gap.is_none());
        let lifetime =
            first.unwrap_or_else(|| Arc::new(Lifetime { server: Arc::default(), number: None, gap }));
        self.unidentified.insert(lifetime).clone()
    }

    /// Returns the process that sent the latest reply.
    pub(crate) fn latest(&self) -> Option<&Arc<Lifetime>> {
        self.unidentified.as_ref().or(self.lifetimes.last())
    }

    fn new_lifetime(&mut self, server: &Arc<ServerInfo>, uptime: Option<Duration>, now: Instant) -> Lifetime {
        // Without an uptime, the process may have started just now.
        let started = now.checked_sub(uptime.unwrap_or_default());
        let restart = started.map(|until| Gap { until, is_failover: false });
        let gap = match (self.last_reply, server.started_from) {
            (Some(until), _) if started < Some(until) => Some(Gap { until, is_failover: true }),
            (_, Some(StartedFrom::AppendOnlyFile)) => None,
            (Some(_), _) => restart,
            (None, Some(StartedFrom::Snapshot)) => uptime.and(restart),
            (None, _) => None,
        };
        // An append-only file cannot bring back the locks that the previous process had already forgotten.
        let gap = gap.max(self.lifetimes.last().and_then(|previous| previous.gap));
        self.processes = self.processes.wrapping_add(1);
        Lifetime { server: server.clone(), number: Some(self.processes), gap }
    }
}

impl Lifetime {
    /// Returns whether both values describe the same server process.
    pub(crate) fn is_same_server(&self, other: &Self) -> bool {
        self.is_identified() && self.server.id == other.server.id
    }

    pub(crate) fn is_identified(&self) -> bool {
        self.server.id.is_some()
    }

    /// Returns how much longer the server must wait at `sent`, for a new lock whose keys have this `ttl`.
    /// Returns `None` if its grant of a request that was sent at that time is a vote.
    #[must_use]
    pub fn votes_in(&self, ttl: Duration, sent: Instant) -> Option<Duration> {
        let until = self.gap?.until;
        let end = until + ttl.min(MAX_WAIT);
        (sent < end).then(|| end - sent.max(until))
    }
}

/// The longest wait. Without a limit, a harmless restart would lock a daily job out for a day.
const MAX_WAIT: Duration = Duration::from_secs(60);
/// How many server processes a node remembers.
const MAX_LIFETIMES: usize = 64;

#[cfg(test)]
mod tests;
