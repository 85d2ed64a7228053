//! The rule of the restart guard, and the variants that the cases compare it with.

use crate::state::{FOREVER, Link, Request, Server};

/// Decides which grants of a server under the guard count as votes. Such a grant never counts for a new
/// lock.
#[derive(Clone, Copy, Debug)]
pub struct Rule {
    pub extension: Exemption,
    pub takeover: Exemption,
    pub uptime: Uptime,
}

/// When the grant of a server under the guard counts nevertheless.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exemption {
    Always,
    Never,
    /// If the server has voted for the lock before, and the client has not restored the key since.
    VotedBefore,
    /// If the server's previous vote for the lock has not run out. A vote lasts for its round's TTL.
    VoteIsRunning,
    /// Like `VoteIsRunning`, but a vote lasts one tick longer.
    VoteRanOutJustNow,
}

/// The moment at which a server's uptime must have reached `max_ttl`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Uptime {
    /// When the client counts the reply. The client may not have noticed a restart since the reply was sent.
    AtReply,
    /// Before the server executed the request.
    AtRequest,
}

impl Rule {
    /// A server under the guard can only renew a vote that it gave to the same lock token, before that vote
    /// runs out.
    pub const RENEWAL: Self =
        Self { extension: Exemption::VoteIsRunning, takeover: Exemption::Never, uptime: Uptime::AtRequest };

    /// A guard that applies only to new locks.
    pub const NEW_LOCKS_ONLY: Self =
        Self { extension: Exemption::Always, takeover: Exemption::Always, uptime: Uptime::AtReply };

    /// Returns whether the server's grant of this request counts as a vote. `previous` is the server's link
    /// to the client whose vote the request would renew.
    pub fn may_vote(self, server: &Server, request: Request, previous: Link) -> bool {
        let exemption = match request {
            Request::Acquire => Exemption::Never,
            Request::Replace => self.takeover,
            Request::Extend => self.extension,
        };
        server.guard_left == 0
            || match exemption {
                Exemption::Always => true,
                Exemption::Never => false,
                _ => previous.vote_left > 0,
            }
    }

    /// Returns how long a client remembers a vote in a round whose validity lasts for `round_left`.
    pub fn vote_duration(self, round_left: u8) -> u8 {
        match self.extension {
            Exemption::Always | Exemption::Never => 0,
            Exemption::VotedBefore => FOREVER,
            Exemption::VoteIsRunning => round_left,
            Exemption::VoteRanOutJustNow => round_left + 1,
        }
    }
}
