//! A minimal client for Redis and Valkey, and the glue that turns it into a backend. The client only opens a
//! TCP connection, encodes commands and decodes replies. `redlock_protocol::Node` does the rest: it
//! chooses the commands, interprets replies and errors, and decides when to reconnect.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    time::{Duration, Instant},
};

use redlock_core::{
    BoxFuture, Runtime, TokioRuntime,
    node::{BackendError, BackendErrorKind, LocalAddress},
};
use redlock_protocol::{Argument, ClientConnection, Command, Node, Value};
use tokio::{
    io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
    sync::{mpsc, oneshot},
};

/// A handle to one TCP connection. It queues each command for the task that owns the socket.
#[derive(Clone)]
pub(crate) struct Connection {
    queue: mpsc::UnboundedSender<QueuedCommand>,
    local_address: Option<LocalAddress>,
}

/// An encoded command that waits to be written to the socket.
struct QueuedCommand {
    packed: Vec<u8>,
    queued_at: Instant,
    timeout: Duration,
    reply: oneshot::Sender<Result<Value, BackendError>>,
}

/// Creates a node for the server at `address`, which has the form `host:port`.
pub(crate) fn node(address: String) -> Node<Connection> {
    let connect = Arc::new(move || -> BoxFuture<_> { Box::pin(Connection::open(address.clone())) });
    Node::server(connect, None)
}

impl Connection {
    async fn open(address: String) -> Result<Self, BackendError> {
        let failed =
            |error| BackendError::new(BackendErrorKind::Indeterminate, "no connection").with_source(error);
        let stream = TcpStream::connect(address).await.map_err(failed)?;
        stream.set_nodelay(true).map_err(failed)?;
        let peer = stream.peer_addr().map_err(failed)?;
        let local_address = LocalAddress::tcp(&peer.ip().to_string(), peer.port());
        let (queue, commands) = mpsc::unbounded_channel();
        tokio::spawn(drive(stream, commands));
        let mut connection = Self { queue, local_address };
        // Wait for a reply to `PING` before using the connection, because the operating system accepts
        // connections even for a server that is paused.
        connection.send(b"PING\r\n".to_vec(), Duration::MAX).await?;
        Ok(connection)
    }
}

impl ClientConnection for Connection {
    type Packed = Vec<u8>;

    fn pack(command: &Command<'_>) -> Vec<u8> {
        let mut packed =
            format!("*{}\r\n${}\r\n{}\r\n", command.len() + 1, command.name().len(), command.name());
        for argument in command.arguments() {
            let text = match argument {
                Argument::Text(text) => text.to_owned(),
                Argument::Side(key) => key.to_string(),
                Argument::Number(number) => number.to_string(),
            };
            packed += &format!("${}\r\n{text}\r\n", text.len());
        }
        packed.into_bytes()
    }

    async fn send(&mut self, packed: Vec<u8>, timeout: Duration) -> Result<Value, BackendError> {
        let (sender, reply) = oneshot::channel();
        drop(self.queue.send(QueuedCommand { packed, queued_at: Instant::now(), timeout, reply: sender }));
        let closed = |_| {
            BackendError::new(BackendErrorKind::Indeterminate, "the connection was closed").disconnected()
        };
        reply.await.map_err(closed)?
    }

    /// Lets a new server on this machine vote at once, without waiting for the restart guard.
    fn local_address(&self) -> Option<LocalAddress> {
        self.local_address
    }

    fn runtime() -> Option<Arc<dyn Runtime>> {
        TokioRuntime::try_current().ok().map(|runtime| Arc::new(runtime.bound()) as _)
    }
}

/// Writes the queued commands to the socket, and passes each reply to the caller that is waiting for it.
/// Redis replies in the order of the commands, so each reply belongs to the oldest waiting caller. Returns
/// when reading or writing fails, or when the last `Connection` handle is dropped.
async fn drive(stream: TcpStream, mut commands: mpsc::UnboundedReceiver<QueuedCommand>) {
    let (replies, mut stream) = stream.into_split();
    let (sent, mut waiting) = mpsc::unbounded_channel();
    let writing = async {
        while let Some(QueuedCommand { packed, queued_at, timeout, reply }) = commands.recv().await {
            // Skip a request that was dropped or has timed out while it was waiting. A late acquire would
            // block the lock for a client that has already given up.
            if reply.is_closed() || queued_at.elapsed() >= timeout {
                drop(reply.send(Err(BackendError::timed_out(timeout))));
                continue;
            }
            drop(sent.send(reply));
            stream.write_all(&packed).await?;
        }
        Ok::<_, io::Error>(())
    };
    let reading = async {
        let mut replies = BufReader::new(replies);
        while let Some(reply) = waiting.recv().await {
            drop(reply.send(Ok(read_value(&mut replies).await?)));
        }
        Ok::<_, io::Error>(())
    };
    tokio::select! {
        _ = writing => {}
        _ = reading => {}
    }
}

/// Reads one value in the Redis protocol (RESP2). The future is boxed because the function calls itself for
/// the elements of an array.
pub(crate) fn read_value(
    reader: &mut (impl AsyncBufRead + Send + Unpin),
) -> Pin<Box<dyn Future<Output = io::Result<Value>> + Send + '_>> {
    Box::pin(async move {
        let mut line = String::new();
        reader.read_line(&mut line).await?;
        // If the connection closes, `read_line` and `read_to_end` succeed with an incomplete reply.
        let Some((kind, rest)) = line.strip_suffix("\r\n").and_then(|line| line.split_at_checked(1)) else {
            return Err(io::ErrorKind::UnexpectedEof.into());
        };
        let number = || rest.parse::<i64>().map_err(io::Error::other);
        Ok(match kind {
            ":" => Value::Number(number()?),
            "-" => Value::Error(rest.to_owned()),
            "$" | "*" if rest == "-1" => Value::Nil,
            "$" => {
                let length = usize::try_from(number()?).map_err(io::Error::other)?;
                let mut text = Vec::new();
                reader.take(length as u64 + 2).read_to_end(&mut text).await?;
                if text.get(length..) != Some(b"\r\n") {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                text.truncate(length);
                Value::Text(text)
            }
            "*" => {
                let mut values = Vec::new();
                for _ in 0..number()? {
                    values.push(read_value(reader).await?);
                }
                Value::Array(values)
            }
            _ => Value::Other,
        })
    })
}
