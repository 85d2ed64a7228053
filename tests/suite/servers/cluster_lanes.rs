//! Tests which requests the redis-rs backend has in flight together on a real Cluster, when all names share a
//! hash tag.

use std::time::Duration;

use futures_util::future::join_all;
use redlock_redis_rs::{
    LockBackend as _, RedisBackend, Resources, Token,
    node::{Acquire, AcquireReply, Release, ReleaseReply},
    redis::cluster::ClusterClientBuilder,
};
use redlock_tests::harness::{cluster::Cluster, server::eventually, sim_runtime::poll_once};

const LONG: Duration = Duration::from_mins(10);
const SOON: Duration = Duration::from_secs(20);

fn token() -> Token {
    "0".repeat(40).parse().unwrap()
}

/// Returns a node that has connected. Its requests do not time out, because a timeout would free their lanes.
async fn connect(cluster: &Cluster) -> RedisBackend {
    let client = ClusterClientBuilder::new(cluster.urls()).retries(0).connection_timeout(SOON);
    let node = RedisBackend::from_cluster_client(client.response_timeout(LONG).build().unwrap());
    node.release(Release::new(&"warm".into(), &token(), SOON)).await.unwrap();
    node
}

/// The proxy holds back every reply, so each key on the server belongs to a request that is still in flight.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn names_with_one_hash_tag_are_in_flight_together() {
    let (cluster, proxies) = Cluster::start_behind_proxies(1, &[]);
    let node = connect(&cluster).await;
    proxies[0].delay_replies(LONG);
    for number in 0..1_000 {
        let (node, name) = (node.clone(), Resources::from(format!("{{locks}}:{number}")));
        tokio::spawn(async move { node.acquire(Acquire::new(&name, &token(), LONG, LONG)).await });
    }
    let in_flight = || cluster.servers[0].command::<usize>(&["DBSIZE"]);
    assert!(eventually(SOON, || in_flight() == 64).await, "{} requests are in flight", in_flight());
}

/// Each acquire covers two names. Its release covers only the second, and waits behind a cancelled request.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_that_share_a_name_stay_in_order() {
    let cluster = Cluster::start_stable(1);
    let (node, token) = (connect(&cluster).await, token());
    let replies = join_all((0..200).map(async |number| {
        let names = [format!("{{locks}}:first:{number}"), format!("{{locks}}:second:{number}")];
        let (both, second) = (Resources::from(&names[..]), Resources::from(&names[1]));
        let acquire = || node.acquire(Acquire::new(&both, &token, LONG, SOON));
        let cancelled = async { drop(poll_once(&mut acquire()).await) };
        tokio::join!(biased; acquire(), cancelled, node.release(Release::new(&second, &token, SOON)))
    }));
    for (acquired, (), released) in replies.await {
        assert_eq!(
            (acquired.unwrap().reply, released.unwrap().reply),
            (AcquireReply::Granted, ReleaseReply::Removed)
        );
    }
    assert_eq!(cluster.servers[0].command::<Vec<String>>(&["KEYS", "*second*"]), [""; 0]);
}
