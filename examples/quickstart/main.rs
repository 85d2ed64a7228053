//! A demo in which six workers compete for one lock while two of the five servers fail. The lock protects a
//! shared counter. Each worker reads the counter, sleeps, and writes it back increased by one, so an update
//! would be lost if two workers held the lock at once.
//!
//! ```text
//! cargo run --example quickstart
//! cargo run --example quickstart -- --details
//! cargo run --example quickstart -- redis://127.0.0.1:7001 redis://127.0.0.1:7002 redis://127.0.0.1:7003
//! ```
//!
//! By default, the example uses in-memory servers, pauses one of them and shuts down another. If you
//! pass server URLs, the example causes no failures itself. You can pause, resume or kill the servers while
//! it runs, and watch the effect. As always with Redlock, a server that has lost its data must stay down for
//! one TTL (1 s here) before it restarts.
//!
//! At the end, the example verifies that no two workers held the lock at the same time and that no update was
//! lost. It also prints timings, which show that a successful attempt takes no longer while servers are down.
//! `--details` adds every acquisition with the servers' votes, every release, and more timings.
//!
//! The exit code is 0 on success, 1 if a check or a worker fails, and 2 if an argument is invalid.

mod proof;
mod summary;
mod timeline;
mod watch;

use std::{
    env,
    error::Error,
    process::{self, ExitCode},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, SystemTime},
};

use redlock_redis_rs::{LockBackend, MemoryBackend, RedisBackend, Redlock, TokioRuntime};
use tokio::{task::JoinSet, time::sleep};

use crate::{
    proof::{Proof, Span},
    summary::{Hold, Summary},
    timeline::{Timeline, ordinal},
    watch::{Health, ObservedNode},
};

const WORKERS: [&str; 6] = ["worker 1", "worker 2", "worker 3", "worker 4", "worker 5", "worker 6"];
/// The number of times that each worker acquires the lock.
const HOLDS_PER_WORKER: usize = 4;
const TOTAL_HOLDS: usize = WORKERS.len() * HOLDS_PER_WORKER;

const TTL: Duration = Duration::from_secs(1);
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(20);

type BoxError = Box<dyn Error + Send + Sync>;

