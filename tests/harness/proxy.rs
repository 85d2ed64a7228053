//! A TCP proxy that injects network faults between clients and a real server.
//!
//! A test can close connections, and can hold, delay or drop the traffic on them. The proxy has its own tokio
//! runtime and thread, so it works whichever async runtime the test uses.
#![allow(
    clippy::missing_panics_doc,
    clippy::must_use_candidate,
    reason = "test helpers report failures by panicking"
)]

use std::{
    fmt,
    future::pending,
    io, mem,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU16, Ordering},
    },
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    runtime::{Builder, Runtime},
    sync::watch,
};

use crate::harness::server::{ReservedPort, Server};

/// A proxy that forwards traffic between clients and one server unchanged until a test injects a fault.
pub struct Proxy {
    port: u16,
    control: Arc<Control>,
    runtime: Option<Runtime>,
}

struct Control {
    /// The port of the server to which new connections are forwarded.
    server: AtomicU16,
    mode: watch::Sender<Mode>,
    traffic: Mutex<Traffic>,
}

#[derive(Clone, Copy, Default)]
struct Mode {
    /// A counter that is incremented to close all open connections. Each connection watches it for changes.
    generation: u64,
    /// The number of connections whose requests are silently discarded, counted from the first connection
    /// that the proxy accepted.
    blackholed: usize,
    held: bool,
    refusing: bool,
    reply_delay: Duration,
    login_delay: Duration,
}

#[derive(Default)]
struct Traffic {
    drop_rule: Option<DropRule>,
    dropped_replies: usize,
    /// The proxy stops forwarding at the next request that contains this text.
    hold_at: Option<&'static str>,
    /// Whether to leave `requests` empty, so that its size does not grow during a long run.
    skip_recording: bool,
    /// Everything that clients have sent, on all connections.
    requests: Vec<u8>,
    connections: usize,
}

struct DropRule {
    word: Vec<u8>,
    remaining: usize,
    after_drop: AfterDrop,
}

/// What the proxy does with a connection after dropping a reply on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterDrop {
    /// Closes the connection.
    Cut,
    /// Keeps the connection open and forwards later replies.
    Keep,
}

impl Proxy {
    /// Starts a proxy for `server` on a free loopback port.
    pub fn to(server: &Server) -> Self {
        Self::with(server, Traffic::default())
    }

    /// Starts a proxy that does not record what clients send, so that its memory use stays bounded during a
    /// long run. [`Proxy::sent`] always returns 0 for such a proxy.
    pub fn without_recording(server: &Server) -> Self {
        Self::with(server, Traffic { skip_recording: true, ..Traffic::default() })
    }

    fn with(server: &Server, traffic: Traffic) -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime");
        // Bind with a std listener instead of calling `block_on`, which would panic if the test is already
        // running inside a tokio runtime.
        let listener = ReservedPort::new().listen();
        listener.set_nonblocking(true).expect("a socket option");
        let port = listener.local_addr().expect("a bound address").port();
        let server = AtomicU16::new(server.port());
        let control =
            Arc::new(Control { server, mode: watch::Sender::default(), traffic: Mutex::new(traffic) });
        let listener_control = control.clone();
        runtime.spawn(async move {
            listen(TcpListener::from_std(listener).expect("a listener"), listener_control).await;
        });
        Self { port, control, runtime: Some(runtime) }
    }

    /// Returns the proxy's port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the URL at which clients reach the proxy, without credentials.
    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }

    /// Makes the proxy listen on 127.0.0.2 too, and returns that URL. The restart guard treats a server at
    /// that address like a server on another machine.
    pub fn listen_elsewhere(&self) -> String {
        let listener = std::net::TcpListener::bind(("127.0.0.2", self.port)).expect("a free port");
        listener.set_nonblocking(true).expect("a socket option");
        let control = self.control.clone();
        self.runtime.as_ref().expect("a running proxy").spawn(async move {
            listen(TcpListener::from_std(listener).expect("a listener"), control).await;
        });
        format!("redis://127.0.0.2:{}", self.port)
    }

    /// Forwards new connections to `server`. Open connections remain with the previous server.
    pub fn redirect_to(&self, server: &Server) {
        self.control.server.store(server.port(), Ordering::Relaxed);
    }

    /// Closes all open connections. Clients can reconnect immediately.
    pub fn cut(&self) {
        self.control.mode.send_modify(|mode| mode.generation += 1);
    }

    /// Closes all open connections, and immediately closes every new connection until [`Proxy::accept`] is
    /// called.
    pub fn refuse(&self) {
        self.control.mode.send_modify(|mode| {
            mode.refusing = true;
            mode.generation += 1;
        });
    }

    /// Accepts new connections again.
    pub fn accept(&self) {
        self.control.mode.send_modify(|mode| mode.refusing = false);
    }

    /// Stops forwarding in both directions until [`Proxy::release`] is called. No data is lost.
    pub fn hold(&self) {
        self.control.mode.send_modify(|mode| mode.held = true);
    }

    /// Stops forwarding, as [`Proxy::hold`] does, just before the next request that contains `word`.
    pub fn hold_at(&self, word: &'static str) {
        self.control.traffic().hold_at = Some(word);
    }

    /// Resumes forwarding after [`Proxy::hold`], starting with the data that was held.
    pub fn release(&self) {
        self.control.mode.send_modify(|mode| mode.held = false);
    }

    /// Silently discards all further requests on the connections that are open now, so that they appear to
    /// hang. New connections work normally.
    pub fn blackhole(&self) {
        self.blackhole_first(self.connections());
    }

    /// Silently discards all further requests on the first `connections` connections, in the order in which
    /// the proxy accepts them. This can include connections that do not exist yet.
    pub fn blackhole_first(&self, connections: usize) {
        self.control.mode.send_modify(|mode| mode.blackholed = connections);
    }

    /// Delays every reply from the server by `delay`.
    pub fn delay_replies(&self, delay: Duration) {
        self.control.mode.send_modify(|mode| mode.reply_delay = delay);
    }

    /// Delays the first reply on each new connection by `delay`, to simulate a slow DNS lookup or handshake.
    pub fn delay_logins(&self, delay: Duration) {
        self.control.mode.send_modify(|mode| mode.login_delay = delay);
    }

    /// Drops the replies to the next `replies` requests that contain `word`, such as `EVAL`. The server still
    /// executes those requests. `after_drop` decides whether the connection is then closed.
    pub fn drop_replies(&self, word: &str, replies: usize, after_drop: AfterDrop) {
        self.control.traffic().drop_rule =
            Some(DropRule { word: word.as_bytes().to_vec(), remaining: replies, after_drop });
    }

    /// Returns the number of replies that the proxy has dropped because of [`Proxy::drop_replies`].
    pub fn dropped_replies(&self) -> usize {
        self.control.traffic().dropped_replies
    }

    /// Returns how many times `word` occurs in the data that clients have sent.
    pub fn sent(&self, word: &str) -> usize {
        let traffic = self.control.traffic();
        traffic.requests.windows(word.len()).filter(|window| *window == word.as_bytes()).count()
    }

    /// Returns the number of connections that the proxy has accepted, excluding refused connections.
    pub fn connections(&self) -> usize {
        self.control.traffic().connections
    }
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proxy").field("port", &self.port).finish_non_exhaustive()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Control {
    fn traffic(&self) -> MutexGuard<'_, Traffic> {
        self.traffic.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records `bytes` that a client sent. If the reply to them must be dropped, returns what to do with the
    /// connection afterwards.
    fn record_request(&self, bytes: &[u8]) -> Option<AfterDrop> {
        let mut traffic = self.traffic();
        if !traffic.skip_recording {
            traffic.requests.extend_from_slice(bytes);
        }
        let contains = |word: &[u8]| bytes.windows(word.len()).any(|window| window == word);
        if traffic.hold_at.take_if(|word| contains(word.as_bytes())).is_some() {
            self.mode.send_modify(|mode| mode.held = true);
        }
        let drop_rule = traffic.drop_rule.as_mut().filter(|drop_rule| drop_rule.remaining > 0)?;
        if !contains(&drop_rule.word) {
            return None;
        }
        drop_rule.remaining -= 1;
        Some(drop_rule.after_drop)
    }
}

