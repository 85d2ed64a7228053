//! Remembers what each server behind a Cluster or a caller-managed connection reported first.
//!
//! The restart guard judges every reply of such a node anew, but `INFO` stops showing how a server started. A
//! rewrite of the append-only file hides what the server loaded, and a replica can attach at any time. The
//! first report therefore stands for the whole server process, as it does over a URL.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, OnceLock, PoisonError},
    time::{Duration, Instant},
};

use redlock_core::{
    admission::{LONGEST_WAIT, UptimeReading},
    node::{ServerInfo, StartedFrom},
};

/// The first reports of one node's servers. All links of the node share this value.
#[derive(Default)]
pub(crate) struct FirstReports {
    /// The ID of the first server that reported, and the time of that reply.
    first_reply: OnceLock<(Vec<u8>, Instant)>,
    processes: Mutex<HashMap<Arc<str>, Start>>,
}

/// What a server process reported about its start.
#[derive(Clone, Copy)]
struct Start {
    started_from: Option<StartedFrom>,
    may_fail_over: bool,
    has_had_file: bool,
    /// The lower bound on the uptime at the time `reported`.
    uptime: Duration,
    reported: Instant,
}

impl FirstReports {
    /// Returns whether the server with this ID may have started after the node's first reply. The server
    /// reported `uptime` for a request that was `sent` at this time, and its reply arrived `now`.
    pub(crate) fn is_newer(&self, id: &[u8], uptime: Option<Duration>, sent: Instant, now: Instant) -> bool {
        let (first_id, first_reply) = self.first_reply.get_or_init(|| (id.to_vec(), now));
        // The uptime is a lower bound, so the last shard of a new Cluster can seem too young, and then waits.
        // With a tolerance, a shard could grant a held lock just after a restart.
        id != first_id && uptime.is_some_and(|uptime| uptime < sent.saturating_duration_since(*first_reply))
    }

    /// Replaces the facts about the server's start with those in the first report of the same process. Does
    /// nothing unless the server has an ID and an uptime, which together identify the process.
    pub(crate) fn apply(&self, info: &mut ServerInfo, uptime: Option<Duration>, sent: Instant, now: Instant) {
        let Some((id, uptime)) = info.id.clone().zip(uptime) else { return };
        let mut processes = self.processes.lock().unwrap_or_else(PoisonError::into_inner);
        // A server can keep its ID when it restarts, but its uptime then falls behind the clock.
        let is_same = |first: &&Start| {
            let expected = first.uptime.saturating_add(sent.saturating_duration_since(first.reported));
            !UptimeReading { uptime: Some(expected), sent }
                .falls_to(UptimeReading { uptime: Some(uptime), sent })
        };
        let first = processes.get(&id).filter(is_same).copied().unwrap_or_else(|| {
            let has_had_file = info.is_persistent == Some(true) && !info.may_have_late_file;
            let ServerInfo { started_from, may_fail_over, .. } = *info;
            let first = Start { started_from, may_fail_over, has_had_file, uptime, reported: now };
            // No server waits for longer, so drop older entries.
            processes.retain(|_, start| now < start.reported + LONGEST_WAIT);
            processes.insert(id, first);
            first
        });
        (info.started_from, info.may_fail_over) = (first.started_from, first.may_fail_over);
        info.may_have_late_file = !first.has_had_file;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::known_server::now;

    fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// Returns the report of a server that has reloaded its append-only file.
    fn reloaded(id: Option<&str>) -> ServerInfo {
        let mut info = ServerInfo::default();
        (info.id, info.is_persistent) = (id.map(Arc::from), Some(true));
        info.started_from = Some(StartedFrom::AppendOnlyFile);
        info
    }

    /// Returns the report of a server that has a replica, and has rewritten its file.
    fn rewritten(id: Option<&str>) -> ServerInfo {
        let mut info = reloaded(id);
        (info.started_from, info.may_have_late_file, info.may_fail_over) = (None, true, true);
        info
    }

    /// Applies `first` at an uptime of 10 s, and returns what becomes of `second` 30 s later.
    fn after(mut first: ServerInfo, mut second: ServerInfo, uptime: u64) -> ServerInfo {
        let (reports, start) = (FirstReports::default(), now());
        reports.apply(&mut first, Some(s(10)), start, start);
        reports.apply(&mut second, Some(s(uptime)), start + s(30), start + s(30));
        second
    }

    #[test]
    fn first_report_stands_for_the_whole_process() {
        let id = Some("a");
        assert_eq!(after(reloaded(id), rewritten(id), 39), reloaded(id));
        assert_eq!(after(rewritten(id), reloaded(id), 39), rewritten(id));
    }

    #[test]
    fn another_or_unidentified_process_is_judged_by_its_own_report() {
        for (first, second, uptime) in
            [(Some("a"), Some("b"), 40), (Some("a"), Some("a"), 25), (None, None, 40)]
        {
            assert_eq!(after(reloaded(first), rewritten(second), uptime), rewritten(second));
        }
    }

    #[test]
    fn file_that_is_turned_on_later_counts_as_late() {
        let mut without_file = reloaded(Some("a"));
        (without_file.is_persistent, without_file.started_from) = (Some(false), Some(StartedFrom::Nothing));
        let info = after(without_file, reloaded(Some("a")), 40);
        assert!(info.may_have_late_file && info.started_from == Some(StartedFrom::Nothing));
    }

    #[test]
    fn shard_that_starts_just_after_the_first_reply_is_newer() {
        let (reports, start) = (FirstReports::default(), now());
        assert!(!reports.is_newer(b"first", Some(s(0)), start, start));
        let sent = start + Duration::from_millis(9_100);
        assert!(reports.is_newer(b"restarted", Some(s(9)), sent, sent));
    }
}
