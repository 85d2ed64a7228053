//! Decides which processes belong to a job (the user's command and the processes that it starts), and stops
//! them. The supervisor and the watchdog both use this module, so they stop the same processes in the same
//! way.
//!
//! A job consists of the command's process group, the orphans that the command has left in the session of
//! `redlock run`, and all of their descendants. An orphan in another session is a daemon and does not belong
//! to the job, unless it still had its parent when the job began to stop. Without a usable `/proc`, only the
//! command's process group is known.
//!
//! Once the lock has expired, every signal to the job is replaced by SIGKILL. SIGCONT would wake a suspended
//! job, and other signals would run its handlers, while another client may hold the lock.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use rustix::{
    io::Errno,
    process::{
        Pid, Signal, getpid, getppid, kill_process, kill_process_group, test_kill_process,
        test_kill_process_group,
    },
};
use tokio::time::sleep;

use crate::processes::{self, ProcessId, Stat, now};

/// The information needed to find the processes of a job. The supervisor sends it to the watchdog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Job {
    /// The command's process group, or only its process with `--foreground`.
    pub(crate) command: Target,
    /// The command's start time in clock ticks. Older processes cannot be its descendants.
    pub(crate) start: u64,
    /// The prefix of the lock's token, which the command's descendants inherit in `REDLOCK_HOLDERS`.
    pub(crate) holder: String,
}

/// The processes of a job, as of the last [`scan`](Self::scan).
#[derive(Debug)]
pub(crate) struct ProcessTree {
    pub(crate) job: Job,
    /// The reading of [`now`] at which the lock expires, as far as this process knows.
    pub(crate) valid_until: Duration,
    /// The process of `redlock run`, which adopts the job's orphans.
    supervisor: Option<Stat>,
    /// The watchdog is a child of the supervisor too, but it is not part of the job.
    pub(crate) watchdog: Option<Pid>,
    /// Every process that a scan has found in the job. A process stays in this set even after its parent
    /// exits.
    pub(crate) members: BTreeSet<ProcessId>,
    /// The orphans that were classified as daemons, and that are therefore not stopped with the job.
    daemons: BTreeSet<ProcessId>,
    /// Whether any part of the job has been sent SIGTERM. From then on, new orphans count as members instead
    /// of daemons, because the signal may have killed their parents.
    is_ending: bool,
    /// Whether the whole job has been sent SIGTERM.
    pub(crate) is_terminated: bool,
    /// The process groups and single processes to signal in order to reach every running member. The
    /// command's own group comes first.
    targets: Vec<Target>,
    /// The mask of the signals that every running process in the command's group ignores.
    ignored: u64,
}

impl ProcessTree {
    pub(crate) fn new(job: Job, supervisor: Option<Stat>) -> Self {
        Self {
            job,
            valid_until: Duration::ZERO,
            supervisor,
            watchdog: None,
            members: BTreeSet::new(),
            daemons: BTreeSet::new(),
            is_ending: false,
            is_terminated: false,
            targets: Vec::new(),
            ignored: 0,
        }
    }

    /// Updates the tree, reading `/proc` once.
    ///
    /// Call this before sending a signal that may end a parent, because its children in other sessions would
    /// look like daemons afterwards.
    pub(crate) fn scan(&mut self) {
        let command = self.job.command;
        let Target::Group(group) = command else {
            let has_exited = processes::stat(command.pid().as_raw_pid())
                .is_some_and(|process| process.is_dead || process.id.start != self.job.start);
            self.targets = Vec::from_iter((command.exists() && !has_exited).then_some(command));
            return;
        };
        let all: Vec<_> = processes::all().collect();
        self.add_members(&all);
        let in_group = || all.iter().filter(|process| process.group == group.as_raw_pid());
        let masks = in_group().filter(|process| !process.is_dead).map(|process| process.ignored);
        let ignored = masks.reduce(|all, mask| all & mask);
        self.ignored = ignored.unwrap_or(0);
        // A group of zombies still accepts signals, so only `/proc` can show that all its processes have
        // exited. Do not trust `/proc` if PID 1 is invisible, because it then hides the processes of other
        // users.
        let only_zombies = ignored.is_none() && in_group().next().is_some() && processes::stat(1).is_some();
        let running = all.iter().filter(|process| !process.is_dead && self.members.contains(&process.id));
        let others = running.filter(|process| process.group != group.as_raw_pid());
        let others: BTreeSet<_> = others.map(|process| self.target_id(process)).collect();
        let own = (command.exists() && !only_zombies).then_some(command);
        self.targets = own.into_iter().chain(others.into_iter().filter_map(Target::from_raw)).collect();
    }

    /// Returns the `pid` argument for kill(2) that reaches `member`.
    ///
    /// Normally this is the member's process group, which also covers children forked since the scan. A
    /// member that has joined the supervisor's group is signalled individually, so that the supervisor is not
    /// hit too.
    fn target_id(&self, member: &Stat) -> i32 {
        let in_supervisor_group = self.supervisor.is_some_and(|supervisor| supervisor.group == member.group);
        if in_supervisor_group { member.id.pid } else { -member.group }
    }

