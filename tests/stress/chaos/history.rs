//! Reads and writes histories, the logs from which the checker reconstructs a chaos run. Each worker appends
//! one line of JSON to its own file for every action. The timestamps come from a clock that all processes
//! share, so the files can be merged into one timeline.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    num::NonZeroU64,
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// One line of a worker's history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// When the event happened, on the clock that all processes of the machine share.
    pub at: Duration,
    /// The ID of the hold that the event belongs to. A hold is one call to acquire a lock and everything that
    /// the worker then does under that lock. IDs are unique within a run.
    pub hold: u64,
    /// What the worker did.
    pub event: Event,
}

/// An action of a worker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub enum Event {
    /// A request that started at `since` has finished. `failed` lists the nodes that returned an error or
    /// replied too late.
    Asked { what: Verb, since: Duration, outcome: Outcome, failed: Vec<usize> },
    /// The worker acquired a lock that it requested at `since`. The lock is valid at least until `until`.
    Won { resource: usize, since: Duration, until: Duration, fence: Option<NonZeroU64> },
    /// The worker checked its lease again, and the lock is now valid at least until `until`.
    Until { until: Duration },
    /// The worker is about to write `read + 1` to the record, from which it read `read` earlier.
    Writing { read: u64 },
    /// The worker wrote the record. `was_valid` says whether the lock was still valid after the write.
    Wrote { was_valid: bool },
    /// The worker left the record unchanged, because the lock was about to expire.
    Kept,
    /// The worker no longer relies on the lock.
    Over,
}

/// The kind of request that a worker made to the lock manager.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub enum Verb {
    Lock,
    Extend,
    Unlock,
}

/// The outcome of a request. `Done` means success, and the other variants stand for errors of the lock
/// manager.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[allow(missing_docs)]
pub enum Outcome {
    Done,
    Contended,
    NoQuorum,
    Rejected,
    Lost,
}

/// The history file of a worker.
#[derive(Debug)]
pub(super) struct History(File);

impl History {
    /// Opens a worker's history for appending, so that a restarted worker continues the same file.
    pub(super) fn open(folder: &Path, worker: usize) -> io::Result<Self> {
        let file = OpenOptions::new().create(true).append(true).open(path(folder, worker))?;
        Ok(Self(file))
    }

    /// Logs `event` with the current time. The write is unbuffered, so the entry survives even if the process
    /// is killed immediately afterwards.
    pub(super) fn log(&mut self, hold: u64, event: Event) -> io::Result<()> {
        self.log_at(now(), hold, event)
    }

    /// Logs `event` with the timestamp `at`.
    pub(super) fn log_at(&mut self, at: Duration, hold: u64, event: Event) -> io::Result<()> {
        let mut line = serde_json::to_vec(&Entry { at, hold, event })?;
        line.push(b'\n');
        self.0.write_all(&line)
    }
}

/// Reads a worker's history. Ignores an incomplete last line, which a killed worker may leave behind.
pub(crate) fn read(folder: &Path, worker: usize) -> io::Result<Vec<Entry>> {
    let text = fs::read_to_string(path(folder, worker))?;
    let whole = text.rfind('\n').map_or("", |end| &text[..end]);
    whole.lines().map(|line| serde_json::from_str(line).map_err(io::Error::from)).collect()
}

fn path(folder: &Path, worker: usize) -> PathBuf {
    folder.join(format!("worker-{worker}.jsonl"))
}

/// Returns the time since boot, including any time that the machine was suspended. Unlike an `Instant`, this
/// value can be compared between processes.
pub(crate) fn now() -> Duration {
    let now = clock_gettime(cfg_select! {
        target_os = "linux" => ClockId::Boottime,
        // The chaos test runs only on Linux, but this crate must also compile for the portable tests.
        _ => ClockId::Monotonic,
    });
    Duration::new(now.tv_sec.unsigned_abs(), u32::try_from(now.tv_nsec).unwrap_or(0))
}
