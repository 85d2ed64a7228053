//! Implements the watchdog, a second process that stops the command if `redlock run` is killed or hangs.
//! Without it, the command would keep running after the lock expires.
//!
//! `redlock run` sends messages through a pipe to tell the watchdog which processes to stop and when the lock
//! expires. The watchdog acts if the pipe closes unexpectedly, or if the lock is about to expire. Times in
//! the messages are absolute, which works because both processes read the same system-wide clock.

use std::{
    collections::BTreeSet,
    ffi::CStr,
    io::{self, BufRead, Read, Write},
    process::{Child, ChildStdin, ChildStdout, Stdio},
    sync::mpsc::{Receiver, RecvTimeoutError, channel},
    thread,
    time::{Duration, Instant},
};

use rustix::{
    event::{PollFd, PollFlags, poll},
    io::{ioctl_fionbio, ioctl_fionread},
    process::{Pid, Signal, getpid, getppid},
    time::Timespec,
};
use tokio::signal::unix::{SignalKind, signal};

use crate::{
    command_line::arguments::KillMode,
    exit::{LOST, OS_ERROR, SUCCESS},
    job::{
        process_tree::{Job, ProcessTree},
        processes::{ProcessId, Stat, current_exe_command, now, stat},
        signals::FORWARDED,
        target::Target,
    },
    output::Output,
};

/// The watchdog's process name. It must not contain `redlock`, or `pkill -9 redlock` would kill the watchdog
/// together with `redlock run`, and nothing would stop the job.
pub(crate) const NAME: &CStr = c"lock-watchdog";

/// The handle through which `redlock run` controls its watchdog process. Dropping the handle without calling
/// `dismiss` closes the pipe, which makes the watchdog stop the command.
#[derive(Debug)]
pub(crate) struct Watchdog {
    process: Child,
    pipe: Option<ChildStdin>,
    grace: Duration,
    /// The members of the job that the watchdog has been told about.
    known: BTreeSet<ProcessId>,
}

impl Watchdog {
    /// Starts a watchdog that allows `grace` between SIGTERM and SIGKILL, and waits up to `timeout` for it to
    /// become ready.
    ///
    /// A signal sent to all processes at once can kill a new watchdog before it has installed its signal
    /// handlers, so this function tries several times.
    pub(crate) fn start(grace: Duration, timeout: Duration) -> io::Result<Self> {
        let start = Instant::now();
        for _ in 0..MAX_STARTS {
            let mut watchdog = Self::spawn(grace)?;
            let stdout = watchdog.process.stdout.as_mut();
            if stdout.is_some_and(|stdout| wait_until_ready(stdout, timeout.saturating_sub(start.elapsed())))
            {
                return Ok(watchdog);
            }
            watchdog.shut_down(Duration::ZERO);
        }
        Err(io::Error::new(io::ErrorKind::TimedOut, "the process did not become ready in time"))
    }

