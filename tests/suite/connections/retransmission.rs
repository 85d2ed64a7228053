//! Tests of what happens when a reply is lost, using proxies that drop or delay replies. A node never resends
//! a command by itself. An application's own redis-rs Cluster connection may resend commands, and the tests
//! check that the duplicates do no harm.

use std::{
    assert_matches,
    future::IntoFuture,
    time::{Duration, Instant},
};

use redlock_redis_rs::{
    BackendError, BackendErrorKind, Error, LockBackend, RedisBackend, Redlock, Token, TokioRuntime,
    node::{Acquire, AcquireReply},
    redis::{
        self, Client, RedisResult,
        aio::{ConnectionManager, ConnectionManagerConfig},
        cluster::ClusterClientBuilder,
        cluster_async::ClusterConnection,
    },
};
use redlock_tests::{
    harness::cluster::Cluster,
    harness::proxy::{AfterDrop, Proxy},
    harness::server::{Server, eventually},
};
use rstest::rstest;

const TTL: Duration = Duration::from_mins(1);
const SOON: Duration = Duration::from_secs(10);
/// A node timeout that outlasts all retries of the Cluster client. That client backs off longer before each
/// retry, which can add up to more than 10 s on a slow machine.
const NODE_TIMEOUT: Duration = Duration::from_secs(40);
/// How long the cluster client waits for a reply before it sends the command again.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
const TOKEN: &str = "00112233445566778899aabbccddeeff";

fn manager_of(node: impl LockBackend) -> Redlock {
    Redlock::builder(TokioRuntime::current())
        .node(node)
        .trust_restarted_servers()
        .node_timeout(NODE_TIMEOUT)
        .build()
        .unwrap()
}

async fn acquire(node: &(impl LockBackend + ?Sized)) -> Result<AcquireReply, BackendError> {
    let token: Token = TOKEN.parse().unwrap();
    node.acquire(Acquire::new(&"a".into(), &token, TTL, SOON)).await.map(|answer| answer.reply)
}

