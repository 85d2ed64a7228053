//! A reply, together with the facts about the server that sent it.

use std::{sync::Arc, time::Duration};

use super::server::ServerInfo;

/// A node's reply, together with what the backend knows about the server that sent it.
///
/// The lock manager uses these facts to give each server only one vote, to refuse servers that evict keys,
/// and for the [restart guard](crate::LockBackend#restart-guard). They must describe the very server process
/// that sent the reply.
///
/// # Examples
///
/// A backend that knows nothing about its server converts its reply with `into`. Such an answer counts as a
/// vote without any of those checks:
///
/// ```
/// use redlock_core::node::{AcquireReply, Answer};
///
/// let answer: Answer<AcquireReply> = AcquireReply::Granted.into();
/// assert_eq!(answer.server, None);
/// ```
///
/// **A wrapper must return its inner backend's answer**, and change the reply only with [`map`](Self::map).
/// If it builds a new answer with `into`, the facts are lost, and so is the restart guard:
///
/// ```
/// use redlock_core::node::{AcquireReply, Answer};
///
/// fn without_holder(answer: Answer<AcquireReply>) -> Answer<AcquireReply> {
///     answer.map(|reply| if reply == AcquireReply::Granted { reply } else { AcquireReply::Refused })
/// }
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Answer<T> {
    /// The reply to the request.
    pub reply: T,
    /// The server's identity and settings, or `None` if the backend does not know them.
    pub server: Option<Arc<ServerInfo>>,
    /// How long the server has been running.
    pub uptime: Uptime,
}

/// How long the server that sent an [`Answer`] has been running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Uptime {
    /// The server had been running for at least this long when the backend returned the answer.
    ///
    /// A node that never loses a key before its TTL expires may report [`Duration::MAX`].
    AtLeast(Duration),
    /// The server's uptime has not arrived yet. The reply counts as a temporary error, not as a vote on a new
    /// lock.
    Pending,
    /// The server's report is unusable for now, for the given reason. The server votes under the default
    /// guard, but not with `max_ttl`.
    Unreliable(&'static str),
    /// The uptime will never be known. The text should tell the user why, and what to do. The
    /// server votes under the default guard. With `max_ttl`, it is rejected unless `unknown_uptime_votes` is
    /// set.
    Unavailable(&'static str),
}

impl<T> Answer<T> {
    /// Creates an answer from a reply and the facts about the server that sent it.
    pub fn new(reply: T, server: Option<Arc<ServerInfo>>, uptime: Uptime) -> Self {
        Self { reply, server, uptime }
    }

    /// Converts the reply, and keeps the facts about the server.
    pub fn map<U>(self, convert: impl FnOnce(T) -> U) -> Answer<U> {
        Answer::new(convert(self.reply), self.server, self.uptime)
    }

    /// Converts the reply with a function that can fail, and keeps the facts about the server.
    ///
    /// # Errors
    ///
    /// Returns the error of `convert`.
    pub fn try_map<U, E>(self, convert: impl FnOnce(T) -> Result<U, E>) -> Result<Answer<U>, E> {
        Ok(Answer::new(convert(self.reply)?, self.server, self.uptime))
    }

    /// Separates the reply from the facts about the server.
    pub(crate) fn split(self) -> (T, Answer<()>) {
        (self.reply, Answer::new((), self.server, self.uptime))
    }
}

impl<T> From<T> for Answer<T> {
    /// Creates an answer that has no facts about its server.
    fn from(reply: T) -> Self {
        let reason = "this backend cannot report its server's uptime; use a backend that can";
        Self::new(reply, None, Uptime::Unavailable(reason))
    }
}

impl Uptime {
    /// Returns the lower bound on the uptime, or `None` if the uptime is not known.
    #[must_use]
    pub fn at_least(self) -> Option<Duration> {
        if let Self::AtLeast(uptime) = self { Some(uptime) } else { None }
    }
}
