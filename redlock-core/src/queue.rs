//! The queue of a process: which of the calls that want the same names goes to the nodes next.
//!
//! Each set of names has a line, and the first call in it makes attempts. So does another one when nobody has
//! tried for as long as it waits itself. Calls for other sets of names meet at the nodes.
//!
//! Readers, and calls that need only one of the names, have separate lines. Several of them can hold a lock
//! at the same time, so they pass the turn on before their attempt and not after their release.

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
    future::{Future, poll_fn},
    hash::{BuildHasher, RandomState},
    mem,
    pin::pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    task::{Poll, Waker},
    time::{Duration, Instant},
};

use crate::{error::LostRound, resources::Resources, rules::backoff::Rivals};

pub(crate) mod reservations;

/// The lines of a lock manager.
#[derive(Default)]
pub(crate) struct Waiters {
    lines: Mutex<Lines>,
    tickets: AtomicU64,
    hasher: RandomState,
}

#[derive(Default)]
struct Lines {
    by_hash: HashMap<u64, Line>,
    /// An idle line stays for a call that comes back, until there are more lines than this.
    most: usize,
}

#[derive(Default)]
struct Line {
    /// The ticket that the others wait for, and what its owner does.
    busy: Option<(u64, Stage)>,
    /// When they stop waiting for it. Without a time, its [`GRACE`] begins when one of them looks.
    until: Option<Instant>,
    /// The calls that wait, in the order of their tickets: since when, and their wakers.
    places: BTreeMap<u64, (Instant, Option<Waker>)>,
    /// When one of them last tried.
    tried: Option<Instant>,
    /// How long the last attempt took. Calls that have made no attempt yet reserve this much time for their
    /// last one.
    attempt_time: Option<Duration>,
    /// What the last attempt found.
    finding: Finding,
    /// When a call that ran out of time in this line last made its final attempt.
    final_attempt: Option<Instant>,
    /// In a line of readers, roughly how many attempts are in flight.
    readers_in_flight: u32,
    /// In a line for any one of the names, the names that the last inspection found free and no call has
    /// tried yet.
    free_names: Vec<Resources>,
    /// The calls to wake once the mutex has been released.
    to_wake: Vec<Waker>,
    rivals: Rivals,
}

/// What the last attempt in a line found out about the lock.
#[derive(Default)]
pub(crate) enum Finding {
    #[default]
    Unknown,
    /// The lock is held, but there are no replies to show for it. For example, a call in this line has
    /// acquired it.
    Held,
    /// The nodes refused this attempt, because another client holds the lock.
    Refused(Box<LostRound>),
}

impl Finding {
    fn as_refusal(&self) -> Option<LostRound> {
        match self {
            Self::Unknown => None,
            Self::Held => Some(LostRound::behind_others()),
            Self::Refused(round) => Some(LostRound::clone(round)),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The call has been woken for its turn.
    Turn,
    Round,
    Lock,
    /// The release has not been answered yet.
    Release,
}

/// What a call sees of its line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum View {
    /// Its turn has come.
    Turn,
    /// It is still the first.
    First,
    /// Others come first, until then at most.
    Behind(Instant),
}

impl Waiters {
    /// A ticket for these names, which stands in no line yet. Calls for a lock with a fencing token have a
    /// line of their own, as they may need more nodes than others.
    pub(crate) fn ticket(self: &Arc<Self>, resources: &Resources, fenced: bool) -> Ticket {
        let number = self.tickets.fetch_add(1, Ordering::Relaxed);
        // A sum is the same for the names in any order.
        let names = resources.iter().map(|name| self.hasher.hash_one(name)).fold(0, u64::wrapping_add);
        Ticket { waiters: self.clone(), number, line: names << 3 | u64::from(fenced), queued: false }
    }

    /// Returns whether a call of this lock manager holds the exclusive lock on exactly these names.
    pub(crate) fn is_held(self: &Arc<Self>, resources: &Resources, now: Instant) -> bool {
        self.ticket(resources, false).is_held(now)
    }

