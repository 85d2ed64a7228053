//! Checks the guarantee of the default restart guard: one client holds a lock, servers restart without their
//! data, and two competitors keep trying to acquire that lock.

use std::{cell::RefCell, time::Duration};

use futures_util::future::{join, join_all};
use rand::{
    RngExt as _, SeedableRng as _,
    rngs::ChaCha8Rng,
    seq::{IndexedRandom as _, SliceRandom as _},
};
use redlock_core::{Lease, LockRequest, MemoryBackend, Redlock, Runtime as _};

use self::competitor::Competitor;
pub use self::competitor::GuardCounts;
use super::{
    faults::Faults,
    network::{Direction, Network},
    summary::Violation,
    timeline::Timeline,
};
use crate::harness::{
    ms, s,
    sim_runtime::{Sim, SimRuntime},
};

mod competitor;

/// The settings of one scenario. All clients use the default options, unless `trusts_restarts` is set.
#[derive(Clone, Copy, Debug)]
pub struct EmptyRestarts {
    /// The seed for all random choices.
    pub seed: u64,
    /// The number of servers.
    pub servers: usize,
    /// The kind of the held lock.
    pub held: LockKind,
    /// The holder's longest TTL.
    pub ttl: Duration,
    /// Whether the clients turn the guard off, to show that the check can fail.
    pub trusts_restarts: bool,
}

/// A way to request a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum LockKind {
    Exclusive,
    Shared,
    Fenced,
    AnyOfTwo,
    BothOfTwo,
}

impl LockKind {
    /// All kinds.
    pub const ALL: [Self; 5] = [Self::Exclusive, Self::Shared, Self::Fenced, Self::AnyOfTwo, Self::BothOfTwo];

    fn request(self, redlock: &Redlock, ttl: Duration) -> LockRequest {
        match self {
            Self::Exclusive => redlock.lock("a", ttl),
            Self::Shared => redlock.lock("a", ttl).shared(),
            Self::Fenced => redlock.lock("a", ttl).fenced(),
            Self::AnyOfTwo => redlock.lock_any(["a", "b"], ttl),
            Self::BothOfTwo => redlock.lock(["a", "b"], ttl),
        }
    }
}

impl EmptyRestarts {
    /// Chooses the settings for `seed`.
    #[must_use]
    pub fn random(seed: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(!seed);
        let (servers, held) = (pick(&[1, 3, 5], &mut rng), pick(&LockKind::ALL, &mut rng));
        // The guard protects no TTL above a minute.
        Self { seed, servers, held, ttl: s(pick(&[2, 10, 60], &mut rng)), trusts_restarts: false }
    }

    /// Runs the scenario, and returns what the competitors' calls met.
    ///
    /// # Errors
    ///
    /// Returns a violation if a competitor acquired the held lock, or if the holder could not acquire it.
    pub fn run(self, timeline: &Timeline) -> Result<GuardCounts, Violation> {
        let sim = Sim::new(self.seed);
        let servers: Vec<_> = (0..self.servers).map(|_| MemoryBackend::new(sim.process(0))).collect();
        let network =
            Network::new(sim.process(0), self.seed, servers.clone(), Faults::NONE, timeline.clone());
        let rng = RefCell::new(ChaCha8Rng::seed_from_u64(self.seed));
        let scene = Scene { plan: self, sim: &sim, runtime: sim.runtime(), servers, network, timeline, rng };
        let result = sim.run(scene.play());
        scene.network.close();
        result
    }
}

/// Everything that the clients of one run share.
struct Scene<'a> {
    plan: EmptyRestarts,
    sim: &'a Sim,
    runtime: SimRuntime,
    servers: Vec<MemoryBackend>,
    network: Network,
    timeline: &'a Timeline,
    rng: RefCell<ChaCha8Rng>,
}