    fn spawn(grace: Duration) -> io::Result<Self> {
        let mut command = current_exe_command(NAME)?;
        command
            .arg("watchdog")
            .arg(grace.as_millis().to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        // Give the watchdog its own process group, so that it survives a signal that kills the group of
        // `redlock run`.
        std::os::unix::process::CommandExt::process_group(&mut command, 0);
        let mut process = command.spawn()?;
        let pipe = process.stdin.take();
        if let Some(pipe) = &pipe {
            // Make the pipe non-blocking, so that `redlock run` does not hang if the watchdog stops reading.
            ioctl_fionbio(pipe, true)?;
        }
        Ok(Self { process, pipe, grace, known: BTreeSet::new() })
    }

    /// Tells a new watchdog which job to stop, and when its lock expires.
    pub(crate) fn protect(&mut self, tree: &mut ProcessTree) {
        tree.watchdog = self.pid();
        self.valid_until(tree.valid_until);
        self.send(&Message::Protect(tree.job.clone()));
        self.update(tree);
    }

    /// Tells the watchdog about new members of the job, which it would mistake for daemons if they lost their
    /// parents. Members that do not fit into the pipe are sent by the next call.
    pub(crate) fn update(&mut self, tree: &ProcessTree) {
        for member in &tree.members {
            if !self.known.contains(member) && self.send(&Message::Member(*member)) {
                self.known.insert(*member);
            }
        }
    }

    /// Tells the watchdog that the lock remains valid until the time `expiry`.
    pub(crate) fn valid_until(&mut self, expiry: Duration) {
        self.send(&Message::ValidUntil(expiry));
    }

    /// Tells the watchdog that the job is getting SIGTERM, and must be killed at `deadline`.
    pub(crate) fn kill_at(&mut self, deadline: Duration) {
        self.send(&Message::KillAt(deadline));
    }

    pub(crate) fn pid(&self) -> Option<Pid> {
        Pid::from_raw(i32::try_from(self.process.id()).ok()?)
    }

    pub(crate) fn is_dead(&mut self) -> bool {
        matches!(self.process.try_wait(), Ok(Some(_)) | Err(_))
    }

    /// Returns whether the watchdog has begun to stop the command because `redlock run` was unresponsive, or
    /// to kill it at the time given to `kill_at`.
    ///
    /// The watchdog announces this by writing a byte to its standard output before it sends the first signal.
    /// An exit code would not be reliable, because the watchdog may be killed before it exits.
    pub(crate) fn has_acted(&self) -> bool {
        self.process.stdout.as_ref().is_some_and(|stdout| ioctl_fionread(stdout).is_ok_and(|bytes| bytes > 0))
    }

    /// Tells the watchdog to exit, and waits for it. If the watchdog is already stopping the job, it gets
    /// time to finish, because it may know about orphaned processes that `redlock run` can no longer
    /// identify.
    pub(crate) fn dismiss(&mut self) {
        self.send(&Message::Done);
        self.shut_down(if self.has_acted() { self.grace + EXIT_TIMEOUT } else { EXIT_TIMEOUT });
    }

    /// Closes the pipe and waits up to `timeout` for the watchdog to exit, then kills it. Killing is
    /// necessary because a suspended watchdog never notices that the pipe has closed.
    fn shut_down(&mut self, timeout: Duration) {
        drop(self.pipe.take());
        if !self.ends_within(timeout) {
            let _ = self.process.kill();
            self.ends_within(EXIT_TIMEOUT);
        }
    }

    fn ends_within(&mut self, timeout: Duration) -> bool {
        let start = Instant::now();
        while !self.is_dead() {
            if start.elapsed() >= timeout {
                return false;
            }
            thread::sleep(Duration::from_millis(1));
        }
        true
    }

    /// Sends a message without blocking, and returns whether that succeeded. Messages are short enough for
    /// pipe writes to be atomic, so a message is never sent partially.
    fn send(&mut self, message: &Message) -> bool {
        self.pipe.as_mut().is_some_and(|pipe| pipe.write_all(message.line().as_bytes()).is_ok())
    }
}

/// Waits up to `timeout` for the byte that the watchdog writes once it has installed its signal handlers.
/// Returns whether the byte arrived.
fn wait_until_ready(stdout: &mut ChildStdout, timeout: Duration) -> bool {
    let deadline = Instant::now() + timeout;
    loop {
        let left = Timespec::try_from(deadline.saturating_duration_since(Instant::now()));
        match poll(&mut [PollFd::new(&stdout, PollFlags::IN)], left.ok().as_ref()) {
            Err(rustix::io::Errno::INTR) => {}
            ready => return ready.is_ok_and(|ready| ready > 0) && stdout.read_exact(&mut [0]).is_ok(),
        }
    }
}

/// A message from `redlock run` to the watchdog, sent as one line of text. Times are readings of
/// `processes::now`.
#[derive(Debug, PartialEq, Eq)]
enum Message {
    /// Names the job that the watchdog must stop if `redlock run` fails.
    Protect(Job),
    /// Names another process that belongs to the job.
    Member(ProcessId),
    /// Announces the time at which the lock's validity ends.
    ValidUntil(Duration),
    /// Announces that `redlock run` is sending SIGTERM to the job, and that SIGKILL is due at this time.
    KillAt(Duration),
    /// Tells the watchdog to exit without stopping the job.
    Done,
}

impl Message {
    fn line(&self) -> String {
        match self {
            Self::Protect(Job { command, start, holder, kill_mode }) => {
                format!("job {} {start} {holder} {}\n", command.as_raw(), *kill_mode == KillMode::Mixed)
            }
            Self::Member(member) => format!("member {} {}\n", member.pid, member.start),
            Self::ValidUntil(at) => format!("valid {}\n", at.as_millis()),
            Self::KillAt(at) => format!("kill {}\n", at.as_millis()),
            Self::Done => "done\n".to_owned(),
        }
    }

