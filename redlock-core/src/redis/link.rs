//! The connection of a node: made on demand, and replaced when it breaks.

use std::{
    mem,
    panic::AssertUnwindSafe,
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Waker},
    time::{Duration, Instant},
};

use futures_channel::oneshot::{self, Receiver, Sender};
use futures_util::{
    FutureExt as _,
    future::{Either, select},
};

use super::{
    command::Command,
    dialect::Dialect,
    error::{Connection, classify, of_single_server},
    known_server::{KnownServer, now},
    reconnect::Reconnect,
    reply::Value,
    watcher::Watcher,
};
use crate::{
    backend::{BackendError, BackendErrorKind},
    formatting::panic_text,
    runtime::{BoxFuture, Runtime, within},
};

/// A client library's connection, which a [`Node`](super::Node) uses to send commands.
///
/// Implement this trait to use the lock with a new client library. For each request, the node converts a
/// [`Command`] with [`pack`](Self::pack) and passes the result to [`send`](Self::send). Clones must share the
/// same underlying connection.
pub trait ClientConnection: Clone + Send + Sync + 'static {
    /// The client library's own representation of a command.
    type Packed: Send + 'static;

    /// Converts a command into the form that [`send`](Self::send) takes.
    fn pack(command: &Command<'_>) -> Self::Packed;

    /// Sends a command and returns the server's reply.
    ///
    /// An implementation must follow these rules:
    ///
    /// * Send the command at most once. Do not resend it after an error or a reconnection.
    /// * Preserve the order of commands. When the future is first polled, add the command to a single FIFO
    ///   queue for the connection.
    /// * If the client library buffers commands that it cannot send yet, discard the command after `timeout`.
    ///   If the client library has no such buffer, you can ignore `timeout`.
    ///
    /// # Errors
    ///
    /// Return an error only if no reply arrived. An error reply from the server is `Ok` with a
    /// [`Value::Error`]. If the connection can no longer send commands, mark the error as
    /// [`disconnected`](BackendError::disconnected).
    ///
    /// # Cancellation
    ///
    /// The node drops the future when the reply is no longer needed, for example after a timeout.
    fn send(
        &mut self,
        packed: Self::Packed,
        timeout: Duration,
    ) -> impl Future<Output = Result<Value, BackendError>> + Send;

    /// Returns the caller's async runtime, or `None` if the client library cannot run in the calling context.
    ///
    /// Tasks that are spawned on the returned runtime must end when the caller's runtime shuts down, just as
    /// the client library's connections do.
    fn runtime() -> Option<Arc<dyn Runtime>>;

    /// Returns `true` if the connection is already known to be closed, for example by the server.
    ///
    /// The node then reconnects before it sends the next command, unless the connection was passed to
    /// [`Node::over`](super::Node::over). The default implementation returns `false`.
    fn is_closed(&self) -> bool {
        false
    }

    /// Tells a connection that was passed to [`Node::over`](super::Node::over) that its replies may no longer
    /// match their requests.
    ///
    /// The node calls this method after an unexpected reply, and the implementation should reconnect if it
    /// can. The default implementation does nothing. The method is not called for connections that the node
    /// opened itself, because the node replaces those.
    fn distrust(&self) {}
}

/// A function that opens and authenticates a connection for a [`Node`](super::Node).
///
/// Do not return the connection until the server has sent a reply. Any reply will do. A successful TCP
/// handshake is not enough, because the kernel accepts connections even while the server process is paused.
///
/// If the server closes a plaintext connection without replying, mark the error as
/// [`disconnected`](BackendError::disconnected). The node can then suggest that the port may require TLS.
pub type Connect<C> = Arc<dyn Fn() -> BoxFuture<Result<C, BackendError>> + Send + Sync>;

