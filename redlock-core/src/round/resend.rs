//! Decides whether to resend a failed request.
//!
//! A connection that was idle during a restart or a failover fails on its next request, although the servers
//! are healthy again. The request is therefore resent once after a broken connection, and once after an error
//! that shows that the server did not execute it, such as `MOVED`. A Cluster client can need both, because it
//! may learn of a crashed primary from the broken connection, and of the new primary only from a redirection.
//!
//! A duplicate is harmless, because it carries the same lock token. An acquire request is not resent if the
//! attempt's release has already been sent to that server, because resending would recreate the key.
//!
//! A resent release can find that its first copy has removed the keys. Missing keys therefore prove a loss
//! only if that copy was never sent, or the server has restarted or failed over since it last granted or
//! extended the lock. In the second case, the `Lost` can be false. `unlock` can also return `Lost` if the
//! request that shortens the keys runs twice just before a `min_hold` ends.

use crate::backend::BackendError;

/// The resends that one request to one node has used up. This type does not know whether the request is still
/// safe to send.
#[derive(Default)]
pub(super) struct Resends {
    /// The error of an earlier try that the server may have executed.
    unanswered: Option<BackendError>,
    /// Whether an earlier try failed without being executed.
    was_turned_away: bool,
}

impl Resends {
    /// Records a failed try, and returns whether another try is due.
    pub(super) fn is_due_after(&mut self, error: &BackendError) -> bool {
        if !error.is_worth_resending() {
            false
        } else if error.is_unsent() {
            !std::mem::replace(&mut self.was_turned_away, true)
        } else {
            self.unanswered.replace(error.clone()).is_none()
        }
    }

    /// Returns the error of an earlier try that the server may have executed.
    pub(super) fn unanswered(&self) -> Option<&BackendError> {
        self.unanswered.as_ref()
    }
}
