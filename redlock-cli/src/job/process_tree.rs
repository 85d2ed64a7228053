//! Decides which processes belong to a job (the user's command and the processes that it starts), and stops
//! them. The supervisor and the watchdog both use this module, so they stop the same processes in the same
//! way.
//!
//! A job consists of the command's process group, the orphans that the command has left in the session of
//! `redlock run`, and all of their descendants. An orphan in another session is a daemon and does not belong
//! to the job, unless the orphan or its session's leader was in the job when the job was signalled. Without a
//! usable `/proc`, only the command's process group is known.
//!
//! If a signalled member leads a session, every process in that session stays in the job, even if it has lost
//! its parent. A cleanup that runs under `su -c` is therefore stopped too.
//!
//! Once the lock has expired, this module sends SIGKILL in place of every signal. SIGCONT would wake a
//! suspended job, and other signals would run its handlers, while another client may hold the lock.
//!
//! After a request to stop in `group` mode, descendants outside the command's group get SIGTERM once every
//! process in the group has exited or ignores the signal. That wait is unlimited after SIGTERM, and at most
//! `--kill-after` otherwise.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    time::Duration,
};

use rustix::{
    io::Errno,
    process::{Pid, Signal, getpid, getppid},
};
use tokio::time::sleep;

use crate::{
    command_line::arguments::KillMode,
    job::{
        processes::{self, ProcessId, Stat, now},
        target::Target,
    },
    output::Output,
};

/// The information needed to find the processes of a job. The supervisor sends it to the watchdog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Job {
    /// The command's process group, or only its process with `--foreground`.
    pub(crate) command: Target,
    /// The command's start time in clock ticks. Older processes cannot be its descendants.
    pub(crate) start: u64,
    /// The prefix of the lock's token, which the command's descendants inherit in `REDLOCK_HOLDERS`.
    pub(crate) holder: String,
    pub(crate) kill_mode: KillMode,
}

/// How much of a job has been sent SIGTERM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Terminated {
    Nothing,
    Command,
    Job,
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
    /// The processes that the last scan found in the job.
    found: BTreeSet<ProcessId>,
    /// The processes that were in the job when it was signalled. They stay in the job even if they lose their
    /// parents, because the signal may have killed those parents.
    pub(crate) members: BTreeSet<ProcessId>,
    /// Whether the command's own process is running.
    command_runs: bool,
    /// Whether the command's group has ended, after which an unrelated group may get its ID.
    group_has_ended: bool,
    terminated: Terminated,
    /// Whether the user has been told about SIGKILL, or will be told by another process.
    pub(crate) reported_kill: bool,
    output: Output,
    /// The process groups and single processes to signal in order to reach every running member. The
    /// command's own group comes first.
    targets: Vec<Target>,
    /// The mask of the signals that every running process in the command's group ignores.
    ignored: u64,
}

impl ProcessTree {
    pub(crate) fn new(job: Job, supervisor: Option<Stat>, output: Output) -> Self {
        Self {
            job,
            valid_until: Duration::ZERO,
            supervisor,
            watchdog: None,
            members: BTreeSet::new(),
            found: BTreeSet::new(),
            command_runs: true,
            group_has_ended: false,
            terminated: Terminated::Nothing,
            reported_kill: false,
            output,
            targets: Vec::new(),
            ignored: 0,
        }
    }

    /// Updates the tree from `/proc`.
    ///
    /// Reading `/proc` is not atomic. If a process starts a child and exits during one pass, that pass can
    /// miss both. The job therefore counts as ended only if a second pass finds nothing either.
    pub(crate) fn scan(&mut self) {
        self.read_processes(|process| !process.is_dead);
        if self.remaining().is_none() {
            // A zombie that the first pass missed has just exited, and may have left a child in its group.
            let first_pass = self.found.clone();
            self.read_processes(|process| !process.is_dead || !first_pass.contains(&process.id));
        }
    }

    /// Returns whether a scan would only confirm that the job is still running after the command's exit. That
    /// is the case only while an orphan from the last scan is running in this session. A caller that skips
    /// scans lets `found` and `targets` go stale, so it must scan before it signals the whole job.
    pub(crate) fn can_skip_scan(&self) -> bool {
        // A scan must record the end of the command's group at once, because another group can get its ID.
        let group_is_unchanged = self.group_has_ended || self.group_outlives_command();
        let is_running_orphan = |id: &ProcessId| {
            processes::stat(id.pid).is_some_and(|process| {
                let is_adopted =
                    self.supervisor.is_some_and(|supervisor| supervisor.id.pid == process.parent);
                process.id == *id && !process.is_dead && is_adopted && self.is_in_session(&process)
            })
        };
        !self.command_runs && group_is_unchanged && self.found.iter().any(is_running_orphan)
    }

