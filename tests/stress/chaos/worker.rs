//! Implements the worker process of a chaos run. In a loop, the worker locks a random resource, reads the
//! resource's record, waits, and writes back the value plus one. It varies how it uses the library (`using`,
//! extending, unlocking, dropping or forgetting the lock), and logs each step to its history for the checker.

use std::{
    ffi::OsString,
    fs::{self, File},
    io::{self, Read},
    ops::Range,
    path::{Path, PathBuf},
    process,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use rand::{RngExt, SeedableRng, rngs::ChaCha8Rng};
use redlock_core::{Error, Lease, Lock, NodeOutcome, NodeReply, Redlock};
use rustix::fs::{FlockOperation, flock};

use super::{
    Broken,
    history::{Event, History, Outcome, Verb, now},
    record,
};
use crate::harness::{adapter::Adapter, confirmed};

/// The TTL of each resource's locks. The default restart guard protects a lock only from calls whose TTL is
/// at least as long, so all workers use the same TTL for a resource, and no extension exceeds that TTL.
const TTLS: [Duration; 4] = [MAX_TTL, Duration::from_millis(1_200), Duration::from_millis(700), MIN_TTL];
const MIN_TTL: Duration = Duration::from_millis(300);
pub(super) const MAX_TTL: Duration = Duration::from_secs(2);

/// The settings of one worker, which the parent process passes on the command line.
#[derive(Clone, Debug)]
pub struct WorkerConfig {
    /// The worker's index, starting at 0.
    pub number: usize,
    /// How many times this worker has been restarted. The count is part of the random seed and of the hold
    /// IDs, so a restarted worker does not repeat them.
    pub life: u64,
    /// The seed for the worker's random choices.
    pub seed: u64,
    /// The Redis client library that the worker uses.
    pub adapter: Adapter,
    /// The directory that contains the histories and the record files.
    pub folder: PathBuf,
    /// The number of resources to choose from, each of which guards one record.
    pub records: usize,
    /// The URLs of the nodes.
    pub nodes: Vec<String>,
    /// Whether every lock has a fencing token.
    pub fenced: bool,
    /// A deliberate bug to enable, to show that the checker detects it.
    pub broken: Option<Broken>,
}

impl WorkerConfig {
    /// Returns the command-line arguments that start the `chaos` binary as a worker with these settings.
    pub(super) fn to_args(&self) -> Vec<OsString> {
        let mut args: Vec<OsString> = vec!["worker".into()];
        for (name, value) in [
            ("--number", self.number.to_string()),
            ("--life", self.life.to_string()),
            ("--seed", self.seed.to_string()),
            ("--records", self.records.to_string()),
            ("--adapter", if self.adapter == Adapter::Fred { "fred" } else { "redis-rs" }.to_owned()),
        ] {
            args.extend([name.into(), value.into()]);
        }
        if self.fenced {
            args.push("--fenced".into());
        }
        args.extend(self.broken.map(|broken| match broken {
            Broken::OwnLocks => "--own-locks".into(),
            Broken::TrustsRestarts => "--trust-restarted-servers".into(),
        }));
        args.extend(["--folder".into(), self.folder.clone().into()]);
        args.extend(self.nodes.iter().map(OsString::from));
        args
    }
}

/// Runs the worker loop until standard input is closed. The pipe also closes when the parent process dies, so
/// workers do not outlive their run.
///
/// # Errors
///
/// Returns an error if the lock manager cannot be built, or if a history or record file cannot be accessed.
pub fn work(config: &WorkerConfig) -> io::Result<()> {
    let should_exit = Arc::new(AtomicBool::new(false));
    let exit_flag = should_exit.clone();
    thread::spawn(move || {
        let _ = io::stdin().read_to_end(&mut Vec::new());
        exit_flag.store(true, Ordering::Relaxed);
        // The main thread should now finish its operation and exit. If a request hangs, force the exit.
        thread::sleep(EXIT_GRACE_PERIOD);
        process::exit(1);
    });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let redlock = config.adapter.manager_of(config.nodes.iter().cloned());
        let redlock = if config.fenced { redlock.fenced() } else { redlock };
        let trusts_restarts = config.broken == Some(Broken::TrustsRestarts);
        let redlock = if trusts_restarts { redlock.trust_restarted_servers() } else { redlock }.build();
        let mut worker = Worker::new(config, redlock.map_err(io::Error::other)?)?;
        while !should_exit.load(Ordering::Relaxed) {
            worker.operation().await?;
        }
        Ok(())
    })
}

