//! The chaos test checks mutual exclusion with real processes and real servers while faults are injected.
//!
//! Worker processes compete for a few locks. Under each lock, a worker increments a counter in a file (a
//! *record*) that has no other protection, and logs every step to its *history*. Meanwhile two *nemesis*
//! threads inject faults into the servers, the network and the workers, and a third thread restarts servers
//! without their data. Afterwards the checker verifies that no two workers relied on a lock at the same time,
//! that no increment was lost, and that the fencing tokens of each resource are unique and in order.
//!
//! The fault `forget` checks the default restart guard, and needs at least two servers. Every few seconds,
//! servers restart without their data, usually a majority. Meanwhile half of the workers are paused, and one
//! worker restarts, so that it has no evidence of the loss. The workers use one TTL for each resource, and
//! reach the servers at `127.0.0.2`, so that the servers do not count as local. As in the simulation, a
//! server that is killed soon after an empty restart loses its data again.
//!
//! No lock can prevent a late write by a process that is paused between checking its lock's validity and
//! writing. The nemesis therefore never pauses a worker in that window, although it may kill the worker. A
//! write that still finishes after the lock has expired is counted as late instead of as a violation.
//!
//! All processes read the same system clock, so their timestamps can be compared.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{Mutex, MutexGuard, PoisonError},
    thread,
    time::{Duration, Instant},
};

use rand::{SeedableRng, rngs::ChaCha8Rng};
use rustix::{
    fs::{FlockOperation, flock},
    process::{Pid, Signal, kill_process},
};

pub use self::{
    checker::{Verdict, Violation, check},
    history::{Entry, Event, Outcome, Verb},
    nemesis::{Fault, Faults, InjectedFault},
    worker::{WorkerConfig, work},
};
pub(crate) use self::{history::now, nemesis::inject};
use crate::{harness::adapter::Adapter, harness::proxy::Proxy, harness::server::Server};

mod checker;
pub(super) mod history;
mod nemesis;
pub(super) mod record;
pub(super) mod worker;

/// The settings of a chaos run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// How long faults are injected.
    pub length: Duration,
    /// The minimum time for which the workers continue after the last fault.
    pub calm: Duration,
    /// The longest time to wait for the workers to recover after the last fault. A worker has recovered once
    /// it has acquired another lock.
    pub recovery_timeout: Duration,
    /// The seed for the random choices of the nemesis and the workers. Runs with the same seed still differ,
    /// because they depend on real timing.
    pub seed: u64,
    /// The number of worker processes.
    pub workers: usize,
    /// The number of Redis servers.
    pub nodes: usize,
    /// The Redis client libraries, which are assigned to the workers in round-robin order.
    pub adapters: Vec<Adapter>,
    /// Whether every lock has a fencing token.
    pub fenced: bool,
    /// The faults to inject.
    pub faults: Vec<Fault>,
    /// A deliberate bug to enable in the workers, to show that the checker detects it.
    pub broken: Option<Broken>,
    /// An existing directory in which to store the workers' histories and the record files.
    pub folder: PathBuf,
}

/// A deliberate bug in the workers, used to test that the checker detects violations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Broken {
    /// Each worker adds its own number to the lock's name, so the workers do not exclude each other.
    OwnLocks,
    /// The workers turn the default restart guard off, so [`Fault::Forget`] can cause two holders.
    TrustsRestarts,
}

/// The result of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The statistics and violations that the checker found in the workers' histories.
    pub verdict: Verdict,
    /// For each kind of fault, how often it was injected and how many requests or held locks it affected.
    pub faults: Vec<(Fault, u64, u64)>,
    /// Problems other than lock violations, such as a worker that crashed or made no progress.
    pub complaints: Vec<String>,
    /// The history entries of all workers, sorted by time.
    pub entries: Vec<Entry>,
}

impl Report {
    /// Returns `true` if the run found neither a violation nor any other problem.
    #[must_use]
    pub fn is_good(&self) -> bool {
        self.verdict.violations.is_empty() && self.complaints.is_empty()
    }
}

