//! Runs a real Redis Sentinel deployment on the loopback interface, for tests of failover.
//!
//! The deployment has one master, one replica and one Sentinel. The Sentinel's timeouts are short, so that it
//! promotes the replica soon after a test kills the master. A test can also request a failover directly.
#![allow(
    clippy::missing_panics_doc,
    clippy::must_use_candidate,
    reason = "test helpers report failures by panicking"
)]

use std::{
    thread,
    time::{Duration, Instant},
};

use crate::harness::server::Server;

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
        let fast_replication = ["--repl-diskless-sync-delay", "0", "--repl-ping-replica-period", "1"];
        let master = Server::start_with(&[&fast_replication[..], options].concat());
        let port = master.port().to_string();
        let replica_of = ["--replicaof", "127.0.0.1", &port];
        let replica = Server::start_with(&[&fast_replication[..], options, &replica_of].concat());
        wait_until("the replica is connected to the master", || {
            let info: String = replica.command(&["INFO", "replication"]);
            info.contains("master_link_status:up")
        });
        // Start the Sentinel only after the replica has connected. The Sentinel looks for replicas at startup
        // and then only every ten seconds, so missing the replica would slow down the test.
        let sentinel = Server::start_sentinel(&format!(
            "sentinel monitor {MASTER} 127.0.0.1 {port} 1\n\
             sentinel down-after-milliseconds {MASTER} 500\n\
             sentinel failover-timeout {MASTER} 3000\n"
        ));
        let group = Self { servers: [master, replica], sentinel };
        wait_until("the Sentinel knows both servers", || {
            let info: String = group.sentinel.command(&["INFO", "sentinel"]);
            info.contains("status=ok") && info.contains("slaves=1")
        });
        group
    }

    /// Returns the port of the server that the Sentinel currently reports as the master.
    pub fn master_port(&self) -> u16 {
        let (_, port): (String, u16) =
            self.sentinel.command(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", MASTER]);
        port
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
        // The Sentinel disconnects all clients of the server that it promotes. `INFO` can therefore fail
        // here, which only means that we have to try again.
        let promoted = |info: String| info.contains("role:master");
        wait_until("the replica is promoted", || {
            self.servers[1].try_command(&["INFO", "replication"]).is_ok_and(promoted)
                && self.master_port() == self.servers[1].port()
        });
    }
}

fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < WAIT_TIMEOUT, "timed out after {WAIT_TIMEOUT:?} waiting until {what}");
        thread::sleep(Duration::from_millis(20));
    }
}

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
