//! The errors, by what to do about each.

use std::{fmt, time::Instant};

use crate::{
    backend::inspect::Holder, error::reply::NodeReply, formatting::Excerpt, resources::Resources,
    rules::quorum::LossReason, validation_error::InvalidRequest,
};

pub(crate) mod reply;

/// The reason why a call could not acquire, extend or release a lock.
///
/// Each variant calls for a different response. Every variant except [`InvalidRequest`](Self::InvalidRequest)
/// contains a [`RoundReport`] with the servers' replies.
///
/// # Examples
///
/// ```
/// # use std::time::Duration;
/// # async fn example(redlock: redlock_core::Redlock) -> Result<(), redlock_core::Error> {
/// use redlock_core::Error;
///
/// match redlock.try_lock("newsletter", Duration::from_secs(10)).await {
///     Ok(lock) => {
///         // Send the newsletter here.
///         lock.unlock().await?;
///     }
///     Err(Error::Contended(_)) => println!("another client is sending the newsletter"),
///     Err(error @ Error::NoQuorum(_)) => eprintln!("try again later: {error}"),
///     Err(error) => return Err(error),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Another client, or another task in this program, holds the lock.
    ///
    /// This is normal. Skip the work, try again later, or wait longer. If the servers identify the holder,
    /// the message includes the [first eight digits](crate::Token::prefix) of the holder's lock token.
    #[error("{} held by {} ({_0})", Are(_0), By(_0))]
    Contended(Box<RoundReport>),
    /// Too few servers were available to form a quorum, because they were down, slow or recently restarted.
    ///
    /// Try again later, and alert an operator if the error persists. This error does not mean that another
    /// client holds the lock.
    ///
    /// Rarely, the servers are healthy, but every attempt of the call ended in a split vote: competing
    /// clients each locked some of the servers, and none of them reached a quorum. The error message then
    /// says that the vote was split.
    #[error(
        "could not get a quorum of servers for {}{} ({_0})",
        .0.resources,
        if .0.refusal.is_split_vote { SPLIT_VOTE } else { "" }
    )]
    NoQuorum(Box<RoundReport>),
    /// So many servers rejected the request that no quorum is possible.
    ///
    /// Typical causes are a wrong password and a missing permission. Retrying does not help, so fix the
    /// configuration.
    #[error("too many servers rejected the request for {} ({_0})", .0.resources)]
    Rejected(Box<RoundReport>),
    /// You no longer hold the lock, so stop the work that it protects. [`Error::loss_cause`] says why the
    /// lock was lost.
    #[error("the lock on {} is lost{}", .0.resources, Why(.0))]
    Lost(Box<RoundReport>),
    /// The call's arguments are invalid, for example because the TTL is zero. Nothing was sent to the
    /// servers.
    #[error("invalid request: {0}")]
    InvalidRequest(#[from] InvalidRequest),
}

const SPLIT_VOTE: &str = ": competing clients split the vote, and none of them was seen to hold the lock";

impl Error {
    /// The error of a call that was refused, with what is known of the keys.
    pub(crate) fn refused(self, refusal: Refusal) -> Self {
        match self {
            Self::Contended(mut report) => {
                report.refusal = Refusal { holder: None, ..refusal };
                report.holder = refusal.holder;
                if refusal.is_split_vote { Self::NoQuorum(report) } else { Self::Contended(report) }
            }
            other => other,
        }
    }

    /// The error of a call for one of these `names`, after so many `attempts` before, in place of that for
    /// one of them alone.
    pub(crate) fn of_one_among(self, names: &Resources, attempts: u32) -> Self {
        let widen = |report: Box<RoundReport>| {
            let key = report.refusal.endless.and_then(|position| report.resources.as_slice().get(position));
            let endless = key.and_then(|key| names.iter().position(|name| name == key));
            Box::new(RoundReport {
                refusal: Refusal {
                    endless,
                    is_split_vote: report.refusal.is_split_vote,
                    ..Refusal::default()
                },
                resources: names.clone(),
                attempts: report.attempts.saturating_add(attempts),
                ..*report
            })
        };
        match self {
            Self::Contended(report) => Self::Contended(widen(report)),
            Self::NoQuorum(report) => Self::NoQuorum(widen(report)),
            Self::Rejected(report) => Self::Rejected(widen(report)),
            other => other,
        }
    }

