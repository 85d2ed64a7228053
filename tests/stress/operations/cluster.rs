//! Operates on a Cluster of three shards, each of which has a primary and a replica.

use std::{
    collections::HashMap,
    thread,
    time::{Duration, Instant},
};

use rand::{RngExt, rngs::ChaCha8Rng};

use super::{Deployment, Operation, RESOURCES, client::Client, excuses::Failover, load::Load, name_of};
use crate::{
    harness::{
        cluster::Cluster,
        ms, s,
        server::{Server, wait_until},
    },
    stress::chaos::now,
};

pub(super) struct OperatedCluster {
    cluster: Cluster,
    /// For each shard, the positions of its primary and its replica in `cluster.servers`.
    shards: Vec<(usize, usize)>,
    /// For each resource, the shard that owns its slot.
    owners: Vec<usize>,
    /// When each server last won an election, by its position in `cluster.servers`.
    elected_at: HashMap<usize, Instant>,
}

impl OperatedCluster {
    /// Starts the Cluster, and stores some other keys in the slot of each resource.
    pub(super) fn start() -> Self {
        let options = ["--repl-diskless-sync-delay", "0", "--cluster-allow-replica-migration", "no"];
        // A replica is promoted only on request, so that a busy machine cannot cause a failover.
        let manual = ["--cluster-replica-no-failover", "yes", "--cluster-node-timeout", "3000"];
        let mut cluster = Cluster::start(SHARDS, &[options, manual].concat());
        let owners: Vec<_> = (0..RESOURCES).map(|resource| cluster.owner(&name_of(resource))).collect();
        for (resource, owner) in owners.iter().enumerate() {
            let mut fill = redis::cmd("MSET");
            for number in 0..KEYS_PER_SLOT {
                fill.arg(format!("{{{}}}:data:{number}", name_of(resource))).arg(number);
            }
            let mut connection = cluster.servers[*owner].connection().expect("the primary should be running");
            fill.exec(&mut connection).expect("the primary should store the keys");
        }
        let shards = (0..SHARDS).map(|primary| (primary, cluster.add_replica(primary))).collect();
        let operated = Self { cluster, shards, owners, elected_at: HashMap::new() };
        operated.wait_until_settled();
        operated
    }

    /// Moves the slot of `resource` to the shard `to`, with the commands that `redis-cli --cluster reshard`
    /// sends.
    fn migrate(&mut self, resource: usize, to: usize) {
        let (source, target) = (self.primary(self.owners[resource]), self.primary(to));
        let slot = source.command::<u16>(&["CLUSTER", "KEYSLOT", &name_of(resource)]).to_string();
        let [source_id, target_id] =
            [source, target].map(|server| server.command::<String>(&["CLUSTER", "MYID"]));
        target.command::<()>(&["CLUSTER", "SETSLOT", &slot, "IMPORTING", &source_id]);
        source.command::<()>(&["CLUSTER", "SETSLOT", &slot, "MIGRATING", &target_id]);
        let port = target.port().to_string();
        loop {
            let keys: Vec<String> = source.command(&["CLUSTER", "GETKEYSINSLOT", &slot, "10"]);
            if keys.is_empty() {
                break;
            }
            let mut migrate = vec!["MIGRATE", "127.0.0.1", &port, "", "0", "60000", "KEYS"];
            migrate.extend(keys.iter().map(String::as_str));
            source.command::<()>(&migrate);
            // The pause stands for the network between the operator and the servers.
            thread::sleep(ms(20));
        }
        for server in [target, source].into_iter().chain((0..SHARDS).map(|shard| self.primary(shard))) {
            server.command::<()>(&["CLUSTER", "SETSLOT", &slot, "NODE", &target_id]);
        }
        self.owners[resource] = to;
        self.wait_until_settled();
    }

    /// Sends the replica of `shard` the `failover` command, and repeats it until the replica has been
    /// promoted.
    fn promote(&mut self, shard: usize, failover: &[&str]) {
        let (primary, replica) = self.shards[shard];
        let (server, mut sent) = (&self.cluster.servers[replica], None);
        wait_until("the replica is promoted", || {
            // A replica gives up on a failover after 5 s, for example if it has lost the election.
            if sent.is_none_or(|sent: Instant| sent.elapsed() > s(6)) {
                sent = server.try_command::<()>(failover).ok().map(|()| Instant::now());
            }
            server.is_primary()
        });
        self.shards[shard] = (replica, primary);
        self.elected_at.insert(replica, Instant::now());
    }

