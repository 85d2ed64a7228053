//! A backend that uses a directory as its server. Each directory should be on a separate disk, or on a mount
//! from a separate machine. The backend keeps all keys in one JSON file, which each request reads and
//! rewrites under an exclusive file lock. You can copy this module as a starting point for your own backend.
//! The clause numbers in the comments refer to the contract in the documentation of `LockBackend`.
//!
//! This backend has two limitations:
//!
//! * Keys expire by the wall clock. If several machines share the directories, their clocks must not jump,
//!   and the clock skew must be much smaller than the shortest TTL.
//!
//! * File locks and atomic renames must work across those machines. Local file systems and NFS 4 provide
//!   both.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, ErrorKind, Write},
    path::{Path, PathBuf},
    sync::mpsc,
    thread,
    time::{SystemTime, UNIX_EPOCH},
};

use redlock_core::{
    Resources, Token, async_trait,
    node::{
        Acquire, AcquireReply, Answer, BackendError, BackendErrorKind, Extend, HolderPrefix, LockBackend,
        Release, ReleaseReply,
    },
};
use tokio::sync::oneshot;

/// Maps each locked resource to its lock token and its expiry time, in milliseconds since the Unix epoch.
type Keys = BTreeMap<String, (String, u64)>;

/// A node that stores its locks in one directory.
#[derive(Debug)]
pub(crate) struct LockDirectory {
    name: String,
    /// Sends requests to the thread that does this node's file I/O.
    queue: mpsc::Sender<Request>,
}

/// A queued request, which the node's thread calls with the path of the directory.
type Request = Box<dyn FnOnce(&Path) + Send>;

impl LockDirectory {
    /// Creates a node for `directory`. This function accesses no files, so it succeeds even if the directory
    /// does not exist.
    pub(crate) fn open(directory: impl Into<PathBuf>) -> Self {
        let directory = directory.into();
        let name = directory.display().to_string();
        let (queue, requests) = mpsc::channel::<Request>();
        // A single thread runs all of the node's requests, so they take effect in order (clause 5). The
        // thread exits when the backend is dropped.
        thread::spawn(move || requests.iter().for_each(|request| request(&directory)));
        Self { name, queue }
    }

    /// Applies `change` to the keys on the node's thread, and waits for the result. `change` receives the
    /// keys, the resource names, the lock token and the current time.
    ///
    /// The request is queued before the first `await`, so requests run in the order in which they were first
    /// polled (clause 5).
    async fn submit<T: Send + 'static>(
        &self,
        names: &Resources,
        token: &Token,
        change: impl FnOnce(&mut Keys, &[String], &str, u64) -> T + Send + 'static,
    ) -> Result<Answer<T>, BackendError> {
        let (names, token) = (names.clone(), token.clone());
        let (sender, answer) = oneshot::channel();
        let request = move |directory: &Path| {
            let change = |keys: &mut Keys, now| change(keys, names.as_slice(), token.as_str(), now);
            // The lock manager drops a request at its timeout, and a dropped request must not run (clause 7).
            let result = update_keys(directory, || sender.is_closed(), change);
            let _ = sender.send(result);
        };
        let _ = self.queue.send(Box::new(request));
        match answer.await {
            // A directory has no server about which the answer could report facts.
            Ok(Ok(Some(reply))) => Ok(reply.into()),
            Ok(Err(error)) => {
                Err(BackendError::new(classify(&error), "cannot use the directory").with_source(error))
            }
            _ => {
                Err(BackendError::new(BackendErrorKind::Indeterminate, "the directory's thread has stopped"))
            }
        }
    }
}