#[allow(clippy::future_not_send, reason = "the simulation runs on one thread")]
impl Scene<'_> {
    async fn play(&self) -> Result<GuardCounts, Violation> {
        let EmptyRestarts { held, ttl, .. } = self.plan;
        let mut nodes: Vec<usize> = (0..self.servers.len()).collect();
        nodes.shuffle(&mut *self.rng.borrow_mut());
        // The holder cannot reach the last few nodes.
        let missed = self.rng.borrow_mut().random_range(0..=nodes.len() / 2);
        nodes.iter().rev().take(missed).for_each(|node| self.cut(HOLDER, *node));

        let competitors = join_all(COMPETITORS.map(|client| Competitor::new(self, client))).await;

        // Some holders acquire the lock with a short TTL, and then extend it.
        let failed = |error| self.violation(&format!("the holder fails on a free lock: {error}"));
        let first_ttl = self.pick(&[s(2), ttl]);
        let mut lock = held.request(&self.manager(HOLDER), first_ttl).await.map_err(failed)?;
        if first_ttl < ttl {
            lock.extend(ttl).await.map_err(failed)?;
        }
        let lease = lock.lease();
        let _holder = if self.chance(0.3) { (Some(lock.keep_alive()), None) } else { (None, Some(lock)) };
        // Let the keys reach the distant servers.
        self.runtime.sleep(MAX_ROUND_TRIP).await;

        let (restarted, intact): (Vec<_>, Vec<_>) = nodes.into_iter().partition(|_| self.chance(0.8));
        intact.iter().for_each(|node| COMPETITORS.into_iter().for_each(|client| self.cut(client, *node)));
        let restarts = join_all(restarted.into_iter().map(|node| self.restart(node)));
        let (_, results) =
            join(restarts, join_all(competitors.into_iter().map(|it| it.compete(&lease)))).await;
        results.into_iter().try_fold(GuardCounts::default(), |total, counts| Ok(total.plus(counts?)))
    }

    /// Restarts a server once or twice. Early restarts are the most likely, because a lock that has most of
    /// its TTL left needs the longest protection.
    async fn restart(&self, node: usize) {
        for _ in 0..self.pick(&[1, 1, 2]) {
            self.sleep_up_to(self.plan.ttl / self.pick(&[2, 20, 200])).await;
            self.servers[node].restart_empty();
            self.timeline.node(self.runtime.elapsed(), node, || "restarts without its data".to_owned());
        }
    }

    /// Creates a lock manager at a random distance from each server.
    fn manager(&self, client: usize) -> Redlock {
        let wires = (0..self.servers.len()).map(|node| {
            self.network.set_distance(client, node, ms(self.pick(&[0, 1, 10, 50, 100])));
            self.network.wire(self.runtime.clone(), client, node)
        });
        let builder = Redlock::builder(self.runtime.clone()).nodes(wires).entropy(self.sim.entropy());
        let builder = if self.plan.trusts_restarts { builder.trust_restarted_servers() } else { builder };
        builder.build().unwrap_or_else(|error| panic!("{error}"))
    }

    /// Returns whether a competitor's lock of this `kind` must not exist while the holder's lease is valid.
    fn conflicts(&self, kind: LockKind, competitor: &Lease, holder: &Lease) -> bool {
        let is_held = |name: &str| holder.resources().iter().any(|held| held == name);
        let both_read = kind == LockKind::Shared && self.plan.held == LockKind::Shared;
        holder.is_valid() && !both_read && competitor.resources().iter().any(is_held)
    }

    fn violation(&self, what: &str) -> Violation {
        Violation {
            seed: self.plan.seed,
            at: self.runtime.elapsed(),
            what: format!("{what} in {:?}", self.plan),
        }
    }

    fn cut(&self, client: usize, node: usize) {
        self.network.cut(client, node, Direction::Requests, true);
    }

    async fn sleep_up_to(&self, longest: Duration) {
        let length = self.rng.borrow_mut().random_range(Duration::ZERO..longest);
        self.runtime.sleep(length).await;
    }

    fn chance(&self, probability: f64) -> bool {
        self.rng.borrow_mut().random_bool(probability)
    }

    fn pick<T: Copy>(&self, choices: &[T]) -> T {
        pick(choices, &mut self.rng.borrow_mut())
    }
}

fn pick<T: Copy>(choices: &[T], rng: &mut ChaCha8Rng) -> T {
    *choices.choose(rng).expect("there is a choice")
}

const HOLDER: usize = 0;
const COMPETITORS: [usize; 2] = [1, 2];
/// No round trip takes this long, which is the default node timeout for the shortest TTL.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(250);
