//! The connections of fred, as the core uses them.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use fred::{
    clients::Client,
    error::{Error, ErrorKind},
    interfaces::{ClientLike, FredResult},
    types::{
        ClusterHash, CustomCommand, Value,
        config::{Config, ConnectionConfig, Options, TcpConfig},
    },
};
use redlock_core::{
    BackendError, BackendErrorKind, BoxFuture, Runtime, TokioRuntime,
    redis::{self as server, Argument, ClientConnection, Command},
};
use socket2::TcpKeepalive;
use tokio::{
    runtime::Handle,
    sync::watch::{self, Receiver},
    task::{AbortHandle, JoinError},
};

use crate::{
    backlog::Backlog,
    error::{classify, classify_setup, error_line, is_broken, not_connected},
};

/// A connection to a node.
#[derive(Clone)]
pub(crate) struct Connection(pub(crate) Arc<Connected>);

/// A client that has been connected, and the task that drives it. It does not reconnect: what is in its
/// queues when the connection breaks is discarded with it, and cannot be sent later.
pub(crate) struct Connected {
    client: Client,
    router: Router,
    /// Closed when that task has ended. A command without a reply by then never gets one.
    ended: Receiver<()>,
}

/// fred's task, which would keep the client alive.
struct Router(AbortHandle);

/// A command with its arguments, for fred.
pub(crate) struct Packed {
    name: &'static str,
    arguments: Vec<Value>,
    /// The position of the first key among the arguments.
    first_key: usize,
}

impl ClientConnection for Connection {
    type Packed = Packed;

    fn pack(command: &Command<'_>) -> Packed {
        Packed { name: command.name(), arguments: to_arguments(command), first_key: command.first_key() }
    }

    fn send(&mut self, packed: Packed, timeout: Duration) -> impl Future<Output = Sent> + Send {
        Sending::new(Box::pin(self.0.clone().attend(packed, timeout)), timeout)
    }

    fn runtime() -> Option<Arc<dyn Runtime>> {
        TokioRuntime::try_current().ok().map(|runtime| Arc::new(runtime.bound()) as _)
    }

    fn is_closed(&self) -> bool {
        self.0.router.0.is_finished()
    }
}

/// A client of the user, who has connected it, or will.
#[derive(Clone)]
pub(crate) struct Given {
    client: Client,
    backlog: Backlog,
}

impl Given {
    pub(crate) fn new(client: Client) -> Self {
        Self { client, backlog: Backlog::default() }
    }
}

impl ClientConnection for Given {
    type Packed = Packed;

    fn pack(given: &Command<'_>) -> Packed {
        Connection::pack(given)
    }

    async fn send(&mut self, mut packed: Packed, timeout: Duration) -> Sent {
        let key = packed.arguments.get_mut(packed.first_key);
        let awaited = key.map(|key| self.backlog.admit(key, self.client.is_clustered())).transpose()?;
        let command = command(&self.client, packed, timeout);
        let command = async move {
            let reply = command.await;
            drop(awaited);
            reply
        };
        Sending::new(Box::pin(command), timeout).await
    }

    fn runtime() -> Option<Arc<dyn Runtime>> {
        Connection::runtime()
    }
}

/// Connects to what the configuration leads to.
pub(crate) async fn connect(config: Config) -> Result<Connection, BackendError> {
    let why_not =
        if config.server.is_centralized() && !config.uses_tls() { not_connected } else { classify_setup };
    let (start, step) = (Instant::now(), first_step(&config));
    let mut connected = Connected::new(client(config.clone(), step)).await;
    // No server was fast enough, so the line or a name server is slow.
    if connected.is_err() && start.elapsed() >= step {
        connected = Connected::new(client(config, SLOW_STEP)).await;
    }
    connected.map(|connected| Connection(Arc::new(connected))).map_err(why_not)
}

