//! Keeps the clients of a deployment busy, and records what they observe.
//!
//! Each client has one lock manager, which several tasks share, so that many requests are in flight on one
//! connection. Some tasks are chaos workers. The others are *canaries*, which try names whose state is known:
//! a new name must be free, and a name that stays held must never be granted.

use std::{
    collections::HashMap,
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use rand::{RngExt, SeedableRng, rngs::ChaCha8Rng};
use redlock_core::{Error, Lock, Redlock, TokioRuntime};
use tokio::{
    runtime::Builder,
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{Deployment, RESOURCES, client::Client, name_of};
use crate::{
    harness::{ms, s, server::Server},
    stress::chaos::{Entry, Verdict, WorkerConfig, check, history, now, record, worker::Worker},
};

/// The running clients of one deployment.
pub(super) struct Load {
    shared: Arc<Shared>,
    thread: JoinHandle<io::Result<()>>,
}

/// What the clients observed during a run.
#[derive(Default)]
pub(super) struct Results {
    /// The merged history of the workers.
    pub(super) entries: Vec<Entry>,
    pub(super) verdict: Verdict,
    pub(super) canary_calls: u64,
    pub(super) intrusions: Vec<Intrusion>,
    /// The problems that no failover can excuse.
    pub(super) complaints: Vec<String>,
}

/// A canary has acquired a name that stays held.
pub(super) struct Intrusion {
    pub(super) client: String,
    pub(super) resource: usize,
    pub(super) at: Duration,
}

struct Shared {
    clients: Vec<Client>,
    seed: u64,
    folder: PathBuf,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    should_stop: bool,
    /// The progress of the canaries, for each client and resource.
    progress: Vec<[Progress; RESOURCES]>,
    results: Results,
}

#[derive(Clone, Default)]
struct Progress {
    /// When the latest successful attempt on a free name began.
    succeeded: Duration,
    last_error: String,
}

impl Load {
    /// Starts the clients on a new runtime.
    pub(super) fn start(clients: Vec<Client>, seed: u64, folder: &Path) -> io::Result<Self> {
        (0..RESOURCES).try_for_each(|resource| record::create(folder, resource))?;
        let state = State { progress: vec![Default::default(); clients.len()], ..State::default() };
        let shared = Arc::new(Shared { clients, seed, folder: folder.to_owned(), state: Mutex::new(state) });
        // Use several threads, because on a busy machine a single thread gets so little CPU time that
        // reconnecting times out.
        let runtime =
            Builder::new_multi_thread().worker_threads(shared.clients.len()).enable_all().build()?;
        let thread = thread::spawn({
            let shared = shared.clone();
            move || runtime.block_on(shared.run_clients())
        });
        Ok(Self { shared, thread })
    }

    /// Waits until each client that `is_expected` selects has acquired a new lock on every resource. Records
    /// a complaint about each client that has not done so after `RECOVERY_LIMIT`.
    pub(super) fn expect_recovery(
        &self,
        deployment: &dyn Deployment,
        after: &str,
        is_expected: impl Fn(&Client) -> bool,
    ) {
        let (since, start) = (now(), Instant::now());
        let stuck_clients = || -> Vec<(usize, String)> {
            let state = self.shared.state();
            let clients = self.shared.clients.iter().zip(&state.progress);
            let complaint = |(client, progress): (&Client, &[Progress; RESOURCES])| {
                let resource = progress.iter().position(|progress| progress.succeeded < since)?;
                let error = &progress[resource].last_error;
                Some((resource, format!("{} did not recover after {after}: {error}", client.name())))
            };
            clients.filter(|(client, _)| is_expected(client)).filter_map(complaint).collect()
        };
        while !stuck_clients().is_empty() && start.elapsed() < RECOVERY_LIMIT && !self.thread.is_finished() {
            thread::sleep(ms(20));
        }
        // Write only once for each resource, because a write can take seconds to time out.
        let mut writes = HashMap::new();
        for (resource, complaint) in stuck_clients() {
            let primary = deployment.primary_of(resource);
            let write = writes.entry(resource).or_insert_with(|| describe_plain_write(primary, resource));
            self.shared.state().results.complaints.push(format!("{complaint}; {write}"));
        }
    }

    pub(super) fn has_complaints(&self) -> bool {
        !self.shared.state().results.complaints.is_empty()
    }

    /// Stops the clients, and checks the workers' histories.
    pub(super) fn finish(self) -> io::Result<Results> {
        let Self { shared, thread } = self;
        shared.state().should_stop = true;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        let mut results = std::mem::take(&mut shared.state().results);
        for worker in 0..shared.clients.len() * WORKERS_PER_CLIENT {
            results.entries.extend(history::read(&shared.folder, worker)?);
        }
        results.entries.sort_by_key(|entry| entry.at);
        let records = (0..RESOURCES).map(|resource| record::read(&shared.folder, resource));
        results.verdict = check(&results.entries, &records.collect::<io::Result<Vec<_>>>()?);
        if results.verdict.holds == 0 {
            results.complaints.push("the workers acquired no lock".to_owned());
        }
        Ok(results)
    }
}

impl Shared {
    /// Acquires the locks that stay held, runs all tasks until the run ends, and releases those locks.
    async fn run_clients(self: Arc<Self>) -> io::Result<()> {
        let holder = manager(&self.clients[0]).await?;
        let mut held = Vec::new();
        for resource in 0..RESOURCES {
            let request = holder.lock(held_name(resource), s(7 * 24 * 3_600));
            held.push(request.acquire_timeout(RECOVERY_LIMIT).await.map_err(io::Error::other)?);
        }
        let mut tasks = JoinSet::new();
        for (position, client) in self.clients.iter().enumerate() {
            let redlock = manager(client).await?;
            for number in position * WORKERS_PER_CLIENT..(position + 1) * WORKERS_PER_CLIENT {
                tasks.spawn(self.clone().work(position, number, redlock.clone()));
            }
            for resource in 0..RESOURCES {
                tasks.spawn(self.clone().canary(position, resource, redlock.clone()));
            }
        }
        tasks.join_all().await.into_iter().collect::<io::Result<()>>()?;
        for lock in held {
            // Any other error proves nothing, because a busy machine can exceed the node timeout.
            if let Err(Error::Lost(_)) = lock.unlock().await {
                self.complain(0, "has lost a lock that should have stayed held");
            }
        }
        Ok(())
    }

    /// Runs the chaos worker with this number until the run ends.
    async fn work(self: Arc<Self>, client: usize, number: usize, redlock: Redlock) -> io::Result<()> {
        let config = WorkerConfig {
            number,
            life: 0,
            seed: self.seed,
            adapter: self.clients[client].adapter(),
            folder: self.folder.clone(),
            records: RESOURCES,
            nodes: Vec::new(),
            fenced: false,
            broken: None,
        };
        let mut worker = Worker::new(&config, redlock)?;
        while !self.state().should_stop {
            self.unless_hung(client, worker.operation()).await.transpose()?;
        }
        Ok(())
    }

    /// Tries a new name and the held name of `resource` together, until the run ends.
    async fn canary(self: Arc<Self>, client: usize, resource: usize, redlock: Redlock) -> io::Result<()> {
        let mut rng = ChaCha8Rng::seed_from_u64(self.seed ^ (client * RESOURCES + resource) as u64);
        for number in 0_u64.. {
            if self.state().should_stop {
                break;
            }
            let name = format!("{{{}}}:free:{client}:{number}", name_of(resource));
            // A second attempt could be refused by the key of a first attempt whose reply was lost.
            let request = redlock.try_lock(name, s(10)).max_attempts(1);
            let request = match rng.random_range(0..8) {
                0 => request.shared(),
                1 => request.note("canary"),
                _ => request,
            };
            let free = async {
                let since = now();
                self.record_free(client, resource, since, request.await).await;
            };
            let held = async {
                if let Ok(lock) = redlock.try_lock(held_name(resource), s(10)).max_attempts(1).await {
                    let intrusion = Intrusion { client: self.clients[client].name(), resource, at: now() };
                    self.state().results.intrusions.push(intrusion);
                    drop(lock);
                }
            };
            self.unless_hung(client, async { tokio::join!(free, held) }).await;
            self.state().results.canary_calls += 2;
            // Wake all canaries at the same moments, so that their requests are in flight together.
            sleep(ms(CANARY_INTERVAL_MS - u64::from(now().subsec_millis()) % CANARY_INTERVAL_MS)).await;
        }
        Ok(())
    }

    /// Records the result of an attempt on a free name that began at `since`, and releases the lock.
    async fn record_free(
        &self,
        client: usize,
        resource: usize,
        since: Duration,
        result: Result<Lock, Error>,
    ) {
        match result {
            Ok(lock) => {
                self.state().progress[client][resource].succeeded = since;
                drop(lock.unlock().await);
            }
            Err(error @ Error::NoQuorum(_)) => {
                self.state().progress[client][resource].last_error = error.to_string();
            }
            Err(error @ Error::Contended(_)) => {
                self.complain(client, &format!("reported a free name as held: {error}"));
            }
            Err(error) => self.complain(client, &format!("gave up on a free name: {error}")),
        }
    }

    /// Runs `calls`, or records a complaint if they take longer than `CALL_LIMIT`.
    async fn unless_hung<T>(&self, client: usize, calls: impl Future<Output = T>) -> Option<T> {
        let output = timeout(CALL_LIMIT, calls).await.ok();
        if output.is_none() {
            self.complain(client, &format!("has a call that did not return within {CALL_LIMIT:?}"));
        }
        output
    }

    fn complain(&self, client: usize, what: &str) {
        self.state().results.complaints.push(format!("{} {what}", self.clients[client].name()));
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn manager(client: &Client) -> io::Result<Redlock> {
    let node = client.connect().await.map_err(io::Error::other)?;
    // The default timeout for these short TTLs is less than a busy machine needs for one burst of canaries.
    Redlock::builder(TokioRuntime::current()).node(node).node_timeout(s(2)).build().map_err(io::Error::other)
}

/// Writes a key in the slot of `resource` over a new connection to `primary`, and describes the result. If
/// the write succeeds quickly, a client that does not recover is faulty or short of CPU time.
fn describe_plain_write(primary: &Server, resource: usize) -> String {
    let (key, start) = (format!("{{{}}}:plain", name_of(resource)), Instant::now());
    let outcome = match primary.try_command::<()>(&["SET", &key, ""]) {
        Ok(()) => format!("wrote {key} in {:.1?}", start.elapsed()),
        Err(error) if error.is_timeout() => format!("could not write {key} within {:.1?}", start.elapsed()),
        Err(error) => format!("could not write {key}: {error}"),
    };
    format!("a new plain connection to the primary {} {outcome}", primary.address())
}

fn held_name(resource: usize) -> String {
    format!("{{{}}}:held", name_of(resource))
}

const WORKERS_PER_CLIENT: usize = 2;
/// How often each canary tries its two names.
const CANARY_INTERVAL_MS: u64 = 50;
/// How long a client may take to lock again after an operation. The limit allows for a busy machine.
const RECOVERY_LIMIT: Duration = Duration::from_secs(30);
/// The time after which a canary or a worker's operation counts as hung. Each normally takes a few seconds at
/// most.
const CALL_LIMIT: Duration = Duration::from_secs(30);
