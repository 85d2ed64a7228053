//! Probes the server behind a connection, and remembers the result.
//!
//! A probe is a command that reads the server's `INFO`. The lock manager needs the server's identity, so that
//! a server that is listed as two nodes gets only one vote. It needs the uptime for the restart guard, which
//! denies a vote to a recently restarted server, because that server may have lost its locks. The probe also
//! reports whether the server evicts keys, and which commands the Redis user may call.
//!
//! A server's settings can change at any time, so the probe is repeated every 5 s. Probes are sent together
//! with lock requests, so they usually cost no extra round trip, and an idle connection carries none.
//!
//! A Cluster is probed right after a reply, on that request's shard, so other calls in flight are judged by
//! the previous answer.

use std::{
    pin::pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use futures_channel::oneshot::Receiver;
use futures_util::{
    FutureExt as _,
    future::{Shared, join},
};
use redlock_core::{
    BackendError, BackendErrorKind, Resources,
    node::{LocalAddress, ServerInfo},
};

use crate::{
    command::Command,
    denial::{is_denied, is_permission_error, sentinel_error},
    error::classify,
    futures::box_cold,
    info::ServerAnswer,
    reply::Reply,
    scripts::INFO_REFUSED_PREFIX,
};

/// What is known about the server behind one connection.
///
/// Each connection has a separate record, because the next connection may lead to a different server, or to
/// the same server after a restart. A request picks the record before it sends a probe. If the link
/// reconnects in the meantime, the probe's result is stored in the old record, which is no longer read. An
/// old server's details therefore never describe a new connection.
#[derive(Debug, Default)]
pub(crate) struct KnownServer {
    known: Mutex<Known>,
}

/// The mutable state of a [`KnownServer`].
#[derive(Debug, Default)]
struct Known {
    /// The server's answer to a probe, or `None` if the server still has to be probed.
    answer: Option<ServerAnswer>,
    /// When the next probe is due, which is one `PROBE_INTERVAL` after a request last decided to send one.
    /// `None` lets the next request send a probe immediately.
    next_probe: Option<Instant>,
    /// The hashes of the scripts that have run on this connection, and that should therefore be in the
    /// server's script cache.
    scripts: Vec<&'static str>,
    /// The server's address, if the connection leads to the client's own machine.
    local_address: Option<LocalAddress>,
    /// The connection's number among all connections of this process, once it is open.
    connection: Option<u64>,
    /// Completes when the latest probe of `eviction_probe.rs` has ended.
    eviction_probe: Option<Finished>,
    /// All successive connections of a link share this value, so that it survives a reconnection.
    unanswered: Arc<Mutex<Unanswered>>,
}

type Finished = Shared<Receiver<()>>;

/// The probes that got no answer although the accompanying request succeeded, since the last answer.
///
/// Some servers answer requests but never a probe. Each probe then delays its request, or makes the server
/// close the connection. After [`MAX_UNANSWERED`] such probes, a server that has never answered therefore
/// gets only one probe in each [`PROBE_INTERVAL`].
#[derive(Debug, Default)]
struct Unanswered {
    count: u32,
    /// When the last counted probe failed.
    at: Option<Instant>,
    has_ever_answered: bool,
}

impl Unanswered {
    /// Records that a probe that was `sent` at this time has failed. Concurrent probes count once, because
    /// one slow moment fails all of them.
    fn record(&mut self, sent: Instant, now: Instant) {
        if self.at <= Some(sent) {
            (self.count, self.at) = (self.count.saturating_add(1), Some(now));
        }
    }

    fn allows_probe(&self, now: Instant) -> bool {
        self.has_ever_answered
            || self.count < MAX_UNANSWERED
            || self.at.is_none_or(|at| now >= at + PROBE_INTERVAL)
    }
}

impl Known {
    /// Returns `true` if the server has not answered a probe yet, and the backoff allows another probe.
    fn needs_first_answer(&self) -> bool {
        self.answer.is_none() && self.unanswered().allows_probe(now())
    }

    fn unanswered(&self) -> MutexGuard<'_, Unanswered> {
        self.unanswered.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Decides whether to send a probe together with the current request, and records when a new probe
    /// interval starts.
    ///
    /// Only one request per `PROBE_INTERVAL` sends the probe.
    fn should_probe_now(&mut self) -> bool {
        if self.answer.is_none() && !self.needs_first_answer() {
            return false;
        }
        let now = now();
        let is_due = self.has_interval_passed(now);
        if is_due {
            self.next_probe = Some(now + PROBE_INTERVAL);
        }
        is_due
    }

    fn has_interval_passed(&self, now: Instant) -> bool {
        self.next_probe.is_none_or(|due| now >= due)
    }

    /// Records the result of a probe that was `sent` at this time.
    ///
    /// If the server rejected the probe, it is recorded as hiding its details. Other errors, such as a
    /// timeout, do not count as an answer, because a later probe may still succeed.
    fn record_probe(&mut self, sent: Instant, probe_result: Result<Option<ServerAnswer>, BackendError>) {
        let mut new = match probe_result {
            Ok(Some(answer)) => answer,
            Ok(None) => ServerAnswer::hidden(now()),
            Err(error) if error.kind() == BackendErrorKind::Rejected => ServerAnswer::hidden(now()),
            Err(_) => {
                if self.answer.is_none() {
                    self.unanswered().record(sent, now());
                }
                self.next_probe = None;
                return;
            }
        };
        // A refused probe does not erase what the server has already reported on this connection. A
        // permission error does erase it, because the old report could never be refreshed.
        if !new.is_hidden || new.info.is_denied || self.answer.as_ref().is_none_or(|old| old.is_hidden) {
            let info = Arc::make_mut(&mut new.info);
            (info.local_address, info.connection) = (self.local_address, self.connection);
            // A sharding proxy routes each probe by its keys, and another shard must not look like a failover.
            if let Some(id) = self.answer.as_ref().and_then(|old| old.info.id.clone()) {
                info.id = Some(id);
            }
            self.answer = Some(new);
        }
        self.next_probe = self.next_probe.max(Some(sent + PROBE_INTERVAL));
        *self.unanswered() = Unanswered { has_ever_answered: true, ..Unanswered::default() };
    }
}

impl KnownServer {
    /// Returns an empty record for the link's next connection. Only the state that outlives a connection,
    /// such as the probe backoff, is carried over.
    pub(crate) fn for_next_connection(&self) -> Arc<Self> {
        let known = Known { unanswered: self.known().unanswered.clone(), ..Known::default() };
        Arc::new(Self { known: Mutex::new(known) })
    }

    /// Records that the connection has opened. `address` is the server's address, if it is local.
    pub(crate) fn record_opening(&self, address: Option<LocalAddress>) {
        static OPENED: AtomicU64 = AtomicU64::new(0);
        let mut known = self.known();
        (known.local_address, known.connection) = (address, Some(OPENED.fetch_add(1, Ordering::Relaxed)));
    }

    /// Returns the details that the server has reported, or `None` if it has not answered a probe or
    /// cannot report them.
    pub(crate) fn info(&self) -> Option<Arc<ServerInfo>> {
        self.known()
            .answer
            .as_ref()
            .filter(|it| !it.is_hidden || it.info.is_denied)
            .map(|answer| answer.info.clone())
    }

    /// Returns a lower bound on the server's uptime at `now`. `LockBackend::uptime` describes the errors.
    pub(crate) fn uptime(&self, now: Instant) -> Result<Duration, BackendError> {
        use BackendErrorKind::{Indeterminate, Rejected, Transient};

        let known = self.known();
        let Some(answer) = &known.answer else {
            let kind = if known.unanswered().count < MAX_UNANSWERED { Transient } else { Indeterminate };
            return Err(BackendError::new(kind, "the server's uptime is not known yet"));
        };
        let (kind, why_not) = if answer.info.is_denied {
            (Rejected, "; grant +info to the Redis user")
        } else if answer.forbids_info_in_scripts {
            (
                Rejected,
                ", because the server forbids INFO in scripts (a plain INFO could report a proxy's uptime)",
            )
        } else if answer.is_uptime_negative {
            (Indeterminate, ", because its clock has been set back")
        } else {
            (Rejected, ", because INFO does not report it")
        };
        let message = || ["cannot determine the server's uptime", why_not].concat();
        answer.uptime(now).ok_or_else(|| BackendError::new(kind, message()))
    }

    /// Returns `true` if a request that starts at `now` needs no probe, because the server has answered one
    /// and that answer is recent enough.
    pub(crate) fn needs_no_probe(&self, now: Instant) -> bool {
        let known = self.known();
        known.answer.is_some() && !known.has_interval_passed(now)
    }

    /// Returns `true` if the server has answered a probe, and the answer satisfies `predicate`.
    pub(crate) fn answer_matches(&self, predicate: impl FnOnce(&ServerAnswer) -> bool) -> bool {
        self.known().answer.as_ref().is_some_and(predicate)
    }

    /// Returns `true` if the script can be sent as `EVALSHA`: the server has already run it, and the Redis
    /// user may call that command.
    pub(crate) fn has_script(&self, hash: &str) -> bool {
        let known = self.known();
        known.answer.as_ref().is_some_and(|answer| answer.takes_hashes) && known.scripts.contains(&hash)
    }

    /// Records that the server has run the script with this hash, and so has cached it.
    pub(crate) fn record_script(&self, hash: &'static str) {
        let scripts = &mut self.known().scripts;
        if !scripts.contains(&hash) {
            scripts.push(hash);
        }
    }

    /// Stops using `SET` and `EVALSHA` on this connection, so that requests are sent as full scripts with
    /// `EVAL`. The change lasts until another probe replaces the answer.
    ///
    /// This is needed, for example, when the server denies a command that its probe reported as available,
    /// because the connection may lead through a proxy to several different servers.
    pub(crate) fn fall_back_to_full_scripts(&self) {
        let mut known = self.known();
        // The server may have flushed its scripts, and the next probe's answer allows `EVALSHA` again.
        known.scripts.clear();
        if let Some(answer) = &mut known.answer {
            (answer.has_set, answer.takes_hashes) = (false, false);
        }
    }

    /// Returns the end of the running eviction probe. If none is running, registers `new` and returns it with
    /// `true`, and the caller must start that probe.
    pub(crate) fn join_eviction_probe(&self, new: Finished) -> (Finished, bool) {
        let latest = &mut self.known().eviction_probe;
        match latest.clone().filter(|running| running.clone().now_or_never().is_none()) {
            Some(running) => (running, false),
            None => (latest.insert(new).clone(), true),
        }
    }

    /// Records the result of an eviction probe. The next probe is due 5 s after `sent`, and a failure leaves
    /// the last answer in force until then.
    pub(crate) fn record_eviction_probe(&self, sent: Instant, answer: Option<ServerAnswer>) {
        self.known().record_probe(sent, Ok(answer));
    }

    /// Sends a probe through `send`, and returns what the server reports about itself.
    ///
    /// The probe is a script that calls `INFO`. It carries the `keys` of a lock request, because proxies
    /// route commands by key. If the server forbids `INFO` in scripts, or the Redis user may not run scripts,
    /// a plain `INFO` follows. The result is `None` if the reply is not a string. A refused connection or
    /// refused credentials are reported as a transient error, because the probe never reached the server.
    pub(crate) async fn probe<'a, A>(
        &self,
        keys: &'a Resources,
        clock: impl Fn() -> Instant + Send + Sync,
        is_connected: impl Fn() -> bool + Send + Sync,
        send: impl Fn(Command<'a>) -> A + Send + Sync,
    ) -> Result<Option<ServerAnswer>, BackendError>
    where
        A: Future<Output = Result<Reply, BackendError>> + Send,
    {
        // A rejection while there is no connection comes from connecting, not from the probe. Make the error
        // transient, so that the server is not recorded as hiding its details.
        let soften_connect_error = |error: BackendError| {
            let keep_error = error.kind() != BackendErrorKind::Rejected || is_connected();
            if keep_error { error } else { BackendError::new(BackendErrorKind::Transient, error.message()) }
        };
        let sent_at = clock();
        let forbids_info_in_scripts =
            match send(Command::server_info(keys)).await.map_err(soften_connect_error) {
                Ok(Reply::Text(text)) => {
                    let answer = ServerAnswer::parse(&text, sent_at, clock());
                    match refusal(&text) {
                        Some(reason) if is_permission_error(&reason) => return Ok(Some(answer.denied())),
                        // `INFO` may be forbidden only inside scripts.
                        Some(reason) if classify(&reason).kind != BackendErrorKind::Rejected => true,
                        _ => return Ok(Some(answer)),
                    }
                }
                Ok(_) => return Ok(None),
                // The Redis user may not run scripts, so continue with a plain `INFO`.
                Err(error) if error.kind() == BackendErrorKind::Rejected => false,
                Err(error) => return Err(error),
            };
        let sent_at = clock();
        let text = match send(Command::info()).await.map_err(soften_connect_error) {
            Ok(Reply::Text(text)) => text,
            Ok(_) => return Ok(None),
            Err(error) if !forbids_info_in_scripts && is_permission_error(error.message()) => {
                return Ok(Some(ServerAnswer::hidden(clock()).denied()));
            }
            Err(error) => return Err(error),
        };
        let answer = ServerAnswer::parse_plain(&text, sent_at, clock());
        Ok(Some(if forbids_info_in_scripts { answer.without_info_in_scripts() } else { answer }))
    }

    /// Runs a request that can grant a lock, and calls `send_probe` at the same time if a probe is due.
    ///
    /// The request is polled first, so it is sent before the probe. `current_server` returns the record of
    /// the latest connection. If the link reconnects during the request, the new connection is probed after
    /// the reply has arrived. Errors of the probe are recorded, but never returned.
    pub(crate) async fn run_with_probe<T: Send, A>(
        self: &Arc<Self>,
        current_server: impl Fn() -> Arc<Self> + Send + Sync,
        send_probe: impl Fn() -> A + Send + Sync,
        request: impl Future<Output = Result<T, BackendError>> + Send,
    ) -> Result<T, BackendError>
    where
        A: Future<Output = Result<Option<ServerAnswer>, BackendError>> + Send,
    {
        let (request, server_before) = (pin!(request), current_server());
        let sent = now();
        let sends_probe = self.known().should_probe_now();
        let reply = if sends_probe {
            let (reply, probe_result) = box_cold(join(request, send_probe())).await;
            // If both failed, the server is probably unreachable. Counting that as an unanswered probe would
            // build up a backoff, and delay the first probe after the server returns.
            if reply.is_ok() || probe_result.is_ok() {
                self.known().record_probe(sent, probe_result);
            }
            reply
        } else {
            request.await
        };
        let server = current_server();
        let reply = reply.map_err(|error| server.explain_error(error))?;
        let was_probed = sends_probe && Arc::ptr_eq(&server_before, &server);
        // The lock manager needs to know which server replied, so probe now if that is still unknown. Another
        // request may be probing the server already, but its caller may have stopped polling it. Waiting for
        // that probe could stall this request, so this request sends its own probe.
        if !was_probed && server.known().needs_first_answer() {
            let (sent, probe_result) = (now(), box_cold(send_probe()).await);
            server.known().record_probe(sent, probe_result);
        }
        Ok(reply)
    }

    /// Adds advice to a request's error if the server denied `EVAL` because it is a Sentinel. The error alone
    /// does not show the cause, so this relies on the probe's answer. Other errors are returned unchanged.
    pub(crate) fn explain_error(&self, error: BackendError) -> BackendError {
        let is_sentinel = self.answer_matches(|answer| answer.is_sentinel);
        if is_sentinel && is_denied("EVAL", &error) { sentinel_error(&error) } else { error }
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the error with which the server refused `INFO`, if the probe script's `reply` reports one.
fn refusal(reply: &[u8]) -> Option<String> {
    Some(String::from_utf8_lossy(reply).lines().next()?.strip_prefix(INFO_REFUSED_PREFIX)?.to_owned())
}

/// Returns how long a probe may take if its request has `timeout` left.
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

/// The minimum time between the probes that accompany requests on one connection.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// The number of consecutive unanswered probes after which the uptime no longer counts as pending, and
/// probing backs off.
const MAX_UNANSWERED: u32 = 3;

#[cfg(test)]
mod tests;
