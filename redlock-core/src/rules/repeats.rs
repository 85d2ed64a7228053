//! Decides whether a call may repeat an abandoned attempt without using up a retry.
//!
//! An attempt is abandoned if its task polls it too late, and its call is then a *late call*. Late calls have
//! two causes, which need opposite responses. The consumer of a stream polls no call while it works on a
//! lock, but each call gets its turn in the end, so the calls must keep repeating. A task that cannot keep up
//! with its calls would repeat their attempts forever, so those calls must fail. Only in the first case do
//! late calls keep finishing, so a call's repeats are limited only while no other late call finishes, or
//! while too many calls are late.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// Counts the late calls of one lock manager.
#[derive(Default)]
pub(crate) struct LateCalls {
    running: AtomicUsize,
    /// How many late calls have ended without running out of free repeats. The count may wrap around.
    finished: AtomicUsize,
}

/// The free repeats of one call. Dropping this value records that the call has ended.
pub(crate) struct FreeRepeats<'a> {
    late_calls: &'a LateCalls,
    /// The value of `LateCalls::finished` at the call's latest abandoned attempt, or `None` if it had none.
    last_seen_finished: Option<usize>,
    /// How many abandoned attempts count towards [`MAX_FREE_REPEATS`].
    used: u32,
}

impl<'a> FreeRepeats<'a> {
    pub(crate) fn new(late_calls: &'a LateCalls) -> Self {
        Self { late_calls, last_seen_finished: None, used: 0 }
    }

    /// Records an abandoned attempt, and returns whether the call may repeat it without using up a retry.
    pub(crate) fn take(&mut self) -> bool {
        let (running, finished) = (&self.late_calls.running, self.late_calls.finished.load(Relaxed));
        if self.last_seen_finished.is_none() {
            running.fetch_add(1, Relaxed);
        }
        let has_progress = self.last_seen_finished.replace(finished) != Some(finished);
        if has_progress && running.load(Relaxed) <= MAX_STREAM_WIDTH {
            self.used = 0;
        }
        self.used = self.used.saturating_add(1);
        self.used <= MAX_FREE_REPEATS
    }
}

impl Drop for FreeRepeats<'_> {
    fn drop(&mut self) {
        if self.last_seen_finished.is_some() {
            self.late_calls.running.fetch_sub(1, Relaxed);
            // If a call that gave up counted as progress, each failure would prolong all other calls.
            if self.used <= MAX_FREE_REPEATS {
                self.late_calls.finished.fetch_add(1, Relaxed);
            }
        }
    }
}

/// How many abandoned attempts in a row a call repeats for free while no other late call finishes.
const MAX_FREE_REPEATS: u32 = 4;
/// Free repeats are renewed only while at most this many calls are late, which is enough for
/// `buffer_unordered(1024)`. More late calls are a batch that is too large for its task, and further repeats
/// would only add to that task's work.
const MAX_STREAM_WIDTH: usize = 1_100;

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a call that has had this many abandoned attempts.
    fn call(late_calls: &LateCalls, abandoned: u32) -> FreeRepeats<'_> {
        let mut call = FreeRepeats::new(late_calls);
        for _ in 0..abandoned {
            call.take();
        }
        call
    }

    #[test]
    fn repeats_are_renewed_only_by_a_late_call_that_did_not_give_up() {
        for (abandoned_by_other, repeats) in [(0, 0), (1, 4), (4, 4), (5, 0)] {
            let late_calls = LateCalls::default();
            let mut waiting = call(&late_calls, 4);
            drop(call(&late_calls, abandoned_by_other));
            assert_eq!((0..10).filter(|_| waiting.take()).count(), repeats, "{abandoned_by_other}");
        }
    }

    #[test]
    fn repeats_are_not_renewed_while_too_many_calls_are_late() {
        let late_calls = LateCalls::default();
        let mut calls: Vec<_> = (0..MAX_STREAM_WIDTH + 2).map(|_| call(&late_calls, 4)).collect();
        calls.pop();
        assert!(!calls[0].take());
        calls.pop();
        assert!(calls[1].take());
    }
}