/// Runs the chaos test and checks the resulting histories. `program` is the path of this package's `chaos`
/// binary, which is started once for each worker.
///
/// # Errors
///
/// Returns an error if a history or record file cannot be created or read.
///
/// # Panics
///
/// Panics if a command that injects or removes a fault fails on a server.
pub fn run(plan: &Plan, program: &Path) -> io::Result<Report> {
    for resource in 0..RECORDS {
        record::create(&plan.folder, resource)?;
    }
    let fleet = Fleet::start(plan, program);
    let end = Instant::now() + plan.length;
    let mut seeds = ChaCha8Rng::seed_from_u64(plan.seed);
    let concurrent: Vec<_> = plan.faults.iter().copied().filter(|fault| *fault != Fault::Forget).collect();
    let injected: Vec<InjectedFault> = thread::scope(|scope| {
        let mut start = || {
            let rng = ChaCha8Rng::from_rng(&mut seeds);
            scope.spawn(|| {
                let mut injected = Vec::new();
                inject(&fleet, rng, &concurrent, end, |injection| injected.push(injection));
                injected
            })
        };
        let mut nemeses = vec![start(), start()];
        // The default restart guard trusts an only server that has an append-only file.
        if plan.faults.contains(&Fault::Forget) && plan.nodes > 1 {
            let rng = ChaCha8Rng::from_rng(&mut seeds);
            nemeses.push(scope.spawn(|| nemesis::inject_empty_restarts(&fleet, rng, end)));
        }
        let joined = nemeses
            .into_iter()
            .map(|nemesis| nemesis.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        joined.flatten().collect()
    });
    let mut report = Report { complaints: wait_for_progress(plan)?, ..Report::default() };
    report.complaints.extend(fleet.end());
    let mut entries = Vec::new();
    for worker in 0..plan.workers {
        entries.extend(history::read(&plan.folder, worker)?);
    }
    entries.sort_by_key(|entry| entry.at);
    // In a fenced run, every lock must have a fencing token. The checker skips locks without one, so it would
    // otherwise pass without having checked anything.
    let lacks_fence = |entry: &&Entry| matches!(entry.event, Event::Won { fence: None, .. });
    let unfenced = entries.iter().filter(lacks_fence).count();
    if plan.fenced && unfenced > 0 {
        report.complaints.push(format!("{unfenced} locks have no fencing token"));
    }
    let records: io::Result<Vec<u64>> =
        (0..RECORDS).map(|resource| record::read(&plan.folder, resource)).collect();
    report.verdict = check(&entries, &records?);
    for fault in &plan.faults {
        let injections = injected.iter().filter(|injection| injection.fault == *fault);
        let affected = injections.clone().map(|injection| count_affected(injection, &entries)).sum();
        let times_injected = injections.count() as u64;
        if times_injected == 0 && plan.length >= FULL_COVERAGE_LENGTH {
            report.complaints.push(format!("{fault} never struck"));
        }
        report.faults.push((*fault, times_injected, affected));
    }
    report.entries = entries;
    Ok(report)
}

/// Waits until every worker has acquired another lock, and the run has at least one hold for each second of
/// faults. Returns a complaint for each condition that is still unmet after the plan's recovery timeout.
fn wait_for_progress(plan: &Plan) -> io::Result<Vec<String>> {
    let (faults_ended, timeout) = (now(), plan.recovery_timeout);
    thread::sleep(plan.calm);
    loop {
        let (mut complaints, mut holds) = (Vec::new(), 0);
        for worker in 0..plan.workers {
            let mut acquisitions = match history::read(&plan.folder, worker) {
                // On a busy machine, the worker may not have created its history yet.
                Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
                history => history?,
            };
            acquisitions.retain(|entry| matches!(entry.event, Event::Won { .. }));
            holds += acquisitions.len() as u64;
            if !acquisitions.iter().any(|entry| entry.at > faults_ended) {
                complaints.push(format!("worker {worker} got no lock in {timeout:?} without faults"));
            }
        }
        if holds < plan.length.as_secs() {
            complaints.push(format!("only {holds} holds"));
        }
        if complaints.is_empty() || now() >= faults_ended + timeout {
            return Ok(complaints);
        }
        thread::sleep(PROGRESS_POLL_INTERVAL);
    }
}

/// Counts the operations that an injected fault affected, to show whether the fault had any effect.
///
/// For a fault on nodes, these are the requests that were in flight during the fault and that failed on an
/// affected node, found no quorum or lost the lock. For a fault on a worker, the result is 1 if the worker
/// held a lock when it was paused or killed, and 0 otherwise.
fn count_affected(injection: &InjectedFault, entries: &[Entry]) -> u64 {
    // A request is logged when it finishes, so also search the entries from shortly after the fault ended.
    let first = entries.partition_point(|entry| entry.at < injection.from);
    let last = entries.partition_point(|entry| entry.at <= injection.to + MAX_REQUEST_TIME);
    let affected = entries[first..last].iter().filter(|entry| match (&entry.event, injection.worker) {
        (Event::Asked { since, outcome, failed, .. }, None) if *since <= injection.to => {
            let failed_on_target = failed.iter().any(|node| injection.nodes.contains(node));
            failed_on_target || matches!(outcome, Outcome::NoQuorum | Outcome::Lost)
        }
        _ => false,
    });
    let Some(worker) = injection.worker else { return affected.count() as u64 };
    // The worker held a lock unless its last lock event before the fault was `Over`. The top 16 bits of a
    // hold ID identify the worker.
    let before = entries[..first].iter().rev().take(5_000);
    let is_by_worker = |entry: &&Entry| entry.hold >> 48 == worker as u64 + 1;
    let last = before
        .filter(is_by_worker)
        .find(|entry| !matches!(entry.event, Event::Until { .. } | Event::Asked { .. }));
    u64::from(last.is_some_and(|entry| !matches!(entry.event, Event::Over)))
}

/// The servers and worker processes of a run. Each has its own mutex, so that two nemesis threads never
/// inject faults into the same target at the same time.
pub(crate) struct Fleet<'a> {
    nodes: Vec<Mutex<Node>>,
    workers: Vec<Mutex<Worker<'a>>>,
}