/// One connection to a node. The first command makes it; the first one after it broke replaces it, and so
/// does the first one after two seconds of requests without a reply, or with errors alone that say "not now",
/// or after an error of the wrong server. New ones are made at a bounded rate: see [`Reconnect`].
///
/// A command is sent at most once. One in flight fails when the connection breaks. Those that arrive while
/// there is none wait for it, and are sent in the order of their arrival, unless their callers have gone.
pub(super) struct Link<C: ClientConnection> {
    /// `None` for a connection of the user's, which is never replaced.
    connect: Option<Connect<C>>,
    pub(super) leads_to: LeadsTo,
    state: Mutex<State<C>>,
    /// Held by an attempt to connect that is late, so that there are never more than two.
    late: futures_util::lock::Mutex<()>,
    pub(super) dialect: Dialect,
    pub(super) watcher: Option<Arc<Watcher>>,
}

/// The kind of deployment behind a connection that you pass to [`Node::over`](super::Node::over).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "there is nothing else")]
pub enum LeadsTo {
    /// The connection leads to one standalone server.
    Server,
    /// The connection leads to a Redis Cluster. The node always uses scripts, because the Cluster's servers
    /// may support different native commands.
    Cluster,
    /// The backend cannot tell what the connection leads to. The node treats Cluster redirections as
    /// temporary errors. If the Redis user may not run scripts, the node falls back to native commands, as
    /// [`Dialect`] describes.
    Unknown,
}

struct State<C: ClientConnection> {
    line: Line<C>,
    /// How many connections have been made: the number of the present one.
    made: u64,
    /// What is known over that one, and what requests learn that wait for the next.
    server: Arc<KnownServer>,
    next_server: Arc<KnownServer>,
    reconnect: Reconnect,
    /// Replies over this connection, and over those before it, may belong to other requests.
    out_of_step: u64,
    /// Why the last attempt to connect failed, while there is no connection.
    failure: Option<BackendError>,
}

enum Line<C: ClientConnection> {
    Closed,
    Connecting(Vec<Waiting<C>>),
    Open(C),
}

/// A command that waits for a connection.
struct Waiting<C: ClientConnection> {
    packed: C::Packed,
    deadline: Deadline,
    sender: Sender<Answer>,
}

/// The reply to a command, and the number of its connection.
type Answer = (u64, Result<Value, BackendError>);

/// How a command reaches the server.
enum Route<C: ClientConnection> {
    /// The command can be sent at once, over the connection with this number.
    Open { number: u64, connection: C, packed: C::Packed },
    /// The command has been queued until a connection is made, and its reply will arrive on this channel.
    Queued(Receiver<Answer>),
}

/// How long a request may take, and since when.
#[derive(Clone, Copy)]
pub(super) struct Deadline {
    pub(super) begun: Instant,
    pub(super) timeout: Duration,
}

impl Deadline {
    pub(super) fn after(timeout: Duration) -> Self {
        Self { begun: now(), timeout }
    }

    pub(super) fn left(self) -> Duration {
        self.timeout.saturating_sub(now().saturating_duration_since(self.begun))
    }
}

impl<C: ClientConnection> Link<C> {
    pub(super) fn new(connect: Connect<C>, leads_to: LeadsTo, watcher: Option<Arc<Watcher>>) -> Self {
        Self::with(Some(connect), Line::Closed, 0, leads_to, watcher)
    }

    /// Over a connection of the user's.
    pub(super) fn over(connection: C, leads_to: LeadsTo) -> Self {
        Self::with(None, Line::Open(connection), 1, leads_to, None)
    }

    fn with(
        connect: Option<Connect<C>>,
        line: Line<C>,
        made: u64,
        leads_to: LeadsTo,
        watcher: Option<Arc<Watcher>>,
    ) -> Self {
        let (server, reconnect) = (Arc::<KnownServer>::default(), Reconnect::new());
        let next_server = server.successor();
        let state = State { line, made, server, next_server, reconnect, out_of_step: NONE, failure: None };
        let dialect = if leads_to == LeadsTo::Cluster { Dialect::scripts() } else { Dialect::new() };
        Self { connect, leads_to, state: Mutex::new(state), late: Default::default(), dialect, watcher }
    }

