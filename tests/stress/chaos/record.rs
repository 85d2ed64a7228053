//! Stores the records, the shared data that the locks protect in a chaos run. Each resource has one record, a
//! file that contains a counter. Any process can overwrite the file at any time, so increments are lost if
//! the lock fails to provide mutual exclusion.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// Creates the record of `resource` with its counter at 0.
pub(crate) fn create(folder: &Path, resource: usize) -> io::Result<()> {
    fs::write(path(folder, resource), "0")
}

pub(crate) fn read(folder: &Path, resource: usize) -> io::Result<u64> {
    fs::read_to_string(path(folder, resource))?.parse().map_err(io::Error::other)
}

/// Sets the record of `resource` to `number`. The new value is written to a temporary file and renamed into
/// place, so that readers never see a partial write.
pub(super) fn write(folder: &Path, resource: usize, worker: usize, number: u64) -> io::Result<()> {
    let temporary = folder.join(format!("draft-{worker}"));
    fs::write(&temporary, number.to_string())?;
    fs::rename(temporary, path(folder, resource))
}

fn path(folder: &Path, resource: usize) -> PathBuf {
    folder.join(format!("record-{resource}"))
}
