//! What follows a lost round of a call: its delays, and the time that it has for them and for its rounds.
//! There is no async. The time is an argument, and so is `draw`, a random time up to the one that it gets.

use std::time::{Duration, Instant};

use crate::{
    error::LostRound,
    queue::{GRACE, View},
    round::Bounds,
    rules::{
        backoff::Holder,
        drift::MAX_TTL,
        quorum::LossReason,
        retry::{Delays, MIN_DELAY, RetryPolicy, USUAL_DELAY, USUAL_JITTER},
    },
    settings::MIN_TIMEOUT,
    waiting::split_vote::SplitVotes,
};

/// The attempts of one call. Each delay that passes uses up a retry, whether a round follows or the call goes
/// on waiting for its turn. A round within a delay uses up none.
pub(crate) struct Attempts<'a> {
    retry: &'a RetryPolicy,
    /// For how long a node may take to reply.
    pub(crate) node_timeout: Duration,
    /// When the call has to end, if it is bounded.
    pub(crate) give_up: Option<Instant>,
    /// How many rounds have begun.
    pub(crate) made: u32,
    pub(crate) delays: Delays<'a>,
    /// The end of the present delay.
    pub(crate) due: Instant,
    /// The longest delay so far. When nobody in the line has tried for that time, the call does.
    pub(crate) pace: Duration,
    /// The most time that is reserved for the last round.
    reserve: Duration,
    past: Past,
}

/// What the rounds so far have shown.
#[derive(Default)]
struct Past {
    /// The longest one that did not end with a timeout.
    longest: Option<Duration>,
    split_votes: SplitVotes,
    /// The last one that shows why there is no lock. Silence does not if the round was cut short, nor does a
    /// round that breaks a tie, as it waits for no silent node.
    shown: Option<LostRound>,
}

/// What follows a lost round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// Another one at once. Nobody has polled this one until its time was up.
    Now,
    /// Another one as soon as the names may be free, and at the end of the delay in any case.
    WhenFree(Holder),
    /// No retry delay is left, but the vote was split. Another round follows after a random delay of up to
    /// this time.
    RetrySplitVote(Duration),
    Never,
}

/// What a call does that waits for its next attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pause {
    Ask,
    /// It waits until then, or for its turn; the first in line also for a report of the nodes.
    Wait(Instant),
}

impl<'a> Attempts<'a> {
    pub(crate) fn new(now: Instant, retry: &'a RetryPolicy, node_timeout: Duration) -> Self {
        // The first round needs some time in any case.
        let wait = retry.acquire_timeout.map(|wait| wait.max(MIN_TIMEOUT));
        let reserve = wait.map_or(node_timeout, |wait| node_timeout.min((wait / 4).max(MIN_TIMEOUT)));
        let (give_up, past) = (wait.and_then(|wait| now.checked_add(wait)), Past::default());
        let delays = Delays::new(retry);
        Self { retry, node_timeout, give_up, made: 0, delays, due: now, pace: Duration::ZERO, reserve, past }
    }

    /// The time of a round that begins now. The first one has some even if its turn came late, as only the
    /// nodes can say why there is no lock.
    pub(crate) fn begin(&mut self, now: Instant) -> Bounds {
        let least = if self.made == 0 { MIN_TIMEOUT } else { Duration::ZERO };
        self.made = self.made.saturating_add(1);
        let latest = |give_up: Instant| give_up.checked_sub(self.last_round() + MIN_DELAY).unwrap_or(now);
        let no_delay_from = if self.delays.are_over() { Some(now) } else { self.give_up.map(latest) };
        // A round that breaks a tie is never the last: the one before has waited for the silent nodes.
        let after_split_vote = self.past.split_votes.is_resolving();
        let last_from = no_delay_from.filter(|_| !after_split_vote).map(|from| from.max(self.due));
        let last_from = if self.retry.allows_attempt_after(self.made) { last_from } else { Some(now) };
        Bounds {
            timeout: self.left(now).max(least).min(self.node_timeout),
            give_up: self.give_up,
            last_from,
            after_split_vote,
        }
    }

