//! Decides when a call makes its next attempt, and waits until then.
//!
//! A call moves through these states. The methods of [`Waiting`] implement the arrows.
//!
//! ```text
//!                start
//!                  |
//!                  v
//!   QUEUED: behind this lock manager's earlier calls for the same resources
//!                  |  its turn comes
//!                  v
//!   BACKING OFF: only for an exclusive lock that this lock manager has just released
//!                  |
//!                  v
//!   +--------> ATTEMPT ----- a quorum grants it -----> return the lock
//!   |              |
//!   |              |  it fails, and its keys are released
//!   |              v
//!   |     Is a retry delay left? --- no ---> Was the vote split? --- no ---> return the error
//!   |              |  yes                            |  yes
//!   |              v                                 v
//!   |     WATCHING for a release            sleep for a random time
//!   |        |            |                          |
//!   |        |  the       |  a quorum reports        |
//!   |        |  delay     |  that the keys are free  |
//!   |        |  ends      v                          |
//!   |        |     BACKING OFF, until a backoff      |
//!   |        |     ends with the lock still free,    |
//!   |        |     or the retry delay ends           |
//!   |        v            v                          |
//!   +--------+------------+--------------------------+
//! ```
//!
//! A refused call therefore tries again at the earlier of two moments:
//!
//! * **When its retry delay ends.** By default, a call has three retries, and each delay is 200 ms, plus or
//!   minus 100 ms. Each delay uses up one retry. The delay guarantees progress if a notification is lost or a
//!   backend cannot send any.
//! * **When the lock is released**, or expires, which the nodes report with a release notification. If other
//!   clients are waiting too, the call first sleeps for a short backoff, so that the clients take turns
//!   instead of colliding. `rules/backoff.rs` chooses the length. Such an attempt uses up no retry. If it
//!   fails, the call goes back to watching for the rest of the same retry delay.
//!
//! The Redis backends get these notifications from `CLIENT TRACKING`, which needs no server configuration.
//! The server reports any change to a key, so an extension can cause a false notification. If a call has no
//! limit on its retries and the same client keeps the lock, the default delay doubles each time, up to 3.2 s.
//!
//! In a *split vote*, competing clients each get a minority of the nodes, so none of them holds the lock. The
//! call retries a split vote even if it has no retries left, because otherwise all clients could give up on a
//! free lock. `waiting/split_vote.rs` limits these retries. A call also retries at once, without using up a
//! retry, if its attempt was abandoned only because the caller stopped polling it.
//!
//! A call stops at once if so many nodes reject its request that a retry cannot help, for example
//! because of a wrong password. It also stops when it reaches its `acquire_timeout` or `max_attempts`.
//!
//! Only the first call in a lock manager's wait queue watches the nodes. The calls behind it sleep until
//! their turn. Their retries are used up in the meantime, usually without an attempt (see `queue.rs`).
//! `waiting/attempts.rs` keeps count of the retries and the remaining time.

use std::{
    future::pending,
    pin::pin,
    time::{Duration, Instant},
};

use futures_util::{
    FutureExt as _,
    future::{Either, join, select},
};

use crate::{
    acquire_params::AcquireParams,
    backend::inspect::HolderPrefix,
    error::{Error, FailedRound, Refusal, reply::NodeOutcome},
    manager::Manager,
    queue::{Finding, GRACE, Position, Ticket},
    round::{Bounds, Rollback, annotation::why_refused, best_effort::hold_back, nodes::Nodes},
    rules::{
        backoff::{Contention, Holder},
        quorum::FailureReason,
    },
    runtime::{box_cold, within},
    settings::MIN_TIMEOUT,
    token::Token,
    waiting::{
        attempts::{Attempts, Next, Pause},
        release_watch::ReleaseWatch,
    },
};

pub(crate) mod attempts;
pub(crate) mod release_watch;
mod split_vote;

/// The state of one call between its attempts.
pub(crate) struct Waiting<'a> {
    nodes: &'a Nodes,
    params: &'a AcquireParams,
    pub(crate) attempts: Attempts<'a>,
    /// The call's place in the lock manager's wait queue.
    pub(crate) ticket: Ticket,
    /// When the current attempt began.
    pub(crate) attempt_start: Instant,
    /// Whether a release notification triggered the current attempt.
    was_notified: bool,
    contention: Contention,
    /// The lock token under which this call blocks new readers. It is set once readers may have refused the call.
    hold_back_token: Option<Token>,
}

impl<'a> Waiting<'a> {
    pub(crate) fn new(nodes: &'a Nodes, params: &'a AcquireParams, ticket: Ticket) -> Self {
        let (attempt_start, contention) = (nodes.now(), Contention::default());
        let attempts = Attempts::new(attempt_start, &params.retry, nodes.locking_timeout(params.ttl));
        Self {
            nodes,
            params,
            attempts,
            ticket,
            attempt_start,
            was_notified: false,
            contention,
            hold_back_token: None,
        }
    }

