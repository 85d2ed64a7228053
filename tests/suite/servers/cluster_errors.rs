//! Tests how both adapters fail on a Cluster that cannot serve a request: the error names the likely cause,
//! and a migrating slot causes no storm of requests.

use std::{assert_matches, time::Duration};

use redlock_core::{Error, Redlock, TokioRuntime};
use redlock_tests::{
    harness::{adapter::Adapter, cluster::Cluster, s, server::ReservedPort},
    stress::operations::Client,
};
use rstest::rstest;

const TTL: Duration = Duration::from_mins(10);

async fn manager(adapter: Adapter, cluster: &Cluster) -> Redlock {
    let client = match adapter {
        Adapter::RedisRs => Client::RedisRsCluster(cluster.urls()),
        Adapter::Fred => Client::Fred(cluster.fred_url()),
    };
    let builder = Redlock::builder(TokioRuntime::current()).node(client.connect().await.unwrap());
    builder.node_timeout(s(10)).build().unwrap()
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crossslot_error_suggests_a_hash_tag(#[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter) {
    let cluster = Cluster::start_stable(2);
    let error = manager(adapter, &cluster).await.lock(["a", "b"], TTL).await.unwrap_err();
    assert!(matches!(error, Error::Rejected(_)) && error.to_string().contains("same hash tag"), "{error}");
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_announced_addresses_are_named_as_a_likely_cause(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
) {
    let (cluster, closed) = (Cluster::start(1, &["--cluster-announce-ip", "127.0.0.1"]), ReservedPort::new());
    cluster.servers[0].command::<()>(&[
        "CONFIG",
        "SET",
        "cluster-announce-port",
        &closed.number().to_string(),
    ]);
    let error = manager(adapter, &cluster).await.try_lock("a", TTL).await.unwrap_err();
    assert!(matches!(error, Error::NoQuorum(_)) && error.to_string().contains("CLUSTER SLOTS"), "{error}");
}

/// redis-rs sends an acquire request and its release. fred does not reveal whether a redirection was `ASK` or
/// `MOVED`, so the acquire request is resent, and needs no release.
#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn attempt_in_a_migrating_slot_costs_two_requests(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
) {
    let cluster = Cluster::start_stable(2);
    let [from, to] = &cluster.servers[..] else { panic!("two servers") };
    let slot = from.command::<u16>(&["CLUSTER", "KEYSLOT", "b"]).to_string();
    let [from_id, to_id] = [from, to].map(|server| server.command::<String>(&["CLUSTER", "MYID"]));
    to.command::<()>(&["CLUSTER", "SETSLOT", &slot, "IMPORTING", &from_id]);
    from.command::<()>(&["CLUSTER", "SETSLOT", &slot, "MIGRATING", &to_id]);

    let redlock = manager(adapter, &cluster).await;
    let error = redlock.try_lock("b", TTL).await.unwrap_err();
    assert_matches!(error, Error::NoQuorum(_));
    tokio::time::timeout(s(30), redlock.idle()).await.expect("no release is retried");
    let errors: String = from.command(&["INFO", "errorstats"]);
    assert!(errors.contains("errorstat_ASK:count=2\r"), "{errors}");
    assert_eq!(to.calls("asking"), 0);
}

/// In a migrating slot, a script fails if it uses a key that it has just removed, such as an emptied set.
#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_reader_can_leave_a_migrating_slot(#[values(false, true)] is_transferred: bool) {
    let cluster = Cluster::start_stable(2);
    let redlock = manager(Adapter::RedisRs, &cluster).await;
    let first = redlock.lock("x", TTL).shared().await.unwrap();
    let mut last = redlock.lock("x", TTL).shared().await.unwrap();
    let owner = cluster.owner("x");
    let (source, target) = (&cluster.servers[owner], &cluster.servers[1 - owner]);
    let slot = source.command::<u16>(&["CLUSTER", "KEYSLOT", "x"]).to_string();
    let target_id: String = target.command(&["CLUSTER", "MYID"]);
    source.command::<()>(&["CLUSTER", "SETSLOT", &slot, "MIGRATING", &target_id]);
    first.unlock().await.unwrap();
    if is_transferred {
        last = redlock.from_parts(&last.into_parts()).await.unwrap();
    }
    last.unlock().await.unwrap();
    assert_eq!(source.command::<u64>(&["DBSIZE"]), 0);
}
