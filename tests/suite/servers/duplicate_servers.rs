//! Tests that a server gets only one vote, even if the list of nodes contains it under several addresses.
//! Otherwise a single server could form a quorum by itself.
//!
//! Most tests list one real server as both `127.0.0.1` and `localhost`, and add a third node at a port where
//! nothing listens. An attempt can then succeed only if the server's vote is wrongly counted twice.

use std::{assert_matches, future::IntoFuture, time::Duration};

use redlock_redis_rs::{
    Error, LockBackend, NodeOutcome, Redlock, SmolRuntime, TokioRuntime, UnlockOutcome, node::Inspect,
};
use redlock_tests::{
    harness::adapter::Adapter,
    harness::proxy::Proxy,
    harness::server::{ReservedPort, Server},
};

use crate::cli::process::{CommandLine, is_removed_soon};

const TTL: Duration = Duration::from_mins(1);
const SOON: Duration = Duration::from_secs(10);
const ADAPTERS: [Adapter; 2] = [Adapter::RedisRs, Adapter::Fred];

/// Returns the URLs of three nodes: `server` under two host names, and the address `third`. `credentials` is
/// either empty or of the form `user:password@`.
fn urls(server: &Server, credentials: &str, third: &str) -> [String; 3] {
    let url = |host: &str| format!("redis://{credentials}{host}:{}", server.port());
    [url("127.0.0.1"), url("localhost"), format!("redis://{third}")]
}

/// Returns a lock manager without the restart guard, so that only a duplicate loses its vote.
fn manager(adapter: Adapter, urls: [String; 3]) -> Redlock {
    adapter.manager_of(urls).node_timeout(SOON).trust_restarted_servers().allow_eviction().build().unwrap()
}