    /// Starts a call, and waits until it may make its first attempt.
    pub(crate) async fn for_turn(
        Manager { nodes, waiters, .. }: &'a Manager,
        params: &'a AcquireParams,
    ) -> Result<Self, Error> {
        let mut ticket = waiters.ticket(&params.resources, params.fenced);
        if params.is_queued() && params.shared {
            ticket = ticket.for_reader();
        }
        let mut call = Self::new(nodes, params, ticket);
        if params.is_queued() {
            call.wait_in_queue().await?;
        } else {
            call.wait_for_own_release().await;
        }
        if !params.shared {
            call.back_off_for_other_processes().await?;
        }
        if call.attempts.is_overdue(call.attempt_start) { Err(call.overdue_error()) } else { Ok(call) }
    }

    /// Returns the error for a call whose time has run out before it could make an attempt.
    pub(crate) fn overdue_error(&self) -> Error {
        let failed = self.ticket.known_refusal().unwrap_or_else(FailedRound::out_of_time);
        FailedRound { attempts: 0, ..failed }.into_acquire_error(&self.params.resources)
    }

    /// Joins this lock manager's wait queue for the resources, and waits for the calls that are ahead.
    async fn wait_in_queue(&mut self) -> Result<(), Error> {
        let is_behind = self.ticket.join(self.attempt_start, self.attempts.node_timeout);
        if is_behind && self.start_or_continue_delay() {
            // No attempt has been refused yet, so there is no release to watch for.
            box_cold(self.wait(pending())).await?;
        }
        Ok(())
    }

    /// Waits until the nodes have replied to this lock manager's release of the same resources, if one is in
    /// flight. A call with a single attempt would otherwise be refused by a lock that was already released.
    async fn wait_for_own_release(&mut self) {
        if self.ticket.join_behind_release(self.attempt_start) {
            let ticket = self.ticket.take();
            box_cold(self.wait_briefly(self.attempts.node_timeout, ticket.wait_for_turn())).await;
        }
    }

    /// Delays the first attempt if this lock manager has just released the lock and other processes may be
    /// waiting for it.
    async fn back_off_for_other_processes(&mut self) -> Result<(), Error> {
        let (attempt_start, is_single) = (self.attempt_start, !self.params.is_queued());
        let (delay, mut contention) = self
            .ticket
            .contention(|known| (known.backoff_before_first_attempt(attempt_start, is_single), *known));
        if !delay.is_zero() {
            if contention.expects_competitor() && self.start_or_continue_delay() {
                let watch = ReleaseWatch::new(self.nodes, &self.params.resources, self.params.fenced);
                box_cold(self.wait(watch.let_others_go_first(delay, &mut contention).map(|()| true))).await?;
            } else {
                box_cold(self.wait_briefly(delay, pending())).await;
            }
        }
        self.contention = contention;
        Ok(())
    }

    /// Records that an attempt begins, and returns its time limits.
    pub(crate) fn begin_attempt(&mut self) -> Bounds {
        if self.is_queueing_reader() {
            self.ticket.begin_reading();
        }
        self.attempts.begin(self.attempt_start)
    }

    fn is_queueing_reader(&self) -> bool {
        self.params.shared && self.params.is_queued()
    }

    /// Rolls back a failed attempt, and waits until the next attempt is due.
    ///
    /// Returns the error for the caller if no further attempt is allowed.
    pub(crate) async fn until_next_attempt(
        &mut self,
        rollback: Rollback,
        failed: FailedRound,
    ) -> Result<(), Error> {
        let (nodes, now) = (self.nodes, self.nodes.now());
        let next =
            self.attempts.after_failure(&failed, self.attempt_start, now, &|max| nodes.random_delay(max));
        if self.is_queueing_reader() {
            self.ticket.reader_refused(now, self.attempts.node_timeout);
        }
        self.share_finding(&failed, now);
        if failed.reason == FailureReason::Refused {
            let holder = if let Next::WhenFree(holder) = next { Some(holder) } else { None };
            self.contention.record_refusal(now - self.attempt_start, holder.filter(|_| self.was_notified));
            // The calls behind this one need not try now, because they would be refused too. If the attempt
            // had failed for lack of replies, a call with a longer timeout could still succeed.
            self.ticket.record_refusal(now, now - self.attempt_start);
        }
        let mut refusal = Refusal::default();
        match next {
            // The attempt was abandoned because the caller stopped polling it, so no node has to be waited for.
            Next::Now => {
                rollback.begin().await;
                self.start_next_attempt(false);
            }
            Next::WhenFree(holder) => self.until_free(rollback, &failed, holder).await?,
            Next::RetrySplitVote(longest_delay) => {
                self.leave_and_roll_back(rollback).await;
                self.wait_briefly(nodes.random_delay(longest_delay), pending()).await;
            }
            Next::Never => refusal = self.explain_refusal(rollback, &failed).await,
        }
        // The call's timeout may have passed during the wait, because timers can fire late.
        if next != Next::Never && !self.attempts.is_overdue(self.attempt_start) {
            return Ok(());
        }
        refusal.is_held_locally = self.ticket.is_held(nodes.now());
        // This matters only if the nodes refused the attempt. If the call has found no holder, the refusals
        // came from competing attempts.
        refusal.is_split_vote =
            !(self.attempts.found_holder() || refusal.is_held_locally || refusal.non_expiring_key.is_some());
        Err(self
            .attempts
            .failure_to_report(failed)
            .into_acquire_error(&self.params.resources)
            .with_refusal(refusal))
    }

