//! Tests when a server is probed, and what is remembered of its answers.

use std::{future::ready, pin::pin, sync::atomic::AtomicU32};

use futures_util::{FutureExt as _, future::join_all};
use tokio::task::yield_now;

use super::*;

const ID: &str = "0123456789abcdef0123456789abcdef01234567";

fn failed<T>(kind: BackendErrorKind) -> Result<T, BackendError> {
    Err(BackendError::new(kind, "x"))
}

/// The reply of a server with this id, which has been running for 11 to 12 s.
fn answer_of(id: &str) -> ServerAnswer {
    let now = now();
    ServerAnswer::parse(format!("run_id:{id}\nuptime_in_seconds:11").as_bytes(), now, now)
}

/// Stands in for a `Link`: it has a `KnownServer` for each connection, and counts the probes.
struct Line {
    current: Mutex<Arc<KnownServer>>,
    /// The state for a connection that is still being made.
    next: Mutex<Option<Arc<KnownServer>>>,
    asked: AtomicU32,
    answer: Mutex<Result<Option<&'static str>, BackendErrorKind>>,
}

impl Line {
    fn new() -> Self {
        let answer = Mutex::new(Ok(Some(ID)));
        Self { current: Mutex::default(), next: Mutex::default(), asked: 0.into(), answer }
    }

    fn answer_with(&self, answer: Result<Option<&'static str>, BackendErrorKind>) {
        *self.answer.lock().unwrap() = answer;
    }

    fn connect_again(&self) {
        let next = self.next.lock().unwrap().take().unwrap_or_else(|| self.server().successor());
        *self.current.lock().unwrap() = next;
    }

    fn server(&self) -> Arc<KnownServer> {
        self.current.lock().unwrap().clone()
    }

    fn id(&self) -> Option<Arc<str>> {
        self.server().info()?.id.clone()
    }

    /// In whole seconds, or the kind of the error.
    fn uptime(&self) -> Result<u64, BackendErrorKind> {
        let uptime = self.server().uptime(now());
        uptime.map(|uptime| uptime.as_secs()).map_err(|error| error.kind())
    }

    async fn request(&self, answer: Result<u8, BackendErrorKind>) -> (bool, u32) {
        self.request_that(async { answer.or_else(failed) }).await
    }

    /// Whether it got a reply, and how often the server has been asked so far.
    async fn request_that(
        &self,
        request: impl Future<Output = Result<u8, BackendError>> + Send,
    ) -> (bool, u32) {
        let ask = || {
            self.asked.fetch_add(1, Relaxed);
            ready(self.answer.lock().unwrap().map(|id| id.map(answer_of)).or_else(failed))
        };
        let destination = self.next.lock().unwrap().clone().unwrap_or_else(|| self.server());
        let answer = destination.along_with(|| self.server(), ask, request).await;
        (answer.is_ok(), self.asked.load(Relaxed))
    }
}

#[tokio::test]
async fn each_connection_is_asked_once() {
    let line = Line::new();
    assert_eq!(line.id(), None);
    assert_eq!(line.request(Ok(1)).await, (true, 1));
    assert_eq!(line.id().as_deref(), Some(ID));
    assert_eq!(line.request(Ok(1)).await, (true, 1));
    line.connect_again();
    line.answer_with(Ok(None));
    assert_eq!(line.request(Ok(1)).await, (true, 2));
    assert_eq!(line.id(), None);
    assert_eq!(line.request(Ok(1)).await, (true, 2));
}

#[tokio::test]
async fn a_request_that_made_the_connection_asks_behind_its_answer() {
    let line = Line::new();
    assert_eq!(line.request(Ok(1)).await, (true, 1));
    let reconnecting = async {
        line.connect_again();
        Ok(1)
    };
    assert_eq!(line.request_that(reconnecting).await, (true, 2));
    assert_eq!(line.request(Ok(1)).await, (true, 2));
}

#[tokio::test]
async fn stalled_probe_does_not_block_other_requests() {
    let (server, asked) = (Arc::<KnownServer>::default(), AtomicU32::new(0));
    let stalled = server.along_with(|| server.clone(), std::future::pending, async { Ok(()) });
    let mut stalled = std::pin::pin!(stalled);
    assert!(futures_util::FutureExt::now_or_never(stalled.as_mut()).is_none());

    let ask = async || {
        asked.fetch_add(1, Relaxed);
        Ok(Some(answer_of(ID)))
    };
    let requests = join_all((0..500).map(|_| server.along_with(|| server.clone(), ask, async { Ok(()) })));
    assert!(futures_util::FutureExt::now_or_never(requests).is_some());
    assert!(server.info().is_some());
    assert_eq!(asked.into_inner(), 1, "the first answer serves the later requests");
}

