//! What a call does between its attempts: it waits for its turn in the process, for a report of the nodes, or
//! for its delay. A report only ends a delay early, so the delay serves where one is lost.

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
    acquire_params::Terms,
    backend::inspect::HolderPrefix,
    error::{Error, LostRound, Refusal, reply::NodeOutcome},
    manager::Manager,
    queue::{Finding, GRACE, Ticket, View},
    round::{Bounds, Rollback, annotation::why_refused, best_effort::hold_back, nodes::Nodes},
    rules::{
        backoff::{Holder, Rivals},
        quorum::LossReason,
    },
    runtime::{box_cold, within},
    settings::MIN_TIMEOUT,
    token::Token,
    waiting::{
        attempts::{Attempts, Next, Pause},
        release_watch::Reports,
    },
};

pub(crate) mod attempts;
pub(crate) mod release_watch;
mod split_vote;

/// The waits of one call.
pub(crate) struct Waiting<'a> {
    nodes: &'a Nodes,
    terms: &'a Terms,
    pub(crate) attempts: Attempts<'a>,
    /// Its place in the line of the process.
    pub(crate) ticket: Ticket,
    /// When the present attempt began.
    pub(crate) begun: Instant,
    /// Whether a report has led to it.
    was_told: bool,
    rivals: Rivals,
    /// The token for which new readers wait, if readers have refused the call.
    held_back: Option<Token>,
}

impl<'a> Waiting<'a> {
    pub(crate) fn new(nodes: &'a Nodes, terms: &'a Terms, ticket: Ticket) -> Self {
        let (begun, rivals) = (nodes.now(), Rivals::default());
        let attempts = Attempts::new(begun, &terms.retry, nodes.locking_timeout(terms.ttl));
        Self { nodes, terms, attempts, ticket, begun, was_told: false, rivals, held_back: None }
    }

    /// Waits for the turn of a call that begins now. A call that makes only a single attempt does not queue.
    pub(crate) async fn for_turn(
        Manager { nodes, waiters, .. }: &'a Manager,
        terms: &'a Terms,
    ) -> Result<Self, Error> {
        let mut ticket = waiters.ticket(&terms.resources, terms.fenced);
        if terms.is_queued() && terms.shared {
            ticket = ticket.for_reader();
        }
        let mut call = Self::new(nodes, terms, ticket);
        if terms.is_queued() {
            call.wait_in_queue().await?;
        } else {
            call.wait_for_own_release().await;
        }
        if !terms.shared {
            call.back_off_for_other_processes().await?;
        }
        Ok(call)
    }

    /// Joins this lock manager's wait queue for the resources, and waits for the calls that are ahead.
    async fn wait_in_queue(&mut self) -> Result<(), Error> {
        let is_behind = self.ticket.join(self.begun, self.attempts.node_timeout);
        if is_behind && self.has_delay() {
            box_cold(self.wait(pending())).await?;
        }
        Ok(())
    }

    /// Waits until the nodes have replied to this lock manager's release of the same resources, if one is in
    /// flight. A call with a single attempt would otherwise be refused by a lock that was already released.
    async fn wait_for_own_release(&mut self) {
        if self.ticket.follow_release(self.begun) {
            let ticket = self.ticket.take();
            box_cold(self.briefly(self.attempts.node_timeout, ticket.turn())).await;
        }
    }

    /// Delays the first attempt if this lock manager has just released the lock and other processes may be
    /// waiting for it.
    async fn back_off_for_other_processes(&mut self) -> Result<(), Error> {
        let (begun, is_single) = (self.begun, !self.terms.is_queued());
        let (delay, mut rivals) = self.ticket.rivals(|known| (known.comes_back(begun, is_single), *known));
        if !delay.is_zero() {
            if rivals.are_likely() && self.has_delay() {
                let reports = Reports::new(self.nodes, &self.terms.resources, self.terms.fenced);
                box_cold(self.wait(reports.let_others_go_first(delay, &mut rivals).map(|()| true))).await?;
            } else {
                box_cold(self.briefly(delay, pending())).await;
            }
        }
        self.rivals = rivals;
        Ok(())
    }

    /// How much time the next attempt has.
    pub(crate) fn begin(&mut self) -> Bounds {
        if self.is_queueing_reader() {
            self.ticket.begin_reading();
        }
        self.attempts.begin(self.begun)
    }

    fn is_queueing_reader(&self) -> bool {
        self.terms.shared && self.terms.is_queued()
    }

