//! Measures how the library behaves when one process has far more calls than the locks can serve.
//!
//! Each scenario runs in a new process with new servers, so that its memory can be measured and its backlog
//! cannot affect the next scenario. Each also has a deadline, so the row ends even if no call succeeds.
//!
//! In the read-write lock scenarios, up to 20,000 readers wait behind a writer for 2 s. A reader counts as
//! failed if it has not finished 8 s after the writer releases the lock.

use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use redlock_core::{Error, Redlock};
use serde::{Deserialize, Serialize};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout, timeout_at},
};

use super::{
    Plan, TTL,
    contender::{cpu, micros},
    distance::delayed_url,
    held::resident_bytes,
    table::Line,
    urls,
    worker::{Order, Worker},
};
use crate::{harness::adapter::Adapter, harness::server::Server};

/// The load that a worker process generates.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Scenario {
    Permits { workers: usize },
    Readers { calls: usize },
    Timeouts { calls: usize },
    Handoff { names: usize },
}

pub(crate) fn overload(plan: &Plan) -> Vec<Line> {
    let mut lines = Vec::new();
    for (label, workers) in [("200", 200), ("2,000", 2_000)] {
        let [in_use] = measure(plan, Scenario::Permits { workers });
        let what = format!("{label} workers, 100 permits, 2 ms round trip, 100 ms of work: permits in use");
        lines.push(Line::new(what, "", in_use));
    }
    for (label, calls) in [("2,000", 2_000), ("20,000", 20_000)] {
        let [failed, seconds, bytes] = measure(plan, Scenario::Readers { calls });
        let what = |figure: &str| format!("{label} readers waiting for a writer: {figure}");
        let limit = READERS_DEADLINE.as_secs();
        lines.extend([
            Line::new(
                what(&format!("calls that fail or still wait {limit} s after the release")),
                "",
                failed,
            ),
            Line::new(what("time from the release until all calls have returned"), " s", seconds),
            Line::new(what("peak client memory per call"), " B", bytes),
        ]);
    }
    let [contended] = measure(plan, Scenario::Timeouts { calls: 10_000 });
    let what = "10,000 calls on a held lock, `acquire_timeout` of 1 s: calls that return `Contended`";
    lines.push(Line::new(what, " %", contended));

    let [[few], [many]] = [200, 2_000].map(|names| measure(plan, Scenario::Handoff { names }));
    let what = "handoff of a lock on 2,000 names: client CPU time, relative to 200 names";
    lines.push(Line::new(what, "", many.iter().zip(few).map(|(many, few)| many / few).collect()));
    lines
}

/// Returns each of the scenario's `N` figures, with one value per round.
fn measure<const N: usize>(plan: &Plan, scenario: Scenario) -> [Vec<f64>; N] {
    let mut figures = [(); N].map(|()| Vec::new());
    for _ in 0..plan.rounds {
        let servers = Server::start_some(3);
        let urls = match scenario {
            Scenario::Permits { .. } => servers.iter().map(|server| delayed_url(server, ONE_WAY)).collect(),
            _ => urls(&servers),
        };
        let round: Vec<f64> = Worker::start(&urls).call(&Order::Overload(scenario));
        figures.iter_mut().zip(round).for_each(|(figure, value)| figure.push(value));
    }
    figures
}

impl Scenario {
    /// Runs the scenario in this process and returns its figures.
    ///
    /// A worker's own runtime has one thread, so this starts the multi-threaded runtime that services use.
    pub(crate) fn run(self, urls: &[String]) -> Vec<f64> {
        let scenario = async {
            match self {
                Self::Permits { workers } => vec![permits_in_use(urls, workers).await],
                Self::Readers { calls } => readers_behind_a_writer(urls, calls).await.into(),
                Self::Timeouts { calls } => vec![percent_contended(urls, calls).await],
                Self::Handoff { names } => vec![handoff_cpu(urls, names).await],
            }
        };
        let run = || Plan { rounds: 1, count: None }.block_on(scenario);
        thread::scope(|scope| scope.spawn(run).join()).expect("the scenario does not panic")
    }
}

/// Returns a lock manager that has already connected.
async fn connect(urls: &[String]) -> Redlock {
    let redlock = Adapter::RedisRs.manager_of(urls.to_vec()).build().expect("the nodes are valid");
    let lock = redlock.lock("connect", TTL).acquire_timeout(TTL).await.expect("all servers work");
    lock.unlock().await.expect("all servers work");
    redlock
}

/// Returns the average number of workers that are working under a permit.
async fn permits_in_use(urls: &[String], workers: usize) -> f64 {
    let semaphore = connect(urls).await.semaphore("pool", 100);
    let (in_use, mut tasks) = (Arc::new(AtomicUsize::new(0)), JoinSet::new());
    for _ in 0..workers {
        let (semaphore, in_use) = (semaphore.clone(), in_use.clone());
        tasks.spawn(async move {
            loop {
                let Ok(permit) = semaphore.lock(TTL).retry_forever().await else { continue };
                in_use.fetch_add(1, Ordering::Relaxed);
                sleep(PERMIT_HOLD_TIME).await;
                in_use.fetch_sub(1, Ordering::Relaxed);
                let _ = permit.unlock().await;
            }
        });
    }
    // This thread runs no tasks, so it may block. Using tokio's timer would bias the samples, because it
    // would take them at the same ticks at which the workers finish.
    thread::sleep(WARM_UP);
    let sample = |_| {
        thread::sleep(SAMPLING_PERIOD / SAMPLES);
        in_use.load(Ordering::Relaxed) as f64
    };
    (0..SAMPLES).map(sample).sum::<f64>() / f64::from(SAMPLES)
}

