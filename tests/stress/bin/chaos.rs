//! The command-line program for the chaos test, which checks mutual exclusion on real servers while faults
//! are injected. It starts copies of itself as worker processes, using the hidden `worker` subcommand. At the
//! end it prints statistics, and exits with a failure status if it found a violation or another problem.

use std::{
    env,
    path::PathBuf,
    process::ExitCode,
    thread,
    time::{Duration, Instant},
};

use clap::{Args, Parser, Subcommand, ValueEnum};
use indicatif::{ProgressBar, ProgressStyle};
use redlock_tests::{
    harness::adapter::Adapter,
    seed,
    stress::chaos::{self, Broken, Faults, Plan, Report, WorkerConfig, work},
};

/// Runs worker processes that compete for locks on real servers while faults are injected, and checks that no
/// update is lost.
#[derive(Debug, Parser)]
struct Arguments {
    #[command(subcommand)]
    role: Option<Role>,
    #[command(flatten)]
    run: Run,
}

#[derive(Debug, Args)]
struct Run {
    /// How long to inject faults, in seconds
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// The number of worker processes
    #[arg(long, default_value_t = 8)]
    workers: usize,
    /// The number of Redis servers
    #[arg(long, default_value_t = 5)]
    nodes: usize,
    /// The Redis client libraries, assigned to the workers in round-robin order
    #[arg(long, value_delimiter = ',', default_value = "redis-rs,fred")]
    adapters: Vec<Client>,
    /// The seed for the random choices of faults and workers: a number, or `random`
    #[arg(long, default_value = "0", value_parser = seed)]
    seed: u64,
    /// The faults to inject: `all` (every survivable fault), `none`, or comma-separated names; `-name`
    /// excludes a fault
    #[arg(long, default_value = "all", allow_hyphen_values = true)]
    faults: Faults,
    /// Give every lock a fencing token, and check that the tokens are unique and in order
    #[arg(long)]
    fenced: bool,
    #[command(flatten)]
    bugs: Bugs,
    /// The file to save the merged history in [default: a temporary file, only if the run fails]
    #[arg(long)]
    history: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
enum Role {
    /// Runs one worker process (used internally)
    #[command(hide = true)]
    Worker(WorkerArguments),
}

#[derive(Debug, Args)]
struct WorkerArguments {
    #[arg(long)]
    number: usize,
    #[arg(long)]
    life: u64,
    #[arg(long)]
    seed: u64,
    #[arg(long)]
    adapter: Client,
    #[arg(long)]
    folder: PathBuf,
    #[arg(long)]
    records: usize,
    #[arg(long)]
    fenced: bool,
    #[command(flatten)]
    bugs: Bugs,
    nodes: Vec<String>,
}

#[derive(Debug, Args)]
#[group(multiple = false)]
struct Bugs {
    /// Make each worker lock a different name, a deliberate bug that the checker must detect
    #[arg(long)]
    own_locks: bool,
    /// Turn the default restart guard off, so that the fault `forget` can cause two holders
    #[arg(long)]
    trust_restarted_servers: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Client {
    RedisRs,
    Fred,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let done = match arguments.role {
        Some(Role::Worker(arguments)) => work(&worker_config(arguments)).map(|()| true),
        None => run(&arguments.run),
    };
    match done {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("chaos: {error}");
            ExitCode::FAILURE
        }
    }
}

#[allow(clippy::print_stdout)]
fn run(arguments: &Run) -> std::io::Result<bool> {
    println!("seed {}", arguments.seed);
    let folder = tempfile::TempDir::new()?;
    let plan = Plan {
        length: Duration::from_secs(arguments.seconds),
        calm: CALM,
        recovery_timeout: RECOVERY_TIMEOUT,
        seed: arguments.seed,
        workers: arguments.workers,
        nodes: arguments.nodes,
        adapters: arguments.adapters.iter().map(|client| client.adapter()).collect(),
        fenced: arguments.fenced,
        faults: arguments.faults.0.clone(),
        broken: arguments.bugs.broken(),
        folder: folder.path().to_owned(),
    };
    let program = env::current_exe()?;
    let bar = ProgressBar::new(arguments.seconds)
        .with_style(ProgressStyle::with_template("{bar:40} {pos} of {len} s").expect("a valid template"));
    let start = Instant::now();
    let report = thread::scope(|scope| {
        let running = scope.spawn(|| chaos::run(&plan, &program));
        while !running.is_finished() {
            bar.set_position(start.elapsed().as_secs());
            thread::sleep(Duration::from_millis(200));
        }
        running.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })?;
    bar.finish_and_clear();
    print(&report, start.elapsed());
    let history_path = arguments.history.clone().or_else(|| {
        (!report.is_good()).then(|| env::temp_dir().join(format!("chaos-{}.jsonl", std::process::id())))
    });
    if let Some(history_path) = history_path {
        chaos::save_history(&report.entries, &history_path)?;
        println!("the history is in {}", history_path.display());
    }
    Ok(report.is_good())
}

#[allow(clippy::print_stdout)]
fn print(report: &Report, took: Duration) {
    let verdict = &report.verdict;
    println!("{:.0} s", took.as_secs_f64());
    for (outcome, number) in &verdict.requests {
        println!("{:>14} {number:>10}", format!("{outcome:?}"));
    }
    println!("{:>14} {:>10}", "holds", verdict.holds);
    println!("{:>14} {:>10}", "updates", verdict.writes);
    println!("{:>14} {:>10}  after the validity: a lock cannot prevent it", "late", verdict.late);
    println!("{:>14} {:>10}  killed while it wrote", "uncertain", verdict.uncertain);
    println!("{:>14} {:>10}", "violations", verdict.violations.len());
    println!("\n{:>14} {:>10}  requests or holds that it affected", "fault", "struck");
    for (fault, times_injected, affected) in &report.faults {
        println!("{fault:>14} {times_injected:>10}  {affected:>10}");
    }
    for violation in verdict.violations.iter().take(20) {
        println!("VIOLATION {violation}");
    }
    for complaint in &report.complaints {
        println!("WRONG {complaint}");
    }
}

fn worker_config(arguments: WorkerArguments) -> WorkerConfig {
    let WorkerArguments { number, life, seed, adapter, folder, records, fenced, bugs, nodes } = arguments;
    let broken = bugs.broken();
    WorkerConfig { number, life, seed, adapter: adapter.adapter(), folder, records, nodes, fenced, broken }
}

impl Bugs {
    fn broken(&self) -> Option<Broken> {
        let own_locks = self.own_locks.then_some(Broken::OwnLocks);
        own_locks.or(self.trust_restarted_servers.then_some(Broken::TrustsRestarts))
    }
}

impl Client {
    fn adapter(self) -> Adapter {
        match self {
            Self::RedisRs => Adapter::RedisRs,
            Self::Fred => Adapter::Fred,
        }
    }
}

/// The minimum time for which mutual exclusion is still checked after the last fault.
const CALM: Duration = Duration::from_secs(10);
/// The longest time to wait for every worker to acquire a lock after the last fault. The limit is generous,
/// because the workers' requests can keep timing out on a busy machine.
const RECOVERY_TIMEOUT: Duration = Duration::from_mins(3);