impl Connected {
    /// Connects. fred waits for a reply of the server before it uses a connection.
    pub(crate) async fn new(client: Client) -> FredResult<Self> {
        let (mut task, mut router) = (None, None);
        tokio::select! {
            // fred tells who waits already.
            biased;
            connected = client.wait_for_connect() => connected?,
            ended = async {
                let task = task.insert(client.connect());
                router = Some(Router(task.abort_handle()));
                task.await
            } => {
                ended.map_err(why_ended)??;
                return Err(Error::new(ErrorKind::IO, "Connection closed."));
            }
        }
        let (task, router) = task.zip(router).expect("fred has connected");
        let (alive, ended) = watch::channel(());
        tokio::spawn(async move {
            drop(task.await);
            drop(alive);
        });
        Ok(Self { client, router, ended })
    }

    /// Closed when the connection has ended.
    pub(crate) fn ended(&self) -> Receiver<()> {
        self.ended.clone()
    }

    /// Sends a command, and keeps the connection until the reply.
    async fn attend(self: Arc<Self>, packed: Packed, timeout: Duration) -> FredResult<Value> {
        let (mut ended, mut command) = (self.ended(), pin!(command(&self.client, packed, timeout)));
        let mut ended = pin!(ended.changed());
        poll_fn(|cx| match command.as_mut().poll(cx) {
            Poll::Ready(reply) => Poll::Ready(reply),
            Poll::Pending => {
                ended.as_mut().poll(cx).map(|_| Err(Error::new(ErrorKind::IO, "Connection closed.")))
            }
        })
        .await
    }
}

/// A task of fred panics where it can do no better: on a runtime without network, for example.
fn why_ended(error: JoinError) -> Error {
    if error.is_panic() { Error::new(ErrorKind::Config, error.to_string()) } else { error.into() }
}

impl Drop for Router {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// A command that is put into the client's queue by the first poll.
fn command(
    client: &Client,
    packed: Packed,
    timeout: Duration,
) -> impl Future<Output = FredResult<Value>> + Send + 'static {
    let options = Options {
        // In a Cluster a second attempt, for a server that answers MOVED and so has not executed the first.
        max_attempts: Some(if client.is_clustered() { 2 } else { 1 }),
        // After ASK, fred returns to the same server. If it runs out of attempts there, it ends the whole
        // client; if it runs out of redirections, only the command fails.
        max_redirections: Some(1),
        // Removes the command from the queue if it has not been sent by then. Nothing else does.
        timeout: Some(timeout.min(LONGEST)),
        // Never resent after the connection is lost, nor kept for the next connection.
        fail_fast: true,
        // fred does not look for it in a custom command.
        cluster_hash: Some(ClusterHash::Offset(packed.first_key)),
        ..Options::default()
    };
    let client = client.with_options(&options);
    // The only way of fred to run a script that respects the options.
    let command = CustomCommand::new_static(packed.name, ClusterHash::FirstKey, false);
    async move {
        if timeout.is_zero() {
            // fred reads that as "wait forever".
            return Err(Error::new(ErrorKind::Timeout, "Not sent before the deadline."));
        }
        client.custom::<Value, Value>(command, packed.arguments).await
    }
}

/// A command under way. When its caller leaves, it goes on in a task, so that its timeout takes effect.
struct Sending {
    /// In a box from the start, as fred's future is large.
    command: Option<BoxFuture<FredResult<Value>>>,
    timeout: Duration,
    /// That of the first poll.
    runtime: Option<Handle>,
}

type Sent = Result<server::Value, BackendError>;

impl Sending {
    fn new(command: BoxFuture<FredResult<Value>>, timeout: Duration) -> Self {
        Self { command: Some(command), timeout, runtime: None }
    }
}

impl Future for Sending {
    type Output = Sent;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Sent> {
        self.runtime = self.runtime.take().or_else(|| Handle::try_current().ok());
        if self.runtime.is_none() {
            return Poll::Ready(Err(BackendError::new(
                BackendErrorKind::Rejected,
                "the request was polled outside a tokio runtime, but fred runs only on tokio",
            )));
        }
        // Taken out while it is polled: one that has panicked is never polled again.
        let Some(mut command) = self.command.take() else { return Poll::Pending };
        let reply = command.as_mut().poll(cx);
        if reply.is_pending() {
            self.command = Some(command);
        }
        reply.map(|reply| receive(reply, self.timeout))
    }
}

