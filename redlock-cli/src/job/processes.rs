//! Provides low-level helpers for listing, adopting and reaping processes. Information about processes comes
//! from `/proc` on Linux. On other systems, or if `/proc` belongs to another PID namespace, the lookups find
//! no processes.

use std::{
    ffi::{CStr, OsStr},
    fs, io,
    os::unix::{ffi::OsStrExt as _, process::CommandExt as _},
    process::Command,
    sync::LazyLock,
    time::Duration,
};

use rustix::{
    process::{Pid, Signal, WaitId, WaitIdOptions, getpid, waitid},
    time::{ClockId, clock_gettime},
};

/// The process name of `redlock` and its subcommands, except for the watchdog.
pub(crate) const NAME: &CStr = c"redlock";

/// Returns a `Command` that runs the current executable, with `name` at the start of its command line. Where
/// `/proc/self/exe` exists, this works even if the file has been replaced or deleted since this process
/// started.
pub(crate) fn current_exe_command(name: &CStr) -> io::Result<Command> {
    const RUNNING: &str = "/proc/self/exe";
    if fs::symlink_metadata(RUNNING).is_ok() {
        let mut command = Command::new(RUNNING);
        command.arg0(OsStr::from_bytes(name.to_bytes()));
        return Ok(command);
    }
    std::env::current_exe().map(Command::new)
}

/// Makes this process a child subreaper on Linux, and does nothing elsewhere. Orphaned descendants then
/// become children of this process instead of init, so this process can find and reap them.
pub(crate) fn adopt_orphans() {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let _ = rustix::process::set_child_subreaper(Some(getpid()));
}

/// If this process already has children, waits until the clock tick in which they started has passed.
///
/// A shell can start such children before it executes `redlock`, as with the `tee` in `> >(tee log)`. They
/// must not count as part of the job. Only their earlier start time distinguishes them from the command's
/// orphans, and `/proc` reports that time in whole ticks.
pub(crate) async fn outlast_tick_of_children() {
    const TICK: Duration = Duration::from_millis(10);
    if has_children() {
        tokio::time::sleep(TICK).await;
    }
}

/// Returns whether this process has any child, without scanning `/proc`.
pub(crate) fn has_children() -> bool {
    // This call neither blocks nor reaps a child, and fails if there are no children.
    waitid(WaitId::All, WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT).is_ok()
}

/// Reaps all children that have exited, except for the processes in `waited_for`, whose exit status other
/// code needs.
pub(crate) fn reap_orphans(waited_for: &[Option<Pid>]) {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG;
    // Reading `/proc` is slow, so first check whether any child has exited at all.
    if matches!(waitid(WaitId::All, options | WaitIdOptions::NOWAIT), Ok(Some(_))) {
        let dead = children().into_iter().filter(|child| child.is_dead);
        let dead = dead.filter_map(|child| Pid::from_raw(child.id.pid));
        for pid in dead.filter(|pid| !waited_for.contains(&Some(*pid))) {
            let _ = waitid(WaitId::Pid(pid), options);
        }
    }
}

/// Reaps the exited children in a process group. The caller must already have waited for the group's leader,
/// because this function would discard the leader's exit status.
pub(crate) fn reap_group(group: Pid) {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG;
    while let Ok(Some(_)) = waitid(WaitId::Pgid(Some(group)), options) {}
}

/// Returns the children of this process, including any orphans that it has adopted.
pub(crate) fn children() -> Vec<Stat> {
    let own = getpid().as_raw_pid();
    listed_children(own).unwrap_or_else(|| all().filter(|stat| stat.parent == own).collect())
}

/// Returns the children of the process `pid` without reading any other process, or `None` if the kernel does
/// not list them.
fn listed_children(pid: i32) -> Option<Vec<Stat>> {
    let mut children = Vec::new();
    for thread in fs::read_dir(format!("/proc/{pid}/task")).ok()? {
        let list = read_proc(pid, &format!("task/{}/children", thread.ok()?.file_name().display()))?;
        children.extend(list.split_ascii_whitespace().filter_map(|child| stat(child.parse().ok()?)));
    }
    Some(children)
}

/// Returns all processes that are visible in `/proc`.
pub(crate) fn all() -> impl Iterator<Item = Stat> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| stat(entry.file_name().to_str()?.parse().ok()?))
}

/// Returns the status of a process, if it exists and `/proc` can be trusted.
pub(crate) fn stat(pid: i32) -> Option<Stat> {
    Stat::read(&read_proc(pid, "stat")?)
}

/// Returns a process's PID and its program's name, as in `4711 (rsync)`.
pub(crate) fn describe(pid: i32) -> String {
    let name = read_proc(pid, "comm").unwrap_or_default();
    format!("{pid} ({})", name.trim_end().escape_debug())
}