    fn read(line: &str) -> Option<Self> {
        Some(match line.split(' ').collect::<Vec<_>>()[..] {
            ["job", command, start, holder, is_mixed] => {
                let command = Target::from_raw(command.parse().ok()?)?;
                let kill_mode = if is_mixed.parse().ok()? { KillMode::Mixed } else { KillMode::Group };
                Self::Protect(Job {
                    command,
                    start: start.parse().ok()?,
                    holder: holder.to_owned(),
                    kill_mode,
                })
            }
            ["member", pid, at] => {
                Self::Member(ProcessId { pid: pid.parse().ok()?, start: at.parse().ok()? })
            }
            ["valid", at] => Self::ValidUntil(Duration::from_millis(at.parse().ok()?)),
            ["kill", at] => Self::KillAt(Duration::from_millis(at.parse().ok()?)),
            ["done"] => Self::Done,
            _ => return None,
        })
    }
}

/// Implements `redlock watchdog`: runs until the watchdog is dismissed or has stopped the command, and
/// returns the exit code.
pub(crate) fn watch(grace: Duration, output: &Output) -> u8 {
    // Look up `redlock run` before reporting readiness. After that, `redlock run` may be killed, and the
    // parent would be a different process.
    let supervisor = getppid().and_then(|parent| stat(parent.as_raw_pid()));
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
        return OS_ERROR;
    };
    // Ignore termination signals. A service manager may signal all processes of a service at once, and the
    // watchdog has to outlive the command.
    let entered = runtime.enter();
    let _ignored: Vec<_> =
        FORWARDED.iter().map(|which| signal(SignalKind::from_raw(which.as_raw()))).collect();
    drop(entered);
    let (sender, messages) = channel();
    let read = move || {
        for line in io::stdin().lock().lines().map_while(Result::ok) {
            if let Some(message) = Message::read(&line) {
                let _ = sender.send(message);
            }
        }
    };
    if thread::Builder::new().spawn(read).is_err() {
        return OS_ERROR;
    }
    // The first byte tells `redlock run` that the watchdog is ready. A second byte tells it that the watchdog
    // is stopping the command.
    let notify_supervisor = || drop(io::stdout().write_all(b".").and_then(|()| io::stdout().flush()));
    notify_supervisor();
    let Some((mut tree, deadline, reason)) = wait_for_trigger(&messages, grace, supervisor, output) else {
        return SUCCESS;
    };
    reason.inspect(|_| notify_supervisor());
    suspend_at_expiry(&tree);
    tree.scan();
    if reason.is_none() && tree.remaining().is_some() {
        // Both processes send SIGKILL at the deadline. Leave the message to `redlock run`, to print it once.
        tree.reported_kill = true;
        notify_supervisor();
    }
    // Send SIGTERM before printing, so that a problem with standard error cannot delay the signal.
    tree.terminate();
    reason.inspect(|reason| output.print(format!("{reason}: stopping the command")));
    runtime.block_on(tree.stop(deadline, || ()));
    if let Some(survivor) = reason.and(tree.remaining()) {
        output.print(format!("{survivor} survived SIGKILL, and is still running without the lock"));
    }
    reason.map_or(SUCCESS, |_| LOST)
}

/// Starts a thread that suspends the command's process group when the lock expires, in case a scan of `/proc`
/// is still running.
///
/// The thread does not send SIGKILL, because the command's children in other sessions would lose their
/// parent, and the scan would take them for daemons. Suspending the group before the expiry would risk the
/// same problem: if `redlock run` dies, the kernel sends SIGHUP to the suspended group, and SIGHUP can kill
/// the command.
///
/// That risk remains if `redlock run` is killed after the expiry, while the group is suspended. The command's
/// children in other sessions then count as daemons, and keep running without the lock. The kernel also sends
/// SIGCONT, so a command that survives SIGHUP runs without the lock until the watchdog kills the job.
fn suspend_at_expiry(tree: &ProcessTree) {
    let (expiry, command) = (tree.valid_until, tree.job.command);
    // If the system cannot start a thread, the command still gets SIGKILL after the scan.
    let _ = thread::Builder::new().spawn(move || {
        while now() < expiry {
            thread::sleep(expiry.saturating_sub(now()).min(MAX_SLEEP));
        }
        command.signal(Signal::STOP)
    });
}

