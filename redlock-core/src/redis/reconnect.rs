//! When a connection to a node is replaced: the public module `reconnect`.

use std::time::{Duration, Instant};

/// Tells a backend when to replace its connection to a server, and how long to wait before it reconnects.
///
/// Keep one `Reconnect` for each server in a [`LockBackend`](crate::LockBackend) that connects on demand. It
/// solves two problems:
///
/// * **Dead connections.** A firewall or proxy can drop a connection without telling the client. The only
///   symptom is that replies stop. If a request times out and no reply arrives in the next 2 s,
///   [`is_silent`](Self::is_silent) tells you to replace the connection.
/// * **Reconnection storms.** Clients must not flood a server that closes every connection, but they should
///   find a restarted server quickly. [`begin`](Self::begin) therefore spaces out connection attempts with a
///   backoff that starts at 50 ms and doubles with each attempt, up to 500 ms. The backoff is reset once a
///   connection has worked for 1 s.
///
/// # Examples
///
/// ```
/// use std::time::{Duration, Instant};
/// use redlock_core::reconnect::Reconnect;
///
/// let mut reconnect = Reconnect::new();
/// let now = Instant::now();
///
/// // The first attempt starts immediately. If it fails, the second attempt has to wait.
/// assert_eq!(reconnect.begin(now), Duration::ZERO);
/// assert_eq!(reconnect.begin(now), Duration::from_millis(50));
/// reconnect.connected();
///
/// // A request times out, and no reply arrives afterwards.
/// reconnect.given_up(now + Duration::from_secs(1));
/// assert!(reconnect.is_silent(now + Duration::from_secs(4)));
/// ```
#[derive(Clone, Debug, Default)]
pub struct Reconnect {
    /// When the last connection was started.
    begun: Option<Instant>,
    /// How long after that the next one may be started.
    pause: Duration,
    /// Since when requests have been given up, and none got a reply.
    silent_since: Option<Instant>,
}

impl Reconnect {
    /// Creates the state for a server to which the backend has not connected yet.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Records a connection attempt, and returns how long to wait before you start the attempt.
    ///
    /// The backoff for the next attempt counts from the end of that wait.
    ///
    /// Do not use the new connection until the server has sent something over it. Any reply will do. A
    /// successful TCP handshake is not enough, because the kernel accepts connections even while the server
    /// process is paused.
    pub fn begin(&mut self, now: Instant) -> Duration {
        let delay = self.delay(now);
        self.begun = Some(now + delay);
        self.pause = (2 * self.pause).clamp(MIN_PAUSE, MAX_PAUSE);
        self.silent_since = None;
        delay
    }

    /// Records that a new connection is ready. Requests that timed out earlier no longer make
    /// [`is_silent`](Self::is_silent) return `true`.
    pub fn connected(&mut self) {
        self.silent_since = None;
    }

    /// Records that a reply arrived on the current connection.
    pub fn answered(&mut self, now: Instant) {
        self.answered_at(|| now);
    }

    /// As [`Reconnect::answered`]. The clock is read only while the connection is new.
    pub(crate) fn answered_at(&mut self, now: impl FnOnce() -> Instant) {
        self.silent_since = None;
        // One reply is not enough: a server that closes after each reply would get a connection for each
        // request.
        if !self.pause.is_zero() && self.begun.is_some_and(|begun| now() >= begun + STEADY) {
            self.pause = Duration::ZERO;
        }
    }

    /// Records that the backend stopped waiting for a reply on the current connection, usually after a
    /// timeout.
    pub fn given_up(&mut self, now: Instant) {
        self.silent_since.get_or_insert(now);
    }

    /// Returns `true` if the current connection is unresponsive and should be replaced.
    ///
    /// A connection is unresponsive if no reply has arrived for more than 2 s after a call to
    /// [`given_up`](Self::given_up). A connection that is merely idle is not unresponsive.
    #[must_use]
    pub fn is_silent(&self, now: Instant) -> bool {
        self.silent_since.is_some_and(|since| now.saturating_duration_since(since) > MAX_SILENCE)
    }

    /// Returns `true` if the backoff has passed, so that a connection attempt could start immediately.
    ///
    /// Call this method before you close a working connection because of
    /// [`Connection::Replace`](crate::redis::Connection::Replace). If this method returns `false`, keep the
    /// connection for now, so that requests do not have to wait for the backoff.
    #[must_use]
    pub fn may_begin(&self, now: Instant) -> bool {
        self.delay(now).is_zero()
    }

    fn delay(&self, now: Instant) -> Duration {
        self.begun.map_or(Duration::ZERO, |begun| (begun + self.pause).saturating_duration_since(now))
    }
}

const MIN_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_millis(500);
/// A connection that still gets replies at this age counts as good.
const STEADY: Duration = Duration::from_secs(1);
const MAX_SILENCE: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    /// Any time will do.
    #[allow(clippy::disallowed_methods, reason = "the start of a test's own time")]
    fn some_time() -> Instant {
        Instant::now()
    }

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn a_request_given_up_while_connecting_does_not_count_against_the_connection() {
        let mut reconnect = Reconnect::new();
        let now = some_time();
        reconnect.begin(now);
        reconnect.given_up(now + ms(100));
        reconnect.connected();
        assert!(!reconnect.is_silent(now + ms(5_000)));
        reconnect.given_up(now + ms(5_000));
        assert!(reconnect.is_silent(now + ms(7_001)));
    }

    #[test]
    fn failed_connects_are_retried_after_growing_but_bounded_pauses() {
        let mut reconnect = Reconnect::new();
        let mut now = some_time();
        let delays: Vec<_> = (0..8)
            .map(|_| {
                let delay = reconnect.begin(now);
                now += delay;
                delay
            })
            .collect();
        assert_eq!(delays, [0, 50, 100, 200, 400, 500, 500, 500].map(ms));
    }

    #[test]
    fn a_reply_alone_does_not_end_the_pauses_but_a_connection_that_served_does() {
        let mut reconnect = Reconnect::new();
        let start = some_time();
        for number in 0..10 {
            reconnect.begin(start + ms(1_000 * number));
            reconnect.answered(start + ms(1_000 * number + 1));
        }
        assert_eq!(reconnect.begin(start + ms(9_002)), ms(498));
        let begun = start + ms(9_500);
        assert!(!reconnect.may_begin(begun + ms(1)));
        reconnect.answered(begun + ms(1_000));
        assert!(reconnect.may_begin(begun + ms(1_000)));
        assert_eq!(reconnect.begin(begun + ms(1_001)), ms(0));
    }

    #[test]
    fn a_connection_is_silent_after_two_seconds_without_a_reply_and_the_next_one_starts_anew() {
        let mut reconnect = Reconnect::new();
        let start = some_time();
        reconnect.begin(start);
        reconnect.answered(start);
        reconnect.given_up(start + ms(10));
        reconnect.given_up(start + ms(1_900));
        reconnect.answered(start + ms(2_000));
        assert!(!reconnect.is_silent(start + ms(5_000)), "an idle one is not silent");
        reconnect.given_up(start + ms(3_000));
        reconnect.given_up(start + ms(4_000));
        assert!(!reconnect.is_silent(start + ms(5_000)));
        assert!(reconnect.is_silent(start + ms(5_001)));
        reconnect.begin(start + ms(5_001));
        assert!(!reconnect.is_silent(start + ms(9_000)));
    }
}
