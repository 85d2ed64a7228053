//! Finds out which server sent a reply over a connection that the node opened to a single server.
//!
//! Such a connection leads to one server process for as long as it lasts. A *probe* asks that process for its
//! report, and `known_server.rs` remembers the report for that connection. Each reply then gets the facts of
//! the connection that carried it. Without a report, its uptime is pending, and it is not a vote on a new
//! lock.

use std::{
    future::poll_fn,
    mem::DropGuard,
    pin::pin,
    sync::{Arc, PoisonError},
    time::{Duration, Instant},
};

use futures_util::future::maybe_done;
use redlock_core::{
    BackendError, BackendErrorKind, Resources,
    node::{Answer, Uptime},
};

use crate::{
    call::{Call, checked_reply},
    client::ClientConnection,
    command::Command,
    futures::box_cold,
    info::{Refusal, Report},
    known_server::{KnownServer, now, probe_timeout},
    link::Numbered,
    reply::Reply,
};

impl<C: ClientConnection> Call<'_, C> {
    /// Runs a request, and sends a probe right behind it if one is due. The probe carries the request's
    /// `keys`, because proxies route commands by key.
    pub(crate) async fn with_probe<T: Send>(
        &self,
        keys: &Resources,
        request: impl Future<Output = Numbered<T>> + Send,
    ) -> Result<Answer<T>, BackendError> {
        let destination = self.link.destination();
        let sends_probe = destination.should_probe(now());
        let (number, reply) =
            if sends_probe { self.beside_probe(&destination, keys, request).await } else { request.await };
        let reply = reply.map_err(|error| self.explain_error(error))?;
        let was_expected = destination.is_behind(number);
        let current = self.link.server_behind(number);
        // Another request may be probing the server already, but its caller may have stopped polling it.
        // Waiting for that probe could stall this request, so this request sends its own probe.
        if current.as_ref().is_some_and(|server| !server.has_report()) && !(sends_probe && was_expected) {
            self.within(probe_timeout(self.deadline.remaining()), box_cold(self.probe(keys))).await;
        }
        Ok(match current.or(was_expected.then_some(destination)) {
            Some(server) => server.facts(now()).map(|()| reply),
            // The connection has been replaced, so its server can no longer be asked.
            None => Answer::new(reply, None, Uptime::Pending),
        })
    }

    /// Sends the request and then the probe, and waits for both. `server` is their expected destination.
    async fn beside_probe<T>(
        &self,
        server: &Arc<KnownServer>,
        keys: &Resources,
        request: impl Future<Output = T>,
    ) -> T {
        // If this request is cancelled, the next request must not need a second round trip for its vote.
        let _if_cancelled = DropGuard::new(server, |server| {
            if !server.has_report() {
                server.probe_again();
            }
        });
        let (mut request, mut probe) = (pin!(request), pin!(maybe_done(self.probe(keys))));
        let reply = poll_fn(|cx| {
            let reply = request.as_mut().poll(cx);
            let _ = probe.as_mut().poll(cx);
            reply
        })
        .await;
        // The probe's time limit starts only now, so that a reply that is just in time can still be a vote.
        self.within(probe_timeout(self.deadline.remaining()), probe.as_mut()).await;
        if probe.take_output() == Some(None) {
            server.probe_again();
        }
        reply
    }

    /// Asks the server for its report, and records the report for the connection that carried it. Returns
    /// `None` if the server has not answered.
    ///
    /// The probe is a script that calls `INFO`. A plain `INFO` follows if the script can tell nothing.
    async fn probe(&self, keys: &Resources) -> Option<()> {
        let sent = now();
        let (number, reply) = self.exchange(&mut Command::server_info(keys), checked_reply).await;
        let server = self.link.server_behind(number)?;
        let of_script = match reply {
            Ok(Reply::Text(text)) => Some(Report::parse(&text, sent, now())),
            Ok(_) => Some(Report::refused(Refusal::UnknownCommand, now())),
            // The Redis user may not run scripts. Without a connection, the rejection came from connecting.
            Err(error) if error.kind() == BackendErrorKind::Rejected && self.link.is_connected() => None,
            Err(_) => return None,
        };
        let report = match of_script.as_ref().map(|report| report.refusal) {
            Some(None | Some(Refusal::Permission)) => of_script?,
            refusal => {
                // A server that forbids `INFO` only in scripts votes, even if the plain `INFO` gets no reply.
                if refusal == Some(Some(Refusal::InScripts)) && !server.has_report() {
                    server.record(sent, of_script.clone()?);
                }
                self.ask_plainly(number, of_script).await?
            }
        };
        server.record(sent, report);
        Some(())
    }

    /// Sends a plain `INFO`, and returns the report for the connection with this number. `of_script` is the
    /// refusal that the probe's script got, or `None` if the Redis user may not run scripts.
    ///
    /// Some proxies, such as twemproxy, close the connection when they receive a plain `INFO`. After such a
    /// failure, the script's refusal stands for a while.
    async fn ask_plainly(&self, number: u64, of_script: Option<Report>) -> Option<Report> {
        let (sent, failed_at) =
            (now(), || self.link.plain_info_failed.lock().unwrap_or_else(PoisonError::into_inner));
        if of_script.is_some() && failed_at().is_some_and(|at: Instant| sent < at + PLAIN_INFO_PAUSE) {
            return of_script;
        }
        match self.exchange(&mut Command::info(), checked_reply).await {
            (other, _) if other != number => of_script,
            (_, Ok(Reply::Text(text))) => {
                let refusal = of_script.map(|_| Refusal::InScripts);
                Some(Report::parse_plain(&text, refusal, sent, now()))
            }
            (_, Err(error)) if error.kind() != BackendErrorKind::Rejected => {
                *failed_at() = Some(now());
                of_script
            }
            _ => Some(Report::refused(Refusal::Permission, now())),
        }
    }
}

/// How long a link sends no plain `INFO` after that command has failed.
const PLAIN_INFO_PAUSE: Duration = Duration::from_mins(1);

#[cfg(test)]
mod tests;
