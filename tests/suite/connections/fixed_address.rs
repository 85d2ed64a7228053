//! Tests of failover behind a fixed address, such as a managed service's endpoint, a DNS name or a proxy. New
//! connections to that address reach the current primary, but existing connections to the former primary stay
//! open. The client must therefore recognize from error replies that it has to reconnect.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::{Duration, Instant},
};

use redlock_core::{BackendErrorKind, LockBackend, Redlock, UnlockOutcome, node::AcquireReply as Vote};
use redlock_tests::{
    harness::adapter::Adapter,
    harness::fake::{Command, Fake, Reply},
    harness::proxy::Proxy,
    harness::server::{Server, eventually},
};

use crate::connections::requests::{self, SOON, TTL, proxy_to};

/// The time between two attempts of the test's client.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// A TTL that is short enough that the lock must be extended soon after the failover.
const KEEP_ALIVE_TTL: Duration = Duration::from_secs(6);

/// A primary and its replica, behind a proxy that provides the fixed address.
struct Service {
    servers: [Server; 2],
    address: Proxy,
}

impl Service {
    async fn start() -> Self {
        let options = ["--replica-serve-stale-data", "no", "--repl-diskless-sync-delay", "0"];
        let primary = Server::start_with(&options);
        let port = primary.port().to_string();
        let replica = Server::start_with(&["--replicaof", "127.0.0.1", &port]);
        let is_replicating =
            || replica.command::<String>(&["INFO", "replication"]).contains("link_status:up");
        assert!(eventually(SOON, is_replicating).await, "the replica did not connect to the primary");
        let address = proxy_to(&primary);
        Self { servers: [primary, replica], address }
    }

    /// Promotes the replica and routes new connections to it. The former primary becomes a replica and
    /// answers lock requests with `READONLY`. If `unreachable_primary` is set, it cannot reach its new
    /// primary and answers with `MASTERDOWN` instead.
    fn fail_over(&self, unreachable_primary: bool) {
        let [former, primary] = &self.servers;
        self.address.redirect_to(primary);
        primary.command::<()>(&["REPLICAOF", "NO", "ONE"]);
        let port = if unreachable_primary { 1 } else { primary.port() };
        former.command::<()>(&["REPLICAOF", "127.0.0.1", &port.to_string()]);
    }
}

async fn services() -> Vec<Service> {
    let mut services = Vec::new();
    for _ in 0..3 {
        services.push(Service::start().await);
    }
    services
}

/// Returns a lock manager without the restart guard, so that only reconnecting can delay a lock.
fn manager(adapter: Adapter, services: &[Service]) -> Redlock {
    let nodes = services.iter().map(|service| service.address.url());
    adapter
        .manager_of(nodes)
        .node_timeout(SOON)
        .trust_restarted_servers()
        .build()
        .expect("the list of nodes is valid")
}