#[async_trait]
impl LockBackend for LockDirectory {
    async fn acquire(&self, request: Acquire<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        let (ttl, names_holder) = (request.ttl.as_millis() as u64, request.names_holder);
        let change = move |keys: &mut Keys, names: &[String], token: &str, now: u64| {
            let mut holders = names.iter().filter_map(|name| keys.get(name));
            if let Some((holder, _)) = holders.find(|(holder, _)| holder != token) {
                // Naming the holder lets the lock manager tell a held lock from a split vote.
                let held_by = AcquireReply::HeldBy(HolderPrefix::of(holder.as_bytes()));
                return if names_holder { held_by } else { AcquireReply::Refused };
            }
            for name in names {
                // If the key already holds this token, the request is a repeat and must not change the key's
                // expiry time (clause 3).
                keys.entry(name.clone()).or_insert_with(|| (token.to_owned(), now + ttl));
            }
            AcquireReply::Granted
        };
        self.submit(request.resources, request.token, change).await
    }

    async fn extend(&self, request: Extend<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        let ttl = request.ttl.as_millis() as u64;
        let change = move |keys: &mut Keys, names: &[String], token: &str, now: u64| {
            if names.iter().any(|name| keys.get(name).is_none_or(|(holder, _)| holder != token)) {
                return AcquireReply::Refused;
            }
            for name in names {
                // An extension must never make a key expire sooner (clause 4).
                keys.entry(name.clone())
                    .and_modify(|(_, expires_at)| *expires_at = (now + ttl).max(*expires_at));
            }
            AcquireReply::Granted
        };
        self.submit(request.resources, request.token, change).await
    }

    async fn release(&self, request: Release<'_>) -> Result<Answer<ReleaseReply>, BackendError> {
        let change = |keys: &mut Keys, names: &[String], token: &str, _| {
            let before = keys.len();
            keys.retain(|name, (holder, _)| holder != token || !names.contains(name));
            if before - keys.len() == names.len() { ReleaseReply::Removed } else { ReleaseReply::NotHeld }
        };
        self.submit(request.resources, request.token, change).await
    }

    fn name(&self) -> Option<&str> {
        Some(&self.name)
    }
}

/// Reads the directory's keys, applies `change`, and writes the keys back. A file lock excludes all other
/// processes meanwhile, which makes the change atomic (clause 2). Returns `None` without changing anything if
/// the request has been abandoned by the time the file lock is acquired.
fn update_keys<T>(
    directory: &Path,
    is_abandoned: impl FnOnce() -> bool,
    change: impl FnOnce(&mut Keys, u64) -> T,
) -> io::Result<Option<T>> {
    let (file, new_file) = (directory.join("keys"), directory.join("keys.new"));
    // Closing the file releases the file lock. Windows cannot lock a file that is open only for appending.
    let lock = File::options().create(true).read(true).append(true).open(directory.join("lock"))?;
    lock.lock()?;
    if is_abandoned() {
        return Ok(None);
    }
    let mut keys: Keys = match fs::read(&file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Keys::new(),
        text => serde_json::from_slice(&text?)?,
    };
    let before = keys.clone();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_err(io::Error::other)?.as_millis() as u64;
    keys.retain(|_, (_, expires_at)| *expires_at > now);
    let reply = change(&mut keys, now);
    if keys != before {
        // Write a new file, flush it to disk, and only then rename it over the old file. After a crash, the
        // directory therefore contains either the old keys or the new keys, never a partial file.
        let mut writer = File::create(&new_file)?;
        writer.write_all(&serde_json::to_vec(&keys)?)?;
        writer.sync_all()?;
        drop(writer);
        fs::rename(&new_file, &file)?;
        #[cfg(unix)]
        File::open(directory)?.sync_all()?;
    }
    Ok(Some(reply))
}

/// Classifies an I/O error for the lock manager (clause 8). `Rejected` means that an operator has to fix the
/// problem, and `Indeterminate` means that the request may or may not have taken effect.
fn classify(error: &io::Error) -> BackendErrorKind {
    match error.kind() {
        ErrorKind::PermissionDenied | ErrorKind::InvalidData => BackendErrorKind::Rejected,
        _ => BackendErrorKind::Indeterminate,
    }
}
