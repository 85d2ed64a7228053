//! Caches the reports of the servers behind a Cluster or a caller-managed connection, by each server's ID.
//!
//! A server's full report is expensive to compute. A request can carry a [`Question`], which makes its script
//! append the report unless the cached report is fresh. Only a few requests carry a question at a time, so
//! that a burst stays cheap. The other requests use the cached report, even if it is no longer fresh. If
//! there is none, they share one separate probe. `stamps.rs` sends the questions and the probes.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    time::{Duration, Instant},
};

use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Shared, WeakShared},
};
use redlock_core::node::{Answer, LocalAddress, ServerInfo, Unpinned, Uptime};

use crate::{
    client::LeadsTo,
    info::Report,
    known_server::{PROBE_INTERVAL, now},
};

/// The ID of the first server that reported through a node, and the time of that reply.
pub(crate) type FirstReply = OnceLock<(Vec<u8>, Instant)>;

/// The cached reports of the servers behind one link.
pub(crate) struct Reports {
    /// All links of a node share this value.
    first_reply: Arc<FirstReply>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Each server's details by its ID, and when the request for them was sent.
    cached: HashMap<Vec<u8>, (Arc<ServerInfo>, Instant)>,
    /// The separate probes, by the ID of the server that they are meant for.
    probes: HashMap<Vec<u8>, WeakShared<BoxFuture<'static, ()>>>,
    /// The number of questions in flight.
    questions: usize,
}

/// The permission for one request to ask for its server's report.
pub(crate) struct Question<'a> {
    reports: &'a Reports,
    /// The servers that need not report, in the format of
    /// [`Script::stamped`](crate::scripts::Script::stamped).
    pub(crate) fresh: String,
}

impl Reports {
    pub(crate) fn new(first_reply: Arc<FirstReply>) -> Self {
        Self { first_reply, state: Mutex::default() }
    }

    /// Returns a question for a request that starts at `now`, unless enough questions are in flight or the
    /// request's server is expected to have a fresh report.
    pub(crate) fn question(&self, leads_to: LeadsTo, now: Instant) -> Option<Question<'_>> {
        let mut state = self.state();
        let fresh = || state.cached.iter().filter(|(_, (_, sent))| now < *sent + PROBE_INTERVAL);
        // In a Cluster, the request's keys may be on a shard that has never replied.
        let expects_fresh = || leads_to != LeadsTo::Cluster && fresh().count() == state.cached.len().max(1);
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

    /// Returns the details of the server with this ID, unless they are missing or too old at `now`.
    pub(crate) fn get(&self, id: &[u8], now: Instant) -> Option<Arc<ServerInfo>> {
        self.state().cached.get(id).filter(|(_, sent)| now < *sent + MAX_AGE).map(|(info, _)| info.clone())
    }

    /// Caches the report of the server with this ID, which answered a request that was `sent` at this time.
    /// `local_address` is set if the connection is known to be local, and `may_be_local` if it hides its
    /// address.
    pub(crate) fn record(
        &self,
        id: &[u8],
        report: &[u8],
        sent: Instant,
        (local_address, may_be_local): (Option<LocalAddress>, bool),
    ) {
        let now = now();
        let (first_id, first_reply) = self.first_reply.get_or_init(|| (id.to_vec(), now));
        let mut report = Report::parse(report, sent, now);
        // A Cluster refuses requests for its first 2 s, which covers the error in the uptime of its first
        // shards.
        let is_young = |uptime| uptime < sent.saturating_duration_since(*first_reply);
        let is_replacement = id != first_id && report.facts(now).uptime.at_least().is_some_and(is_young);
        let info = report.info_mut();
        (info.id, info.local_address) = (None, local_address);
        info.unpinned = Some(Unpinned { is_replacement, may_be_local });
        let cached = &mut self.state().cached;
        cached.retain(|_, (_, sent)| now < *sent + MAX_AGE);
        cached.insert(id.to_vec(), (report.info, sent));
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
/// The age at which a cached report is no longer used.
const MAX_AGE: Duration = Duration::from_mins(1);

#[cfg(test)]
mod tests {
    use super::*;

    fn record(reports: &Reports, id: &str, uptime: u64, sent: Instant) -> Arc<ServerInfo> {
        reports.record(id.as_bytes(), format!("uptime_in_seconds:{uptime}").as_bytes(), sent, (None, false));
        reports.get(id.as_bytes(), sent).unwrap()
    }

    #[test]
    fn single_server_is_asked_only_when_its_report_is_due() {
        let (reports, start) = (Reports::new(Arc::default()), now());
        let asks = |at| reports.question(LeadsTo::Unknown, at).is_some();
        assert!(asks(start));
        record(&reports, "a", 100, start);
        assert_eq!([start + PROBE_INTERVAL / 2, start + PROBE_INTERVAL].map(asks), [false, true]);
        assert!(
            reports.get(b"a", start + PROBE_INTERVAL).is_some()
                && reports.get(b"a", start + MAX_AGE).is_none()
        );
    }

    #[test]
    fn few_requests_to_a_cluster_ask_at_a_time_and_they_list_the_fresh_shards() {
        let (reports, start) = (Reports::new(Arc::default()), now());
        record(&reports, "0123456789", 100, start);
        let ask = || reports.question(LeadsTo::Cluster, start);
        let questions: Vec<_> = (0..100).map_while(|_| ask()).collect();
        assert_eq!((questions.len(), &*questions[0].fresh), (MAX_QUESTIONS, "<01234567>"));
        drop(questions);
        assert!(ask().is_some());
    }

    #[test]
    fn only_a_server_that_started_after_the_first_reply_is_a_replacement() {
        let (reports, start) = (Reports::new(Arc::default()), now());
        let later = start + Duration::from_secs(30);
        let found = [("first", 0, start), ("first", 0, later), ("old", 40, later), ("new", 20, later)]
            .map(|(id, uptime, sent)| record(&reports, id, uptime, sent).unpinned.unwrap().is_replacement);
        assert_eq!(found, [false, false, false, true]);
    }
}
