//! Tests when a server is probed, and what is remembered of its answers.
//!
//! Most tests use `FakeLink`, which simulates reconnections and lets the test choose the result of each
//! probe.

use std::{
    future::ready,
    pin::pin,
    sync::atomic::{AtomicU32, Ordering::Relaxed},
};

use futures_util::future::join_all;
use tokio::task::yield_now;

use super::*;

const ID: &str = "0123456789abcdef0123456789abcdef01234567";

fn failed<T>(kind: BackendErrorKind) -> Result<T, BackendError> {
    Err(BackendError::new(kind, "x"))
}

/// Returns the probe answer of a server with this `run_id` that reports an uptime of 11 s. The lower bound
/// that is derived from that report is 10 s.
fn answer_with_id(id: &str) -> ServerAnswer {
    let now = now();
    ServerAnswer::parse(format!("run_id:{id}\nuptime_in_seconds:11").as_bytes(), now, now)
}

/// A stand-in for `Link` that keeps a `KnownServer` for each simulated connection, and counts the probes.
struct FakeLink {
    current: Mutex<Arc<KnownServer>>,
    /// The record for the next connection, if the test simulates a connection attempt that is in progress.
    next: Mutex<Option<Arc<KnownServer>>>,
    probe_count: AtomicU32,
    /// The result of the next probes: the server's `run_id`, `None` for a reply without details, or an error.
    answer: Mutex<Result<Option<&'static str>, BackendErrorKind>>,
}

impl FakeLink {
    fn new() -> Self {
        let answer = Mutex::new(Ok(Some(ID)));
        Self { current: Mutex::default(), next: Mutex::default(), probe_count: 0.into(), answer }
    }

    fn answer_with(&self, answer: Result<Option<&'static str>, BackendErrorKind>) {
        *self.answer.lock().unwrap() = answer;
    }

    fn reconnect(&self) {
        let next = self.next.lock().unwrap().take().unwrap_or_else(|| self.server().for_next_connection());
        *self.current.lock().unwrap() = next;
    }

    fn server(&self) -> Arc<KnownServer> {
        self.current.lock().unwrap().clone()
    }

    fn id(&self) -> Option<Arc<str>> {
        self.server().info()?.id.clone()
    }

    /// Returns the server's uptime in whole seconds, or the kind of the error.
    fn uptime(&self) -> Result<u64, BackendErrorKind> {
        let uptime = self.server().uptime(now());
        uptime.map(|uptime| uptime.as_secs()).map_err(|error| error.kind())
    }

    /// Runs a request that immediately completes with `answer`. Returns whether the request succeeded, and
    /// the total number of probes so far.
    async fn request(&self, answer: Result<u8, BackendErrorKind>) -> (bool, u32) {
        self.run_request(async { answer.or_else(failed) }).await
    }

    /// Runs `request`, with a probe if one is due. Returns whether the request succeeded, and the total
    /// number of probes so far.
    async fn run_request(
        &self,
        request: impl Future<Output = Result<u8, BackendError>> + Send,
    ) -> (bool, u32) {
        let send_probe = || {
            self.probe_count.fetch_add(1, Relaxed);
            ready(self.answer.lock().unwrap().map(|id| id.map(answer_with_id)).or_else(failed))
        };
        let destination = self.next.lock().unwrap().clone().unwrap_or_else(|| self.server());
        let answer = destination.run_with_probe(|| self.server(), send_probe, request).await;
        (answer.is_ok(), self.probe_count.load(Relaxed))
    }
}

#[tokio::test]
async fn server_details_are_queried_for_each_new_connection() {
    let link = FakeLink::new();
    assert_eq!(link.id(), None);
    assert_eq!(link.request(Ok(1)).await, (true, 1));
    assert_eq!(link.id().as_deref(), Some(ID));
    assert_eq!(link.request(Ok(1)).await, (true, 1));
    link.reconnect();
    link.answer_with(Ok(None));
    assert_eq!(link.request(Ok(1)).await, (true, 2));
    assert_eq!(link.id(), None);
    assert_eq!(link.request(Ok(1)).await, (true, 2));
}

