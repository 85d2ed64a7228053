//! Removes the keys of an attempt whose caller has stopped polling it without dropping it.
//!
//! This happens, for example, in a `select!` while another branch runs for a long time. The attempt's keys
//! would then block all other clients until their TTL expires. To detect such an attempt, the round's timer
//! does not wake the caller directly. It wakes [`Shared`], which wakes the caller and checks shortly
//! afterwards whether the caller has polled. If the caller has not, the attempt is abandoned and its keys are
//! released.

use std::{
    mem,
    sync::Arc,
    task::{Context, Wake, Waker},
};

use super::{FanOut, Shared};
use crate::{
    round::request::{Action, Request},
    settings::MIN_TIMEOUT,
};

/// The task that awaits the round.
#[derive(Default)]
pub(super) struct Caller {
    waker: Option<Waker>,
    /// Whether the task was woken at the timeout and has not polled the round since.
    is_overdue: bool,
}

impl Caller {
    /// Records that the task has polled the round, so that the round is not abandoned.
    pub(super) fn mark_polled(&mut self) {
        self.is_overdue = false;
    }
}

impl Shared {
    /// Records that the round is being polled, and returns the waker to register with its timer.
    ///
    /// Only an attempt to acquire or take over a lock can be abandoned, and only while it has a caller. For
    /// all other rounds, the timer wakes the polling task directly.
    pub(super) fn timeout_waker(self: &Arc<Self>, cx: &Context<'_>) -> Waker {
        let mut state = self.state();
        state.caller.mark_polled();
        let is_attempt =
            matches!(self.request.action, Action::Acquire(..) | Action::Raise(_) | Action::Replace(..));
        if !is_attempt || state.background.is_some() {
            return cx.waker().clone();
        }
        match &mut state.caller.waker {
            Some(waker) => waker.clone_from(cx.waker()),
            None => state.caller.waker = Some(cx.waker().clone()),
        }
        Waker::from(self.clone())
    }

    /// Stops watching the caller when the round moves to the background. Keeping the caller's waker would
    /// keep the memory of its task alive.
    pub(super) fn forget_caller(&self) {
        let caller = mem::take(&mut self.state().caller);
        // Dropping a waker runs code outside this library, so it happens after the mutex has been released.
        drop(caller);
    }

    /// Gives the woken caller time to poll, and releases the attempt's keys if it does not.
    async fn abandon_unless_polled(self: Arc<Self>) {
        self.settings.runtime.sleep(MIN_TIMEOUT).await;
        if self.state().caller.is_overdue && self.request.claim.ledger.abandon() {
            let request = Request { action: Action::Release, ..self.request.clone() };
            drop(FanOut::new(self.settings.clone(), self.nodes.clone(), None, request).run_on_drop());
        }
    }
}

/// Runs when the round's timeout expires.
impl Wake for Shared {
    fn wake(self: Arc<Self>) {
        let waker = {
            let caller = &mut self.state().caller;
            caller.is_overdue = caller.waker.is_some();
            caller.waker.clone()
        };
        // Without a caller, the round has moved to a background task, which registers its own waker.
        let Some(waker) = waker else { return };
        waker.wake();
        self.settings.runtime.clone().spawn(Box::pin(self.abandon_unless_polled()));
    }
}
