//! Tests the default restart guard with TTLs of several minutes, while servers keep restarting empty.
//!
//! A holder may never hear of a restart, so some clients are cut off while the servers restart, and some
//! restarted servers answer late. All clients of a run use the same TTL, as the guard's guarantee requires,
//! but each client chooses its own kind of call.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures_util::future::select;
use rand::{RngExt, SeedableRng, rngs::ChaCha8Rng};
use redlock_core::{Lease, MemoryBackend, Redlock, Runtime};

use super::{summary::Violation, timeline::Timeline};
use crate::harness::{
    s,
    sim_runtime::{Sim, SimRuntime},
};

/// Runs one deployment, and returns the number of jobs that began. `trusts_restarts` turns the guard off.
///
/// # Errors
///
/// Returns a violation if two jobs ran at once.
pub fn work_under_long_locks(
    seed: u64,
    trusts_restarts: bool,
    timeline: &Timeline,
) -> Result<usize, Violation> {
    let (sim, mut seeds) = (Sim::new(seed), ChaCha8Rng::seed_from_u64(seed));
    let runtime = sim.runtime();
    let node_count = [1, 3, 5][seeds.random_range(0..3)];
    let nodes: Vec<_> = (0..node_count).map(|_| MemoryBackend::new(runtime.clone())).collect();
    let scene = Arc::new(Scene {
        links: [(); CLIENTS].map(|()| nodes.iter().map(MemoryBackend::connect).collect()),
        nodes,
        runtime: runtime.clone(),
        timeline: timeline.clone(),
        calls: [(); CLIENTS].map(|()| CALLS[seeds.random_range(0..CALLS.len())]),
        ttl: s(seeds.random_range(61..600)),
        state: Mutex::default(),
    });
    for client in 0..CLIENTS {
        let builder =
            Redlock::builder(runtime.clone()).nodes(scene.links[client].clone()).entropy(sim.entropy());
        let builder = if trusts_restarts { builder.trust_restarted_servers() } else { builder };
        let redlock = builder.build().unwrap_or_else(|error| panic!("{error}"));
        runtime.spawn(Box::pin(scene.clone().compete(client, redlock, ChaCha8Rng::from_rng(&mut seeds))));
    }
    runtime.spawn(Box::pin(scene.clone().restart_nodes(seeds)));
    sim.run(runtime.sleep(TTLS_PER_RUN * scene.ttl));
    let State { jobs, overlap, .. } = std::mem::take(&mut *scene.state());
    overlap.map_or(Ok(jobs), |(at, what)| Err(Violation { seed, at, what }))
}

/// How the clients acquire the lock.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Call {
    Plain,
    KeepAlive,
    Using,
    /// The calls of `redlock run`.
    Command,
}

/// Everything that the tasks of one run share.
struct Scene {
    runtime: SimRuntime,
    nodes: Vec<MemoryBackend>,
    /// Each client's connections to the nodes.
    links: [Vec<MemoryBackend>; CLIENTS],
    timeline: Timeline,
    calls: [Call; CLIENTS],
    ttl: Duration,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Whether each client's job is running.
    is_working: [bool; CLIENTS],
    jobs: usize,
    /// The first time that two jobs ran at once, and a description.
    overlap: Option<(Duration, String)>,
}

impl Scene {
    /// Repeatedly tries to acquire the lock, and runs a job under it.
    async fn compete(self: Arc<Self>, client: usize, redlock: Redlock, mut rng: ChaCha8Rng) {
        loop {
            self.sleep_up_to(s(30), &mut rng).await;
            let length = rng.random_range(Duration::ZERO..2 * self.ttl);
            let (request, work) =
                (redlock.try_lock(NAME, self.ttl), |lease| self.work(client, lease, length));
            match self.calls[client] {
                Call::Using => drop(request.using(work).await),
                Call::Plain => {
                    let Ok(lock) = request.await else { continue };
                    work(lock.lease()).await;
                }
                Call::KeepAlive => {
                    let Ok(guard) = request.await.map(|lock| lock.keep_alive()) else { continue };
                    work(guard.lease()).await;
                }
                Call::Command => {
                    let Ok(guard) = request.await.map(|it| it.keep_alive_eagerly()) else {
                        continue;
                    };
                    work(guard.lease()).await;
                }
            }
        }
    }

    /// Runs a job for `length`, or until the loss of its lock stops the job.
    async fn work(&self, client: usize, lease: Lease, length: Duration) {
        self.record_start(client);
        select(Box::pin(lease.lost()), self.runtime.sleep(length)).await;
        self.timeline.client(self.runtime.elapsed(), client, || "ends its job".to_owned());
        self.state().is_working[client] = false;
    }

    fn record_start(&self, client: usize) {
        let (now, mut state) = (self.runtime.elapsed(), self.state());
        let what = format!("begins a job ({:?}, with a TTL of {:?})", self.calls[client], self.ttl);
        if let Some(other) = state.is_working.iter().position(|is_working| *is_working) {
            state.overlap.get_or_insert((now, format!("client {client} {what} beside client {other}")));
        }
        self.timeline.client(now, client, || what);
        (state.is_working[client], state.jobs) = (true, state.jobs + 1);
    }

    /// Repeatedly kills some of the nodes, and restarts them without their data.
    async fn restart_nodes(self: Arc<Self>, mut rng: ChaCha8Rng) {
        loop {
            self.sleep_up_to(2 * self.ttl, &mut rng).await;
            for client in 0..CLIENTS {
                if rng.random_bool(0.3) {
                    let length = rng.random_range(Duration::ZERO..self.ttl);
                    self.runtime.spawn(Box::pin(self.clone().cut_off(client, length)));
                }
            }
            let killed: Vec<_> = self.nodes.iter().enumerate().filter(|_| rng.random_bool(0.7)).collect();
            killed.iter().for_each(|(_, node)| node.shut_down());
            for (number, node) in killed {
                self.sleep_up_to(s(4), &mut rng).await;
                node.restart_empty();
                self.timeline.node(self.runtime.elapsed(), number, || "restarts without its data".to_owned());
                if rng.random_bool(0.3) {
                    let length = rng.random_range(Duration::ZERO..self.ttl / 2);
                    self.runtime.spawn(Box::pin(self.clone().answer_late(number, length)));
                }
            }
        }
    }

    /// Makes all servers refuse the connections of `client` for `length`.
    async fn cut_off(self: Arc<Self>, client: usize, length: Duration) {
        self.timeline.client(self.runtime.elapsed(), client, || format!("is cut off for {length:?}"));
        self.links[client].iter().for_each(MemoryBackend::shut_down);
        self.runtime.sleep(length).await;
        self.links[client].iter().for_each(MemoryBackend::start);
    }

    /// Keeps a node from answering for `length`, while its uptime grows.
    async fn answer_late(self: Arc<Self>, node: usize, length: Duration) {
        self.timeline.node(self.runtime.elapsed(), node, || format!("answers only after {length:?}"));
        self.nodes[node].stop();
        self.runtime.sleep(length).await;
        self.nodes[node].resume();
    }

    async fn sleep_up_to(&self, longest: Duration, rng: &mut ChaCha8Rng) {
        self.runtime.sleep(rng.random_range(Duration::ZERO..longest)).await;
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

const NAME: &str = "a";
const CLIENTS: usize = 3;
const TTLS_PER_RUN: u32 = 6;
const CALLS: [Call; 4] = [Call::Plain, Call::KeepAlive, Call::Using, Call::Command];
