//! Releases an exclusive lock on one key with `DELIFEQ` or `DELEX`, which cost the server less than a script.
//!
//! No call may be able to tell that its release was native. A proxy can forward the probe that finds the
//! command, yet disconnect when it receives the command itself. A *trial* therefore sends the command first,
//! in the background and over a separate connection, with a value that removes no key. Its result applies to
//! one connection for lock requests, because the next connection may lead elsewhere.
//!
//! The trial can mislead if the node's address now leads to a server, but the connection for lock requests
//! still leads to such a proxy. The first native release then makes the proxy disconnect, so the releases in
//! flight are unconfirmed.

use std::{mem::DropGuard, pin::pin, time::Duration};

use futures_channel::oneshot::Sender;
use futures_util::future::{Either, select};
use redlock_core::{
    BackendError,
    node::{Release, ReleaseReply},
};

use crate::{
    call::{Call, checked_reply},
    client::ClientConnection,
    command::Command,
    denial::{is_denied, is_permission_error},
    error::{Connection, classify},
    futures::within,
    reply::Value,
    trial::Next,
};

impl<C: ClientConnection> Call<'_, C> {
    /// Sends a native release if the open connection has passed its trial. Returns `None` if the release
    /// needs the script, because nothing was sent or the server has refused the command.
    pub(crate) async fn release_natively(
        &self,
        request: &Release<'_>,
    ) -> Option<Result<ReleaseReply, BackendError>> {
        let (number, mut connection, (removal, next)) =
            self.link.open_connection(self.deadline.start, |server| server.next_release())?;
        if let Next::Trial(passed) = next {
            self.start_trial(&connection, Command::probe_removal(request.resources, removal), passed);
            return None;
        }
        let command = Command::release_by(request, Some(removal));
        let in_flight = self.link.in_flight(&command, &self.deadline);
        let reply = connection.send(C::pack(&command), self.deadline.timeout).await;
        // Only a refusal is safe to retry. After any other error, the key may be gone, and the script would
        // report a false loss.
        let is_refused =
            matches!(&reply, Ok(Value::Error(line)) if classify(line).connection == Connection::Keep);
        match in_flight.receive(number, reply) {
            Err(error) if is_refused => {
                if is_denied(removal.name(), &error) || is_permission_error(error.message()) {
                    self.link.server_behind(number).inspect(|server| server.keep_release_script());
                }
                None
            }
            reply => {
                Some(self.check_reply(&command, (number, reply), checked_reply).and_then(|it| it.released()))
            }
        }
    }

    /// Spawns the trial, which bypasses the link. Dropping the receiver of `passed` ends the trial.
    #[cold]
    fn start_trial(&self, connection: &C, command: Command<'_>, mut passed: Sender<()>) {
        let connecting = connection.reopen().or_else(|| self.link.connect.as_ref().map(|connect| connect()));
        let (Some(connecting), Some(runtime), packed) = (connecting, C::runtime(), C::pack(&command)) else {
            return;
        };
        runtime.clone().spawn(Box::pin(async move {
            let trial = async {
                let mut connection = DropGuard::new(connecting.await?, |connection| connection.abort());
                connection.send(packed, TRIAL_TIMEOUT).await
            };
            let trial = pin!(within(&*runtime, TRIAL_TIMEOUT, trial));
            if let Either::Right((Some(Ok(Value::Number(0))), _)) = select(passed.cancellation(), trial).await
            {
                let _ = passed.send(());
            }
        }));
    }
}

/// How long a trial may take, including its connection attempt.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests;