    /// Adds the processes in `all` that belong to the job to `members`. The module documentation gives the
    /// rules.
    fn add_members(&mut self, all: &[Stat]) {
        let Some(supervisor) = self.supervisor else { return };
        let supervisor_exists = all.iter().any(|process| process.id == supervisor.id);
        // If the supervisor was killed, the job's orphans have the same new parent as the watchdog. Only
        // their environment tells them apart from that parent's other children.
        let new_parent = getppid().filter(|_| self.watchdog == Some(getpid())).map(Pid::as_raw_pid);
        let mut children = BTreeMap::<_, Vec<_>>::new();
        let mut found = Vec::new();
        for process in all.iter().filter(|process| self.may_belong(process)).collect::<Vec<_>>() {
            let is_adopted = supervisor_exists && process.parent == supervisor.id.pid;
            let in_session = process.session == supervisor.session;
            if self.members.contains(&process.id)
                || process.group == self.job.command.pid().as_raw_pid()
                || is_adopted && (in_session || self.is_ending && !self.daemons.contains(&process.id))
                || in_session
                    && new_parent == Some(process.parent)
                    && processes::inherits(process.id, HOLDERS_VARIABLE, &self.job.holder)
            {
                found.push(process.id);
            } else if is_adopted {
                self.daemons.insert(process.id);
            } else {
                children.entry(process.parent).or_default().push(process.id);
            }
        }
        while let Some(member) = found.pop() {
            self.members.insert(member);
            found.extend(children.remove(&member.pid).into_iter().flatten());
        }
    }

    /// Returns `false` for processes that cannot be part of the job: the watchdog, and any process older than
    /// the command. The supervisor can have such older children if a shell started it with `exec`.
    pub(crate) fn may_belong(&self, process: &Stat) -> bool {
        process.id.start >= self.job.start && Pid::from_raw(process.id.pid) != self.watchdog
    }

    /// Returns a part of the job that is still running, or `None` if the job has ended.
    pub(crate) fn remaining(&self) -> Option<Target> {
        self.targets.first().copied()
    }

    /// Returns whether a process in the command's group may still be reacting to `signal`.
    pub(crate) fn may_be_handling(&self, signal: Signal) -> bool {
        self.remaining() == Some(self.job.command) && self.ignored & processes::signal_bit(signal) == 0
    }

    /// Sends a signal to the command and its process group.
    pub(crate) fn signal_command(&mut self, signal: Signal) -> Result<(), Errno> {
        self.is_ending |= signal == Signal::TERM;
        self.job.command.signal(signal, self.valid_until)
    }

    /// Sends a signal to the whole job. If signalling one group fails, the other groups are still signalled,
    /// and the first error is returned.
    pub(crate) fn signal_all(&mut self, signal: Signal) -> Result<(), Errno> {
        self.is_ending |= signal == Signal::TERM;
        let results: Vec<_> =
            self.targets.iter().map(|target| target.signal(signal, self.valid_until)).collect();
        results.into_iter().collect()
    }

    /// Sends SIGTERM to the whole job, unless that has been done already.
    pub(crate) fn terminate(&mut self) {
        if !self.is_terminated {
            self.is_terminated = true;
            let _ = self.signal_all(Signal::TERM);
            // A suspended process handles SIGTERM only once it continues.
            let _ = self.signal_all(Signal::CONT);
        }
    }

    /// Stops the job with SIGTERM, followed by SIGKILL at `deadline`. `reap` is called before every scan.
    ///
    /// Returns whether the job has ended. SIGKILL does not reach a process of another user, and does not end
    /// a process that is blocked in the kernel.
    pub(crate) async fn stop(&mut self, deadline: Duration, mut reap: impl FnMut()) -> bool {
        self.terminate();
        self.wait_until(deadline, &mut reap).await;
        let mut give_up_at = None;
        while self.remaining().is_some() && give_up_at.is_none_or(|at| now() < at) {
            // Send SIGKILL before scanning again, because a scan takes time and the lock is about to expire.
            let _ = self.signal_all(Signal::KILL);
            give_up_at.get_or_insert(now() + KILL_TIMEOUT);
            sleep(MIN_SCAN_INTERVAL).await;
            reap();
            self.scan();
        }
        self.remaining().is_none()
    }

    /// Waits until the job has ended or `deadline` has passed. `reap` is called before every scan.
    pub(crate) async fn wait_until(&mut self, deadline: Duration, mut reap: impl FnMut()) {
        let start = now();
        while self.remaining().is_some() {
            sleep(scan_interval(start).min(deadline.saturating_sub(now()))).await;
            if now() >= deadline {
                return;
            }
            reap();
            self.scan();
        }
    }
}

