//! Measures how many round trips it takes to acquire a fenced lock under contention. Several clients
//! repeatedly lock the same resource over a network without faults. An attempt needs an extra round trip
//! whenever the nodes' fencing counters disagree.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use rand::{RngExt, SeedableRng, rngs::ChaCha8Rng};
use redlock_core::{MemoryBackend, Redlock, Runtime};

use super::{faults::Faults, network::Network, timeline::Timeline};
use crate::harness::{
    confirmed,
    sim_runtime::{Sim, SimRuntime},
};

/// The settings for one measurement with [`contend`].
#[derive(Clone, Copy, Debug)]
pub struct Contention {
    /// The number of nodes.
    pub nodes: usize,
    /// The number of clients that compete for the lock.
    pub clients: usize,
    /// The largest error of any wall clock, in milliseconds. With `None`, the clients have no wall clock, so
    /// they always propose 0 as the next fencing token.
    pub max_skew_millis: Option<u32>,
    /// The simulated duration of the measurement.
    pub duration: Duration,
}

/// Makes each client repeatedly acquire the same lock, hold it for a millisecond and release it. Returns the
/// number of locks that took one, two, and more than two round trips to acquire.
///
/// # Panics
///
/// Panics if a client fails to acquire or release the lock.
#[must_use]
pub fn contend(seed: u64, setup: Contention) -> [u64; 3] {
    let sim = Sim::new(seed);
    let runtime = sim.runtime();
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut process = |is_client| {
        let process = sim.process(0);
        let max_skew = setup.max_skew_millis.map(i64::from);
        match max_skew {
            Some(max_skew) => process.skew_wall_clock(rng.random_range(-max_skew..=max_skew)),
            None if is_client => process.skew_wall_clock(NO_CLOCK),
            None => {}
        }
        process
    };
    let nodes = (0..setup.nodes).map(|_| MemoryBackend::new(process(false))).collect();
    let network = Network::new(sim.process(0), seed, nodes, Faults::NONE, Timeline::default());
    let round_trips = Arc::new(Mutex::new([0; 3]));
    for client in 0..setup.clients {
        let process = process(true);
        let wires = (0..setup.nodes).map(|node| network.wire(process.clone(), client, node));
        let redlock = Redlock::builder(process.clone()).nodes(wires).entropy(sim.entropy()).fenced();
        let redlock = redlock.build().unwrap_or_else(|error| panic!("{error}"));
        let client = take_turns(process.clone(), redlock, network.clone(), round_trips.clone());
        process.spawn(Box::pin(client));
    }
    sim.run(runtime.sleep(setup.duration));
    network.close();
    *round_trips.lock().unwrap_or_else(PoisonError::into_inner)
}

async fn take_turns(
    process: SimRuntime,
    redlock: Redlock,
    network: Network,
    round_trips: Arc<Mutex<[u64; 3]>>,
) {
    loop {
        let request = redlock.lock("a", Duration::from_secs(1)).retry_forever();
        let request = request.retry_delay(Duration::from_millis(5)).retry_jitter(Duration::from_millis(10));
        let lock = request.await.unwrap_or_else(|error| panic!("{error}"));
        let round = network.ledger(|ledger| ledger.round(lock.token().as_str()));
        if let Some((_, took)) = round {
            round_trips.lock().unwrap_or_else(PoisonError::into_inner)[took.min(3) - 1] += 1;
        }
        process.sleep(Duration::from_millis(1)).await;
        confirmed(lock.unlock().await).unwrap_or_else(|error| panic!("{error}"));
        process.sleep(Duration::from_millis(1)).await;
    }
}

/// A skew in milliseconds that sets a wall clock back to 1970, which simulates a machine without a clock.
const NO_CLOCK: i64 = -4_000_000_000_000;
