//! Tests `inspect`, which reports who holds a key without changing anything on the server. The tests cover
//! both the reply of a single node and the result that a lock manager combines from a majority of its nodes.

use std::{assert_matches, time::Duration};

use redlock_redis_rs::{
    BackendErrorKind, Error, KeyState, LockBackend, MemoryBackend, RedisBackend, Resources, Token,
    TokioRuntime,
    node::{Acquire, Inspect},
};
use redlock_tests::harness::server::{Server, manager};

const TTL: Duration = Duration::from_mins(1);
const TIMEOUT: Duration = Duration::from_secs(5);
const TOKEN: &str = "00112233445566778899aabbccddeeff";

#[tokio::test]
async fn node_reports_the_holder_and_remaining_ttl_of_each_key() {
    let server = Server::start();
    let nodes: [Box<dyn LockBackend>; 2] = [
        Box::new(RedisBackend::open(server.url()).unwrap()),
        Box::new(MemoryBackend::new(TokioRuntime::current())),
    ];
    let token: Token = TOKEN.parse().unwrap();
    for node in nodes {
        node.acquire(Acquire::new(&"held".into(), &token, TTL, TIMEOUT)).await.unwrap();
        let asked = Resources::from(["free", "held"]);
        let states = node.inspect(Inspect::new(&asked, TIMEOUT)).await.unwrap();
        let [KeyState::Free, KeyState::Held { holder, remaining: Some(left), .. }] = &states.reply[..] else {
            panic!("{node:?}: {states:?}");
        };
        assert_eq!(holder, "00112233", "{node:?}");
        assert!((TTL - TIMEOUT..=TTL).contains(left), "{node:?}: {left:?}");
    }
}

#[tokio::test]
async fn inspecting_shows_strings_written_by_other_programs_and_rejects_other_key_types() {
    let server = Server::start();
    let node = RedisBackend::open(server.url()).unwrap();
    server.command::<()>(&["SET", "eternal", "\u{e9}t\u{e9} of another client"]);
    let states = node.inspect(Inspect::new(&"eternal".into(), TIMEOUT)).await.unwrap();
    assert_eq!(states.reply, [KeyState::held("\u{e9}t\u{e9} of ".as_bytes(), None)]);

    server.command::<()>(&["RPUSH", "list", "element"]);
    let error = node.inspect(Inspect::new(&"list".into(), TIMEOUT)).await.unwrap_err();
    assert_eq!(error.kind(), BackendErrorKind::Rejected);
    assert!(error.message().contains("WRONGTYPE"), "{error}");
}

#[tokio::test]
async fn inspect_reports_the_holder_only_while_a_majority_replies() {
    let mut servers = Server::start_some(3);
    let redlock = manager(&servers).build().unwrap();
    let lock = redlock.lock("x", TTL).await.unwrap();
    servers[0].pause();
    let state = redlock.inspect("x").await.unwrap();
    assert_matches!(&state, KeyState::Held { holder, .. } if holder == lock.token().prefix());
    servers[0].resume();
    servers[1].kill();
    servers[2].kill();
    let failed = redlock.inspect("x").await.unwrap_err();
    assert!(
        matches!(&failed, Error::NoQuorum(_)) && failed.to_string().contains("connection failed"),
        "{failed}"
    );
}
