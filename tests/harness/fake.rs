//! A fake Redis server whose replies are scripted by the test.
//!
//! Tests use it for replies that a real server never sends, or cannot be made to send at the right moment.
//! The server parses each command and passes it to the test's closure, which returns the `Reply` to act on.
#![allow(
    clippy::missing_panics_doc,
    clippy::must_use_candidate,
    reason = "test helpers report failures by panicking"
)]

use std::{
    fmt,
    io::{self, BufRead, BufReader, Read, Write},
    net::{Ipv4Addr, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use crate::harness::server::ReservedPort;

/// A fake server that listens on a loopback port and serves each connection on a separate thread.
pub struct Fake {
    port: u16,
    shared: Arc<Shared>,
    accept_thread: Option<JoinHandle<()>>,
}

struct Shared {
    connections: AtomicUsize,
    stopped: AtomicBool,
    greet: Box<dyn Fn() -> Reply + Send + Sync>,
    answer: Box<dyn Fn(&Command) -> Reply + Send + Sync>,
}

/// A command that the fake server received from a client.
#[derive(Debug)]
pub struct Command {
    /// The command's name in upper case, followed by its arguments.
    pub words: Vec<String>,
    /// The number of commands that were received earlier on the same connection.
    pub number: usize,
}

impl Command {
    /// Returns whether this command operates on a lock. Returns `false` for connection handshake commands,
    /// and for the probe script that the library sends to learn about the server.
    pub fn is_lock_request(&self) -> bool {
        match &*self.words[0] {
            "EVAL" => self.is_stamped() || !self.words[1].contains("'INFO'"),
            name => NATIVE_LOCK_COMMANDS.contains(&name),
        }
    }

    /// Returns whether this command is a script that returns its server's ID together with its result, as a
    /// request for a new lock does over a caller's connection.
    pub fn is_stamped(&self) -> bool {
        self.words[0] == "EVAL" && self.words[1].contains("local stamp")
    }
}

/// The fake server's response to a command or to a new connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// Sends this RESP-encoded reply. The server appends the final `\r\n`.
    Say(String),
    /// Sends this RESP-encoded reply with a final `\r\n`, and then closes the connection.
    SayAndClose(String),
    /// Sends exactly these bytes, and then closes the connection. This can simulate a truncated reply.
    SendRawAndClose(String),
    /// Closes the connection without replying.
    Close,
    /// Sends nothing, and waits for the next command.
    Nothing,
}

impl Reply {
    /// Creates a `Reply::Say` from RESP-encoded `text` without its final `\r\n`.
    pub fn say(text: impl Into<String>) -> Self {
        Self::Say(text.into())
    }

    /// Returns a default reply: what a healthy server would send for a handshake command, nil for the server
    /// probe, and `:1` for any other command.
    pub fn usual(command: &Command) -> Self {
        Self::say(match &*command.words[0] {
            "PING" => "+PONG",
            "INFO" => "$19\r\nredis_version:7.0.0",
            "CLIENT" if command.words[1].eq_ignore_ascii_case("ID") => ":1",
            "CLIENT" | "AUTH" | "SELECT" => "+OK",
            // Reply to the server probe with nil, so that the library learns nothing about this server.
            "EVAL" if !command.is_lock_request() => "$-1",
            _ => ":1",
        })
    }
}

impl Fake {
    /// Starts a server that calls `answer` to decide how to reply to each command.
    pub fn start(answer: impl Fn(&Command) -> Reply + Send + Sync + 'static) -> Self {
        Self::start_with_greeting(|| Reply::Nothing, answer)
    }

    /// Starts a server that calls `greet` on each new connection, so that it can send data or disconnect
    /// before reading any command. After that, `answer` decides how to reply to each command.
    pub fn start_with_greeting(
        greet: impl Fn() -> Reply + Send + Sync + 'static,
        answer: impl Fn(&Command) -> Reply + Send + Sync + 'static,
    ) -> Self {
        let listener = ReservedPort::new().listen();
        let port = listener.local_addr().expect("a bound address").port();
        let shared = Arc::new(Shared {
            connections: AtomicUsize::new(0),
            stopped: AtomicBool::new(false),
            greet: Box::new(greet),
            answer: Box::new(answer),
        });
        let accept_state = shared.clone();
        let accept_thread = thread::spawn(move || {
            for stream in listener.incoming() {
                if accept_state.stopped.load(Ordering::SeqCst) {
                    return;
                }
                accept_state.connections.fetch_add(1, Ordering::SeqCst);
                let shared = accept_state.clone();
                // The thread need not be joined. It exits when the connection is closed, or when the client
                // has sent nothing for `IDLE_TIMEOUT`.
                thread::spawn(move || stream.and_then(|stream| serve(&stream, &shared)));
            }
        });
        Self { port, shared, accept_thread: Some(accept_thread) }
    }

    /// Returns the server's URL, without credentials.
    pub fn url(&self) -> String {
        format!("redis://{}", self.address())
    }

    /// Returns the server's address as `host:port`.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Returns the number of connections that the server has accepted.
    pub fn connections(&self) -> usize {
        self.shared.connections.load(Ordering::SeqCst)
    }
}

impl fmt::Debug for Fake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fake").field("port", &self.port).finish_non_exhaustive()
    }
}

impl Drop for Fake {
    fn drop(&mut self) {
        self.shared.stopped.store(true, Ordering::SeqCst);
        // The accept thread is blocked waiting for a connection. Connect once so that it sees `stopped`.
        drop(TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)));
        drop(self.accept_thread.take().map(JoinHandle::join));
    }
}

fn serve(mut stream: &TcpStream, shared: &Shared) -> io::Result<()> {
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(IDLE_TIMEOUT))?;
    let mut commands = BufReader::new(stream.try_clone()?);
    let mut reply = (shared.greet)();
    for number in 0.. {
        match reply {
            Reply::Say(text) => stream.write_all(format!("{text}\r\n").as_bytes())?,
            Reply::SayAndClose(text) => return stream.write_all(format!("{text}\r\n").as_bytes()),
            Reply::SendRawAndClose(bytes) => return stream.write_all(bytes.as_bytes()),
            Reply::Close => return Ok(()),
            Reply::Nothing => {}
        }
        let words = read_command(&mut commands)?;
        reply = (shared.answer)(&Command { words, number });
    }
    Ok(())
}

fn read_command(from: &mut impl BufRead) -> io::Result<Vec<String>> {
    let words = read_number(from)?;
    let mut words: Vec<String> = (0..words.min(MAX_WORDS))
        .map(|_| {
            let mut word = vec![0; read_number(from)? + "\r\n".len()];
            from.read_exact(&mut word)?;
            Ok(String::from_utf8_lossy(&word).trim_end().to_owned())
        })
        .collect::<io::Result<_>>()?;
    words.first_mut().ok_or(io::ErrorKind::InvalidData)?.make_ascii_uppercase();
    Ok(words)
}

/// Reads a RESP header line such as `*3` or `$12`, and returns the length in it.
fn read_number(from: &mut impl BufRead) -> io::Result<usize> {
    let mut line = String::new();
    from.take(32).read_line(&mut line)?;
    let number = line.trim_end().get(1..).and_then(|number| number.parse().ok());
    number.ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// The commands other than `EVAL` that the library uses to operate on a lock.
const NATIVE_LOCK_COMMANDS: [&str; 4] = ["SET", "DELIFEQ", "DELEX", "EVALSHA"];
/// The most words that the server reads for one command. No command of the library is this long.
const MAX_WORDS: usize = 1_000;
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);