/// Asserts that an attempt failed because one of the two nodes for `server` was rejected as a duplicate.
fn assert_one_vote(error: &Error, server: &Server) {
    assert_matches!(error, Error::NoQuorum(_));
    let replies = &error.report().unwrap().replies;
    let granted = replies.iter().filter(|node| matches!(node.outcome, NodeOutcome::Granted));
    assert_eq!(granted.count(), 1, "{error}");
    let text = error.to_string();
    let port = server.port();
    let is_duplicate_of = |host: &str| {
        text.contains(&format!("rejected: the same server as {host}:{port}, which has already voted"))
    };
    assert!(is_duplicate_of("127.0.0.1") || is_duplicate_of("localhost"), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_listed_under_two_names_votes_once() {
    let (servers, unreachable) = (Server::start_some(2), ReservedPort::new());
    let unreachable = format!("127.0.0.1:{}", unreachable.number());
    for adapter in ADAPTERS {
        let redlock = manager(adapter, urls(&servers[0], "", &unreachable));
        // Duplicates must be detected both for concurrent requests on new connections and for a later request
        // on established connections.
        let attempt = |number| tokio::spawn(redlock.try_lock(format!("a{number}"), TTL).into_future());
        for failed in (0..20).map(attempt).collect::<Vec<_>>() {
            assert_one_vote(&failed.await.unwrap().unwrap_err(), &servers[0]);
        }
        assert_one_vote(&redlock.try_lock("a", TTL).await.unwrap_err(), &servers[0]);

        let redlock = manager(adapter, urls(&servers[0], "", &servers[1].address()));
        let mut lock = redlock.lock("a", TTL).await.unwrap();
        lock.extend(2 * TTL).await.unwrap();
        assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
    }
}

#[test]
fn cli_run_command_fails_if_all_nodes_are_the_same_server() {
    let server = Server::start();
    let nodes = ["127.0.0.1", "localhost"].map(|host| format!("{host}:{}", server.port()));
    let ended = CommandLine::without_nodes("run x")
        .variable("REDLOCK_NODES", &nodes.join(","))
        .script("true")
        .finish();
    assert_eq!(ended.code, 78, "{ended:?}");
    assert!(ended.err.contains("rejected: the same server as "), "{ended:?}");
    assert!(is_removed_soon(&server, "x"));
}

#[test]
fn cli_status_command_counts_a_duplicate_server_once() {
    let (server, unreachable) = (Server::start(), ReservedPort::new());
    let nodes = urls(&server, "", &format!("127.0.0.1:{}", unreachable.number()));
    let ended = CommandLine::without_nodes("status --timeout 10 x y")
        .variable("REDLOCK_NODES", &nodes.join(" "))
        .finish();
    assert_eq!(ended.code, 69, "{ended:?}");
    let same =
        format!("localhost:{port}: rejected: the same server as 127.0.0.1:{port}\n", port = server.port());
    assert_eq!(ended.out.matches(&same).count(), 2, "{ended:?}");
}

#[test]
fn server_listed_under_two_names_votes_once_on_smol() {
    let (server, unreachable) = (Server::start(), ReservedPort::new());
    let nodes = urls(&server, "", &format!("127.0.0.1:{}", unreachable.number()));
    let nodes = nodes.iter().map(|url| Adapter::RedisRs.open(url));
    let redlock = Redlock::builder(SmolRuntime::new()).nodes(nodes).node_timeout(SOON).build().unwrap();
    assert_one_vote(&smol::block_on(redlock.try_lock("a", TTL).into_future()).unwrap_err(), &server);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_server_is_identified_again_before_it_votes() {
    let (mut server, unreachable) = (Server::start(), ReservedPort::new());
    let unreachable = format!("127.0.0.1:{}", unreachable.number());
    let managers = ADAPTERS.map(|adapter| manager(adapter, urls(&server, "", &unreachable)));
    for _ in 0..2 {
        for redlock in &managers {
            // Allow one retry, because the first request after a restart fails on the broken connection.
            let attempts = redlock.lock("a", TTL).retry_count(1);
            assert_one_vote(&attempts.await.unwrap_err(), &server);
        }
        server.kill();
        server.restart();
    }
}

/// A DNS name or a service with a fixed address can start pointing to a different server at any time. The
/// test imitates this by redirecting a proxy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_loses_its_vote_when_redirected_to_the_server_of_another_node() {
    let (servers, unreachable) = (Server::start_some(2), ReservedPort::new());
    for adapter in ADAPTERS {
        let moving = Proxy::to(&servers[1]);
        let unreachable = format!("redis://127.0.0.1:{}", unreachable.number());
        let redlock = manager(adapter, [servers[0].url(), moving.url(), unreachable]);
        // Use a separate resource for each adapter, because a request that is in flight when the proxy cuts
        // the connection may leave a key behind.
        let resource = format!("{adapter:?}");
        redlock.lock(&*resource, TTL).await.unwrap().unlock().await.unwrap();
        moving.redirect_to(&servers[0]);
        moving.cut();
        // Allow one retry, because the first request may fail on the broken connection.
        let error = redlock.lock(&*resource, TTL).retry_count(1).await.unwrap_err();
        assert_matches!(error, Error::NoQuorum(_));
        assert!(error.to_string().contains("rejected: the same server as "), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_server_is_not_detected_without_permission_for_the_info_command() {
    let (server, unreachable) = (Server::start(), ReservedPort::new());
    let unreachable = format!("127.0.0.1:{}", unreachable.number());
    let user = ["ACL", "SETUSER", "locker", "reset", "on", ">secret", "~*"];
    let permissions = ["+eval", "+get", "+set", "+del", "+pexpire", "+pttl"];
    server.command::<()>(&[&user[..], &permissions].concat());
    let redlock = manager(Adapter::RedisRs, urls(&server, "locker:secret@", &unreachable));
    let mut lock = redlock.try_lock("a", TTL).await.expect("both nodes vote if INFO is denied");
    lock.extend(TTL).await.unwrap();
    server.command::<()>(&["DEL", "a"]);
    drop(lock);

    server.command::<()>(&[&user[..], &permissions, &["+info"]].concat());
    let redlock = manager(Adapter::RedisRs, urls(&server, "locker:secret@", &unreachable));
    assert_one_vote(&redlock.try_lock("a", TTL).await.unwrap_err(), &server);
}

/// Also checks that a node on a caller-managed connection reports no server identity.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_is_identified_once_per_connection() {
    let server = Server::start();
    let info_calls = || server.calls("info");
    let before = info_calls();
    let redlock = Redlock::builder(TokioRuntime::current());
    let redlock = redlock.node(Adapter::RedisRs.open(&server.url())).node_timeout(SOON).build().unwrap();
    for _ in 0..5 {
        redlock.lock("a", TTL).await.unwrap().unlock().await.unwrap();
    }
    // Reading the statistics takes one `INFO` call. The single probe that identifies the server takes five
    // more, one for each section that it reads.
    assert_eq!(info_calls() - before, 1 + 5);
    let connection = server.connection_without_timeouts().await;
    let node = redlock_redis_rs::RedisBackend::new(connection);
    let answer = node.inspect(Inspect::new(&"a".into(), SOON)).await.unwrap();
    assert_eq!(answer.server.unwrap().id, None, "a caller's connection can lead to several servers");
}
