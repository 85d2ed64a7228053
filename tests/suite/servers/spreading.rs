//! Tests on real servers that the holder of a new lock writes its key to a server that refused it.
//!
//! A real server notifies the waiting clients of every change to a key, including an extension. An in-memory
//! node notifies them only when the key is free, so it cannot show whether the holder disturbs them.

use std::{collections::HashMap, sync::Arc, time::Duration};

use redlock_core::{BackendError, Lock, LockBackend, Redlock, TokioRuntime, UnlockOutcome, pass_on_requests};
use redlock_redis_rs::redis::Value;
use redlock_tests::harness::{
    adapter::Adapter::{self, Fred, RedisRs},
    server::{Server, eventually, everywhere},
};
use rstest::rstest;
use tokio::sync::watch;

const TTL: Duration = Duration::from_mins(10);
/// The timeout for events that must happen eventually. It is generous because the machine may be busy.
const LONG: Duration = Duration::from_mins(1);

/// A node that sends reads and extensions only after the gate has opened.
#[derive(Debug)]
struct Gated {
    node: Arc<dyn LockBackend>,
    is_open: watch::Receiver<bool>,
}

impl LockBackend for Gated {
    pass_on_requests! { |this| this.node, through wait_for_gate }
}

impl Gated {
    async fn wait_for_gate<T>(
        &self,
        method: &str,
        request: impl Future<Output = Result<T, BackendError>>,
    ) -> Result<T, BackendError> {
        if matches!(method, "inspect" | "extend") {
            self.is_open.clone().wait_for(|is_open| *is_open).await.unwrap();
        }
        request.await
    }
}

/// Acquires "x" while a competitor's key occupies the third server. The returned function deletes that key.
/// The holder's first try waits for that function, so a slow test cannot miss all of the tries.
async fn lock_on_two_servers(adapter: Adapter, servers: &[Server]) -> (Lock, impl FnOnce()) {
    servers[2].command::<()>(&["SET", "x", "competitor"]);
    let (gate, is_open) = watch::channel(false);
    let gated = |server: &Server| Gated { node: adapter.open(&server.url()), is_open: is_open.clone() };
    let builder = Redlock::builder(TokioRuntime::current()).nodes(servers.iter().map(gated));
    let redlock = builder.node_timeout(LONG).build().unwrap();
    let lock = redlock.lock("x", TTL).await.unwrap();
    // Wait for the third server's refusal.
    redlock.idle().await;
    (lock, move || {
        assert!(servers[2].command::<bool>(&["DEL", "x"]));
        gate.send(true).unwrap();
    })
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holder_reaches_the_third_server_without_waking_a_waiter(#[values(RedisRs, Fred)] adapter: Adapter) {
    let mut servers = Server::start_some(3);
    let (mut lock, free_third_server) = lock_on_two_servers(adapter, &servers).await;
    let other = adapter.manager(&servers).node_timeout(LONG).build().unwrap();
    let waiter = tokio::spawn(other.lock("x", TTL).retry_delay(TTL).into_future());
    // A server tracks the key once the waiter has read it.
    let is_watched = |server: &Server| server.info("stats", "tracking_total_keys") > 0.0;
    assert!(eventually(LONG, || servers.iter().all(is_watched)).await);
    let changes = |server: &Server| server.info("persistence", "rdb_changes_since_last_save");
    let before = [changes(&servers[0]), changes(&servers[1])];

    free_third_server();
    assert!(eventually(LONG, || everywhere(&servers, "x", Some(lock.token().as_str()))).await);
    assert_eq!([changes(&servers[0]), changes(&servers[1])], before, "the holder must only read its quorum");
    assert_eq!(changes(&servers[2]), 3.0, "only the competitor and the holder may have written");

    waiter.abort();
    servers[0].kill();
    lock.extend(TTL).await.unwrap();
    assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
}

/// The first use of any script on a connection is an `EVAL`, so only the later tries show whether the read
/// switches to `EVALSHA`.
#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn try_reads_with_the_documented_command(#[values(RedisRs, Fred)] adapter: Adapter) {
    let servers = Server::start_some(3);
    let redlock = adapter.manager(&servers).node_timeout(LONG).build().unwrap();
    servers[2].command::<()>(&["SET", "x", "competitor"]);
    let mut monitor = servers[0].monitor();
    let _lock = redlock.lock("x", TTL).await.unwrap();
    let page = include_str!("../../../redlock-redis-rs/src/connections.md").replace('\n', " ");
    for _ in 0..3 {
        let command = monitor.until(r#"lua] "PTTL" "x""#).pop().unwrap();
        assert!(page.contains(&format!("reads the keys on the other servers with `{command}`")), "{command}");
    }
}

/// The test acquires the lock before it forbids scripts, because older servers cannot lock without them.
#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_try_is_denied_if_scripts_are_forbidden(#[values(RedisRs, Fred)] adapter: Adapter) {
    let servers = Server::start_some(3);
    let (_lock, free_third_server) = lock_on_two_servers(adapter, &servers).await;
    servers.iter().for_each(|server| server.command(&["ACL", "SETUSER", "default", "-@scripting"]));
    free_third_server();
    let denials = |server: &Server| -> i64 {
        let log: Vec<HashMap<String, Value>> = server.command(&["ACL", "LOG"]);
        log.iter().map(|entry| if let Value::Int(count) = entry["count"] { count } else { 0 }).sum()
    };
    assert!(eventually(LONG, || servers[..2].iter().all(|server| denials(server) >= 3)).await);
    assert_eq!(servers[2].get("x"), None);
}
