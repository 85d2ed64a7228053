//! Tests that a failover costs an idle service nothing. Each lock manager connects before the failover, and
//! sends its next request only when the deployment is healthy again. That request must succeed without a
//! retry, although the manager's connection still leads to the former primary.

use std::time::Duration;

use redlock_core::{KeyState, Lock, Redlock, TokioRuntime, UnlockOutcome};
use redlock_tests::{
    harness::{
        cluster::Cluster,
        s,
        sentinel::{MASTER, SentinelGroup, fred_url},
        server::{Server, wait_until},
    },
    stress::operations::Client,
};
use rstest::rstest;

const TTL: Duration = Duration::from_mins(10);
/// The upper limit of a lock manager's reconnection backoff.
const MAX_RECONNECT_BACKOFF: Duration = Duration::from_millis(500);

/// Five processes of one service, each of which will make a different call after the failover.
struct IdleService {
    name: String,
    trying: Redlock,
    periodic: Redlock,
    inspecting: Redlock,
    extending: Lock,
    unlocking: Lock,
}

impl IdleService {
    /// Connects the processes. All their keys have the hash tag `{b}`, which is in the lowest third of the
    /// slots.
    async fn start(client: &Client) -> Self {
        let name = client.name();
        let manager = async || {
            let builder = Redlock::builder(TokioRuntime::current()).node(client.connect().await.unwrap());
            // The restart guard would hide whether the first call reaches the new primary.
            let redlock = builder
                .trust_restarted_servers()
                .key_prefix(format!("{{b}}{name}:"))
                .node_timeout(s(10))
                .build()
                .unwrap();
            redlock.lock("warm", TTL).await.unwrap().unlock().await.unwrap();
            redlock
        };
        Self {
            trying: manager().await,
            periodic: manager().await,
            inspecting: manager().await,
            extending: manager().await.lock("extended", TTL).await.unwrap(),
            unlocking: manager().await.lock("unlocked", TTL).await.unwrap(),
            name,
        }
    }

    /// Makes one call in each process, and returns a description of each call that failed.
    async fn failed_calls(mut self) -> Vec<String> {
        let periodic = self.periodic.using("nightly", TTL, |_| async {}).retry_count(0).min_hold(TTL);
        let results = [
            ("try_lock", self.trying.try_lock("tried", TTL).await.map(|lock| lock.attempts() == 1)),
            ("the periodic job", periodic.await.map(|()| true)),
            ("inspect", self.inspecting.inspect("extended").await.map(|state| state != KeyState::Free)),
            ("extend", self.extending.extend(TTL).await.map(|()| true)),
            ("unlock", self.unlocking.unlock().await.map(|outcome| outcome == UnlockOutcome::Released)),
        ];
        let failed = results.into_iter().filter(|(_, result)| !matches!(result, Ok(true)));
        failed
            .map(|(call, result)| {
                format!("{}, {call}: {:?}", self.name, result.map_err(|error| error.to_string()))
            })
            .collect()
    }
}

/// Starts an idle service for each client, calls `fail_over`, and checks each service's next calls.
async fn assert_survives(clients: &[Client], fail_over: impl FnOnce()) {
    let mut services = Vec::new();
    for client in clients {
        services.push(IdleService::start(client).await);
    }
    // Let the reconnection backoff pass, as it would in an idle service. During the backoff, a lock manager
    // keeps its connection even after `READONLY`, and a fast machine can finish the failover in that time.
    tokio::time::sleep(MAX_RECONNECT_BACKOFF).await;
    fail_over();
    let mut failed = Vec::new();
    for service in services {
        failed.extend(service.failed_calls().await);
    }
    assert!(failed.is_empty(), "{failed:#?}");
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum FormerPrimary {
    IsDemoted,
    Crashes,
    CrashesAndReturns,
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_service_survives_a_cluster_failover(
    #[values(FormerPrimary::IsDemoted, FormerPrimary::Crashes, FormerPrimary::CrashesAndReturns)]
    former: FormerPrimary,
) {
    let options = ["--repl-diskless-sync-delay", "0", "--cluster-node-timeout", "60000"];
    let mut cluster = Cluster::start(3, &options);
    let replica = cluster.add_replica(0);
    let url = cluster.fred_url();
    let clients = [
        Client::RedisRsCluster(cluster.urls()),
        Client::RedisRsClusterClient(cluster.urls()),
        Client::RedisRsClusterConnection(cluster.urls()),
        Client::Fred(url.clone()),
        Client::FredOver { url, max_redirections: 5, is_busy: false },
    ];
    assert_survives(&clients, || {
        cluster.servers[replica].wait_for_replication_from(&cluster.servers[0]);
        if former != FormerPrimary::IsDemoted {
            cluster.servers[0].kill();
        }
        cluster.promote(replica);
        if former == FormerPrimary::CrashesAndReturns {
            cluster.servers[0].restart();
        }
        let moved = format!("127.0.0.1:{}", cluster.servers[replica].port());
        for server in &cluster.servers[usize::from(former == FormerPrimary::Crashes)..replica] {
            wait_until("the server knows the new primary", || {
                let reply = server.try_command::<()>(&["GET", "b"]);
                reply.is_err_and(|error| error.to_string().contains(&moved))
            });
        }
    })
    .await;
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_service_survives_a_sentinel_failover(
    #[values(FormerPrimary::IsDemoted, FormerPrimary::Crashes)] former: FormerPrimary,
) {
    let mut group = SentinelGroup::start_stable();
    let clients =
        [Client::RedisRsSentinel(vec![group.sentinel.url()]), Client::Fred(fred_url([&group.sentinel]))];
    assert_survives(&clients, || {
        group.servers[1].wait_for_replication_from(&group.servers[0]);
        if former == FormerPrimary::Crashes {
            group.servers[0].kill();
            group.detect_failure();
        } else {
            swap_roles(&group.servers, &group.sentinel);
        }
    })
    .await;
}

/// Demotes the primary without closing its clients' connections, which a Sentinel would close.
fn swap_roles([primary, replica]: &[Server; 2], sentinel: &Server) {
    let port = replica.port().to_string();
    sentinel.command::<()>(&["SENTINEL", "REMOVE", MASTER]);
    replica.command::<()>(&["REPLICAOF", "NO", "ONE"]);
    primary.command::<()>(&["REPLICAOF", "127.0.0.1", &port]);
    sentinel.command::<()>(&["SENTINEL", "MONITOR", MASTER, "127.0.0.1", &port, "1"]);
    primary.wait_for_replication_from(replica);
}