    /// Waits until another attempt is worth it, after one that was lost. An error when none follows.
    pub(crate) async fn until_next(&mut self, rollback: Rollback, lost: LostRound) -> Result<(), Error> {
        let (nodes, now) = (self.nodes, self.nodes.now());
        let next = self.attempts.after(&lost, self.begun, now, &|most| nodes.draw_time(most));
        if self.is_queueing_reader() {
            self.ticket.reader_refused(now, self.attempts.node_timeout);
        }
        self.share_finding(&lost, now);
        if lost.reason == LossReason::Refused {
            let holder = if let Next::WhenFree(holder) = next { Some(holder) } else { None };
            self.rivals.refused(now - self.begun, holder.filter(|_| self.was_told));
            // Where replies were missing instead, another call may have more time for them.
            self.ticket.tried(now, now - self.begun);
        }
        let mut refusal = Refusal::default();
        match next {
            Next::Now => {
                rollback.begin().await;
                self.again(false);
            }
            Next::WhenFree(holder) => self.until_free(rollback, &lost, holder).await?,
            Next::RetrySplitVote(longest_delay) => {
                self.settle(rollback).await;
                self.briefly(nodes.draw_time(longest_delay), pending()).await;
            }
            Next::Never => refusal = self.why_not(rollback, &lost).await,
        }
        // A timer that fired too late has left no time.
        if next != Next::Never && !self.attempts.left(self.begun).is_zero() {
            return Ok(());
        }
        refusal.is_own = self.ticket.is_held(nodes.now());
        refusal.is_split_vote =
            !(self.attempts.found_holder() || refusal.is_own || refusal.endless.is_some());
        Err(self.attempts.why(lost).into_acquire_error(&self.terms.resources).refused(refusal))
    }

    /// Tells the other calls in line what a failed attempt has found. If the call's timeout cut the attempt
    /// short, the attempt shows nothing about the nodes, so the call uses what the other calls have found
    /// instead.
    fn share_finding(&mut self, lost: &LostRound, now: Instant) {
        if lost.reason == LossReason::Refused {
            if self.attempts.found_holder() && self.ticket.is_queued() {
                self.ticket.set_finding(Finding::Refused(Box::new(lost.clone())));
            }
        } else if self.attempts.left(now).is_zero() {
            self.ticket.known_refusal().into_iter().for_each(|refusal| self.attempts.adopt_refusal(refusal));
        } else if lost.is_certain {
            self.ticket.set_finding(Finding::Unknown);
        }
    }

    /// The call has won, in a round that took so long. Returns its place in the line, for its lock.
    pub(crate) fn won(&mut self, took: Duration) -> Ticket {
        if self.is_queueing_reader() {
            self.ticket.reader_admitted();
        }
        // Readers are no rivals, as they do not take turns.
        if !self.terms.shared && self.held_back.is_none() {
            self.rivals.won(took);
            self.ticket.record_win(self.rivals, took);
        }
        self.ticket.take()
    }

    /// Lets new readers wait for so long, if readers have refused the call. Zero lets them in again.
    pub(crate) async fn hold_readers_back(&mut self, length: Duration) {
        if let Some(owner) = &self.held_back {
            hold_back(self.nodes, &self.terms.resources, owner, length, self.attempts.node_timeout).await;
        }
    }

    /// Whether the call may wait: see [`Attempts::has_delay`].
    pub(crate) fn has_delay(&mut self) -> bool {
        self.attempts.has_delay(self.nodes.now(), &|most| self.nodes.draw_time(most))
    }

    /// Waits for the turn, the end of the delay, or until the nodes have `reported` that the names may be
    /// free. With `false`, they cannot tell.
    ///
    /// Returns an error if the call has run out of time in the queue, and a final attempt would be pointless.
    pub(crate) async fn wait(&mut self, reported: impl Future<Output = bool> + Send) -> Result<(), Error> {
        let (nodes, mut reported) = (self.nodes, pin!(reported.fuse()));
        let was_told = loop {
            let now = nodes.now();
            let view = self.ticket.advance(now, self.attempts.pace);
            let is_behind = matches!(view, View::Behind(_));
            if is_behind && let Some(took) = self.ticket.attempt_time() {
                self.attempts.learn(took);
            }
            let pause = self.attempts.pause(view, now, &|most| nodes.draw_time(most));
            let Pause::Wait(until) = pause else {
                if is_behind {
                    self.skip_final_attempt(now)?;
                }
                break false;
            };
            let turn = pin!(within(&**nodes.runtime(), until - now, self.ticket.turn()));
            if view != View::First {
                turn.await;
                continue;
            }
            match select(reported.as_mut(), turn).await {
                Either::Left((true, _)) => break true,
                Either::Left((false, _)) => self.attempts.without_reports(nodes.now()),
                Either::Right(_) => {}
            }
        };
        self.again(was_told);
        Ok(())
    }

