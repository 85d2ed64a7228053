//! Decides whose turn it is in one wait queue.
//!
//! The calls wait in FIFO order for the *active* ticket, which passes through the [`Stage`]s of a lock: it
//! gets its turn, makes an attempt, holds the lock and releases it. When the active ticket leaves, the oldest
//! waiting call gets the turn. A call that stalls is skipped after [`GRACE`].
//!
//! [`Order`] knows only ticket numbers, times and wakers. It knows nothing about errors, readers or backoff.

use std::{
    collections::BTreeMap,
    mem,
    task::{Poll, Waker},
    time::{Duration, Instant},
};

/// The order in which the calls of one queue make their attempts.
#[derive(Default)]
pub(super) struct Order {
    /// The number of the *active* ticket, which all other calls in the queue wait for, and what that ticket's
    /// call is doing.
    active: Option<(u64, Stage)>,
    /// The time at which the other calls stop waiting for the active ticket. If this is `None`, the next
    /// waiter that checks the queue sets it to [`GRACE`] from then.
    active_until: Option<Instant>,
    /// The waiting calls by ticket number, each with the time at which it joined and the waker of its task.
    waiting: BTreeMap<u64, (Instant, Option<Waker>)>,
    /// When a call in this queue last made an attempt.
    last_attempt: Option<Instant>,
    /// The calls to wake once the mutex has been released.
    to_wake: Vec<Waker>,
}

/// What the call with the active ticket is doing while the other calls wait for it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The call has been given its turn, but has not started its attempt yet.
    Turn,
    /// The call has an attempt in flight.
    Attempting,
    /// The call holds the lock.
    Holding,
    /// The call has sent its release, and the nodes have not replied yet.
    Releasing,
}

/// A call's position in its queue, which tells the call whether to make an attempt or to wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Position {
    /// The call must make an attempt now.
    Turn,
    /// No call is ahead. The call waits for a release notification or for the end of its retry delay.
    First,
    /// The call must wait for other calls, and check its position again at the given time at the latest.
    Behind(Instant),
}

impl Order {
    pub(super) fn is_idle(&self) -> bool {
        self.active.is_none() && self.waiting.is_empty()
    }

    pub(super) fn waiting_count(&self) -> usize {
        self.waiting.len()
    }

    /// Returns whether the active ticket belongs to a holder, even if that holder's lock has expired.
    pub(super) fn has_holder(&self) -> bool {
        matches!(self.active, Some((_, Stage::Holding)))
    }

    /// Returns whether the active ticket belongs to a holder whose lock is still valid.
    pub(super) fn is_held(&self, now: Instant) -> bool {
        self.has_holder() && self.active_until > Some(now)
    }

    /// Adds a call, and returns whether it has to wait for other calls. If the queue was idle, the call
    /// becomes active, and later calls wait at most `timeout` plus [`GRACE`] for its attempt.
    pub(super) fn join(&mut self, ticket: u64, now: Instant, timeout: Duration) -> bool {
        let is_behind = !self.is_idle();
        if is_behind {
            self.enqueue(ticket, now);
        } else {
            (self.active, self.active_until) =
                (Some((ticket, Stage::Attempting)), Some(now + timeout + GRACE));
        }
        is_behind
    }

    /// Adds a call only if a release is in flight and no call is waiting. Returns whether the call was added.
    pub(super) fn join_behind_release(&mut self, ticket: u64, now: Instant) -> bool {
        let only_release_ahead =
            matches!(self.active, Some((_, Stage::Releasing))) && self.waiting.is_empty();
        if only_release_ahead {
            self.enqueue(ticket, now);
        }
        only_release_ahead
    }

    /// Adds a call to the waiters unless it is already waiting, and returns the time at which it joined.
    pub(super) fn enqueue(&mut self, ticket: u64, now: Instant) -> Instant {
        self.waiting.entry(ticket).or_insert((now, None)).0
    }

    /// Removes a ticket from the queue. If the other calls were waiting for that ticket, the oldest of them
    /// gets the turn.
    pub(super) fn leave(&mut self, ticket: u64) {
        let was_active = self.active.take_if(|(active, _)| *active == ticket).is_some();
        let was_first = self.first() == Some(ticket);
        self.waiting.remove(&ticket);
        if (was_active || was_first) && self.active.is_none() {
            (self.active, self.active_until) = (self.first().map(|first| (first, Stage::Turn)), None);
        }
    }