    /// Returns why the lock was lost, or `None` if this is not [`Error::Lost`].
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(error: redlock_core::Error) -> Result<(), redlock_core::Error> {
    /// use redlock_core::LossCause;
    ///
    /// match error.loss_cause() {
    ///     Some(LossCause::MaxHold) => eprintln!("the job exceeded its time limit"),
    ///     Some(cause) => eprintln!("the lock was lost: {cause}"),
    ///     None => eprintln!("{error}"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn loss_cause(&self) -> Option<LossCause> {
        self.report()?.loss_cause
    }

    /// Returns the servers' replies to the last attempt, or `None` for [`Error::InvalidRequest`].
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(error: redlock_core::Error) -> Result<(), redlock_core::Error> {
    /// use redlock_core::NodeOutcome;
    ///
    /// if let Some(report) = error.report() {
    ///     for reply in &report.replies {
    ///         if let NodeOutcome::Failed(cause) = &reply.outcome {
    ///             eprintln!("server {} failed: {cause}", reply.node);
    ///         }
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn report(&self) -> Option<&RoundReport> {
        match self {
            Self::Contended(report)
            | Self::NoQuorum(report)
            | Self::Rejected(report)
            | Self::Lost(report) => Some(report),
            Self::InvalidRequest(_) => None,
        }
    }
}

/// The reason for an [`Error::Lost`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum LossCause {
    /// The lock's [`max_hold`](crate::LockRequest::max_hold) has passed.
    MaxHold,
    /// The servers replied that they no longer have the lock's keys, for example after a flush or a restart.
    KeysGone,
    /// No quorum confirmed an extension before the lock expired. The error's report has the servers' replies.
    NoQuorum,
    /// The lock expired although no extension had failed. Either your code did not extend the lock in time,
    /// or the process stalled and the background extension could not run.
    Expired,
}

impl fmt::Display for LossCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::MaxHold => "its maximum hold time has passed",
            Self::KeysGone => "the servers no longer have its keys",
            Self::NoQuorum => "no quorum of servers extended it before it expired",
            Self::Expired => "it expired before it was extended",
        })
    }
}

/// The details of a failed call, including each server's reply to its last attempt.
///
/// [`Error::report`] returns this value and has an example.
#[derive(Clone)]
#[non_exhaustive]
pub struct RoundReport {
    /// The keys that the call was for, including any key prefix.
    pub resources: Resources,
    /// How many attempts the call made.
    ///
    /// Calls on one [`Redlock`](crate::Redlock) that want the same lock queue up inside the process. The
    /// number is zero if the call gave up while still in that queue. The number is also zero if a lock was
    /// lost without a failed extension.
    pub attempts: u32,
    /// Each server's reply to the last attempt, in the order in which the servers were added to the builder.
    /// The list is empty if the call made no attempt.
    pub replies: Vec<NodeReply>,
    /// The client that holds the lock, if a server reported a holder with a [note](crate::LockRequest::note).
    ///
    /// A note is a short text with which a client describes itself. This field is set only in an
    /// [`Error::Contended`], and only if the failed request had a note of its own. If the servers report
    /// several holders, the field contains the first holder that has a note. The field is `None` if no server
    /// reported such a holder before the call had to return.
    pub holder: Option<Holder>,
    pub(crate) refusal: Refusal,
    loss_cause: Option<LossCause>,
}

/// What is known of the keys of a call that was refused, beside the replies.
#[derive(Clone, Debug, Default)]
pub(crate) struct Refusal {
    /// The first holder with a note, if notes were asked for.
    pub(crate) holder: Option<Holder>,
    /// The position of a key that is held, if the nodes were asked.
    pub(crate) held: Option<usize>,
    /// The position of a key that never expires, and so keeps the lock from everybody.
    pub(crate) endless: Option<usize>,
    /// Whether another call of the same lock manager has the lock.
    pub(crate) is_own: bool,
    /// Whether the call met only split votes and never a holder, so the lock may well be free.
    pub(crate) is_split_vote: bool,
}

