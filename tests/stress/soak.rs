//! The soak test looks for resource leaks in a long run. Many tasks acquire and release locks on real servers
//! while the nemesis (the chaos test's fault injector) disrupts the servers and the network. The test
//! regularly samples the process's memory, tasks, sockets and file descriptors, and `growths` then checks
//! that none of them keeps growing.

use std::{
    fs, io,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use rand::{RngExt, SeedableRng, rngs::ChaCha8Rng};
use redlock_core::{Error, Redlock};
use tokio::runtime::{Builder, Handle};

pub use self::growth::{Growth, Trend, growths};
use crate::{
    harness::adapter::Adapter,
    harness::confirmed,
    stress::chaos::{Fault, Fleet, inject},
};

mod growth;

/// The settings of a soak run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// How long the run lasts.
    pub length: Duration,
    /// The time between two samples.
    pub every: Duration,
    /// The seed for the random choices of the tasks and the nemesis.
    pub seed: u64,
    /// The number of tasks that acquire locks concurrently.
    pub tasks: usize,
    /// The number of resource names that the tasks choose from.
    pub resources: usize,
    /// The number of Redis servers.
    pub nodes: usize,
    /// The Redis client library to use.
    pub adapter: Adapter,
    /// A function that returns the number of heap bytes in use. This is more precise than resident memory,
    /// which includes freed memory that the allocator keeps for reuse.
    pub heap: fn() -> usize,
    /// Whether to deliberately leak a task for each acquired lock, to show that the test detects leaks.
    pub leak: bool,
}

/// The resource usage and throughput of the process at one point in the run.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Sample {
    /// Seconds since the start.
    pub at: f64,
    /// Resident memory, in MiB.
    pub memory: f64,
    /// The heap in use, in MiB.
    pub heap: f64,
    /// The number of live tasks in the tokio runtime.
    pub tasks: f64,
    /// The number of open sockets, including the sockets of the proxies, which run in the same process.
    pub sockets: f64,
    /// The number of open file descriptors, including sockets.
    pub descriptors: f64,
    /// Locks acquired per second since the previous sample.
    pub locks: f64,
    /// Failed operations per second since the previous sample.
    pub failures: f64,
}

/// The result of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The samples, in chronological order.
    pub samples: Vec<Sample>,
    /// The number of faults that were injected.
    pub faults: u64,
    /// The number of locks that were acquired.
    pub locks: u64,
    /// The number of operations in which acquiring, extending or unlocking failed, for example because of
    /// contention or a missing quorum.
    pub failures: u64,
    /// The number of keys left on the servers after the tasks have stopped and every TTL has passed. Any such
    /// key has leaked.
    pub keys_left: u64,
}

#[derive(Default)]
struct Counts {
    should_stop: AtomicBool,
    locks: AtomicU64,
    failures: AtomicU64,
}

/// Runs the soak test, and calls `watch` with each sample as it is taken.
///
/// # Errors
///
/// Returns an error if the runtime or the lock manager cannot be built, or if `/proc/self` cannot be read.
///
/// # Panics
///
/// Panics if a command that injects or removes a fault fails on a server.
pub fn run(plan: &Plan, mut watch: impl FnMut(&Sample)) -> io::Result<Report> {
    let fleet = Fleet::of_nodes(plan.nodes);
    let urls: Vec<String> = fleet.urls();
    let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let counts = Arc::new(Counts::default());
    let start = Instant::now();
    // Allocate room for the samples up front, because a growing vector would look like a memory leak.
    let expected = plan.length.as_secs() as usize * 2;
    let mut report = Report { samples: Vec::with_capacity(expected), ..Report::default() };
    {
        let _inside = runtime.enter();
        let redlock = plan.adapter.manager_of(urls).build().map_err(io::Error::other)?;
        for task in 0..plan.tasks {
            let rng = ChaCha8Rng::seed_from_u64(plan.seed ^ (task as u64) << 32);
            runtime.spawn(lock_and_unlock(redlock.clone(), rng, plan.clone(), counts.clone()));
        }
    }
    let (samples, faults) = (&mut report.samples, &mut report.faults);
    thread::scope(|scope| {
        let rng = ChaCha8Rng::seed_from_u64(plan.seed);
        let (fleet, end) = (&fleet, start + plan.length);
        let nemesis = scope.spawn(move || inject(fleet, rng, &FAULTS, end, |_| *faults += 1));
        let mut previous = (start.elapsed(), 0, 0);
        while start.elapsed() < plan.length {
            thread::sleep(plan.every);
            let sample = sample(runtime.handle(), plan.heap, &counts, start, &mut previous)?;
            watch(&sample);
            samples.push(sample);
        }
        nemesis.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        Ok::<_, io::Error>(())
    })?;
    counts.should_stop.store(true, Ordering::Relaxed);
    thread::sleep(MAX_TTL + MAX_PAUSE + Duration::from_secs(2));
    report.locks = counts.locks.load(Ordering::Relaxed);
    report.failures = counts.failures.load(Ordering::Relaxed);
    report.keys_left = fleet.keys();
    runtime.shutdown_timeout(Duration::from_secs(5));
    Ok(report)
}

