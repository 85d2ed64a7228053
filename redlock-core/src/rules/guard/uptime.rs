//! Notices from a server's uptime that the server has restarted, even if it has kept its ID.

use std::time::{Duration, Instant};

/// The uptime that a server reported in its latest reply.
#[derive(Clone, Copy, Debug)]
pub struct UptimeReading {
    /// A lower bound on the uptime, if the reply had one.
    pub uptime: Option<Duration>,
    /// When the request for that reply was sent.
    pub sent: Instant,
}

impl UptimeReading {
    /// Replaces this reading with `next`, and returns whether the server has restarted between the two. A
    /// late reply to an earlier request is ignored.
    ///
    /// A clock that steps back lowers the uptime too. A fall therefore shows a restart only if the server
    /// seems at `now` to have started after its previous reply.
    pub fn advance(&mut self, next: Self, now: Instant) -> bool {
        let has_restarted =
            self.falls_to(next) && next.uptime < Some(now.saturating_duration_since(self.sent));
        if next.sent >= self.sent {
            *self = next;
        }
        has_restarted
    }

    /// Returns whether `next` is a later reading whose uptime is lower by more than the uptime's error.
    #[must_use]
    pub fn falls_to(self, next: Self) -> bool {
        let is_lower = |(uptime, before): (_, Duration)| uptime < before.saturating_sub(UPTIME_ERROR);
        next.uptime.zip(self.uptime).is_some_and(is_lower) && next.sent >= self.sent
    }
}

/// How far a lower bound on the uptime can be below the truth, if the server reports whole seconds.
const UPTIME_ERROR: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods)]
    fn restart_needs_a_fall_of_over_2_s_to_below_the_time_since_the_previous_reply() {
        let (start, s) = (Instant::now(), Duration::from_secs);
        let reading = |uptime: Option<u64>, at| UptimeReading { uptime: uptime.map(s), sent: start + s(at) };
        for (case, next, expected) in [
            ("a restart", reading(Some(7), 120), true),
            ("the uptime's error", reading(Some(8), 120), false),
            ("a clock that stepped back", reading(Some(5), 105), false),
            ("a clock that stepped back to before the start", reading(None, 120), false),
            ("a late reply", reading(Some(0), 99), false),
        ] {
            assert_eq!(
                reading(Some(10), 100).advance(next, next.sent.max(start + s(101))),
                expected,
                "{case}"
            );
        }
    }
}