#[tokio::test]
async fn server_details_are_queried_again_after_a_request_that_reconnected() {
    let link = FakeLink::new();
    assert_eq!(link.request(Ok(1)).await, (true, 1));
    let reconnecting = async {
        link.reconnect();
        Ok(1)
    };
    assert_eq!(link.run_request(reconnecting).await, (true, 2));
    assert_eq!(link.request(Ok(1)).await, (true, 2));
}

#[tokio::test]
async fn stalled_query_for_server_details_does_not_block_other_requests() {
    let (server, probe_count) = (Arc::<KnownServer>::default(), AtomicU32::new(0));
    let stalled = server.run_with_probe(|| server.clone(), std::future::pending, async { Ok(()) });
    let mut stalled = std::pin::pin!(stalled);
    assert!(futures_util::FutureExt::now_or_never(stalled.as_mut()).is_none());

    let send_probe = async || {
        probe_count.fetch_add(1, Relaxed);
        Ok(Some(answer_with_id(ID)))
    };
    let requests =
        join_all((0..500).map(|_| server.run_with_probe(|| server.clone(), send_probe, async { Ok(()) })));
    assert!(futures_util::FutureExt::now_or_never(requests).is_some());
    assert!(server.info().is_some());
    assert_eq!(probe_count.into_inner(), 1, "the first answer serves the later requests");
}

#[tokio::test]
async fn request_succeeds_even_if_the_query_for_server_details_is_rejected() {
    let link = FakeLink::new();
    link.answer_with(Err(BackendErrorKind::Rejected));
    for _ in 0..10 {
        assert_eq!(link.request(Ok(1)).await, (true, 1), "a rejected probe must not be repeated");
        assert_eq!(link.uptime(), Err(BackendErrorKind::Rejected));
    }
    link.answer_with(Ok(Some(ID)));
    link.reconnect();
    assert!(link.request(Ok(1)).await.0);
    assert_eq!(link.uptime(), Ok(10));
}

/// A server that fails to answer a probe may only be slow or still loading its data, so a later probe can
/// succeed.
#[tokio::test]
async fn uptime_is_pending_until_three_probes_in_a_row_have_gone_unanswered() {
    use BackendErrorKind::{Indeterminate, Transient};

    for kind in [Transient, Indeterminate] {
        let link = FakeLink::new();
        link.answer_with(Err(kind));
        for (request, error) in (1..).zip([Transient, Transient, Indeterminate]) {
            // The server may close the connection when it is probed. The count must survive that.
            link.reconnect();
            assert_eq!(link.request(Ok(1)).await, (true, request), "{kind}");
            assert_eq!([link.uptime(), link.uptime()], [Err(error); 2], "{kind}");
        }
        link.answer_with(Ok(Some(ID)));
        link.server().known().unanswered().at = now().checked_sub(PROBE_INTERVAL);
        assert_eq!((link.request(Ok(1)).await, link.uptime()), ((true, 4), Ok(10)), "{kind}");
        link.reconnect();
        assert_eq!(link.uptime(), Err(Transient), "an answer resets the count");
    }
}

#[test]
fn unanswered_probes_back_off_and_concurrent_probes_count_once() {
    let (start, mut unanswered) = (now(), Unanswered::default());
    let at = |millis| start + Duration::from_millis(millis);
    (1..100).for_each(|end| unanswered.record(start, at(end)));
    assert_eq!(unanswered.count, 1);
    let mut probes = Vec::new();
    for millis in (100..12_000).step_by(50) {
        if unanswered.allows_probe(at(millis)) {
            unanswered.record(at(millis), at(millis));
            probes.push(millis);
        }
    }
    assert_eq!(probes, [100, 150, 5_150, 10_150]);
}