/// Returns whether a process was started with `word` in the space-separated environment variable `name`.
pub(crate) fn inherits(process: ProcessId, name: &str, word: &str) -> bool {
    let environment = read_proc(process.pid, "environ").unwrap_or_default();
    let mut values = environment.split('\0').filter_map(|entry| entry.strip_prefix(name)?.strip_prefix('='));
    values.any(|value| value.split(' ').any(|listed| listed == word))
}

fn read_proc(pid: i32, file: &str) -> Option<String> {
    // A `/proc` that was mounted in another PID namespace shows different processes under the same numbers.
    static IS_USABLE: LazyLock<bool> = LazyLock::new(|| {
        let own = getpid().as_raw_pid().to_string();
        cfg!(any(target_os = "linux", target_os = "android"))
            && fs::read_link("/proc/self").is_ok_and(|link| link.as_os_str() == own.as_str())
    });
    let content = IS_USABLE.then(|| fs::read(format!("/proc/{pid}/{file}")))?.ok()?;
    Some(String::from_utf8_lossy(&content).into_owned())
}

/// Returns the time on a monotonic clock that all processes share. On Linux, the clock keeps counting while
/// the machine is suspended.
pub(crate) fn now() -> Duration {
    let clock = cfg_select! {
        any(target_os = "linux", target_os = "android") => ClockId::Boottime,
        _ => ClockId::Monotonic,
    };
    clock_gettime(clock).try_into().unwrap_or_default()
}

/// Returns the bit that stands for a signal in the masks of `/proc`.
pub(crate) fn signal_bit(signal: Signal) -> u64 {
    1_u64.checked_shl(signal.as_raw().unsigned_abs().saturating_sub(1)).unwrap_or(0)
}

/// Identifies a process by its PID and its start time, so that a later process that reuses the PID is not
/// mistaken for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ProcessId {
    pub(crate) pid: i32,
    /// The start time of the process, in clock ticks since boot.
    pub(crate) start: u64,
}

/// The fields of `/proc/PID/stat` that are needed to track a job's processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stat {
    pub(crate) id: ProcessId,
    /// Whether the process has exited and is only waiting to be reaped.
    pub(crate) is_dead: bool,
    pub(crate) parent: i32,
    pub(crate) group: i32,
    pub(crate) session: i32,
    /// The mask of the signals that the process ignores.
    pub(crate) ignored: u64,
}

impl Stat {
    fn read(line: &str) -> Option<Self> {
        // The program's name, which is the second field, is in parentheses and may contain any character.
        let fields: Vec<_> = line.rsplit_once(')')?.1.split_ascii_whitespace().take(31).collect();
        // The fields are numbered as in proc_pid_stat(5).
        let field = |number: usize| fields.get(number - 3).copied();
        let group = field(5)?.parse().ok()?;
        // A process whose first thread has exited is shown as a zombie while its other threads still run.
        let is_zombie = matches!(field(3)?, "Z" | "X" | "x") && matches!(field(20)?, "0" | "1");
        Some(Self {
            id: ProcessId { pid: line.split_once(' ')?.0.parse().ok()?, start: field(22)?.parse().ok()? },
            // A process that exits while the kernel writes this line has the group -1, whatever its state.
            is_dead: is_zombie || group < 0,
            parent: field(4)?.parse().ok()?,
            group,
            session: field(6)?.parse().ok()?,
            ignored: field(33)?.parse().ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn zombie(threads: u32) -> Stat {
        let start = "17 (a) S 1 (b) Z 4 5 6 0 -1 4194560 86 0 0 0 0 0 0 0 20 0";
        Stat::read(&format!("{start} {threads} 0 5300 3137536 0 0 0 0 0 0 0 0 0 6 0")).unwrap()
    }

    #[test]
    fn proc_stat_parses_program_names_with_spaces_and_parentheses() {
        let id = ProcessId { pid: 17, start: 5300 };
        assert_eq!(zombie(1), Stat { id, is_dead: true, parent: 4, group: 5, session: 6, ignored: 6 });
        for line in ["", "17", "17 (a)", "17 (a) S", "17 (a) S 1", "17 (a) S x 2", "17 (a) S 1 2 3"] {
            assert_eq!(Stat::read(line), None, "{line}");
        }
    }

    #[test]
    fn process_that_exits_while_it_is_read_counts_as_dead() {
        let line = "17 (a) R 0 -1 -1 0 -1 4194560 86 0 0 0 0 0 0 0 20 0 0 0 5300 0 0 0 0 0 0 0 0 0 0 0 0";
        assert!(Stat::read(line).unwrap().is_dead);
    }

    #[test]
    fn zombie_process_with_running_threads_counts_as_alive() {
        assert!(!zombie(2).is_dead);
    }
}