#[tokio::test]
async fn a_question_that_fails_does_not_fail_a_request() {
    let line = Line::new();
    line.answer_with(Err(BackendErrorKind::Rejected));
    for _ in 0..10 {
        assert_eq!(line.request(Ok(1)).await, (true, 1), "it is not asked again");
        assert_eq!(line.uptime(), Err(BackendErrorKind::Rejected));
    }
    line.answer_with(Ok(Some(ID)));
    line.connect_again();
    assert!(line.request(Ok(1)).await.0);
    assert_eq!(line.uptime(), Ok(10));
}

/// It may be late, or loading its data.
#[tokio::test]
async fn a_server_that_does_not_answer_is_asked_until_it_does() {
    for kind in [BackendErrorKind::Transient, BackendErrorKind::Indeterminate] {
        let line = Line::new();
        line.answer_with(Err(kind));
        for request in 1..20 {
            assert_eq!(line.request(Ok(1)).await, (true, request), "{kind}");
            assert_eq!(line.uptime(), Err(BackendErrorKind::Transient), "{kind}");
        }
        line.answer_with(Ok(Some(ID)));
        assert!(line.request(Ok(1)).await.0);
        assert_eq!(line.uptime(), Ok(10), "{kind}");
    }
}

#[tokio::test]
async fn a_server_that_never_answers_is_hardly_asked_by_requests_that_need_no_uptime() {
    let line = Line::new();
    line.answer_with(Err(BackendErrorKind::Indeterminate));
    for _ in 0..1_000 {
        // It may end the connection.
        line.connect_again();
        line.request(Ok(1)).await;
    }
    let asked = line.asked.load(Relaxed);
    assert!((5..20).contains(&asked), "{asked}");
    assert_eq!(line.uptime(), Err(BackendErrorKind::Transient));
    assert_eq!(line.request(Ok(1)).await, (true, asked + 1), "now it is needed");
}

#[tokio::test]
async fn a_question_that_failed_while_connecting_is_repeated() {
    let line = Line::new();
    *line.next.lock().unwrap() = Some(line.server().successor());
    line.answer_with(Err(BackendErrorKind::Indeterminate));
    let slow = async {
        yield_now().await;
        line.answer_with(Ok(Some(ID)));
        line.connect_again();
        Ok(1)
    };
    assert_eq!(line.request_that(slow).await, (true, 2));
    assert_eq!(line.id().as_deref(), Some(ID));
}

/// Otherwise, a server that was away for long would hardly be asked when it is back.
#[tokio::test]
async fn questions_beside_requests_that_failed_do_not_count() {
    let line = Line::new();
    line.answer_with(Err(BackendErrorKind::Indeterminate));
    for _ in 0..1_000 {
        assert!(!line.request(Err(BackendErrorKind::Indeterminate)).await.0);
    }
    line.answer_with(Ok(Some(ID)));
    assert!(line.request(Ok(1)).await.0);
    assert_eq!(line.id().as_deref(), Some(ID));
}

/// Whoever asked may have been dropped, and taken the answer along.
#[tokio::test]
async fn a_request_that_leaves_the_question_to_another_one_asks_in_the_end() {
    let line = Line::new();
    {
        let mut first = pin!(line.request_that(std::future::pending()));
        assert!(first.as_mut().now_or_never().is_none());
    }
    assert_eq!(line.asked.load(Relaxed), 1);
    assert_eq!(line.request(Ok(1)).await, (true, 2));
    assert_eq!(line.id().as_deref(), Some(ID));
}

/// The server behind a new connection may be another one, or have restarted.
#[tokio::test]
async fn nothing_is_known_over_a_connection_that_has_not_been_asked() {
    let line = Line::new();
    assert!(line.request(Ok(1)).await.0);
    assert_eq!((line.id().as_deref(), line.uptime()), (Some(ID), Ok(10)));
    line.connect_again();
    assert_eq!((line.id(), line.uptime()), (None, Err(BackendErrorKind::Transient)));
    line.answer_with(Err(BackendErrorKind::Indeterminate));
    assert!(line.request(Ok(1)).await.0);
    assert_eq!((line.id(), line.uptime()), (None, Err(BackendErrorKind::Transient)));
}

