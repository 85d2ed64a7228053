//! Why a command is stopped.

use std::{os::unix::process::ExitStatusExt, process::ExitStatus, time::Duration};

use rustix::process::Signal;

use crate::{
    child,
    exit::{self, LOST, TIMED_OUT},
    output::readable,
    signals,
};

/// Why the command was stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StopReason {
    /// The nodes say so, or the validity has run out.
    Lost,
    /// No quorum extends the lock, and so much of its validity is left.
    NotExtended(Duration),
    /// The validity ran out before the command ended by itself.
    EndedTooLate,
    /// This process did not run for so long that its watchdog has stopped the command.
    Stalled,
    /// `--at-most` has passed.
    AtMost,
    /// This signal stopped it when it wanted the terminal, and nothing resumed it.
    Terminal(Signal),
    /// A signal killed the command, and other processes of the job are still running.
    Crashed(ExitStatus),
}

/// What a check shows of a command, its lock and its watchdog.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Seen {
    pub(crate) has_ended: bool,
    /// The status of a command that has crashed and left processes behind. Such a job has not ended yet.
    pub(crate) crash: Option<ExitStatus>,
    /// How long the lock is valid.
    pub(crate) left: Duration,
    /// How long it takes to stop the command.
    pub(crate) grace: Duration,
    /// Whether this process did not run for so long that the watchdog has acted.
    pub(crate) has_stalled: bool,
    /// Whether `--at-most` has passed.
    pub(crate) is_over: bool,
    /// The signal that has kept it stopped for a whole TTL, as it wants the terminal.
    pub(crate) waits_for_terminal: Option<Signal>,
}

impl StopReason {
    /// Whether the command has to be stopped, or has been.
    pub(crate) fn of(seen: &Seen) -> Option<Self> {
        match *seen {
            Seen { left: Duration::ZERO, has_ended: true, .. } => Some(Self::EndedTooLate),
            Seen { left: Duration::ZERO, .. } => Some(Self::Lost),
            Seen { has_stalled: true, .. } => Some(Self::Stalled),
            Seen { has_ended: true, .. } => None,
            Seen { left, grace, .. } if left <= grace => Some(Self::NotExtended(left)),
            Seen { is_over: true, .. } => Some(Self::AtMost),
            Seen { crash: Some(status), .. } => Some(Self::Crashed(status)),
            Seen { waits_for_terminal, .. } => waits_for_terminal.map(Self::Terminal),
        }
    }

    pub(crate) fn exit_code(self) -> u8 {
        match self {
            Self::Lost | Self::NotExtended(_) | Self::EndedTooLate | Self::Stalled => LOST,
            Self::AtMost => TIMED_OUT,
            Self::Terminal(by) => exit::of_signal(by.as_raw()),
            Self::Crashed(status) => child::code(status),
        }
    }

    /// The message, with what each node answered last where that is the cause.
    pub(crate) fn message(self, resources: &str, nodes: impl FnOnce() -> String) -> String {
        match self {
            Self::Lost => format!("the lock on {resources} was lost ({}): stopping the command", nodes()),
            Self::NotExtended(left) => format!(
                "cannot extend the lock on {resources} on a quorum of the servers, and it expires in {} \
                 ({}): stopping the command",
                readable(left),
                nodes()
            ),
            Self::EndedTooLate => {
                format!("the lock on {resources} was lost before the command ended ({})", nodes())
            }
            Self::Stalled => {
                "the watchdog stopped the command because redlock was suspended or stalled for too long"
                    .to_owned()
            }
            Self::AtMost => "the --at-most time limit was reached: stopping the command".to_owned(),
            Self::Crashed(status) => format!(
                "the command was killed by {}: stopping its remaining processes",
                signals::name(status.signal().unwrap_or_default())
            ),
            Self::Terminal(_) => format!(
                "the command has waited for the terminal for a whole TTL: stopping it to release the lock on \
                 {resources}; use --foreground to give it the terminal"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_stopped_for_the_first_of_the_reasons_that_there_are() {
        let s = Duration::from_secs;
        let runs = Seen {
            has_ended: false,
            crash: None,
            left: s(9),
            grace: s(2),
            has_stalled: false,
            is_over: false,
            waits_for_terminal: None,
        };
        let ended = Seen { has_ended: true, ..runs };
        let wants_terminal = Seen { waits_for_terminal: Some(Signal::TTIN), ..runs };
        for (seen, why) in [
            (runs, None),
            (ended, None),
            (Seen { left: s(1), is_over: true, ..ended }, None),
            (Seen { left: s(0), ..ended }, Some(StopReason::EndedTooLate)),
            (Seen { has_stalled: true, ..ended }, Some(StopReason::Stalled)),
            (Seen { left: s(0), has_stalled: true, ..runs }, Some(StopReason::Lost)),
            (Seen { left: s(1), has_stalled: true, ..runs }, Some(StopReason::Stalled)),
            (Seen { left: s(2), is_over: true, ..runs }, Some(StopReason::NotExtended(s(2)))),
            (Seen { is_over: true, ..wants_terminal }, Some(StopReason::AtMost)),
            (wants_terminal, Some(StopReason::Terminal(Signal::TTIN))),
        ] {
            assert_eq!(StopReason::of(&seen), why, "{seen:?}");
        }
    }
}