    /// Returns whether the command's group still exists. The command must have been reaped, so that a process
    /// with its PID shows that the ID has been reused.
    fn group_outlives_command(&self) -> bool {
        let group = self.job.command;
        !self.group_has_ended && group.exists() && !group.leader().exists()
    }

    /// Returns `true` if the job is known to have ended without a scan, as most jobs do. Every process of the
    /// job descends from a member, a process in the command's group, or an orphan in this session.
    fn has_left_nothing(&self) -> bool {
        // Only the supervisor adopts the orphans. Count zombies too, which may have just left a child.
        let is_supervisor = self.supervisor.is_some_and(|process| process.id.pid == getpid().as_raw_pid());
        let is_orphan = |child: &Stat| self.may_belong(child) && self.is_in_session(child);
        is_supervisor
            && self.members.is_empty()
            && !self.command_runs
            && !self.job.command.exists()
            && !processes::children().iter().any(is_orphan)
    }

    /// Reads `/proc` once. `is_active` decides whether a process of the job counts as running.
    fn read_processes(&mut self, is_active: impl Fn(&Stat) -> bool) {
        let (command, group) = (self.job.command, self.job.command.pid());
        let has_exited = processes::stat(command.pid().as_raw_pid())
            .is_some_and(|process| process.is_dead || process.id.start != self.job.start);
        self.command_runs = command.leader().exists() && !has_exited;
        if !command.is_group() {
            self.targets = Vec::from_iter(self.command_runs.then_some(command));
            return;
        }
        let all: Vec<_> = if self.has_left_nothing() { Vec::new() } else { processes::all().collect() };
        // A different start time does not prove reuse, because `/proc` may have hidden the command's start
        // time. Require a different session too.
        let is_reused = |process: &Stat| {
            process.id.pid == group.as_raw_pid()
                && process.id.start != self.job.start
                && self.supervisor.is_some_and(|supervisor| supervisor.session != process.session)
        };
        self.group_has_ended |= !self.command_runs && (!command.exists() || all.iter().any(is_reused));
        self.found = self.find_job(&all);
        let in_group = || all.iter().filter(|process| process.group == group.as_raw_pid());
        let masks = in_group().filter(|process| !process.is_dead).map(|process| process.ignored);
        let ignored = masks.reduce(|all, mask| all & mask);
        self.ignored = ignored.unwrap_or(0);
        let is_running = |process: &Stat| self.found.contains(&process.id) && is_active(process);
        // A group of zombies still accepts signals, so only `/proc` can show that all its processes have
        // exited. Do not trust `/proc` if PID 1 is invisible, because it then hides the processes of other
        // users.
        let only_zombies = ignored.is_none() && in_group().next().is_some() && processes::stat(1).is_some();
        let running = all.iter().filter(|process| is_running(process));
        let others = running.filter(|process| self.group_has_ended || process.group != group.as_raw_pid());
        let others: BTreeSet<_> =
            others.filter_map(|process| self.target_of(process)).map(Target::as_raw).collect();
        let may_run = !only_zombies || in_group().any(is_running);
        let own = (!self.group_has_ended && command.exists() && may_run).then_some(command);
        self.targets = own.into_iter().chain(others.into_iter().filter_map(Target::from_raw)).collect();
    }

    /// Makes the processes of the last scan permanent members of the job, unless the job is already cleaning
    /// up after SIGTERM. A daemon that the cleanup starts must not become a member.
    ///
    /// Call this before sending a signal that may end a parent, because its children in other sessions would
    /// look like daemons afterwards.
    pub(crate) fn remember_members(&mut self) {
        if self.terminated == Terminated::Nothing {
            self.members.extend(&self.found);
        }
    }

    /// Returns the target that reaches `member`.
    ///
    /// Normally this is the member's process group, which also covers children forked since the scan. A
    /// member that has joined the supervisor's group is signalled individually, so that the supervisor is not
    /// hit too.
    fn target_of(&self, member: &Stat) -> Option<Target> {
        let in_supervisor_group = self.supervisor.is_some_and(|supervisor| supervisor.group == member.group);
        Target::group(member.group).filter(|_| !in_supervisor_group).or(Target::process(member.id.pid))
    }