/// Tries to acquire `key` until it succeeds, releases the lock, and returns the number of attempts.
async fn attempts_until_granted(redlock: &Redlock, key: &str) -> usize {
    let start = Instant::now();
    let mut attempts = 0;
    loop {
        attempts += 1;
        match redlock.try_lock(key, TTL).await {
            Ok(lock) => {
                assert_eq!(
                    lock.unlock().await.expect("a quorum of nodes should reply"),
                    UnlockOutcome::Released
                );
                return attempts;
            }
            Err(error) => assert!(start.elapsed() < SOON, "{attempts} attempts: {error}"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Fails over two of three services while a lock is being kept alive. Asserts that the lock survives, that a
/// new lock takes at most two attempts, and that each affected node reconnects exactly once.
async fn assert_survives_failover(adapter: Adapter) {
    let services = services().await;
    let redlock = manager(adapter, &services);
    assert_eq!(attempts_until_granted(&redlock, "before").await, 1);
    let held = redlock.using("kept", KEEP_ALIVE_TTL, async |lease| {
        // Wait until the lock's key has been replicated, or the failover would lose it.
        let replicated = || services.iter().all(|service| service.servers[1].get("kept").is_some());
        assert!(eventually(SOON, replicated).await, "not replicated");
        // Let the reconnection backoff pass, so that the node can replace its connection immediately.
        tokio::time::sleep(RETRY_INTERVAL / 2).await;
        services[0].fail_over(false);
        services[1].fail_over(true);
        let attempts = attempts_until_granted(&redlock, "after").await;
        let (remaining, start) = (lease.remaining(), Instant::now());
        let is_extended = || start.elapsed() + lease.remaining() > remaining + RETRY_INTERVAL;
        assert!(eventually(SOON, is_extended).await && lease.is_valid(), "{adapter:?}: not extended");
        attempts
    });
    let attempts = held.await.unwrap_or_else(|error| panic!("{adapter:?}: {error}"));
    // The first attempt fails and triggers the reconnection, unless an extension has already triggered it.
    assert!((1..=2).contains(&attempts), "{adapter:?}: {attempts}");
    for (number, service) in services.iter().enumerate() {
        let expected = if number < 2 { 2 } else { 1 };
        eventually(SOON, || service.address.connections() >= expected).await;
        assert_eq!(service.address.connections(), expected, "{adapter:?}: service {number}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_rs_recovers_from_a_failover_within_two_attempts() {
    assert_survives_failover(Adapter::RedisRs).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fred_recovers_from_a_failover_within_two_attempts() {
    assert_survives_failover(Adapter::Fred).await;
}

async fn acquire(node: &dyn LockBackend, timeout: Duration) -> Result<Vote, BackendErrorKind> {
    requests::acquire(node, "a", timeout).await.map_err(|error| error.kind())
}

/// Sends requests, `period` apart, and asserts that they fail with the `expected` kind. Returns their number.
///
/// The function continues until `end` has passed, the node has reconnected twice, and several requests have
/// reused a connection. A node that closed its connection after every error would never reuse one, and each
/// request would wait for the reconnection backoff.
async fn send_failing_requests(
    node: &dyn LockBackend,
    server: &Fake,
    period: Duration,
    end: Instant,
    expected: BackendErrorKind,
) -> usize {
    let mut requests = 0;
    loop {
        assert_eq!(acquire(node, SOON).await, Err(expected));
        requests += 1;
        let connections = server.connections();
        if Instant::now() >= end && connections >= 3 && requests >= connections + 3 {
            return requests;
        }
        assert!(Instant::now() < end + 6 * SOON, "{connections} connections for {requests} requests");
        tokio::time::sleep(period).await;
    }
}

/// No request may have to wait for the reconnection backoff.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reconnects_are_rate_limited_when_the_server_keeps_replying_with_errors() {
    let start = Instant::now();
    let end = start + Duration::from_secs(3);
    let mut tasks = Vec::new();
    for adapter in [Adapter::RedisRs, Adapter::Fred] {
        for (line, kind) in [
            ("-READONLY You can't write against a read only replica.", BackendErrorKind::Transient),
            ("-upstream failure", BackendErrorKind::Indeterminate),
        ] {
            for period in [RETRY_INTERVAL / 25, RETRY_INTERVAL] {
                tasks.push(tokio::spawn(async move {
                    let server = Fake::start(move |command| match &*command.words[0] {
                        "EVAL" => Reply::say(line),
                        _ => Reply::usual(command),
                    });
                    let requests_sent =
                        send_failing_requests(&*adapter.open(&server.url()), &server, period, end, kind)
                            .await;
                    (adapter, line, requests_sent, server.connections())
                }));
            }
        }
    }
    for task in tasks {
        let (adapter, line, requests_sent, connections) = task.await.expect("the task should not panic");
        // The backoff allows a few quick reconnections at first and after a stall, and then two per second.
        let limit = 4 * start.elapsed().as_secs() as usize;
        assert!(
            connections <= limit,
            "{adapter:?}, {line}: {connections} connections for {requests_sent} requests"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_flight_requests_get_replies_after_their_connection_is_replaced() {
    for adapter in [Adapter::RedisRs, Adapter::Fred] {
        let evals = AtomicUsize::new(0);
        let server = Fake::start(move |command: &Command| {
            if !command.is_lock_request() {
                return Reply::usual(command);
            }
            match evals.fetch_add(1, Ordering::SeqCst) {
                0 => Reply::say(":1"),
                1 => Reply::say("-READONLY You can't write against a read only replica."),
                _ => {
                    thread::sleep(RETRY_INTERVAL);
                    Reply::say(":1")
                }
            }
        });
        let node = adapter.open(&server.url());
        assert_eq!(acquire(&*node, SOON).await, Ok(Vote::Granted));
        // Let the reconnection backoff pass, so that the node can replace its connection immediately.
        tokio::time::sleep(RETRY_INTERVAL / 2).await;
        let reconnect_and_retry = async {
            assert_eq!(acquire(&*node, SOON).await, Err(BackendErrorKind::Transient), "{adapter:?}");
            acquire(&*node, SOON).await
        };
        let replies = tokio::join!(reconnect_and_retry, acquire(&*node, SOON));
        assert_eq!(replies, (Ok(Vote::Granted), Ok(Vote::Granted)), "{adapter:?}");
        assert_eq!(server.connections(), 2, "{adapter:?}");
    }
}