/// A Redis server and the proxy through which clients reach it. The proxy injects the network faults.
pub(crate) struct Node {
    server: Server,
    proxy: Proxy,
    /// When the server last restarted without its data.
    forgot_at: Option<Instant>,
}

/// A handle for starting, pausing and killing one worker process.
struct Worker<'a> {
    program: &'a Path,
    config: WorkerConfig,
    process: Option<Child>,
}

impl<'a> Fleet<'a> {
    /// Starts `nodes` servers, each behind a proxy, but no workers.
    pub(crate) fn of_nodes(nodes: usize) -> Self {
        // Write every change to disk before replying, so that a killed server loses no locks. The low script
        // time limit makes a server reply with BUSY almost as soon as an endless script starts.
        let options = ["--appendonly", "yes", "--appendfsync", "always", "--lua-time-limit", "5"];
        let servers = Server::start_some_with(nodes, &options);
        let with_proxy = |server: Server| {
            Mutex::new(Node { proxy: Proxy::without_recording(&server), server, forgot_at: None })
        };
        Self { nodes: servers.into_iter().map(with_proxy).collect(), workers: Vec::new() }
    }

    fn start(plan: &Plan, program: &'a Path) -> Self {
        let mut fleet = Self::of_nodes(plan.nodes);
        // The default restart guard gives no guarantee for servers at 127.0.0.1.
        let urls: Vec<_> = (0..plan.nodes).map(|node| fleet.node(node).proxy.listen_elsewhere()).collect();
        let worker = |number: usize| {
            let config = WorkerConfig {
                number,
                life: 0,
                seed: plan.seed,
                adapter: plan.adapters[number % plan.adapters.len()],
                folder: plan.folder.clone(),
                records: RECORDS,
                nodes: urls.clone(),
                fenced: plan.fenced,
                broken: plan.broken,
            };
            let mut worker = Worker { program, config, process: None };
            worker.start();
            Mutex::new(worker)
        };
        fleet.workers = (0..plan.workers).map(worker).collect();
        fleet
    }

    /// Returns the URLs that clients should connect to, which are the addresses of the proxies.
    pub(crate) fn urls(&self) -> Vec<String> {
        (0..self.nodes.len()).map(|node| self.node(node).proxy.url()).collect()
    }

