//! Asks the library's admission rules whether a node would vote on a new lock, so that the messages of
//! `redlock run` and the report of `redlock status` agree with what the lock manager does.

use std::time::{Duration, Instant};

use redlock_redis_rs::{
    BackendError, BackendErrorKind, LockBackend, RedisBackend,
    admission::{Admission, Voter},
};

/// Whether a node's server may vote on a new lock.
#[derive(Clone, Debug, Default)]
pub(crate) struct Standing {
    /// The reason why the server may not vote, if there is one.
    pub(crate) no_vote: Option<BackendError>,
    /// How much longer the restart guard keeps the server from voting, if that is the reason.
    pub(crate) wait: Option<Duration>,
}

impl Standing {
    /// Judges the server that has just replied through `node`, for a lock whose keys have this `ttl`. `voter`
    /// remembers the node's earlier servers, and `sent` is the time of the request.
    pub(crate) fn of(
        node: &RedisBackend,
        voter: &Voter,
        rules: Admission,
        ttl: Duration,
        sent: Instant,
    ) -> Self {
        let server = node.server();
        let lifetime =
            server.as_ref().and_then(|server| voter.observe(node, Some(server), sent, Instant::now));
        let (lifetime, now) = (lifetime.filter(|_| rules.has_default_guard()), Instant::now());
        let no_vote =
            rules.check_new(|| node.uptime(), server.as_deref(), lifetime.as_deref(), ttl, now).err();
        let wait = match rules.max_ttl {
            Some(max_ttl) => node.uptime().ok().map(|uptime| max_ttl.saturating_sub(uptime)),
            None => lifetime.as_ref().and_then(|lifetime| lifetime.votes_in(ttl, now)),
        };
        let is_temporary = no_vote.as_ref().is_some_and(|it| it.kind() == BackendErrorKind::Transient);
        Self { no_vote, wait: wait.filter(|_| is_temporary) }
    }
}
