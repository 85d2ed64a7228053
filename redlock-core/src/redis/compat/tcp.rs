//! A server over plain TCP, without a client library. It stays for programs that use it.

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
#[allow(clippy::exhaustive_structs, reason = "whoever makes one has to know each field")]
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

/// A command, and where its reply goes.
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

/// With `reports`, it speaks RESP3, and passes on what the server pushes.
async fn connect(
    server: Arc<(String, u16, Login)>,
    reports: Option<Reports>,
) -> Result<TcpConnection, BackendError> {
    let (host, port, login) = &*server;
    let stream = TcpStream::connect((host.as_str(), *port)).await.map_err(failed)?;
    stream.set_nodelay(true).map_err(failed)?;
    // The kernel would deliver every acquire of a network cut when the network heals.
    #[cfg(any(target_os = "linux", target_os = "android", target_os = "fuchsia"))]
    socket2::SockRef::from(&stream).set_tcp_user_timeout(Some(Duration::from_secs(2))).map_err(failed)?;
    let (sender, requests) = mpsc::unbounded();
    let connection = TcpConnection(sender);
    // Before anything is read: a server that refuses every client says so without being asked.
    let commands = login.commands(reports.is_some());
    let answers: Vec<_> = commands.iter().map(|words| connection.ask(resp::pack(words))).collect();
    tokio::spawn(async move {
        let _ended: io::Result<()> = drive(stream, requests, reports.as_ref()).await;
        reports.iter().for_each(Reports::lost);
    });
    for (words, answer) in commands.iter().zip(answers) {
        if let Value::Error(line) = answer.await.map_err(|_| closed())?
            // A user may not be allowed to send a `PING`. It only shows that somebody is there.
            && !(words[0] == "PING" && line.starts_with("NOPERM"))
        {
            return Err(classify_setup(&line).into());
        }
    }
    Ok(connection)
}

impl Login {
    fn commands(&self, resp3: bool) -> Vec<Vec<String>> {
        let (user, password) = (self.user.clone(), self.password.clone());
        // Redis before version 6 knows no users, and so no other than this one.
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
    /// Puts a command behind those before it, now. After the end of the connection, there is no reply.
    fn ask(&self, packed: Vec<u8>) -> Receiver<Value> {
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
        self.ask(packed).await.map_err(|_| closed())
    }

    fn runtime() -> Option<Arc<dyn Runtime>> {
        TokioRuntime::try_current().ok().map(|runtime| Arc::new(runtime.bound()) as _)
    }

    fn is_closed(&self) -> bool {
        self.0.is_closed()
    }
}

/// Writes the commands, and reads the replies in their order, until the connection ends.
async fn drive(
    stream: TcpStream,
    mut requests: UnboundedReceiver<Request>,
    reports: Option<&Reports>,
) -> io::Result<()> {
    let (replies, mut stream) = stream.into_split();
    let (asked, mut waiting) = mpsc::unbounded();
    let writing = pin!(async {
        while let Some((command, sender)) = requests.next().await {
            // Its caller has gone.
            if !sender.is_canceled() {
                drop(asked.unbounded_send(sender));
                stream.write_all(&command).await?;
            }
        }
        Ok(())
    });
    let reading = pin!(async {
        let mut replies = BufReader::new(replies);
        loop {
            let is_pushed = replies.fill_buf().await?.first() == Some(&b'>');
            let value = resp::read(&mut (&mut replies).take(LONGEST), DEPTH).await?;
            if is_pushed {
                reports.into_iter().for_each(|reports| report(&value, reports));
            } else {
                // A reply that nobody has asked for: the next one may be taken for another's, too.
                let sender: Sender<_> = waiting.try_recv().map_err(|_| io::ErrorKind::InvalidData)?;
                drop(sender.send(value));
            }
        }
    });
    select(writing, reading).await.factor_first().0
}

/// Passes on which keys have changed.
fn report(pushed: &Value, reports: &Reports) {
    let Value::Array(pushed) = pushed else { return };
    match &pushed[..] {
        [Value::Text(kind), Value::Array(names)] if kind == b"invalidate" => {
            for name in names {
                if let Value::Text(name) = name {
                    reports.changed(name);
                }
            }
        }
        // All keys: they have been flushed.
        [Value::Text(kind), ..] if kind == b"invalidate" => reports.all_changed(),
        _ => {}
    }
}

fn failed(error: io::Error) -> BackendError {
    BackendError::new(BackendErrorKind::Indeterminate, "connection failed").with_source(error)
}

/// The error of a request whose connection ends before its reply.
fn closed() -> BackendError {
    failed(io::ErrorKind::BrokenPipe.into()).disconnected()
}

impl fmt::Debug for TcpConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TcpConnection").finish_non_exhaustive()
    }
}

/// Without the password.
impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login")
            .field("user", &self.user)
            .field("database", &self.database)
            .finish_non_exhaustive()
    }
}

/// More bytes than any reply to a lock has. Each takes memory.
const LONGEST: u64 = 64 << 20;
/// How deeply arrays may be nested: the keys of an inspection, and what there is to know of each.
const DEPTH: usize = 4;
