//! Caches the reports of the servers behind a Cluster or a caller-managed connection, by each server's ID.
//!
//! A server's full report is expensive to compute. A request can carry a [`Question`], which makes its script
//! append the report unless the cached report is fresh. Only a few requests carry a question at a time, so
//! that a burst stays cheap. The other requests use the cached report, even if it is no longer fresh. If
//! there is none, they share one separate probe. `stamps.rs` sends the questions and the probes.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Shared, WeakShared},
};
use redlock_core::{
    admission::UptimeReading,
    node::{Answer, ServerInfo, Unpinned, Uptime},
};

use crate::{
    client::{Access, LeadsTo},
    first_reports::FirstReports,
    info::Report,
    known_server::{PROBE_INTERVAL, now},
};

/// The cached reports of the servers behind one link.
pub(crate) struct ReportCache {
    first_reports: Arc<FirstReports>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The servers that have been used recently, by their IDs.
    servers: HashMap<Vec<u8>, Server>,
    /// The separate probes, by the ID of the server that they are meant for.
    probes: HashMap<Vec<u8>, WeakShared<BoxFuture<'static, ()>>>,
    /// The number of questions in flight.
    questions: usize,
}

struct Server {
    /// The server's details, and when the request for them was sent.
    report: Option<(Arc<ServerInfo>, Instant)>,
    /// The server's latest stamp.
    reading: UptimeReading,
    /// Whether the server has restarted and kept its ID.
    has_restarted: bool,
}

impl Server {
    fn new(reading: UptimeReading) -> Self {
        Self { report: None, reading, has_restarted: false }
    }

    /// Returns the server's details if they are younger than `max_age` at `now`.
    fn details(&self, max_age: Duration, now: Instant) -> Option<&Arc<ServerInfo>> {
        self.report.as_ref().filter(|(_, sent)| now < *sent + max_age).map(|(info, _)| info)
    }

    fn is_recent(&self, now: Instant) -> bool {
        now < self.reading.sent + MAX_AGE
    }
}

/// The permission for one request to ask for its server's report.
pub(crate) struct Question<'a> {
    reports: &'a ReportCache,
    /// The servers that need not report, in the format of
    /// [`Script::stamped`](crate::scripts::Script::stamped).
    pub(crate) fresh: String,
}

impl ReportCache {
    pub(crate) fn new(first_reports: Arc<FirstReports>) -> Self {
        Self { first_reports, state: Mutex::default() }
    }

    /// Returns a question for a request that starts at `now`, unless enough questions are in flight or the
    /// request's server is expected to have a fresh report.
    pub(crate) fn question(&self, leads_to: LeadsTo, now: Instant) -> Option<Question<'_>> {
        let mut state = self.state();
        let recent = || state.servers.iter().filter(|(_, server)| server.is_recent(now));
        let fresh = || recent().filter(|(_, server)| server.details(PROBE_INTERVAL, now).is_some());
        // In a Cluster, the request's keys may be on a shard without a report. A question doubles the
        // request's length, but a separate probe would make a call to a distant shard miss its timeout.
        let expects_fresh = || leads_to != LeadsTo::Cluster && fresh().count() == recent().count().max(1);
        if state.questions == MAX_QUESTIONS || expects_fresh() {
            return None;
        }
        let mut list = String::new();
        for (id, _) in fresh() {
            list.extend(["<", &String::from_utf8_lossy(id.get(..ID_PREFIX_LEN).unwrap_or(id)), ">"]);
        }
        state.questions += 1;
        Some(Question { reports: self, fresh: list })
    }

    /// Records a stamp from the server with this ID. If the server has restarted, its report is discarded.
    pub(crate) fn record_use(&self, id: &[u8], reading: UptimeReading) {
        let servers = &mut self.state().servers;
        let Some(server) = servers.get_mut(id) else {
            servers.retain(|_, server| server.is_recent(reading.sent));
            return drop(servers.insert(id.to_vec(), Server::new(reading)));
        };
        if server.reading.advance(reading, now()) {
            (server.report, server.has_restarted) = (None, true);
        }
    }

    /// Returns the details of the server with this ID, unless they are missing or too old at `now`.
    pub(crate) fn get(&self, id: &[u8], now: Instant) -> Option<Arc<ServerInfo>> {
        self.state().servers.get(id)?.details(MAX_AGE, now).cloned()
    }

    /// Caches the report of the server with this ID, which answered a request that was `sent` at this time.
    /// The report is ignored unless [`record_use`](Self::record_use) has been called for that server.
    pub(crate) fn record(&self, id: &[u8], report: &[u8], sent: Instant, access: Access) {
        let now = now();
        let mut report = Report::parse(report, sent, now);
        let (uptime, info) = (report.facts(now).uptime.at_least(), report.info_mut());
        access.add_to(info);
        self.first_reports.apply(info, uptime, sent, now);
        let is_newer = self.first_reports.is_newer(id, uptime, sent, now);
        let servers = &mut self.state().servers;
        let Some(server) = servers.get_mut(id) else { return };
        let is_replacement = server.has_restarted || is_newer;
        (info.id, info.unpinned) =
            (None, Some(Unpinned { is_replacement, may_be_local: access.hides_address }));
        server.report = Some((report.info, sent));
    }

    /// Returns the running probe for the server with this ID, or else the probe that `start` returns. The
    /// requests that wait for a probe drive it together, so it does not stall if one of their callers stops
    /// polling.
    pub(crate) fn shared_probe(
        &self,
        id: &[u8],
        start: impl FnOnce() -> BoxFuture<'static, ()>,
    ) -> Shared<BoxFuture<'static, ()>> {
        let probes = &mut self.state().probes;
        if let Some(running) = probes.get(id).and_then(WeakShared::upgrade).filter(|it| it.peek().is_none()) {
            return running;
        }
        let probe = start().shared();
        probes.retain(|_, probe| probe.upgrade().is_some());
        probes.extend(probe.downgrade().map(|weak| (id.to_vec(), weak)));
        probe
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Question<'_> {
    fn drop(&mut self) {
        self.reports.state().questions -= 1;
    }
}

