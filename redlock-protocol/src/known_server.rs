//! Remembers what the server behind one connection has reported, if the node opened that connection itself.
//!
//! The lock manager needs the server's identity, so that a server that is listed as two nodes gets only one
//! vote. It needs the uptime for the restart guard, which denies a vote to a recently restarted server,
//! because that server may have lost its locks. The report also says whether the server evicts keys, and
//! which commands the Redis user may call. `probe.rs` fetches the report.
//!
//! A server's settings can change at any time, so the probe is repeated every 5 s. Probes are sent together
//! with lock requests, so they usually cost no extra round trip, and an idle connection carries none.
#![cfg_attr(not(fuzzing), allow(unreachable_pub, reason = "only the `fuzzing` module exports this type"))]

use std::{
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use redlock_core::{
    BackendError,
    node::{Answer, Uptime},
};

use crate::{
    client::Access,
    command::Removal,
    denial::{is_denied, retryable_denial, sentinel_error},
    info::Report,
    trial::{Next, Trial},
};

/// What is known about the server behind one connection.
///
/// Each connection has a separate record, because the next connection may lead to a different server, or to
/// the same server after a restart. A reply gets the facts of the connection that carried it, so an old
/// server's details never describe a new connection.
#[derive(Debug, Default)]
pub struct KnownServer {
    known: Mutex<Known>,
}

/// The mutable state of a [`KnownServer`].
#[derive(Debug, Default)]
struct Known {
    /// The server's answer to a probe, or `None` if the server still has to be probed.
    report: Option<Report>,
    /// When the next probe is due, which is one `PROBE_INTERVAL` after a request last decided to send one.
    /// `None` lets the next request send a probe immediately.
    next_probe: Option<Instant>,
    /// The hashes of the scripts that have run on this connection, and that should therefore be in the
    /// server's script cache.
    scripts: Vec<&'static str>,
    /// Whether this connection may release locks natively.
    trial: Trial,
    access: Access,
    /// The connection's number, once it is open.
    number: Option<u64>,
}

impl KnownServer {
    /// Records that the connection has opened, and returns its number. The numbers are positive, and grow
    /// across all connections of this process.
    pub(crate) fn record_opening(&self, access: Access) -> u64 {
        static NEXT_NUMBER: AtomicU64 = AtomicU64::new(1);
        let (number, mut known) = (NEXT_NUMBER.fetch_add(1, Ordering::Relaxed), self.known());
        (known.access, known.number) = (access, Some(number));
        number
    }

    /// Returns `true` if this is the record of the connection with this number.
    pub(crate) fn is_behind(&self, number: u64) -> bool {
        self.known().number == Some(number)
    }

    /// Returns the server's facts at `now`. The uptime is pending if the server has not answered a probe.
    pub(crate) fn facts(&self, now: Instant) -> Answer<()> {
        let pending = || Answer::new((), None, Uptime::Pending);
        self.known().report.as_ref().map_or_else(pending, |report| report.facts(now))
    }

    /// Returns the server's facts, unless a request that starts at `now` needs a probe.
    pub(crate) fn fresh_facts(&self, now: Instant) -> Option<Answer<()>> {
        let known = self.known();
        Some(known.report.as_ref().filter(|_| !known.is_probe_due(now))?.facts(now))
    }

    /// Decides whether a request that starts at `now` sends a probe. Only one request in each
    /// `PROBE_INTERVAL` does so.
    pub(crate) fn should_probe(&self, now: Instant) -> bool {
        let mut known = self.known();
        let is_due = known.is_probe_due(now);
        if is_due {
            known.next_probe = Some(now + PROBE_INTERVAL);
        }
        is_due
    }

    /// Lets the next request send a probe, because the last probe got no answer.
    pub(crate) fn probe_again(&self) {
        self.known().next_probe = None;
    }

    /// Records the answer to a probe that was `sent` at this time.
    pub(crate) fn record(&self, sent: Instant, mut report: Report) {
        let known = &mut *self.known();
        let info = report.info_mut();
        known.access.add_to(info);
        info.connection = known.number;
        // A sharding proxy routes each probe by its keys, and another shard must not look like a failover.
        if let Some(id) = known.report.as_ref().and_then(|old| old.info.id.clone()) {
            info.id = Some(id);
        }
        known.report = Some(report);
        known.next_probe = known.next_probe.max(Some(sent + PROBE_INTERVAL));
    }

    /// Returns `true` if the server has answered a probe.
    pub(crate) fn has_report(&self) -> bool {
        self.known().report.is_some()
    }

    /// Returns `true` if the server has answered a probe, and its report satisfies `predicate`.
    pub(crate) fn report_matches(&self, predicate: impl FnOnce(&Report) -> bool) -> bool {
        self.known().report.as_ref().is_some_and(predicate)
    }

    /// Counts a release. Returns the server's native command if this release starts the trial or is
    /// native.
    pub(crate) fn next_release(&self) -> Option<(Removal, Next)> {
        let known = &mut *self.known();
        Some((known.report.as_ref()?.removal?, known.trial.next()?))
    }

    /// Ends the native releases on this connection.
    pub(crate) fn keep_release_script(&self) {
        self.known().trial = Trial::Denied;
    }

    /// Returns `true` if the script can be sent as `EVALSHA`: the server has already run it, and the Redis
    /// user may call that command.
    pub(crate) fn has_script(&self, hash: &str) -> bool {
        let known = self.known();
        known.report.as_ref().is_some_and(|report| report.takes_hashes) && known.scripts.contains(&hash)
    }

    /// Records that the server has run the script with this hash, and so has cached it.
    pub(crate) fn record_script(&self, hash: &'static str) {
        let scripts = &mut self.known().scripts;
        if !scripts.contains(&hash) {
            scripts.push(hash);
        }
    }

    /// Stops using `SET` and `EVALSHA` on this connection, so that requests are sent as full scripts with
    /// `EVAL`. The change lasts until another probe replaces the report.
    pub(crate) fn fall_back_to_full_scripts(&self) {
        let mut known = self.known();
        // The server may have flushed its scripts, and the next report allows `EVALSHA` again.
        known.scripts.clear();
        if let Some(report) = &mut known.report {
            (report.has_set, report.takes_hashes) = (false, false);
        }
    }

    /// Handles the denial of `SET` or `EVALSHA` by a server whose probe had reported that it allows them.
    ///
    /// A proxy may have switched to another server, so requests fall back to full scripts. The error is
    /// marked as unsent and rerouted, which makes the lock manager resend the request. Only the lock manager
    /// can resend safely, because it knows whether a release has been sent in the meantime.
    pub(crate) fn handle_denial(&self, error: &BackendError) -> BackendError {
        self.fall_back_to_full_scripts();
        retryable_denial(error).unsent().rerouted()
    }

    /// Adds advice to a request's error if the server denied `EVAL` because it is a Sentinel. The error alone
    /// does not show the cause, so this relies on the server's report. Other errors are returned unchanged.
    pub(crate) fn explain_error(&self, error: BackendError) -> BackendError {
        let is_sentinel = self.report_matches(|report| report.is_sentinel);
        if is_sentinel && is_denied("EVAL", &error) { sentinel_error(&error) } else { error }
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Known {
    fn is_probe_due(&self, now: Instant) -> bool {
        self.next_probe.is_none_or(|due| now >= due)
    }
}

/// Returns how long a probe may take if its request has had its reply, and has `timeout` left.
///
/// A request returns only when its probe has finished too. If the probe could take the whole timeout, a slow
/// probe would make the request time out even though the server had granted the lock.
pub(crate) fn probe_timeout(timeout: Duration) -> Duration {
    timeout - timeout / 8
}

/// Returns the real time, even if the lock manager uses a paused or simulated clock. A server's uptime
/// advances in real time.
pub(crate) fn now() -> Instant {
    Instant::now()
}

/// The age at which a server's report is refreshed.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "0123456789abcdef0123456789abcdef01234567";

    fn report(id: &str) -> Report {
        Report::parse(format!("run_id:{id}\nuptime_in_seconds:11\nevalsha:1").as_bytes(), now(), now())
    }

    #[test]
    fn server_keeps_its_first_id_for_as_long_as_the_connection_lasts() {
        let server = KnownServer::default();
        for id in [ID, &ID.replace('0', "1")] {
            server.record(now(), report(id));
            assert_eq!(server.facts(now()).server.unwrap().id.as_deref(), Some(ID));
        }
    }

    #[test]
    fn one_request_probes_the_server_every_5_s() {
        let (server, start) = (KnownServer::default(), now());
        assert_eq!([server.should_probe(start), server.should_probe(start)], [true, false]);
        assert!(server.fresh_facts(start).is_none() && server.facts(start).uptime == Uptime::Pending);
        server.record(start, report(ID));
        let due = start + PROBE_INTERVAL;
        assert!(
            server.fresh_facts(due - Duration::from_nanos(1)).is_some() && server.fresh_facts(due).is_none()
        );
        assert_eq!([server.should_probe(due), server.should_probe(due)], [true, false]);
    }

    /// A probe can accompany the request that finds the script cache flushed. The probe's answer allows
    /// `EVALSHA` again, just before the request is resent.
    #[test]
    fn probe_after_a_script_flush_does_not_bring_back_the_flushed_scripts() {
        let server = KnownServer::default();
        server.record(now(), report(ID));
        server.record_script("hash");
        assert!(server.has_script("hash"));
        server.fall_back_to_full_scripts();
        server.record(now(), report(ID));
        assert!(!server.has_script("hash"));
        server.record_script("hash");
        assert!(server.has_script("hash"), "a script that has run again is cached again");
    }
}
