//! A process beside `redlock run`, for when that one cannot stop the command: it was killed, or hangs.
//!
//! A pipe leads to it, over which it learns until when the lock is valid, and what to stop. Both processes
//! read the same clock of the system, so an instant means the same to both.

use std::{
    collections::BTreeSet,
    io::{self, BufRead, Read, Write},
    process::{Child, ChildStdin, ChildStdout, Stdio},
    sync::mpsc::{Receiver, RecvTimeoutError, channel},
    thread,
    time::{Duration, Instant},
};

use rustix::{
    event::{PollFd, PollFlags, poll},
    io::{ioctl_fionbio, ioctl_fionread},
    process::{Pid, getpid, getppid},
    time::Timespec,
};
use tokio::signal::unix::{SignalKind, signal};

use crate::{
    exit::{LOST, OS_ERROR, SUCCESS},
    output::Output,
    process_tree::{Job, ProcessTree, Target},
    processes::{ProcessId, Stat, now, own_program, stat},
    signals::PASSED_ON,
};

/// The watchdog, seen from `redlock run`. When it is dropped, the command is stopped, unless the watchdog was
/// dismissed.
#[derive(Debug)]
pub(crate) struct Watchdog {
    process: Child,
    pipe: Option<ChildStdin>,
    grace: Duration,
    /// The members of the job that the watchdog has been told about.
    known: BTreeSet<ProcessId>,
}

impl Watchdog {
    /// Starts a watchdog that leaves `grace` between SIGTERM and SIGKILL, and waits for up to `patience`
    /// until it is ready.
    ///
    /// A signal that is sent to all processes at once can end a watchdog that does not ignore it yet; then
    /// another one is started.
    pub(crate) fn start(grace: Duration, patience: Duration) -> io::Result<Self> {
        let start = Instant::now();
        for _ in 0..MAX_STARTS {
            let mut watchdog = Self::spawn(grace)?;
            let stdout = watchdog.process.stdout.as_mut();
            if stdout.is_some_and(|stdout| is_ready(stdout, patience.saturating_sub(start.elapsed()))) {
                return Ok(watchdog);
            }
            watchdog.end(Duration::ZERO);
        }
        Err(io::Error::new(io::ErrorKind::TimedOut, "the process did not become ready in time"))
    }

