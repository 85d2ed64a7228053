//! Runs a real Redis Sentinel deployment on the loopback interface, for tests of failover.
//!
//! The deployment has one master, one replica and one Sentinel. The Sentinel's timeouts are short, so that it
//! promotes the replica soon after a test kills the master. A test can also request a failover directly.
#![allow(
    clippy::missing_panics_doc,
    clippy::must_use_candidate,
    reason = "test helpers report failures by panicking"
)]

use std::collections::HashMap;

use crate::harness::server::{Server, wait_until};

/// The name under which the Sentinel monitors the master.
pub const MASTER: &str = "mymaster";

/// A master, its replica, and a Sentinel that can swap their roles.
#[derive(Debug)]
pub struct SentinelGroup {
    /// The two data servers. Until a failover, the first is the master and the second is its replica.
    pub servers: [Server; 2],
    /// The Sentinel that monitors both servers.
    pub sentinel: Server,
}

impl SentinelGroup {
    /// Starts the master, the replica and the Sentinel, and waits until the Sentinel knows both servers. The
    /// extra command-line `options` apply to the master and the replica.
    pub fn start(options: &[&str]) -> Self {
        let servers = start_pair(options);
        let port = servers[0].port();
        // Start the Sentinel only after the replica has connected. The Sentinel looks for replicas at startup
        // and then only every ten seconds, so missing the replica would slow down the test.
        let sentinel = Server::start_sentinel(&format!(
            "sentinel monitor {MASTER} 127.0.0.1 {port} 1\n\
             sentinel down-after-milliseconds {MASTER} 500\n\
             sentinel failover-timeout {MASTER} 3000\n"
        ));
        let group = Self { servers, sentinel };
        wait_until("the Sentinel knows both servers", || {
            let info: String = group.sentinel.command(&["INFO", "sentinel"]);
            info.contains("status=ok") && info.contains("slaves=1")
        });
        group
    }

    /// Starts a group whose Sentinel ignores an unresponsive master until [`SentinelGroup::detect_failure`]
    /// is called. With [`SentinelGroup::start`], a stall of half a second causes a failover.
    pub fn start_stable() -> Self {
        let group = Self::start(&[]);
        group.set_down_after("600000");
        group
    }

    /// Lets the Sentinel notice that the master is dead or paused, and waits for the failover.
    pub fn detect_failure(&self) {
        self.set_down_after("500");
        self.wait_for_failover();
        self.set_down_after("600000");
    }

    fn set_down_after(&self, millis: &str) {
        self.sentinel.command::<()>(&["SENTINEL", "SET", MASTER, "down-after-milliseconds", millis]);
    }

    /// Returns the port of the server that the Sentinel currently reports as the master.
    pub fn master_port(&self) -> u16 {
        reported_primary(&self.sentinel).expect("the Sentinel should know the master")
    }

    /// Makes the Sentinel promote the replica although the master is still running, and waits for the result.
    pub fn fail_over(&self) {
        // Retry, because a Sentinel that has just started rejects the failover until it knows enough about
        // the replica.
        wait_until("the Sentinel accepts the failover", || {
            self.sentinel.try_command::<()>(&["SENTINEL", "FAILOVER", MASTER]).is_ok()
        });
        self.wait_for_failover();
    }

    /// Waits until the former replica has become the master, according to both itself and the Sentinel.
    pub fn wait_for_failover(&self) {
        wait_until("the replica is promoted", || {
            self.servers[1].is_primary() && self.master_port() == self.servers[1].port()
        });
    }
}

/// Starts a master and its replica with the extra command-line `options`, and waits until they are connected.
pub fn start_pair(options: &[&str]) -> [Server; 2] {
    let fast_replication = ["--repl-diskless-sync-delay", "0", "--repl-ping-replica-period", "1"];
    let master = Server::start_with(&[&fast_replication[..], options].concat());
    let port = master.port().to_string();
    let replica_of = ["--replicaof", "127.0.0.1", &port];
    let replica = Server::start_with(&[&fast_replication[..], options, &replica_of].concat());
    wait_until("the replica is connected to the master", || {
        let info: String = replica.command(&["INFO", "replication"]);
        info.contains("master_link_status:up")
    });
    [master, replica]
}

/// Returns the port of the server that `sentinel` reports as the master, or `None` if it reports none.
pub fn reported_primary(sentinel: &Server) -> Option<u16> {
    // Unlike `GET-MASTER-ADDR-BY-NAME`, this command reports the new master only once the failover has ended.
    let fields: HashMap<String, String> = sentinel.try_command(&["SENTINEL", "MASTER", MASTER]).ok()?;
    fields.get("port")?.parse().ok()
}

/// Returns a URL with which fred asks the `sentinels` for the master, in the given order.
pub fn fred_url<'a>(sentinels: impl IntoIterator<Item = &'a Server>) -> String {
    let mut addresses: Vec<_> = sentinels.into_iter().map(Server::address).collect();
    // fred asks the URL's own host last.
    let last = addresses.pop().expect("at least one Sentinel");
    let others: String = addresses.iter().map(|address| format!("&node={address}")).collect();
    format!("redis-sentinel://{last}?sentinelServiceName={MASTER}{others}")
}
