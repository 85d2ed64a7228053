//! Starts the user's command as a child process, signals it and waits for it. The command and the processes
//! that it starts are together called the job.
//!
//! The command must not run before the watchdog can stop it, so it starts in two steps. First, `redlock run`
//! spawns the hidden subcommand `redlock start`, which blocks on a socket called the gate. Once the watchdog
//! is ready, `redlock run` sends its standard input through the gate, and the child executes the command.
//! Either process can be paused on the way, so the message includes the time at which the lock expires, and
//! the child checks that time directly before `exec`.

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
    io::Errno,
    net::{
        RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
        SendFlags, recv, recvmsg, sendmsg,
    },
    process::{Pid, Signal, WaitId, WaitIdOptions, getpid, waitid},
    stdio::dup2_stdin,
};
use tokio::{process::Child, time::sleep};

use crate::{
    command_line::{
        arguments::{Orphans, Run},
        usage::is_shell_line,
    },
    exit::{self, Failure, LOST, NOT_EXECUTABLE, NOT_FOUND, OS_ERROR, TIMED_OUT},
    job::{
        process_tree::{Job, ProcessTree, scan_interval},
        processes::{
            NAME, Stat, children, current_exe_command, now, reap_group, reap_orphans, signal_bit, stat,
        },
        target::Target,
    },
    output::Output,
};

/// The child process that runs the user's command. It waits at the gate until `open_gate` is called.
pub(crate) struct ChildProcess {
    child: Child,
    /// The socket on which the child waits for permission to execute the command. The child writes one byte
    /// back if it does not execute the command.
    gate: UnixStream,
    pub(crate) tree: ProcessTree,
    /// Whether `wait` also waits for the rest of the job if the command exits by itself.
    waits_for_orphans: bool,
    /// The exit status of the command's own process, and the time at which the exit was noticed.
    exit: Option<(ExitStatus, Duration)>,
    /// The termination signals that have been sent to the command, with the most recent last.
    stop_signals: Vec<StopSignal>,
}

/// A termination signal that was sent to the command.
#[derive(Clone, Copy)]
struct StopSignal {
    signal: Signal,
    /// The reading of [`now`] at which the signal was sent.
    sent_at: Duration,
    /// Whether the command's own process ignored the signal when it was forwarded.
    was_ignored: bool,
}