    /// What follows a round that began at `begun`, and is lost at `now`.
    pub(crate) fn after(&mut self, lost: &LostRound, begun: Instant, now: Instant, draw: Draw<'_>) -> Next {
        let may_retry = self.retry.allows_attempt_after(self.made);
        if may_retry && lost.was_left && !self.left(now).is_zero() {
            return Next::Now;
        }
        if lost.is_certain {
            self.learn(now - begun);
        }
        let was_cut = lost.reason == LossReason::NoQuorum && self.left(begun) < self.node_timeout;
        let holder = self.past.split_votes.record(lost, begun, now, self.node_timeout);
        let names_new_holder = lost.reason == LossReason::Refused && holder == Holder::Somebody;
        if !was_cut && (!self.past.split_votes.is_resolving() || names_new_holder) {
            self.past.shown = Some(lost.clone());
        }
        if !may_retry {
            Next::Never
        } else if lost.reason != LossReason::Rejected && self.has_delay(now, draw) {
            Next::WhenFree(holder)
        } else {
            let round_trip = lost.last_vote.unwrap_or(now).saturating_duration_since(begun);
            self.past
                .split_votes
                .next_retry(round_trip, self.node_timeout)
                .map_or(Next::Never, Next::RetrySplitVote)
        }
    }

    /// Uses another call's refusal as the result, unless an attempt of this call has already shown why it failed.
    pub(crate) fn adopt_refusal(&mut self, refusal: LostRound) {
        if self.past.shown.is_none() {
            self.past.shown = Some(refusal);
            self.past.split_votes.record_holder();
        }
    }

    /// Returns whether any round has found a client that holds the lock.
    pub(crate) fn found_holder(&self) -> bool {
        self.past.split_votes.found_holder()
    }

    /// Decides by what the call sees of its line. One that is behind others when no delay is left asks once.
    pub(crate) fn pause(&mut self, view: View, now: Instant, draw: Draw<'_>) -> Pause {
        match view {
            View::First if now < self.due => Pause::Wait(self.due),
            View::First | View::Turn => Pause::Ask,
            View::Behind(until) => {
                if !self.has_delay(now, draw) {
                    return Pause::Ask;
                }
                // A call without a last retry need not wake for each, but those ahead may go without a word.
                let is_endless = self.give_up.is_none() && self.delays.are_endless();
                Pause::Wait(until.min(if is_endless { self.due.max(now + GRACE) } else { self.due }))
            }
        }
    }

    /// Begins the next delay if the present one has passed. `false`: none is left, or no time for a round
    /// after it.
    pub(crate) fn has_delay(&mut self, now: Instant, draw: Draw<'_>) -> bool {
        let left = self.left(now).saturating_sub(self.last_round()).min(MAX_TTL);
        if self.due <= now
            && left >= MIN_DELAY
            && let Some(delay) = self.delays.next(draw)
        {
            (self.due, self.pace) = (now + delay.min(left), self.pace.max(delay.min(left)));
        }
        now < self.due
    }

    /// The nodes cannot report a release, so a delay that has grown is too long.
    pub(crate) fn without_reports(&mut self, now: Instant) {
        if self.delays.grow(false) {
            self.due = self.due.min(now + USUAL_DELAY + USUAL_JITTER);
        }
    }

    /// Records how long a round took.
    pub(crate) fn learn(&mut self, took: Duration) {
        self.past.longest = self.past.longest.max(Some(took));
    }

    /// The time until the call has to end.
    pub(crate) fn left(&self, now: Instant) -> Duration {
        self.give_up.map_or(Duration::MAX, |give_up| give_up.saturating_duration_since(now))
    }

    /// The round that shows why there is no lock, after the last one.
    pub(crate) fn why(&mut self, last: LostRound) -> LostRound {
        LostRound { attempts: self.made, ..self.past.shown.take().unwrap_or(last) }
    }

    /// The time reserved for the last round: it may take one and a half times as long as those before.
    fn last_round(&self) -> Duration {
        let needed = |took: Duration| took.saturating_add(took / 2).max(MIN_TIMEOUT);
        self.past.longest.map_or(self.reserve, |took| self.reserve.min(needed(took)))
    }
}