    /// A connection of the user's counts as made.
    pub(super) fn has_connected(&self) -> bool {
        self.state().made > 0
    }

    /// Reads what is known of the server behind the last connection that was made.
    pub(super) fn server<T>(&self, read: impl FnOnce(&Arc<KnownServer>) -> T) -> T {
        read(&self.state().server)
    }

    /// The server that a command would reach: behind the open connection, or else behind the next one.
    pub(super) fn destination(&self) -> Arc<KnownServer> {
        let state = self.state();
        if let Line::Open(_) = state.line { &state.server } else { &state.next_server }.clone()
    }

    /// Whether the connections are those of the user.
    pub(super) fn is_given(&self) -> bool {
        self.connect.is_none()
    }

    pub(super) fn is_connected(&self) -> bool {
        matches!(self.state().line, Line::Open(_))
    }

    /// Whether it asks its server about itself.
    pub(super) fn asks_server(&self) -> bool {
        self.leads_to == LeadsTo::Server && !self.is_given()
    }

    /// The error of a request without a reply, with the reason why there is no connection.
    pub(super) fn timed_out(&self, timeout: Duration) -> BackendError {
        let error = BackendError::timed_out(timeout);
        match &self.state().failure {
            Some(failure) => error.because_of(failure),
            None => error,
        }
    }