    fn lines(&self) -> MutexGuard<'_, Lines> {
        self.lines.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Waiters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let resources = self.lines().by_hash.values().filter(|line| !line.is_idle()).count();
        let waiting: usize = self.lines().by_hash.values().map(|line| line.places.len()).sum();
        f.debug_struct("Waiters").field("resources", &resources).field("waiting", &waiting).finish()
    }
}

impl Line {
    fn is_idle(&self) -> bool {
        self.busy.is_none() && self.places.is_empty()
    }

    fn stage_of(&self, ticket: u64) -> Option<Stage> {
        self.busy.filter(|(busy, _)| *busy == ticket).map(|(_, stage)| stage)
    }

    fn first(&self) -> Option<u64> {
        self.places.keys().next().copied()
    }

    /// Gives a call its place, unless it has one, and returns since when it waits.
    fn place(&mut self, ticket: u64, now: Instant) -> Instant {
        self.places.entry(ticket).or_insert((now, None)).0
    }

    /// Takes a call or its lock out. If it came first, the next call has its turn.
    fn leave(&mut self, ticket: u64) {
        let was_busy = self.busy.take_if(|(busy, _)| *busy == ticket).is_some();
        let was_first = self.first() == Some(ticket);
        self.places.remove(&ticket);
        if (was_busy || was_first) && self.busy.is_none() {
            (self.busy, self.until) = (self.first().map(|first| (first, Stage::Turn)), None);
        }
    }

    /// Brings the queue up to date for a call that has no attempt in flight, and returns the call's position.
    ///
    /// If the result is [`View::Turn`], the call has used up its turn and must make an attempt.
    fn advance(&mut self, ticket: u64, now: Instant, pace: Duration) -> View {
        // A call that was removed as stalled returns to its position here.
        let joined = self.place(ticket, now);
        self.skip_stalled_waiters(ticket, joined, now);
        self.end_attempt(ticket, now);
        let position = self.position(ticket, joined, now, pace);
        if position == View::Turn {
            self.begin_attempt(now);
        }
        position
    }

    /// Stops waiting for another call whose deadline has passed, because its lock has expired or it is no longer
    /// being polled.
    fn skip_stalled_waiters(&mut self, ticket: u64, joined: Instant, now: Instant) {
        while let Some((other, stage)) = self.busy.filter(|(busy, _)| *busy != ticket)
            && now >= *self.until.get_or_insert(now + GRACE)
        {
            if stage == Stage::Turn {
                self.drop_stalled_calls(ticket, joined);
            } else {
                self.places.remove(&other);
                self.leave(other);
            }
        }
    }

    /// Unblocks the queue if it was waiting for the attempt of this call, which has now failed.
    fn end_attempt(&mut self, ticket: u64, now: Instant) {
        let has_ended = self.busy.take_if(|(busy, stage)| *busy == ticket && *stage != Stage::Turn).is_some();
        if has_ended && self.first() != Some(ticket) {
            // An earlier call has returned to the queue during the attempt, and is waiting for it to end.
            (self.busy, self.until) = (self.first().map(|first| (first, Stage::Turn)), Some(now + GRACE));
        }
    }

    /// Returns the position of a call that joined the queue at `joined`, without changing the queue.
    fn position(&self, ticket: u64, joined: Instant, now: Instant, pace: Duration) -> View {
        match self.busy {
            Some((busy, _)) if busy == ticket => View::Turn,
            Some(_) => View::Behind(self.until.unwrap_or(now + GRACE)),
            None if self.first() == Some(ticket) => View::First,
            None => {
                // The first call may have a much longer retry delay than this call. If no call has made an
                // attempt within this call's `pace`, this call makes one out of turn.
                let tried = self.tried.filter(|tried| *tried > joined);
                let due = tried.map_or(joined + pace, |tried| tried + 2 * pace);
                if now < due { View::Behind(due) } else { View::Turn }
            }
        }
    }

    /// Uses up a call's turn. An attempt out of turn is recorded at once, so that other waiters do not follow.
    fn begin_attempt(&mut self, now: Instant) {
        let had_turn = self.busy.take().is_some();
        if !had_turn {
            self.tried = Some(now);
        }
    }

