//! Tests a keep-alive guard that outlives its tokio runtime, over connections that the application manages.
//!
//! The library's thread takes over the guard's extensions. It must use every healthy server, but must skip a
//! `ConnectionManager` that is waiting to retry a connection, because polling that retry's timer panics.

use std::{thread, time::Duration};

use redis::aio::{ConnectionManager, ConnectionManagerConfig};
use redlock_core::{KeepAlive, Redlock, TokioRuntime};
use redlock_redis_rs::RedisBackend;
use redlock_tests::harness::{
    ms, s,
    server::{Server, eventually, everywhere, wait_until},
};
use rstest::rstest;
use tokio::runtime::Builder;

use super::child_process::{assert_no_panic, in_child_process};

const TTL: Duration = Duration::from_secs(12);
/// A timeout that a healthy server meets even on a busy machine.
const LONG_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs `work` on a new runtime, and then shuts that runtime down.
fn on_temporary_runtime<T>(work: impl Future<Output = T>) -> T {
    Builder::new_current_thread().enable_all().build().unwrap().block_on(work)
}

fn config(retries: usize) -> ConnectionManagerConfig {
    let config = ConnectionManagerConfig::new().set_number_of_retries(retries);
    config.set_response_timeout(None).set_connection_timeout(Some(LONG_TIMEOUT))
}

/// Returns a manager whose nodes connect when they send their first request.
fn lazy_manager(servers: &[Server], config: &ConnectionManagerConfig, node_timeout: Duration) -> Redlock {
    let lazy = |server: &Server| ConnectionManager::new_lazy_with_config(server.client(), config.clone());
    let nodes = servers.iter().map(|server| RedisBackend::new(lazy(server).unwrap()));
    Redlock::builder(TokioRuntime::current())
        .nodes(nodes)
        .trust_restarted_servers()
        .node_timeout(node_timeout)
        .build()
        .unwrap()
}

/// Returns a manager whose nodes are connected, but have not sent a request yet.
async fn connected_manager(
    servers: &[Server],
    config: &ConnectionManagerConfig,
    node_timeout: Duration,
) -> Redlock {
    let mut builder =
        Redlock::builder(TokioRuntime::current()).trust_restarted_servers().node_timeout(node_timeout);
    for server in servers {
        let connection = ConnectionManager::new_with_config(server.client(), config.clone()).await.unwrap();
        builder = builder.node(RedisBackend::new(connection));
    }
    builder.build().unwrap()
}

fn wait_for_extension(guard: &KeepAlive) {
    let mut remaining = guard.remaining();
    wait_until("the lock is extended", || {
        assert!(guard.is_valid(), "the lock was lost");
        let previous = std::mem::replace(&mut remaining, guard.remaining());
        remaining > previous
    });
}

/// Asserts that the library's thread keeps extending the lock `x`, and finally releases it on `servers`.
fn assert_extended_and_released(guard: KeepAlive, servers: &[Server]) {
    wait_for_extension(&guard);
    // Remove the keys' expiry, so that only a release can delete them.
    for server in servers {
        assert!(server.command::<bool>(&["PERSIST", "x"]));
    }
    drop(guard);
    wait_until("the lock is released", || everywhere(servers, "x", None));
}

/// What the application does with its connections before the guard's runtime ends.
#[derive(Clone, Copy, Debug)]
enum Setup {
    /// The connections are opened by the lock's first request.
    Lazy,
    /// The connections were opened on an earlier runtime, so the first request finds them closed.
    EarlierRuntime,
    /// The connections were opened on one earlier runtime and reopened on another, so two requests in a row
    /// find the third connection closed.
    TwoEarlierRuntimes,
    /// The program computes for most of the node timeout before the runtime ends.
    Busy,
}

/// Makes the manager reconnect to `server` on a runtime that ends before the server has replied to a request.
fn reconnect_without_a_reply(redlock: &Redlock, server: &Server) {
    server.command::<()>(&["CLIENT", "PAUSE", "600000", "WRITE"]);
    on_temporary_runtime(async {
        redlock.lock("earlier", TTL).await.unwrap().forget();
        assert!(eventually(LONG_TIMEOUT, || server.info("clients", "blocked_clients") > 0.0).await);
    });
    server.command::<()>(&["CLIENT", "UNPAUSE"]);
}