impl Drop for Sending {
    fn drop(&mut self) {
        if let Some((command, runtime)) = self.command.take().zip(self.runtime.as_ref()) {
            runtime.spawn(command);
        }
    }
}

pub(crate) fn to_arguments(command: &Command<'_>) -> Vec<Value> {
    let (mut arguments, mut script) = (Vec::with_capacity(command.len()), command.script());
    command.for_each_argument(|argument| {
        arguments.push(match (argument, script.take()) {
            // Without a copy of its text.
            (_, Some(script)) => Value::from_static_str(script),
            (Argument::Text(text), _) => Value::from(text),
            (Argument::Side(key), _) => Value::from(key.to_string()),
            (Argument::Number(number), _) => Value::Integer(i64::try_from(number).unwrap_or(i64::MAX)),
        });
    });
    arguments
}

pub(crate) fn receive(reply: FredResult<Value>, timeout: Duration) -> Result<server::Value, BackendError> {
    match reply {
        Ok(reply) => Ok(to_value(reply)),
        Err(error) if *error.kind() == ErrorKind::Timeout => Err(BackendError::timed_out(timeout)),
        Err(error) if is_broken(&error) => Err(classify(error).disconnected()),
        Err(error) => match error_line(&error) {
            Some(line) => Ok(server::Value::Error(line.to_owned())),
            None => Err(classify(error)),
        },
    }
}

fn to_value(reply: Value) -> server::Value {
    match reply {
        Value::Null => server::Value::Nil,
        Value::Integer(number) => server::Value::Number(number),
        Value::String(text) => server::Value::Text(text.as_bytes().to_vec()),
        Value::Bytes(text) => server::Value::Text(text.into()),
        Value::Array(values) => server::Value::Array(values.into_iter().map(to_value).collect()),
        _ => server::Value::Other,
    }
}

/// The time for each step of connecting. One of several servers that hangs must not keep the others waiting.
pub(crate) fn first_step(config: &Config) -> Duration {
    if config.server.is_centralized() { LONGEST_STEP } else { PATIENCE / 2 }
}

/// A client with the options that a lock needs, and this time for each step of connecting.
pub(crate) fn client(config: Config, step: Duration) -> Client {
    let keep_alive = TcpKeepalive::new().with_time(PROBE);
    // By default, the kernel asks an idle host that has vanished again only after more than a minute.
    #[cfg(any(target_os = "linux", target_os = "android", target_os = "macos", windows))]
    let keep_alive = keep_alive.with_interval(PROBE);
    let connection = ConnectionConfig {
        connection_timeout: step,
        internal_command_timeout: step,
        tcp: TcpConfig {
            // Each request is small and nothing follows it.
            nodelay: Some(true),
            keepalive: Some(keep_alive),
            // The kernel discards what it could not deliver for so long, with the connection. Otherwise it
            // would deliver every acquire of a network cut when the network heals: each was given up long
            // ago, and would hold its keys for a whole TTL.
            #[cfg(any(target_os = "android", target_os = "fuchsia", target_os = "linux"))]
            user_timeout: Some(SILENCE),
            ..TcpConfig::default()
        },
        ..ConnectionConfig::default()
    };
    Client::new(config, None, Some(connection), None)
}

/// How long the core waits for a connection. fred has a time for each step: reaching the server, and the
/// login.
const PATIENCE: Duration = Duration::from_secs(2);
/// For servers that are all slow. A name server that is down costs 5 s.
const SLOW_STEP: Duration = Duration::from_secs(10);
/// Longer than the core lets an attempt go on.
const LONGEST_STEP: Duration = Duration::from_secs(60);
/// How often the kernel asks the other side of an idle connection whether it is there.
const PROBE: Duration = Duration::from_secs(1);
/// How long the other side's kernel may be silent before the connection counts as broken. One probe may be
/// lost.
#[cfg(any(target_os = "android", target_os = "fuchsia", target_os = "linux"))]
const SILENCE: Duration = Duration::from_millis(2_500);
/// Longer than any wait for a reply, and short enough to be added to an instant.
const LONGEST: Duration = Duration::from_secs(365 * 24 * 3600);
