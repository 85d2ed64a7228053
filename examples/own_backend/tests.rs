//! Runs the conformance suite against the custom client and a real `redis-server` process. `Server`
//! implements `NodeControl`, so that the suite can also check the backend while the server is paused or down.

use std::{
    process::{Child, Command, Stdio},
    sync::Mutex,
};

use redlock_core::{
    Resources, Token, async_trait,
    conformance::{FaultOutcome, NodeControl, Suite},
    node::{Acquire, AcquireReply, LockBackend, Release},
};
use tokio::net::TcpSocket;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn custom_client_passes_the_conformance_suite_with_faults() {
    let server = Server::start();
    let (node, second) = (client::node(server.address()), client::node(server.address()));
    let runtime = TokioRuntime::current();
    let passed = Suite::new(&node, &runtime).node(&server).second(&second).check().await.unwrap();
    // The suite skips a check that it cannot run, so make sure that these fault checks really ran.
    for check in ["a_slow_reply_is_awaited", "a_node_that_is_down_fails_before_the_deadline"] {
        assert!(passed.passed().contains(&check), "{passed}");
    }
    assert!(!passed.to_string().contains("HeldBy"), "{passed}");
}

#[tokio::test]
async fn queued_requests_are_not_sent_after_a_drop_or_a_timeout() {
    let server = Server::start();
    let node = client::node(server.address());
    let [token, other] = ["a", "b"].map(|digit| digit.repeat(40).parse::<Token>().unwrap());
    let [first, dropped, late] = ["first", "dropped", "late"].map(Resources::from);
    let (long, short) = (Duration::from_mins(1), Duration::from_millis(300));
    node.acquire(Acquire::new(&first, &token, long, long)).await.unwrap();
    server.signal("-STOP");
    // One large request fills the socket's buffers, so that the next requests stay in the client's queue.
    let filler = Resources::from("f".repeat(1 << 25));
    let (released, (), ()) = tokio::join!(
        biased;
        node.release(Release::new(&filler, &token, long)),
        async {
            let request = node.acquire(Acquire::new(&dropped, &token, long, long));
            tokio::time::timeout(short, request).await.unwrap_err();
        },
        async {
            node.acquire(Acquire::new(&late, &token, long, 2 * short)).await.unwrap_err();
            server.signal("-CONT");
        },
    );
    released.unwrap();
    for name in [&dropped, &late] {
        let reply = node.acquire(Acquire::new(name, &other, long, long)).await.unwrap().reply;
        assert_eq!(reply, AcquireReply::Granted, "the request for {name} was sent");
    }
}

#[tokio::test]
async fn reply_that_is_cut_at_any_byte_is_an_error() {
    let replies = [
        "+OK\r\n",
        "-ERR unknown command\r\n",
        ":1798519620566756\r\n",
        "$-1\r\n",
        "$0\r\n\r\n",
        "$6\r\nab\r\ncd\r\n",
        "*-1\r\n",
        "*0\r\n",
        "*2\r\n$2\r\nab\r\n*1\r\n:17\r\n",
    ];
    for reply in replies {
        let mut unread = reply.as_bytes();
        client::read_value(&mut unread).await.unwrap();
        assert!(unread.is_empty(), "{reply:?}");
        for fragment in (0..reply.len()).map(|length| &reply[..length]) {
            let value = client::read_value(&mut fragment.as_bytes()).await;
            assert!(value.is_err(), "{fragment:?} was read as {value:?}");
        }
    }
}

/// A `redis-server` process on a free port. Dropping this value kills the process.
#[derive(Debug)]
struct Server {
    port: u16,
    /// A socket that is bound to the port but does not listen. It keeps other tests from getting the port
    /// while the server is starting or down.
    _reservation: TcpSocket,
    process: Mutex<Child>,
}

impl Server {
    fn start() -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        // The server also sets `SO_REUSEADDR`, which lets it bind to the reserved port.
        socket.set_reuseaddr(true).unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let port = socket.local_addr().unwrap().port();
        Self { port, _reservation: socket, process: Mutex::new(spawn_server(port)) }
    }

    fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    fn signal(&self, signal: &str) {
        // Use the shell's built-in `kill`, because slim systems have no program of that name.
        let script = format!("kill {signal} {}", self.process.lock().unwrap().id());
        assert!(Command::new("sh").args(["-c", &script]).status().unwrap().success());
    }

    fn kill(&self) {
        let mut process = self.process.lock().unwrap();
        let _ = process.kill();
        let _ = process.wait();
    }
}

/// Starts a server on `port`, and waits until it accepts connections.
fn spawn_server(port: u16) -> Child {
    let program = env::var("REDIS_SERVER").unwrap_or_else(|_| "redis-server".into());
    let mut command = Command::new(&program);
    command.args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", ""]).stdout(Stdio::null());
    let process = command.spawn();
    let mut process =
        process.unwrap_or_else(|error| panic!("{program}: {error}. Run ./tests/run, or install it"));
    while std::net::TcpStream::connect(("127.0.0.1", port)).is_err() {
        assert!(process.try_wait().unwrap().is_none(), "{program} has ended");
        std::thread::sleep(Duration::from_millis(10));
    }
    process
}

#[async_trait]
impl NodeControl for Server {
    async fn stop(&self) -> FaultOutcome {
        self.signal("-STOP");
        FaultOutcome::Done
    }

    async fn resume(&self) {
        self.signal("-CONT");
    }

    async fn shut_down(&self) -> FaultOutcome {
        self.kill();
        FaultOutcome::Done
    }

    async fn start(&self) {
        *self.process.lock().unwrap() = spawn_server(self.port);
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}
