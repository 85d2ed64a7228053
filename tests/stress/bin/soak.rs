//! The command-line program for the soak test, which looks for resource leaks while many tasks use locks and
//! servers fail. It writes the samples to `soak.csv` and prints how much each metric grew. It exits with a
//! failure status if a metric exceeded its limit or if keys remain on the servers.

use std::{alloc::System, error::Error, fs, path::PathBuf, process::ExitCode, time::Duration};

use cap::Cap;
use clap::Parser;
use indicatif::{ProgressBar, ProgressStyle};
use redlock_tests::{
    harness::adapter::Adapter,
    seed,
    stress::soak::{self, Growth, Plan, Report},
};

/// Runs many tasks that acquire locks while servers fail, and checks that memory, tasks and sockets do not
/// leak.
#[derive(Debug, Parser)]
struct Arguments {
    /// How long to run, in seconds
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// The number of tasks that acquire locks concurrently
    #[arg(long, default_value_t = 1_000)]
    tasks: usize,
    /// The number of resource names that the tasks choose from
    #[arg(long, default_value_t = 10_000)]
    resources: usize,
    /// The number of Redis servers
    #[arg(long, default_value_t = 3)]
    nodes: usize,
    /// Use fred instead of redis-rs
    #[arg(long)]
    fred: bool,
    /// The seed for all random choices: a number, or `random`
    #[arg(long, default_value = "0", value_parser = seed)]
    seed: u64,
    /// Leak a task for each acquired lock, a deliberate bug that the test must detect
    #[arg(long)]
    leak: bool,
    /// The directory in which to write the samples, as soak.csv
    #[arg(long, default_value = "target/soak")]
    folder: PathBuf,
}

fn main() -> ExitCode {
    match run(&Arguments::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("soak: {error}");
            ExitCode::FAILURE
        }
    }
}

#[allow(clippy::print_stdout)]
fn run(arguments: &Arguments) -> Result<bool, Box<dyn Error>> {
    println!("seed {}", arguments.seed);
    let plan = Plan {
        length: Duration::from_secs(arguments.seconds),
        every: Duration::from_secs(1),
        seed: arguments.seed,
        tasks: arguments.tasks,
        resources: arguments.resources,
        nodes: arguments.nodes,
        adapter: if arguments.fred { Adapter::Fred } else { Adapter::RedisRs },
        heap: || HEAP.allocated(),
        leak: arguments.leak,
    };
    let bar = ProgressBar::new(arguments.seconds)
        .with_style(ProgressStyle::with_template("{bar:40} {pos} of {len} s").expect("a valid template"));
    let report = soak::run(&plan, |sample| bar.set_position(sample.at as u64))?;
    bar.finish_and_clear();
    fs::create_dir_all(&arguments.folder)?;
    let samples = arguments.folder.join("soak.csv");
    fs::write(&samples, to_csv(&report))?;
    println!("{} locks, {} failures, {} faults", report.locks, report.failures, report.faults);
    println!("{:>12} {:>9} {:>9}", "", "before", "after");
    let growths = soak::growths(&report.samples);
    growths.iter().for_each(|growth| println!("{growth}"));
    println!("{} keys left; the samples are in {}", report.keys_left, samples.display());
    Ok(growths.iter().all(Growth::is_flat) && report.keys_left == 0)
}

fn to_csv(report: &Report) -> String {
    let mut table =
        "seconds,memory_mib,heap_mib,tasks,sockets,descriptors,locks_per_s,failures_per_s\n".to_owned();
    for sample in &report.samples {
        let soak::Sample { at, memory, heap, tasks, sockets, descriptors, locks, failures } = sample;
        let line = format!(
            "{at:.1},{memory:.2},{heap:.3},{tasks},{sockets},{descriptors},{locks:.1},{failures:.1}\n"
        );
        table.push_str(&line);
    }
    table
}

/// Wraps the system allocator to count the heap bytes in use. It sets no limit.
#[global_allocator]
static HEAP: Cap<System> = Cap::new(System, usize::MAX);
