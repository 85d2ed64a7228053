//! What is known of the server behind one connection, and the question that tells it: so that one server
//! behind two nodes has one vote, and one that has just restarted none.

use std::{
    pin::pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use futures_util::future::join;

use super::{
    command::Command,
    denial::{is_denied, of_sentinel},
    error::classify,
    info::ServerAnswer,
    reply::Reply,
    scripts::REFUSED,
};
use crate::{
    backend::{BackendError, BackendErrorKind, server::ServerInfo},
    resources::Resources,
    runtime::box_cold,
};

/// Each connection has one of its own, as the next may lead to another server, or to this one after a
/// restart. A request takes it before it is sent. So a reply is of this connection or of a later one, and
/// then it is recorded where nobody reads any more.
#[derive(Debug, Default)]
pub(super) struct KnownServer {
    known: Mutex<Known>,
}

#[derive(Debug, Default)]
struct Known {
    /// Unless it is still to be asked.
    answer: Option<ServerAnswer>,
    /// When a request last took the turn to ask.
    asked: Option<Instant>,
    /// The hashes of the scripts that the server has got.
    scripts: Vec<&'static str>,
    node: Arc<OfNode>,
}

/// What all connections of a node share.
#[derive(Debug, Default)]
struct OfNode {
    /// How many questions in a row were not answered beside a request that was; from [`MAX_UNANSWERED`] on,
    /// also how often one was due since.
    unanswered: AtomicU32,
    /// Whether somebody needs the uptime: a lock manager with a guard.
    is_guarded: AtomicBool,
}

impl Known {
    /// Whether a script was refused what the server has revealed. Services with a proxy do that, which keeps
    /// a connection while the server behind it restarts: so an uptime holds only for the request beside which
    /// it was asked.
    fn is_plain(&self) -> bool {
        self.answer.as_ref().is_some_and(|answer| answer.is_plain)
    }

    /// Whether to ask a server of which nothing is known. One that answers requests, but never this question,
    /// makes each one that asks wait in vain, or ends its connection.
    fn is_due(&mut self) -> bool {
        let unanswered = &self.node.unanswered;
        let is_turn = || unanswered.fetch_add(1, Relaxed).wrapping_add(1).is_power_of_two();
        self.answer.is_none() && (unanswered.load(Relaxed) < MAX_UNANSWERED || is_turn())
    }

    /// Whether a request asks beside it. One of many does, unless each needs an answer of its own.
    fn takes_turn(&mut self) -> bool {
        let reveals = self.answer.as_ref().is_some_and(|answer| !answer.is_hidden);
        if !(self.is_due() || reveals && self.node.is_guarded.load(Relaxed)) {
            return false;
        }
        let now = now();
        let is_free = self.asked.is_none_or(|asked| now.saturating_duration_since(asked) >= REFRESH);
        if is_free {
            self.asked = Some(now);
        }
        is_free || self.is_plain()
    }

    /// Reads what came of a question. Only a refusal is an answer: a server that was late can still tell.
    fn learn(&mut self, told: Result<Option<ServerAnswer>, BackendError>) {
        let new = match told {
            Ok(Some(answer)) => answer,
            Ok(None) => ServerAnswer::hidden(now()),
            Err(error) if error.kind() == BackendErrorKind::Rejected => ServerAnswer::hidden(now()),
            Err(_) => {
                self.node.unanswered.fetch_add(1, Relaxed);
                self.asked = None;
                if self.is_plain() {
                    self.answer = None;
                }
                return;
            }
        };
        self.answer = Some(match self.answer.take() {
            // Behind a proxy, a server only ever starts later.
            Some(known) if known.is_plain && !new.is_hidden => {
                ServerAnswer { uptime: known.uptime(new.answered).min(new.uptime), ..new }
            }
            // One that has revealed itself does not hide later.
            Some(known) if !known.is_plain && new.is_hidden => known,
            _ => new,
        });
        self.node.unanswered.store(0, Relaxed);
    }
}

impl KnownServer {
    /// That of another connection of the node.
    pub(super) fn successor(&self) -> Arc<Self> {
        let known = Known { node: self.known().node.clone(), ..Known::default() };
        Arc::new(Self { known: Mutex::new(known) })
    }

    /// What the server has revealed.
    pub(super) fn info(&self) -> Option<Arc<ServerInfo>> {
        self.known().answer.as_ref().filter(|answer| !answer.is_hidden).map(|answer| answer.info.clone())
    }

    /// How long the server has been running at least. While it has not answered, the next request asks.
    pub(super) fn uptime(&self, now: Instant) -> Result<Duration, BackendError> {
        let mut known = self.known();
        known.node.is_guarded.store(true, Relaxed);
        let Some(answer) = &known.answer else {
            known.asked = None;
            known.node.unanswered.store(0, Relaxed);
            let message = "the server's uptime is not known yet";
            return Err(BackendError::new(BackendErrorKind::Transient, message));
        };
        let message = "cannot determine the server's uptime; grant +info to the Redis user";
        answer.uptime(now).ok_or_else(|| BackendError::new(BackendErrorKind::Rejected, message))
    }

    /// Whether the server has answered, and nobody needs its uptime.
    pub(super) fn is_settled(&self) -> bool {
        let known = self.known();
        known.answer.is_some() && !known.node.is_guarded.load(Relaxed)
    }

    /// Whether the server has answered so.
    pub(super) fn says(&self, this: impl FnOnce(&ServerAnswer) -> bool) -> bool {
        self.known().answer.as_ref().is_some_and(this)
    }

    /// Whether the server has run this script, and takes its hash.
    pub(super) fn has_script(&self, hash: &str) -> bool {
        let known = self.known();
        known.answer.as_ref().is_some_and(|answer| answer.takes_hashes) && known.scripts.contains(&hash)
    }

    pub(super) fn learn_script(&self, hash: &'static str) {
        let scripts = &mut self.known().scripts;
        if !scripts.contains(&hash) {
            scripts.push(hash);
        }
    }

    /// The server has denied what it said that it takes: the connection may lead to several. From now on, it
    /// gets scripts, and all of them whole.
    pub(super) fn distrust(&self) {
        if let Some(answer) = &mut self.known().answer {
            (answer.has_set, answer.takes_hashes) = (false, false);
        }
    }

    /// Sends a probe through `send`, and returns what the server reports about itself.
    ///
    /// The probe is a script that calls `INFO`. It carries the `keys` of the lock request, because proxies route
    /// commands by key. If the server forbids `INFO` in scripts, or the user may not run scripts, a plain `INFO`
    /// follows. The result is `None` if the reply is not a string. A refused connection or login is reported as a
    /// transient error, because the probe never reached the server.
    pub(super) async fn question<'a, A>(
        &self,
        keys: &'a Resources,
        clock: impl Fn() -> Instant + Send + Sync,
        is_connected: impl Fn() -> bool + Send + Sync,
        send: impl Fn(Command<'a>) -> A + Send + Sync,
    ) -> Result<Option<ServerAnswer>, BackendError>
    where
        A: Future<Output = Result<Reply, BackendError>> + Send,
    {
        let of_server = |error: BackendError| {
            let is_answer = error.kind() != BackendErrorKind::Rejected || is_connected();
            if is_answer { error } else { BackendError::new(BackendErrorKind::Transient, error.message()) }
        };
        let is_plain = self.known().is_plain();
        if !is_plain {
            let asked = clock();
            match send(Command::server_info(keys)).await.map_err(of_server) {
                Ok(Reply::Text(text)) => {
                    let answer = ServerAnswer::parse(&text, asked, clock());
                    if !answer.is_hidden || is_lasting(&text) {
                        return Ok(Some(answer));
                    }
                }
                Ok(_) => return Ok(None),
                // The user may not run scripts.
                Err(error) if error.kind() == BackendErrorKind::Rejected => {}
                Err(error) => return Err(error),
            }
        }
        let asked = clock();
        Ok(match send(Command::info()).await.map_err(of_server)? {
            Reply::Text(text) => Some(ServerAnswer::parse_plain(&text, asked, clock())),
            _ => None,
        })
    }

    /// Runs a request that can grant a lock, and sends a probe with `ask` at the same time if one is due.
    ///
    /// The request is polled first, so the probe never delays it. `present` returns the state of the latest
    /// connection. If the link reconnects during the request, the new connection is probed after the reply has
    /// arrived. Errors of the probe are recorded, but never returned.
    pub(super) async fn along_with<T: Send, A>(
        self: &Arc<Self>,
        present: impl Fn() -> Arc<Self> + Send + Sync,
        ask: impl Fn() -> A + Send + Sync,
        request: impl Future<Output = Result<T, BackendError>> + Send,
    ) -> Result<T, BackendError>
    where
        A: Future<Output = Result<Option<ServerAnswer>, BackendError>> + Send,
    {
        let (request, before) = (pin!(request), present());
        let asks = self.known().takes_turn();
        let reply = if asks {
            let (reply, told) = box_cold(join(request, ask())).await;
            if reply.is_ok() || told.is_ok() {
                self.known().learn(told);
            }
            reply
        } else {
            request.await
        };
        let server = present();
        let reply = reply.map_err(|error| server.explain(error))?;
        let was_asked = asks && Arc::ptr_eq(&before, &server);
        // Another request may be probing the server already, but its caller may have stopped polling it.
        // Waiting for that probe could stall this request, so it sends its own.
        if !was_asked && server.known().is_due() {
            let told = box_cold(ask()).await;
            server.known().learn(told);
        }
        Ok(reply)
    }

    /// The error of a request. Only the answer of a Sentinel tells why it has no scripts.
    pub(super) fn explain(&self, error: BackendError) -> BackendError {
        let is_sentinel = self.says(|answer| answer.is_sentinel);
        if is_sentinel && is_denied("EVAL", &error) { of_sentinel(&error) } else { error }
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether the server would refuse a plain `INFO` of this user, too, after this reply to the script.
fn is_lasting(reply: &[u8]) -> bool {
    let reply = String::from_utf8_lossy(reply);
    let why = reply.lines().next().and_then(|line| line.strip_prefix(REFUSED));
    classify(why.unwrap_or_default()).kind == BackendErrorKind::Rejected
}

/// Returns how long a probe may take if its request has `timeout` left.
///
/// A request returns only when its probe has finished too. If the probe could take the whole timeout, a slow
/// probe would make the request time out even though the server had granted the lock.
pub(super) fn probe_timeout(timeout: Duration) -> Duration {
    timeout - timeout / 8
}

/// Servers have real time, whatever clock the lock manager has.
#[allow(clippy::disallowed_methods, reason = "a paused clock does not pause a server")]
pub(super) fn now() -> Instant {
    Instant::now()
}

/// After how long a server is asked again.
const REFRESH: Duration = Duration::from_secs(5);
/// After how many questions in a row without an answer not each request asks.
const MAX_UNANSWERED: u32 = 3;

#[cfg(test)]
mod tests;
