//! Defines the recipient of a signal. Its ID is always greater than 1, because kill(2) gives the numbers 1, 0
//! and -1 a dangerous meaning: the init process, the caller's own group, and every process.

use std::fmt;

use rustix::{
    io::Errno,
    process::{Pid, Signal, kill_process, kill_process_group, test_kill_process, test_kill_process_group},
};

/// A process or a process group that may be signalled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    is_group: bool,
    id: Pid,
}

impl Target {
    /// Returns the process with this ID, or `None` unless the ID is greater than 1.
    pub(crate) fn process(id: i32) -> Option<Self> {
        let id = if id > 1 { Pid::from_raw(id)? } else { return None };
        Some(Self { is_group: false, id })
    }

    /// Returns the process group with this ID, or `None` unless the ID is greater than 1.
    pub(crate) fn group(id: i32) -> Option<Self> {
        Some(Self { is_group: true, ..Self::process(id)? })
    }

    /// Converts from the notation of kill(2), in which a negative number is a process group.
    pub(crate) fn from_raw(id: i32) -> Option<Self> {
        if id < 0 { Self::group(id.checked_neg()?) } else { Self::process(id) }
    }

    pub(crate) fn as_raw(self) -> i32 {
        if self.is_group { -self.id.as_raw_pid() } else { self.id.as_raw_pid() }
    }

    pub(crate) fn pid(self) -> Pid {
        self.id
    }

    pub(crate) fn is_group(self) -> bool {
        self.is_group
    }

    /// Returns only the process that leads this group. A single process is its own leader.
    pub(crate) fn leader(self) -> Self {
        Self { is_group: false, ..self }
    }

    pub(crate) fn signal(self, signal: Signal) -> Result<(), Errno> {
        if self.is_group { kill_process_group(self.id, signal) } else { kill_process(self.id, signal) }
    }

    pub(crate) fn exists(self) -> bool {
        let tested =
            if self.is_group { test_kill_process_group(self.id) } else { test_kill_process(self.id) };
        tested != Err(Errno::SRCH)
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", if self.is_group { "process group" } else { "process" }, self.id.as_raw_pid())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn special_ids_of_kill_are_not_targets() {
        for id in [1, 0, -1, i32::MIN] {
            assert_eq!([Target::process(id), Target::group(id), Target::from_raw(id)], [None; 3], "{id}");
        }
        assert_eq!([Target::process(-2), Target::group(-2)], [None; 2]);
        assert_eq!([Target::process(2), Target::group(2)].map(|target| target.unwrap().as_raw()), [2, -2]);
    }
}
