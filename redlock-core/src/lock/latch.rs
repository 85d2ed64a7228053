//! Provides a one-time signal that any number of tasks can wait for.
//!
//! A lock uses the signal to wake the tasks that wait in `Lease::lost` when the lock is released or lost. The
//! signal is a shared oneshot channel, which is only allocated when the first task starts to wait.

use std::{
    mem,
    sync::{Mutex, MutexGuard, PoisonError},
};

use futures_channel::oneshot::{self, Receiver, Sender};
use futures_util::{
    FutureExt as _,
    future::{OptionFuture, Shared},
};

/// A flag that tasks can wait for and that is never cleared. Dropping the latch also wakes the waiting tasks.
#[derive(Debug, Default)]
pub(crate) struct Latch(Mutex<State>);

#[derive(Debug, Default)]
enum State {
    /// The flag is not set, and no task has waited for it yet. Most latches are set while in this state, and
    /// so never allocate a channel.
    #[default]
    Unwatched,
    /// The flag is not set, and at least one task has waited for it. Dropping the sender wakes all waiting
    /// tasks.
    Watched {
        _sender: Sender<()>,
        signal: Shared<Receiver<()>>,
    },
    Set,
}

impl Latch {
    /// Sets the flag, and wakes all tasks that are waiting for it.
    pub(crate) fn set(&self) {
        // Dropping the old state calls the wakers, which can run arbitrary code. The mutex must be unlocked
        // by then.
        let before = mem::replace(&mut *self.state(), State::Set);
        drop(before);
    }

    /// Returns a future that completes when the flag is set, or immediately if the flag is already set.
    pub(crate) fn wait(&self) -> impl Future<Output = ()> + Send + Unpin + use<> {
        let mut state = self.state();
        if let State::Unwatched = *state {
            let (sender, signal) = oneshot::channel();
            *state = State::Watched { _sender: sender, signal: signal.shared() };
        }
        let signal = match &*state {
            State::Watched { signal, .. } => Some(signal.clone()),
            State::Unwatched | State::Set => None,
        };
        OptionFuture::from(signal).map(|_| ())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use super::*;

    #[test]
    fn waiting_completes_whether_it_starts_before_or_after_the_latch_is_set() {
        let mut cx = Context::from_waker(Waker::noop());
        let latch = Latch::default();
        let mut early = [latch.wait(), latch.wait()];
        for wait in &mut early {
            assert!(wait.poll_unpin(&mut cx).is_pending());
        }
        latch.set();
        for wait in &mut early {
            assert!(wait.poll_unpin(&mut cx).is_ready());
        }
        assert!(latch.wait().poll_unpin(&mut cx).is_ready());
    }

    #[test]
    fn dropping_the_latch_completes_pending_waits() {
        let mut cx = Context::from_waker(Waker::noop());
        let latch = Latch::default();
        let mut wait = latch.wait();
        assert!(wait.poll_unpin(&mut cx).is_pending());
        drop(latch);
        assert!(wait.poll_unpin(&mut cx).is_ready());
    }

    #[tokio::test]
    async fn setting_the_latch_wakes_all_waiting_tasks() {
        let latch = Latch::default();
        let tasks: Vec<_> = (0..3).map(|_| tokio::spawn(latch.wait())).collect();
        tokio::task::yield_now().await;
        latch.set();
        for task in tasks {
            task.await.unwrap();
        }
    }
}
