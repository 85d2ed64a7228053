//! Opens a connection for a link, and then sends or fails the commands that have waited for it.

use std::{
    any::Any,
    mem,
    panic::AssertUnwindSafe,
    pin::pin,
    sync::Arc,
    task::{Context, Waker},
    time::Duration,
};

use futures_util::{
    FutureExt as _,
    future::{Either, select},
};
use redlock_core::{BackendError, BackendErrorKind, Runtime, node::in_one_line};

use super::{ConnectionState, Link, NO_CONNECTION, QueuedCommand};
use crate::{
    client::{Access, ClientConnection, Connect, LeadsTo},
    futures::within,
};

/// One attempt to open a connection for a link. The attempt runs in its own task.
pub(super) struct ConnectAttempt<C: ClientConnection> {
    link: Arc<Link<C>>,
    /// Whether the attempt has reported its result to the link. If not, dropping the attempt resets the link.
    is_finished: bool,
}

impl<C: ClientConnection> ConnectAttempt<C> {
    pub(super) fn new(link: Arc<Link<C>>) -> Self {
        Self { link, is_finished: false }
    }

    /// Sleeps for the backoff `delay`, connects, and reports the result to the link.
    pub(super) async fn run(mut self, connect: Connect<C>, runtime: Arc<dyn Runtime>, delay: Duration) {
        if !delay.is_zero() {
            runtime.sleep(delay).await;
        }
        let mut connecting = pin!(async {
            let result = AssertUnwindSafe(async { connect().await }).catch_unwind().await;
            // Report a panic as a permanent error, because the next attempt would panic too. This happens,
            // for example, on a tokio runtime whose I/O driver is not enabled.
            let rejected = |text| Err(BackendError::new(BackendErrorKind::Rejected, text));
            result.unwrap_or_else(|panic| rejected(in_one_line(panic_text(&*panic))))
        });
        if let Some(result) = within(&*runtime, CONNECT_TIMEOUT, connecting.as_mut()).await {
            return self.finish(result, &*runtime);
        }
        self.finish(Err(BackendError::timed_out(CONNECT_TIMEOUT)), &*runtime);
        // The queued commands have failed, but let the attempt continue. If network latency is high or a DNS
        // server is down, every attempt may be this slow, and cancelling them all would mean never
        // connecting.
        let link = self.link.clone();
        if let Some(_guard) = link.overdue_attempt.try_lock()
            && let Some(Ok(connection)) = within(&*runtime, OVERDUE_CONNECT_TIMEOUT, connecting).await
        {
            self.finish(Ok(connection), &*runtime);
        }
    }

    /// Reports the attempt's result to the link. On success, the queued commands are sent, and on failure,
    /// they fail with the attempt's error. The result is ignored if another attempt has already connected.
    fn finish(&mut self, result: Result<C, BackendError>, runtime: &dyn Runtime) {
        self.is_finished = true;
        let mut state = self.link.state();
        if let ConnectionState::Open(_) = state.connection {
            return;
        }
        let previous = mem::replace(&mut state.connection, ConnectionState::Closed);
        let queue = if let ConnectionState::Connecting(queue) = previous { queue } else { Vec::new() };
        match result {
            Ok(connection) => {
                state.server = mem::take(&mut state.next_server);
                state.latest = state.server.record_opening(Access::of(&connection, self.link.leads_to));
                state.reconnect.connected();
                state.connect_error = None;
                // Send the queued commands while the state is still locked, so that no newer command can
                // overtake them. This cannot deadlock, because `send_over` does not lock the state.
                for queued in queue {
                    queued.send_over(state.latest, connection.clone(), runtime);
                }
                state.connection = ConnectionState::Open(connection);
            }
            Err(mut error) => {
                if error.is_disconnected() {
                    // Suggest TLS only if the link has never connected. An earlier successful connection
                    // shows that the URL scheme is right.
                    let hint = if state.latest == NO_CONNECTION {
                        " (if the port requires TLS, use `rediss://`)"
                    } else {
                        ""
                    };
                    let message = format!("connection failed{hint}");
                    error = BackendError::new(BackendErrorKind::Indeterminate, message).caused_by(&error);
                } else if self.link.leads_to == LeadsTo::Cluster
                    && state.latest == NO_CONNECTION
                    && error.kind() == BackendErrorKind::Indeterminate
                {
                    error = error.with_advice(CLUSTER_ADVICE);
                }
                let error = error.unsent();
                state.connect_error = Some(error.clone());
                drop(state);
                queue
                    .into_iter()
                    .for_each(|queued| drop(queued.sender.send((NO_CONNECTION, Err(error.clone())))));
            }
        }
    }
}

impl<C: ClientConnection> QueuedCommand<C> {
    /// Sends the command over a newly opened connection, and forwards the reply to the command's caller. Does
    /// nothing if the caller has stopped waiting.
    fn send_over(self, number: u64, mut connection: C, runtime: &dyn Runtime) {
        let Self { packed, deadline, mut sender } = self;
        if sender.is_canceled() {
            return;
        }
        let mut sending = Box::pin(async move {
            let reply = pin!(connection.send(packed, deadline.remaining()));
            // Stop waiting for the reply if the caller cancels. This future holds a clone of the connection,
            // so it could otherwise keep an unresponsive connection open forever.
            if let Either::Left((reply, _)) = select(reply, sender.cancellation()).await {
                drop(sender.send((number, reply)));
            }
        });
        // The first poll adds the command to the connection's queue. Poll once before spawning, because
        // spawned tasks can start in any order, and the commands must stay in FIFO order.
        if sending.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
            runtime.spawn(sending);
        }
    }
}

impl<C: ClientConnection> Drop for ConnectAttempt<C> {
    /// Resets the link if the task is dropped before it has a result, which happens when the runtime shuts
    /// down. The queued commands fail, and the next command starts a new attempt.
    fn drop(&mut self) {
        if self.is_finished {
            return;
        }
        let mut state = self.link.state();
        let previous = mem::replace(&mut state.connection, ConnectionState::Closed);
        drop(state);
        drop(previous);
    }
}

/// Returns the message of a panic.
fn panic_text(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message")
}

/// How long queued commands wait for a connection attempt, including authentication. After this time they
/// fail, and the next command starts a new attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How much longer a connection attempt may continue in the background after `CONNECT_TIMEOUT`.
const OVERDUE_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The advice in the error for a Cluster to which the link has never connected.
const CLUSTER_ADVICE: &str =
    "check that the addresses in `CLUSTER SLOTS` are reachable, and whether the ports require TLS";