    /// Fails with the line's known refusal if another call has just made a final attempt.
    fn skip_final_attempt(&self, now: Instant) -> Result<(), Error> {
        let Some(known) = self.ticket.instead_of_final_attempt(now, self.attempts.node_timeout) else {
            return Ok(());
        };
        let error =
            LostRound { attempts: self.attempts.made, ..known }.into_acquire_error(&self.terms.resources);
        Err(error.refused(Refusal { is_own: self.ticket.is_held(now), ..Refusal::default() }))
    }

    /// Waits for an event for so long, and for half of the time of the call at most.
    async fn briefly(&mut self, longest: Duration, event: impl Future<Output = ()> + Send) {
        within(&**self.nodes.runtime(), longest.min(self.attempts.left(self.nodes.now()) / 2), event).await;
        self.again(false);
    }

    /// Another attempt begins now, and the calls behind this one wait for its end.
    fn again(&mut self, was_told: bool) {
        (self.begun, self.was_told) = (self.nodes.now(), was_told);
        self.ticket.stay(self.begun + self.attempts.node_timeout + GRACE);
    }

    /// Waits until the names may be free, after a round that was lost to this holder.
    async fn until_free(
        &mut self,
        rollback: Rollback,
        lost: &LostRound,
        holder: Holder,
    ) -> Result<(), Error> {
        let (nodes, terms, token) = (self.nodes, self.terms, rollback.token());
        rollback.begin().await;
        let refused = lost.replies.iter().filter(|reply| matches!(reply.outcome, NodeOutcome::Refused));
        // For each refusal, whether it names readers, if it names anybody.
        let readers: Vec<_> = refused.map(|reply| reply.holder.map(HolderPrefix::is_shared)).collect();
        let may_be_read = readers.iter().any(|are| *are != Some(false)) && nodes.check_sharing().is_ok();
        if may_be_read && !terms.shared && holder != Holder::Nobody {
            self.held_back.get_or_insert(token);
            // They wait until the next attempt has had its answers, and for the TTL at most, as after a
            // crash.
            let length = self.attempts.due.saturating_duration_since(self.begun) + MIN_TIMEOUT;
            self.hold_readers_back(length.min(terms.ttl.get())).await;
        }
        // A holder that stays extends its lock, and so do readers. A call that others overtake needs its
        // delay.
        let eager = holder != Holder::Same && self.held_back.is_none();
        self.attempts.delays.grow(holder == Holder::Same);
        let (reports, mut rivals) = (Reports::new(nodes, &terms.resources, terms.fenced), self.rivals);
        if terms.shared && readers.contains(&Some(true)) && !readers.contains(&Some(false)) {
            self.wait(reports.until_readers_may()).await?;
        } else {
            // Where no node has refused, only time helps.
            self.wait(async {
                !readers.is_empty() && reports.until_free(&lost.replies, &mut rivals, eager).await
            })
            .await?;
        }
        self.rivals = rivals;
        Ok(())
    }

    /// Waits until the keys of the last attempt are removed. A call that has waited in vain, or that has a
    /// note itself, learns more of who kept it out.
    async fn why_not(&mut self, rollback: Rollback, lost: &LostRound) -> Refusal {
        let (nodes, terms) = (self.nodes, self.terms);
        let asks = lost.reason == LossReason::Refused && (terms.note.is_some() || self.attempts.made > 1);
        let timeout = nodes.timeout(terms.ttl).min(self.attempts.left(nodes.now()));
        let replies = if asks { &lost.replies[..] } else { &[] };
        let why = why_refused(nodes, &terms.resources, replies, terms.note.is_some(), timeout);
        join(self.settle(rollback), why).await.1
    }

    /// Leaves the line, and waits until the keys of a lost attempt are removed.
    async fn settle(&mut self, rollback: Rollback) {
        let settled = self.ticket.take().pass_on_behind(rollback.settle(self.nodes));
        within(&**self.nodes.runtime(), self.attempts.left(self.nodes.now()), settled).await;
    }
}