#[tokio::main]
async fn main() -> ExitCode {
    let arguments = env::args_os().skip(1).map(|argument| argument.to_string_lossy().into_owned());
    let run = match Run::new(arguments) {
        Ok(run) => Arc::new(run),
        Err(error) => {
            eprintln!("quickstart: {error}");
            return ExitCode::from(2);
        }
    };
    let (holds, failures) = run.clone().run_workers().await;
    for failure in &failures {
        println!("{failure}");
    }
    let proof = run.proof(&holds);
    println!("\n{}{proof}", run.summary(&holds));
    if proof.is_valid() && failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// The state that all workers share during one run of the demo.
struct Run {
    redlock: Redlock,
    resource: String,
    /// The counter that the lock protects. Workers load and store it in separate steps, so that the lock is
    /// the only thing that prevents lost updates.
    counter: AtomicUsize,
    timeline: Arc<Timeline>,
    health: Arc<Health>,
    /// The in-memory nodes, in which the example causes failures. The list is empty if it uses real servers.
    memory_nodes: Vec<MemoryBackend>,
    /// The number of times that the lock has been acquired so far, which decides when the nodes fail.
    acquisitions: AtomicUsize,
}

impl Run {
    fn new(arguments: impl Iterator<Item = String>) -> Result<Self, BoxError> {
        let (options, urls): (Vec<_>, Vec<_>) = arguments.partition(|argument| argument.starts_with('-'));
        if options.iter().any(|option| option != "--details") {
            return Err("unknown option. Usage: quickstart [--details] [URL...]".into());
        }
        let runtime = TokioRuntime::current();
        let mut memory_nodes = Vec::new();
        let mut nodes: Vec<Arc<dyn LockBackend>> = Vec::new();
        for (position, url) in (1..).zip(&urls) {
            // An error names the server by its position, because its URL may contain a password.
            let node =
                RedisBackend::open(url.as_str()).map_err(|error| format!("server {position}: {error}"))?;
            nodes.push(Arc::new(node));
        }
        if nodes.is_empty() {
            memory_nodes.extend(["a", "b", "c", "d", "e"].map(|letter| memory_node(letter, &runtime)));
            nodes.extend(memory_nodes.iter().map(|node| Arc::new(node.clone()) as Arc<dyn LockBackend>));
        }

        let names = nodes.iter().map(|node| node.name().unwrap_or_default().to_owned()).collect();
        let timeline = Arc::new(Timeline::new(names, urls.is_empty(), !options.is_empty()));
        let health = Arc::new(Health::new(timeline.clone()));
        let observed =
            (0..).zip(nodes).map(|(position, node)| ObservedNode::new(node, position, health.clone()));
        let redlock = Redlock::builder(runtime).nodes(observed).build()?;

        timeline.begin(WORKERS.len(), HOLDS_PER_WORKER);
        let (resource, acquisitions) = (unique_name("quickstart:counter"), AtomicUsize::new(0));
        Ok(Self {
            redlock,
            resource,
            counter: AtomicUsize::new(0),
            timeline,
            health,
            memory_nodes,
            acquisitions,
        })
    }

    /// Runs all workers to completion. Returns a record of each time the lock was held, sorted by start time,
    /// and an error message for each worker that failed.
    async fn run_workers(self: Arc<Self>) -> (Vec<Hold>, Vec<String>) {
        let mut workers = JoinSet::new();
        for (worker, name) in WORKERS.iter().enumerate() {
            let run = self.clone();
            workers.spawn(async move {
                let mut holds = Vec::new();
                let outcome = run.run_worker(worker, &mut holds).await;
                (holds, outcome.map_err(|error| format!("{name} gave up: {error}")))
            });
        }
        let (mut holds, mut failures) = (Vec::new(), Vec::new());
        while let Some(finished) = workers.join_next().await {
            match finished {
                Ok((mut worker_holds, outcome)) => {
                    holds.append(&mut worker_holds);
                    failures.extend(outcome.err());
                }
                Err(panicked) => failures.push(format!("a worker panicked: {panicked}")),
            }
        }
        holds.sort_by_key(|hold| hold.span.from);
        (holds, failures)
    }

    fn proof(&self, holds: &[Hold]) -> Proof {
        let spans: Vec<Span> = holds.iter().map(|hold| hold.span).collect();
        Proof::new(&spans, self.counter.load(Ordering::Acquire), TOTAL_HOLDS)
    }

    fn summary<'a>(&'a self, holds: &'a [Hold]) -> Summary<'a> {
        Summary { workers: &WORKERS, holds, health: &self.health, timeline: &self.timeline }
    }

    /// Increments the counter `HOLDS_PER_WORKER` times under the lock, and records each turn in `holds`.
    async fn run_worker(&self, worker: usize, holds: &mut Vec<Hold>) -> Result<(), BoxError> {
        let (timeline, name) = (&self.timeline, WORKERS[worker]);
        for turn in 0..HOLDS_PER_WORKER {
            let requested_at = timeline.now();
            let lock = self
                .redlock
                .lock(&self.resource, TTL)
                .retry_forever()
                .acquire_timeout(ACQUIRE_TIMEOUT)
                .retry_delay(Duration::from_millis(15))
                .retry_jitter(Duration::from_millis(10))
                .await?;
            let from = timeline.now();
            let round_time = lock.took();
            let attempt = ordinal(lock.attempts());
            timeline.detail(from, name, &format!("acquires, {attempt} attempt"), lock.replies());
            self.inject_faults();

            let seen = self.counter.load(Ordering::Acquire);
            sleep(varied_delay(worker, turn)).await;
            // If this worker was delayed until its lock expired, another worker may hold the lock now, so
            // this worker must not write.
            if !lock.is_valid() {
                return Err("the lock expired before the counter was written".into());
            }
            self.counter.store(seen + 1, Ordering::Release);

            // Record the end time before sending the release. The next worker can acquire the lock before
            // `unlock` returns, so a later timestamp could look like an overlap.
            let to = timeline.now();
            let span = Span { from, to };
            timeline.detail(to, name, &format!("releases after {} ms", span.length().as_millis()), &[]);
            holds.push(Hold { worker, requested_at, span, round_time });
            match lock.unlock().await {
                Ok(redlock_redis_rs::UnlockOutcome::Unconfirmed { reason, .. }) => {
                    timeline.log(timeline.now(), name, &format!("cannot confirm the release: {reason}"));
                }
                Ok(_) => {}
                Err(_) => timeline.log(timeline.now(), name, "had lost the lock before releasing it"),
            }
            // Pause, so that this worker does not acquire the lock again before the other workers notice that
            // it is free.
            sleep(varied_delay(worker + 1, turn)).await;
        }
        Ok(())
    }

    /// Pauses node b after a third of all acquisitions, and shuts down node d after two thirds. Workers call
    /// this method while they hold the lock, so the first request to fail on the node is a release.
    fn inject_faults(&self) {
        let [_, b, _, d, _] = &self.memory_nodes[..] else { return };
        let acquisitions = self.acquisitions.fetch_add(1, Ordering::Relaxed) + 1;
        if acquisitions == TOTAL_HOLDS / 3 {
            b.stop();
            self.timeline.log(
                self.timeline.now(),
                b.name().unwrap_or_default(),
                "is frozen, and stops replying",
            );
        } else if acquisitions == 2 * TOTAL_HOLDS / 3 {
            d.shut_down();
            self.timeline.log(self.timeline.now(), d.name().unwrap_or_default(), "is shut down");
        }
    }
}

/// Creates an in-memory node with a simulated round-trip time of 2 ms.
fn memory_node(letter: &str, runtime: &TokioRuntime) -> MemoryBackend {
    let node = MemoryBackend::new(runtime.clone()).with_name(format!("server {letter}"));
    node.delay_requests(Duration::from_millis(1));
    node.delay_replies(Duration::from_millis(1));
    node
}

/// Appends the process ID and the current time to `name`, so that concurrent runs use different locks.
fn unique_name(name: &str) -> String {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    format!("{name}:{}-{}", process::id(), now.as_micros())
}

/// Returns a delay between 20 and 60 ms that varies with the worker and the turn.
fn varied_delay(worker: usize, turn: usize) -> Duration {
    let extra_millis = (worker * 13 + turn * 17) % 41;
    Duration::from_millis(20 + extra_millis as u64)
}

#[cfg(test)]
#[tokio::test(start_paused = true)]
async fn mutual_exclusion_holds_while_two_of_five_nodes_fail() {
    let run = Arc::new(Run::new(std::iter::empty()).unwrap());
    let (holds, failures) = run.clone().run_workers().await;
    let proof = run.proof(&holds);
    assert!(proof.is_valid() && failures.is_empty(), "{proof}, {failures:?}");
    assert_eq!(run.health.down(run.timeline.now()), [1, 3].into(), "{:?}", run.health.changes());

    let text = format!("{}{proof}", run.summary(&holds));
    assert!(text.lines().count() <= 30 && text.lines().all(|line| line.len() <= 100), "{text}");
    assert!(text.ends_with("no two workers ever held the lock at the same time."), "{text}");
}