    /// Gives the turn to `ticket` and removes all other calls, after a call has ignored its turn because it is not
    /// being polled.
    ///
    /// Many other calls may be stalled too, and waiting for each of them would take [`GRACE`] each time. The
    /// removed calls are woken, and those that are still polled return to their previous positions.
    fn drop_stalled_calls(&mut self, ticket: u64, joined: Instant) {
        self.places.remove(&ticket);
        self.to_wake.extend(mem::take(&mut self.places).into_values().filter_map(|(_, waker)| waker));
        self.place(ticket, joined);
        self.busy = Some((ticket, Stage::Turn));
    }
}

/// A place in a line, or the lock that others there wait for. Dropping it passes the turn on.
pub(crate) struct Ticket {
    waiters: Arc<Waiters>,
    number: u64,
    line: u64,
    queued: bool,
}

impl Ticket {
    /// Moves a new ticket to the line of the readers of its names.
    pub(crate) fn for_reader(mut self) -> Self {
        self.line |= READERS;
        self
    }

    /// Moves a new ticket to the line of the calls that need any one of its names.
    pub(crate) fn for_any_name(mut self) -> Self {
        self.line |= ANY_NAME;
        self
    }

    pub(crate) fn is_queued(&self) -> bool {
        self.queued
    }

    /// Leaves the line and passes the turn on. If the call joins again, it returns to its previous position.
    pub(crate) fn step_aside(&mut self) {
        drop(self.take());
    }

    /// Joins the line, and returns whether anybody is ahead. If not, its round begins, and has this timeout.
    pub(crate) fn join(&mut self, now: Instant, timeout: Duration) -> bool {
        self.queued = true;
        self.with(|line| {
            let is_behind = !line.is_idle();
            if is_behind {
                line.place(self.number, now);
            } else {
                line.finding = Finding::Unknown;
                (line.busy, line.until) = (Some((self.number, Stage::Round)), Some(now + timeout + GRACE));
            }
            is_behind
        })
    }

    /// Joins the line if only the answer to a release is ahead, and returns whether it has.
    pub(crate) fn follow_release(&mut self, now: Instant) -> bool {
        let is_released =
            |line: &Line| matches!(line.busy, Some((_, Stage::Release))) && line.places.is_empty();
        self.queued = self.with(|line| is_released(line).then(|| line.place(self.number, now))).is_some();
        self.queued
    }

    /// Brings the queue up to date, and returns the position of this call, which must have no attempt in flight.
    /// `pace` is the longest time that the call wants to wait between two attempts.
    pub(crate) fn advance(&self, now: Instant, pace: Duration) -> View {
        self.if_queued(|line| line.advance(self.number, now, pace)).unwrap_or(View::First)
    }

    /// Completes when the call has its turn, or was passed over. Outside of the line, it never does.
    pub(crate) async fn turn(&self) {
        let poll = |line: &mut Line, waker: &Waker| {
            let has_turn = line.stage_of(self.number) == Some(Stage::Turn);
            let Some(place) = line.places.get_mut(&self.number).filter(|_| !has_turn) else {
                return Poll::Ready(());
            };
            place.1 = Some(waker.clone());
            Poll::Pending
        };
        poll_fn(|cx| self.if_queued(|line| poll(line, cx.waker())).unwrap_or(Poll::Pending)).await;
    }

    /// The owner has a round under way, or its lock, until then at most.
    pub(crate) fn stay(&self, until: Instant) {
        self.if_queued(|line| {
            // The first call goes on listening to the nodes while one behind it has a round.
            if line.first() == Some(self.number) {
                line.busy.get_or_insert((self.number, Stage::Round));
            }
            if line.stage_of(self.number).is_some() {
                line.until = Some(until);
            }
        });
    }

    /// Records that the owner was refused after an attempt that `took` this long, so the calls behind it need
    /// not try.
    pub(crate) fn tried(&self, now: Instant, took: Duration) {
        self.if_queued(|line| (line.tried, line.attempt_time) = (Some(now), Some(took)));
    }

    pub(crate) fn attempt_time(&self) -> Option<Duration> {
        self.if_queued(|line| line.attempt_time).flatten()
    }

    pub(crate) fn set_finding(&self, finding: Finding) {
        self.if_queued(|line| line.finding = finding);
    }

