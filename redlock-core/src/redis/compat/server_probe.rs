//! The deprecated [`ServerProbe`], which lets a backend that was written without a `Node` find out its
//! server's identity and uptime.
//!
//! The type is a thin wrapper around `KnownServer`. The backend numbers its connections, and the wrapper
//! starts a new record whenever it sees a higher number.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use crate::{
    backend::{BackendError, server::ServerInfo},
    redis::{
        Command, Reply, ServerAnswer,
        known_server::{KnownServer, probe_timeout},
    },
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
#[deprecated(note = "implement `ClientConnection` and use `Node` instead")]
pub struct ServerProbe {
    /// The highest connection number seen so far, and what is known about the server behind that connection.
    /// The number is 1 before the backend has connected.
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
        self.known_server(connection).info()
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
        self.known_server(connection).uptime(now)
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
        probe_timeout(timeout)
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
        server.probe(keys, clock, is_connected, send).await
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
        self.known_server(connection().max(1))
            .run_with_probe(|| self.known_server(connection()), ask, request)
            .await
    }

    /// Returns the record for the connection with this number. A higher number than before replaces the
    /// stored record. A lower number gets an empty, temporary record, because only the latest connection is
    /// remembered.
    fn known_server(&self, connection: u64) -> Arc<KnownServer> {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        if last.0 < connection {
            *last = (connection, last.1.for_next_connection());
        }
        if last.0 == connection { last.1.clone() } else { last.1.for_next_connection() }
    }
}

impl Default for ServerProbe {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;
    use crate::{BackendErrorKind, redis::known_server::now};

    #[tokio::test]
    async fn server_details_apply_only_to_the_connection_they_were_read_from() {
        let probe = ServerProbe::new();
        let ask = || ready(Ok(Some(ServerAnswer::parse(b"uptime_in_seconds:11", now(), now()))));
        probe.along_with(|| 1, ask, ready(Ok(()))).await.unwrap();
        assert!(probe.server(1).is_some());
        assert_eq!(probe.uptime(1, now()).unwrap().as_secs(), 10);

        assert_eq!(probe.uptime(2, now()).unwrap_err().kind(), BackendErrorKind::Transient);
        assert!(probe.server(1).is_none() && probe.server(2).is_none());
    }
}