/// A client that increments records under their locks, and logs its history.
pub(crate) struct Worker<'a> {
    config: &'a WorkerConfig,
    redlock: Redlock,
    history: History,
    /// A file that the worker locks with `flock` while it writes a record. The parent process takes the same
    /// file lock before it pauses the worker, so a pause never falls between the validity check and the
    /// write.
    busy: File,
    rng: ChaCha8Rng,
    /// The ID of the current hold. Bits 48 and up identify the worker, bits 32 to 47 count its restarts, and
    /// the low 32 bits count its operations.
    hold: u64,
}

impl<'a> Worker<'a> {
    /// Creates a worker that locks through `redlock`, regardless of the nodes that `config` lists.
    pub(crate) fn new(config: &'a WorkerConfig, redlock: Redlock) -> io::Result<Self> {
        Ok(Self {
            config,
            redlock,
            history: History::open(&config.folder, config.number)?,
            busy: File::create(busy_path(&config.folder, config.number))?,
            rng: ChaCha8Rng::seed_from_u64(config.seed ^ (config.life << 32) ^ config.number as u64),
            hold: ((config.number as u64 + 1) << 48) | (config.life << 32),
        })
    }

    /// Tries to lock a random resource and increment its record, either with `using` or with a plain `Lock`.
    pub(crate) async fn operation(&mut self) -> io::Result<()> {
        self.hold += 1;
        let resource = self.rng.random_range(0..self.config.records);
        let since = now();
        let name = match self.config.broken {
            // Deliberate bug: no other worker locks this name, so the record is unprotected.
            Some(Broken::OwnLocks) => format!("chaos:{resource}:{}", self.config.number),
            _ => format!("chaos:{resource}"),
        };
        let request = self.redlock.lock(name, ttl_of(resource));
        let request = request
            .retry_delay(Duration::from_millis(40))
            .retry_jitter(Duration::from_millis(30))
            .retry_count(self.rng.random_range(0..20))
            .acquire_timeout(Duration::from_secs(2));
        if self.rng.random_bool(0.25) {
            let history = &mut self.history;
            let (hold, rng, config, busy) = (self.hold, &mut self.rng, self.config, &self.busy);
            let long = rng.random_bool(0.2);
            let think = rng.random_range(if long { 500..3_000 } else { 0..60 });
            let mut logged = Ok(());
            let written = &mut logged;
            let used = request
                .using(|lease| async move {
                    let mut holding = EndHoldOnDrop(Holding { history, hold, busy, config, resource });
                    *written = holding.0.critical_section(&lease, since, think).await;
                })
                .await;
            logged?;
            let outcome = used.as_ref().map_or_else(outcome, |()| Outcome::Done);
            self.log_request(Verb::Lock, since, outcome, used.as_ref().err().map_or(&[], replies_of))?;
        } else {
            match request.await {
                Ok(lock) => {
                    self.log_request(Verb::Lock, since, Outcome::Done, lock.replies())?;
                    self.hold(lock, since, resource).await?;
                }
                Err(error) => self.log_request(Verb::Lock, since, outcome(&error), replies_of(&error))?,
            }
        }
        self.think(0..30).await;
        Ok(())
    }

    /// Increments the record under `lock`, sometimes extending the lock first. Then unlocks, drops or forgets
    /// the lock.
    async fn hold(&mut self, mut lock: Lock, since: Duration, resource: usize) -> io::Result<()> {
        let lease = lock.lease();
        self.holding(resource).log_acquired(&lease, since)?;
        let read = record::read(&self.config.folder, resource)?;
        self.think(0..60).await;
        while self.rng.random_bool(0.3) {
            let ttl = self.rng.random_range(MIN_TTL..=ttl_of(resource));
            let since = now();
            match lock.extend(ttl).await {
                Ok(()) => {
                    self.holding(resource).log_expiry(&lease)?;
                    self.log_request(Verb::Extend, since, Outcome::Done, &[])?;
                }
                Err(error) => self.log_request(Verb::Extend, since, outcome(&error), replies_of(&error))?,
            }
            self.think(0..300).await;
        }
        self.holding(resource).write(&lease, read)?;
        self.think(0..20).await;
        self.history.log(self.hold, Event::Over)?;
        match self.rng.random_range(0..20) {
            0 => lock.forget(),
            1 => drop(lock),
            _ => {
                let since = now();
                let unlocked = confirmed(lock.unlock().await);
                let outcome = unlocked.as_ref().map_or_else(outcome, |_| Outcome::Done);
                self.log_request(
                    Verb::Unlock,
                    since,
                    outcome,
                    unlocked.as_ref().err().map_or(&[], replies_of),
                )?;
            }
        }
        Ok(())
    }