/// Such a node has no vote without an answer, so a pause would prolong an outage.
#[tokio::test]
async fn server_that_has_answered_before_is_probed_without_a_pause() {
    let link = FakeLink::new();
    assert_eq!(link.request(Ok(1)).await, (true, 1));
    link.reconnect();
    link.answer_with(Err(BackendErrorKind::Indeterminate));
    for request in 2..20 {
        assert_eq!(link.request(Ok(1)).await, (true, request));
    }
}

#[tokio::test]
async fn query_for_server_details_is_repeated_if_it_failed_while_connecting() {
    let link = FakeLink::new();
    *link.next.lock().unwrap() = Some(link.server().for_next_connection());
    link.answer_with(Err(BackendErrorKind::Indeterminate));
    let slow = async {
        yield_now().await;
        link.answer_with(Ok(Some(ID)));
        link.reconnect();
        Ok(1)
    };
    assert_eq!(link.run_request(slow).await, (true, 2));
    assert_eq!(link.id().as_deref(), Some(ID));
}

/// If probes that fail during an outage counted towards the backoff, the server would rarely be probed after
/// it came back.
#[tokio::test]
async fn failures_during_an_outage_do_not_delay_the_next_query_for_server_details() {
    let link = FakeLink::new();
    link.answer_with(Err(BackendErrorKind::Indeterminate));
    for _ in 0..1_000 {
        assert!(!link.request(Err(BackendErrorKind::Indeterminate)).await.0);
    }
    link.answer_with(Ok(Some(ID)));
    assert!(link.request(Ok(1)).await.0);
    assert_eq!(link.id().as_deref(), Some(ID));
}

/// A request that is cancelled never records its probe's result, so the next request must not rely on that
/// probe.
#[tokio::test]
async fn next_request_queries_server_details_again_if_the_first_request_was_cancelled() {
    let link = FakeLink::new();
    {
        let mut first = pin!(link.run_request(std::future::pending()));
        assert!(first.as_mut().now_or_never().is_none());
    }
    assert_eq!(link.probe_count.load(Relaxed), 1);
    assert_eq!(link.request(Ok(1)).await, (true, 2));
    assert_eq!(link.id().as_deref(), Some(ID));
}

/// A new connection may lead to a different server, or to the same server after a restart.
#[tokio::test]
async fn reconnecting_forgets_the_server_identity_and_uptime() {
    let link = FakeLink::new();
    assert!(link.request(Ok(1)).await.0);
    assert_eq!((link.id().as_deref(), link.uptime()), (Some(ID), Ok(10)));
    link.reconnect();
    assert_eq!((link.id(), link.uptime()), (None, Err(BackendErrorKind::Transient)));
    link.answer_with(Err(BackendErrorKind::Indeterminate));
    assert!(link.request(Ok(1)).await.0);
    assert_eq!((link.id(), link.uptime()), (None, Err(BackendErrorKind::Transient)));
}

/// A probe that was in flight during a reconnection may have been answered by the server before it restarted.
#[tokio::test]
async fn server_details_from_the_old_connection_are_ignored_after_reconnecting() {
    let (link, probe_count) = (FakeLink::new(), AtomicU32::new(0));
    let send_probe = || {
        let first = probe_count.fetch_add(1, Relaxed) == 0;
        if first {
            link.reconnect();
        }
        ready(Ok(first.then(|| answer_with_id(ID))))
    };
    // Reconnect only when the probe is polled, so that the probe starts on the old connection and finishes
    // after the reconnection.
    let lazy_probe = || async { send_probe().await };
    assert!(link.server().run_with_probe(|| link.server(), lazy_probe, async { Ok(()) }).await.is_ok());
    assert_eq!(probe_count.into_inner(), 2);
    assert!(link.server().info().is_none());
    assert_eq!(link.server().uptime(now()).unwrap_err().kind(), BackendErrorKind::Rejected);
}