    fn usable<'a>(&self, state: &'a State<C>, now: Instant) -> Option<&'a C> {
        let Line::Open(open) = &state.line else { return None };
        (self.is_given() || !open.is_closed() && !state.reconnect.is_silent(now)).then_some(open)
    }

    /// The reply was none to its command: the next ones may belong to other requests, too.
    pub(super) fn distrust(&self) {
        let mut state = self.state();
        let Line::Open(connection) = &state.line else { return };
        if self.connect.is_some() {
            state.out_of_step = state.made;
            state.line = Line::Closed;
        } else {
            let connection = connection.clone();
            drop(state);
            connection.distrust();
        }
    }

    /// Sends a command once, over the open connection or over the next one, and returns the server's reply.
    ///
    /// If the server is known to have the script with this `hash`, the command is changed to send the hash.
    pub(super) async fn send(
        self: &Arc<Self>,
        command: &mut Command<'_>,
        hash: Option<&str>,
        deadline: &Deadline,
    ) -> Result<Value, BackendError> {
        let route = self.route(command, hash, *deadline)?;
        let unanswered = Unanswered { link: self, deadline };
        let (number, reply) = match route {
            Route::Open { number, mut connection, packed } => {
                (number, connection.send(packed, deadline.timeout).await)
            }
            // The sender is dropped if the runtime that makes the connection shuts down.
            Route::Queued(answer) => answer.await.unwrap_or_else(|_| (NONE, Err(ended()))),
        };
        mem::forget(unanswered);
        self.receive(number, reply)
    }

    /// Returns the open connection for a command. If there is none, queues the command and starts connecting.
    fn route(
        self: &Arc<Self>,
        command: &mut Command<'_>,
        hash: Option<&str>,
        deadline: Deadline,
    ) -> Result<Route<C>, BackendError> {
        let now = deadline.begun;
        let mut state = self.state();
        if let Some(connection) = self.usable(&state, now) {
            let (number, connection) = (state.made, connection.clone());
            if hash.is_some_and(|hash| state.server.has_script(hash)) {
                command.name_by_hash();
            }
            drop(state);
            return Ok(Route::Open { number, connection, packed: C::pack(command) });
        }
        let Some(connect) = &self.connect else { return Err(ended()) };
        let (sender, answer) = oneshot::channel();
        let waiting = Waiting { packed: C::pack(command), deadline, sender };
        if let Line::Connecting(queue) = &mut state.line {
            if queue.len() == queue.capacity() {
                // Before it grows: callers come and go while the server is away.
                queue.retain(|waiting| !waiting.sender.is_canceled());
            }
            queue.push(waiting);
            return Ok(Route::Queued(answer));
        }
        let Some(runtime) = C::runtime() else {
            let message =
                "called outside the client library's async runtime; use `#[tokio::main]`, for example";
            return Err(BackendError::new(BackendErrorKind::Rejected, message));
        };
        let delay = state.reconnect.begin(now);
        state.line = Line::Connecting(vec![waiting]);
        // A runtime that shuts down drops the task on the spot, and that takes the lock.
        drop(state);
        // In a task of its own, so that it continues when the first to wait gives up.
        let connecting = Connecting { link: self.clone(), is_finished: false };
        runtime.spawn(Box::pin(connecting.run(connect.clone(), runtime.clone(), delay)));
        Ok(Route::Queued(answer))
    }

    /// Reads a reply, and drops a connection that is broken or leads to the wrong server, unless it has been
    /// replaced already. Commands in flight keep it, and get their replies.
    fn receive(&self, number: u64, reply: Result<Value, BackendError>) -> Result<Value, BackendError> {
        let said = if let Ok(Value::Error(line)) = &reply { Some(classify(line)) } else { None };
        let mut state = self.state();
        let is_replaced = number != state.made;
        if number != NONE && number <= state.out_of_step {
            let message = "reply discarded: it may belong to another request";
            return Err(BackendError::new(BackendErrorKind::Indeterminate, message));
        }
        if number != NONE && !is_replaced {
            let is_over = match (&reply, &said) {
                (Err(error), _) => {
                    state.reconnect.given_up(now());
                    error.is_disconnected()
                }
                // It may be the wrong server, too, behind an address that leads elsewhere by now.
                (_, Some(said)) if is_not_now(said.kind, said.connection) => {
                    state.reconnect.given_up(now());
                    false
                }
                (_, said) => {
                    state.reconnect.answered_at(now);
                    // A Cluster's connection finds its servers by itself. The wrong server stays while the
                    // next request would have to wait for the right one.
                    self.leads_to != LeadsTo::Cluster
                        && said.as_ref().is_some_and(|said| said.connection == Connection::Replace)
                        && state.reconnect.may_begin(now())
                }
            };
            // While its successor is being made, requests wait for that.
            if is_over && self.connect.is_some() && matches!(state.line, Line::Open(_)) {
                state.line = Line::Closed;
            }
        }
        drop(state);
        match said {
            Some(said) if self.leads_to == LeadsTo::Server => {
                Err(of_single_server(said.into(), OPEN_CLUSTER))
            }
            Some(said) => Err(said.into()),
            None => reply,
        }
    }

    fn state(&self) -> MutexGuard<'_, State<C>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Notices when a command is cancelled before its reply arrives.
///
/// If at least half of the command's timeout has passed by then, the cancellation counts as a sign that the
/// connection is unresponsive. An earlier cancellation says nothing about the connection.
struct Unanswered<'a, C: ClientConnection> {
    link: &'a Link<C>,
    deadline: &'a Deadline,
}

impl<C: ClientConnection> Drop for Unanswered<'_, C> {
    fn drop(&mut self) {
        if self.deadline.left() <= self.deadline.timeout / 2 {
            self.link.state().reconnect.given_up(now());
        }
    }
}

/// Makes a connection.
struct Connecting<C: ClientConnection> {
    link: Arc<Link<C>>,
    is_finished: bool,
}