impl ChildProcess {
    /// Spawns the child process, which does not execute the command until `open_gate` is called.
    ///
    /// The child inherits the environment of this process. Each entry of `environment` sets a variable, or
    /// removes it if the value is `None`. Without `--foreground`, the child gets its own process group,
    /// so that signals also reach the processes that it starts.
    pub(crate) fn prepare(
        arguments: &Run,
        environment: impl IntoIterator<Item = (&'static str, Option<String>)>,
        holder: String,
        output: &Output,
    ) -> Result<Self, Failure> {
        let &Run { ref command, foreground, kill_mode, .. } = arguments;
        let spawn_failure = |error| cannot_run(command, &error);
        let (gate, input) = UnixStream::pair().map_err(spawn_failure)?;
        let mut process = current_exe_command(NAME).map_err(spawn_failure)?;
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
        // Kill the child on drop. Otherwise, if the watchdog fails to start, the child would see the gate
        // close and print a misleading error of its own.
        let child =
            tokio::process::Command::from(process).kill_on_drop(true).spawn().map_err(spawn_failure)?;
        let target = if foreground { Target::process } else { Target::group };
        let command = child.id().and_then(|id| target(i32::try_from(id).ok()?));
        let command =
            command.ok_or_else(|| Failure::new(OS_ERROR, "cannot determine the command's process ID"))?;
        let start = stat(command.pid().as_raw_pid()).map_or(0, |process| process.id.start);
        let job = Job { command, start, holder, kill_mode };
        let tree = ProcessTree::new(job, stat(getpid().as_raw_pid()), output.clone());
        let waits_for_orphans = arguments.orphans() == Orphans::Wait;
        Ok(Self { child, gate, tree, waits_for_orphans, exit: None, stop_signals: Vec::new() })
    }

    /// Wraps a process that a test has started without a gate.
    #[cfg(test)]
    pub(crate) fn already_started(child: Child, tree: ProcessTree) -> Self {
        let gate = UnixStream::pair().unwrap().0;
        Self { child, gate, tree, waits_for_orphans: false, exit: None, stop_signals: Vec::new() }
    }

    /// Lets the child execute the command, by sending it the standard input of this process and the time at
    /// which the lock expires.
    pub(crate) fn open_gate(&mut self) -> rustix::io::Result<()> {
        let input = io::stdin();
        let files = [input.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut message = SendAncillaryBuffer::new(&mut space);
        message.push(SendAncillaryMessage::ScmRights(&files));
        let valid_until = u64::try_from(self.tree.valid_until.as_micros()).unwrap_or(u64::MAX).to_ne_bytes();
        match sendmsg(&self.gate, &[IoSlice::new(&valid_until)], &mut message, SendFlags::empty()) {
            // If a signal has already killed the child, `wait` reports that exit like any other.
            Ok(_) | Err(Errno::PIPE) => Ok(()),
            // The child would wait forever, for example if its user has too many file descriptors in flight.
            Err(error) => Err(error),
        }
    }

    /// Returns whether the child has reported that it could not execute the command.
    pub(crate) fn exec_failed(&self) -> bool {
        matches!(recv(&self.gate, &mut [0], RecvFlags::DONTWAIT), Ok((1, _)))
    }

    pub(crate) fn pid(&self) -> Pid {
        self.tree.job.command.pid()
    }

    /// Waits for the command to exit, and returns its status. This method is cancel safe.
    ///
    /// If the command was sent a termination signal, this method also waits for the job's other processes,
    /// and sends them SIGTERM once the command's process group has finished handling that signal. For signals
    /// other than SIGTERM, the group gets at most `cleanup_timeout` to do so. With `--orphans wait`, this
    /// method waits for those processes even if the command exited by itself.
    ///
    /// If the command crashed, this method returns at once, and the caller must stop the remaining processes.
    pub(crate) async fn wait(&mut self, cleanup_timeout: Duration) -> ExitStatus {
        // Waiting fails if SIGCHLD is ignored, because the kernel then discards the exit status. Report exit
        // code 255 in that case.
        let status =
            self.child.wait().await.unwrap_or_else(|_| ExitStatus::from_raw(i32::from(u8::MAX) << 8));
        let (status, exited_at) = *self.exit.get_or_insert((status, now()));
        // A job that ignores a signal and then succeeds was not stopped. Ignoring alone does not show that,
        // because time(1) and system(3) ignore SIGINT while the program that they wait for dies of it.
        self.stop_signals.retain(|stop| !(stop.was_ignored && status.success()));
        // A command that keeps running after SIGHUP has probably reloaded, so it can still crash later.
        let was_reload = |stop: &StopSignal| {
            let kept_running = exited_at.saturating_sub(stop.sent_at) >= cleanup_timeout.max(MIN_RELOAD_TIME);
            stop.signal == Signal::HUP && kept_running
        };
        // After any other request to stop, the exit code 128+N is not a crash, and the cleanup must not be
        // cut short.
        let fatal_signal =
            if self.stop_signals.iter().all(was_reload) { killed_by(status) } else { status.signal() };
        let was_sent = |number| self.stop_signals.iter().any(|stop| stop.signal.as_raw() == number);
        if !fatal_signal.is_none_or(was_sent) {
            self.tree.scan();
            return status;
        }
        while self.waits_for_orphans || !self.stop_signals.is_empty() {
            self.reap();
            // Orphans may run for hours, and a scan reads every process on the machine.
            if !(self.only_orphans_run() && self.tree.can_skip_scan()) {
                self.tree.scan();
            }
            if self.tree.remaining().is_none() {
                break;
            }
            if let Some(&StopSignal { signal, .. }) = self.stop_signals.last() {
                let is_overdue = signal != Signal::TERM && now().saturating_sub(exited_at) >= cleanup_timeout;
                if is_overdue || !self.tree.may_be_handling(signal) {
                    self.tree.terminate();
                }
            }
            sleep(scan_interval(exited_at)).await;
        }
        status
    }

    /// Returns whether the command was asked to end or was killed, as opposed to exiting by itself.
    pub(crate) fn was_stopped(&self) -> bool {
        !self.stop_signals.is_empty() || self.exit.is_some_and(|(status, _)| killed_by(status).is_some())
    }

    /// Returns whether the command has exited with the code by which timeout(1) reports that it sent a
    /// signal. timeout(1) waits only for its own child, so the rest of the job may still be running.
    pub(crate) fn has_timed_out(&self) -> bool {
        self.exit.is_some_and(|(status, _)| status.code() == Some(TIMED_OUT.into()))
    }

    /// Returns whether the command has exited by itself, and `--orphans wait` waits for the rest of the job.
    pub(crate) fn only_orphans_run(&self) -> bool {
        self.waits_for_orphans && self.exit.is_some() && !self.was_stopped()
    }

    /// Returns how long ago the command exited, or `None` if it is still running.
    pub(crate) fn time_since_exit(&self) -> Option<Duration> {
        self.exit.map(|(_, exited_at)| now().saturating_sub(exited_at))
    }

    /// Returns whether the command has exited by itself and left processes in its group.
    pub(crate) fn has_left_background_processes(&self) -> bool {
        let command = self.tree.job.command;
        if self.exit.is_none() || self.was_stopped() || !command.is_group() {
            return false;
        }
        // Reap first, because a group of zombies still exists.
        reap_group(command.pid());
        command.exists()
    }

    /// Returns a process or group of the job that is still running after the command was stopped or killed.
    /// Returns `None` if the command is still running or exited by itself.
    pub(crate) fn surviving_target(&self) -> Option<Target> {
        self.tree.remaining().filter(|_| self.exit.is_some() && self.was_stopped())
    }

    /// Returns the command's orphans that this process has adopted and that are still running.
    pub(crate) fn left_behind(&self) -> impl Iterator<Item = Stat> {
        let orphans = children().into_iter().filter(|child| !child.is_dead && self.tree.may_belong(child));
        orphans.filter(|orphan| orphan.id.pid != self.pid().as_raw_pid())
    }

    /// Records that the job has been asked to end with `signal`.
    pub(crate) fn request_stop(&mut self, signal: Signal) {
        if self.only_orphans_run() {
            // The signal interrupts the rest of the job, so the run must not report the command's success.
            // Continue as if the command had just died of the signal.
            self.exit = Some((ExitStatus::from_raw(signal.as_raw()), now()));
        }
        let command = stat(self.pid().as_raw_pid()).filter(|_| self.exit.is_none());
        let was_ignored = command.is_some_and(|command| command.ignored & signal_bit(signal) != 0);
        self.stop_signals.retain(|earlier| (earlier.signal, earlier.was_ignored) != (signal, was_ignored));
        self.stop_signals.push(StopSignal { signal, sent_at: now(), was_ignored });
    }

    /// Sends a signal to the command as `--kill-mode` says, or to the rest of the job if the command has
    /// exited. SIGSTOP and SIGCONT reach the command's group in either mode, because no worker may keep
    /// running while the lock is not extended.
    pub(crate) fn signal(&mut self, signal: Signal) -> rustix::io::Result<()> {
        match signal {
            // Another group may be the watchdog of a nested run, which must keep running.
            Signal::STOP if self.only_orphans_run() => self.tree.signal_orphans(signal),
            _ if self.exit.is_some() => self.tree.signal_all(signal),
            Signal::STOP | Signal::CONT => self.tree.signal(self.tree.job.command, signal),
            _ => self.tree.signal(self.tree.first_recipient(), signal),
        }
    }

    /// Reaps the job's processes that have exited.
    pub(crate) fn reap(&mut self) {
        reap(&mut self.child, self.tree.job.command, self.tree.watchdog);
    }

    /// Asks the job to end with [`ProcessTree::terminate`].
    pub(crate) fn terminate(&mut self) {
        self.stop_signals.push(StopSignal { signal: Signal::TERM, sent_at: now(), was_ignored: false });
        self.tree.terminate();
    }

    /// Stops the job with [`ProcessTree::stop`], and returns whether it has ended. Call `terminate` first.
    pub(crate) async fn stop(&mut self, deadline: Duration) -> bool {
        let (command, watchdog) = (self.tree.job.command, self.tree.watchdog);
        self.tree.stop(deadline, || reap(&mut self.child, command, watchdog)).await
    }

    /// Waits up to `timeout` for the job to end, and returns whether it has ended.
    pub(crate) async fn ends_within(&mut self, timeout: Duration) -> bool {
        let (command, watchdog) = (self.tree.job.command, self.tree.watchdog);
        self.tree.wait_until(now() + timeout, || reap(&mut self.child, command, watchdog)).await;
        self.tree.remaining().is_none()
    }

    /// Returns SIGTTIN or SIGTTOU if the command is suspended because it tried to use the terminal from the
    /// background. While only orphans run, this applies to those in the command's group.
    pub(crate) fn stopped_by_terminal(&self) -> Option<Signal> {
        let options = WaitIdOptions::STOPPED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        let suspended = match self.exit {
            None => WaitId::Pid(self.pid()),
            Some(_) if self.only_orphans_run() => WaitId::Pgid(Some(self.pid())),
            Some(_) => return None,
        };
        let status = waitid(suspended, options).ok().flatten()?;
        [Signal::TTIN, Signal::TTOU]
            .into_iter()
            .find(|signal| status.stopping_signal() == Some(signal.as_raw()))
    }
}

/// Reaps the command and its orphans. A zombie would look like a running process to a script that waits for
/// it, and also to `redlock run` if there is no `/proc`.
fn reap(child: &mut Child, command: Target, watchdog: Option<Pid>) {
    if matches!(child.try_wait(), Ok(Some(_))) && command.is_group() {
        reap_group(command.pid());
    }
    reap_orphans(&[Some(command.pid()), watchdog]);
}

/// Returns the number of the signal that killed the command, or that made a program crash which the command
/// ran. A start script reports such a crash with the exit code 128+N.
pub(crate) fn killed_by(status: ExitStatus) -> Option<i32> {
    let crashes = [Signal::ABORT, Signal::BUS, Signal::FPE, Signal::ILL, Signal::KILL, Signal::SEGV];
    let is_reported = |signal: &i32| status.code() == Some(exit::for_signal(*signal).into());
    status.signal().or_else(|| crashes.map(Signal::as_raw).into_iter().find(is_reported))
}

/// Implements `redlock start`: waits for the gate to open, and then executes the command. Returns only on
/// failure.
///
/// If `redlock run` exits before it opens the gate, the command is not executed, because nothing would stop
/// the command when the lock expires. The command is not executed after the lock's expiry either.
pub(crate) fn start(command: &[OsString]) -> Failure {
    // Keep a copy of the gate for reporting a failed `exec`, because standard input is about to be replaced.
    // A successful `exec` closes the copy.
    let gate = io::stdin().as_fd().try_clone_to_owned();
    match wait_at_gate().and_then(|(input, valid_until)| dup2_stdin(input).map(|()| valid_until)) {
        Ok(valid_until) => {
            let failure = if now() < valid_until { execute(command) } else { expired_before_start() };
            let _ = gate.map(|gate| rustix::io::write(gate, b"!"));
            failure
        }
        Err(error) => Failure::new(
            OS_ERROR,
            format!("the command was not started, because `redlock run` is gone: {error}"),
        ),
    }
}

/// Returns the failure for a command that was not started because its lock is no longer valid.
pub(crate) fn expired_before_start() -> Failure {
    Failure::new(LOST, "the command was not started, because a pause outlasted the lock's validity")
}

/// Waits for `redlock run` to send the file descriptor for the command's standard input, and the time at
/// which the lock expires. Both arrive through the gate, which is the current standard input of this process.
fn wait_at_gate() -> rustix::io::Result<(OwnedFd, Duration)> {
    let mut valid_until = [0; size_of::<u64>()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut message = RecvAncillaryBuffer::new(&mut space);
    recvmsg(io::stdin(), &mut [IoSliceMut::new(&mut valid_until)], &mut message, RecvFlags::empty())?;
    let files = message.drain().find_map(|part| match part {
        RecvAncillaryMessage::ScmRights(mut files) => files.next(),
        _ => None,
    });
    Ok((files.ok_or(Errno::PIPE)?, Duration::from_micros(u64::from_ne_bytes(valid_until))))
}

/// Replaces this process with the command. Returns only on failure.
fn execute(command: &[OsString]) -> Failure {
    let Some((program, arguments)) = command.split_first() else {
        return Failure::new(exit::USAGE, "no command was given");
    };
    let mut error = Command::new(program).args(arguments).exec();
    if let Some(script) = shell_script_path(&error, program) {
        error = Command::new("/bin/sh").arg(script).args(arguments).exec();
    }
    cannot_run(command, &error)
}

/// Converts an error from starting the command into a message and an exit code.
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

/// Returns the path to pass to `sh` if `exec` failed because the program is a script without a `#!` line.
/// Shells and env(1) fall back to `sh` in the same way.
///
/// A name without a slash is resolved through `PATH` here, because `sh` would look in the current directory
/// first.
fn shell_script_path(error: &io::Error, program: &OsStr) -> Option<OsString> {
    if error.raw_os_error() != Some(Errno::NOEXEC.raw_os_error()) {
        return None;
    }
    if program.as_encoded_bytes().contains(&b'/') {
        return Some(program.to_owned());
    }
    let path = env::var_os("PATH").unwrap_or_default();
    let mut found = env::split_paths(&path).map(|directory| Path::new(".").join(directory).join(program));
    found.find(|file| file.is_file()).map(Into::into)
}

/// Converts an exit status to the exit code that a shell would report.
pub(crate) fn exit_code(status: ExitStatus) -> u8 {
    let for_signal = || status.signal().map(exit::for_signal);
    status.code().and_then(|code| u8::try_from(code).ok()).or_else(for_signal).unwrap_or(u8::MAX)
}

/// The shortest time by which a command must outlive SIGHUP to have reloaded, however short `--kill-after`
/// is.
const MIN_RELOAD_TIME: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_status_maps_to_the_code_a_shell_reports() {
        assert_eq!(exit_code(ExitStatus::from_raw(0)), 0);
        assert_eq!(exit_code(ExitStatus::from_raw(3 << 8)), 3);
        assert_eq!(exit_code(ExitStatus::from_raw(255 << 8)), 255);
        assert_eq!(exit_code(ExitStatus::from_raw(9)), 137);
    }
}
