//! Runs a real Redis Cluster on the loopback interface.
//!
//! The cluster starts with masters only, which divide the hash slots evenly. A test can then add replicas,
//! force a failover or move a slot to see how the library copes with a change of topology.
#![allow(
    clippy::missing_panics_doc,
    clippy::must_use_candidate,
    reason = "test helpers report failures by panicking"
)]

use std::{iter, sync::LazyLock};

use redis::RedisResult;

use crate::{
    harness::proxy::Proxy,
    harness::server::{ReservedPort, Server, wait_until},
};

/// A running Redis Cluster. Slots are initially assigned in order, so the first server has the lowest slots.
#[derive(Debug)]
pub struct Cluster {
    /// The masters, followed by the replicas that were added.
    pub servers: Vec<Server>,
    /// The cluster bus port of each server, in the same order as `servers`.
    bus_ports: Vec<ReservedPort>,
    /// The extra command-line options of every server, kept so that replicas added later get them too.
    options: Vec<String>,
}

impl Cluster {
    /// Starts `masters` servers with the extra command-line `options`, and waits until they form a cluster
    /// that serves all slots.
    pub fn start(masters: usize, options: &[&str]) -> Self {
        let bus_ports: Vec<_> = (0..masters).map(|_| ReservedPort::new()).collect();
        let servers: Vec<_> = bus_ports.iter().map(|port| start_server(port, options)).collect();
        for (index, server) in servers.iter().enumerate() {
            let (first, end) = (index * SLOTS / masters, (index + 1) * SLOTS / masters);
            let (first, last) = (first.to_string(), (end - 1).to_string());
            server.command::<()>(&["CLUSTER", "ADDSLOTSRANGE", &first, &last]);
            server.command::<()>(&["CLUSTER", "SET-CONFIG-EPOCH", &(index + 1).to_string()]);
        }
        // Introduce every pair of servers, because gossip is slow with a long node timeout.
        for (index, (server, port)) in servers.iter().zip(&bus_ports).enumerate() {
            let (to, bus) = (server.port().to_string(), port.number().to_string());
            // The first server meets itself, which is how a lone server learns its own address.
            for other in &servers[..index.max(1)] {
                other.command::<()>(&["CLUSTER", "MEET", "127.0.0.1", &to, &bus]);
            }
        }
        let options = options.iter().map(|option| (*option).to_owned()).collect();
        let cluster = Self { servers, bus_ports, options };
        cluster.wait_until("all masters have joined and serve all slots", |server| {
            server.try_command(&["CLUSTER", "INFO"]).is_ok_and(|info: String| {
                info.contains("cluster_state:ok")
                    && info.contains("cluster_slots_ok:16384")
                    && info.contains(&format!("cluster_known_nodes:{masters}\r\n"))
            })
        });
        cluster
    }

    /// Starts a cluster that does not detect failures during a test. With [`Cluster::start`], a server that
    /// stalls for a second makes the other servers reply `CLUSTERDOWN`.
    pub fn start_stable(masters: usize) -> Self {
        Self::start(masters, &["--cluster-node-timeout", "600000"])
    }

    /// Starts a cluster with a proxy in front of each server. Each server announces its proxy's port, so
    /// clients that discover the topology also connect through the proxies.
    pub fn start_behind_proxies(masters: usize, options: &[&str]) -> (Self, Vec<Proxy>) {
        let cluster = Self::start(masters, options);
        let proxies: Vec<_> = cluster.servers.iter().map(Proxy::to).collect();
        for (server, proxy) in cluster.servers.iter().zip(&proxies) {
            server.command::<()>(&["CONFIG", "SET", "cluster-announce-port", &proxy.port().to_string()]);
        }
        cluster.wait_until("every server knows the others' proxies", |server| {
            server.try_command(&["CLUSTER", "NODES"]).is_ok_and(|nodes: String| {
                proxies.iter().all(|proxy| nodes.contains(&format!(":{}@", proxy.port())))
            })
        });
        (cluster, proxies)
    }