    /// Returns the position of a waiting call that has no attempt in flight, after skipping stalled calls.
    ///
    /// If the result is [`Position::Turn`], the call has used up its turn and must make an attempt.
    pub(super) fn advance(
        &mut self,
        ticket: u64,
        joined: Instant,
        now: Instant,
        retry_interval: Duration,
    ) -> Position {
        self.skip_stalled_waiters(ticket, joined, now);
        self.end_attempt(ticket, now);
        let position = self.position(ticket, joined, now, retry_interval);
        if position == Position::Turn {
            self.begin_attempt(now);
        }
        position
    }

    /// Returns `Ready` if the call has its turn or has been removed as stalled, and stores `waker` otherwise.
    pub(super) fn poll_turn(&mut self, ticket: u64, waker: &Waker) -> Poll<()> {
        let has_turn = self.stage_of(ticket) == Some(Stage::Turn);
        let Some(entry) = self.waiting.get_mut(&ticket).filter(|_| !has_turn) else {
            return Poll::Ready(());
        };
        entry.1 = Some(waker.clone());
        Poll::Pending
    }

    /// Makes the other calls wait for `ticket` until `until` at the latest, if it is the first or active
    /// ticket.
    pub(super) fn block_others_until(&mut self, ticket: u64, until: Instant) {
        // An attempt out of turn does not become active, so that the first call keeps listening for release
        // notifications during that attempt.
        if self.first() == Some(ticket) {
            self.active.get_or_insert((ticket, Stage::Attempting));
        }
        if self.stage_of(ticket).is_some() {
            self.active_until = Some(until);
        }
    }

    /// Records that an attempt has ended at `now`, which postpones the attempts out of turn.
    pub(super) fn record_attempt(&mut self, now: Instant) {
        self.last_attempt = Some(now);
    }

    /// Makes `ticket` the active ticket, as the holder of a lock that is valid until `until`.
    ///
    /// The ticket replaces any other active ticket. If that ticket belongs to an earlier holder, the earlier
    /// lock must have expired.
    pub(super) fn mark_held(&mut self, ticket: u64, now: Instant, until: Instant) {
        // If another call has an attempt in flight, add it to the waiters, so that it stays ahead of the
        // calls that arrived after it.
        if let Some((other, Stage::Attempting)) = self.active.filter(|(active, _)| *active != ticket) {
            self.enqueue(other, now);
        }
        self.waiting.remove(&ticket);
        (self.active, self.active_until, self.last_attempt) =
            (Some((ticket, Stage::Holding)), Some(until), Some(now));
    }

    /// If `ticket` is active and no call is waiting, moves it to [`Stage::Releasing`] and returns `true`.
    pub(super) fn begin_release(&mut self, ticket: u64) -> bool {
        let has_no_waiters = self.waiting.is_empty() && self.stage_of(ticket).is_some();
        if has_no_waiters {
            (self.active, self.active_until) = (Some((ticket, Stage::Releasing)), None);
        }
        has_no_waiters
    }

    /// Takes the wakers of the call that has the turn, and of any calls that were removed as stalled.
    pub(super) fn take_wakers(&mut self) -> impl Iterator<Item = Waker> + use<> {
        let turn = self.active.filter(|(_, stage)| *stage == Stage::Turn);
        let waker = turn.and_then(|(next, _)| self.waiting.get_mut(&next)?.1.take());
        waker.into_iter().chain(mem::take(&mut self.to_wake))
    }

    /// Returns the stage of `ticket`, or `None` if it is not the active ticket.
    fn stage_of(&self, ticket: u64) -> Option<Stage> {
        self.active.filter(|(active, _)| *active == ticket).map(|(_, stage)| stage)
    }

    /// Returns the ticket number of the oldest waiting call.
    fn first(&self) -> Option<u64> {
        self.waiting.keys().next().copied()
    }

    /// Stops waiting for another call's active ticket once `active_until` has passed. That happens when the
    /// other call's lock has expired, or when its future is no longer being polled.
    fn skip_stalled_waiters(&mut self, ticket: u64, joined: Instant, now: Instant) {
        while let Some((other, stage)) = self.active.filter(|(active, _)| *active != ticket)
            && now >= *self.active_until.get_or_insert(now + GRACE)
        {
            if stage == Stage::Turn {
                self.drop_stalled_calls(ticket, joined);
            } else {
                self.waiting.remove(&other);
                self.leave(other);
            }
        }
    }

