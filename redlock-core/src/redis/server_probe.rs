//! The question about a server, for a backend that counts its connections.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use super::{command::Command, info::ServerAnswer, known_server::KnownServer, reply::Reply};
use crate::{
    backend::{BackendError, server::ServerInfo},
    resources::Resources,
};

/// Finds out and remembers the identity, role and uptime of the server behind a backend's connection.
///
/// Use this type to implement [`LockBackend::server`](crate::LockBackend::server) and
/// [`LockBackend::uptime`](crate::LockBackend::uptime). Wrap each request that can grant a lock in
/// [`along_with`](Self::along_with). The first request on each connection then also sends a probe, which is a
/// command that reads the server's `INFO`. The probe travels with the request, so it needs no extra round
/// trip. If the probe gets no reply, a later request sends another probe.
///
/// A new connection may lead to a different or restarted server, so an answer is valid only for the
/// connection on which it arrived. The backend must number its connections, so that `ServerProbe` can tell
/// them apart. The first connection is number 1, and 0 means that the backend has not connected yet.
#[derive(Debug)]
pub struct ServerProbe {
    /// The last connection, or the first one before it is made.
    last: Mutex<(u64, Arc<KnownServer>)>,
}

impl ServerProbe {
    /// Creates a `ServerProbe` that knows nothing about the server yet.
    #[must_use]
    pub fn new() -> Self {
        Self { last: Mutex::new((1, Arc::default())) }
    }

    /// Returns what the server has reported on the connection with this number, or `None` if it has reported
    /// nothing.
    #[must_use]
    pub fn server(&self, connection: u64) -> Option<Arc<ServerInfo>> {
        self.over(connection).info()
    }

    /// Returns a lower bound on the uptime, at `now`, of the server behind the connection with this number.
    ///
    /// # Errors
    ///
    /// * The error is [`Rejected`](crate::BackendErrorKind::Rejected) if the server does not report its
    ///   uptime.
    /// * The error is [`Transient`](crate::BackendErrorKind::Transient) if the server has not yet replied to
    ///   a [probe](Self::question), the command that asks for its uptime. The next request then sends a
    ///   probe.
    pub fn uptime(&self, connection: u64, now: Instant) -> Result<Duration, BackendError> {
        self.over(connection).uptime(now)
    }

    /// Returns how long a request with this timeout may wait for the reply to a [probe](Self::question),
    /// counted from the request's start.
    ///
    /// The result is `timeout - timeout / 8`, for example 70 ms for a timeout of 80 ms.
    /// [`along_with`](Self::along_with) returns only when both the request and the probe have finished. If
    /// the probe could take the whole timeout, a slow probe would make the request time out even though the
    /// server had granted the lock.
    #[must_use]
    pub fn patience(timeout: Duration) -> Duration {
        timeout - timeout / 8
    }

    /// Sends a probe through `send`, and returns what the server reports about itself.
    ///
    /// Call this method from the `ask` closure of [`along_with`](Self::along_with). This method returns
    /// `Ok(None)` if the server's reply is not a string, for example nil. Such a reply has no `INFO` fields
    /// to parse, so the server's identity, role and uptime stay unknown.
    ///
    /// The probe is a script that calls `INFO`. The script carries the `keys` of the lock request, because
    /// proxies route commands by key. If the server forbids `INFO` in scripts, or the Redis user may not run
    /// scripts, this method then sends a plain `INFO` command.
    ///
    /// `clock` returns the current time, and `is_connected` returns whether the backend currently has a
    /// connection. `send` must send its command only once.
    ///
    /// # Errors
    ///
    /// Returns the errors of `send`. A refused connection or refused credentials are reported as
    /// [`Transient`](crate::BackendErrorKind::Transient), because the probe never reached the server, and a
    /// later probe could still get an answer.
    pub async fn question<'a, A>(
        &self,
        keys: &'a Resources,
        clock: impl Fn() -> Instant + Send + Sync,
        is_connected: impl Fn() -> bool + Send + Sync,
        send: impl Fn(Command<'a>) -> A + Send + Sync,
    ) -> Result<Option<ServerAnswer>, BackendError>
    where
        A: Future<Output = Result<Reply, BackendError>> + Send,
    {
        let server = self.last.lock().unwrap_or_else(PoisonError::into_inner).1.clone();
        server.question(keys, clock, is_connected, send).await
    }

