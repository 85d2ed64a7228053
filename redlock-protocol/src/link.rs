//! Manages a node's connection to its server.
//!
//! A [`Link`] connects when the first command is sent, and reconnects when the connection breaks or becomes
//! unresponsive. Commands that arrive while it is connecting wait in a FIFO queue. Connections are numbered,
//! and each reply carries the number of its connection, so that a late error from an old connection
//! cannot close the current connection. The submodule `connecting` opens the connections.
//!
//! If a failover moves an address to a new primary, the old connection stays open until the old primary has
//! answered the requests that were already sent to it.
//!
//! The link also reconnects after `READONLY`, `MASTERDOWN`, `NOAUTH` or an unknown error, and after 2 s of
//! errors such as `LOADING`. If `READONLY` arrives during the delay between two connection attempts, the link
//! keeps its connection.

use std::{
    mem,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use futures_channel::oneshot::{self, Receiver, Sender};
use redlock_core::{BackendError, BackendErrorKind, node::ConnectingOn, reconnect::Reconnect};

use self::connecting::ConnectAttempt;
use crate::{
    client::{ClientConnection, Connect, LeadsTo},
    command::Command,
    error::{Connection, classify_in, of_request},
    first_reports::FirstReports,
    known_server::{KnownServer, now},
    reply::Value,
    reports::ReportCache,
    scripts::Script,
    watcher::Watcher,
};

mod connecting;

/// A connection to one node, which is opened on demand and replaced when it stops working.
///
/// The next command opens a new connection in these cases:
///
/// * The current connection has broken.
/// * A request has failed, and for the next 2 s there was no reply other than temporary errors such as
///   `LOADING`.
/// * The server has replied with an error that calls for a new connection, such as `READONLY` from a replica.
/// * A reply did not match its command.
///
/// [`Reconnect`] limits the rate of connection attempts.
///
/// A command is sent at most once, so a command that is in flight fails when the connection breaks. While
/// there is no connection, commands are queued. They are sent in FIFO order once the connection is ready,
/// except for those commands that have been cancelled.
pub(crate) struct Link<C: ClientConnection> {
    /// The function that opens a new connection. It is `None` for a caller-managed connection, which the link
    /// never replaces.
    pub(crate) connect: Option<Connect<C>>,
    /// The runtime on which a caller-managed client may be connecting. All links of a node share this value.
    connecting_on: Option<Arc<ConnectingOn>>,
    pub(crate) leads_to: LeadsTo,
    state: Mutex<State<C>>,
    /// Locked by a connection attempt that keeps running after `CONNECT_TIMEOUT`. Only one attempt can hold
    /// this mutex, so at most two attempts run at a time: the overdue attempt and a new attempt.
    overdue_attempt: futures_util::lock::Mutex<()>,
    /// The source of release notifications from this server, or `None` if the node cannot watch keys.
    pub(crate) watcher: Option<Arc<Watcher>>,
    /// The reports of the servers behind a Cluster or a caller-managed connection.
    pub(crate) reports: ReportCache,
    /// When a plain `INFO` last failed, which may have closed its connection.
    pub(crate) plain_info_failed: Mutex<Option<Instant>>,
}

/// The mutable state of a [`Link`].
struct State<C: ClientConnection> {
    connection: ConnectionState<C>,
    /// The number of the latest connection, or `NO_CONNECTION` if none has been opened yet.
    latest: u64,
    /// What is known about the server behind the latest connection.
    server: Arc<KnownServer>,
    /// The record that becomes `server` when the next connection opens. It notes that a probe is queued for
    /// that connection.
    next_server: Arc<KnownServer>,
    /// The backoff between connection attempts, and the detection of an unresponsive connection.
    reconnect: Reconnect,
    /// The number of the last connection on which a reply did not match its command. Replies from that
    /// connection and from all earlier connections are discarded, because they may belong to other requests.
    untrusted_up_to: u64,
    /// The error of the last connection attempt, which is added to timeout errors. A successful attempt
    /// clears it.
    connect_error: Option<BackendError>,
    /// When the latest request started.
    last_used: Option<Instant>,
}

/// Whether a link currently has a connection.
enum ConnectionState<C: ClientConnection> {
    /// There is no connection. The next command starts a connection attempt.
    Closed,
    /// A connection attempt is in progress, and these commands are waiting for it, oldest first.
    Connecting(Vec<QueuedCommand<C>>),
    Open(C),
}

/// A command that is queued until the link has connected.
struct QueuedCommand<C: ClientConnection> {
    packed: C::Packed,
    deadline: Deadline,
    /// The channel that delivers the reply. It is cancelled if the command's caller stops waiting.
    sender: Sender<Numbered>,
}

/// The number of the connection over which a command was sent, and the reply. The number is `NO_CONNECTION`
/// if the command was never sent or its task was dropped.
pub(crate) type Numbered<T = Value> = (u64, Result<T, BackendError>);

/// The two ways in which a command can reach the server: immediately, or after the link has connected.
enum Route<C: ClientConnection> {
    /// The command can be sent at once, over the connection with this number.
    Open { number: u64, connection: C, packed: C::Packed },
    /// The command has been queued until a connection is made, and its reply will arrive on this channel.
    Queued(Receiver<Numbered>),
}

/// A request's time limit, stored as the request's start time and its timeout.
#[derive(Clone, Copy)]
pub(crate) struct Deadline {
    pub(crate) start: Instant,
    pub(crate) timeout: Duration,
}

impl Deadline {
    /// Returns a deadline that is `timeout` from now.
    pub(crate) fn after(timeout: Duration) -> Self {
        Self { start: now(), timeout }
    }

    /// Returns the time until the deadline, or zero if the deadline has passed.
    pub(crate) fn remaining(self) -> Duration {
        self.timeout.saturating_sub(now().saturating_duration_since(self.start))
    }
}

impl<C: ClientConnection> Link<C> {
    /// Creates a link that calls `connect` when the first command is sent, and again whenever it has to
    /// reconnect.
    pub(crate) fn new(
        connect: Connect<C>,
        leads_to: LeadsTo,
        watcher: Option<Arc<Watcher>>,
        first_reports: Arc<FirstReports>,
    ) -> Self {
        let link = Self::from_parts(ConnectionState::Closed, NO_CONNECTION, leads_to, first_reports);
        Self { connect: Some(connect), watcher, ..link }
    }

    /// Creates a link that uses a caller-managed connection, and never replaces that connection.
    pub(crate) fn caller_managed(
        connection: C,
        leads_to: LeadsTo,
        connecting_on: Arc<ConnectingOn>,
        first_reports: Arc<FirstReports>,
    ) -> Self {
        let link = Self::from_parts(ConnectionState::Open(connection), 1, leads_to, first_reports);
        Self { connecting_on: Some(connecting_on), ..link }
    }

    fn from_parts(
        connection: ConnectionState<C>,
        latest: u64,
        leads_to: LeadsTo,
        first_reports: Arc<FirstReports>,
    ) -> Self {
        let state = State {
            connection,
            latest,
            server: Arc::default(),
            next_server: Arc::default(),
            reconnect: Reconnect::new(),
            untrusted_up_to: NO_CONNECTION,
            connect_error: None,
            last_used: None,
        };
        Self {
            connect: None,
            connecting_on: None,
            leads_to,
            state: Mutex::new(state),
            overdue_attempt: Default::default(),
            watcher: None,
            reports: ReportCache::new(first_reports),
            plain_info_failed: Mutex::default(),
        }
    }

    /// Returns `true` if the link has ever connected. This is always the case for a caller-managed
    /// connection.
    pub(crate) fn has_connected(&self) -> bool {
        self.state().latest != NO_CONNECTION
    }

    /// Calls `read` with what is known about the server behind the latest connection.
    ///
    /// The link's state is locked during the call, so `read` must not use the link.
    pub(crate) fn server<T>(&self, read: impl FnOnce(&Arc<KnownServer>) -> T) -> T {
        read(&self.state().server)
    }

    /// Returns the record of the server behind the connection with this number, unless a newer connection has
    /// replaced that connection.
    pub(crate) fn server_behind(&self, number: u64) -> Option<Arc<KnownServer>> {
        let state = self.state();
        (number != NO_CONNECTION && number == state.latest).then(|| state.server.clone())
    }

    /// Returns the record of the server that a command would reach if it were sent now. If no connection is
    /// open, the command would be queued, so the result is the record for the next connection.
    pub(crate) fn destination(&self) -> Arc<KnownServer> {
        let state = self.state();
        if let ConnectionState::Open(_) = state.connection { &state.server } else { &state.next_server }
            .clone()
    }

    /// Returns `true` if the application supplied the connection, so that the link cannot replace it.
    pub(crate) fn is_caller_managed(&self) -> bool {
        self.connect.is_none()
    }

    pub(crate) fn is_connected(&self) -> bool {
        matches!(self.state().connection, ConnectionState::Open(_))
    }

    /// Returns `true` if each of the link's connections leads to the same server process for as long as it
    /// lasts.
    ///
    /// A Cluster connection leads to many servers, and a caller-managed connection can reconnect unnoticed.
    pub(crate) fn is_pinned(&self) -> bool {
        self.leads_to == LeadsTo::Server && !self.is_caller_managed()
    }

    /// Returns the error for a request that timed out. If the last connection attempt failed, the error
    /// includes that failure as its cause.
    pub(crate) fn timed_out(&self, timeout: Duration) -> BackendError {
        let error = BackendError::timed_out(timeout);
        match &self.state().connect_error {
            Some(connect_error) => error.caused_by(connect_error),
            None => error,
        }
    }

    /// Returns the open connection, unless it is closed or unresponsive and should be replaced. A
    /// caller-managed connection is always returned, because the link cannot replace it.
    fn usable_connection<'a>(&self, state: &'a State<C>, now: Instant) -> Option<&'a C> {
        let ConnectionState::Open(open) = &state.connection else { return None };
        (self.is_caller_managed() || !open.is_closed() && !state.reconnect.is_silent(now)).then_some(open)
    }

    /// Returns whether a request could make a caller-managed connection panic. The link's state must be
    /// unlocked, because the check can spawn a task.
    fn is_orphaned(&self) -> bool {
        self.connecting_on.as_deref().is_some_and(ConnectingOn::forbids_request)
    }

    /// Records that an extension is about to be sent, so that the library's thread uses a caller-managed
    /// connection that has not replied yet.
    pub(crate) fn before_extension(&self) {
        if let Some(connecting_on) = &self.connecting_on {
            connecting_on.before_extension();
        }
    }

    /// Stops trusting the connection with this number, after one of its replies did not match its command.
    ///
    /// Replies are matched to commands by their order, so later replies may also belong to the wrong
    /// requests. The link discards the replies that are still in flight on that connection, and closes the
    /// connection if it is still open. For a caller-managed connection, the link can only notify the client
    /// library.
    pub(crate) fn distrust(&self, number: u64) {
        let mut state = self.state();
        if !self.is_caller_managed() {
            state.untrusted_up_to = state.untrusted_up_to.max(number);
            if number == state.latest && matches!(state.connection, ConnectionState::Open(_)) {
                state.connection = ConnectionState::Closed;
            }
        } else if let ConnectionState::Open(connection) = &state.connection {
            let connection = connection.clone();
            drop(state);
            connection.distrust();
        }
    }

    /// Sends a command once, over the open connection or over the next one. Returns the number of that
    /// connection and the server's reply.
    ///
    /// If the server is known to have the script with this `hash`, the command is changed to send the hash.
    pub(crate) async fn send(
        self: &Arc<Self>,
        command: &mut Command<'_>,
        hash: Option<&str>,
        deadline: &Deadline,
    ) -> Numbered {
        let route = match self.route(command, hash, *deadline) {
            Ok(route) => route,
            Err(error) => return (NO_CONNECTION, Err(error)),
        };
        let in_flight = self.in_flight(command, deadline);
        let (number, reply) = match route {
            Route::Open { number, mut connection, packed } => {
                (number, connection.send(packed, deadline.timeout).await)
            }
            // The sender is dropped if the runtime that makes the connection shuts down.
            Route::Queued(receiver) => {
                receiver.await.unwrap_or_else(|_| (NO_CONNECTION, Err(closed_error())))
            }
        };
        (number, in_flight.receive(number, reply))
    }

    /// Returns the number of the open connection, the connection, and what `accept` returns for its server.
    /// Returns `None` if there is no open connection, or `accept` returns `None`.
    pub(crate) fn open_connection<T>(
        &self,
        now: Instant,
        accept: impl FnOnce(&KnownServer) -> Option<T>,
    ) -> Option<(u64, C, T)> {
        if self.is_orphaned() {
            return None;
        }
        let mut state = self.state();
        state.last_used = Some(now);
        let (connection, accepted) = (self.usable_connection(&state, now)?, accept(&state.server)?);
        Some((state.latest, connection.clone(), accepted))
    }

    /// Returns the open connection and its number, unless a request has used the link just before `now`.
    pub(crate) fn idle_connection(&self, now: Instant) -> Option<(u64, C)> {
        let is_idle = self.state().last_used.is_none_or(|used| now >= used + IDLE_AFTER);
        let (number, connection, ()) = is_idle.then(|| self.open_connection(now, |_| Some(())))??;
        Some((number, connection))
    }

    /// Returns the guard for a command that is about to be sent. Pass the command's reply to the guard.
    pub(crate) fn in_flight<'a>(
        &'a self,
        command: &Command<'_>,
        deadline: &'a Deadline,
    ) -> CancellationGuard<'a, C> {
        CancellationGuard { link: self, deadline, script: command.script }
    }

    /// Returns the open connection for a command. If there is none, queues the command and starts connecting.
    fn route(
        self: &Arc<Self>,
        command: &mut Command<'_>,
        hash: Option<&str>,
        deadline: Deadline,
    ) -> Result<Route<C>, BackendError> {
        if self.is_orphaned() {
            return Err(closed_error());
        }
        let mut state = self.state();
        if let Some(connection) = self.usable_connection(&state, deadline.start) {
            let (number, connection) = (state.latest, connection.clone());
            if hash.is_some_and(|hash| state.server.has_script(hash)) {
                command.use_evalsha();
            }
            drop(state);
            return Ok(Route::Open { number, connection, packed: C::pack(command) });
        }
        let Some(connect) = &self.connect else { return Err(closed_error()) };
        let (sender, receiver) = oneshot::channel();
        let queued = QueuedCommand { packed: C::pack(command), deadline, sender };
        if let ConnectionState::Connecting(queue) = &mut state.connection {
            if queue.len() == queue.capacity() {
                // Remove cancelled commands before the queue reallocates. Otherwise, commands that have timed
                // out would pile up while the server is unreachable.
                queue.retain(|queued| !queued.sender.is_canceled());
            }
            queue.push(queued);
            return Ok(Route::Queued(receiver));
        }
        let Some(runtime) = C::runtime() else {
            let message =
                "called outside the client library's async runtime; use `#[tokio::main]`, for example";
            return Err(BackendError::new(BackendErrorKind::Rejected, message));
        };
        // Count the backoff from now, because a request that is polled late may have started long ago.
        let delay = state.reconnect.begin(now());
        state.connection = ConnectionState::Connecting(vec![queued]);
        // Unlock before spawning. A runtime that is shutting down drops the task immediately, and dropping a
        // `ConnectAttempt` locks the state, which would deadlock.
        drop(state);
        // Connect in a separate task, so that the attempt continues for the other queued commands if this
        // command is cancelled.
        let attempt = ConnectAttempt::new(self.clone());
        runtime.spawn(Box::pin(attempt.run(connect.clone(), runtime.clone(), delay)));
        Ok(Route::Queued(receiver))
    }

    /// Updates the link's state after a reply or an error on connection `number`, and converts an error reply
    /// from the server into `Err`.
    ///
    /// If the connection is broken or leads to the wrong server, and has not been replaced yet, the link
    /// closes it. Commands in flight hold their own clones of the connection, so they can still receive their
    /// replies.
    fn receive(
        &self,
        number: u64,
        script: Option<&Script>,
        reply: Result<Value, BackendError>,
    ) -> Result<Value, BackendError> {
        let server_error = match &reply {
            Ok(Value::Error(text)) => Some(classify_in(script.map(|script| script.text), text)),
            _ => None,
        };
        // Other errors, such as a timeout, do not show whether the client is connected.
        if let Some(connecting_on) = &self.connecting_on
            && reply.as_ref().err().is_none_or(BackendError::is_disconnected)
        {
            connecting_on.record(reply.is_ok());
        }
        let mut state = self.state();
        let is_replaced = number != state.latest;
        if number != NO_CONNECTION && number <= state.untrusted_up_to {
            let message = "reply discarded: it may belong to another request";
            return Err(BackendError::new(BackendErrorKind::Indeterminate, message));
        }
        if number != NO_CONNECTION && !is_replaced {
            let should_close = match (&reply, &server_error) {
                (Err(error), _) => {
                    state.reconnect.given_up(now());
                    error.is_disconnected()
                }
                // Count a temporary error such as `LOADING` like a missing reply, so that the link reconnects
                // if such errors persist. The address may lead to a different, healthy server by then.
                (_, Some(error)) if is_temporarily_unavailable(error.kind, error.connection) => {
                    state.reconnect.given_up(now());
                    false
                }
                (_, server_error) => {
                    state.reconnect.answered_with_clock(now);
                    // Reconnect if the error calls for it, with two exceptions. A Cluster connection finds
                    // the right server by itself. And during the reconnection backoff, the old connection is
                    // kept, so that requests do not have to wait for the backoff to end.
                    self.leads_to != LeadsTo::Cluster
                        && server_error.as_ref().is_some_and(|error| error.connection == Connection::Replace)
                        && state.reconnect.may_begin(now())
                }
            };
            // Close only an open connection. If the link is already reconnecting, overwriting the state would
            // drop the queued commands.
            if should_close && self.connect.is_some() && matches!(state.connection, ConnectionState::Open(_))
            {
                state.connection = ConnectionState::Closed;
            }
        }
        drop(state);
        match server_error {
            Some(server_error) => Err(of_request(server_error, self.leads_to, self.is_caller_managed())),
            None => reply,
        }
    }

    fn state(&self) -> MutexGuard<'_, State<C>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A drop guard that detects when a command is cancelled before its reply arrives.