    /// Tells the other calls in the wait queue what a failed attempt has found.
    ///
    /// If the call's timeout cut the attempt short, the attempt shows nothing about the nodes. The call then
    /// adopts the last refusal that another call has recorded, so that it reports the real reason for its
    /// failure.
    fn share_finding(&mut self, failed: &FailedRound, now: Instant) {
        if failed.reason == FailureReason::Refused {
            if self.attempts.found_holder() && self.ticket.is_queued() {
                self.ticket.set_finding(Finding::Refused(Box::new(failed.clone())));
            }
        } else if self.attempts.time_left(now).is_zero() {
            self.ticket.known_refusal().into_iter().for_each(|refusal| self.attempts.adopt_refusal(refusal));
        } else if failed.is_certain {
            self.ticket.set_finding(Finding::Unknown);
        }
    }

    /// Records that the call has acquired the lock in an attempt that `took` this long. Returns the call's
    /// ticket, which the lock keeps so that the calls behind it wait for its release.
    pub(crate) fn record_acquired(&mut self, took: Duration) -> Ticket {
        if self.is_queueing_reader() {
            self.ticket.reader_admitted();
        }
        // Readers do not take turns, so a call that is a reader or has waited for readers learns nothing
        // about contention.
        if !self.params.shared && self.hold_back_token.is_none() {
            self.contention.record_acquired(took);
            self.ticket.record_acquisition(self.contention, took);
        }
        self.ticket.take()
    }

    /// Blocks new readers for `length`, so that they cannot starve this writer. A length of zero lifts the
    /// block. Does nothing unless readers may have refused this call.
    pub(crate) async fn hold_readers_back(&mut self, length: Duration) {
        if let Some(owner) = &self.hold_back_token {
            hold_back(self.nodes, &self.params.resources, owner, length, self.attempts.node_timeout).await;
        }
    }

    /// Returns whether the call may keep waiting. Starts the next retry delay if the current one has ended.
    pub(crate) fn start_or_continue_delay(&mut self) -> bool {
        self.attempts.start_or_continue_delay(self.nodes.now(), &|max| self.nodes.random_delay(max))
    }

    /// Waits until the call should make an attempt: its turn in the queue comes, its retry delay ends, or
    /// `released` resolves to `true`.
    ///
    /// `released` waits for a release notification, and is polled only while the call is first in the queue.
    /// It resolves to `false` if the nodes cannot send notifications.
    ///
    /// Returns an error if the call has run out of time in the queue, and a final attempt would be pointless.
    pub(crate) async fn wait(&mut self, released: impl Future<Output = bool> + Send) -> Result<(), Error> {
        let (nodes, mut released) = (self.nodes, pin!(released.fuse()));
        let was_notified = loop {
            let now = nodes.now();
            let position = self.ticket.advance(now, self.attempts.longest_delay);
            let is_behind = matches!(position, Position::Behind(_));
            if is_behind && let Some(took) = self.ticket.attempt_time() {
                self.attempts.record_duration(took);
            }
            let pause = self.attempts.pause(position, now, &|max| nodes.random_delay(max));
            let Pause::Wait(until) = pause else {
                if is_behind {
                    self.skip_final_attempt(now)?;
                }
                break false;
            };
            let turn = pin!(within(&**nodes.runtime(), until - now, self.ticket.wait_for_turn()));
            if position != Position::First {
                turn.await;
                continue;
            }
            match select(released.as_mut(), turn).await {
                Either::Left((true, _)) => break true,
                Either::Left((false, _)) => self.attempts.reset_retry_delay(nodes.now()),
                Either::Right(_) => {}
            }
        };
        self.start_next_attempt(was_notified);
        Ok(())
    }

    /// Fails with the queue's last known refusal if another call has just made a final attempt. This keeps
    /// many calls that time out together from overloading the nodes.
    fn skip_final_attempt(&self, now: Instant) -> Result<(), Error> {
        let Some(known) = self.ticket.instead_of_final_attempt(now, self.attempts.node_timeout) else {
            return Ok(());
        };
        let error =
            FailedRound { attempts: self.attempts.made, ..known }.into_acquire_error(&self.params.resources);
        Err(error.with_refusal(Refusal { is_held_locally: self.ticket.is_held(now), ..Refusal::default() }))
    }

