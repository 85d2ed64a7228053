//! Tests the default restart guard with TTLs of several minutes, while servers keep restarting empty.
//!
//! The main simulation requires that two locks are never valid at once. A long lock that is kept alive stays
//! valid until an extension finds its keys gone, so this simulation checks the holders' work instead. All
//! clients of a run make the same call, as the guard's guarantee requires.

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
    let scene = Arc::new(Scene {
        nodes: (0..node_count).map(|_| MemoryBackend::new(runtime.clone())).collect(),
        runtime: runtime.clone(),
        timeline: timeline.clone(),
        call: [Call::Plain, Call::KeepAlive, Call::Using, Call::Command][seeds.random_range(0..4)],
        ttl: s(seeds.random_range(61..600)),
        state: Mutex::default(),
    });
    for client in 0..CLIENTS {
        let builder = Redlock::builder(runtime.clone()).nodes(scene.nodes.clone()).entropy(sim.entropy());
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
    /// The calls of `redlock run`, for a job that ignores SIGTERM.
    Command,
}

/// Everything that the tasks of one run share.
struct Scene {
    runtime: SimRuntime,
    nodes: Vec<MemoryBackend>,
    timeline: Timeline,
    call: Call,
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
            match self.call {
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
                    let Ok(guard) = request.kept_alive().await.map(|it| it.keep_alive_eagerly()) else {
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
        let stopped = async {
            lease.lost().await;
            if self.call == Call::Command {
                self.runtime.sleep(COMMAND_GRACE).await;
            }
        };
        select(Box::pin(stopped), self.runtime.sleep(length)).await;
        self.timeline.client(self.runtime.elapsed(), client, || "ends its job".to_owned());
        self.state().is_working[client] = false;
    }

    fn record_start(&self, client: usize) {
        let (now, mut state) = (self.runtime.elapsed(), self.state());
        let what = format!("begins a job ({:?}, with a TTL of {:?})", self.call, self.ttl);
        if let Some(other) = state.is_working.iter().position(|is_working| *is_working) {
            state.overlap.get_or_insert((now, format!("client {client} {what} beside client {other}")));
        }
        self.timeline.client(now, client, || what);
        (state.is_working[client], state.jobs) = (true, state.jobs + 1);
    }

    /// Repeatedly kills some of the nodes, and restarts them without their data. The nodes stay down too
    /// briefly for a lock to expire, which would make the command stop its job earlier than `work` does.
    async fn restart_nodes(self: Arc<Self>, mut rng: ChaCha8Rng) {
        loop {
            self.sleep_up_to(2 * self.ttl, &mut rng).await;
            let killed: Vec<_> = self.nodes.iter().enumerate().filter(|_| rng.random_bool(0.7)).collect();
            killed.iter().for_each(|(_, node)| node.shut_down());
            for (number, node) in killed {
                self.sleep_up_to(s(4), &mut rng).await;
                node.restart_empty();
                self.timeline.node(self.runtime.elapsed(), number, || "restarts without its data".to_owned());
            }
        }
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
/// The longest time between a proven loss and the SIGKILL of `redlock run`.
const COMMAND_GRACE: Duration = Duration::from_secs(20);
