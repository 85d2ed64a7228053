//! Tests of network partitions, in which packets are dropped and neither side receives an error. One server
//! runs in a separate network namespace, which the test disconnects and reconnects. Creating the namespace
//! requires root.

use std::{
    process::Command,
    sync::Arc,
    time::{Duration, Instant},
};

use redlock_core::{BackendErrorKind, Lock, LockBackend, Redlock, Token, node::Acquire};
use redlock_tests::{
    harness::adapter::Adapter,
    harness::netns::Namespace,
    harness::server::{Server, eventually},
};

/// How long the partition lasts, counted from the first lost request. This is twice the sockets'
/// `TCP_USER_TIMEOUT` of 2.5 s, after which the kernel discards data that it could not deliver.
const PARTITION_DURATION: Duration = Duration::from_secs(5);
/// A TTL that far outlasts the test, so that a stale key cannot expire before the test finds it.
const TTL: Duration = Duration::from_mins(10);
const TIMEOUT: Duration = Duration::from_millis(300);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time limit for acquiring a lock, and for reconnecting to a server after the partition heals.
const SOON: Duration = Duration::from_secs(10);

/// A client that uses one of the two adapters (redis-rs or fred) during and after the partition.
struct Client {
    adapter: Adapter,
    redlock: Redlock,
    /// A separate connection to the partitioned server that bypasses the lock manager. Its keys are never
    /// released, so any acquire request that arrives late leaves a key for the test to find.
    direct_node: Arc<dyn LockBackend>,
}

impl Client {
    fn new(adapter: Adapter, servers: &[Server]) -> Self {
        let redlock = adapter.manager(servers).node_timeout(TIMEOUT).build().unwrap();
        Self { adapter, redlock, direct_node: adapter.open(&servers[0].url()) }
    }

    /// Returns a resource name that includes the adapter, so that the two clients do not compete.
    fn name(&self, label: &str) -> String {
        format!("{label}:{:?}", self.adapter)
    }

    async fn acquire(&self, name: &str, token: u32, timeout: Duration) -> Result<(), BackendErrorKind> {
        let token: Token = format!("{token:032x}").parse().unwrap();
        let acquired = self.direct_node.acquire(Acquire::new(&name.into(), &token, TTL, timeout)).await;
        acquired.map(drop).map_err(|error| error.kind())
    }

    /// Acquires a lock, retrying because requests can time out on a busy machine. For the same reason,
    /// callers ignore errors from `unlock`.
    async fn lock(&self, label: &str) -> Lock {
        self.redlock.lock(self.name(label), TTL).acquire_timeout(SOON).await.unwrap()
    }

    /// Sends some first requests, so that the connections are already open when the partition begins.
    async fn warm_up(&self) {
        drop(self.lock("warm").await.unlock().await);
        self.acquire(&self.name("bare-before"), 0, SOON).await.unwrap();
    }

    /// Repeatedly acquires locks on the reachable majority and sends acquire requests directly to the
    /// partitioned server. Returns after `PARTITION_DURATION` and at least five iterations.
    async fn send_during_partition(&self) {
        let mut first_lost = None;
        for number in 1.. {
            let lock = self.lock(&format!("cut-{number}")).await;
            let result = self.acquire(&self.name(&format!("bare-{number}")), number, TIMEOUT).await;
            assert_eq!(result, Err(BackendErrorKind::Indeterminate), "{:?}", self.adapter);
            match number % 3 {
                0 => drop(lock),
                _ => drop(lock.unlock().await),
            }
            if first_lost.get_or_insert_with(Instant::now).elapsed() > PARTITION_DURATION && number >= 5 {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Acquires and releases a lock until its key also appears on `server`. Returns `false` if that does not
    /// happen within `SOON`.
    async fn uses_server_again(&self, server: &Server) -> bool {
        let start = Instant::now();
        while start.elapsed() < SOON {
            let lock = self.lock("after").await;
            let held = || server.get(&self.name("after")).as_deref() == Some(lock.token().as_str());
            let held = eventually(TIMEOUT, held).await;
            drop(lock.unlock().await);
            if held {
                return true;
            }
        }
        false
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_sent_during_a_partition_never_take_effect() {
    let namespace = Arc::new(Namespace::new());
    let mut servers = vec![Server::start_in(&namespace)];
    servers.extend(Server::start_some(2));
    let clients = [Adapter::RedisRs, Adapter::Fred].map(|adapter| Client::new(adapter, &servers));
    for client in &clients {
        client.warm_up().await;
    }
    let before = servers[0].command::<Vec<String>>(&["KEYS", "*"]);

    namespace.cut();
    let [one, other] = &clients;
    tokio::join!(one.send_during_partition(), other.send_during_partition());
    namespace.heal();
    let healed = Instant::now();

    for client in &clients {
        assert!(
            client.uses_server_again(&servers[0]).await,
            "{:?} does not use the node again",
            client.adapter
        );
    }
    // If the kernel had kept a lost request, it would retransmit the request 6.2 s after first sending it.
    // Keep checking for stale keys until that time has passed.
    let stale_keys = || -> Vec<String> {
        let keys: Vec<String> = servers[0].command(&["KEYS", "*"]);
        keys.into_iter().filter(|key| !before.contains(key) && !key.starts_with("after")).collect()
    };
    loop {
        assert_eq!(stale_keys(), Vec::<String>::new(), "{:?} after the cut", healed.elapsed());
        if healed.elapsed() > PARTITION_DURATION / 2 {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the number of unanswered TCP keepalive probes for each open connection to `server`.
///
/// The `ss` filter lets the kernel select the connections. Listing all sockets would be slow on a busy
/// machine, because other tests leave about ten thousand of them behind.
fn unanswered_probes(server: &Server) -> Vec<u32> {
    let listed =
        Command::new("ss").args(["-Htno", "state", "established", "dst", &server.address()]).output();
    // Each line of `ss` ends like `timer:(keepalive,900ms,1)`, where the last number counts the probes.
    let probes = |line: &str| line.rsplit_once(',')?.1.trim_end().strip_suffix(')')?.parse().ok();
    String::from_utf8(listed.unwrap().stdout).unwrap().lines().map(|line| probes(line).unwrap_or(0)).collect()
}

/// The kernel sends a TCP keepalive probe on an idle connection every second. The test blocks the network
/// until one probe is lost, then checks that the connection stays open.
#[tokio::test(flavor = "multi_thread")]
async fn idle_connection_survives_one_lost_tcp_keepalive_packet() {
    let namespace = Arc::new(Namespace::new());
    for adapter in [Adapter::RedisRs, Adapter::Fred] {
        let server = Server::start_in(&namespace);
        let node = adapter.open(&server.url());
        let start = Instant::now();
        loop {
            assert!(start.elapsed() < 10 * SOON, "{adapter:?}: the connection was closed in every try");
            let token = "0".repeat(40).parse().unwrap();
            drop(node.acquire(Acquire::new(&"a".into(), &token, TTL, SOON)).await);
            namespace.cut_inbound();
            let probe_was_lost = eventually(SOON, || unanswered_probes(&server) != [0]).await;
            namespace.heal();
            assert!(probe_was_lost, "{adapter:?}");
            // On a busy machine, several probes may have been lost before the network healed. That rightly
            // closes the connection, so the loop tries again.
            if let [0 | 1] = unanswered_probes(&server)[..] {
                assert!(
                    eventually(SOON, || unanswered_probes(&server) == [0]).await,
                    "{adapter:?}: the connection was closed"
                );
                break;
            }
        }
    }
}
