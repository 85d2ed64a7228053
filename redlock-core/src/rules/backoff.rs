//! When to ask for a lock that other clients may want. There is no clock and no async.
//!
//! * Who is told of a release asks at once, unless its waits have shown that others come first. Those it also
//!   lets go first when it comes back from its own lock.
//! * Who has lost a race asks at a random moment the next time.
//! * Who has had a lock for half a second, and for 200 trips, pauses once, and remembers nothing of it.

use std::time::{Duration, Instant};

/// What a client has noticed of others that want the same names.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Rivals {
    /// For how many more locks it expects others. Only a refusal shows them for certain.
    expected: u8,
    /// For how many releases a call waits.
    ahead: u8,
    /// How many the present call has seen.
    seen: u8,
    /// How many of them are taken for a crowd: all after a tie, else twice as many as the last call has seen.
    credible: u8,
    /// Whether a node has refused the last lock.
    was_disputed: bool,
    /// Within which time the present call draws its moment.
    spread: Duration,
    /// How long the last round took.
    trip: Duration,
    /// From when to when the client has had the lock again and again.
    streak: Option<(Instant, Instant)>,
}

/// Who has the lock, by the replies to a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Holder {
    /// Several calls have kept each other from a majority.
    Nobody,
    /// The one that had it at the round before, and that is no reader.
    Same,
    Somebody,
}

impl Rivals {
    /// For how long a call leaves the lock to others before its first attempt. One that makes a `single`
    /// attempt only keeps the pause after a streak, without which a loop of them could keep others out for
    /// ever.
    pub(crate) fn comes_back(&mut self, now: Instant, single: bool) -> Duration {
        let Some((since, released)) = self.streak else { return Duration::ZERO };
        let mut away =
            if self.expected == 0 || single { Duration::ZERO } else { self.behind(self.ahead.max(1)) };
        if released - since >= STREAK.max(200 * self.trip()) {
            (away, self.streak) = (away.max(self.pause()), Some((released, released)));
        }
        (released + away).saturating_duration_since(now)
    }

    /// Whether others are so likely that the call watches the names then, and saves an attempt.
    pub(crate) fn are_likely(&self) -> bool {
        self.expected > EXPECTED / 2
    }

    /// How long after the report of a release the call asks. `draw` returns a random time up to its argument.
    pub(crate) fn told(&mut self, draw: impl FnOnce(Duration) -> Duration) -> Duration {
        self.seen = self.seen.saturating_add(1);
        let drawn = if self.spread.is_zero() { Duration::ZERO } else { draw(self.spread) };
        // It is a trip earlier than a client that comes back, and lets as many go first.
        self.behind(self.ahead.saturating_sub(self.seen)).saturating_sub(self.trip()) + drawn
    }

    /// Another client was faster, and the call has not asked. With the same spread, it would stay late.
    pub(crate) fn overtaken(&mut self) {
        self.spread = if self.spread < self.pause() { Duration::ZERO } else { self.spread / 2 };
    }

    /// A round that took so long was refused. If a report had led to it, it has lost a race to the `winner`.
    pub(crate) fn refused(&mut self, took: Duration, winner: Option<Holder>) {
        (self.trip, self.expected) = (took, EXPECTED + 1);
        self.seen = self.seen.saturating_sub(u8::from(winner == Some(Holder::Same)));
        self.spread = (64 * self.trip()).min(match winner {
            None => self.spread,
            // It may be a loop, so the moment has to be within the pause of that.
            Some(Holder::Somebody) => self.spread.max(self.pause() / 2),
            // A tie shows a crowd.
            Some(Holder::Nobody) => 2 * (self.spread + self.pause()),
            // The report was wrong, and more of them may be.
            Some(Holder::Same) => 2 * (self.spread + self.trip()),
        });
        if winner == Some(Holder::Nobody) {
            self.credible = u8::MAX;
        }
    }

    /// The call has won, in a round that took so long. The next one waits for half of the releases that this
    /// one has seen: with all of them, a client that was unlucky once would stay behind for ever. So would one
    /// that takes a single long wait for a crowd, where one client has had the lock again and again.
    pub(crate) fn won(&mut self, took: Duration) {
        (self.ahead, self.expected) = match self.seen.min(self.credible.clamp(2, 64)) {
            0 => (0, self.expected / 2),
            seen => ((seen / 2 + 1).max(self.ahead.saturating_sub(1)), self.expected.saturating_sub(1)),
        };
        self.credible = self.seen.saturating_mul(2);
        (self.trip, self.seen, self.spread) = (took, 0, Duration::ZERO);
    }

