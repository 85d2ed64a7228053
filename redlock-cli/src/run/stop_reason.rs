//! Decides whether the supervisor has to stop the command, and why. The decision is a pure function of a
//! snapshot of the command, the lock and the watchdog. The reason determines the message and the exit code of
//! `redlock run`.

use std::{process::ExitStatus, time::Duration};

use rustix::process::Signal;

use crate::{
    exit::{self, LOST, TIMED_OUT},
    job::{child, signals},
    output::readable,
};

/// Why the command was stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StopReason {
    /// The nodes report that the lock is gone, or the lock's validity has run out.
    Lost,
    /// The lock could not be extended on a quorum, and expires after this duration.
    NotExtended(Duration),
    /// The command exited by itself, but the lock's validity had already run out.
    EndedTooLate,
    /// `redlock run` was suspended or stalled for so long that the watchdog stopped the command.
    Stalled,
    /// The command has reached the `--at-most` time limit.
    AtMost,
    /// The command tried to use the terminal, was suspended by this signal, and was not resumed for a whole
    /// TTL.
    Terminal(Signal),
    /// The command crashed or was killed, and other processes of the job are still running.
    Crashed(ExitStatus),
}

/// The state of the command, the lock and the watchdog at one of the supervisor's periodic checks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Snapshot {
    pub(crate) has_ended: bool,
    /// The command's exit status if it crashed and left processes running. `has_ended` is `false` in that
    /// case.
    pub(crate) crash: Option<ExitStatus>,
    /// The lock's remaining validity.
    pub(crate) validity: Duration,
    /// The remaining validity at which the command must get SIGTERM.
    pub(crate) stop_margin: Duration,
    /// Whether the watchdog has begun to stop the command because `redlock run` was unresponsive.
    pub(crate) has_stalled: bool,
    /// Whether the command has exceeded `--at-most` by so much that only the grace period remains before
    /// SIGKILL.
    pub(crate) time_limit_reached: bool,
    /// The signal that suspended the command when it tried to use the terminal, if the command has been
    /// suspended for a whole TTL.
    pub(crate) waits_for_terminal: Option<Signal>,
}

impl StopReason {
    /// Returns the reason to stop the command or to treat its run as failed, or `None` if there is no
    /// problem. If several reasons apply, the first match wins.
    pub(crate) fn from_snapshot(snapshot: &Snapshot) -> Option<Self> {
        match *snapshot {
            Snapshot { validity: Duration::ZERO, has_ended: true, .. } => Some(Self::EndedTooLate),
            Snapshot { validity: Duration::ZERO, .. } => Some(Self::Lost),
            Snapshot { has_stalled: true, .. } => Some(Self::Stalled),
            Snapshot { has_ended: true, .. } => None,
            Snapshot { validity, stop_margin, .. } if validity <= stop_margin => {
                Some(Self::NotExtended(validity))
            }
            Snapshot { time_limit_reached: true, .. } => Some(Self::AtMost),
            Snapshot { crash: Some(status), .. } => Some(Self::Crashed(status)),
            Snapshot { waits_for_terminal, .. } => waits_for_terminal.map(Self::Terminal),
        }
    }

    pub(crate) fn exit_code(self) -> u8 {
        match self {
            Self::Lost | Self::NotExtended(_) | Self::EndedTooLate | Self::Stalled => LOST,
            Self::AtMost => TIMED_OUT,
            Self::Terminal(signal) => exit::for_signal(signal.as_raw()),
            Self::Crashed(status) => child::exit_code(status),
        }
    }

    /// Returns the message for the user. If the lock was lost or not extended, the message includes each
    /// node's last reply, which `node_summary` provides.
    pub(crate) fn message(self, resources: &str, node_summary: impl FnOnce() -> String) -> String {
        match self {
            Self::Lost => {
                format!(
                    "the lock on {resources} was lost (last replies: {}): stopping the command",
                    node_summary()
                )
            }
            Self::NotExtended(validity) => format!(
                "cannot extend the lock on {resources} on a quorum of the servers, and it expires in {} \
                 (last replies: {}): stopping the command",
                readable(validity),
                node_summary()
            ),
            Self::EndedTooLate => {
                format!(
                    "the lock on {resources} was lost before the command ended (last replies: {})",
                    node_summary()
                )
            }
            Self::Stalled => {
                "the watchdog stopped the command because redlock was suspended or stalled for too long"
                    .to_owned()
            }
            Self::AtMost => "the --at-most time limit was reached: stopping the command".to_owned(),
            Self::Crashed(status) => {
                let signal = signals::name(child::killed_by(status).unwrap_or_default());
                let ending = match status.code() {
                    Some(code) => format!(
                        "exited with code {code}, which usually means that {signal} killed a program that it \
                         ran"
                    ),
                    None => format!("was killed by {signal}"),
                };
                format!("the command {ending}: stopping its remaining processes")
            }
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
    fn highest_priority_stop_reason_wins_when_several_apply() {
        let s = Duration::from_secs;
        let running = Snapshot {
            has_ended: false,
            crash: None,
            validity: s(9),
            stop_margin: s(2),
            has_stalled: false,
            time_limit_reached: false,
            waits_for_terminal: None,
        };
        let ended = Snapshot { has_ended: true, ..running };
        let wants_terminal = Snapshot { waits_for_terminal: Some(Signal::TTIN), ..running };
        for (snapshot, expected) in [
            (running, None),
            (ended, None),
            (Snapshot { validity: s(1), time_limit_reached: true, ..ended }, None),
            (Snapshot { validity: s(0), ..ended }, Some(StopReason::EndedTooLate)),
            (Snapshot { has_stalled: true, ..ended }, Some(StopReason::Stalled)),
            (Snapshot { validity: s(0), has_stalled: true, ..running }, Some(StopReason::Lost)),
            (Snapshot { validity: s(1), has_stalled: true, ..running }, Some(StopReason::Stalled)),
            (
                Snapshot { validity: s(2), time_limit_reached: true, ..running },
                Some(StopReason::NotExtended(s(2))),
            ),
            (Snapshot { time_limit_reached: true, ..wants_terminal }, Some(StopReason::AtMost)),
            (wants_terminal, Some(StopReason::Terminal(Signal::TTIN))),
        ] {
            assert_eq!(StopReason::from_snapshot(&snapshot), expected, "{snapshot:?}");
        }
    }
}
