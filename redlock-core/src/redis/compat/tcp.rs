//! A deprecated, minimal Redis client over plain TCP, which needs no client library.
//!
//! Each connection has a background task that writes the commands and matches the replies to them in FIFO
//! order. The module remains only so that existing programs keep working.

use std::{fmt, io, pin::pin, sync::Arc, time::Duration};

use futures_channel::{
    mpsc::{self, UnboundedReceiver, UnboundedSender},
    oneshot::{self, Receiver, Sender},
};
use futures_util::{StreamExt as _, future::select};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
};

use super::resp;
use crate::{
    backend::{BackendError, BackendErrorKind},
    redis::{ClientConnection, Command, Node, Reports, Tracking, Value, classify_setup},
    runtime::{BoxFuture, Runtime, TokioRuntime},
};

/// The credentials and database for a [`Node`] that uses plain TCP. By default, the node does not
/// authenticate.
#[derive(Clone, Default)]
#[deprecated(note = "open the server with `redlock-redis-rs` or `redlock-fred`")]
#[allow(clippy::exhaustive_structs, reason = "callers build it with a struct literal")]
pub struct Login {
    /// The Redis user name. `None` means the `default` user.
    pub user: Option<String>,
    /// The password. If it is `None`, the node does not authenticate and ignores `user`.
    pub password: Option<String>,
    /// The database number. The default is 0.
    pub database: i64,
}

/// A plain TCP connection to a server. Clones share the connection, and dropping the last clone closes it.
#[derive(Clone)]
#[deprecated(note = "open the server with `redlock-redis-rs` or `redlock-fred`")]
pub struct TcpConnection(UnboundedSender<Request>);

/// An encoded command, and the channel that delivers its reply.
type Request = (Vec<u8>, Sender<Value>);

impl Node<TcpConnection> {
    /// Creates a node that connects over plain TCP on its first request. It requires tokio, but no client
    /// library.
    #[deprecated(note = "open the server with `redlock-redis-rs` or `redlock-fred`")]
    #[doc(hidden)]
    pub fn tcp(host: impl Into<String>, port: u16, login: Login) -> Self {
        let server = Arc::new((host.into(), port, login));
        let connect = move |reports| -> BoxFuture<_> { Box::pin(connect(server.clone(), reports)) };
        let tracked = connect.clone();
        let tracking = Tracking { connect: Arc::new(move |reports| tracked(Some(reports))), reread: None };
        Self::server(Arc::new(move || connect(None)), Some(tracking))
    }
}

/// Opens a connection, authenticates and selects the database. If `reports` is given, the connection switches
/// to RESP3 and forwards the server's invalidation messages to `reports`.
async fn connect(
    server: Arc<(String, u16, Login)>,
    reports: Option<Reports>,
) -> Result<TcpConnection, BackendError> {
    let (host, port, login) = &*server;
    let stream = TcpStream::connect((host.as_str(), *port)).await.map_err(failed)?;
    stream.set_nodelay(true).map_err(failed)?;
    // Make the kernel close the connection if data remains unacknowledged for 2 s. Otherwise, it would
    // deliver all the acquire requests from a network partition once the partition heals, long after their
    // callers have given up.
    #[cfg(any(target_os = "linux", target_os = "android", target_os = "fuchsia"))]
    socket2::SockRef::from(&stream).set_tcp_user_timeout(Some(Duration::from_secs(2))).map_err(failed)?;
    let (sender, requests) = mpsc::unbounded();
    let connection = TcpConnection(sender);
    // Queue the setup commands before the task starts reading. A server that refuses all clients sends its
    // error immediately, and that error must be matched to a command in order to be reported.
    let commands = login.setup_commands(reports.is_some());
    let answers: Vec<_> = commands.iter().map(|words| connection.enqueue(resp::pack(words))).collect();
    tokio::spawn(async move {
        let _ended: io::Result<()> = drive(stream, requests, reports.as_ref()).await;
        reports.iter().for_each(Reports::lost);
    });
    for (words, answer) in commands.iter().zip(answers) {
        if let Value::Error(line) = answer.await.map_err(|_| closed())?
            // The Redis user may lack permission for `PING`. Ignore that error, because the `PING` only
            // checks that the server replies.
            && !(words[0] == "PING" && line.starts_with("NOPERM"))
        {
            return Err(classify_setup(&line).into());
        }
    }
    Ok(connection)
}