    /// Returns the processes in `all` that belong to the job. The module documentation gives the rules.
    fn find_job(&self, all: &[Stat]) -> BTreeSet<ProcessId> {
        let mut job = BTreeSet::new();
        let Some(supervisor) = self.supervisor else { return job };
        let supervisor_exists = all.iter().any(|process| process.id == supervisor.id);
        // If the supervisor was killed, the job's orphans have the same new parent as the watchdog. Only
        // their environment tells them apart from that parent's other children.
        let new_parent = getppid().filter(|_| self.watchdog == Some(getpid())).map(Pid::as_raw_pid);
        let mut children = BTreeMap::<_, Vec<_>>::new();
        let mut found = Vec::new();
        // The ID of a session is the PID of its leader, and stays in use after the leader has exited.
        let mut sessions: BTreeSet<_> = self.members.iter().map(|member| member.pid).collect();
        for reused in all.iter().filter(|process| !self.members.contains(&process.id)) {
            sessions.remove(&reused.id.pid);
        }
        sessions.insert(supervisor.session);
        for process in all.iter().filter(|process| self.may_belong(process)) {
            let is_adopted = supervisor_exists && process.parent == supervisor.id.pid;
            let in_session = sessions.contains(&process.session);
            if self.members.contains(&process.id)
                || !self.group_has_ended && process.group == self.job.command.pid().as_raw_pid()
                || is_adopted && in_session
                || in_session
                    && new_parent == Some(process.parent)
                    && processes::inherits(process.id, HOLDERS_VARIABLE, &self.job.holder)
            {
                found.push(process.id);
            } else {
                children.entry(process.parent).or_default().push(process.id);
            }
        }
        while let Some(member) = found.pop() {
            job.insert(member);
            found.extend(children.remove(&member.pid).into_iter().flatten());
        }
        job
    }

    /// Returns `false` for processes that cannot be part of the job: the watchdog, and any process older than
    /// the command. The supervisor can have such older children if a shell started it with `exec`.
    pub(crate) fn may_belong(&self, process: &Stat) -> bool {
        process.id.start >= self.job.start && Pid::from_raw(process.id.pid) != self.watchdog
    }

    /// Returns whether `process` is in the session of `redlock run`. A daemon is not.
    pub(crate) fn is_in_session(&self, process: &Stat) -> bool {
        self.supervisor.is_some_and(|supervisor| supervisor.session == process.session)
    }

    /// Returns a part of the job that is still running, or `None` if the job has ended.
    pub(crate) fn remaining(&self) -> Option<Target> {
        self.targets.first().copied()
    }

    /// Returns whether a process in the command's group may still be reacting to `signal`, which was
    /// forwarded to the command. With `--kill-mode mixed`, the group has not received the signal. In either
    /// mode, signals are not forwarded to a group that has reused the ID. Call this only after the command
    /// has been reaped.
    pub(crate) fn may_be_handling(&self, signal: Signal) -> bool {
        self.group_outlives_command()
            && self.remaining() == Some(self.first_recipient())
            && self.ignored & processes::signal_bit(signal) == 0
    }

    /// Returns the target of forwarded signals.
    pub(crate) fn first_recipient(&self) -> Target {
        match self.job.kill_mode {
            KillMode::Group => self.job.command,
            KillMode::Mixed => self.job.command.leader(),
        }
    }

