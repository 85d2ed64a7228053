//! The test of operations checks locks under load while an operator works on a Cluster or on Sentinels.
//!
//! Busy clients of every kind run the workers of the [chaos test](super::chaos). They also keep trying names
//! that are known to be free or held. Meanwhile the operator reshards the Cluster, fails primaries over, and
//! stops or freezes a Sentinel. After each operation, every client must lock every name again.
//!
//! A run fails on two holders, on a free name that is reported as held, on a call that hangs, and on a client
//! that does not recover. Only a failover that can lose writes excuses two holders, as `excuses.rs` explains.
//!
//! The test never interrupts a migration or combines two operations.

use std::{
    collections::BTreeMap,
    fmt, io,
    path::Path,
    time::{Duration, Instant},
};

use clap::ValueEnum;
use rand::{SeedableRng, rngs::ChaCha8Rng, seq::SliceRandom};

pub use self::client::Client;
use self::{cluster::OperatedCluster, excuses::Failover, load::Load, sentinel::OperatedSentinels};
use crate::harness::server::Server;

mod client;
mod cluster;
mod excuses;
mod load;
mod sentinel;

/// The kind of deployment that a run operates on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Target {
    /// A Cluster of three primaries, each with one replica
    Cluster,
    /// A primary and its replica, monitored by three Sentinels
    Sentinel,
}

/// Something that an operator does to a deployment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    /// Moves the slots of the locks, with their keys, to other primaries.
    Reshard,
    /// Promotes a replica while its primary is running.
    PlannedFailover,
    /// Kills a primary, promotes its replica, and restarts the former primary as a replica.
    Crash,
    /// Kills the Sentinel that clients ask first, and makes all clients reconnect.
    StopSentinel,
    /// Pauses the Sentinel that clients ask first, and makes all clients reconnect.
    FreezeSentinel,
}

/// The result of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// How often each operation was carried out.
    pub operations: BTreeMap<Operation, u64>,
    /// The number of locks that the workers acquired.
    pub holds: u64,
    /// The number of attempts on names that were known to be free or held.
    pub canary_calls: u64,
    /// How often two clients held a lock at once because of a failover.
    pub excused: u64,
    /// The problems that the run found. The run has passed if there are none.
    pub complaints: Vec<String>,
}

/// Carries out every operation of `target` in random order, and repeats that until `length` has passed. The
/// workers store their files in the empty directory `folder`.
///
/// # Errors
///
/// Returns an error if a worker's files cannot be written or read.
pub fn run(target: Target, length: Duration, seed: u64, folder: &Path) -> io::Result<Report> {
    let mut deployment: Box<dyn Deployment> = match target {
        Target::Cluster => Box::new(OperatedCluster::start()),
        Target::Sentinel => Box::new(OperatedSentinels::start()),
    };
    let load = Load::start(deployment.clients(), seed, folder)?;
    let (mut rng, end) = (ChaCha8Rng::seed_from_u64(seed), Instant::now() + length);
    let (mut report, mut failovers, mut pending) = (Report::default(), Vec::new(), Vec::new());
    load.expect_recovery(&*deployment, "the start", |_| true);
    while !load.has_complaints() {
        if pending.is_empty() && (report.operations.is_empty() || Instant::now() < end) {
            pending.extend(deployment.operations());
            pending.shuffle(&mut rng);
        }
        let Some(operation) = pending.pop() else { break };
        failovers.extend(deployment.operate(operation, &load, &mut rng));
        load.expect_recovery(&*deployment, &operation.to_string(), |_| true);
        *report.operations.entry(operation).or_default() += 1;
    }
    let results = load.finish()?;
    (report.holds, report.canary_calls) = (results.verdict.holds, results.canary_calls);
    let (excused, unexcused) = excuses::judge(&results, &failovers);
    report.excused = excused;
    report.complaints = [unexcused, results.complaints].concat();
    Ok(report)
}

/// Running servers on which the test can operate.
trait Deployment {
    /// Returns one client for each way to connect to the deployment.
    fn clients(&self) -> Vec<Client>;

    fn operations(&self) -> &'static [Operation];

    /// Returns the primary that stores the keys of `resource`.
    fn primary_of(&self, resource: usize) -> &Server;

    /// Carries out `operation`, and waits until the deployment is healthy again. Returns the failover if the
    /// operation included a failover that can lose locks.
    fn operate(&mut self, operation: Operation, load: &Load, rng: &mut ChaCha8Rng) -> Option<Failover>;
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Reshard => "resharding",
            Self::PlannedFailover => "a planned failover",
            Self::Crash => "a crash",
            Self::StopSentinel => "a stopped Sentinel",
            Self::FreezeSentinel => "a frozen Sentinel",
        })
    }
}

/// Returns the name that the chaos workers lock for `resource`. As a hash tag, it selects the same slot.
fn name_of(resource: usize) -> String {
    format!("chaos:{resource}")
}

/// The number of resources. Each has a contended name, a name that stays held, and its own hash slot.
const RESOURCES: usize = 6;
