//! Measures the latency, throughput and CPU cost of locks without contention.
//!
//! A *contender* is one of the implementations that a row compares: the library, the hand-written baseline
//! or the rslock crate. A *cycle* acquires a lock and releases it. To take a sample, several tasks run cycles
//! for a fixed time, each on its own resource.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use redlock_core::{LockRequest, Redlock, TokioRuntime};
use rslock::LockManager;
use rustix::time::{ClockId, clock_gettime};
use tokio::task::JoinSet;

use super::{Plan, TTL, baseline::Floor, table::percentile};
use crate::harness::{adapter::Adapter, confirmed};

/// An implementation of locking whose performance is measured.
#[derive(Clone)]
pub(crate) enum Contender {
    /// This library, and the kind of lock to request from it.
    Ours(Redlock, MakeRequest),
    /// The hand-written baseline.
    Floor(Floor),
    /// The rslock crate, with its default settings.
    Rslock(LockManager),
}

/// A function that builds the lock request to measure, given a resource name that no other task uses.
pub(crate) type MakeRequest = fn(&Redlock, &str) -> LockRequest;

impl Contender {
    pub(crate) fn ours(adapter: Adapter, urls: &[String]) -> Self {
        Self::Ours(adapter.manager_of(urls.to_vec()).build().expect("the nodes are valid"), plain)
    }

    /// Returns this library over one `ConnectionManager` for each server.
    pub(crate) async fn over_callers_connections(urls: &[String]) -> Self {
        let nodes = join_all(urls.iter().map(|url| Adapter::RedisRs.over_callers_connection(url))).await;
        Self::Ours(
            Redlock::builder(TokioRuntime::current()).nodes(nodes).build().expect("the nodes are valid"),
            plain,
        )
    }

    pub(crate) async fn floor(adapter: Adapter, urls: &[String]) -> Self {
        Self::Floor(Floor::connect(adapter, urls).await)
    }

    /// Acquires and releases a lock on `resource`, and returns whether both steps succeeded.
    pub(crate) async fn cycle(&self, resource: &str) -> bool {
        match self {
            Self::Ours(redlock, make_request) => match make_request(redlock, resource).await {
                Ok(lock) => confirmed(lock.unlock().await).is_ok(),
                Err(_) => false,
            },
            Self::Floor(floor) => floor.cycle(resource).await,
            // rslock's `unlock` reports no result.
            Self::Rslock(manager) => match manager.lock(resource, TTL).await {
                Ok(lock) => {
                    manager.unlock(&lock).await;
                    true
                }
                Err(_) => false,
            },
        }
    }

    /// Runs cycles in `tasks` concurrent tasks for `time`, and returns the measurements.
    ///
    /// `contender_id` is part of every resource name. It must be unique among the contenders, because the
    /// previous contender's last requests may still be in flight and would conflict with these locks.
    pub(crate) async fn run_for(&self, contender_id: usize, tasks: usize, time: Duration) -> Sample {
        let (start, cpu_before) = (Instant::now(), cpu());
        let mut running = JoinSet::new();
        for task in 0..tasks {
            let (contender, mut resource) = (self.clone(), format!("{contender_id}:{task}"));
            running.spawn(async move {
                let mut latencies = Vec::new();
                while start.elapsed() < time {
                    let begin = Instant::now();
                    if contender.cycle(&resource).await {
                        latencies.push(micros(begin.elapsed()));
                    } else {
                        // Switch to a new resource. The baseline does not clean up after a failure, so its
                        // leftover keys would block the following cycles.
                        resource.push('+');
                    }
                }
                latencies
            });
        }
        let latencies = running.join_all().await.concat();
        Sample { latencies, wall: start.elapsed(), cpu: cpu() - cpu_before }
    }
}

/// Builds a request for an exclusive lock with the default options.
pub(crate) fn plain(redlock: &Redlock, name: &str) -> LockRequest {
    redlock.lock(name, TTL)
}

/// Measures the contenders, and returns one sample per round for each contender.
///
/// The load on a busy machine changes quickly, so the contenders take several short turns within a round to
/// see similar conditions. Each round starts with a different contender.
pub(crate) async fn rounds<const N: usize>(
    plan: &Plan,
    contenders: &[Contender; N],
    tasks: usize,
) -> [Vec<Sample>; N] {
    for (contender_id, contender) in contenders.iter().enumerate() {
        contender.run_for(contender_id, tasks, WARM_UP).await;
    }
    let mut rounds = [(); N].map(|()| Vec::new());
    for round in 0..plan.rounds {
        rounds.iter_mut().for_each(|samples| samples.push(Sample::default()));
        for turn in 0..TURNS_PER_ROUND * N {
            let contender_id = (turn + round) % N;
            let sample = contenders[contender_id].run_for(contender_id, tasks, TURN_DURATION).await;
            rounds[contender_id][round].add(sample);
        }
    }
    rounds
}

/// Returns, for each round, the `figure` of the `numerator` sample divided by the `figure` of the
/// `denominator` sample.
pub(crate) fn ratio(numerator: &[Sample], denominator: &[Sample], figure: fn(&Sample) -> f64) -> Vec<f64> {
    numerator
        .iter()
        .zip(denominator)
        .map(|(numerator, denominator)| figure(numerator) / figure(denominator))
        .collect()
}

/// The time that a series of cycles took.
#[derive(Default)]
pub(crate) struct Sample {
    /// The latency of each successful cycle, in microseconds.
    latencies: Vec<f64>,
    wall: Duration,
    cpu: Duration,
}

impl Sample {
    fn add(&mut self, other: Self) {
        self.latencies.extend(other.latencies);
        self.wall += other.wall;
        self.cpu += other.cpu;
    }

    pub(crate) fn p50(&self) -> f64 {
        percentile(&self.latencies, 50.0)
    }

    pub(crate) fn p99(&self) -> f64 {
        percentile(&self.latencies, 99.0)
    }

    pub(crate) fn cycles(&self) -> f64 {
        self.latencies.len() as f64
    }

    pub(crate) fn per_second(&self) -> f64 {
        self.cycles() / self.wall.as_secs_f64()
    }

    /// Returns the client's CPU time per cycle, in microseconds. The servers run in other processes, so their
    /// CPU time is not included.
    pub(crate) fn cpu_per_cycle(&self) -> f64 {
        micros(self.cpu) / self.cycles()
    }
}

pub(crate) fn micros(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e6
}

/// Returns the CPU time that this process has used so far.
pub(crate) fn cpu() -> Duration {
    let spent = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(spent.tv_sec.unsigned_abs(), u32::try_from(spent.tv_nsec).unwrap_or(0))
}

/// How long a contender runs in one turn.
const TURN_DURATION: Duration = Duration::from_millis(70);
/// The number of turns that each contender gets in a round.
const TURNS_PER_ROUND: usize = 5;
pub(crate) const WARM_UP: Duration = Duration::from_millis(300);