    /// Returns the total number of keys on all servers.
    pub(crate) fn keys(&self) -> u64 {
        (0..self.nodes.len()).map(|node| self.node(node).server.command::<u64>(&["DBSIZE"])).sum()
    }

    fn node(&self, number: usize) -> MutexGuard<'_, Node> {
        self.nodes[number].lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn worker(&self, number: usize) -> MutexGuard<'_, Worker<'a>> {
        self.workers[number].lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Tells the workers to exit by closing their standard input, waits for them, and stops the servers.
    /// Returns a message for each worker that did not exit cleanly.
    fn end(self) -> Vec<String> {
        let mut workers: Vec<Worker<'a>> = self
            .workers
            .into_iter()
            .map(|worker| worker.into_inner().unwrap_or_else(PoisonError::into_inner))
            .collect();
        for worker in &mut workers {
            drop(worker.process.as_mut().and_then(|process| process.stdin.take()));
        }
        workers.iter_mut().filter_map(Worker::end).collect()
    }
}

impl Worker<'_> {
    fn start(&mut self) {
        let mut command = Command::new(self.program);
        let process = command.args(self.config.to_args()).stdin(Stdio::piped()).spawn();
        self.process = Some(process.unwrap_or_else(|error| panic!("failed to start a worker: {error}")));
        self.config.life += 1;
    }

    fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().unwrap_or_else(|error| panic!("failed to kill a worker: {error}"));
            process.wait().unwrap_or_else(|error| panic!("failed to wait for a killed worker: {error}"));
        }
    }

    /// Pauses the worker with SIGSTOP, and returns whether that succeeded. If the worker is writing a record,
    /// this first waits up to about a second for the write to finish, because a pause would make the write
    /// late.
    fn stop(&self) -> bool {
        let Ok(busy) = File::open(worker::busy_path(&self.config.folder, self.config.number)) else {
            return false;
        };
        let free = (0..1_000).any(|_| {
            let free = flock(&busy, FlockOperation::NonBlockingLockExclusive).is_ok();
            if !free {
                thread::sleep(Duration::from_millis(1));
            }
            free
        });
        free && self.signal(Signal::STOP)
    }

    fn resume(&self) {
        self.signal(Signal::CONT);
    }

    fn signal(&self, signal: Signal) -> bool {
        let id = self.process.as_ref().map(Child::id).and_then(|id| i32::try_from(id).ok());
        id.and_then(Pid::from_raw).is_some_and(|pid| kill_process(pid, signal).is_ok())
    }

    /// Waits for the worker to exit, and kills it after `EXIT_TIMEOUT`. Returns a message unless the worker
    /// exited successfully.
    fn end(&mut self) -> Option<String> {
        let number = self.config.number;
        let Some(process) = &mut self.process else { return Some(format!("worker {number} does not run")) };
        let start = Instant::now();
        while start.elapsed() < EXIT_TIMEOUT {
            match process.try_wait() {
                Ok(Some(status)) if status.success() => return None,
                Ok(Some(status)) => return Some(format!("worker {number} ended with {status}")),
                Ok(None) => thread::sleep(Duration::from_millis(20)),
                Err(error) => return Some(format!("worker {number}: {error}")),
            }
        }
        self.kill();
        Some(format!("worker {number} did not end in {EXIT_TIMEOUT:?}"))
    }
}

impl Drop for Worker<'_> {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Writes history entries to `file`, as one JSON object per line.
///
/// # Errors
///
/// Returns an error if the file cannot be written.
pub fn save_history(entries: &[Entry], file: &Path) -> io::Result<()> {
    let mut writer = io::BufWriter::new(File::create(file)?);
    for entry in entries {
        serde_json::to_writer(&mut writer, entry)?;
        io::Write::write_all(&mut writer, b"\n")?;
    }
    io::Write::flush(&mut writer)
}

/// The number of resources, each of which guards one record. It is small so that the workers contend.
const RECORDS: usize = 4;
/// A run of at least this length fails unless every requested kind of fault was injected at least once.
const FULL_COVERAGE_LENGTH: Duration = Duration::from_mins(1);
/// How often to read the histories while waiting for the workers to recover.
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for a worker to exit before killing it.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest time that a worker's request is assumed to take.
const MAX_REQUEST_TIME: Duration = Duration::from_secs(10);