/// Asserts that `node` does not resend a command when the connection breaks before the reply arrives. The
/// request must fail with an indeterminate error, and later requests must succeed again.
async fn assert_no_retransmission(proxies: &[Proxy], node: &(impl LockBackend + ?Sized)) {
    assert_eq!(acquire(node).await.unwrap(), AcquireReply::Granted);
    drop_next_reply(proxies, TOKEN);
    let before = (sent(proxies, TOKEN), dropped_replies(proxies));
    // Stall the proxies briefly, so that the client is already waiting for the reply when the connection
    // breaks.
    proxies.iter().for_each(Proxy::hold);
    let release = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        proxies.iter().for_each(Proxy::release);
    };
    let failed = tokio::join!(acquire(node), release).0.unwrap_err();
    assert_eq!(failed.kind(), BackendErrorKind::Indeterminate, "{failed}");
    assert_eq!((sent(proxies, TOKEN), dropped_replies(proxies)), (before.0 + 1, before.1 + 1), "{node:?}");
    let start = Instant::now();
    while let Err(error) = acquire(node).await {
        assert!(start.elapsed() < SOON, "{node:?}: {error}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Sends an unrelated `GET` on `connection` every 50 ms until the runtime shuts down.
async fn send_background_traffic(mut connection: ClusterConnection) {
    loop {
        let _: RedisResult<Option<String>> =
            redis::cmd("GET").arg("other").query_async(&mut connection).await;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Returns how often `word` occurs in the commands that passed through the proxies.
fn sent(proxies: &[Proxy], word: &str) -> usize {
    proxies.iter().map(|proxy| proxy.sent(word)).sum()
}

/// Makes each proxy drop the reply to the next command that contains `word`, and close that connection.
fn drop_next_reply(proxies: &[Proxy], word: &str) {
    proxies.iter().for_each(|proxy| proxy.drop_replies(word, 1, AfterDrop::Cut));
}

fn dropped_replies(proxies: &[Proxy]) -> usize {
    proxies.iter().map(Proxy::dropped_replies).sum()
}

/// Also checks resent extensions and releases. A release that the caller's client resends reports `Lost`,
/// because the first copy has already deleted the key, and the library cannot see the resend.
#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acquire_resent_by_a_cluster_client_succeeds_without_extending_the_ttl(
    #[values(None, Some(3))] retries: Option<u32>,
) {
    let (cluster, proxies) = Cluster::start_behind_proxies(3, &["--cluster-node-timeout", "600000"]);
    let connect = async |response_timeout| {
        let client =
            ClusterClientBuilder::new(proxies.iter().map(Proxy::url)).response_timeout(response_timeout);
        let client = client.connection_timeout(SOON).overall_response_timeout(None);
        let client = match retries {
            None => client,
            Some(retries) => client.retries(retries),
        };
        let connection = client.build().unwrap().get_async_connection().await.unwrap();
        let redlock = manager_of(RedisBackend::new(connection.clone()));
        // The Cluster client only resends a command when some other command is sent, so keep it busy.
        tokio::spawn(send_background_traffic(connection));
        redlock.lock("a", TTL).await.unwrap().unlock().await.unwrap();
        redlock
    };

    // First case: the reply arrives after the response timeout, so the Cluster client resends the
    // command.
    let redlock = connect(RESPONSE_TIMEOUT).await;
    let before = sent(&proxies, "EVAL");
    let start = Instant::now();
    proxies.iter().for_each(|proxy| proxy.delay_replies(3 * RESPONSE_TIMEOUT / 2));
    let attempt = tokio::spawn(redlock.try_lock("a", TTL).into_future());
    assert!(eventually(SOON, || cluster.get("a").is_some()).await);
    tokio::time::sleep(RESPONSE_TIMEOUT).await;
    proxies.iter().for_each(|proxy| proxy.delay_replies(Duration::ZERO));
    let lock = attempt.await.unwrap().expect("the resent acquire should recognize its own key");
    assert!(start.elapsed() >= RESPONSE_TIMEOUT, "{:?}", start.elapsed());
    assert!(sent(&proxies, "EVAL") > before + 1, "the command was not resent");
    assert_eq!(cluster.get("a").as_deref(), Some(lock.token().as_str()));
    let remaining_ttl = cluster.servers[cluster.owner("a")].ttl("a").unwrap();
    assert!(remaining_ttl <= TTL - RESPONSE_TIMEOUT / 2, "extended by the retransmission: {remaining_ttl:?}");
    lock.unlock().await.unwrap();

    // Second case: the connection breaks before the reply arrives. The server has already run the
    // command, so the resent copy sees the key as the first copy left it. A long response timeout
    // rules out further copies.
    let redlock = connect(NODE_TIMEOUT).await;
    let owner = &proxies[cluster.owner("a")..][..1];
    drop_next_reply(owner, "EVAL");
    let before = sent(owner, "EVAL");
    let mut lock = redlock.try_lock("a", TTL).await.expect("the resent acquire should recognize its own key");
    drop_next_reply(owner, "PEXPIRE");
    lock.extend(2 * TTL).await.expect("the resent extension should succeed");
    drop_next_reply(owner, "DEL");
    assert_matches!(lock.unlock().await, Err(Error::Lost(_)), "the resent release should find no key");
    assert_eq!(
        (dropped_replies(owner), sent(owner, "EVAL")),
        (3, before + 6),
        "each command should be sent twice"
    );
    assert_eq!(cluster.get("a"), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standalone_node_does_not_resend_after_a_lost_reply() {
    let server = Server::start();
    let proxy = Proxy::to(&server);
    let config = ConnectionManagerConfig::new()
        .set_number_of_retries(0)
        .set_connection_timeout(None)
        .set_response_timeout(None);
    let client = Client::open(proxy.url()).unwrap();
    let managed = ConnectionManager::new_lazy_with_config(client, config).unwrap();
    let nodes: [Box<dyn LockBackend>; 2] =
        [Box::new(RedisBackend::open(proxy.url()).unwrap()), Box::new(RedisBackend::new(managed))];
    for node in nodes {
        assert_no_retransmission(std::slice::from_ref(&proxy), &*node).await;
        server.command::<()>(&["DEL", "a"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_node_does_not_resend_after_a_lost_reply() {
    let (_cluster, proxies) = Cluster::start_behind_proxies(3, &["--cluster-node-timeout", "600000"]);
    let node = RedisBackend::open_cluster(proxies.iter().map(Proxy::url)).unwrap();
    assert_no_retransmission(&proxies, &node).await;
}