type Draw<'a> = &'a dyn Fn(Duration) -> Duration;

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use super::{Holder::*, Next::*, *};
    use crate::{
        backend::inspect::HolderPrefix,
        error::reply::{NodeOutcome, NodeReply},
        rules::retry::Delay,
    };

    #[allow(clippy::disallowed_methods)]
    fn at(millis: u64) -> Instant {
        static START: LazyLock<Instant> = LazyLock::new(Instant::now);
        *START + ms(millis)
    }

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn policy(count: Option<u32>, delay: u64, timeout: Option<u64>) -> RetryPolicy {
        let delay = Delay::Fixed { delay: ms(delay), jitter: ms(0) };
        RetryPolicy { count, delay, acquire_timeout: timeout.map(ms), ..RetryPolicy::default() }
    }

    /// A letter is the holder that a node names, `?` a refusal that names nobody, `.` no refusal.
    fn lost(outcomes: &str) -> LostRound {
        let reply = |(node, letter): (usize, u8)| {
            let outcome = if letter == b'.' { NodeOutcome::Pending } else { NodeOutcome::Refused };
            let holder = letter.is_ascii_alphabetic().then(|| HolderPrefix::of(&[letter]));
            NodeReply { node, name: None, outcome, fence: None, holder }
        };
        let lost = LostRound::behind_others();
        match outcomes {
            "silent" => LostRound { reason: LossReason::NoQuorum, ..lost },
            "rejected" => LostRound { reason: LossReason::Rejected, ..lost },
            "left" => LostRound { was_left: true, ..lost },
            _ => LostRound { replies: outcomes.bytes().enumerate().map(reply).collect(), ..lost },
        }
    }

    #[test]
    fn what_follows_lost_rounds() {
        for (retries, rounds, expected) in [
            (0, "left aa.", &[Now, Never][..]),
            (0, "silent", &[Never]),
            (1, "silent rejected", &[WhenFree(Somebody), Never]),
            (0, ".ab .cd .ef .gh .ij .kl", &[40, 80, 160, 320, 640, 640].map(ms).map(RetrySplitVote)),
            (0, ".ab .ab aa.", &[RetrySplitVote(ms(40)), RetrySplitVote(ms(80)), Never]),
            (1, "a.. b.. b.. cc. c?.", &[Nobody, Nobody, Same, Somebody, Somebody].map(WhenFree)),
            (1, "aab.. ccc..", &[Nobody, Somebody].map(WhenFree)),
        ] {
            let policy = policy(Some(retries), 100, None);
            let mut attempts = Attempts::new(at(0), &policy, ms(500));
            let next =
                rounds.split(' ').map(|round| attempts.after(&lost(round), at(0), at(10), &|most| most));
            assert_eq!(next.collect::<Vec<_>>(), expected, "{rounds}");
        }
    }

    /// An attempt looks slow if the process was paused during it. The delay must not be a multiple of the pause.
    #[test]
    fn a_slow_attempt_does_not_cause_a_long_delay_after_a_split_vote() {
        for (node_timeout, longest) in [(20, 1_280), (500, 4_000), (60_000, 4_000)] {
            let policy = policy(Some(0), 100, None);
            let mut attempts = Attempts::new(at(0), &policy, ms(node_timeout));
            for round in [".ab", ".cd", ".ef", ".gh", ".ij", ".kl"] {
                let next = attempts.after(&lost(round), at(0), at(3_000), &|most| most);
                assert!(matches!(next, RetrySplitVote(delay) if delay <= ms(longest)), "{next:?}");
            }
        }
    }

    #[test]
    fn a_call_waits_for_its_turn_for_reports_or_for_the_time() {
        for (view, due, retries, until) in [
            (View::Turn, 100, Some(9), None),
            (View::First, 0, Some(9), None),
            (View::First, 100, Some(9), Some(100)),
            (View::Behind(at(40)), 100, Some(9), Some(40)),
            (View::Behind(at(9_000)), 100, Some(9), Some(100)),
            // Its delay has passed.
            (View::Behind(at(9_000)), 0, Some(9), Some(50)),
            (View::Behind(at(9_000)), 0, Some(0), None),
            (View::Behind(at(9_000)), 0, None, Some(500)),
            (View::Behind(at(400)), 0, None, Some(400)),
        ] {
            let policy = policy(retries, 50, None);
            let mut attempts = Attempts { due: at(due), ..Attempts::new(at(0), &policy, ms(500)) };
            let expected = until.map(at).map_or(Pause::Ask, Pause::Wait);
            assert_eq!(attempts.pause(view, at(0), &|most| most), expected, "{view:?}, {due}, {retries:?}");
        }
    }

    #[test]
    fn the_last_round_comes_as_late_as_those_before_let_it_and_only_the_first_may_run_over() {
        for (rounds, last) in [(&[][..], 750), (&[20, 30, 1], 950), (&[100, 40], 850), (&[200], 750)] {
            let policy = policy(None, u64::MAX, Some(1_000));
            let mut attempts = Attempts::new(at(0), &policy, ms(500));
            rounds.iter().for_each(|took| attempts.learn(ms(*took)));
            assert_eq!(
                [0, last - 1, last].map(|now| attempts.has_delay(at(now), &|most| most)),
                [true, true, false]
            );
            assert_eq!([990, 990, 0].map(|now| attempts.begin(at(now)).timeout), [50, 10, 500].map(ms));
            assert_eq!(attempts.begin(at(0)).last_from, Some(at(last)), "{rounds:?}");
        }
        let endless = policy(None, u64::MAX, None);
        let mut attempts = Attempts::new(at(0), &endless, ms(500));
        assert!(attempts.has_delay(at(0), &|most| most) && attempts.due == at(0) + MAX_TTL);
    }
}
