//! Simulates machines in several regions that start the same scheduled job at the same instant.
//!
//! Each client reaches its nearest server first, so the first attempts usually split the vote. The job must
//! still run exactly once.

use std::time::Duration;

use futures_util::future::join_all;
use rand::{RngExt as _, SeedableRng as _, rngs::ChaCha8Rng};
use redlock_core::{Error, MemoryBackend, Redlock, Runtime as _};

use super::{faults::Faults, network::Network, timeline::Timeline};
use crate::harness::sim_runtime::Sim;

/// The placement of clients and servers for one simultaneous start.
#[derive(Clone, Debug)]
pub struct Regions {
    /// For each client, the round-trip time to each server. Every message also has up to 2 ms of jitter.
    pub round_trips: Vec<Vec<Duration>>,
    /// How the last server in the list fails, or `None` if all servers work.
    pub outage: Option<Outage>,
    /// Each client starts after a random delay shorter than this duration.
    pub start_within: Duration,
}

/// How a server fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// Requests fail as soon as they arrive.
    RefusesConnections,
    /// Requests get no reply.
    Hangs,
}

impl Regions {
    /// Places two to eight clients at random distances from three or five servers.
    #[must_use]
    pub fn random(seed: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let (clients, servers) = (rng.random_range(2..=8), if rng.random() { 3 } else { 5 });
        let mut round_trip = || {
            let longest = [2, 40, 300][rng.random_range(0..3)];
            rng.random_range(Duration::ZERO..Duration::from_millis(longest))
        };
        let round_trips = (0..clients).map(|_| (0..servers).map(|_| round_trip()).collect()).collect();
        let outage = [None, Some(Outage::RefusesConnections), Some(Outage::Hangs)][rng.random_range(0..3)];
        Self { round_trips, outage, start_within: Duration::from_millis(rng.random_range(1..50)) }
    }

    /// Makes every client call `try_lock` once, at almost the same time.
    ///
    /// # Errors
    ///
    /// Returns the results of the calls unless one client acquired the lock and all others got `Contended`.
    pub fn start_together(&self, seed: u64) -> Result<(), String> {
        let sim = Sim::new(seed);
        let runtime = sim.runtime();
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let servers: Vec<_> =
            self.round_trips[0].iter().map(|_| MemoryBackend::new(runtime.clone())).collect();
        match self.outage {
            Some(Outage::RefusesConnections) => servers[servers.len() - 1].shut_down(),
            Some(Outage::Hangs) => servers[servers.len() - 1].stop(),
            None => {}
        }
        let network = Network::new(sim.process(0), seed, servers, Faults::NONE, Timeline::default());
        let calls = self.round_trips.iter().enumerate().map(|(client, round_trips)| {
            let wires = round_trips.iter().enumerate().map(|(server, round_trip)| {
                network.set_distance(client, server, *round_trip / 2);
                network.wire(runtime.clone(), client, server)
            });
            let redlock = Redlock::builder(runtime.clone()).nodes(wires).entropy(sim.entropy()).build();
            let redlock = redlock.unwrap_or_else(|error| panic!("{error}"));
            let start = runtime.sleep(rng.random_range(Duration::ZERO..self.start_within));
            async move {
                start.await;
                redlock.try_lock("job", TTL).min_hold(Duration::from_mins(10)).await
            }
        });
        let results = sim.run(join_all(calls.collect::<Vec<_>>()));
        network.close();
        let winners = results.iter().filter(|result| result.is_ok()).count();
        let losers = results.iter().filter(|result| matches!(result, Err(Error::Contended(_)))).count();
        if winners == 1 && losers == results.len() - 1 {
            return Ok(());
        }
        Err(format!("{winners} clients acquired the lock after a simultaneous start: {results:?}"))
    }
}

/// The default TTL of `redlock run`.
const TTL: Duration = Duration::from_secs(30);
