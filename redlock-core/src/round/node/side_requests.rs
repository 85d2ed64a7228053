//! Sends one node the requests that do not count as votes (watches, inspections, notes and hold-backs), and
//! catches the backend's panics.

use std::{panic::AssertUnwindSafe, time::Duration};

use futures_util::FutureExt as _;

use super::NodeEntry;
use crate::{
    backend::{
        Annotate, Answer, BackendError, HoldBack,
        inspect::{Inspect, KeyState},
        watch::Watch,
    },
    resources::Resources,
    round::{claim::Claim, resend::Resends},
    token::Token,
};

impl NodeEntry {
    /// Waits for a release notification from the node. Returns `false` if the watch fails or the backend
    /// panics.
    ///
    /// A watch that fails only after `MIN_IDLE_TIMEOUT` is restarted, because the server has probably just
    /// closed an idle connection.
    pub(crate) async fn watch(&self, request: Watch<'_>) -> bool {
        loop {
            let begun = self.settings.now();
            let watching = async { self.backend.watch(request).await };
            match AssertUnwindSafe(watching).catch_unwind().await {
                Ok(Err(_)) if self.settings.now() >= begun + MIN_IDLE_TIMEOUT => {}
                watched => return matches!(watched, Ok(Ok(()))),
            }
        }
    }

    /// Stores `note` next to the claim's keys, or removes the note if `note` is `None`. The caller must
    /// enforce the timeout.
    ///
    /// A failure is reported to the telemetry. It does not affect the node's health, because locks work
    /// without their notes.
    pub(crate) async fn annotate(&self, claim: &Claim, note: Option<&str>, timeout: Duration) {
        let request = Annotate::new(&claim.resources, &claim.token, note, timeout);
        let request = Annotate { caller_enforces_timeout: true, shared: claim.shared, ..request };
        let annotating = async { self.backend.annotate(request).await };
        let annotated = AssertUnwindSafe(annotating).catch_unwind().await;
        let annotated = annotated.unwrap_or_else(|panic| Err(BackendError::panicked(&*panic)));
        if let Err(error) = annotated {
            self.telemetry.note_not_stored(self.position, &claim.token, &error.redact(&claim.token));
        }
    }

    /// Makes the node refuse new readers for `ttl`, on behalf of the waiting writer whose lock token is
    /// `owner`. The caller must enforce the timeout. Errors and panics are ignored.
    pub(crate) async fn hold_back(
        &self,
        resources: &Resources,
        owner: &Token,
        ttl: Duration,
        timeout: Duration,
    ) {
        let request = HoldBack::new(resources, ttl, timeout);
        let request = HoldBack { owner: Some(owner), caller_enforces_timeout: true, ..request };
        let holding_back = async { self.backend.hold_back(request).await };
        let _ = AssertUnwindSafe(holding_back).catch_unwind().await;
    }

    /// Reads the state of the keys, including their notes if `notes` is set. A panic in the backend is
    /// returned as an error.
    pub(crate) async fn inspect(
        &self,
        resources: &Resources,
        notes: bool,
        timeout: Duration,
    ) -> Result<Answer<Vec<KeyState>>, BackendError> {
        let request = Inspect { notes, ..Inspect::new(resources, timeout) };
        let inspecting = async {
            let (mut resends, sent) = (Resends::default(), self.settings.now());
            loop {
                match self.backend.inspect(request).await {
                    Err(error) if resends.is_due_after(&error) => {}
                    inspected => return inspected.inspect(|answer| drop(self.identify(answer, sent))),
                }
            }
        };
        let inspected = AssertUnwindSafe(inspecting).catch_unwind().await;
        inspected.unwrap_or_else(|panic| Err(BackendError::panicked(&*panic)))
    }
}

/// How long a watch must have lasted for its failure to be blamed on an idle timeout. The value is longer
/// than connecting may take, and shorter than the idle timeout of most servers.
const MIN_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
