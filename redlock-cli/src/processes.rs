//! Processes, as the system sees them: which are alive, and which this process has to reap.

use std::{fs, io, process::Command, sync::LazyLock, time::Duration};

use rustix::{
    process::{Pid, Signal, WaitId, WaitIdOptions, getpid, waitid},
    time::{ClockId, clock_gettime},
};

/// The program that is running, even if its file was replaced or removed: `/proc` leads to the original.
pub(crate) fn own_program() -> io::Result<Command> {
    const RUNNING: &str = "/proc/self/exe";
    if fs::symlink_metadata(RUNNING).is_ok() {
        let mut command = Command::new(RUNNING);
        std::os::unix::process::CommandExt::arg0(&mut command, "redlock");
        return Ok(command);
    }
    std::env::current_exe().map(Command::new)
}

/// Makes this process the parent of the processes that its children leave behind, where the system can
/// (Linux): as long as it runs, no other process has to reap them.
pub(crate) fn adopt_orphans() {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let _ = rustix::process::set_child_subreaper(Some(getpid()));
}

/// Reaps the children that have died, except for those that other code waits for.
pub(crate) fn reap_orphans(waited_for: &[Option<Pid>]) {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG;
    // The list of all processes is long, and is read only when a child has died.
    if matches!(waitid(WaitId::All, options | WaitIdOptions::NOWAIT), Ok(Some(_))) {
        let dead = children().filter(|child| child.is_dead).filter_map(|child| Pid::from_raw(child.id.pid));
        for pid in dead.filter(|pid| !waited_for.contains(&Some(*pid))) {
            let _ = waitid(WaitId::Pid(pid), options);
        }
    }
}

/// Reaps the dead children of a group. Its leader must have been waited for.
pub(crate) fn reap_group(group: Pid) {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG;
    while let Ok(Some(_)) = waitid(WaitId::Pgid(Some(group)), options) {}
}

/// The children of this process. Orphans are among them where the system lets it adopt them.
pub(crate) fn children() -> impl Iterator<Item = Stat> {
    let own = getpid().as_raw_pid();
    all().filter(move |stat| stat.parent == own)
}

/// All processes, if the system shows them.
pub(crate) fn all() -> impl Iterator<Item = Stat> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| stat(entry.file_name().to_str()?.parse().ok()?))
}

/// Returns the status of a process, if it exists and `/proc` can be trusted.
pub(crate) fn stat(pid: i32) -> Option<Stat> {
    Stat::read(&read_proc(pid, "stat")?)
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

/// Reads a clock that all processes share. On Linux, it keeps counting while the machine is suspended.
pub(crate) fn now() -> Duration {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let clock = ClockId::Boottime;
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    let clock = ClockId::Monotonic;
    clock_gettime(clock).try_into().unwrap_or_default()
}

/// Returns the bit that stands for a signal in the masks of `/proc`.
pub(crate) fn bit(signal: Signal) -> u64 {
    1_u64.checked_shl(signal.as_raw().unsigned_abs().saturating_sub(1)).unwrap_or(0)
}

/// A process, whoever gets its number later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ProcessId {
    pub(crate) pid: i32,
    /// When it started, in ticks since the system did.
    pub(crate) start: u64,
}

/// Some fields of `/proc/PID/stat`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stat {
    pub(crate) id: ProcessId,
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
        Some(Self {
            id: ProcessId { pid: line.split_once(' ')?.0.parse().ok()?, start: field(22)?.parse().ok()? },
            // A process whose first thread has exited is shown as a zombie while its other threads still run.
            is_dead: matches!(field(3)?, "Z" | "X" | "x") && matches!(field(20)?, "0" | "1"),
            parent: field(4)?.parse().ok()?,
            group: field(5)?.parse().ok()?,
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
    fn a_process_is_parsed_whatever_the_name_of_its_program() {
        let id = ProcessId { pid: 17, start: 5300 };
        assert_eq!(zombie(1), Stat { id, is_dead: true, parent: 4, group: 5, session: 6, ignored: 6 });
        for line in ["", "17", "17 (a)", "17 (a) S", "17 (a) S 1", "17 (a) S x 2", "17 (a) S 1 2 3"] {
            assert_eq!(Stat::read(line), None, "{line}");
        }
    }

    #[test]
    fn zombie_with_other_threads_is_alive() {
        assert!(!zombie(2).is_dead);
    }
}