async fn listen(listener: TcpListener, control: Arc<Control>) {
    while let Ok((client, _)) = listener.accept().await {
        // Read the generation now, so that a cut before the task starts still closes this connection.
        let Mode { refusing, generation, .. } = *control.mode.borrow();
        if refusing {
            continue;
        }
        let number = {
            let mut traffic = control.traffic();
            traffic.connections += 1;
            traffic.connections
        };
        let control = control.clone();
        tokio::spawn(async move {
            let mut mode = control.mode.subscribe();
            tokio::select! {
                _ = forward(client, number, &control) => {}
                _ = mode.wait_for(|mode| mode.generation != generation) => {}
            }
        });
    }
}

async fn forward(client: TcpStream, number: usize, control: &Control) -> io::Result<()> {
    let server = TcpStream::connect(("127.0.0.1", control.server.load(Ordering::Relaxed))).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_server, mut to_server) = server.into_split();
    let pending_drop = Mutex::new(None);
    let pending_drop = || pending_drop.lock().unwrap_or_else(PoisonError::into_inner);
    let requests = async {
        let mut mode_watch = control.mode.subscribe();
        let mut buffer = vec![0; BUFFER_SIZE];
        loop {
            let read = from_client.read(&mut buffer).await?;
            let bytes = &buffer[..read];
            if bytes.is_empty() {
                return Ok::<(), io::Error>(());
            }
            if let Some(after_drop) = control.record_request(bytes) {
                *pending_drop() = Some(after_drop);
            }
            let _ = mode_watch.wait_for(|mode| !mode.held).await;
            if mode_watch.borrow().blackholed < number && to_server.write_all(bytes).await.is_err() {
                // A failed write means that the server has closed the connection, possibly after sending an
                // error message. Returning now would cancel the `replies` loop before it has forwarded that
                // message to the client.
                return pending().await;
            }
        }
    };
    let replies = async {
        let mut mode_watch = control.mode.subscribe();
        let mut buffer = vec![0; BUFFER_SIZE];
        let mut login_delay = control.mode.borrow().login_delay;
        loop {
            let read = from_server.read(&mut buffer).await?;
            let bytes = &buffer[..read];
            if bytes.is_empty() {
                return Ok::<(), io::Error>(());
            }
            let action = pending_drop().take();
            if let Some(after_drop) = action {
                control.traffic().dropped_replies += 1;
                if after_drop == AfterDrop::Cut {
                    return Ok(());
                }
                continue;
            }
            let delay = control.mode.borrow().reply_delay + mem::take(&mut login_delay);
            tokio::time::sleep(delay).await;
            let _ = mode_watch.wait_for(|mode| !mode.held).await;
            to_client.write_all(bytes).await?;
        }
    };
    tokio::select! {
        result = requests => result,
        result = replies => result,
    }
}

const BUFFER_SIZE: usize = 64 * 1024;
