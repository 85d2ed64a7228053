//! The command, as a process.

use std::{
    env,
    ffi::{OsStr, OsString},
    io::{self, ErrorKind, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::{
        fd::{AsFd, OwnedFd},
        unix::{
            net::UnixStream,
            process::{CommandExt, ExitStatusExt},
        },
    },
    path::Path,
    process::{Command, ExitStatus},
    time::Duration,
};

use rustix::{
    net::{
        RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
        SendFlags, recv, recvmsg, sendmsg,
    },
    process::{Pid, Signal, WaitId, WaitIdOptions, getpid, waitid},
    stdio::dup2_stdin,
};
use tokio::{process::Child, time::sleep};

use crate::{
    exit::{self, Failure, NOT_EXECUTABLE, NOT_FOUND, OS_ERROR},
    process_tree::{Job, ProcessTree, Target, pause},
    processes::{children, now, own_program, reap_group, stat},
    usage::is_shell_line,
};

/// The command, as a process that waits until it may run, and then runs.
pub(crate) struct Running {
    child: Child,
    /// To the process that becomes the command, which says over it when it cannot.
    gate: UnixStream,
    pub(crate) tree: ProcessTree,
    /// How the command's own process exited, and when.
    exit: Option<(ExitStatus, Duration)>,
    /// The signals that have asked the command to end, in order.
    pub(crate) stop_signals: Vec<Signal>,
}

impl Running {
    /// Starts a process that becomes the command when [`go`](Self::go) lets it, in the environment of this
    /// process with some variables set or removed. Unless it stays in the `foreground`, it gets a process
    /// group of its own, so that signals reach the processes that it starts.
    pub(crate) fn prepare(
        command: &[OsString],
        environment: impl IntoIterator<Item = (&'static str, Option<String>)>,
        foreground: bool,
        holder: String,
    ) -> Result<Self, Failure> {
        let cannot = |error| cannot_run(command, &error);
        let (gate, input) = UnixStream::pair().map_err(cannot)?;
        let mut process = own_program().map_err(cannot)?;
        process.args(["start", "--"]).args(command).stdin(OwnedFd::from(input));
        for (name, value) in environment {
            match value {
                Some(value) => process.env(name, value),
                None => process.env_remove(name),
            };
        }
        if !foreground {
            process.process_group(0);
        }
        // Where the watchdog cannot start, it says so, and not that its gate has closed.
        let child = tokio::process::Command::from(process).kill_on_drop(true).spawn().map_err(cannot)?;
        let pid = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        let pid = pid.ok_or_else(|| Failure::new(OS_ERROR, "cannot determine the command's process ID"))?;
        let command = if foreground { Target::Process(pid) } else { Target::Group(pid) };
        let start = stat(pid.as_raw_pid()).map_or(0, |process| process.id.start);
        let tree = ProcessTree::new(Job { command, start, holder }, stat(getpid().as_raw_pid()));
        Ok(Self { child, gate, tree, exit: None, stop_signals: Vec::new() })
    }

    /// Lets the command run, with the standard input of this process.
    pub(crate) fn go(&mut self) {
        let input = io::stdin();
        let files = [input.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut message = SendAncillaryBuffer::new(&mut space);
        message.push(SendAncillaryMessage::ScmRights(&files));
        // It fails when a signal has ended the process, which is then seen as for any command.
        let _ = sendmsg(&self.gate, &[IoSlice::new(b".")], &mut message, SendFlags::empty());
    }

    /// Whether the command could not be executed, as far as that is known.
    pub(crate) fn has_not_begun(&self) -> bool {
        matches!(recv(&self.gate, &mut [0], RecvFlags::DONTWAIT), Ok((1, _)))
    }

    pub(crate) fn pid(&self) -> Pid {
        self.tree.job.command.pid()
    }

    /// Waits for the command to exit, and returns its status. This method is cancel safe.
    ///
    /// If the command was asked to end, this also waits for the rest of the job. The rest gets SIGTERM once
    /// the command's group has handled the signal, for which it has `patience` unless the signal was SIGTERM.
    /// If the command crashed, this returns at once, and the caller must stop what remains in the tree.
    pub(crate) async fn ended(&mut self, patience: Duration) -> ExitStatus {
        // The wait fails when SIGCHLD is ignored, as the system then does not keep how a child ended.
        let status =
            self.child.wait().await.unwrap_or_else(|_| ExitStatus::from_raw(i32::from(u8::MAX) << 8));
        let (_, exited_at) = *self.exit.get_or_insert((status, now()));
        let was_sent = |number| self.stop_signals.iter().any(|signal| signal.as_raw() == number);
        if !status.signal().is_none_or(was_sent) {
            self.tree.scan();
            return status;
        }
        while let Some(&signal) = self.stop_signals.last() {
            reap(&mut self.child, self.tree.job.command);
            self.tree.scan();
            if self.tree.remaining().is_none() {
                break;
            }
            let is_overdue = signal != Signal::TERM && now().saturating_sub(exited_at) >= patience;
            if is_overdue || !self.tree.may_be_handling(signal) {
                self.tree.terminate();
            }
            sleep(pause(exited_at)).await;
        }
        status
    }

    /// Returns whether the command was asked to end or was killed, as opposed to exiting by itself.
    pub(crate) fn was_stopped(&self) -> bool {
        !self.stop_signals.is_empty() || self.exit.is_some_and(|(status, _)| status.signal().is_some())
    }

    /// Returns a part of the job that still has to end although the command has exited.
    pub(crate) fn outlived_by(&self) -> Option<Target> {
        self.tree.remaining().filter(|_| self.exit.is_some() && self.was_stopped())
    }

    /// Returns the IDs of the running orphans that the command has left to this process.
    pub(crate) fn left_behind(&self) -> Vec<String> {
        let orphans = children().filter(|child| !child.is_dead && self.tree.may_belong(child));
        let pids = orphans.map(|orphan| orphan.id.pid).filter(|pid| *pid != self.pid().as_raw_pid());
        pids.map(|pid| pid.to_string()).collect()
    }

    /// Sends a signal to the command's group, or to the rest of the job if the command has exited.
    pub(crate) fn signal(&mut self, signal: Signal) -> rustix::io::Result<()> {
        if self.exit.is_none() { self.tree.signal_command(signal) } else { self.tree.signal_all(signal) }
    }

    /// Sends SIGTERM to the whole job.
    pub(crate) fn terminate(&mut self) {
        self.stop_signals.push(Signal::TERM);
        self.tree.terminate();
    }

    /// Stops the job with [`ProcessTree::stop`], and returns whether it has ended.
    pub(crate) async fn stop(&mut self, deadline: Duration) -> bool {
        self.terminate();
        let command = self.tree.job.command;
        self.tree.stop(deadline, || reap(&mut self.child, command)).await
    }

    /// Waits up to `patience` for the job to end, and returns whether it has.
    pub(crate) async fn ends_within(&mut self, patience: Duration) -> bool {
        let command = self.tree.job.command;
        self.tree.wait_until(now() + patience, || reap(&mut self.child, command)).await;
        self.tree.remaining().is_none()
    }

    /// The signal by which the terminal stopped the command, if it did.
    pub(crate) fn stopped_by_terminal(&self) -> Option<Signal> {
        let options = WaitIdOptions::STOPPED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        let status =
            self.exit.is_none().then(|| waitid(WaitId::Pid(self.pid()), options).ok().flatten())??;
        [Signal::TTIN, Signal::TTOU]
            .into_iter()
            .find(|signal| status.stopping_signal() == Some(signal.as_raw()))
    }
}

/// Reaps the command and then its group. Without `/proc`, their zombies would count as running processes.
fn reap(child: &mut Child, command: Target) {
    if let (Ok(Some(_)), Target::Group(group)) = (child.try_wait(), command) {
        reap_group(group);
    }
}

/// Becomes the command when `redlock run` lets it, and ends if that has gone before: nothing would stop the
/// command when the lock ends.
pub(crate) fn start(command: &[OsString]) -> Failure {
    // It closes when the command is executed.
    let gate = io::stdin().as_fd().try_clone_to_owned();
    match receive_input().and_then(dup2_stdin) {
        Ok(()) => {
            let failure = execute(command);
            let _ = gate.map(|gate| rustix::io::write(gate, b"!"));
            failure
        }
        Err(error) => Failure::new(
            OS_ERROR,
            format!("the command was not started, because `redlock run` is gone: {error}"),
        ),
    }
}

/// The standard input for the command, which comes over that of this process.
fn receive_input() -> rustix::io::Result<OwnedFd> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut message = RecvAncillaryBuffer::new(&mut space);
    recvmsg(io::stdin(), &mut [IoSliceMut::new(&mut [0])], &mut message, RecvFlags::empty())?;
    let files = message.drain().find_map(|part| match part {
        RecvAncillaryMessage::ScmRights(mut files) => files.next(),
        _ => None,
    });
    files.ok_or(rustix::io::Errno::PIPE)
}

fn execute(command: &[OsString]) -> Failure {
    let Some((program, arguments)) = command.split_first() else {
        return Failure::new(exit::USAGE, "no command was given");
    };
    let mut error = Command::new(program).args(arguments).exec();
    if let Some(script) = script(&error, program) {
        error = Command::new("/bin/sh").arg(script).args(arguments).exec();
    }
    cannot_run(command, &error)
}

fn cannot_run(command: &[OsString], error: &io::Error) -> Failure {
    let code = match error.kind() {
        ErrorKind::NotFound => NOT_FOUND,
        ErrorKind::WouldBlock | ErrorKind::OutOfMemory => OS_ERROR,
        _ => NOT_EXECUTABLE,
    };
    let program = command.first().map(OsString::as_os_str).unwrap_or_default();
    let hint = if code == NOT_FOUND && is_shell_line(program) {
        "; to run a shell command line, use: -- sh -c 'LINE'"
    } else {
        ""
    };
    Failure::new(code, format!("cannot run {}: {error}{hint}", program.display()))
}

/// The path of the file that the system could not run because it does not begin with `#!`. Like shells and
/// env(1), we take it for a script of sh. A name without a slash gets a path, as sh would look in the current
/// folder first.
fn script(error: &io::Error, program: &OsStr) -> Option<OsString> {
    if error.raw_os_error() != Some(rustix::io::Errno::NOEXEC.raw_os_error()) {
        return None;
    }
    if program.as_encoded_bytes().contains(&b'/') {
        return Some(program.to_owned());
    }
    let path = env::var_os("PATH").unwrap_or_default();
    let mut found = env::split_paths(&path).map(|folder| Path::new(".").join(folder).join(program));
    found.find(|file| file.is_file()).map(Into::into)
}

/// The exit code that says how a process ended.
pub(crate) fn code(status: ExitStatus) -> u8 {
    let of_signal = || status.signal().map(exit::of_signal);
    status.code().and_then(|code| u8::try_from(code).ok()).or_else(of_signal).unwrap_or(u8::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_those_of_shells() {
        assert_eq!(code(ExitStatus::from_raw(0)), 0);
        assert_eq!(code(ExitStatus::from_raw(3 << 8)), 3);
        assert_eq!(code(ExitStatus::from_raw(255 << 8)), 255);
        assert_eq!(code(ExitStatus::from_raw(9)), 137);
    }
}