    /// Returns the last refusal in this line, if the lock was held when it was last tried.
    pub(crate) fn known_refusal(&self) -> Option<LostRound> {
        self.if_queued(|line| line.finding.as_refusal()).flatten()
    }

    /// Decides whether a call that has run out of time behind other calls makes a final attempt.
    ///
    /// Thousands of calls can time out together, and their attempts would overload the nodes. If the lock is
    /// known to be held, at most one call per `interval` makes an attempt. The other calls get the known
    /// refusal from this method.
    pub(crate) fn instead_of_final_attempt(&self, now: Instant, interval: Duration) -> Option<LostRound> {
        self.if_queued(|line| {
            // An attempt from before this call began says nothing about the time that it has waited.
            let joined = line.place(self.number, now);
            if line
                .final_attempt
                .is_some_and(|last| joined < last && now.saturating_duration_since(last) < interval)
            {
                return line.finding.as_refusal();
            }
            line.final_attempt = Some(now);
            None
        })
        .flatten()
    }

    /// Lets the next reader start at once, unless this reader completes a batch or the last reader was
    /// refused. In that case, this reader keeps the turn, and the others wait for the result of its attempt.
    pub(crate) fn begin_reading(&mut self) {
        let has_room = self.if_queued(|line| {
            line.readers_in_flight = READER_BATCH.min(line.readers_in_flight + 1);
            line.readers_in_flight < READER_BATCH
        });
        if has_room == Some(true) {
            self.step_aside();
        }
    }

    /// Records that a reader has acquired its lock. If it had kept the turn, the next batch starts.
    pub(crate) fn reader_admitted(&mut self) {
        // The nodes reply in order, so all attempts before that of the last reader in a batch have ended too.
        let ended = if self.queued { READER_BATCH } else { 1 };
        self.with(|line| line.readers_in_flight = line.readers_in_flight.saturating_sub(ended));
        self.step_aside();
    }

    /// Records that a reader's attempt has failed. The readers now wait in line, and only the first of them
    /// retries.
    pub(crate) fn reader_refused(&mut self, now: Instant, timeout: Duration) {
        self.with(|line| line.readers_in_flight = READER_BATCH);
        if !self.queued {
            self.join(now, timeout);
        }
    }

    /// Reads or changes the names that were found free for the calls in this line.
    pub(crate) fn free_names<T>(&self, change: impl FnOnce(&mut Vec<Resources>) -> T) -> T {
        self.with(|line| change(&mut line.free_names))
    }

    /// The owner has won the lock, so one that was held before has lapsed. Others wait for its end.
    pub(crate) fn won(&mut self, now: Instant, until: Instant) {
        self.queued = true;
        self.with(|line| {
            // A call with a round under way comes before those that joined later.
            if let Some((other, Stage::Round)) = line.busy.filter(|(busy, _)| *busy != self.number) {
                line.place(other, now);
            }
            line.places.remove(&self.number);
            (line.busy, line.until, line.tried) = (Some((self.number, Stage::Lock)), Some(until), Some(now));
            line.finding = Finding::Held;
        });
    }

    /// Runs a release, which its first poll sends. Calls that wait already follow right behind it. One that
    /// comes later waits for the answer: otherwise, a loop would come before all other processes every time.
    pub(crate) fn pass_on_behind<T>(self, release: impl Future<Output = T>) -> impl Future<Output = T> {
        let is_last = self.if_queued(|line| {
            let is_last = line.places.is_empty() && line.stage_of(self.number).is_some();
            if is_last {
                (line.busy, line.until) = (Some((self.number, Stage::Release)), None);
            }
            is_last
        });
        async move {
            let (mut ticket, mut release) = (Some(self), pin!(release));
            poll_fn(|cx| {
                let released = release.as_mut().poll(cx);
                ticket.take_if(|_| is_last != Some(true));
                released
            })
            .await
        }
    }

    /// Whether a call of this lock manager has the lock on the names, fenced or not.
    pub(crate) fn is_held(&self, now: Instant) -> bool {
        let lines = self.waiters.lines();
        let exclusive = self.line & !(READERS | ANY_NAME);
        let mut both = [exclusive, exclusive ^ 1].into_iter().filter_map(|line| lines.by_hash.get(&line));
        both.any(|line| matches!(line.busy, Some((_, Stage::Lock))) && line.until > Some(now))
    }