/// The answer may be that of the server before its restart.
#[tokio::test]
async fn answer_that_overlaps_a_reconnection_does_not_describe_the_new_connection() {
    let (line, asked) = (Line::new(), AtomicU32::new(0));
    let ask = || {
        let first = asked.fetch_add(1, Relaxed) == 0;
        if first {
            line.connect_again();
        }
        ready(Ok(first.then(|| answer_of(ID))))
    };
    // The question is begun before, and answered after.
    let begun = || async { ask().await };
    assert!(line.server().along_with(|| line.server(), begun, async { Ok(()) }).await.is_ok());
    assert_eq!(asked.into_inner(), 2);
    assert!(line.server().info().is_none());
    assert_eq!(line.server().uptime(now()).unwrap_err().kind(), BackendErrorKind::Rejected);
}

/// The answer to the question of a server that replies so to the script and to a plain `INFO`, as uptime
/// in whole seconds, and how many commands were sent.
async fn question(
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
    let answer = server.question(&keys, now, || is_connected, send).await;
    let uptime = |answer: ServerAnswer| answer.uptime(answer.answered).map(|uptime| uptime.as_secs());
    (answer.map(|answer| answer.and_then(uptime)).map_err(|error| error.kind()), sent.into_inner())
}

#[tokio::test]
async fn a_plain_question_follows_where_scripts_alone_are_refused() {
    use BackendErrorKind::{Indeterminate, Rejected, Transient};

    const TELLS: Result<&str, BackendErrorKind> = Ok("uptime_in_seconds:11");
    let of_scripts = Ok("refused:ERR This Redis command is not allowed from script");
    let of_user = Ok("refused:ERR The user executing the script can't run this command or subcommand");
    assert_eq!(question(TELLS, Err(Rejected), true).await, (Ok(Some(10)), 1));
    for nothing in [Ok(""), of_user] {
        assert_eq!(question(nothing, TELLS, true).await, (Ok(None), 1), "{nothing:?}");
    }
    for refused in [of_scripts, Err(Rejected)] {
        assert_eq!(question(refused, TELLS, true).await, (Ok(Some(10)), 2), "{refused:?}");
        for kind in [Rejected, Indeterminate] {
            assert_eq!(question(refused, Err(kind), true).await, (Err(kind), 2), "{refused:?}");
        }
    }
    assert_eq!(question(Err(Indeterminate), TELLS, true).await, (Err(Indeterminate), 1));
    // Refused was a new connection, or its login.
    assert_eq!(question(Err(Rejected), TELLS, false).await, (Err(Transient), 1));
    assert_eq!(question(of_scripts, Err(Rejected), false).await, (Err(Transient), 2));
}

/// A proxy may keep the connection while the server restarts.
#[tokio::test]
async fn a_server_that_refuses_scripts_is_asked_beside_each_request_of_a_guard() {
    let (server, asked) = (Arc::<KnownServer>::default(), AtomicU32::new(0));
    let request = async |seconds: Option<u64>| {
        let ask = || {
            asked.fetch_add(1, Relaxed);
            let now = now();
            let text = seconds.map(|seconds| format!("uptime_in_seconds:{seconds}"));
            let answer = text.map(|text| ServerAnswer::parse_plain(text.as_bytes(), now, now));
            ready(answer.map_or_else(|| failed(BackendErrorKind::Indeterminate), |known| Ok(Some(known))))
        };
        assert!(server.along_with(|| server.clone(), ask, async { Ok(()) }).await.is_ok());
    };
    let uptime = || server.uptime(now()).map(|uptime| uptime.as_secs()).map_err(|error| error.kind());
    request(Some(100)).await;
    request(Some(100)).await;
    assert_eq!(asked.load(Relaxed), 1, "nobody needs the uptime");
    assert_eq!(uptime(), Ok(99));
    for (now, known) in [(100, 99), (3, 2), (101, 2)] {
        request(Some(now)).await;
        assert_eq!(uptime(), Ok(known), "{now}");
    }
    request(None).await;
    assert_eq!(uptime(), Err(BackendErrorKind::Transient));
    request(Some(50)).await;
    assert_eq!((uptime(), asked.into_inner()), (Ok(49), 6));
}

#[tokio::test]
async fn a_server_without_a_known_uptime_is_not_asked_again() {
    let line = Line::new();
    line.answer_with(Ok(None));
    assert!(line.request(Ok(1)).await.0);
    assert_eq!(line.request(Ok(1)).await, (true, 1));
    assert_eq!(line.uptime(), Err(BackendErrorKind::Rejected));
}

#[test]
fn what_a_connection_has_revealed_stays_revealed() {
    let server = KnownServer::default();
    server.known().learn(Ok(Some(ServerAnswer::parse(b"uptime_in_seconds:11", now(), now()))));
    for kind in [BackendErrorKind::Indeterminate, BackendErrorKind::Rejected] {
        server.known().learn(Err(BackendError::new(kind, "x")));
        assert!(server.uptime(now()).is_ok(), "{kind}");
    }
}