/// Processes messages until the watchdog has to stop the job, or returns `None` if the watchdog is dismissed.
///
/// Returns the job's processes, the deadline for SIGKILL, and the reason to print. The reason is `None` if
/// `redlock run` began to stop the job itself and has already printed why.
fn wait_for_trigger(
    messages: &Receiver<Message>,
    grace: Duration,
    supervisor: Option<Stat>,
    output: &Output,
) -> Option<(ProcessTree, Duration, Option<&'static str>)> {
    let mut valid_until = now();
    let mut tree = loop {
        match messages.recv().ok()? {
            Message::Protect(job) => break ProcessTree::new(job, supervisor, output.clone()),
            Message::ValidUntil(at) => valid_until = at,
            _ => return None,
        }
    };
    tree.watchdog = Some(getpid());
    let mut kill_at = None;
    let (deadline, reason) = loop {
        // `redlock run` normally starts to stop the command at least one grace period before the lock
        // expires. If it has not done so when half a period remains, assume that it hangs.
        let act_at = kill_at.unwrap_or_else(|| valid_until.saturating_sub(grace / 2));
        match messages.recv_timeout(act_at.saturating_sub(now()).min(MAX_SLEEP)) {
            Ok(Message::Member(member)) => tree.members.extend([member]),
            Ok(Message::ValidUntil(at)) => valid_until = at,
            Ok(Message::KillAt(at)) => kill_at = Some(at),
            Ok(Message::Done) => return None,
            Err(RecvTimeoutError::Disconnected) => {
                break (valid_until.min(now() + grace), Some(SUPERVISOR_KILLED));
            }
            // If `redlock run` has sent `KillAt`, it is stopping the command itself and has printed why, so
            // the watchdog only backs it up and reports nothing.
            Err(_) if now() >= act_at => {
                break (valid_until, kill_at.is_none().then_some(SUPERVISOR_UNRESPONSIVE));
            }
            Ok(Message::Protect(_)) | Err(_) => {}
        }
    };
    tree.valid_until = valid_until;
    if kill_at.is_some() {
        tree.assume_terminated();
    }
    // Leave time to suspend the job and scan its processes once more before the lock expires.
    let latest = valid_until.saturating_sub(grace / 10);
    Some((tree, kill_at.unwrap_or(deadline.min(latest)), reason))
}

/// The longest sleep between two readings of the clock. Timers do not advance while the machine is suspended,
/// so a longer sleep could overrun the lock's expiry after a resume.
const MAX_SLEEP: Duration = Duration::from_secs(1);
/// The number of attempts to start a watchdog. A signal can kill a new watchdog before it has installed its
/// handlers.
const MAX_STARTS: u32 = 5;
/// How long to wait for the watchdog process to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
const SUPERVISOR_KILLED: &str = "redlock was killed";
const SUPERVISOR_UNRESPONSIVE: &str = "redlock is not responding";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watchdog_messages_round_trip_and_malformed_lines_are_rejected() {
        let at = Duration::from_millis(123_456);
        let job = |id, kill_mode| Job {
            command: Target::from_raw(id).unwrap(),
            start: 7,
            holder: "5d0c61e2".to_owned(),
            kill_mode,
        };
        for message in [
            Message::Protect(job(12, KillMode::Group)),
            Message::Protect(job(-12, KillMode::Mixed)),
            Message::Member(ProcessId { pid: 13, start: 8 }),
            Message::ValidUntil(at),
            Message::KillAt(at),
            Message::Done,
        ] {
            assert_eq!(Message::read(message.line().trim_end()), Some(message));
        }
        for line in ["", "valid", "valid x", "done it", "job 0 7 a true", "job -1 7 a true", "member 13"] {
            assert_eq!(Message::read(line), None, "{line}");
        }
    }

    #[test]
    fn sigkill_is_due_before_the_expiry_if_the_supervisor_hangs_or_is_killed() {
        let s = Duration::from_secs;
        for cause in [SUPERVISOR_UNRESPONSIVE, SUPERVISOR_KILLED] {
            let command = Target::group(12).unwrap();
            let job = Job { command, start: 7, holder: String::new(), kill_mode: KillMode::Group };
            let (sender, messages) = channel();
            let expiry = now() + s(5);
            sender.send(Message::ValidUntil(expiry)).unwrap();
            sender.send(Message::Protect(job)).unwrap();
            if cause == SUPERVISOR_KILLED {
                drop(sender);
            }
            let (_, deadline, reason) =
                wait_for_trigger(&messages, s(10), None, &Output::new(false)).unwrap();
            assert_eq!((deadline + s(1), reason), (expiry, Some(cause)));
        }
    }
}
