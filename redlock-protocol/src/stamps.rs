//! Finds out which server sent a reply over a Cluster or a caller-managed connection.
//!
//! Such a connection can lead to any server at any time. The script that requests a new lock therefore also
//! returns a *stamp*, which is its server's ID and uptime. The other facts come from the server's full
//! report, which `reports.rs` caches, and which the same script appends when it is due. A call thus needs
//! neither a second round trip nor a background task.
//!
//! The lock manager gets no ID, because another shard must not look like a failover.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::FutureExt as _;
use redlock_core::{
    BackendError, Resources,
    admission::UptimeReading,
    node::{Answer, Unpinned, Uptime},
};

use crate::{
    call::Call,
    client::{Access, ClientConnection},
    command::Command,
    info::{Refusal, Report, uptime_from},
    known_server::{now, probe_timeout},
    link::Link,
    reply::Value,
    reports::without_report,
};

/// What a stamped script reports about its server.
enum Stamp {
    Server {
        /// The server's `run_id`, which is empty if it reports none.
        id: Vec<u8>,
        uptime: Uptime,
        report: Option<Vec<u8>>,
    },
    Refused(Refusal),
}

impl<C: ClientConnection> Call<'_, C> {
    /// Sends a command with a stamp, and returns its reply with the facts of the stamped server. `parse`
    /// returns `None` for a reply that does not fit the command.
    pub(crate) async fn with_stamp<T: Send>(
        &self,
        keys: &Resources,
        command: &Command<'_>,
        parse: impl FnOnce(&Command<'_>, Value) -> Option<T> + Send,
    ) -> Result<Answer<T>, BackendError> {
        let (reports, sent) = (&self.link.reports, self.deadline.start);
        let question = reports.question(self.link.leads_to, sent);
        let Some(mut stamped) = command.stamped(question.as_ref().map(|question| &*question.fresh)) else {
            // Without scripts, nothing can tell which server has replied.
            let reply = self.request(&mut { *command }, parse).await.1?;
            return Ok(refused(Refusal::Permission).map(|()| reply));
        };
        let parse = |command: &Command<'_>, reply| {
            let (reply, stamp) = Stamp::split(reply)?;
            Some((parse(command, reply)?, stamp))
        };
        let (reply, stamp) = self.request(&mut stamped, parse).await.1?;
        let (id, uptime) = match stamp {
            Stamp::Server { id, uptime, report } => {
                reports.record_use(&id, UptimeReading { uptime: uptime.at_least(), sent });
                report.inspect(|report| record(&self.link, &id, report, sent));
                (id, uptime)
            }
            Stamp::Refused(refusal) => return Ok(refused(refusal).map(|()| reply)),
        };
        let mut server = reports.get(&id, sent);
        if server.is_none() {
            let probe = reports.shared_probe(&id, || probe(self.link.clone(), keys.clone()).boxed());
            Box::pin(self.within(probe_timeout(self.deadline.remaining()), probe)).await;
            server = reports.get(&id, sent);
        }
        Ok(if server.is_some() { Answer::new(reply, server, uptime) } else { without_report(reply) })
    }
}

impl Stamp {
    /// Separates a stamped script's own reply from its stamp. Returns `None` for any other reply.
    fn split(reply: Value) -> Option<(Value, Self)> {
        let Value::Array(values) = reply else { return None };
        let mut values = values.into_iter();
        let reply = values.next()?;
        let stamp = match (values.next()?, values.next(), values.next(), values.next()) {
            (Value::Text(refusal), None, ..) => {
                Self::Refused(Refusal::of(&String::from_utf8_lossy(&refusal))?)
            }
            (Value::Text(id), Some(Value::Text(seconds)), report, None) => Self::Server {
                id,
                uptime: uptime_from(str::from_utf8(&seconds).ok()),
                report: match report {
                    Some(Value::Text(report)) => Some(report),
                    Some(_) => return None,
                    None => None,
                },
            },
            _ => return None,
        };
        Some((reply, stamp))
    }
}

/// Returns the facts about a server that does not let a script read `INFO`.
fn refused(refusal: Refusal) -> Answer<()> {
    let mut report = Report::refused(refusal, now());
    report.info_mut().unpinned = Some(Unpinned::default());
    report.facts(now())
}

/// Caches the report of the server with this ID, which answered a request that was `sent` at this time.
fn record<C: ClientConnection>(link: &Link<C>, id: &[u8], report: &[u8], sent: Instant) {
    let connection = link.open_connection(sent, |_| Some(()));
    let access = connection.map(|(_, connection, ())| Access::of(&connection, link.leads_to));
    link.reports.record(id, report, sent, access.unwrap_or_default());
}

/// Asks the server that stores `keys` for its report.
///
/// The probe bypasses the link, so that neither an error nor an odd reply can replace the connection.
async fn probe<C: ClientConnection>(link: Arc<Link<C>>, keys: Resources) {
    let sent = now();
    if let Some((_, mut connection, ())) = link.open_connection(sent, |_| Some(()))
        && let Ok(reply) = connection.send(C::pack(&Command::stamped_report(&keys)), PROBE_TIMEOUT).await
        && let Some((_, Stamp::Server { id, report: Some(report), .. })) = Stamp::split(reply)
    {
        record(&link, &id, &report, sent);
    }
}

/// How long a client library may keep the separate probe in its queue.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