impl RoundReport {
    /// Returns the note of the client that holds the lock, if the [`holder`](Self::holder) is known.
    ///
    /// The note is a short text that the holder attached to its lock with
    /// [`LockRequest::note`](crate::LockRequest::note). Unprintable characters in it are escaped.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # async fn example(redlock: redlock_core::Redlock) -> Result<(), redlock_core::Error> {
    /// use redlock_core::Error;
    ///
    /// let request = redlock.lock("deploy", Duration::from_secs(10)).note("alice");
    /// if let Err(Error::Contended(report)) = request.await {
    ///     println!("{} is deploying", report.holder_note().unwrap_or("another client"));
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn holder_note(&self) -> Option<&str> {
        self.holder.as_ref().map(|holder| &*holder.note)
    }
}

impl fmt::Display for RoundReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.attempts {
            0 => f.write_str("no attempt")?,
            1 => f.write_str("1 attempt")?,
            attempts => write!(f, "{attempts} attempts")?,
        }
        for reply in &self.replies {
            write!(f, "; {reply}")?;
        }
        Ok(())
    }
}

/// A round that a quorum did not support.
#[derive(Clone, Debug)]
pub(crate) struct LostRound {
    pub(crate) reason: LossReason,
    /// So many nodes do not hold the keys that no quorum holds them.
    pub(crate) no_quorum_holds: bool,
    /// It ended because no reply could change it, not because it gave up.
    pub(crate) is_certain: bool,
    /// Nobody polled it until its time was up.
    pub(crate) was_left: bool,
    /// When the last grant or refusal arrived, in a round that has a deadline.
    pub(crate) last_vote: Option<Instant>,
    pub(crate) attempts: u32,
    pub(crate) replies: Vec<NodeReply>,
}

impl LostRound {
    /// No node was asked: the validity had ended.
    pub(crate) fn lapsed() -> Self {
        Self {
            reason: LossReason::Refused,
            no_quorum_holds: true,
            is_certain: true,
            was_left: false,
            last_vote: None,
            attempts: 0,
            replies: Vec::new(),
        }
    }

    /// No node was asked: other calls of the process have the lock in turn.
    pub(crate) fn behind_others() -> Self {
        Self { no_quorum_holds: false, ..Self::lapsed() }
    }

    pub(crate) fn report(self, resources: &Resources) -> Box<RoundReport> {
        let resources = resources.clone();
        let (attempts, replies) = (self.attempts, self.replies);
        Box::new(RoundReport {
            resources,
            attempts,
            replies,
            holder: None,
            refusal: Refusal::default(),
            loss_cause: None,
        })
    }

    /// Returns the error for a lock that was lost for this reason.
    pub(crate) fn into_loss(self, resources: &Resources, cause: LossCause) -> Error {
        let mut report = self.report(resources);
        report.loss_cause = Some(cause);
        Error::Lost(report)
    }

    /// The error of a call that locks.
    pub(crate) fn into_acquire_error(self, resources: &Resources) -> Error {
        match self.reason {
            LossReason::Refused => Error::Contended(self.report(resources)),
            LossReason::NoQuorum => Error::NoQuorum(self.report(resources)),
            LossReason::Rejected => Error::Rejected(self.report(resources)),
        }
    }

    /// The error of a call on a lock that is, or was, held.
    pub(crate) fn into_holder_error(self, resources: &Resources) -> Error {
        match self.reason {
            _ if self.no_quorum_holds => self.into_loss(resources, LossCause::KeysGone),
            LossReason::Rejected => Error::Rejected(self.report(resources)),
            // A quorum replied, but without a decision: it depends on the silent nodes.
            LossReason::Refused | LossReason::NoQuorum => Error::NoQuorum(self.report(resources)),
        }
    }
}