impl<C: ClientConnection> Connecting<C> {
    async fn run(mut self, connect: Connect<C>, runtime: Arc<dyn Runtime>, delay: Duration) {
        if !delay.is_zero() {
            runtime.sleep(delay).await;
        }
        let mut connecting = pin!(async {
            let made = AssertUnwindSafe(async { connect().await }).catch_unwind().await;
            // As on a runtime without network, where each attempt would.
            let rejected = |text| Err(BackendError::new(BackendErrorKind::Rejected, text));
            made.unwrap_or_else(|panic| rejected(panic_text(&*panic)))
        });
        if let Some(made) = within(&*runtime, PATIENCE, connecting.as_mut()).await {
            return self.finish(made, &*runtime);
        }
        self.finish(Err(BackendError::timed_out(PATIENCE)), &*runtime);
        // The next attempt would take as long, if the line is long, or if a name server is down.
        let link = self.link.clone();
        if let Some(_turn) = link.late.try_lock()
            && let Some(Ok(connection)) = within(&*runtime, LATE, connecting).await
        {
            self.finish(Ok(connection), &*runtime);
        }
    }

    /// Answers those who wait, unless another attempt has made a connection.
    fn finish(&mut self, made: Result<C, BackendError>, runtime: &dyn Runtime) {
        self.is_finished = true;
        let mut state = self.link.state();
        if let Line::Open(_) = state.line {
            return;
        }
        let line = mem::replace(&mut state.line, Line::Closed);
        let queue = if let Line::Connecting(queue) = line { queue } else { Vec::new() };
        match made {
            Ok(connection) => {
                state.made += 1;
                state.server = state.next_server.clone();
                state.next_server = state.server.successor();
                state.reconnect.connected();
                state.failure = None;
                // Under the lock, so that later commands come after these, which do not take it.
                for waiting in queue {
                    waiting.go_on(state.made, connection.clone(), runtime);
                }
                state.line = Line::Open(connection);
            }
            Err(mut error) => {
                if error.is_disconnected() {
                    // A port that has replied before wants no TLS.
                    let hint =
                        if state.made == 0 { " (if the port requires TLS, use `rediss://`)" } else { "" };
                    let message = format!("connection failed{hint}");
                    error = BackendError::new(BackendErrorKind::Indeterminate, message).because_of(&error);
                }
                let error = error.unsent();
                state.failure = Some(error.clone());
                drop(state);
                queue.into_iter().for_each(|waiting| drop(waiting.sender.send((NONE, Err(error.clone())))));
            }
        }
    }
}

impl<C: ClientConnection> Waiting<C> {
    fn go_on(self, number: u64, mut connection: C, runtime: &dyn Runtime) {
        let Self { packed, deadline, mut sender } = self;
        if sender.is_canceled() {
            return;
        }
        let mut sending = Box::pin(async move {
            let reply = pin!(connection.send(packed, deadline.left()));
            // A connection stays open for as long as anybody waits for a reply over it.
            if let Either::Left((reply, _)) = select(reply, sender.cancellation()).await {
                drop(sender.send((number, reply)));
            }
        });
        // The first poll puts the command into the connection's queue, so it is done here, in order.
        if sending.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
            runtime.spawn(sending);
        }
    }
}

impl<C: ClientConnection> Drop for Connecting<C> {
    /// When the runtime ends during connecting, the next command starts over.
    fn drop(&mut self) {
        if self.is_finished {
            return;
        }
        let mut state = self.link.state();
        let line = mem::replace(&mut state.line, Line::Closed);
        drop(state);
        drop(line);
    }
}

/// Whether an error says that the server cannot serve now, for whatever reason.
fn is_not_now(kind: BackendErrorKind, connection: Connection) -> bool {
    (kind, connection) == (BackendErrorKind::Transient, Connection::Keep)
}

fn ended() -> BackendError {
    BackendError::new(BackendErrorKind::Indeterminate, "the connection was closed").disconnected()
}

/// The number of no connection: they are counted from 1.
const NONE: u64 = 0;
/// How long requests wait for a connection, including the login. Then the next one begins another attempt.
const PATIENCE: Duration = Duration::from_secs(2);
/// How long an attempt may go on after that.
const LATE: Duration = Duration::from_secs(10);

/// Tells users how to open a Cluster. The `redlock` command prints this advice too, but cannot follow it.
const OPEN_CLUSTER: &str =
    "in the library, use `open_cluster` or `redis-cluster://`; the redlock command needs standalone servers";