    /// Records the backoff state and the attempt time of a call that has acquired its lock.
    pub(crate) fn record_win(&self, rivals: Rivals, took: Duration) {
        self.with(|line| (line.rivals, line.attempt_time) = (rivals, Some(took)));
    }

    /// Reads or changes what the process knows of others that want the names.
    pub(crate) fn rivals<T>(&self, change: impl FnOnce(&mut Rivals) -> T) -> T {
        self.with(|line| change(&mut line.rivals))
    }

    /// Moves the place out. What is left stands in no line.
    pub(crate) fn take(&mut self) -> Self {
        Self { waiters: self.waiters.clone(), queued: mem::take(&mut self.queued), ..*self }
    }

    fn if_queued<T>(&self, change: impl FnOnce(&mut Line) -> T) -> Option<T> {
        self.queued.then(|| self.with(change))
    }

    /// Reads or changes the line, and wakes the call whose turn it is.
    fn with<T>(&self, change: impl FnOnce(&mut Line) -> T) -> T {
        let mut lines = self.waiters.lines();
        let Lines { by_hash, most } = &mut *lines;
        if by_hash.len() > *most {
            by_hash.retain(|hash, line| !line.is_idle() || *hash == self.line);
            *most = 2 * by_hash.len() + IDLE_LINES;
            by_hash.shrink_to(2 * *most);
        }
        let line = by_hash.entry(self.line).or_default();
        let output = change(line);
        let turn = line.busy.filter(|(_, stage)| *stage == Stage::Turn);
        let waker = turn.and_then(|(next, _)| line.places.get_mut(&next)?.1.take());
        let others = mem::take(&mut line.to_wake);
        // A waker is foreign code.
        drop(lines);
        waker.into_iter().chain(others).for_each(Waker::wake);
        output
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.if_queued(|line| line.leave(self.number));
    }
}

/// How late the owner of a turn may be, for example because its runtime stands still.
pub(crate) const GRACE: Duration = Duration::from_millis(500);
const IDLE_LINES: usize = 100;
/// How many readers of the same names may have an attempt in flight. A server answers this many requests
/// within a few milliseconds, so a batch stays far below the shortest node timeout.
const READER_BATCH: u32 = 256;
/// The bits that tell the lines for the same names apart. The lowest bit is set for locks with a fencing
/// token.
const READERS: u64 = 0b010;
const ANY_NAME: u64 = 0b100;

#[cfg(test)]
#[allow(clippy::disallowed_methods)]
mod tests {
    use futures_util::FutureExt as _;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn idle_lines_do_not_pile_up_and_others_stay() {
        let (waiters, now) = (Arc::<Waiters>::default(), Instant::now());
        let mut held = waiters.ticket(&"held".into(), false);
        held.won(now, now + GRACE);
        for name in 0..1_000 {
            waiters.ticket(&name.to_string().into(), false).won(now, now + GRACE);
            assert!(held.is_held(now) && waiters.lines().by_hash.len() < 2 * IDLE_LINES);
        }
    }

    proptest! {
        /// Whatever calls do, in any order: the oldest that waits has its turn once the lock is gone, none is left
        /// in the end, and nobody who has looked is woken without a reason, as it would look for ever.
        #[test]
        fn no_order_of_events_leaves_a_line_without_a_turn(steps: Vec<(u8, u8)>) {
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
                    // Somebody wins, at the turn or not.
                    3 if !waiting.is_empty() => {
                        held.push(choose(&mut waiting));
                        held.last_mut().unwrap().won(now, now + 10 * GRACE);
                    }
                    4 if !waiting.is_empty() => {
                        let ticket = &waiting[usize::from(choice) % waiting.len()];
                        let view = ticket.advance(now + Duration::from_millis(choice.into()), GRACE / 50);
                        prop_assert!(ticket.turn().now_or_never().is_none(), "{view:?}");
                    }
                    _ => {}
                }
            }
            drop(held);
            for ticket in waiting {
                prop_assert!(matches!(ticket.advance(now, GRACE), View::Turn | View::First));
            }
            prop_assert!(waiters.lines().by_hash.values().all(Line::is_idle));
        }
    }
}