    /// Adds a replica of `servers[master]`, and returns the replica's index in `servers`. Automatic failover
    /// is disabled, so the replica becomes a master only through [`Cluster::promote`].
    pub fn add_replica(&mut self, master: usize) -> usize {
        let mut options = vec!["--cluster-replica-no-failover", "yes"];
        options.extend(self.options.iter().map(String::as_str));
        let bus = ReservedPort::new();
        let replica = start_server(&bus, &options);
        for (server, bus) in self.servers.iter().zip(&self.bus_ports) {
            let (port, bus) = (server.port().to_string(), bus.number().to_string());
            replica.command::<()>(&["CLUSTER", "MEET", "127.0.0.1", &port, &bus]);
        }
        let position = self.servers.len();
        self.servers.push(replica);
        self.bus_ports.push(bus);
        self.wait_until("all servers know each other", |server| {
            let nodes: String = server.command(&["CLUSTER", "NODES"]);
            nodes.lines().filter(|node| !node.contains("handshake")).count() == position + 1
        });
        let id: String = self.servers[master].command(&["CLUSTER", "MYID"]);
        self.servers[position].command::<()>(&["CLUSTER", "REPLICATE", &id]);
        self.wait_until("all servers know the replica's role", |server| {
            server.command::<String>(&["CLUSTER", "NODES"]).contains(&format!(" {id} "))
        });
        position
    }

    /// Makes `servers[replica]` take over its master's slots. This works even if the master is unresponsive.
    pub fn promote(&self, replica: usize) {
        self.servers[replica].command::<()>(&["CLUSTER", "FAILOVER", "TAKEOVER"]);
    }

    /// Returns the URLs of all servers.
    pub fn urls(&self) -> Vec<String> {
        self.servers.iter().map(Server::url).collect()
    }

    /// Returns a URL for fred that lists all servers.
    pub fn fred_url(&self) -> String {
        let others: Vec<_> =
            self.servers[1..].iter().map(|server| format!("node={}", server.address())).collect();
        let url = format!("redis-cluster://{}?{}", self.servers[0].address(), others.join("&"));
        url.trim_end_matches('?').to_owned()
    }

    /// Returns the index of the server that owns the hash slot of `key`.
    pub fn owner(&self, key: &str) -> usize {
        self.servers
            .iter()
            .position(|server| server.try_command::<Option<String>>(&["GET", key]).is_ok())
            .expect("a server should own the key's slot")
    }

    /// Returns the value of `key` from the first server that has it. Servers that are down are skipped.
    pub fn get(&self, key: &str) -> Option<String> {
        let ask = |server: &Server| -> RedisResult<Option<String>> { server.try_command(&["GET", key]) };
        self.servers.iter().find_map(|server| ask(server).ok().flatten())
    }

    /// Reassigns the hash slot of `key` to `servers[to]`. No data is migrated, so the key must not exist.
    pub fn move_slot(&self, key: &str, to: usize) {
        let slot: u16 = self.servers[0].command(&["CLUSTER", "KEYSLOT", key]);
        let id: String = self.servers[to].command(&["CLUSTER", "MYID"]);
        // Update the new owner before the other servers, as the Cluster specification recommends.
        let others = (0..self.servers.len()).filter(|other| *other != to);
        for index in iter::once(to).chain(others) {
            let slot = slot.to_string();
            self.servers[index].command::<()>(&["CLUSTER", "SETSLOT", &slot, "NODE", &id]);
        }
    }

    fn wait_until(&self, what: &str, condition: impl Fn(&Server) -> bool) {
        wait_until(what, || self.servers.iter().all(&condition));
    }
}

fn start_server(bus: &ReservedPort, options: &[&str]) -> Server {
    let bus = bus.number().to_string();
    let mut all = vec!["--cluster-enabled", "yes", "--cluster-port", &bus, "--cluster-node-timeout", "1000"];
    if *BUS_NEEDS_TLS {
        // The bus is safe without TLS here, because the server listens only on the loopback interface.
        all.extend(["--cluster-bus-port-protected-mode", "no"]);
    }
    all.extend(options);
    Server::start_with(&all)
}

/// Whether the server program refuses to start a Cluster node whose bus lacks TLS, as Redis 8.12 does by
/// default. The setting is read from a plain server, because older versions do not start if given the option.
static BUS_NEEDS_TLS: LazyLock<bool> = LazyLock::new(|| {
    let setting: Vec<String> = Server::start().command(&["CONFIG", "GET", "cluster-bus-port-protected-mode"]);
    setting.last().is_some_and(|value| value == "yes")
});

const SLOTS: usize = 16_384;
