//! Tests of servers and proxies that refuse a connection. Some send an error as soon as the client connects
//! or authenticates, and the client must report that error with the right kind. Others close the connection
//! when they receive a command such as `INFO`, which locking does not depend on.

use std::{io::Read, net::TcpStream, time::Duration};

use redlock_core::{
    BackendError,
    BackendErrorKind::{Rejected, Transient},
    LockBackend, Resources, Token,
    node::{Acquire, AcquireReply as Vote},
};
use redlock_tests::{
    harness::adapter::Adapter::{self, Fred, RedisRs},
    harness::fake::{Command, Fake, Reply},
    harness::server::{Server, eventually},
};
use rstest::rstest;

use crate::{
    cli::process::CommandLine,
    connections::requests::{SOON, proxy_to},
};

const TTL: Duration = Duration::from_mins(1);

async fn acquire(node: &dyn LockBackend) -> Result<Vote, BackendError> {
    let token: Token = "00112233445566778899aabbccddeeff".parse().expect("a token");
    node.acquire(Acquire::new(&Resources::from("a"), &token, TTL, SOON)).await.map(|answer| answer.reply)
}

/// Returns a URL for `server` that makes the client send both `AUTH` and `SELECT` when it connects.
fn url_with_password_and_database(server: &Fake) -> String {
    format!("redis://:secret@{}/3", server.address())
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn maxclients_error_is_transient_and_clears_when_clients_disconnect(
    #[values(RedisRs, Fred)] adapter: Adapter,
    #[values("", ":secret@")] login: &str,
) {
    let client_limit = ["--maxclients", "8"];
    let server = match login {
        "" => Server::start_with(&client_limit),
        _ => Server::start_with_password_and("secret", &client_limit),
    };
    let proxy = proxy_to(&server);
    proxy.delay_replies(Duration::from_millis(50));
    // Open idle connections until the server reaches `maxclients`. The server sends an error to the first
    // connection over the limit, so a successful read means that the server is full.
    let mut idle_clients = Vec::new();
    loop {
        let mut client = TcpStream::connect(server.address()).expect("a server that listens");
        client.set_read_timeout(Some(Duration::from_millis(100))).expect("a socket option");
        if client.read_exact(&mut [0]).is_ok() {
            break;
        }
        idle_clients.push(client);
    }
    let node = adapter.open(&format!("redis://{login}127.0.0.1:{}", proxy.port()));
    for _ in 0..2 {
        let error = acquire(&*node).await.expect_err("the server has reached maxclients");
        assert_eq!((error.kind(), error.message()), (Transient, "ERR max number of clients reached"));
    }
    drop(idle_clients);
    let retry_until_accepted = async {
        while acquire(&*node).await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(SOON, retry_until_accepted).await.expect("the server should accept clients again");
    assert!(eventually(SOON, || server.get("a").is_some()).await);
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn error_sent_on_connect_is_reported_with_its_message(#[values(RedisRs, Fred)] adapter: Adapter) {
    for line in [
        "ERR max number of clients reached",
        "DENIED Redis is running in protected mode because protected mode is enabled",
    ] {
        let greet = move || Reply::SayAndClose(format!("-{line}"));
        let server = Fake::start_with_greeting(greet, |_| Reply::Close);
        for url in [server.url(), url_with_password_and_database(&server)] {
            let node = adapter.open(&url);
            for _ in 0..3 {
                let error = acquire(&*node).await.expect_err(line);
                assert_eq!((error.kind(), error.message()), (Transient, line), "{url}");
            }
        }
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handshake_errors_are_transient_unless_certain_to_recur(
    #[values(RedisRs, Fred)] adapter: Adapter,
    #[values("AUTH", "SELECT")] failing_command: &'static str,
) {
    for (line, kind) in [
        ("LOADING Redis is loading the dataset in memory", Transient),
        ("BUSY Redis is busy running a script. You can only call SCRIPT KILL", Transient),
        ("MASTERDOWN Link with MASTER is down", Transient),
        ("ERR max number of clients reached", Transient),
        ("DENIED x", Transient),
        ("upstream failure", Transient),
        ("NEWCODE x", Transient),
        ("WRONGPASS invalid username-password pair or user is disabled.", Rejected),
        ("NOAUTH Authentication required.", Rejected),
        ("NOPERM User app has no permissions to run the 'select' command", Rejected),
        ("ERR invalid password", Rejected),
        ("ERR DB index is out of range", Rejected),
    ] {
        let server = Fake::start(move |command| match &command.words[0] {
            word if word == failing_command => Reply::say(format!("-{line}")),
            _ => Reply::usual(command),
        });
        let error = acquire(&*adapter.open(&url_with_password_and_database(&server))).await.expect_err(line);
        assert_eq!((error.kind(), error.message()), (kind, line), "{failing_command}");
    }
}

/// Starts a fake proxy that closes the connection when it receives `CLIENT`, `INFO` or `HELLO`. Not every
/// real proxy supports these commands.
fn restrictive_proxy() -> Fake {
    Fake::start(|command: &Command| match &*command.words[0] {
        "CLIENT" | "INFO" | "HELLO" => Reply::Close,
        "EVAL" if !command.is_lock_request() => Reply::say("$21\r\nuptime_in_seconds:100"),
        _ => Reply::usual(command),
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locking_works_through_a_proxy_that_lacks_the_client_and_info_commands() {
    let server = restrictive_proxy();
    for url in [server.url(), url_with_password_and_database(&server)] {
        let node = RedisRs.open(&url);
        assert_eq!(
            acquire(&*node).await.expect("the request should pass through the proxy"),
            Vote::Granted,
            "{url}"
        );
    }
    assert_eq!(server.connections(), 2);
}

#[test]
fn cli_and_smol_work_through_a_proxy_that_lacks_the_client_and_info_commands() {
    let server = restrictive_proxy();
    let node = RedisRs.open(&url_with_password_and_database(&server));
    assert_eq!(
        smol::block_on(acquire(&*node)).expect("the request should pass through the proxy"),
        Vote::Granted
    );

    let line = CommandLine::without_nodes("run --ttl 1m x")
        .variable("REDLOCK_NODES", &url_with_password_and_database(&server));
    let output = line.script("true").finish();
    assert_eq!((output.code, output.err.as_str()), (0, ""));
    assert_eq!(server.connections(), 2);
}