    /// Sends `signal` to `target`, or SIGKILL if the lock has expired. It is not an error if the target no
    /// longer exists.
    pub(crate) fn signal(&mut self, target: Target, signal: Signal) -> Result<(), Errno> {
        let signal = if now() < self.valid_until { signal } else { Signal::KILL };
        match target.signal(signal) {
            Ok(()) if signal == Signal::KILL => self.report_kill(),
            Ok(()) | Err(Errno::SRCH) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Sends `signal` to the orphans that would have received it with the command, which are those in its
    /// group. Sends nothing if that group has ended, because another group may have its ID.
    pub(crate) fn signal_orphans(&mut self, signal: Signal) -> Result<(), Errno> {
        let is_for_group =
            self.job.kill_mode == KillMode::Group || matches!(signal, Signal::STOP | Signal::CONT);
        if is_for_group && self.group_outlives_command() {
            self.signal(self.job.command, signal)
        } else {
            Ok(())
        }
    }

    /// Sends a signal to the whole job. If signalling one group fails, the other groups are still signalled,
    /// and the first error is returned.
    pub(crate) fn signal_all(&mut self, signal: Signal) -> Result<(), Errno> {
        let results: Vec<_> =
            self.targets.clone().into_iter().map(|target| self.signal(target, signal)).collect();
        results.into_iter().collect()
    }

    /// Tells the user that the job was sent SIGKILL, unless that has been done already.
    pub(crate) fn report_kill(&mut self) {
        if !mem::replace(&mut self.reported_kill, true) {
            let expired = now() >= self.valid_until;
            let cause =
                if expired { "the lock has expired" } else { "it did not exit in time after SIGTERM" };
            self.output.print(format!("sent SIGKILL to the job, because {cause}"));
        }
    }

    /// Sends SIGTERM to the whole job, unless that has been done already. With `--kill-mode mixed`, only the
    /// command gets SIGTERM while it runs, and a call after its exit signals the rest of the job.
    pub(crate) fn terminate(&mut self) {
        let due = self.termination_due();
        if self.terminated >= due {
            return;
        }
        self.members.extend(&self.found);
        self.terminated = due;
        let _ = match due {
            Terminated::Command => self.signal(self.first_recipient(), Signal::TERM),
            _ => self.signal_all(Signal::TERM),
        };
        // A suspended process handles SIGTERM only once it continues.
        let _ = self.signal_all(Signal::CONT);
    }

    /// Records that another process has sent the first SIGTERM, so that `terminate` does not repeat it.
    pub(crate) fn assume_terminated(&mut self) {
        self.terminated = self.termination_due();
    }

    /// Returns how much of the job gets SIGTERM if it is stopped now.
    fn termination_due(&self) -> Terminated {
        if self.job.kill_mode == KillMode::Mixed && self.command_runs {
            Terminated::Command
        } else {
            Terminated::Job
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
            // SIGKILL would turn a child that has started a session since the last scan into a daemon, so
            // scan again. Suspend the job first, because a scan takes time and the lock is about to expire.
            let _ = self.signal_all(Signal::STOP);
            self.members.extend(&self.found);
            self.scan();
            let _ = self.signal_all(Signal::KILL);
            self.members.extend(&self.found);
            give_up_at.get_or_insert(now() + KILL_TIMEOUT);
            sleep(MIN_SCAN_INTERVAL).await;
            reap();
            self.scan();
        }
        self.remaining().is_none()
    }

    /// Waits until a job that is being stopped has ended, or `deadline` has passed. `reap` is called before
    /// every scan.
    pub(crate) async fn wait_until(&mut self, deadline: Duration, mut reap: impl FnMut()) {
        let start = now();
        while self.remaining().is_some() {
            sleep(scan_interval(start).min(deadline.saturating_sub(now()))).await;
            if now() >= deadline {
                return;
            }
            reap();
            self.scan();
            self.terminate();
        }
    }
}

/// Returns how long to sleep before the next scan, in a wait that began at `start`. The interval grows over
/// time, because a job may take hours to end and every scan reads the whole process list.
pub(crate) fn scan_interval(start: Duration) -> Duration {
    (now().saturating_sub(start) / 4).clamp(MIN_SCAN_INTERVAL, MAX_SCAN_INTERVAL)
}

/// The environment variable that lists the token prefix of every enclosing `redlock run`, innermost last.
pub(crate) const HOLDERS_VARIABLE: &str = "REDLOCK_HOLDERS";
const MIN_SCAN_INTERVAL: Duration = Duration::from_millis(20);
const MAX_SCAN_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait for processes to disappear after SIGKILL before giving up on them.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);

#[cfg(test)]
#[cfg(target_os = "linux")]
mod reuse_tests;

#[cfg(test)]
#[cfg(target_os = "linux")]
mod wait_tests;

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
        let command = Target::group(10).unwrap();
        let job = Job { command, start: 5, holder: String::new(), kill_mode: KillMode::Group };
        ProcessTree::new(job, Some(process(2, 1, 1, 1)), Output::new(false))
    }

    /// Returns the job's processes among `all`, and remembers them as if the job was about to be signalled.
    fn members(tree: &mut ProcessTree, all: &[Stat]) -> Vec<i32> {
        tree.found = tree.find_job(all);
        tree.remember_members();
        all.iter().filter(|process| tree.found.contains(&process.id)).map(|member| member.id.pid).collect()
    }

    #[test]
    fn member_without_a_usable_group_is_signalled_individually() {
        for group in [-1, 0, 1, 2] {
            assert_eq!(tree().target_of(&Stat { group, ..process(12, 10, 1, 6) }), Target::process(12));
        }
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
        // A process that the cleanup starts in its own session is a daemon once it has lost its parent.
        tree.assume_terminated();
        assert_eq!(members(&mut tree, &[supervisor, command, process(17, 10, 17, 7)]), [10, 17]);
        assert_eq!(members(&mut tree, &[supervisor, process(12, 2, 12, 6), process(17, 2, 17, 7)]), [12]);
    }

    #[test]
    fn daemon_that_the_command_starts_after_sigterm_is_not_remembered_in_mixed_mode() {
        let mut tree = tree();
        tree.job.kill_mode = KillMode::Mixed;
        tree.assume_terminated();
        let (supervisor, command) = (process(2, 1, 1, 1), process(10, 2, 1, 5));
        assert_eq!(members(&mut tree, &[supervisor, command, process(17, 10, 17, 7)]), [10, 17]);
        assert!(members(&mut tree, &[supervisor, process(17, 2, 17, 7)]).is_empty());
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