    fn spawn(grace: Duration) -> io::Result<Self> {
        let mut command = own_program()?;
        command
            .arg("watchdog")
            .arg(grace.as_millis().to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        // What ends the group of `redlock run` must not end the watchdog with it.
        std::os::unix::process::CommandExt::process_group(&mut command, 0);
        let mut process = command.spawn()?;
        let pipe = process.stdin.take();
        if let Some(pipe) = &pipe {
            // A watchdog that does not read must not block `redlock run`.
            ioctl_fionbio(pipe, true)?;
        }
        Ok(Self { process, pipe, grace, known: BTreeSet::new() })
    }

    /// Tells a new watchdog which job to stop.
    pub(crate) fn protect(&mut self, tree: &mut ProcessTree) {
        tree.watchdog = self.pid();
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

    /// The lock is valid for another `left`.
    pub(crate) fn valid_for(&mut self, left: Duration) {
        self.send(&Message::ValidUntil(now() + left));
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

    /// Whether it has begun to stop the command, as `redlock run` did not run. It writes a byte before its
    /// first signal: its exit code would be lost when it is killed.
    pub(crate) fn has_acted(&self) -> bool {
        self.process.stdout.as_ref().is_some_and(|stdout| ioctl_fionread(stdout).is_ok_and(|bytes| bytes > 0))
    }

    /// Ends the watchdog. If it has begun to stop the job, it may finish first, because it may know members
    /// that have since lost their parents.
    pub(crate) fn dismiss(&mut self) {
        self.send(&Message::Done);
        self.end(if self.has_acted() { self.grace + PATIENCE } else { PATIENCE });
    }

    /// A watchdog that is stopped does not read the pipe, but it can be killed.
    fn end(&mut self, patience: Duration) {
        drop(self.pipe.take());
        if !self.ends_within(patience) {
            let _ = self.process.kill();
            self.ends_within(PATIENCE);
        }
    }

    fn ends_within(&mut self, patience: Duration) -> bool {
        let start = Instant::now();
        while !self.is_dead() {
            if start.elapsed() >= patience {
                return false;
            }
            thread::sleep(Duration::from_millis(1));
        }
        true
    }

    /// Returns whether the message was sent. Messages are so short that the pipe never takes only a part.
    fn send(&mut self, message: &Message) -> bool {
        self.pipe.as_mut().is_some_and(|pipe| pipe.write_all(message.line().as_bytes()).is_ok())
    }
}

/// Waits until the watchdog reports that it ignores signals.
fn is_ready(stdout: &mut ChildStdout, patience: Duration) -> bool {
    let end = Instant::now() + patience;
    loop {
        let left = Timespec::try_from(end.saturating_duration_since(Instant::now()));
        match poll(&mut [PollFd::new(&stdout, PollFlags::IN)], left.ok().as_ref()) {
            Err(rustix::io::Errno::INTR) => {}
            ready => return ready.is_ok_and(|ready| ready > 0) && stdout.read_exact(&mut [0]).is_ok(),
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Message {
    Protect(Job),
    Member(ProcessId),
    ValidUntil(Duration),
    KillAt(Duration),
    Done,
}

impl Message {
    fn line(&self) -> String {
        match self {
            Self::Protect(job) => format!("job {} {} {}\n", job.command.as_raw(), job.start, job.holder),
            Self::Member(member) => format!("member {} {}\n", member.pid, member.start),
            Self::ValidUntil(at) => format!("valid {}\n", at.as_millis()),
            Self::KillAt(at) => format!("kill {}\n", at.as_millis()),
            Self::Done => "done\n".to_owned(),
        }
    }

    fn read(line: &str) -> Option<Self> {
        Some(match line.split(' ').collect::<Vec<_>>()[..] {
            ["job", command, start, holder] => {
                let command = Target::from_raw(command.parse().ok()?)?;
                Self::Protect(Job { command, start: start.parse().ok()?, holder: holder.to_owned() })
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

/// Watches until it is dismissed, or has stopped the command. Returns the exit code.
pub(crate) fn watch(grace: Duration, output: &Output) -> u8 {
    // This must happen before the watchdog reports that it is ready. Later, its parent may be another
    // process.
    let supervisor = getppid().and_then(|parent| stat(parent.as_raw_pid()));
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
        return OS_ERROR;
    };
    // A service manager that signals all processes at once does not mean the watchdog.
    let entered = runtime.enter();
    let _ignored: Vec<_> =
        PASSED_ON.iter().map(|which| signal(SignalKind::from_raw(which.as_raw()))).collect();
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
    let report = || drop(io::stdout().write_all(b".").and_then(|()| io::stdout().flush()));
    report();
    let Some((mut tree, deadline, why)) = receive(&messages, grace, supervisor) else { return SUCCESS };
    why.inspect(|_| report());
    tree.scan();
    // The signal comes before the message, so that a problem with standard error cannot delay it.
    tree.terminate();
    why.inspect(|why| output.print(format!("{why}: stopping the command")));
    runtime.block_on(tree.stop(deadline, || ()));
    if let Some(left) = why.and(tree.remaining()) {
        output.print(format!("{left} survived SIGKILL, and is still running without the lock"));
    }
    why.map_or(SUCCESS, |_| LOST)
}

/// Waits until the watchdog has to act, or returns `None` if it is dismissed.
///
/// Returns the job, the deadline for SIGKILL, and the reason unless `redlock run` has already reported it.
fn receive(
    messages: &Receiver<Message>,
    grace: Duration,
    supervisor: Option<Stat>,
) -> Option<(ProcessTree, Duration, Option<&'static str>)> {
    let mut valid_until = now();
    let mut tree = loop {
        match messages.recv().ok()? {
            Message::Protect(job) => break ProcessTree::new(job, supervisor),
            Message::ValidUntil(at) => valid_until = at,
            _ => return None,
        }
    };
    tree.watchdog = Some(getpid());
    let mut kill_at = None;
    let (deadline, why) = loop {
        // `redlock run` stops the command `grace` before the end. If it has not when half of that is left, it
        // hangs.
        let act_at = kill_at.unwrap_or_else(|| valid_until.saturating_sub(grace / 2));
        match messages.recv_timeout(act_at.saturating_sub(now()).min(MAX_SLEEP)) {
            Ok(Message::Member(member)) => tree.members.extend([member]),
            Ok(Message::ValidUntil(at)) => valid_until = at,
            Ok(Message::KillAt(at)) => kill_at = Some(at),
            Ok(Message::Done) => return None,
            Err(RecvTimeoutError::Disconnected) => break (valid_until.min(now() + grace), Some(GONE)),
            // If `redlock run` has begun to stop the command, it is responsive, and there is nothing to
            // report.
            Err(_) if now() >= act_at => break (valid_until, kill_at.is_none().then_some(SILENT)),
            Ok(Message::Protect(_)) | Err(_) => {}
        }
    };
    tree.is_terminated = kill_at.is_some();
    Some((tree, kill_at.unwrap_or(deadline), why))
}

/// Timers stand still while the machine is suspended.
const MAX_SLEEP: Duration = Duration::from_secs(1);
/// How many watchdogs may be ended by signals that they do not ignore yet.
const MAX_STARTS: u32 = 5;
/// How long a watchdog may take to end.
const PATIENCE: Duration = Duration::from_secs(1);
const GONE: &str = "redlock was killed";
const SILENT: &str = "redlock is not responding";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_survive_the_pipe() {
        let at = Duration::from_millis(123_456);
        let job =
            |id| Job { command: Target::from_raw(id).unwrap(), start: 7, holder: "5d0c61e2".to_owned() };
        for message in [
            Message::Protect(job(12)),
            Message::Protect(job(-12)),
            Message::Member(ProcessId { pid: 13, start: 8 }),
            Message::ValidUntil(at),
            Message::KillAt(at),
            Message::Done,
        ] {
            assert_eq!(Message::read(message.line().trim_end()), Some(message));
        }
        for line in ["", "valid", "valid x", "done it", "job 0 7 a", "member 13"] {
            assert_eq!(Message::read(line), None, "{line}");
        }
    }
}
