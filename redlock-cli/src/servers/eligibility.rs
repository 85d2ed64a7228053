//! Asks the library's admission rules whether a node would vote on a new lock, so that the messages of
//! `redlock run` and the report of `redlock status` agree with what the lock manager does.

use std::time::{Duration, Instant};

use redlock_redis_rs::{
    BackendError, BackendErrorKind,
    admission::{Admission, NewLock, Sighting, Voter},
    node::Answer,
};

/// Whether a node's server may vote on a new lock.
#[derive(Clone, Debug, Default)]
pub(crate) struct Eligibility {
    /// The reason why the server may not vote, if there is one.
    pub(crate) no_vote: Option<BackendError>,
    /// How much longer the restart guard keeps the server from voting, if that is the reason.
    pub(crate) wait: Option<Duration>,
    /// The `--max-ttl`, if the server has been running for less than that time.
    pub(crate) unmet_max_ttl: Option<Duration>,
}

impl Eligibility {
    /// Judges the server that has just sent `answer`, for a new `lock`. `voter` remembers the node's
    /// earlier servers, and `sent` is the time of the request.
    pub(crate) fn of<T>(
        answer: &Answer<T>,
        voter: &Voter,
        rules: Admission,
        lock: NewLock,
        sent: Instant,
    ) -> Self {
        let (lifetime, now) = (voter.observe(answer, sent, Instant::now), Instant::now());
        let sighting = Sighting { answer, lifetime: lifetime.as_deref(), sent: now, now };
        let no_vote = voter.check_new(&rules, &sighting, lock).err();
        if no_vote.as_ref().is_none_or(|error| error.kind() != BackendErrorKind::Transient) {
            return Self { no_vote, ..Self::default() };
        }
        let until_max_ttl = rules.max_ttl.and_then(|max_ttl| max_ttl.checked_sub(answer.uptime.at_least()?));
        let wait = until_max_ttl.max(lifetime.and_then(|lifetime| voter.wait(&rules, &lifetime, lock, now)));
        Self { no_vote, wait, unmet_max_ttl: until_max_ttl.and(rules.max_ttl) }
    }
}

/// Creates a voter that only observes one of `node_count` nodes. The lock manager has a separate voter, which
/// tells the other clients on this machine about the node's server.
pub(crate) fn observer(node_count: usize) -> Voter {
    let voter = Voter::new(node_count);
    voter.withdraw();
    voter
}
