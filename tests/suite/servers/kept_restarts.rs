//! Tests that kept locks survive restarts of real servers under the restart guard.

use std::time::Duration;

use futures_util::future::join_all;
use redlock_core::KeepAlive;
use redlock_tests::harness::{
    adapter::Adapter::{Fred, RedisRs},
    s,
    server::{Server, eventually},
};

/// The TTL and `max_ttl`. Half of it is the time that a restart may take on a busy machine.
const TTL: Duration = Duration::from_secs(12);

/// Waits until every server reports the uptime that the manual requires before the next restart.
async fn until_guard_has_ended(servers: &[Server]) {
    let has_run = |server: &Server| server.info("server", "uptime_in_seconds") >= (TTL + s(2)).as_secs_f64();
    assert!(eventually(5 * TTL, || servers.iter().all(has_run)).await);
}

/// Returns a kept lock of each adapter, for which all servers have voted.
async fn kept_locks(servers: &[Server]) -> Vec<KeepAlive> {
    until_guard_has_ended(servers).await;
    join_all([RedisRs, Fred].map(async |adapter| {
        let redlock = adapter.manager(servers).max_ttl(TTL).node_timeout(TTL / 2).build().unwrap();
        let lock = redlock.lock(format!("{adapter:?}"), TTL).await.unwrap();
        redlock.idle().await;
        lock.keep_alive()
    }))
    .await
}

/// Waits until each lock is extended, and panics if a lock is lost instead.
async fn assert_extended(locks: &[KeepAlive]) {
    join_all(locks.iter().map(async |lock| {
        let mut previous = lock.remaining();
        let is_extended_or_lost = || {
            let remaining = lock.remaining();
            remaining.is_zero() || remaining > std::mem::replace(&mut previous, remaining)
        };
        assert!(eventually(5 * TTL, is_extended_or_lost).await && lock.is_valid(), "{lock:?}");
    }))
    .await;
}

/// All servers are under the guard, so an extension succeeds only because they may renew their votes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kept_lock_survives_if_all_servers_restart_with_their_data() {
    let mut servers = [(); 3].map(|()| Server::start_durable());
    let locks = kept_locks(&servers).await;
    servers.iter_mut().for_each(Server::restart);
    assert_extended(&locks).await;
    until_guard_has_ended(&servers).await;
    assert_extended(&locks).await;
}

/// After the second restart, an extension needs the key that was restored on the first server.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kept_lock_survives_a_rolling_restart_of_empty_servers() {
    let mut servers = Server::start_some(3);
    let locks = kept_locks(&servers).await;
    for next in 0..2 {
        until_guard_has_ended(&servers).await;
        servers[next].restart_empty();
        assert_extended(&locks).await;
    }
}