/// Prints the cause of a loss, followed by the replies to the last extension if there are any.
struct Why<'a>(&'a RoundReport);

impl fmt::Display for Why<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(cause) = self.0.loss_cause {
            write!(f, ": {cause}")?;
        }
        if self.0.replies.is_empty() { Ok(()) } else { write!(f, " ({})", self.0) }
    }
}

/// `"a" (4 attempts; node 0: refused)`, as an error that leaves `main` is printed with it.
impl fmt::Debug for RoundReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.loss_cause.is_some() {
            return write!(f, "{}{}", self.resources, Why(self));
        }
        write!(f, "{}{} ({self})", self.resources, Told(self))
    }
}

struct Are<'a>(&'a RoundReport);

impl fmt::Display for Are<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RoundReport { resources, refusal, .. } = self.0;
        match (resources.as_slice(), refusal.held) {
            ([_], _) => write!(f, "{resources} is"),
            (names, Some(held)) if held < names.len() => {
                write!(f, "{:?} of {resources} is", Excerpt(&names[held]))
            }
            _ => write!(f, "{resources} are"),
        }
    }
}

/// Who holds a resource, as far as the nodes that refused say.
struct By<'a>(&'a RoundReport);

impl fmt::Display for By<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let other = if self.0.refusal.is_own { "another call of this `Redlock`" } else { "another client" };
        match self.0.replies.iter().find_map(|reply| reply.holder) {
            Some(named) if named.is_shared() => f.write_str("readers")?,
            Some(named) if self.0.holder.is_none() => write!(f, "{other}, {named}")?,
            _ => f.write_str(other)?,
        }
        Told(self.0).fmt(f)
    }
}

/// What the nodes were asked about the keys beside that.
struct Told<'a>(&'a RoundReport);

impl fmt::Display for Told<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RoundReport { resources, holder, refusal: Refusal { endless, .. }, .. } = self.0;
        if let Some(holder) = holder {
            write!(f, ", {holder}")?;
        }
        match endless.and_then(|position| resources.as_slice().get(position)) {
            Some(key) => write!(
                f,
                "; key {:?} has no expiry, so it is probably not a lock; use a different name or a \
                 key prefix",
                Excerpt(key)
            ),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::inspect::KeyState;

    #[test]
    fn errors_read_as_sentences() {
        let report = |names: &[&str]| LostRound { attempts: 4, ..LostRound::lapsed() }.report(&names.into());
        let error = Error::Contended(report(&["a"]));
        assert_eq!(error.to_string(), "\"a\" is held by another client (4 attempts)");
        let error = Error::Contended(report(&["a", "b"]));
        assert_eq!(error.to_string(), "\"a\", \"b\" are held by another client (4 attempts)");
        let one = error.refused(Refusal { held: Some(1), is_own: true, ..Refusal::default() });
        let expected = "\"b\" of \"a\", \"b\" is held by another call of this `Redlock` (4 attempts)";
        assert_eq!(one.to_string(), expected);
    }

    #[test]
    fn a_holder_is_named_by_its_note() {
        let error = |holder, endless| {
            let lost = LostRound { attempts: 1, ..LostRound::lapsed() };
            lost.into_acquire_error(&"a".into()).refused(Refusal { holder, endless, ..Refusal::default() })
        };
        let holder = Holder::of(vec![KeyState::Free, KeyState::held(b"0123456789", None).with_note(b"x\ny")]);
        let noted = error(holder, None);
        assert_eq!(noted.report().unwrap().holder_note(), Some("x\\ny"));
        for (error, holder) in [
            (noted, ", 01234567 (x\\ny)"),
            (error(None, None), ""),
            (
                error(None, Some(0)),
                "; key \"a\" has no expiry, so it is probably not a lock; use a different name or a \
                 key prefix",
            ),
        ] {
            assert_eq!(error.to_string(), format!("\"a\" is held by another client{holder} (1 attempt)"));
        }
    }
}
