//! Defines [`NodeReply`] and [`NodeOutcome`], which record how one node responded to one request.
//!
//! Users see these values in errors and in `Lock::replies`. `ballot.rs` decides which outcomes are votes.

use std::{fmt, num::NonZeroU64, sync::Arc};

use crate::{
    backend::{AcquireReply, BackendError, ReleaseReply, inspect::HolderPrefix},
    formatting::{Excerpt, with_sources},
    rules::guard::Lifetime,
};

/// One server's reply to an attempt to acquire, extend or release a lock.
///
/// [`Lock::replies`](crate::Lock::replies) lists the replies to a successful attempt, and
/// [`Error::report`](crate::Error::report) has the replies to a failed attempt.
#[derive(Clone)]
#[non_exhaustive]
pub struct NodeReply {
    /// The server's position in the order in which the servers were added to the builder, starting at 0.
    pub node: usize,
    /// The server's [name](crate::LockBackend::name), if its backend provides one.
    pub name: Option<Arc<str>>,
    /// What the server replied, or why there is no reply.
    pub outcome: NodeOutcome,
    /// The server's counter for [fencing tokens](crate::Lock::fence), if the server granted a fenced lock.
    ///
    /// For a lock on several resources, the value is the highest of those resources' counters. In the replies
    /// of an acquired lock, a quorum of the servers report a counter equal to the lock's fencing token. The
    /// other servers can report a different number.
    pub fence: Option<NonZeroU64>,
    /// The first digits of the current holder's [lock token](crate::Token), if the server refused to grant
    /// the lock and identified the holder.
    pub holder: Option<HolderPrefix>,
    pub(crate) standing: Standing,
}

/// What a round needs to know about a reply's sender in order to weigh the reply.
#[derive(Clone, Default)]
pub(crate) struct Standing {
    /// The server process that replied, if the backend identifies it.
    pub(crate) lifetime: Option<Arc<Lifetime>>,
    /// Whether the server may vote, or `None` if no rule of admission has been applied to the reply.
    pub(crate) verdict: Option<Result<(), BackendError>>,
    /// Whether the request needed the client's own keys, as an extension or a transfer does.
    pub(crate) needed_own_keys: bool,
}

impl NodeReply {
    /// Creates a reply without a name or any details.
    pub(crate) fn new(node: usize, outcome: NodeOutcome) -> Self {
        Self { node, name: None, outcome, fence: None, holder: None, standing: Standing::default() }
    }

    /// Returns the name by which messages refer to the node.
    pub(crate) fn label(&self) -> String {
        self.name.as_ref().map_or_else(|| format!("node {}", self.node), |name| Excerpt(name).to_string())
    }

    /// Describes the outcome in a message.
    pub(crate) fn text(&self) -> String {
        self.outcome.describe(self.standing.needed_own_keys)
    }
}

impl fmt::Debug for NodeReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeReply")
            .field("node", &self.node)
            .field("name", &self.name)
            .field("outcome", &self.outcome)
            .field("fence", &self.fence)
            .field("holder", &self.holder)
            .finish()
    }
}

impl fmt::Display for NodeReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.label(), self.text())
    }
}

/// The result of one request to one server.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NodeOutcome {
    /// The server has stored or extended the lock's keys.
    #[error("granted")]
    Granted,
    /// The server refused the request, because another client holds one of the keys. A server also refuses an
    /// extension if a key no longer exists.
    ///
    /// A [`NodeReply`] prints this outcome as `held` for a new lock, and as `no longer ours` otherwise.
    #[error("not granted")]
    Refused,
    /// The server has released the lock by removing its keys.
    #[error("removed")]
    Removed,
    /// The server was asked to release the lock, but no longer had all of the lock's keys.
    #[error("not held")]
    NotHeld,
    /// The server did not reply, replied with an error, or may not vote.
    #[error("{}", with_sources(.0))]
    Failed(BackendError),
    /// The server granted the request after the lock had already expired on the client's clock, so the grant
    /// does not count toward the quorum.
    #[error("replied too late")]
    Late,
    /// The server had not replied yet when the attempt ended, usually because the other servers had already
    /// decided the result.
    #[error("still pending")]
    Pending,
}

impl NodeOutcome {
    /// Describes the outcome in a message. Pass `true` for an extension or a transfer.
    #[doc(hidden)]
    #[must_use]
    pub fn describe(&self, needed_own_keys: bool) -> String {
        match self {
            Self::Refused if needed_own_keys => "no longer ours".to_owned(),
            Self::Refused => "held".to_owned(),
            _ => self.to_string(),
        }
    }
}

impl From<AcquireReply> for NodeOutcome {
    fn from(reply: AcquireReply) -> Self {
        match reply {
            AcquireReply::Granted => Self::Granted,
            AcquireReply::Refused | AcquireReply::HeldBy(_) => Self::Refused,
        }
    }
}

impl From<ReleaseReply> for NodeOutcome {
    fn from(reply: ReleaseReply) -> Self {
        match reply {
            ReleaseReply::Removed => Self::Removed,
            ReleaseReply::NotHeld => Self::NotHeld,
        }
    }
}

/// Returns the highest number of nodes that may vote and whose refusals name the same holder.
pub(crate) fn most_refusals_by_one_holder(replies: &[NodeReply]) -> usize {
    let holders = || replies.iter().filter(|it| it.no_vote().is_none()).filter_map(|it| it.holder);
    holders().map(|holder| holders().filter(|other| *other == holder).count()).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::BackendErrorKind;

    #[test]
    fn failed_reply_prints_the_node_and_the_error_sources() {
        let error = BackendError::new(BackendErrorKind::Indeterminate, "connection failed")
            .with_source(std::io::Error::other("refused (os error 111)"));
        let reply = |name: Option<&str>| NodeReply {
            name: name.map(Arc::from),
            ..NodeReply::new(1, NodeOutcome::Failed(error.clone()))
        };
        let text = "no usable reply: connection failed: refused (os error 111)";
        assert_eq!(reply(None).to_string(), format!("node 1: {text}"));
        assert_eq!(reply(Some("redis-2")).to_string(), format!("redis-2: {text}"));
    }
}