    /// Waits until the replica of `shard` can hold a new election. Until then, Redis reuses the votes of the
    /// replica's previous election, so the replica promotes itself with an outdated epoch and is soon
    /// demoted again. No command reports this state.
    fn wait_until_electable(&self, shard: usize) {
        if let Some(elected_at) = self.elected_at.get(&self.shards[shard].1) {
            thread::sleep(ELECTION_INTERVAL.saturating_sub(elected_at.elapsed()));
        }
    }

    /// Waits until all servers agree on the slots' owners, and each replica has caught up with its primary.
    fn wait_until_settled(&self) {
        wait_until("all servers agree on the slots", || {
            let expected = topology(self.primary(0));
            expected.is_some() && self.cluster.servers.iter().all(|server| topology(server) == expected)
        });
        for (primary, replica) in &self.shards {
            self.cluster.servers[*replica].wait_for_replication_from(&self.cluster.servers[*primary]);
        }
    }

    fn primary(&self, shard: usize) -> &Server {
        &self.cluster.servers[self.shards[shard].0]
    }
}

impl Deployment for OperatedCluster {
    fn clients(&self) -> Vec<Client> {
        let (urls, url) = (self.cluster.urls(), self.cluster.fred_url());
        vec![
            Client::RedisRsCluster(urls.clone()),
            Client::RedisRsClusterConnection(urls),
            Client::Fred(url.clone()),
            // fred's default is 5.
            Client::FredOver { url: url.clone(), max_redirections: 5, is_busy: true },
            Client::FredOver { url, max_redirections: 0, is_busy: true },
        ]
    }

    fn operations(&self) -> &'static [Operation] {
        &[Operation::Reshard, Operation::PlannedFailover, Operation::Crash]
    }

    fn primary_of(&self, resource: usize) -> &Server {
        self.primary(self.owners[resource])
    }

    fn operate(&mut self, operation: Operation, _: &Load, rng: &mut ChaCha8Rng) -> Option<Failover> {
        self.wait_until_settled();
        let shard = self.owners[rng.random_range(0..RESOURCES)];
        match operation {
            Operation::Reshard => {
                for resource in 0..RESOURCES {
                    self.migrate(resource, (self.owners[resource] + rng.random_range(1..SHARDS)) % SHARDS);
                }
                None
            }
            // The primary stops accepting writes until its replica has caught up, so no lock may be lost.
            Operation::PlannedFailover => {
                self.wait_until_electable(shard);
                self.promote(shard, &["CLUSTER", "FAILOVER"]);
                self.wait_until_settled();
                None
            }
            Operation::Crash => {
                self.wait_until_electable(shard);
                let (began, primary) = (now(), self.shards[shard].0);
                self.cluster.servers[primary].kill();
                self.promote(shard, &["CLUSTER", "FAILOVER", "FORCE"]);
                self.cluster.servers[primary].restart();
                self.wait_until_settled();
                let resources = (0..RESOURCES).filter(|resource| self.owners[*resource] == shard).collect();
                Some(Failover { resources, began, ended: now() })
            }
            Operation::StopSentinel | Operation::FreezeSentinel => unreachable!("a Cluster has no Sentinels"),
        }
    }
}

/// Returns the ID, the primary and the slots of each server that `server` knows, or `None` if `server` does
/// not consider the Cluster healthy.
fn topology(server: &Server) -> Option<Vec<String>> {
    let info: String = server.try_command(&["CLUSTER", "INFO"]).ok()?;
    let nodes: String = server.try_command(&["CLUSTER", "NODES"]).ok()?;
    let describe = |line: &str| {
        let fields: Vec<_> = line.split(' ').collect();
        format!("{} {} {}", fields[0], fields[3], fields[8..].join(" "))
    };
    let mut servers: Vec<_> = nodes.lines().map(describe).collect();
    servers.sort();
    (info.contains("cluster_state:ok") && !nodes.contains(",fail")).then_some(servers)
}

const SHARDS: usize = 3;
/// The time between two elections of one replica, which is four times `cluster-node-timeout`.
const ELECTION_INTERVAL: Duration = Duration::from_secs(12);
/// The number of other keys in each resource's slot, which determines how long a migration takes.
const KEYS_PER_SLOT: usize = 200;