/// Returns the answer for a reply whose server has no report.
pub(crate) fn without_report<T>(reply: T) -> Answer<T> {
    let mut unknown = ServerInfo::default();
    unknown.unpinned = Some(Unpinned::default());
    Answer::new(reply, Some(Arc::new(unknown)), Uptime::Pending)
}

/// How many requests can ask for a report at the same time.
const MAX_QUESTIONS: usize = 16;
/// How many digits of each ID a question lists. The script compares as many.
const ID_PREFIX_LEN: usize = 8;
/// The age at which a cached report is no longer used, and a server no longer counts as recently used.
const MAX_AGE: Duration = Duration::from_mins(1);

#[cfg(test)]
mod tests {
    use super::*;

    fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn record_use(reports: &ReportCache, id: &str, uptime: u64, sent: Instant) {
        reports.record_use(id.as_bytes(), UptimeReading { uptime: Some(s(uptime)), sent });
    }

    /// Records a reply with a report, and returns whether its server counts as a replacement.
    fn record(reports: &ReportCache, id: &str, uptime: u64, sent: Instant) -> bool {
        record_use(reports, id, uptime, sent);
        let report = format!("uptime_in_seconds:{uptime}\nredis_mode:cluster");
        reports.record(id.as_bytes(), report.as_bytes(), sent, Access::default());
        reports.get(id.as_bytes(), sent).unwrap().unpinned.unwrap().is_replacement
    }

    #[test]
    fn single_server_is_asked_only_when_its_report_is_due() {
        let (reports, start) = (ReportCache::new(Arc::default()), now());
        let asks = |at| reports.question(LeadsTo::Unknown, at).is_some();
        assert!(asks(start));
        record(&reports, "a", 100, start);
        let times = [start + PROBE_INTERVAL / 2, start + PROBE_INTERVAL, start + MAX_AGE];
        assert_eq!(times.map(asks), [false, true, true]);
        assert_eq!(times.map(|at| reports.get(b"a", at).is_some()), [true, true, false]);
    }

    #[test]
    fn server_that_has_not_been_used_recently_causes_no_question() {
        let (reports, start) = (ReportCache::new(Arc::default()), now());
        record(&reports, "idle", 100, start);
        record(&reports, "busy", 100, start);
        record(&reports, "busy", 159, start + s(59));
        assert_eq!(
            [59, 60].map(|at| reports.question(LeadsTo::Unknown, start + s(at)).is_some()),
            [true, false]
        );
    }

    #[test]
    fn few_requests_to_a_cluster_ask_at_a_time_and_they_list_the_fresh_shards() {
        let (reports, start) = (ReportCache::new(Arc::default()), now());
        record(&reports, "0123456789", 100, start);
        let ask = || reports.question(LeadsTo::Cluster, start);
        let questions: Vec<_> = (0..100).map_while(|_| ask()).collect();
        assert_eq!((questions.len(), &*questions[0].fresh), (MAX_QUESTIONS, "<01234567>"));
        drop(questions);
        assert!(ask().is_some());
    }

    #[test]
    fn only_a_server_that_started_after_the_first_reply_is_a_replacement() {
        let (reports, start) = (ReportCache::new(Arc::default()), now());
        let later = start + s(30);
        let found = [("first", 0, start), ("first", 0, later), ("old", 40, later), ("new", 20, later)]
            .map(|(id, uptime, sent)| record(&reports, id, uptime, sent));
        assert_eq!(found, [false, false, false, true]);
    }

    #[test]
    fn server_that_restarts_with_the_same_id_loses_its_report_and_is_a_replacement() {
        let (reports, start) = (ReportCache::new(Arc::default()), now() - s(1));
        record(&reports, "a", 100, start);
        record_use(&reports, "a", 0, start + s(1));
        assert!(reports.get(b"a", start + s(1)).is_none() && record(&reports, "a", 0, start + s(1)));
    }
}
