//! Adds the requests and assertions for notes to the conformance suite's test client.
//!
//! A note is a short text that a holder stores next to its key to describe itself. The client writes notes
//! with `annotate`, and reads them back with `inspect`.

use futures_util::TryFutureExt as _;

use super::{Exchange, Holder};
use crate::{
    backend::{
        Annotate,
        inspect::{Inspect, KeyState},
    },
    conformance::verdict::Violation,
    resources::Resources,
};

impl<'k> Holder<'k> {
    /// Sends an `annotate` request, which stores `note`, or removes this client's note if `note` is `None`.
    pub(in super::super) async fn annotate(
        &self,
        names: impl Into<Resources> + Send,
        note: Option<&str>,
    ) -> Exchange<'k, ()> {
        let resources = names.into();
        if note.is_some() {
            self.case.log().notes_to_remove.push((resources.clone(), self.token.clone(), self.is_reader()));
        }
        let request = Annotate {
            caller_enforces_timeout: true,
            shared: self.is_reader(),
            ..Annotate::new(&resources, &self.token, note, self.timeout)
        };
        let verb = note.map_or_else(
            || "sends annotate (remove the note) for".to_owned(),
            |note| format!("sends annotate (note {note:?}) for"),
        );
        self.send(&verb, &resources, self.backend.annotate(request).ok_into()).await
    }

    /// Sends an `inspect` request that also returns the keys' notes.
    pub(in super::super) async fn inspect_notes(
        &self,
        names: impl Into<Resources> + Send,
    ) -> Exchange<'k, Vec<KeyState>> {
        let resources = names.into();
        let request = Inspect::new(&resources, self.timeout).with_notes();
        self.send("sends inspect (with notes) for", &resources, self.backend.inspect(request)).await
    }

    /// Checks that `inspect` returns the `expected` note for each key. `None` means that the key has no note.
    pub(in super::super) async fn must_have_notes(
        &self,
        names: impl Into<Resources> + Send,
        expected: &[Option<&str>],
    ) -> Result<(), Violation> {
        let exchange = self.inspect_notes(names).await;
        let notes = |states: &Vec<KeyState>| states.iter().map(note_of).eq(expected.iter().copied());
        if exchange.ended_in_time()?.is_ok_and(notes) {
            Ok(())
        } else {
            Err(self.case.violation(format!("the notes {expected:?}"), exchange.describe()))
        }
    }
}

fn note_of(state: &KeyState) -> Option<&str> {
    match state {
        KeyState::Held { note, .. } => note.as_deref(),
        KeyState::Free => None,
    }
}