    /// Runs a request that can grant a lock, and at the same time sends a probe if one is due. A probe asks
    /// the server for its identity, role and uptime.
    ///
    /// `connection` returns the number of connections that the backend has made so far. `ask` sends the probe
    /// by calling [`question`](Self::question), and must finish within the request's
    /// [`patience`](Self::patience).
    ///
    /// `request` is polled first, so the probe is never sent before the request. If the backend reconnects
    /// during the request, the new connection is probed after the request's reply arrives.
    ///
    /// The outcome of a probe determines when the server is probed again:
    ///
    /// * If the server reported its details, it is probed again on this connection only if
    ///   [`uptime`](Self::uptime) has been called. In that case, a request includes a probe if the last
    ///   probe is at least 5 s old, because the server's role or settings may change. If the details came
    ///   from a plain `INFO` instead of the script, every request sends a probe. Such a server is often
    ///   behind a proxy, which keeps the connection open while the server restarts.
    /// * If the server rejected the probe, or `ask` returned `None`, the server is not probed again on this
    ///   connection.
    /// * If three probes in a row got no reply, the number of requests between probes doubles with each
    ///   further probe. A call to [`uptime`](Self::uptime) resets this backoff.
    ///
    /// # Errors
    ///
    /// Returns the errors of `request`, but never the errors of `ask`. If the request failed because the
    /// server is a Sentinel, the error's message says so.
    pub async fn along_with<T, A>(
        &self,
        connection: impl Fn() -> u64 + Send + Sync,
        ask: impl Fn() -> A + Send + Sync,
        request: impl Future<Output = Result<T, BackendError>> + Send,
    ) -> Result<T, BackendError>
    where
        T: Send,
        A: Future<Output = Result<Option<ServerAnswer>, BackendError>> + Send,
    {
        self.over(connection().max(1)).along_with(|| self.over(connection()), ask, request).await
    }

    /// Of an earlier connection, nothing is known any more.
    fn over(&self, connection: u64) -> Arc<KnownServer> {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        if last.0 < connection {
            *last = (connection, last.1.successor());
        }
        if last.0 == connection { last.1.clone() } else { last.1.successor() }
    }
}

impl Default for ServerProbe {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use std::{
        future::ready,
        pin::pin,
        sync::atomic::{AtomicU32, AtomicU64, Ordering},
    };

    use futures_util::{FutureExt as _, future::join_all};
    use tokio::task::yield_now;

    use super::*;
    use crate::{BackendErrorKind, redis::known_server::now};

    const ID: &str = "0123456789abcdef0123456789abcdef01234567";

    fn failed<T>(kind: BackendErrorKind) -> Result<T, BackendError> {
        Err(BackendError::new(kind, "x"))
    }

    /// The reply of a server with this id, which has been running for 11 to 12 s.
    fn answer_of(id: &str) -> ServerAnswer {
        let now = now();
        ServerAnswer::parse(format!("run_id:{id}\nuptime_in_seconds:11").as_bytes(), now, now)
    }

    /// Requests over connection number `connection`, and the questions beside them.
    struct Line {
        probe: ServerProbe,
        connection: AtomicU64,
        asked: AtomicU32,
        answer: Mutex<Result<Option<&'static str>, BackendErrorKind>>,
    }

    impl Line {
        fn new() -> Self {
            let answer = Mutex::new(Ok(Some(ID)));
            Self { probe: ServerProbe::new(), connection: 1.into(), asked: 0.into(), answer }
        }

        fn answer_with(&self, answer: Result<Option<&'static str>, BackendErrorKind>) {
            *self.answer.lock().unwrap() = answer;
        }

        fn connect_again(&self) {
            self.connection.fetch_add(1, Ordering::Relaxed);
        }

        fn number(&self) -> u64 {
            self.connection.load(Ordering::Relaxed)
        }

