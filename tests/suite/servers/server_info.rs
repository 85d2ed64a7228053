//! Tests what the client learns about a server from `INFO`, such as its identity, role, eviction policy and
//! persistence. The tests start real servers with different settings and compare the resulting `ServerInfo`
//! with those settings. They also check that `safe_servers_only` rejects servers that could lose locks.

use std::{
    sync::Arc,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use redlock_redis_rs::{
    Error, LockBackend, Token,
    node::{Acquire, AcquireReply, Release, ServerInfo, ServerRisk, ServerRole},
};
use redlock_tests::{
    harness::adapter::Adapter,
    harness::server::{Server, eventually},
    harness::sim_runtime::poll_once,
};

const TTL: Duration = Duration::from_mins(1);
const SOON: Duration = Duration::from_secs(10);
const ADAPTERS: [Adapter; 2] = [Adapter::RedisRs, Adapter::Fred];

/// Opens a new connection to `server`, and returns the details that the client learns from the probe that it
/// sends with the first request.
async fn info(adapter: Adapter, server: &Server) -> Arc<ServerInfo> {
    let node = adapter.open(&server.url());
    let token: Token = "00112233445566778899aabbccddeeff".parse().unwrap();
    let granted = node.acquire(Acquire::new(&"a".into(), &token, TTL, SOON)).await.unwrap();
    assert_eq!(granted.reply, AcquireReply::Granted);
    let info = granted.server.expect("the first request probes the server");
    node.release(Release::new(&"a".into(), &token, SOON)).await.unwrap();
    info
}

/// Returns the value of a field in the server's `INFO` output.
fn field(server: &Server, section: &str, name: &str) -> String {
    let info: String = server.command(&["INFO", section]);
    let mut fields = info.lines().filter_map(|line| line.split_once(':'));
    fields
        .find_map(|(field, value)| (field == name).then(|| value.to_owned()))
        .expect("INFO contains the field")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_info_reports_identity_role_settings_and_clock() {
    let server = Server::start_with(&[
        "--appendonly",
        "yes",
        "--maxmemory",
        "100mb",
        "--maxmemory-policy",
        "allkeys-lru",
    ]);
    for adapter in ADAPTERS {
        let (asked, wall) = (Instant::now(), SystemTime::now().duration_since(UNIX_EPOCH).unwrap());
        let info = info(adapter, &server).await;
        assert_eq!(info.id.as_deref(), Some(&*field(&server, "server", "run_id")));
        let version = info.version.as_deref().unwrap();
        let (program, number) = version.split_once(' ').unwrap();
        let shown = field(&server, "server", &format!("{program}_version"));
        assert_eq!(number, shown, "{version}");
        assert_eq!((info.role, info.was_promoted), (Some(ServerRole::Primary), Some(false)));
        assert_eq!(info.eviction_policy.as_deref(), Some("allkeys-lru"));
        assert_eq!(info.is_persistent, Some(true));
        let clock = info.clock.unwrap();
        assert!(asked <= clock.asked && clock.asked <= clock.answered && clock.answered <= Instant::now());
        // The server runs on this machine, so its wall clock must agree with the test's wall clock.
        assert!(clock.since_epoch + Duration::from_millis(10) >= wall, "{clock:?} at {wall:?}");
        assert!(
            clock.since_epoch <= wall + asked.elapsed() + Duration::from_millis(10),
            "{clock:?} at {wall:?}"
        );
        let policy = "allkeys-lru".to_owned();
        assert_eq!(info.risks().collect::<Vec<_>>(), [ServerRisk::Evicts { policy }]);
    }
}

/// Since Redis 7.0, a primary that restarts from an RDB file reports its previous replication ID in
/// `master_replid2`. A promoted replica sets the same field, so the client could confuse the two.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn primary_restarted_from_a_snapshot_is_not_reported_as_promoted() {
    let mut primary = Server::start_with(&["--repl-diskless-sync-delay", "0"]);
    let port = primary.port().to_string();
    let replica = Server::start_with(&["--replicaof", "127.0.0.1", &port]);
    let is_replicating = || field(&replica, "replication", "master_link_status") == "up";
    assert!(eventually(SOON, is_replicating).await, "replication did not start");
    // Retry `SAVE`, because it fails while the primary is still writing the snapshot for the replica.
    assert!(eventually(SOON, || primary.try_command::<()>(&["SAVE"]).is_ok()).await, "not saved");
    primary.restart();
    let info = info(Adapter::RedisRs, &primary).await;
    assert_eq!((info.role, info.was_promoted), (Some(ServerRole::Primary), Some(false)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_and_promoted_replicas_are_reported_as_risks() {
    let primary = Server::start_with(&["--repl-diskless-sync-delay", "0"]);
    let port = primary.port().to_string();
    let replica = Server::start_with(&["--replicaof", "127.0.0.1", &port, "--replica-read-only", "no"]);
    let is_replicating = || field(&replica, "replication", "master_link_status") == "up";
    assert!(eventually(SOON, is_replicating).await, "replication did not start");
    let info = info(Adapter::RedisRs, &replica).await;
    assert_eq!((info.role, info.was_promoted), (Some(ServerRole::Replica), Some(false)));
    assert!(info.risks().any(|risk| risk == ServerRisk::IsReplica));
    replica.command::<()>(&["REPLICAOF", "NO", "ONE"]);
    let info = self::info(Adapter::RedisRs, &replica).await;
    assert_eq!((info.role, info.was_promoted), (Some(ServerRole::Primary), Some(true)));
    assert!(info.risks().any(|risk| risk == ServerRisk::WasPromoted));
    let primary = self::info(Adapter::RedisRs, &primary).await;
    assert_eq!((primary.role, primary.was_promoted), (Some(ServerRole::Primary), Some(false)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn optional_safety_check_rejects_servers_that_evict_keys_or_lack_persistence() {
    let durable = Server::start_durable();
    let evicts = Server::start_with(&[
        "--appendonly",
        "yes",
        "--maxmemory",
        "100mb",
        "--maxmemory-policy",
        "volatile-lru",
    ]);
    let forgets = Server::start();
    let strict = |server| Adapter::RedisRs.manager([server]).safe_servers_only().node_timeout(SOON);
    strict(&durable).build().unwrap().lock("a", TTL).await.unwrap().unlock().await.unwrap();
    for (server, reason) in [(&evicts, "eviction policy volatile-lru"), (&forgets, "append-only file")] {
        let error = strict(server).build().unwrap().lock("a", TTL).await.unwrap_err();
        assert!(matches!(error, Error::Rejected(_)) && error.to_string().contains(reason), "{error}");
        assert!(eventually(SOON, || server.get("a").is_none()).await);
    }
}

/// The first call on a connection also probes the server. Other calls must not depend on that probe.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_call_that_is_not_polled_does_not_block_other_calls() {
    let servers = Server::start_some(3);
    for adapter in ADAPTERS {
        let redlock = adapter.manager(&servers).key_prefix(format!("{adapter:?}:")).build().unwrap();
        let mut stalled = redlock.lock("stalled", TTL).into_future();
        assert!(poll_once(&mut stalled).await.is_pending());
        let other = redlock.try_lock("other", TTL).await;
        assert_eq!(other.unwrap().attempts(), 1, "{adapter:?}");
    }
}