/// Returns how long to sleep before the next scan, in a wait that began at `start`. The interval grows over
/// time, because a job may take hours to end and every scan reads the whole process list.
pub(crate) fn scan_interval(start: Duration) -> Duration {
    (now().saturating_sub(start) / 4).clamp(MIN_SCAN_INTERVAL, MAX_SCAN_INTERVAL)
}

/// The recipient of a signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    Group(Pid),
    Process(Pid),
}

impl Target {
    /// Converts from the notation of kill(2), in which a negative number is a process group.
    pub(crate) fn from_raw(id: i32) -> Option<Self> {
        let pid = Pid::from_raw(id.checked_abs()?)?;
        Some(if id < 0 { Self::Group(pid) } else { Self::Process(pid) })
    }

    pub(crate) fn as_raw(self) -> i32 {
        match self {
            Self::Group(pid) => -pid.as_raw_pid(),
            Self::Process(pid) => pid.as_raw_pid(),
        }
    }

    pub(crate) fn pid(self) -> Pid {
        let (Self::Group(pid) | Self::Process(pid)) = self;
        pid
    }

    /// Sends `signal`, or SIGKILL if the time `valid_until` has come. It is not an error if the target no
    /// longer exists.
    fn signal(self, signal: Signal, valid_until: Duration) -> Result<(), Errno> {
        let signal = if now() < valid_until { signal } else { Signal::KILL };
        let sent = match self {
            Self::Group(pid) => kill_process_group(pid, signal),
            Self::Process(pid) => kill_process(pid, signal),
        };
        if sent == Err(Errno::SRCH) { Ok(()) } else { sent }
    }

    fn exists(self) -> bool {
        match self {
            Self::Group(pid) => test_kill_process_group(pid) != Err(Errno::SRCH),
            Self::Process(pid) => test_kill_process(pid) != Err(Errno::SRCH),
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if matches!(self, Self::Group(_)) { "process group" } else { "process" };
        write!(f, "{kind} {}", self.pid().as_raw_pid())
    }
}

/// The environment variable that lists the token prefix of every enclosing `redlock run`, innermost last.
pub(crate) const HOLDERS_VARIABLE: &str = "REDLOCK_HOLDERS";
const MIN_SCAN_INTERVAL: Duration = Duration::from_millis(20);
const MAX_SCAN_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait for processes to disappear after SIGKILL before giving up on them.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a process that leads its own group.
    fn process(pid: i32, parent: i32, session: i32, start: u64) -> Stat {
        Stat { id: ProcessId { pid, start }, parent, group: pid, session, is_dead: false, ignored: 0 }
    }

    /// Returns the tree for a command with PID 10 and start time 5. Its supervisor has PID 2 and is in
    /// session 1.
    fn tree() -> ProcessTree {
        let job = Job { command: Target::from_raw(-10).unwrap(), start: 5, holder: String::new() };
        ProcessTree::new(job, Some(process(2, 1, 1, 1)))
    }

    fn members(tree: &mut ProcessTree, all: &[Stat]) -> Vec<i32> {
        tree.add_members(all);
        all.iter().filter(|process| tree.members.contains(&process.id)).map(|member| member.id.pid).collect()
    }

    #[test]
    fn job_excludes_daemons_older_processes_and_the_watchdog() {
        let mut tree = tree();
        tree.watchdog = Pid::from_raw(11);
        let (supervisor, older, watchdog) = (process(2, 1, 1, 1), process(3, 2, 1, 4), process(11, 2, 1, 5));
        let (command, child, orphan) = (process(10, 2, 1, 5), process(12, 10, 12, 6), process(13, 2, 1, 6));
        let (daemon, worker, unrelated) =
            (process(14, 2, 14, 6), process(15, 14, 14, 6), process(16, 1, 1, 6));
        let all = [supervisor, older, watchdog, command, child, orphan, daemon, worker, unrelated];
        assert_eq!(members(&mut tree, &all), [10, 12, 13]);
        // After SIGTERM, a new orphan is a member even if it has its own session.
        tree.is_ending = true;
        assert_eq!(members(&mut tree, &[supervisor, daemon, process(17, 2, 17, 7)]), [17]);
    }

    #[test]
    fn job_includes_its_orphans_but_not_unrelated_processes_that_reuse_a_pid() {
        let mut tree = tree();
        assert_eq!(members(&mut tree, &[process(10, 2, 1, 5), process(12, 10, 12, 6)]), [10, 12]);
        assert_eq!(members(&mut tree, &[process(12, 1, 12, 6), process(11, 12, 12, 7)]), [12, 11]);
        // Other processes now have the IDs of a member and of the supervisor.
        let reused = [process(12, 1, 1, 9), process(13, 12, 1, 9), process(2, 1, 1, 9), process(14, 2, 1, 9)];
        assert!(members(&mut tree, &reused).is_empty());
    }
}