    fn holding(&mut self, resource: usize) -> Holding<'_> {
        let Self { history, hold, busy, config, .. } = self;
        Holding { history, hold: *hold, busy, config, resource }
    }

    /// Logs a finished request, including which nodes failed or replied too late.
    fn log_request(
        &mut self,
        what: Verb,
        since: Duration,
        outcome: Outcome,
        replies: &[NodeReply],
    ) -> io::Result<()> {
        let failed = |reply: &&NodeReply| matches!(reply.outcome, NodeOutcome::Failed(_) | NodeOutcome::Late);
        let failed = replies.iter().filter(failed).map(|reply| reply.node).collect();
        self.history.log(self.hold, Event::Asked { what, since, outcome, failed })
    }

    async fn think(&mut self, millis: Range<u64>) {
        let millis = self.rng.random_range(millis);
        tokio::time::sleep(Duration::from_millis(millis)).await;
    }
}

/// The state that a worker needs to update a record and log its progress while it holds a lock.
struct Holding<'a> {
    history: &'a mut History,
    hold: u64,
    busy: &'a File,
    config: &'a WorkerConfig,
    resource: usize,
}

/// Logs the end of a hold when dropped. `using` cancels its closure if the lock is lost, so a statement at
/// the end of the closure would not always run.
struct EndHoldOnDrop<'a>(Holding<'a>);

impl Drop for EndHoldOnDrop<'_> {
    fn drop(&mut self) {
        // Ignoring an error cannot hide a violation: without this entry, the checker assumes that the worker
        // relied on the lock until it expired.
        let _ = self.0.history.log(self.0.hold, Event::Over);
    }
}

impl Holding<'_> {
    /// Does the work that `Redlock::using` protects: reads the record, waits for `think` milliseconds, and
    /// writes the record. Background extensions keep moving the lock's expiry, so this logs the current
    /// expiry every 100 ms.
    async fn critical_section(&mut self, lease: &Lease, since: Duration, think: u64) -> io::Result<()> {
        self.log_acquired(lease, since)?;
        let read = record::read(&self.config.folder, self.resource)?;
        let mut left = think;
        while left > 0 {
            let part = left.min(100);
            tokio::time::sleep(Duration::from_millis(part)).await;
            left -= part;
            self.log_expiry(lease)?;
        }
        self.write(lease, read)
    }

    fn log_acquired(&mut self, lease: &Lease, since: Duration) -> io::Result<()> {
        let at = now();
        let until = at + lease.remaining();
        let (resource, fence) = (self.resource, lease.fence());
        self.history.log_at(now(), self.hold, Event::Won { resource, since, until, fence })
    }

    fn log_expiry(&mut self, lease: &Lease) -> io::Result<()> {
        let at = now();
        let left = lease.remaining();
        if left.is_zero() {
            return Ok(());
        }
        self.history.log_at(at, self.hold, Event::Until { until: at + left })
    }

    /// Writes `read + 1` to the record, unless the lock is about to expire. This deliberately does not check
    /// that the record still contains `read`, because the test relies on the lock alone to ensure that.
    fn write(&mut self, lease: &Lease, read: u64) -> io::Result<()> {
        flock(self.busy, FlockOperation::LockExclusive)?;
        if lease.remaining() > MIN_VALIDITY_TO_WRITE {
            self.history.log(self.hold, Event::Writing { read })?;
            record::write(&self.config.folder, self.resource, self.config.number, read + 1)?;
            // Take the timestamp before checking the lease. Otherwise, a stall between the two could make a
            // valid write appear to follow the next holder's write.
            let at = now();
            self.history.log_at(at, self.hold, Event::Wrote { was_valid: lease.is_valid() })?;
        } else {
            self.history.log(self.hold, Event::Kept)?;
        }
        flock(self.busy, FlockOperation::Unlock)?;
        Ok(())
    }
}

fn ttl_of(resource: usize) -> Duration {
    TTLS[resource % TTLS.len()]
}

fn outcome(error: &Error) -> Outcome {
    match error {
        Error::Contended(_) => Outcome::Contended,
        Error::NoQuorum(_) => Outcome::NoQuorum,
        Error::Lost(_) => Outcome::Lost,
        _ => Outcome::Rejected,
    }
}

fn replies_of(error: &Error) -> &[NodeReply] {
    error.report().map_or(&[], |report| &report.replies)
}

/// Returns the path of the file that a worker locks with `flock` while it must not be paused.
pub(super) fn busy_path(folder: &Path, worker: usize) -> PathBuf {
    folder.join(format!("busy-{worker}"))
}

/// A worker starts to write a record only if its lock remains valid for longer than this.
const MIN_VALIDITY_TO_WRITE: Duration = Duration::from_millis(30);
/// How long a worker may take to finish its last operation after it has been told to exit.
const EXIT_GRACE_PERIOD: Duration = Duration::from_secs(20);

impl Drop for Worker<'_> {
    fn drop(&mut self) {
        // Only a running worker needs this file, so a failure to remove it is harmless.
        let _ = fs::remove_file(busy_path(&self.config.folder, self.config.number));
    }
}