///
/// If at least half of the command's timeout has passed by then, the cancellation counts as a sign that the
/// connection is unresponsive. An earlier cancellation says nothing about the connection.
pub(crate) struct CancellationGuard<'a, C: ClientConnection> {
    link: &'a Link<C>,
    deadline: &'a Deadline,
    /// The command's script, which explains some error replies.
    script: Option<&'static Script>,
}

impl<C: ClientConnection> CancellationGuard<'_, C> {
    /// Disarms the guard, and lets the link process a reply that arrived over the connection with this
    /// number.
    pub(crate) fn receive(
        self,
        number: u64,
        reply: Result<Value, BackendError>,
    ) -> Result<Value, BackendError> {
        let (link, script) = (self.link, self.script);
        mem::forget(self);
        link.receive(number, script, reply)
    }
}

impl<C: ClientConnection> Drop for CancellationGuard<'_, C> {
    fn drop(&mut self) {
        let has_waited_long = self.deadline.remaining() <= self.deadline.timeout / 2;
        if let Some(connecting_on) = &self.link.connecting_on {
            connecting_on.record_cancellation(has_waited_long);
        }
        if has_waited_long {
            self.link.state().reconnect.given_up(now());
        }
    }
}

/// Returns `true` if an error reply, such as `LOADING` or `OOM`, means that the server cannot serve requests
/// at the moment, but does not call for a new connection.
fn is_temporarily_unavailable(kind: BackendErrorKind, connection: Connection) -> bool {
    (kind, connection) == (BackendErrorKind::Transient, Connection::Keep)
}

/// Returns the error for a command whose connection, or connection attempt, ended before a reply arrived.
fn closed_error() -> BackendError {
    BackendError::new(BackendErrorKind::Indeterminate, "the connection was closed").disconnected()
}

/// How long a connection must be unused to count as idle. On a busier connection, other requests notice that
/// it has closed.
const IDLE_AFTER: Duration = Duration::from_millis(100);
/// The connection number that means "no connection". Real connections have positive numbers.
pub(crate) const NO_CONNECTION: u64 = 0;

#[cfg(test)]
mod tests;
