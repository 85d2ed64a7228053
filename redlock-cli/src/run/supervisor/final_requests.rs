//! Sends the requests that end a run: the release, and the note that records the job's exit.

use std::time::Duration;

use futures_util::future::join_all;
use redlock_redis_rs::{
    Error, KeepAlive, LockBackend, Note, Resources, Token, UnlockOutcome,
    admission::quorum,
    node::{Annotate, Release},
};

use super::Supervisor;
use crate::output::{readable, utc_timestamp};

impl Supervisor<'_> {
    /// Adds the job's exit code and end time to the note. With `--at-least`, the lock outlives the job, and
    /// the note lets `redlock status` show that the job has finished.
    pub(super) async fn record_exit_in_note(&self, resources: &Resources, token: &Token, code: u8) {
        let Some(note) = &self.note else { return };
        let note = Note::of_process(format!("{note}, ended with {code} at {}", utc_timestamp()));
        let request = Annotate::new(resources, token, Some(note.as_str()), FINAL_REQUEST_TIMEOUT);
        join_all(self.nodes.iter().map(|node| node.annotate(request))).await;
    }

    /// Releases the lock at once, ignoring `--at-least`. A normal unlock would respect the minimum hold time,
    /// so this method rebuilds the lock from its parts without that minimum.
    pub(super) async fn release_ignoring_min_hold(&self, keep_alive: KeepAlive) {
        let lock = keep_alive.stop();
        let (resources, token) = (lock.resources().clone(), lock.token().clone());
        let mut parts = lock.into_parts();
        parts.min_hold = None;
        if let Ok(lock) = self.redlock.from_parts(&parts).await {
            self.release(lock.keep_alive()).await;
        } else {
            // Rebuilding fails if the Redis user is not allowed to extend locks. Such a user may still be
            // allowed to delete the keys, so send the release to each node directly.
            let mut request = Release::new(&resources, &token, FINAL_REQUEST_TIMEOUT);
            request.shared = self.arguments.shared;
            join_all(self.nodes.iter().map(|node| node.release(request))).await;
        }
    }

    /// Releases the lock. Returns `false` only if the nodes report that the lock was no longer held.
    pub(super) async fn release(&self, keep_alive: KeepAlive) -> bool {
        let (valid, removals) = (keep_alive.is_valid(), self.monitor.removals());
        match keep_alive.unlock().await {
            // If a quorum removed the keys anyway, the validity ran out only after the job had ended.
            Err(Error::Lost(_)) if self.monitor.removals() - removals < quorum(self.nodes.len()) => false,
            Ok(UnlockOutcome::Kept { remaining, .. }) => {
                self.output.verbose(|| format!("the lock remains held for another {}", readable(remaining)));
                true
            }
            Ok(UnlockOutcome::Unconfirmed { reason, .. }) => {
                if valid {
                    self.output.print(format!(
                        "cannot confirm the release, so the lock may have been lost, or may remain until it \
                         expires: {reason}"
                    ));
                }
                true
            }
            _ => {
                self.output.verbose(|| "released the lock".to_owned());
                true
            }
        }
    }
}

/// The timeout for the requests that are sent directly to the nodes at the end of a run, to update the note
/// or to remove the keys.
const FINAL_REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
