//! Tests the limit on unanswered requests for a node that uses a caller-managed fred client. fred keeps every
//! unanswered request in memory, so the node must stop sending to an unresponsive server. The tests pause a
//! server, fill this backlog, and check which requests the node still sends.

use std::time::Duration;

use futures_util::future::join_all;
use redlock_core::{
    LockBackend as _, Redlock, Resources, TokioRuntime,
    node::{Acquire, Release},
};
use redlock_fred::{
    FredBackend,
    fred::prelude::{Builder, ClientLike as _, Config, ReconnectPolicy},
};
use redlock_tests::{
    harness::cluster::Cluster,
    harness::server::{Server, eventually},
    harness::{ms, s, unconfirmed},
};

/// A TTL that is long enough that no key expires during a test.
const TTL: Duration = Duration::from_mins(10);

async fn over_a_client(url: &str) -> FredBackend {
    let mut builder = Builder::from_config(Config::from_url(url).unwrap());
    // `over` uses a Cluster client only with this setting.
    builder.with_connection_config(|config| config.max_redirections = 0);
    let client = builder.set_policy(ReconnectPolicy::new_constant(0, 20)).build().unwrap();
    client.init().await.unwrap();
    FredBackend::over(client)
}

fn manager(node: &FredBackend) -> Redlock {
    Redlock::builder(TokioRuntime::current()).node(node.clone()).build().unwrap()
}

/// Sends requests for `key` to a paused server, and lets them time out, until the node refuses to send more.
async fn fill_backlog(node: &FredBackend, key: &str) {
    let (key, token) = (Resources::from(key), "0".repeat(40).parse().unwrap());
    for _ in 0..20 {
        let replies = join_all((0..600).map(|_| node.release(Release::new(&key, &token, ms(100))))).await;
        if replies.into_iter().any(|reply| reply.unwrap_err().message().starts_with("request not sent")) {
            return;
        }
    }
    panic!("the node has passed 12,000 requests to fred without a reply");
}

/// Acquire requests that are refused for the same reason must never be sent.
#[tokio::test]
async fn release_refused_because_of_too_many_unanswered_requests_is_retried_later() {
    let server = Server::start();
    let node = over_a_client(&server.url()).await;
    let redlock = manager(&node);
    let lock = redlock.lock("held", TTL).retry_forever().await.unwrap();
    server.pause();
    fill_backlog(&node, "other").await;

    let (key, token) = (Resources::from("refused"), "1".repeat(40).parse().unwrap());
    join_all((0..1_000).map(|_| node.acquire(Acquire::new(&key, &token, TTL, ms(100))))).await;
    unconfirmed(lock.unlock().await);
    server.resume();

    assert!(eventually(s(60), || server.get("held").is_none()).await, "the release was not retried");
    let _lock = redlock.lock("later", TTL).acquire_timeout(s(60)).await.unwrap();
    assert!(server.calls("set") < 100, "the refused requests were sent");
}

#[tokio::test]
async fn unanswered_requests_stop_counting_toward_the_limit_when_the_client_reconnects() {
    let mut server = Server::start();
    let node = over_a_client(&server.url()).await;
    server.pause();
    fill_backlog(&node, "other").await;
    server.kill();
    server.restart();

    let _lock = manager(&node).lock("later", TTL).acquire_timeout(s(60)).await.unwrap();
    assert_sends_all(&node, "other").await;
}

#[tokio::test]
async fn too_many_unanswered_requests_to_one_cluster_master_do_not_block_other_masters() {
    let cluster = Cluster::start_stable(2);
    let node = over_a_client(&format!("redis-cluster://{}", cluster.servers[0].address())).await;
    let stopped = cluster.owner("a");
    assert_ne!(cluster.owner("b"), stopped);
    cluster.servers[stopped].pause();
    fill_backlog(&node, "a").await;
    assert_sends_all(&node, "b").await;
}

/// Checks that ten consecutive requests for `key` succeed. One success would prove nothing, because a node
/// with a full backlog still lets an occasional request through as a probe.
async fn assert_sends_all(node: &FredBackend, key: &str) {
    let (key, token) = (Resources::from(key), "0".repeat(40).parse().unwrap());
    for _ in 0..10 {
        node.release(Release::new(&key, &token, s(60))).await.unwrap();
    }
}