/// Probes a fake server that replies with `script` to the probe script, and with `plain` to a plain `INFO`.
/// An empty string stands for a nil reply. Returns the resulting uptime in whole seconds, and the number of
/// commands that were sent.
async fn run_probe(
    script: Result<&str, BackendErrorKind>,
    plain: Result<&str, BackendErrorKind>,
    is_connected: bool,
) -> (Result<Option<u64>, BackendErrorKind>, u32) {
    let sent = AtomicU32::new(0);
    let send = |command: Command<'_>| {
        sent.fetch_add(1, Relaxed);
        let reply = if command.name() == "INFO" { plain } else { script };
        let read = |text: &str| if text.is_empty() { Reply::Nil } else { Reply::Text(text.into()) };
        ready(reply.map(read).or_else(failed))
    };
    let (server, keys) = (Arc::<KnownServer>::default(), "a".into());
    let answer = server.probe(&keys, now, || is_connected, send).await;
    let uptime = |answer: ServerAnswer| answer.uptime(answer.answered).map(|uptime| uptime.as_secs());
    (answer.map(|answer| answer.and_then(uptime)).map_err(|error| error.kind()), sent.into_inner())
}

#[tokio::test]
async fn info_command_is_sent_directly_if_the_script_that_calls_it_is_refused() {
    use BackendErrorKind::{Indeterminate, Rejected, Transient};

    const REPORTS_UPTIME: Result<&str, BackendErrorKind> = Ok("uptime_in_seconds:11");
    let denied_in_scripts = Ok("refused:ERR This Redis command is not allowed from script");
    let denied_to_user = Ok("refused:ERR The user executing the script can't run this command or subcommand");
    assert_eq!(run_probe(REPORTS_UPTIME, Err(Rejected), true).await, (Ok(Some(10)), 1));
    for no_details in [Ok(""), denied_to_user] {
        assert_eq!(run_probe(no_details, REPORTS_UPTIME, true).await, (Ok(None), 1), "{no_details:?}");
    }
    for (refused, uptime) in [(denied_in_scripts, None), (Err(Rejected), Some(10))] {
        assert_eq!(run_probe(refused, REPORTS_UPTIME, true).await, (Ok(uptime), 2), "{refused:?}");
        for kind in [Rejected, Indeterminate] {
            assert_eq!(run_probe(refused, Err(kind), true).await, (Err(kind), 2), "{refused:?}");
        }
    }
    assert_eq!(run_probe(Err(Indeterminate), REPORTS_UPTIME, true).await, (Err(Indeterminate), 1));
    // Without a connection, the rejection came from connecting or authenticating, so the probe reports a
    // transient error.
    assert_eq!(run_probe(Err(Rejected), REPORTS_UPTIME, false).await, (Err(Transient), 1));
    assert_eq!(run_probe(denied_in_scripts, Err(Rejected), false).await, (Err(Transient), 2));
}

#[tokio::test]
async fn only_a_permission_error_marks_the_server_as_denied() {
    let is_denied = async |script: &str, plain: &str| {
        let send = |command: Command<'_>| {
            let reply = if command.name() == "INFO" { plain } else { script };
            let is_error = !reply.starts_with(INFO_REFUSED_PREFIX);
            ready(if is_error { Err(classify(reply).into()) } else { Ok(Reply::Text(reply.into())) })
        };
        let (server, keys) = (KnownServer::default(), "a".into());
        let answer = server.probe(&keys, now, || true, send).await;
        server.known().record_probe(now(), answer);
        server.info().is_some_and(|info| info.is_denied)
    };
    let (no_permission, unknown) = ("NOPERM this user has no permissions", "ERR unknown command 'INFO'");
    for (script, plain, expected) in [
        ("refused:NOPERM INFO\nset:1", unknown, true),
        ("refused:@user_script: 9: The user executing the script can't run this command", unknown, true),
        (no_permission, no_permission, true),
        (no_permission, unknown, false),
        ("refused:ERR unknown command INFO", no_permission, false),
        ("refused:ERR This Redis command is not allowed from script", no_permission, false),
    ] {
        assert_eq!(is_denied(script, plain).await, expected, "{script}, {plain}");
    }
}