impl Login {
    /// Returns the commands that set up a new connection. If no setup is needed, the result is a `PING`, so
    /// that the connection is not used until the server has replied.
    fn setup_commands(&self, resp3: bool) -> Vec<Vec<String>> {
        let (user, password) = (self.user.clone(), self.password.clone());
        // Omit the user name `default`, because Redis versions before 6 have no users and accept `AUTH` only
        // with a password.
        let user = user.filter(|user| user != "default");
        let login =
            password.map(|password| ["AUTH".into()].into_iter().chain(user).chain([password]).collect());
        let protocol = resp3.then(|| vec!["HELLO".into(), "3".into()]);
        let database = (self.database != 0).then(|| vec!["SELECT".into(), self.database.to_string()]);
        let commands: Vec<_> = [login, protocol, database].into_iter().flatten().collect();
        if commands.is_empty() { vec![vec!["PING".into()]] } else { commands }
    }
}

impl TcpConnection {
    /// Immediately adds a command to the connection's FIFO queue, and returns the channel for its reply. If
    /// the connection has closed, the channel is cancelled.
    fn enqueue(&self, packed: Vec<u8>) -> Receiver<Value> {
        let (sender, reply) = oneshot::channel();
        drop(self.0.unbounded_send((packed, sender)));
        reply
    }
}

impl ClientConnection for TcpConnection {
    type Packed = Vec<u8>;

    fn pack(command: &Command<'_>) -> Vec<u8> {
        resp::pack_command(command)
    }

    async fn send(&mut self, packed: Vec<u8>, _: Duration) -> Result<Value, BackendError> {
        self.enqueue(packed).await.map_err(|_| closed())
    }

    fn runtime() -> Option<Arc<dyn Runtime>> {
        TokioRuntime::try_current().ok().map(|runtime| Arc::new(runtime.bound()) as _)
    }

    fn is_closed(&self) -> bool {
        self.0.is_closed()
    }
}

/// Writes the queued commands to the socket, and delivers each reply to the oldest command in flight. Returns
/// when the connection fails or its last handle is dropped.
async fn drive(
    stream: TcpStream,
    mut requests: UnboundedReceiver<Request>,
    reports: Option<&Reports>,
) -> io::Result<()> {
    let (replies, mut stream) = stream.into_split();
    let (in_flight_sender, mut in_flight) = mpsc::unbounded();
    let writing = pin!(async {
        while let Some((command, sender)) = requests.next().await {
            // Skip a command whose caller has stopped waiting for the reply.
            if !sender.is_canceled() {
                drop(in_flight_sender.unbounded_send(sender));
                stream.write_all(&command).await?;
            }
        }
        Ok(())
    });
    let reading = pin!(async {
        let mut replies = BufReader::new(replies);
        loop {
            let is_pushed = replies.fill_buf().await?.first() == Some(&b'>');
            let value = resp::read(&mut (&mut replies).take(MAX_REPLY_BYTES), MAX_REPLY_DEPTH).await?;
            if is_pushed {
                reports.into_iter().for_each(|reports| forward_invalidation(&value, reports));
            } else {
                // Close the connection if a reply arrives while no command is in flight, because later
                // replies could then be matched to the wrong commands.
                let sender: Sender<_> = in_flight.try_recv().map_err(|_| io::ErrorKind::InvalidData)?;
                drop(sender.send(value));
            }
        }
    });
    select(writing, reading).await.factor_first().0
}

/// Tells `reports` which keys have changed, if `pushed` is an invalidation message. Other push messages are
/// ignored.
fn forward_invalidation(pushed: &Value, reports: &Reports) {
    let Value::Array(pushed) = pushed else { return };
    match &pushed[..] {
        [Value::Text(kind), Value::Array(names)] if kind == b"invalidate" => {
            for name in names {
                if let Value::Text(name) = name {
                    reports.changed(name);
                }
            }
        }
        // An invalidation without a list of keys means that the database was flushed, so every key has
        // changed.
        [Value::Text(kind), ..] if kind == b"invalidate" => reports.all_changed(),
        _ => {}
    }
}

fn failed(error: io::Error) -> BackendError {
    BackendError::new(BackendErrorKind::Indeterminate, "connection failed").with_source(error)
}

/// Returns the error for a request whose connection closes before the reply arrives.
fn closed() -> BackendError {
    failed(io::ErrorKind::BrokenPipe.into()).disconnected()
}

impl fmt::Debug for TcpConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TcpConnection").finish_non_exhaustive()
    }
}

/// Omits the password, so that it cannot end up in logs.
impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login")
            .field("user", &self.user)
            .field("database", &self.database)
            .finish_non_exhaustive()
    }
}

/// The maximum size of one reply. It is larger than any reply to a lock command, and limits how much memory a
/// faulty server can make the client allocate.
const MAX_REPLY_BYTES: u64 = 64 << 20;
/// The maximum nesting depth of arrays in a reply. The limit leaves room for the reply to an inspect request,
/// which is an array with one array of details per key.
const MAX_REPLY_DEPTH: usize = 4;