        fn id(&self) -> Option<Arc<str>> {
            self.probe.server(self.number())?.id.clone()
        }

        /// In whole seconds, or the kind of the error.
        fn uptime(&self) -> Result<u64, BackendErrorKind> {
            let uptime = self.probe.uptime(self.number(), now());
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
                self.asked.fetch_add(1, Ordering::Relaxed);
                ready(self.answer.lock().unwrap().map(|id| id.map(answer_of)).or_else(failed))
            };
            let connection = || self.number();
            let answer = self.probe.along_with(connection, ask, request).await;
            (answer.is_ok(), self.asked.load(Ordering::Relaxed))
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
        let (probe, asked) = (ServerProbe::new(), AtomicU32::new(0));
        let stalled = probe.along_with(|| 1, std::future::pending, async { Ok(()) });
        let mut stalled = std::pin::pin!(stalled);
        assert!(futures_util::FutureExt::now_or_never(stalled.as_mut()).is_none());

        let ask = async || {
            asked.fetch_add(1, Ordering::Relaxed);
            Ok(Some(answer_of(ID)))
        };
        let requests = join_all((0..500).map(|_| probe.along_with(|| 1, ask, async { Ok(()) })));
        assert!(futures_util::FutureExt::now_or_never(requests).is_some());
        assert!(probe.server(1).is_some());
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
        let asked = line.asked.load(Ordering::Relaxed);
        assert!((5..20).contains(&asked), "{asked}");
        assert_eq!(line.uptime(), Err(BackendErrorKind::Transient));
        assert_eq!(line.request(Ok(1)).await, (true, asked + 1), "now it is needed");
    }

    #[tokio::test]
    async fn a_question_that_failed_while_connecting_is_repeated() {
        let line = Line { connection: 0.into(), ..Line::new() };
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
        assert_eq!(line.asked.load(Ordering::Relaxed), 1);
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
    async fn an_answer_beside_which_a_new_connection_was_made_counts_for_neither_connection() {
        let probe = ServerProbe::new();
        let (number, asked) = (AtomicU64::new(1), AtomicU32::new(0));
        let connection = || number.load(Ordering::Relaxed);
        let ask = || {
            let first = asked.fetch_add(1, Ordering::Relaxed) == 0;
            if first {
                number.store(2, Ordering::Relaxed);
            }
            ready(Ok(first.then(|| answer_of(ID))))
        };
        // The question is begun before, and answered after.
        let begun = || async { ask().await };
        assert!(probe.along_with(connection, begun, async { Ok(()) }).await.is_ok());
        assert_eq!(asked.into_inner(), 2);
        assert!(probe.server(1).is_none() && probe.server(2).is_none());
        assert_eq!(probe.uptime(2, now()).unwrap_err().kind(), BackendErrorKind::Rejected);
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
            sent.fetch_add(1, Ordering::Relaxed);
            let reply = if command.name() == "INFO" { plain } else { script };
            let read = |text: &str| if text.is_empty() { Reply::Nil } else { Reply::Text(text.into()) };
            ready(reply.map(read).or_else(failed))
        };
        let (probe, keys) = (ServerProbe::new(), "a".into());
        let answer = probe.question(&keys, now, || is_connected, send).await;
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
        let (probe, asked) = (ServerProbe::new(), AtomicU32::new(0));
        let request = async |seconds: Option<u64>| {
            let ask = || {
                asked.fetch_add(1, Ordering::Relaxed);
                let now = now();
                let text = seconds.map(|seconds| format!("uptime_in_seconds:{seconds}"));
                let answer = text.map(|text| ServerAnswer::parse_plain(text.as_bytes(), now, now));
                ready(answer.map_or_else(|| failed(BackendErrorKind::Indeterminate), |known| Ok(Some(known))))
            };
            assert!(probe.along_with(|| 1, ask, async { Ok(()) }).await.is_ok());
        };
        let uptime = || probe.uptime(1, now()).map(|uptime| uptime.as_secs()).map_err(|error| error.kind());
        request(Some(100)).await;
        request(Some(100)).await;
        assert_eq!(asked.load(Ordering::Relaxed), 1, "nobody needs the uptime");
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
}