    /// Waits for `event` for at most `longest`, without using up a retry. The wait takes at most half of the
    /// call's remaining time, so that there is still time for the attempt.
    async fn wait_briefly(&mut self, longest: Duration, event: impl Future<Output = ()> + Send) {
        within(&**self.nodes.runtime(), longest.min(self.attempts.time_left(self.nodes.now()) / 2), event)
            .await;
        self.start_next_attempt(false);
    }

    /// Marks the start of the next attempt, and tells the calls behind this one how long to wait for its result.
    fn start_next_attempt(&mut self, was_notified: bool) {
        (self.attempt_start, self.was_notified) = (self.nodes.now(), was_notified);
        self.ticket.block_others_until(self.attempt_start + self.attempts.node_timeout + GRACE);
    }

    /// Waits for a release notification or for the end of the retry delay. `holder` is what the failed
    /// attempt showed about the lock's holder.
    async fn until_free(
        &mut self,
        rollback: Rollback,
        failed: &FailedRound,
        holder: Holder,
    ) -> Result<(), Error> {
        let (nodes, params, token) = (self.nodes, self.params, rollback.token());
        rollback.begin().await;
        let refused = failed.replies.iter().filter(|reply| matches!(reply.outcome, NodeOutcome::Refused));
        // For each refusal, this records whether readers hold the key, or `None` if the node did not say.
        let readers: Vec<_> = refused.map(|reply| reply.holder.map(HolderPrefix::is_shared)).collect();
        let was_refused = !readers.is_empty();
        let may_have_readers =
            readers.iter().any(|is_shared| *is_shared != Some(false)) && nodes.check_sharing().is_ok();
        if may_have_readers && !params.shared && holder != Holder::Nobody {
            self.hold_back_token.get_or_insert(token);
            // Block new readers until shortly after the retry delay ends, when the next attempt renews the
            // block. The TTL is the limit, so that a crashed writer blocks them no longer than a crashed
            // holder would.
            let length = self.attempts.delay_end.saturating_duration_since(self.attempt_start) + MIN_TIMEOUT;
            self.hold_readers_back(length.min(params.ttl.get())).await;
        }
        // An eager watch takes any change to the keys for a release. That would be wrong if the same holder
        // is still there, or if readers hold the lock, because the next change is then probably an extension.
        let eager = holder != Holder::Same && self.hold_back_token.is_none();
        // While one client keeps the lock, frequent retries are pointless, so the default retry delay of a
        // call without a retry count doubles. It returns to normal when the holder changes.
        self.attempts.delays.grow(holder == Holder::Same);
        let (watch, mut contention) =
            (ReleaseWatch::new(nodes, &params.resources, params.fenced), self.contention);
        if params.shared && readers.contains(&Some(true)) && !readers.contains(&Some(false)) {
            // Readers do not block each other, so this reader was refused because a writer is waiting.
            self.wait(watch.until_readers_admitted()).await?;
        } else {
            // If no node refused, the attempt failed for lack of replies. There is no release to wait for, so
            // only the retry delay applies.
            self.wait(async {
                was_refused && watch.until_free(&failed.replies, &mut contention, eager).await
            })
            .await?;
        }
        self.contention = contention;
        Ok(())
    }

    /// Rolls back the call's last attempt, and finds out who holds the lock for the error message.
    ///
    /// Reading the holder costs another request, so it is done only if the call has retried, has a note or
    /// has a `min_hold`. A periodic job must find out if a key without an expiry blocks all of its runs.
    async fn explain_refusal(&mut self, rollback: Rollback, failed: &FailedRound) -> Refusal {
        let (nodes, params) = (self.nodes, self.params);
        let wants_details = params.note.is_some() || params.hold.min.is_some() || self.attempts.made > 1;
        let should_inspect = failed.reason == FailureReason::Refused && wants_details;
        let timeout = nodes.timeout(params.ttl).min(self.attempts.time_left(nodes.now()));
        let replies = if should_inspect { &failed.replies[..] } else { &[] };
        let why = why_refused(nodes, &params.resources, replies, params.note.is_some(), timeout);
        join(self.leave_and_roll_back(rollback), why).await.1
    }

    /// Leaves the wait queue, and waits until the nodes have removed the keys of a failed attempt.
    async fn leave_and_roll_back(&mut self, rollback: Rollback) {
        let settled = self.ticket.take().release_and_pass_turn(rollback.until_released(self.nodes));
        within(&**self.nodes.runtime(), self.attempts.time_left(self.nodes.now()), settled).await;
    }
}
