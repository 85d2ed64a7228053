//! Lets the conformance suite control the server behind the backend under test.
//!
//! Some checks need to pause, shut down or restart the server, or to count its commands. `LockBackend` has no
//! methods for that, so the user supplies them by implementing `NodeControl`. This module also implements the
//! trait for `MemoryBackend`.

use std::fmt;

use async_trait::async_trait;

use crate::memory::MemoryBackend;

/// Lets the conformance suite inject faults into the server behind a backend.
///
/// Implement this trait for the server that your test starts, and pass it to
/// [`Suite::node`](super::Suite::node). Every method is optional. The suite skips the checks that need a
/// method you have not implemented, and reports why.
///
/// A method must return only after the fault has taken effect. The method is allowed to block its thread
/// while it waits.
///
/// # Examples
///
/// This implementation pauses and resumes a server process with signals:
///
/// ```
/// use std::process::Command;
/// use redlock_core::{async_trait, conformance::{FaultOutcome, NodeControl}};
///
/// #[derive(Debug)]
/// struct ServerProcess {
///     pid: String,
/// }
///
/// #[async_trait]
/// impl NodeControl for ServerProcess {
///     async fn stop(&self) -> FaultOutcome {
///         Command::new("kill").arg("-STOP").arg(&self.pid).status().unwrap();
///         FaultOutcome::Done
///     }
///
///     async fn resume(&self) {
///         Command::new("kill").arg("-CONT").arg(&self.pid).status().unwrap();
///     }
/// }
/// ```
#[async_trait]
pub trait NodeControl: fmt::Debug + Send + Sync {
    /// Returns how many of the backend's requests the server has run so far, including requests that failed.
    ///
    /// The count may restart at zero after [`NodeControl::start`]. The default returns `None`, which means
    /// that the server cannot count requests.
    ///
    /// Do not use Redis's total command count, because it includes the commands that scripts run. If the
    /// backend sends each request as one `EVAL`, you can return the number of calls that `INFO commandstats`
    /// lists under `cmdstat_eval`. The suite tolerates an occasional further `EVAL`, with which a backend
    /// asks the server about its identity and settings.
    async fn commands(&self) -> Option<u64> {
        None
    }

    /// Pauses the server, as SIGSTOP does: connections remain open, but requests receive no reply.
    ///
    /// The default returns [`FaultOutcome::NotPossible`].
    async fn stop(&self) -> FaultOutcome {
        FaultOutcome::NotPossible
    }

    /// Resumes a paused server, which then runs the requests that arrived during the pause.
    async fn resume(&self) {}

    /// Shuts the server down, so that existing connections break and new connections are refused.
    ///
    /// After [`start`](Self::start), the backend must work again within [`RECOVERY`](super::RECOVERY). Do not
    /// implement this method if your backend is not meant to reconnect, for example because it wraps a single
    /// connection. The default returns [`FaultOutcome::NotPossible`].
    async fn shut_down(&self) -> FaultOutcome {
        FaultOutcome::NotPossible
    }

    /// Starts a server that was shut down, and returns once it accepts requests.
    ///
    /// The server may start with or without its previous keys.
    async fn start(&self) {}

    /// Restarts the server without its keys, and returns once it accepts requests.
    ///
    /// The backend must then work again within [`RECOVERY`](super::RECOVERY). The default returns
    /// [`FaultOutcome::NotPossible`].
    async fn restart_empty(&self) -> FaultOutcome {
        FaultOutcome::NotPossible
    }
}

/// Tells the suite whether a [`NodeControl`] method injected the requested fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultOutcome {
    /// The fault has taken effect.
    Done,
    /// The test cannot inject this fault, so the suite skips the checks that need it.
    NotPossible,
}

#[async_trait]
impl NodeControl for MemoryBackend {
    async fn commands(&self) -> Option<u64> {
        Some(self.requests())
    }

    async fn stop(&self) -> FaultOutcome {
        Self::stop(self);
        FaultOutcome::Done
    }

    async fn resume(&self) {
        Self::resume(self);
    }

    async fn shut_down(&self) -> FaultOutcome {
        Self::shut_down(self);
        FaultOutcome::Done
    }

    async fn start(&self) {
        Self::start(self);
    }

    async fn restart_empty(&self) -> FaultOutcome {
        Self::restart_empty(self);
        FaultOutcome::Done
    }
}