async fn lock_and_unlock(redlock: Redlock, mut rng: ChaCha8Rng, plan: Plan, counts: Arc<Counts>) {
    while !counts.should_stop.load(Ordering::Relaxed) {
        pause(&mut rng, MAX_PAUSE).await;
        let resource = format!("soak:{}", rng.random_range(0..plan.resources));
        let ttl = rng.random_range(MAX_TTL / 5..MAX_TTL);
        match redlock.lock(resource, ttl).retry_count(1).await {
            Ok(mut lock) => {
                counts.locks.fetch_add(1, Ordering::Relaxed);
                if plan.leak {
                    tokio::spawn(std::future::pending::<()>());
                }
                pause(&mut rng, ttl / 2).await;
                let outcome: Result<(), Error> = match rng.random_range(0..4) {
                    0 => lock.extend(ttl).await,
                    1 => {
                        drop(lock);
                        continue;
                    }
                    _ => Ok(()),
                };
                let unlocked = confirmed(lock.unlock().await);
                if outcome.is_err() || unlocked.is_err() {
                    counts.failures.fetch_add(1, Ordering::Relaxed);
                }
            }
            Err(_) => {
                counts.failures.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}

async fn pause(rng: &mut ChaCha8Rng, longest: Duration) {
    tokio::time::sleep(rng.random_range(Duration::ZERO..longest)).await;
}

/// Measures the process's current resource usage. `previous` holds the time, lock count and failure count of
/// the previous sample, from which the rates are computed, and is updated for the next call.
fn sample(
    handle: &Handle,
    heap: fn() -> usize,
    counts: &Counts,
    start: Instant,
    previous: &mut (Duration, u64, u64),
) -> io::Result<Sample> {
    let pages = fs::read_to_string("/proc/self/statm")?;
    let resident: f64 = pages.split(' ').nth(1).and_then(|pages| pages.parse().ok()).unwrap_or_default();
    let links: Vec<PathBuf> = fs::read_dir("/proc/self/fd")?
        // Skip descriptors that were closed after the directory was listed.
        .filter_map(|entry| fs::read_link(entry.ok()?.path()).ok())
        .collect();
    let sockets = links.iter().filter(|link| link.to_string_lossy().starts_with("socket:")).count();
    let now = start.elapsed();
    let (locks, failures) = (counts.locks.load(Ordering::Relaxed), counts.failures.load(Ordering::Relaxed));
    let seconds = (now - previous.0).as_secs_f64();
    let sample = Sample {
        at: now.as_secs_f64(),
        memory: resident * rustix::param::page_size() as f64 / BYTES_PER_MIB,
        heap: heap() as f64 / BYTES_PER_MIB,
        tasks: handle.metrics().num_alive_tasks() as f64,
        sockets: sockets as f64,
        descriptors: links.len() as f64,
        locks: (locks - previous.1) as f64 / seconds,
        failures: (failures - previous.2) as f64 / seconds,
    };
    *previous = (now, locks, failures);
    Ok(sample)
}

/// The faults that the soak test injects. They disrupt connections and delay requests, which is when the
/// library could leak sockets, tasks or pending releases.
const FAULTS: [Fault; 8] = [
    Fault::KillNode,
    Fault::StopNode,
    Fault::Pause,
    Fault::Delay,
    Fault::Cut,
    Fault::Refuse,
    Fault::Hold,
    Fault::Eat,
];
const BYTES_PER_MIB: f64 = (1 << 20) as f64;
const MAX_TTL: Duration = Duration::from_secs(5);
/// The longest time that a task sleeps between two operations.
const MAX_PAUSE: Duration = Duration::from_secs(6);