/// Returns the number of readers that did not acquire the lock, the seconds from the writer's unlock until
/// the last call ended or the deadline passed, and the peak memory per call in bytes.
async fn readers_behind_a_writer(urls: &[String], calls: usize) -> [f64; 3] {
    let (writer, readers) = (connect(urls).await, connect(urls).await);
    let write_lock = writer.lock("index", TTL).await.expect("the lock is free").keep_alive();
    let (before, mut tasks) = (resident_bytes(), JoinSet::new());
    for _ in 0..calls {
        let call = readers.using("index", TTL, |_| async {}).shared().acquire_timeout(LONG);
        tasks.spawn(async move { call.await.is_ok() });
    }
    sleep(WRITER_HOLD_TIME).await;

    let start = Instant::now();
    // If the unlock fails, the readers remain blocked and count as failed.
    let _ = timeout(READERS_DEADLINE, write_lock.unlock()).await;
    let succeeded = count_successes(&mut tasks, start + READERS_DEADLINE).await;
    [(calls - succeeded) as f64, start.elapsed().as_secs_f64(), (peak_resident() - before) / calls as f64]
}

/// Returns the percentage of calls that report `Contended` when they time out behind a holder.
async fn percent_contended(urls: &[String], calls: usize) -> f64 {
    let (holder, waiters) = (connect(urls).await, connect(urls).await);
    let _held = holder.lock("report", LONG).await.expect("the lock is free");
    let mut tasks = JoinSet::new();
    for _ in 0..calls {
        let call = waiters.lock("report", TTL).acquire_timeout(ACQUIRE_TIMEOUT);
        tasks.spawn(async move { matches!(call.await, Err(Error::Contended(_))) });
    }
    let contended = count_successes(&mut tasks, Instant::now() + 3 * ACQUIRE_TIMEOUT).await;
    100.0 * contended as f64 / calls as f64
}

/// Returns the CPU time, in microseconds, that a holder and a waiter spend on a handoff.
async fn handoff_cpu(urls: &[String], names: usize) -> f64 {
    let (holder, waiter) = (connect(urls).await, connect(urls).await);
    let names: Vec<String> = (0..names).map(|number| format!("account:{number:05}")).collect();
    let held = holder.lock(&names, LONG).await.expect("the names are free");
    // The retry delay is so long that only a release notification ends the wait.
    let waiting = tokio::spawn(waiter.lock(&names, LONG).retry_forever().retry_delay(LONG).into_future());
    until_idle().await;

    let before = cpu();
    held.unlock().await.expect("all servers work");
    let acquired = timeout(TTL, waiting).await.expect("the waiter is notified");
    let _lock = acquired.expect("the waiter does not panic").expect("all servers work");
    // The notifications from the slowest server are part of the cost.
    until_idle().await;
    micros(cpu() - before)
}

/// Returns the number of tasks that return `true` before the deadline.
async fn count_successes(tasks: &mut JoinSet<bool>, deadline: Instant) -> usize {
    let mut successes = 0;
    while let Ok(Some(result)) = timeout_at(deadline.into(), tasks.join_next()).await {
        successes += usize::from(result.expect("a call does not panic"));
    }
    successes
}

/// Waits until this process has used almost no CPU time for 200 ms, but for 3 s at most.
async fn until_idle() {
    for _ in 0..15 {
        let before = cpu();
        sleep(Duration::from_millis(200)).await;
        if cpu() - before < Duration::from_millis(1) {
            return;
        }
    }
}

/// Returns the peak resident memory of this process, in bytes.
fn peak_resident() -> f64 {
    let status = fs::read_to_string("/proc/self/status").expect("the benchmark runs on Linux");
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kibibytes = line.and_then(|line| line.split_whitespace().next()?.parse::<f64>().ok());
    kibibytes.expect("Linux reports the peak") * 1024.0
}

/// The network delay in each direction in the `Permits` scenario.
const ONE_WAY: Duration = Duration::from_millis(1);
/// How long a worker holds its permit.
const PERMIT_HOLD_TIME: Duration = Duration::from_millis(100);
/// How long the workers run before the permits in use are sampled.
const WARM_UP: Duration = Duration::from_secs(1);
/// The period over which the samples of the permits in use are spread.
const SAMPLING_PERIOD: Duration = Duration::from_secs(2);
const SAMPLES: u32 = 300;
/// How long the writer holds its lock while the readers wait.
const WRITER_HOLD_TIME: Duration = Duration::from_secs(2);
/// How long the readers have to finish, counted from the writer's unlock.
const READERS_DEADLINE: Duration = Duration::from_secs(8);
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(1);
/// A TTL or a delay that outlasts every scenario.
const LONG: Duration = Duration::from_mins(1);
