//! Tests of nodes that are built from an application's existing redis-rs client or connection. They cover
//! `Client`, `ConnectionManager` and `MultiplexedConnection`, as well as Unix sockets and credential
//! rotation.

use std::{
    assert_matches, slice,
    sync::{Arc, Mutex},
};

use redlock_redis_rs::{
    BackendErrorKind, Error, LockBackend, RedisBackend, UnlockOutcome,
    node::AcquireReply,
    redis::{
        AsyncConnectionConfig, Client,
        aio::{ConnectionManager, ConnectionManagerConfig},
    },
};
use redlock_tests::harness::server::Server;

use crate::connections::requests::{
    SOON, TTL, acquire, assert_acquire_fails, assert_locking_works, assert_single_node_works,
    assert_times_out, manager_of, trusting_manager_of,
};

/// Returns a `ConnectionManager` that connects on first use and does not retry a failed connection attempt.
/// It has no timeouts of its own, because a busy machine can exceed the defaults of redis-rs.
fn lazy_manager(server: &Server) -> ConnectionManager {
    let config = ConnectionManagerConfig::new()
        .set_number_of_retries(0)
        .set_connection_timeout(None)
        .set_response_timeout(None);
    ConnectionManager::new_lazy_with_config(server.client(), config)
        .expect("a lazy manager does not connect yet")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locking_works_with_every_connection_type() {
    let servers = Server::start_some(3);
    assert_locking_works(
        &manager_of(servers.iter().map(|server| RedisBackend::from_client(server.client()))),
        &servers,
    )
    .await;
    assert_locking_works(
        &trusting_manager_of(servers.iter().map(|server| RedisBackend::new(lazy_manager(server)))),
        &servers,
    )
    .await;
    let mut nodes = Vec::new();
    for server in &servers {
        let connection = server.connection_without_timeouts().await;
        nodes.push(RedisBackend::new(connection).with_name(server.address()));
    }
    assert_locking_works(&trusting_manager_of(nodes), &servers).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_uses_a_rotated_password_when_it_reconnects() {
    let mut server = Server::start_with_password("old");
    let (address, password) = (server.address(), Arc::new(Mutex::new("old")));
    let current_password = password.clone();
    let node = RedisBackend::from_clients(move || {
        Client::open(format!("redis://:{}@{address}", current_password.lock().unwrap()))
    });
    let redlock = trusting_manager_of([node]);
    assert_locking_works(&redlock, slice::from_ref(&server)).await;
    server.set_password("new");
    server.command::<()>(&["CLIENT", "KILL", "TYPE", "normal"]);
    let still_old = redlock.lock("a", TTL).await.unwrap_err();
    assert!(still_old.to_string().contains("WRONGPASS"), "{still_old}");
    *password.lock().unwrap() = "new";
    assert_locking_works(&redlock, slice::from_ref(&server)).await;
}

/// Without a password, redis-rs does not authenticate at all. The connection would silently run as the
/// `default` user, which may have more permissions than the requested user.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn username_without_a_password_is_rejected() {
    let server = Server::start_with(&["--unixsocket", "socket"]);
    let url = format!("redis+unix://{}?user=app", server.folder().join("socket").display());
    let refused =
        assert_acquire_fails(&RedisBackend::open(url).unwrap(), "a", SOON, BackendErrorKind::Rejected).await;
    assert!(format!("{refused:?}").contains("without a password"), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locking_works_over_a_unix_socket() {
    let server = Server::start_with(&["--unixsocket", "socket"]);
    let path = server.folder().join("socket");
    let node = RedisBackend::open(format!("redis+unix://{}", path.display())).unwrap();
    assert_eq!(node.name().unwrap(), path.to_str().unwrap());
    assert_single_node_works(node, &server).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_manager_recovers_after_an_outage() {
    let mut servers = [Server::start()];
    let redlock = trusting_manager_of([RedisBackend::new(lazy_manager(&servers[0]))]);
    assert_locking_works(&redlock, &servers).await;
    servers[0].kill();
    for _ in 0..3 {
        let failed = redlock.try_lock("a", TTL).await.unwrap_err();
        assert_matches!(failed, Error::NoQuorum(_));
    }
    servers[0].restart();
    let lock = redlock.lock("a", TTL).retry_count(2).await.unwrap();
    assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_timeout_applies_to_caller_managed_connections() {
    let server = Server::start();
    let managed = RedisBackend::new(lazy_manager(&server));
    let plain = RedisBackend::new(server.connection_without_timeouts().await);
    for node in [&managed as &dyn LockBackend, &plain] {
        assert_eq!(acquire(node, "a", SOON).await.unwrap(), AcquireReply::Granted);
    }
    server.pause();
    for node in [&managed as &dyn LockBackend, &plain] {
        assert_times_out(node).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_timeout_overrides_the_default_timeout_of_a_multiplexed_connection() {
    let server = Server::start();
    let config = AsyncConnectionConfig::new().set_connection_timeout(None);
    let connection = server.client().get_multiplexed_async_connection_with_config(&config).await;
    let node = RedisBackend::new(connection.unwrap());
    assert_eq!(acquire(&node, "a", SOON).await.unwrap(), AcquireReply::Granted);
    // Pause the server for longer than the default response timeout of redis-rs, which is 500 ms.
    server.command::<()>(&["CLIENT", "PAUSE", "900", "ALL"]);
    assert_eq!(acquire(&node, "a", SOON).await.unwrap(), AcquireReply::Granted);
}
