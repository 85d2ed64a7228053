//! Tests of how the adapters handle malformed, unknown and unexpected replies. A real Redis server does not
//! send such replies, so the tests use a fake server that can send arbitrary bytes. Above all, a client must
//! never mistake one of these replies for a granted lock.

use std::{
    env,
    os::unix::process::ExitStatusExt,
    process::Command,
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use redlock_core::{
    BackendError,
    BackendErrorKind::{self, Indeterminate, Rejected, Transient},
    LockBackend, NodeOutcome,
    node::{Acquire, AcquireReply},
};
use redlock_tests::{
    harness::adapter::Adapter::{self, Fred, RedisRs},
    harness::fake::{self, Fake},
};
use rstest::rstest;

const SOON: Duration = Duration::from_secs(10);
/// A nesting depth that is large enough to overflow the stack of a recursive parser.
const NESTING_DEPTH: usize = 50_000;
/// The number of the signal that kills a Rust process after a stack overflow.
const SIGABRT: i32 = 6;
/// Marks the point in a scripted reply at which the server closes the connection.
const CLOSE_MARKER: char = '✂';
/// Marks the point in a scripted reply after which the rest is withheld until the next command arrives.
const DELAY_MARKER: char = '⌛';

/// A fake server that answers every lock request with the text that was passed to `set_reply`.
///
/// The text is raw RESP without the final line break. If it ends with `CLOSE_MARKER`, the server closes the
/// connection there. Any text after `DELAY_MARKER` is sent later, just before the reply to the next command.
struct ScriptedServer {
    server: Fake,
    reply: Arc<Mutex<String>>,
}

impl ScriptedServer {
    fn start() -> Self {
        let reply = Arc::<Mutex<String>>::default();
        let shared = reply.clone();
        let late = Mutex::new(String::new());
        let server = Fake::start(move |command| {
            let mut late = late.lock().unwrap();
            if command.number == 0 {
                late.clear();
            }
            let reply = match fake::Reply::usual(command) {
                fake::Reply::Say(text) if !command.is_lock_request() => text,
                _ => shared.lock().unwrap().clone(),
            };
            if let Some(partial_reply) = reply.strip_suffix(CLOSE_MARKER) {
                return fake::Reply::SendRawAndClose(partial_reply.to_owned());
            }
            if !late.is_empty() || reply.contains(DELAY_MARKER) {
                // Before the unexpected reply, this pause lets the client send more requests. Before the
                // withheld reply, it lets the client notice that replies no longer match requests.
                thread::sleep(Duration::from_millis(100));
            }
            let (now, later) = reply.split_once(DELAY_MARKER).unwrap_or((&reply, ""));
            let now = format!("{late}{now}");
            *late = if later.is_empty() { String::new() } else { format!("{later}\r\n") };
            fake::Reply::Say(now)
        });
        Self { server, reply }
    }

    fn url(&self) -> String {
        self.server.url()
    }

    fn set_reply(&self, reply: &str) {
        reply.clone_into(&mut self.reply.lock().unwrap());
    }
}

async fn acquire(node: &dyn LockBackend) -> Result<AcquireReply, BackendError> {
    let (resources, token) = ("a".into(), "0".repeat(40).parse().unwrap());
    node.acquire(Acquire::new(&resources, &token, SOON, SOON)).await.map(|answer| answer.reply)
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_rs_and_fred_report_the_same_error_for_each_bad_reply(
    #[values(RedisRs, Fred)] adapter: Adapter,
) {
    let unexpected_type = "the server sent a reply of an unexpected type";
    let cases: [(&str, BackendErrorKind, &str); 35] = [
        ("-UNKNOWN x", Indeterminate, "UNKNOWN x"),
        ("-UNKNOWN", Indeterminate, "UNKNOWN"),
        ("-ERR_X y", Indeterminate, "ERR_X y"),
        ("-upstream failure", Indeterminate, "upstream failure"),
        ("-loading x", Indeterminate, "loading x"),
        ("-ERR Connection timed out", Indeterminate, "ERR Connection timed out"),
        ("-", Indeterminate, "the server sent an empty error message"),
        ("-NEW \u{202e}x\u{1b}[2J\u{7}", Indeterminate, "NEW \\u{202e}x\\u{1b}[2J\\u{7}"),
        ("!8\r\nNEW x\r\ny", Indeterminate, "NEW x y"),
        ("+OK", Indeterminate, unexpected_type),
        ("+QUEUED", Indeterminate, unexpected_type),
        ("$-1", Indeterminate, unexpected_type),
        ("*0", Indeterminate, unexpected_type),
        ("*1\r\n:1", Indeterminate, unexpected_type),
        ("$1\r\n1", Indeterminate, unexpected_type),
        (":9", Indeterminate, unexpected_type),
        ("-FAILOVER in progress", Transient, "FAILOVER in progress"),
        ("-NOTREADY x", Transient, "NOTREADY x"),
        (
            "-ERR max number of clients + cluster connections reached",
            Transient,
            "ERR max number of clients + cluster connections reached",
        ),
        ("-DENIED x", Transient, "DENIED x"),
        ("-NOPERM x", Rejected, "NOPERM x"),
        // The remaining cases cover nested errors and RESP3 types, which a server might send even though the
        // client did not ask for RESP3.
        ("!8\r\nDENIED x", Transient, "DENIED x"),
        ("!10\r\nFAILOVER x", Transient, "FAILOVER x"),
        ("!5\r\nNEW x", Indeterminate, "NEW x"),
        ("*1\r\n-DENIED x", Transient, "DENIED x"),
        ("*1\r\n*1\r\n-NEW x", Indeterminate, "NEW x"),
        ("|1\r\n+key\r\n:5\r\n-DENIED x", Transient, "DENIED x"),
        ("*-1", Indeterminate, unexpected_type),
        ("_", Indeterminate, unexpected_type),
        ("#t", Indeterminate, unexpected_type),
        (",1", Indeterminate, unexpected_type),
        ("(1", Indeterminate, unexpected_type),
        ("=5\r\ntxt:1", Indeterminate, unexpected_type),
        ("~1\r\n:1", Indeterminate, unexpected_type),
        ("%1\r\n:1\r\n:1", Indeterminate, unexpected_type),
    ];
    for (reply, kind, text) in cases {
        // Use a new node for each case, because a reused node would back off before reconnecting.
        let server = ScriptedServer::start();
        let node = adapter.open(&server.url());
        server.set_reply(reply);
        let error = acquire(&*node).await.expect_err(reply);
        assert_eq!((error.kind(), error.message()), (kind, text), "{reply:?}");
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_client_suggests_redis_scheme_after_a_plaintext_reply(#[values(RedisRs, Fred)] adapter: Adapter) {
    let server = Fake::start_with_greeting(|| fake::Reply::say("-ERR x"), |_| fake::Reply::Close);
    let node = adapter.open(&server.url().replace("redis:", "rediss:"));
    let error = acquire(&*node).await.expect_err("the server does not speak TLS");
    assert_eq!(
        (error.kind(), error.message()),
        (Indeterminate, "the server does not use TLS on this port (use a `redis://` URL)")
    );
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_reply_is_indeterminate_and_the_next_request_works(
    #[values(RedisRs, Fred)] adapter: Adapter,
) {
    for reply in [
        "garbage",
        "\0\0\0",
        "?1",
        "",
        ":1x",
        ":99999999999999999999999",
        "$-2",
        "✂",
        ":✂",
        ":1✂",
        "-DEN✂",
        "$5\r\nab✂",
        "*2\r\n:1\r\n✂",
        "$99999999999\r\nx✂",
        "*99999999999\r\nx✂",
        "|1\r\n+key\r\n✂",
        ">1\r\n:1",
        ">1\r\n:1\r\n:1",
    ] {
        let server = ScriptedServer::start();
        let node = adapter.open(&server.url());
        server.set_reply(":1");
        assert_eq!(acquire(&*node).await.ok(), Some(AcquireReply::Granted));
        server.set_reply(reply);
        let error = acquire(&*node).await.expect_err(reply);
        assert_eq!(error.kind(), Indeterminate, "{reply:?}: {error}");
        assert_eq!(NodeOutcome::Failed(error).to_string().lines().count(), 1, "{reply:?}");
        server.set_reply(":0");
        assert_eq!(acquire(&*node).await.ok(), Some(AcquireReply::Refused), "{reply:?}");
    }
}

#[rstest]
#[case(RedisRs, "")]
#[case(RedisRs, "/?protocol=resp3")]
#[case(Fred, "")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn push_messages_and_attributes_are_not_mistaken_for_replies(
    #[case] adapter: Adapter,
    #[case] protocol: &str,
) {
    for (before, must_succeed) in [
        ("|1\r\n+key\r\n+value\r\n", true),
        ("|1\r\n+key\r\n*1\r\n:1\r\n", true),
        (">3\r\n$7\r\nmessage\r\n$7\r\nchannel\r\n$1\r\nx\r\n", true),
        // Some client libraries return the following push messages as if they were the reply, so the request
        // is allowed to fail with an indeterminate error.
        (">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\nx\r\n", false),
        (">3\r\n$9\r\nsubscribe\r\n$7\r\nchannel\r\n:1\r\n", false),
        (">2\r\n$5\r\nother\r\n:1\r\n", false),
    ] {
        for (text, reply) in [(":1", AcquireReply::Granted), (":0", AcquireReply::Refused)] {
            let server = ScriptedServer::start();
            let node = adapter.open(&(server.url() + protocol));
            server.set_reply(&format!("{before}{text}"));
            match acquire(&*node).await {
                Ok(read) => assert_eq!(read, reply, "{before:?}"),
                Err(error) => assert!(error.kind() == Indeterminate && !must_succeed, "{before:?}: {error}"),
            }
        }
    }
}

/// If the server sends an extra reply, every later reply on that connection is off by one. The client must
/// not read the grant for one request as the grant for the next request.
#[rstest]
#[case(RedisRs, "")]
#[case(RedisRs, "/?protocol=resp3")]
#[case(Fred, "")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_reply_is_not_attributed_to_the_next_request(#[case] adapter: Adapter, #[case] protocol: &str) {
    for reply in ["+OK⌛:1", "*1\r\n:5⌛:1", ":9⌛:1", "|1\r\n+key\r\n:5\r\n+OK⌛:1"] {
        let server = ScriptedServer::start();
        let node = adapter.open(&(server.url() + protocol));
        server.set_reply(reply);
        assert_eq!(acquire(&*node).await.expect_err(reply).kind(), Indeterminate, "{reply:?}");
        server.set_reply(":0");
        assert_eq!(acquire(&*node).await.ok(), Some(AcquireReply::Refused), "{reply:?}");
    }
}

/// Returns a RESP reply that consists of `NESTING_DEPTH` nested arrays.
fn deeply_nested_reply() -> String {
    "*1\r\n".repeat(NESTING_DEPTH) + ":1"
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deeply_nested_reply_fails_only_one_request_with_redis_rs() {
    let server = ScriptedServer::start();
    let node = RedisRs.open(&server.url());
    server.set_reply(&deeply_nested_reply());
    assert_eq!(
        acquire(&*node).await.expect_err("the reply is not valid for an acquire request").kind(),
        Indeterminate
    );
    server.set_reply(":1");
    assert_eq!(acquire(&*node).await.ok(), Some(AcquireReply::Granted));
}

/// Confirms a limitation that the README of `redlock-fred` warns about: fred's decoder does not limit
/// nesting, so a deeply nested reply overflows the stack. If this test fails because fred has gained a limit,
/// remove the warning.
#[test]
fn deeply_nested_reply_aborts_the_process_with_fred() {
    let name = "connections::odd_replies::child_process_sends_deeply_nested_reply_to_fred";
    let output = Command::new(env::current_exe().unwrap())
        .args(["--exact", name, "--ignored", "--nocapture"])
        .output()
        .unwrap();
    assert_eq!(output.status.signal(), Some(SIGABRT), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("overflowed its stack"), "{output:?}");
}

/// Triggers the stack overflow in fred. The previous test runs this one in a child process, because the
/// overflow aborts the process.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "aborts the process, so another test runs it in a child process"]
async fn child_process_sends_deeply_nested_reply_to_fred() {
    let server = ScriptedServer::start();
    let node = Fred.open(&server.url());
    acquire(&*node).await.unwrap_err();
    server.set_reply(&deeply_nested_reply());
    let reply = acquire(&*node).await;
    assert!(reply.is_err(), "{reply:?}");
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_reply_is_not_attributed_to_a_request_in_flight(#[values(RedisRs, Fred)] adapter: Adapter) {
    let server = ScriptedServer::start();
    let node = adapter.open(&server.url());
    server.set_reply(":1");
    acquire(&*node).await.unwrap();
    server.set_reply("+OK⌛:1");
    let (first, second) = tokio::join!(acquire(&*node), acquire(&*node));
    assert_eq!(first.expect_err("the reply is not valid for an acquire request").kind(), Indeterminate);
    assert_eq!(second.expect_err("the grant belongs to the first request").kind(), Indeterminate);
}

/// An unexpected `+OK` makes the client abandon the first connection, and then also its replacement. A grant
/// that arrives on the first connection after that must still be discarded.
#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_reply_is_discarded_even_after_two_connections_received_unexpected_replies(
    #[values(RedisRs, Fred)] adapter: Adapter,
) {
    // The fake server runs one thread per connection, so the thread ID identifies a request's connection.
    let requests = Mutex::new(Vec::new());
    let server = Fake::start(move |command| {
        if !command.is_lock_request() {
            return fake::Reply::usual(command);
        }
        let mut requests = requests.lock().unwrap();
        requests.push(thread::current().id());
        let is_first_connection = requests.last() == requests.first();
        let number = requests.iter().filter(|thread| Some(*thread) == requests.first()).count();
        drop(requests);
        match number {
            1 if is_first_connection => fake::Reply::say(":1"),
            3 if is_first_connection => {
                thread::sleep(Duration::from_millis(600));
                fake::Reply::say(":1")
            }
            _ => fake::Reply::say("+OK"),
        }
    });
    let node = adapter.open(&server.url());
    acquire(&*node).await.unwrap();
    // The second request stays in flight until both connections have received an unexpected reply.
    let first_and_third = async { (acquire(&*node).await, acquire(&*node).await) };
    let ((first, third), second) = tokio::join!(first_and_third, acquire(&*node));
    let kinds = [first, second, third].map(|reply| reply.map_err(|error| error.kind()));
    assert_eq!(kinds, [Err(Indeterminate); 3], "{adapter:?}");
    assert_eq!(server.connections(), 2, "{adapter:?}");
}
