//! Tests of `TcpConnection`, the core crate's built-in connection that needs no client library. It is
//! deprecated, but it was part of a release and so must keep working.
#![allow(deprecated, reason = "this module tests the deprecated `TcpConnection`")]

use redlock_core::{
    BackendErrorKind, LockBackend, Watch,
    redis::{Login, Node, TcpConnection},
};
use redlock_tests::{
    harness::fake::{Fake, Reply},
    harness::server::{Server, eventually},
};

use crate::connections::{
    opened::assert_closes_after_server,
    requests::{SOON, acquire, assert_acquire_fails, assert_single_node_works},
};

fn open(port: u16, login: Login) -> Node<TcpConnection> {
    Node::tcp("127.0.0.1", port, login)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn builtin_connection_supports_authentication_and_locking_and_key_watching() {
    let server = Server::start_with_password("secret");
    assert_acquire_fails(&open(server.port(), Login::default()), "a", SOON, BackendErrorKind::Rejected).await;
    server.command::<()>(&["ACL", "SETUSER", "me", "on", ">mine", "~*", "+@all"]);
    for user in [None, Some("default"), Some("me")] {
        let password = if user == Some("me") { "mine" } else { "secret" };
        let login = Login { user: user.map(Into::into), password: Some(password.into()), database: 0 };
        assert_single_node_works(open(server.port(), login), &server).await;
    }
    let other_database = Login { password: Some("secret".into()), database: 3, ..Login::default() };
    let node = open(server.port(), other_database);
    acquire(&node, "a", SOON).await.unwrap();
    assert_eq!(server.get("a"), None);
    let resources = "a".into();
    let watched = node.watch(Watch::new(&resources, SOON));
    let freed = async {
        assert!(eventually(SOON, || server.calls("get") > 0).await);
        server.command::<()>(&["FLUSHALL"]);
    };
    tokio::join!(watched, freed).0.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn builtin_connection_closes_its_socket_when_the_server_disconnects() {
    let server = Server::start();
    assert_closes_after_server(&open(server.port(), Login::default()), &server).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn builtin_connection_fails_on_an_oversized_reply_before_timing_out() {
    let endless = format!("$99999999999\r\n{}", "x".repeat(65 << 20));
    let server = Fake::start(move |command| match Reply::usual(command) {
        Reply::Say(text) if !command.is_lock_request() => Reply::Say(text),
        _ => Reply::Say(endless.clone()),
    });
    let port = server.url().rsplit(':').next().unwrap().parse().unwrap();
    let error =
        assert_acquire_fails(&open(port, Login::default()), "a", 6 * SOON, BackendErrorKind::Indeterminate)
            .await;
    assert!(!error.message().contains("no answer"), "{error}");
}