    /// Unblocks the queue if it was waiting for the attempt of this call, which has now failed.
    fn end_attempt(&mut self, ticket: u64, now: Instant) {
        let has_ended =
            self.active.take_if(|(active, stage)| *active == ticket && *stage != Stage::Turn).is_some();
        if has_ended && self.first() != Some(ticket) {
            // An earlier call has returned to the queue during the attempt, and is waiting for it to end.
            (self.active, self.active_until) =
                (self.first().map(|first| (first, Stage::Turn)), Some(now + GRACE));
        }
    }

    /// Returns the position of a call that joined the queue at `joined`, without changing the queue.
    fn position(&self, ticket: u64, joined: Instant, now: Instant, retry_interval: Duration) -> Position {
        match self.active {
            Some((active, _)) if active == ticket => Position::Turn,
            Some(_) => Position::Behind(self.active_until.unwrap_or(now + GRACE)),
            None if self.first() == Some(ticket) => Position::First,
            None => {
                // The first call may have a much longer retry delay than this call. This call therefore makes
                // an attempt out of turn if no call has tried for too long: one `retry_interval` since it
                // joined, or two intervals since the last attempt.
                let last_attempt = self.last_attempt.filter(|last| *last > joined);
                let due = last_attempt.map_or(joined + retry_interval, |last| last + 2 * retry_interval);
                if now < due { Position::Behind(due) } else { Position::Turn }
            }
        }
    }

    /// Uses up a call's turn. An attempt out of turn is recorded as soon as it starts, so that the other
    /// waiters do not all make such an attempt too.
    fn begin_attempt(&mut self, now: Instant) {
        let had_turn = self.active.take().is_some();
        if !had_turn {
            self.last_attempt = Some(now);
        }
    }

    /// Gives the turn to `ticket` and removes all other waiters. This is the recovery after a call has missed
    /// its turn because its future is not being polled.
    ///
    /// Many other calls may be stalled too, and offering the turn to each of them would cost [`GRACE`] every
    /// time. The removed calls are woken, and the calls that are still being polled return to their previous
    /// positions.
    fn drop_stalled_calls(&mut self, ticket: u64, joined: Instant) {
        self.waiting.remove(&ticket);
        self.to_wake.extend(mem::take(&mut self.waiting).into_values().filter_map(|(_, waker)| waker));
        self.enqueue(ticket, joined);
        self.active = Some((ticket, Stage::Turn));
    }
}

/// How late a call may be in using its turn or finishing its attempt before the other calls stop waiting for
/// it. A call can be late because its async runtime is stalled, for example.
pub(crate) const GRACE: Duration = Duration::from_millis(500);

#[cfg(test)]
#[allow(clippy::disallowed_methods)]
mod tests {
    use std::sync::Arc;

    use futures_util::FutureExt as _;
    use proptest::prelude::*;

    use super::*;
    use crate::queue::{Ticket, WaitQueue, Waiters};

    proptest! {
        /// Runs a random sequence of calls that join, give up, acquire, release and check their position.
        /// Once all locks are released, each waiter must reach the front in FIFO order, and the queue must
        /// end up idle. A call that has just checked its position must not be woken again immediately,
        /// because it would spin.
        #[test]
        fn every_waiter_gets_its_turn_after_any_sequence_of_events(steps: Vec<(u8, u8)>) {
            let (waiters, now) = (Arc::<Waiters>::default(), Instant::now());
            let (mut waiting, mut held) = (Vec::new(), Vec::new());
            for (action, choice) in steps {
                let choose = |from: &mut Vec<Ticket>| from.remove(usize::from(choice) % from.len());
                match action % 5 {
                    0 => {
                        waiting.push(waiters.ticket(&"a".into(), false));
                        waiting.last_mut().unwrap().join(now, Duration::ZERO);
                    }
                    1 if !waiting.is_empty() => drop(choose(&mut waiting)),
                    2 if !held.is_empty() => drop(choose(&mut held)),
                    // A random waiter acquires the lock, even if it is not that waiter's turn.
                    3 if !waiting.is_empty() => {
                        held.push(choose(&mut waiting));
                        held.last_mut().unwrap().mark_held(now, now + 10 * GRACE);
                    }
                    4 if !waiting.is_empty() => {
                        let ticket = &waiting[usize::from(choice) % waiting.len()];
                        let position = ticket.advance(now + Duration::from_millis(choice.into()), GRACE / 50);
                        prop_assert!(ticket.wait_for_turn().now_or_never().is_none(), "{position:?}");
                    }
                    _ => {}
                }
            }
            drop(held);
            for ticket in waiting {
                prop_assert!(matches!(ticket.advance(now, GRACE), Position::Turn | Position::First));
            }
            prop_assert!(waiters.queues().by_key.values().all(WaitQueue::is_idle));
        }
    }
}