#[test]
fn server_keeps_its_first_id_for_as_long_as_the_connection_lasts() {
    let server = KnownServer::default();
    for id in [ID, &ID.replace('0', "1")] {
        server.known().record_probe(now(), Ok(Some(answer_with_id(id))));
        assert_eq!(server.info().unwrap().id.as_deref(), Some(ID));
    }
}

/// A runtime that is not running can read the answer long after the server has sent it.
#[test]
fn eviction_probe_is_due_again_5_s_after_it_was_sent() {
    let (server, sent) = (KnownServer::default(), now() - PROBE_INTERVAL);
    server.record_eviction_probe(sent, Some(ServerAnswer::parse_eviction(b"maxmemory:0", now())));
    assert!(server.needs_no_probe(sent) && !server.needs_no_probe(now()));
}

#[test]
fn error_for_an_unknown_uptime_advises_a_permission_only_if_it_is_missing() {
    let reports = |text: &str| ServerAnswer::parse(text.as_bytes(), now(), now());
    for (answer, reason) in [
        (ServerAnswer::hidden(now()).denied(), "; grant +info"),
        (ServerAnswer::hidden(now()), ", because INFO does not report it"),
        (reports("role:master"), ", because INFO does not report it"),
        (
            reports("uptime_in_seconds:11").without_info_in_scripts(),
            ", because the server forbids INFO in scripts",
        ),
    ] {
        let server = KnownServer::default();
        server.known().record_probe(now(), Ok(Some(answer)));
        let error = server.uptime(now()).unwrap_err();
        assert_eq!(error.kind(), BackendErrorKind::Rejected);
        assert!(
            error.message().starts_with(&format!("cannot determine the server's uptime{reason}")),
            "{error}"
        );
    }
}

#[tokio::test]
async fn server_is_probed_every_5_s() {
    let link = FakeLink::new();
    assert_eq!(link.request(Ok(1)).await, (true, 1));
    let needs_probe = |after| !link.server().needs_no_probe(now() + after);
    assert!(needs_probe(PROBE_INTERVAL));
    let due = link.server().known().next_probe.unwrap();
    assert!(link.server().needs_no_probe(due - PROBE_INTERVAL / 2));
}

#[tokio::test]
async fn server_that_hides_its_uptime_is_not_asked_again_at_once() {
    let link = FakeLink::new();
    link.answer_with(Ok(None));
    assert!(link.request(Ok(1)).await.0);
    assert_eq!(link.request(Ok(1)).await, (true, 1));
    assert_eq!(link.uptime(), Err(BackendErrorKind::Rejected));
}

#[test]
fn failed_query_for_server_details_does_not_erase_an_earlier_answer() {
    let server = KnownServer::default();
    server.known().record_probe(now(), Ok(Some(ServerAnswer::parse(b"uptime_in_seconds:11", now(), now()))));
    for kind in [BackendErrorKind::Indeterminate, BackendErrorKind::Rejected] {
        server.known().record_probe(now(), Err(BackendError::new(kind, "x")));
        assert!(server.uptime(now()).is_ok(), "{kind}");
    }
}

/// With the restart guard, a probe can accompany the request that finds the script cache flushed. The probe's
/// answer allows `EVALSHA` again, just before the request is resent.
#[test]
fn probe_after_a_script_flush_does_not_bring_back_the_flushed_scripts() {
    let server = KnownServer::default();
    let probe = || {
        server
            .known()
            .record_probe(now(), Ok(Some(ServerAnswer { takes_hashes: true, ..answer_with_id(ID) })))
    };
    probe();
    server.record_script("hash");
    assert!(server.has_script("hash"));
    server.fall_back_to_full_scripts();
    probe();
    assert!(!server.has_script("hash"));
    server.record_script("hash");
    assert!(server.has_script("hash"), "a script that has run again is cached again");
}