#[rstest]
fn server_that_had_not_replied_yet_keeps_the_lock_alive(
    #[values("plain", "shared", "fenced")] kind: &str,
    #[values(Setup::Lazy, Setup::EarlierRuntime, Setup::TwoEarlierRuntimes, Setup::Busy)] setup: Setup,
) {
    assert_no_panic(|| {
        let (mut servers, node_timeout) = (Server::start_some(3), s(5));
        let earlier = matches!(setup, Setup::EarlierRuntime | Setup::TwoEarlierRuntimes)
            .then(|| on_temporary_runtime(connected_manager(&servers, &config(0), node_timeout)));
        if let (Setup::TwoEarlierRuntimes, Some(redlock)) = (setup, &earlier) {
            reconnect_without_a_reply(redlock, &servers[2]);
        }
        servers[2].pause();
        let guard = on_temporary_runtime(async {
            let redlock = earlier.unwrap_or_else(|| lazy_manager(&servers, &config(0), node_timeout));
            let request = match kind {
                "shared" => redlock.lock("x", TTL).shared(),
                "fenced" => redlock.lock("x", TTL).fenced(),
                _ => redlock.lock("x", TTL),
            };
            let guard = request.await.unwrap().keep_alive();
            if let Setup::Busy = setup {
                thread::sleep(node_timeout * 3 / 5);
            }
            guard
        });
        servers[2].resume();
        wait_until("an extension has reached the third server", || servers[2].get("x").is_some());
        servers[0].kill();
        // Wait for one more extension, because the extension in flight may count the killed server's vote.
        wait_for_extension(&guard);
        assert_extended_and_released(guard, &servers[1..]);
    });
}

/// Gives a `ConnectionManager` time to be refused and to start its retry delay. redis-rs does not report that
/// moment. If the machine is too slow, the test can miss a panic, but it does not fail.
async fn let_retry_delay_start() {
    tokio::time::sleep(ms(100)).await;
}

#[test]
fn connection_on_which_a_request_timed_out_is_skipped() {
    assert_no_panic(|| {
        let mut servers = Server::start_some(3);
        let guard = on_temporary_runtime(async {
            // With the default settings, a `ConnectionManager` retries for longer than this node timeout.
            let redlock = connected_manager(&servers, &ConnectionManagerConfig::new(), s(2)).await;
            servers[2].kill();
            let lock = redlock.lock("x", TTL).acquire_timeout(LONG_TIMEOUT).await.unwrap();
            redlock.idle().await;
            lock.keep_alive()
        });
        wait_for_extension(&guard);
        assert_extended_and_released(guard, &servers[..2]);
    });
}

#[test]
fn connection_that_was_refused_twice_is_skipped() {
    assert_no_panic(|| {
        let mut servers = Server::start_some(3);
        servers[2].kill();
        let guard = on_temporary_runtime(async {
            let redlock = lazy_manager(&servers, &config(1).set_min_delay(ms(500)), LONG_TIMEOUT);
            let lock = redlock.lock("x", TTL).await.unwrap();
            // Wait until the request and its resend have both been refused.
            redlock.idle().await;
            let_retry_delay_start().await;
            lock.keep_alive()
        });
        wait_for_extension(&guard);
        assert_extended_and_released(guard, &servers[..2]);
    });
}

#[test]
fn connection_that_had_not_failed_yet_panics_at_most_once() {
    let printed = in_child_process(|| {
        let mut servers = Server::start_some(3);
        servers[2].kill();
        let guard = on_temporary_runtime(async {
            let redlock = lazy_manager(&servers, &config(1).set_min_delay(s(600)), LONG_TIMEOUT);
            let lock = redlock.lock("x", TTL).await.unwrap();
            let_retry_delay_start().await;
            lock.keep_alive()
        });
        wait_for_extension(&guard);
        assert_extended_and_released(guard, &servers[..2]);
    });
    assert!(printed.matches("panicked at").count() <= 1, "{printed}");
}
