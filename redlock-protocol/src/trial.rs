//! Tracks whether one connection may release locks natively. `native_release.rs` runs the trial.

use futures_channel::oneshot::{self, Receiver, Sender};

/// The state of one connection's trial.
#[derive(Debug)]
pub(crate) enum Trial {
    /// The trial starts after this many more scripted releases.
    DueAfter(u8),
    /// The trial has started, and may have failed. Dropping the receiver ends the trial.
    Started(Receiver<()>),
    Passed,
    /// The server has denied a native release.
    Denied,
}

/// The two cases in which a release does not simply send the script.
pub(crate) enum Next {
    /// The release starts the trial, which reports its success through this sender.
    Trial(Sender<()>),
    Native,
}

impl Trial {
    /// Counts a release. Returns `None` if the release only sends the script.
    pub(crate) fn next(&mut self) -> Option<Next> {
        match self {
            Self::DueAfter(0) => {
                let (passed, result) = oneshot::channel();
                *self = Self::Started(result);
                return Some(Next::Trial(passed));
            }
            Self::DueAfter(releases) => *releases -= 1,
            Self::Started(result) => {
                if result.try_recv() == Ok(Some(())) {
                    *self = Self::Passed;
                }
            }
            Self::Passed | Self::Denied => {}
        }
        matches!(self, Self::Passed).then_some(Next::Native)
    }
}

impl Default for Trial {
    fn default() -> Self {
        Self::DueAfter(SCRIPTED_RELEASES)
    }
}

/// How many releases precede a connection's trial. Safety does not depend on this count. It spares
/// `redlock run` and other short programs the extra connection.
pub(crate) const SCRIPTED_RELEASES: u8 = 100;
