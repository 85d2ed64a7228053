//! Tests how a scan handles a reused process group ID. Choosing a PID needs privileges, so the tests start
//! a real process, and then give the job that process's ID.

use std::{
    os::unix::process::CommandExt,
    process::{Child, Command},
};

use super::*;

/// A process that leads its own group, and is killed and reaped on drop.
pub(super) struct Group(pub(super) Child);

impl Group {
    pub(super) fn start() -> Self {
        Self(Command::new("sleep").arg("100").process_group(0).spawn().unwrap())
    }

    pub(super) fn leader(&self) -> Stat {
        processes::stat(Pid::from_child(&self.0).as_raw_pid()).unwrap()
    }

    pub(super) fn target(&self) -> Target {
        Target::group(self.leader().group).unwrap()
    }

    /// Returns the tree for a command that has this group's ID, but the start time 0. The tree's supervisor
    /// is in `session`, and has no children.
    fn tree(&self, session: i32) -> ProcessTree {
        let job = Job { command: self.target(), start: 0, holder: String::new(), kill_mode: KillMode::Group };
        let supervisor = Stat { id: ProcessId { pid: 0, start: 0 }, group: 0, session, ..self.leader() };
        ProcessTree::new(job, Some(supervisor), Output::new(false))
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn scan(tree: &mut ProcessTree) -> Option<Target> {
    tree.scan();
    tree.remaining()
}

#[test]
fn group_that_reuses_the_id_of_an_ended_group_is_signalled_only_if_it_belongs_to_the_job() {
    let (command, successor) = (Group::start(), Group::start());
    let mut tree = command.tree(command.leader().session);
    drop(command);
    assert_eq!(scan(&mut tree), None);
    tree.job.command = successor.target();
    assert_eq!(scan(&mut tree), None);
    tree.members.insert(successor.leader().id);
    assert_eq!(scan(&mut tree), Some(successor.target()));
}

/// The watchdog scans only when it has to act, so the ID may be reused before its first scan.
#[test]
fn first_scan_recognizes_a_reused_id_in_another_session() {
    let unrelated = Group::start();
    assert_eq!(scan(&mut unrelated.tree(unrelated.leader().session + 1)), None);
}

/// The start time is unknown if `hidepid` hid the command at first, as it does for an execute-only binary.
#[test]
fn command_with_an_unknown_start_time_is_still_signalled() {
    let command = Group::start();
    assert_eq!(scan(&mut command.tree(command.leader().session)), Some(command.target()));
}
