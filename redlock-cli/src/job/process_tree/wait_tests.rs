//! Tests the checks and the signals of `--orphans wait` on real processes, one step at a time. As in
//! `reuse_tests`, a test simulates reuse of the command's group ID by setting `job.command` to another group.

use std::{
    io::{BufRead, BufReader},
    os::unix::process::{CommandExt, ExitStatusExt},
    process::{Command, Stdio},
    thread,
};

use super::{reuse_tests::Group, *};

/// A job with one orphan outside the command's group.
struct Wait {
    tree: ProcessTree,
    orphan: Target,
    /// The orphan's parent, which stands in for `redlock run` but never reaps the orphan. If the test process
    /// stood in for `redlock run`, processes spawned by other tests would count as orphans.
    supervisor: Group,
}

impl Wait {
    /// Starts the orphan, and scans once while `command` is still running.
    fn start(command: &Group) -> Self {
        let mut shell = Command::new("sh");
        shell.args(["-c", "sleep 100 & echo $!; exec sleep 100"]).stdout(Stdio::piped()).process_group(0);
        let mut supervisor = Group(shell.spawn().unwrap());
        let pid = BufReader::new(supervisor.0.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        let orphan = Target::process(pid.parse().unwrap()).unwrap();
        // Wait until the shell has called `exec`, because the shell could reap the orphan.
        wait_until(|| processes::describe(supervisor.leader().id.pid).ends_with("(sleep)"));
        let start = command.leader().id.start;
        let job = Job { command: command.target(), start, holder: String::new(), kill_mode: KillMode::Group };
        let mut tree = ProcessTree::new(job, Some(supervisor.leader()), Output::new(false));
        tree.valid_until = Duration::MAX;
        tree.scan();
        Self { tree, orphan, supervisor }
    }

    /// Does one of the periodic checks of `ChildProcess::wait`, and returns whether the job is still running.
    fn check(&mut self) -> bool {
        if !self.tree.can_skip_scan() {
            self.tree.scan();
        }
        self.tree.remaining().is_some()
    }

    /// Forwards SIGTERM to the orphans, and returns whether `process` received it. Kills and reaps `process`
    /// in either case.
    fn signal_reaches(&mut self, process: &mut Group) -> bool {
        self.tree.signal_orphans(Signal::TERM).unwrap();
        // If SIGTERM was sent first, the exit status reports SIGTERM despite this SIGKILL.
        process.0.kill().unwrap();
        process.0.wait().unwrap().signal() == Some(Signal::TERM.as_raw())
    }
}

impl Drop for Wait {
    fn drop(&mut self) {
        let _ = self.supervisor.target().signal(Signal::KILL);
    }
}

/// Starts another process in `group`.
fn join(group: Target) -> Group {
    Group(Command::new("sleep").arg("100").process_group(group.pid().as_raw_pid()).spawn().unwrap())
}

/// Kills `process`, and waits until it is a zombie.
fn make_zombie(process: Target) {
    process.signal(Signal::KILL).unwrap();
    wait_until(|| processes::stat(process.pid().as_raw_pid()).unwrap().is_dead);
}

fn wait_until(condition: impl Fn() -> bool) {
    let deadline = now() + Duration::from_secs(30);
    while !condition() {
        assert!(now() < deadline, "the process did not change its state");
        thread::sleep(Duration::from_millis(1));
    }
}

/// Returns a `Wait` that has done one check since the command exited, and the only process left in the
/// command's group. That process is a zombie if `is_zombie` is set.
fn wait_with_last_member(is_zombie: bool) -> (Wait, Group) {
    let command = Group::start();
    let (mut wait, member) = (Wait::start(&command), join(command.target()));
    drop(command);
    if is_zombie {
        make_zombie(Target::process(member.leader().id.pid).unwrap());
    }
    assert!(wait.check());
    (wait, member)
}

#[test]
fn scan_is_skipped_only_after_a_scan_has_seen_the_commands_exit() {
    let command = Group::start();
    let (mut wait, _member) = (Wait::start(&command), join(command.target()));
    drop(command);
    assert!(!wait.tree.can_skip_scan());
    wait.tree.scan();
    assert!(wait.tree.can_skip_scan());
}

#[test]
fn scan_is_not_skipped_for_a_process_that_reuses_the_pid_of_an_orphan() {
    let (mut wait, _member) = wait_with_last_member(false);
    assert!(wait.tree.can_skip_scan());
    wait.tree.found = wait.tree.found.iter().map(|&id| ProcessId { start: id.start - 1, ..id }).collect();
    assert!(!wait.tree.can_skip_scan());
}

#[test]
fn group_that_reuses_the_id_after_a_check_is_not_signalled_or_awaited() {
    for (was_zombie, has_leader) in [(false, true), (false, false), (true, true), (true, false)] {
        let (mut wait, member) = wait_with_last_member(was_zombie);
        drop(member);
        assert!(wait.check());
        let leader = Group::start();
        wait.tree.job.command = leader.target();
        // `signal_reaches` ends its process, so a second process keeps the unrelated group alive.
        let (mut unrelated, _survivor) = (join(leader.target()), join(leader.target()));
        let _leader = has_leader.then_some(leader);
        assert!(wait.check());
        assert!(!wait.signal_reaches(&mut unrelated), "zombie: {was_zombie}, leader: {has_leader}");
        make_zombie(wait.orphan);
        assert!(!wait.check(), "zombie: {was_zombie}, leader: {has_leader}");
    }
}

#[test]
fn group_that_reuses_the_id_between_checks_is_not_signalled_and_forces_a_scan() {
    let (mut wait, zombie) = wait_with_last_member(true);
    drop(zombie);
    let mut unrelated = Group::start();
    wait.tree.job.command = unrelated.target();
    assert!(!wait.tree.can_skip_scan());
    assert!(!wait.signal_reaches(&mut unrelated));
}

#[test]
fn process_that_joins_a_zombies_group_gets_the_signal() {
    let (mut wait, _zombie) = wait_with_last_member(true);
    let mut worker = join(wait.tree.job.command);
    assert!(wait.check());
    assert!(wait.signal_reaches(&mut worker));
}

/// After a request to stop, the rest of the job gets SIGTERM only once `may_be_handling` returns `false`. It
/// must therefore return `false` for a group that `signal_orphans` did not signal.
#[test]
fn worker_that_reuses_the_commands_group_id_does_not_delay_sigterm() {
    for (is_checked, has_leader) in [(false, true), (false, false), (true, true), (true, false)] {
        let (mut wait, member) = wait_with_last_member(false);
        assert!(wait.tree.may_be_handling(Signal::TERM));
        drop(member);
        if is_checked {
            assert!(wait.check());
        }
        let leader = Group::start();
        let mut worker = join(leader.target());
        wait.tree.job.command = leader.target();
        let _leader = has_leader.then_some(leader);
        wait.tree.members.insert(worker.leader().id);
        wait.tree.scan();
        assert_eq!(wait.tree.remaining(), Some(worker.target()));
        let is_awaited = wait.tree.may_be_handling(Signal::TERM);
        assert!(
            !is_awaited || wait.signal_reaches(&mut worker),
            "checked: {is_checked}, leader: {has_leader}"
        );
    }
}
