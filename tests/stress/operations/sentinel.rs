//! Operates on a primary and its replica, which three Sentinels monitor.

use std::collections::HashMap;

use rand::rngs::ChaCha8Rng;

use super::{Deployment, Operation, RESOURCES, client::Client, excuses::Failover, load::Load};
use crate::{
    harness::{
        sentinel::{MASTER, fred_url, reported_primary, start_pair},
        server::{Server, wait_until},
    },
    stress::chaos::now,
};

pub(super) struct OperatedSentinels {
    /// The current primary, followed by its replica.
    servers: [Server; 2],
    /// The Sentinels, in the order in which clients ask them.
    sentinels: [Server; 3],
}

impl OperatedSentinels {
    pub(super) fn start() -> Self {
        let servers = start_pair(&[]);
        // Three Sentinels never reach a quorum of four, so a busy machine cannot cause a failover.
        let config = format!(
            "sentinel monitor {MASTER} 127.0.0.1 {} 4\nsentinel failover-timeout {MASTER} 10000\n",
            servers[0].port()
        );
        let operated = Self { servers, sentinels: [(); 3].map(|()| Server::start_sentinel(&config)) };
        operated.wait_until_settled();
        operated
    }

    /// Makes a Sentinel promote the replica, and waits until all Sentinels report the new primary.
    fn promote(&mut self) {
        // Ask the last Sentinel, because a Sentinel that was frozen carries out no failover for 30 s.
        let (sentinel, replica) = (&self.sentinels[2], &self.servers[1]);
        // The Sentinel refuses until it has recent information about the replica.
        wait_until("the Sentinel accepts the failover", || {
            sentinel.try_command::<()>(&["SENTINEL", "FAILOVER", MASTER]).is_ok()
        });
        wait_until("the replica is promoted", || replica.is_primary());
        self.servers.swap(0, 1);
        self.wait_until_sentinels_agree();
    }

    fn wait_until_sentinels_agree(&self) {
        wait_until("all Sentinels report the primary", || {
            self.sentinels.iter().all(|sentinel| reported_primary(sentinel) == Some(self.servers[0].port()))
        });
    }

    /// Waits until no Sentinel can undo the next promotion. A Sentinel that has not seen the former primary
    /// become a replica assumes that this server was never demoted, and demotes it again.
    fn wait_until_sentinels_see_the_replica(&self) {
        wait_until("all Sentinels have seen the replica in its role", || {
            self.sentinels.iter().all(|sentinel| {
                let replicas: Vec<HashMap<String, String>> =
                    sentinel.command(&["SENTINEL", "REPLICAS", MASTER]);
                replicas.iter().any(|replica| replica["role-reported"] == "slave")
            })
        });
    }

    fn wait_until_settled(&self) {
        self.wait_until_sentinels_agree();
        self.servers[1].wait_for_replication_from(&self.servers[0]);
    }

    /// Closes the clients' connections, and checks that the clients find the primary without the first
    /// Sentinel. The application's own fred client is exempt, because the library does not reconnect it.
    fn expect_reconnection(&self, operation: Operation, load: &Load) {
        self.servers[0].command::<()>(&["CLIENT", "KILL", "TYPE", "normal"]);
        let is_expected = |client: &Client| !matches!(client, Client::FredOver { .. });
        load.expect_recovery(self, &operation.to_string(), is_expected);
    }
}

impl Deployment for OperatedSentinels {
    fn clients(&self) -> Vec<Client> {
        let url = fred_url(&self.sentinels);
        vec![
            Client::RedisRsSentinel(self.sentinels.iter().map(Server::url).collect()),
            Client::Fred(url.clone()),
            Client::FredOver { url, max_redirections: 5, is_busy: true },
        ]
    }

    fn operations(&self) -> &'static [Operation] {
        &[Operation::PlannedFailover, Operation::Crash, Operation::StopSentinel, Operation::FreezeSentinel]
    }

    fn primary_of(&self, _: usize) -> &Server {
        &self.servers[0]
    }

    fn operate(&mut self, operation: Operation, load: &Load, _: &mut ChaCha8Rng) -> Option<Failover> {
        self.wait_until_settled();
        let is_failover = matches!(operation, Operation::PlannedFailover | Operation::Crash);
        if is_failover {
            self.wait_until_sentinels_see_the_replica();
        }
        let began = now();
        match operation {
            // The former primary continues to grant locks until a Sentinel demotes it.
            Operation::PlannedFailover => self.promote(),
            Operation::Crash => {
                self.servers[0].kill();
                self.promote();
                self.servers[1].restart();
                let port = self.servers[0].port().to_string();
                self.servers[1].command::<()>(&["REPLICAOF", "127.0.0.1", &port]);
            }
            Operation::StopSentinel => {
                self.sentinels[0].kill();
                self.expect_reconnection(operation, load);
                self.sentinels[0].restart();
            }
            Operation::FreezeSentinel => {
                self.sentinels[0].pause();
                self.expect_reconnection(operation, load);
                self.sentinels[0].resume();
            }
            Operation::Reshard => unreachable!("a single primary has no slots"),
        }
        self.wait_until_settled();
        is_failover.then(|| Failover { resources: (0..RESOURCES).collect(), began, ended: now() })
    }
}
