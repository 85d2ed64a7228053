//! The fixed words that appear in event fields and metric labels, such as `acquire` or `no_quorum`. Events
//! and metrics both take these words from the `Label` trait, so they use the same word for the same thing.

use crate::{backend::BackendErrorKind, error::Error, rules::reply::NodeOutcome};

/// A value that telemetry reports as one of a small, fixed set of words.
pub(crate) trait Label {
    fn label(&self) -> &'static str;
}

/// The kind of request that is sent to a node, or to all nodes in a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verb {
    Acquire,
    Extend,
    Raise,
    Replace,
    Release,
    Shorten,
}

impl Label for Verb {
    fn label(&self) -> &'static str {
        match self {
            Self::Acquire => "acquire",
            Self::Extend => "extend",
            Self::Raise => "raise",
            Self::Replace => "replace",
            Self::Release => "release",
            Self::Shorten => "shorten",
        }
    }
}

/// The reason why a held lock was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Loss {
    /// The lock's validity ran out before the lock was released.
    Expired,
    /// The nodes reported that they no longer hold the lock's keys, although the lock should still have been
    /// valid.
    Gone,
}

impl Label for Loss {
    fn label(&self) -> &'static str {
        match self {
            Self::Expired => "expired",
            Self::Gone => "gone",
        }
    }
}

impl Label for NodeOutcome {
    fn label(&self) -> &'static str {
        match self {
            Self::Granted => "granted",
            Self::Refused => "refused",
            Self::Removed => "removed",
            Self::NotHeld => "not_held",
            Self::Failed(error) => error.kind().label(),
            Self::Late => "late",
            Self::Pending => "pending",
        }
    }
}

impl Label for BackendErrorKind {
    fn label(&self) -> &'static str {
        match self {
            Self::Indeterminate => "indeterminate",
            Self::Transient => "transient",
            Self::Rejected => "rejected",
        }
    }
}

impl Label for Error {
    fn label(&self) -> &'static str {
        match self {
            Self::Contended(_) => "contended",
            Self::NoQuorum(_) => "no_quorum",
            Self::Rejected(_) => "rejected",
            Self::Lost(_) => "lost",
            Self::InvalidRequest(_) => "invalid",
        }
    }
}
