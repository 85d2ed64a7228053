//! Tests the fred backend with a whole Redis Cluster as a single node. The tests check that requests go
//! straight to the primary that owns the key's slot, and that the node copes with a slot migration and a
//! failover. `cluster.rs` has the tests for redis-rs.

use std::{assert_matches, time::Duration};

use redlock_core::{Error, Redlock, TokioRuntime, UnlockOutcome};
use redlock_fred::{
    FredBackend,
    fred::{clients::Client, types::config::Config},
};
use redlock_tests::{harness::cluster::Cluster, harness::server::Server};

use super::cluster::recovers_from_a_hung_primary;

const TTL: Duration = Duration::from_mins(1);

/// Starts a Cluster of two primaries, each with half of the slots.
fn start() -> Cluster {
    Cluster::start_stable(2)
}

fn url(cluster: &Cluster) -> String {
    format!("redis-cluster://{}", cluster.servers[0].address())
}

/// Returns the number of keys on each server.
fn key_counts(cluster: &Cluster) -> Vec<usize> {
    cluster.servers.iter().map(|server| server.command(&["DBSIZE"])).collect()
}

/// Returns the total number of `MOVED` and `ASK` redirections that the servers have sent.
fn redirections(cluster: &Cluster) -> usize {
    let moved = |server: &Server| {
        let errors: String = server.command(&["INFO", "errorstats"]);
        let counts = errors.lines().filter(|line| line.contains("MOVED") || line.contains("ASK"));
        counts
            .map(|line| line.trim().rsplit('=').next().expect("a count").parse::<usize>().expect("a number"))
            .sum::<usize>()
    };
    cluster.servers.iter().map(moved).sum()
}

/// Creates a node for the Cluster from an existing fred client instead of from a URL.
fn node_from_client(cluster: &Cluster) -> FredBackend {
    FredBackend::from_client(&Client::new(Config::from_url(&url(cluster)).unwrap(), None, None, None))
}

/// Also checks that a lock on keys in different slots is rejected with `CROSSSLOT`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_reach_the_slot_owner_without_redirection() {
    let cluster = start();
    for node in [FredBackend::open(&url(&cluster)).unwrap(), node_from_client(&cluster)] {
        let redlock = Redlock::builder(TokioRuntime::current()).node(node).build().unwrap();
        let mut locks = Vec::new();
        for number in 0..20 {
            let names = [format!("{{{number}}}:a"), format!("{{{number}}}:b")];
            locks.push(redlock.try_lock(&names[..], TTL).await.unwrap());
        }
        let keys = key_counts(&cluster);
        assert!(keys.iter().all(|keys| *keys > 0) && keys.iter().sum::<usize>() == 40, "{keys:?}");
        for lock in &mut locks {
            lock.extend(2 * TTL).await.unwrap();
        }
        for lock in locks {
            assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
        }
        assert_eq!((key_counts(&cluster), redirections(&cluster)), (vec![0, 0], 0));

        let failed = redlock.lock(["a", "b"], TTL).await.unwrap_err();
        assert!(matches!(failed, Error::Rejected(_)) && failed.to_string().contains("CROSSSLOT"), "{failed}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locking_fails_during_a_slot_migration_and_works_afterwards() {
    let cluster = start();
    let [from, to] = &cluster.servers[..] else { panic!("two servers") };
    let ids = [from, to].map(|server| server.command::<String>(&["CLUSTER", "MYID"]));
    let nodes = [FredBackend::open(&url(&cluster)).unwrap(), node_from_client(&cluster)];
    // Pick one name for each node. Both must belong to the first server, which owns the slots below 8192.
    let names = (0..).map(|number| format!("key {number}"));
    let slot = |name: &String| from.command::<u16>(&["CLUSTER", "KEYSLOT", name]);
    let names: Vec<_> = names.filter(|name| slot(name) < 8192).take(2).collect();
    for (node, name) in nodes.into_iter().zip(&names) {
        let slot = slot(name).to_string();
        let redlock = Redlock::builder(TokioRuntime::current()).node(node).build().unwrap();
        redlock.lock(format!("{{{name}}}:warm up"), TTL).await.unwrap().unlock().await.unwrap();
        to.command::<()>(&["CLUSTER", "SETSLOT", &slot, "IMPORTING", &ids[0]]);
        from.command::<()>(&["CLUSTER", "SETSLOT", &slot, "MIGRATING", &ids[1]]);
        // While the slot migrates, the old owner replies `ASK`. fred does not follow that redirection, so the
        // call fails, but the node must remain usable.
        let failed = redlock.lock(name, TTL).retry_count(1).await.unwrap_err();
        assert_matches!(failed, Error::NoQuorum(_));
        assert!(failed.to_string().contains("being moved"), "{failed}");
        for server in [to, from] {
            server.command::<()>(&["CLUSTER", "SETSLOT", &slot, "NODE", &ids[1]]);
        }
        let mut lock = redlock.try_lock(name, TTL).await.expect("MOVED is followed");
        lock.extend(2 * TTL).await.unwrap();
        assert!(to.ttl(name) > Some(TTL));
        assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
        assert_eq!(to.get(name), None);
    }
}

/// Opens a node whose URL lists all servers of the Cluster.
fn open_all(cluster: &Cluster) -> FredBackend {
    FredBackend::open(&cluster.fred_url()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_fails_over_from_a_hung_primary_without_other_traffic() {
    recovers_from_a_hung_primary(open_all, false).await;
}
