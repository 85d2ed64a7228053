//! When a lock that is kept alive is extended, and for how long.

use std::time::{Duration, Instant};

use crate::rules::drift::{Drift, Ttl};

/// How one lock is kept alive. Its moments count from the last success, not from the remaining validity: a
/// third of the rest, again and again, would approach the deadline without ever reaching it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Renewal {
    ttl: Ttl,
    /// What the moments are shares of: the TTL, or less when drift takes so much of it that the validity would
    /// end before half of the TTL has passed.
    span: Duration,
    /// When the lock has been held for long enough.
    until: Option<Instant>,
}

impl Renewal {
    pub(crate) fn new(ttl: Ttl, drift: Drift, until: Option<Instant>) -> Self {
        let span = ttl.get().min(drift.validity(ttl) * 3 / 2).max(SHORTEST_SPAN);
        Self { ttl, span, until }
    }

    pub(crate) fn until(&self) -> Option<Instant> {
        self.until
    }

    /// When the first extension is due. `start` is when the round of the present validity began, if that was
    /// for the TTL. A longer validity is no reason to wait longer: nodes may lose the keys all the same, and
    /// an extension puts them back. `draw` returns a random number from 0 to its argument.
    pub(crate) fn first(&self, now: Instant, start: Instant, draw: impl FnOnce(u64) -> u64) -> Instant {
        self.next(start.min(now), draw)
    }

    /// When the next extension is due, after one that began at `start`.
    pub(crate) fn next(&self, start: Instant, draw: impl FnOnce(u64) -> u64) -> Instant {
        let (earliest, latest) = (self.span / EARLIEST_SHARE, self.span / LATEST_SHARE);
        let spread = u64::try_from((latest - earliest).as_nanos()).unwrap_or(u64::MAX);
        start + earliest + Duration::from_nanos(draw(spread))
    }

    /// When the next extension is due, after one that failed.
    pub(crate) fn retry(&self, now: Instant) -> Instant {
        now + self.span / TRIES_PER_SPAN
    }

    /// How long an extension may wait for replies with this remaining validity: half of it, so that there is
    /// time for another try, or all of it when another try would come too late.
    pub(crate) fn timeout(&self, left: Duration) -> Duration {
        if left / 2 > self.span / TRIES_PER_SPAN { left / 2 } else { left }
    }

    /// Returns the TTL of an extension at `now`, or `None` once the maximum hold has passed.
    pub(crate) fn ttl(&self, now: Instant) -> Option<Ttl> {
        self.until.is_none_or(|until| now < until).then_some(self.ttl)
    }
}

/// An extension comes a third of the span after the last one ...
const EARLIEST_SHARE: u32 = 3;
/// ... or up to a half of it.
const LATEST_SHARE: u32 = 2;
const TRIES_PER_SPAN: u32 = 10;
/// No lock is extended again and again without a pause, however short it is.
const SHORTEST_SPAN: Duration = Duration::from_micros(300);

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn renewal(until: Option<Instant>) -> Renewal {
        let drift = Drift::new(0.01).unwrap();
        Renewal::new(Ttl::new(seconds(30), drift).unwrap(), drift, until)
    }

    #[allow(clippy::disallowed_methods)]
    fn some_instant() -> Instant {
        Instant::now()
    }

    fn first(_: u64) -> u64 {
        0
    }

    fn last(max: u64) -> u64 {
        max
    }

    #[test]
    fn extensions_come_after_a_third_to_a_half_of_the_ttl_however_long_they_take() {
        let (renewal, start) = (renewal(None), some_instant());
        assert_eq!(renewal.first(start + seconds(4), start, first), start + seconds(10));
        assert_eq!(renewal.first(start, start + seconds(50), first), start + seconds(10));
        assert_eq!(renewal.next(start + seconds(10), first), start + seconds(20));
        assert_eq!(renewal.next(start + seconds(20), last), start + seconds(35));
        assert_eq!(renewal.next(start, |max| max / 5), start + seconds(11));
    }

    /// `redlock run` stops its command when a third of the TTL is left, and its manual promises this.
    #[test]
    fn an_outage_of_a_tenth_of_the_ttl_leaves_time_for_an_extension_before_the_last_third() {
        let (renewal, start) = (renewal(None), some_instant());
        let second_try = renewal.retry(renewal.next(start, last));
        let validity = Drift::new(0.01).unwrap().validity(renewal.ttl);
        assert!(second_try - start + seconds(10) < validity);
    }

    #[test]
    fn an_extension_comes_before_the_validity_ends_however_much_of_the_ttl_is_drift() {
        let start = some_instant();
        for (millis, factor) in [(3, 0.01), (4, 0.01), (100, 0.5), (30_000, 0.7), (30_000, 0.999)] {
            let drift = Drift::new(factor).unwrap();
            let ttl = Ttl::new(Duration::from_millis(millis), drift).unwrap();
            let (renewal, validity) = (Renewal::new(ttl, drift, None), drift.validity(ttl));
            let due = renewal.next(start, last) - start;
            assert!(due * 4 <= validity * 3, "{due:?}, with {ttl:?} and {validity:?}");
        }
    }

    #[test]
    fn even_the_shortest_lock_is_not_extended_without_a_pause() {
        let (start, drift) = (some_instant(), Drift::new(0.333_333).unwrap());
        let ttl = Ttl::new(Duration::from_millis(3), drift).unwrap();
        assert!(drift.validity(ttl) < Duration::from_nanos(2_000));
        assert_eq!(Renewal::new(ttl, drift, None).next(start, first), start + Duration::from_micros(100));
    }

    #[test]
    fn an_extension_leaves_time_for_another_while_there_is_any() {
        let renewal = renewal(None);
        assert_eq!(renewal.timeout(seconds(20)), seconds(10));
        assert_eq!(renewal.timeout(seconds(7)), seconds(7) / 2);
        assert_eq!(renewal.timeout(seconds(6)), seconds(6));
        assert_eq!(renewal.timeout(seconds(0)), seconds(0));
    }

    #[test]
    fn a_failed_extension_is_tried_again_at_a_bounded_rate() {
        let start = some_instant();
        assert_eq!(renewal(None).retry(start), start + seconds(3));
    }

    #[test]
    fn extensions_use_the_whole_ttl_until_the_maximum_hold_has_passed() {
        let start = some_instant();
        assert_eq!(renewal(None).ttl(start).map(Ttl::get), Some(seconds(30)));
        let renewal = renewal(Some(start + seconds(100)));
        assert_eq!(renewal.ttl(start + seconds(99)).map(Ttl::get), Some(seconds(30)));
        assert_eq!(renewal.ttl(start + seconds(100)), None);
    }
}