    /// The lock has ended that the client has had since `since`. If it was `disputed`, a node has refused it
    /// for a client that may still wait. A node that refuses each time has a key that was left behind.
    pub(crate) fn released(&mut self, disputed: bool, since: Instant, now: Instant) {
        let streak = self.streak.filter(|(_, released)| since <= *released + MAX_TRIP + self.trip());
        self.streak = Some((streak.map_or(since, |(first, _)| first), now));
        if disputed && !self.was_disputed {
            self.expected = self.expected.max(EXPECTED / 2);
        }
        self.was_disputed = disputed;
    }

    pub(crate) fn trip(&self) -> Duration {
        self.trip.clamp(Duration::from_micros(200), MAX_TRIP)
    }

    /// Three trips for each one that comes first, but few in all, as they may have gone.
    fn behind(&self, others: u8) -> Duration {
        (3 * u32::from(others) * self.trip()).min(3 * self.pause())
    }

    /// The trip of the release, and four for a client that is told of it. Timers count in milliseconds.
    fn pause(&self) -> Duration {
        5 * self.trip().max(Duration::from_millis(1))
    }
}

const EXPECTED: u8 = 8;
const STREAK: Duration = Duration::from_millis(500);
const MAX_TRIP: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use super::*;

    /// With trips of 2 ms, and the latest of all draws. A report (`t`), a call (`c`) and a single attempt
    /// (`s`) have a wait, in ms. `W` is a lock of 300 ms, and `-` a break as long.
    #[test]
    #[allow(clippy::disallowed_methods)]
    fn when_to_ask() {
        for (events, waits, why) in [
            ("c w c w c", &[0, 0, 0][..], "alone"),
            ("W c W c c W s W s", &[0, 10, 0, 0, 10], "a streak ends with one pause"),
            ("W - W c W - c", &[0, 0], "others have had time"),
            ("r t w c t w s", &[0, 6, 0, 0], "two take turns"),
            ("r tt w tttt w c ttt", &[0, 0, 4, 0, 0, 0, 18, 10, 4, 0], "half as many come first"),
            ("r tttttt w c", &[0, 0, 0, 0, 0, 0, 12], "one long wait may be for a loop"),
            ("x ooo tttttt w c", &[0, 0, 0, 0, 0, 0, 24], "but not after a tie"),
            ("r tt w c w c w c w c w c", &[0, 0, 12, 6, 6, 6, 0], "they have gone"),
            ("r tw tw tw tw tw tw tw tw c tw c", &[0, 0, 0, 0, 0, 0, 0, 0, 6, 0, 0], "reports prove nothing"),
            ("d c d c d c d c", &[6, 6, 6, 0], "a key that was left behind"),
            ("l t l t ot", &[5, 5, 0], "a race against one"),
            ("x t x t x t ot ot ot ot ot", &[20, 60, 128, 64, 32, 16, 8, 0], "a race in a crowd"),
            ("r t e t e t w c", &[0, 4, 12, 6], "extensions are no rivals"),
        ] {
            let (mut rivals, mut now, mut all) = (Rivals::default(), Instant::now(), Vec::new());
            let ms = Duration::from_millis;
            for event in events.chars() {
                let since = now;
                now += ms(if "W-".contains(event) { 300 } else { 0 });
                match event {
                    'r' => rivals.refused(ms(2), None),
                    'l' => rivals.refused(ms(2), Some(Holder::Somebody)),
                    'x' => rivals.refused(ms(2), Some(Holder::Nobody)),
                    'e' => rivals.refused(ms(2), Some(Holder::Same)),
                    'o' => rivals.overtaken(),
                    'w' | 'd' | 'W' => {
                        rivals.won(ms(2));
                        rivals.released(event == 'd', since, now);
                    }
                    't' => all.push(rivals.told(|most| most).as_millis()),
                    'c' | 's' => all.push(rivals.comes_back(now, event == 's').as_millis()),
                    _ => {}
                }
            }
            assert_eq!(all, waits, "{why}");
        }
    }
}
