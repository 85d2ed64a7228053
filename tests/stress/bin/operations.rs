//! The command-line program for the test of operations. It prints what happened to each deployment, and exits
//! with a failure status if a run found a problem.

use std::{io, process::ExitCode, thread, time::Duration};

use clap::Parser;
use redlock_tests::{
    seed,
    stress::operations::{Report, Target, run},
};

/// Runs busy clients while a Cluster is resharded, primaries fail over and Sentinels fail, and checks that
/// the locks hold.
#[derive(Debug, Parser)]
struct Arguments {
    /// How long to repeat the operations, in seconds; each operation is carried out at least once
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// The deployments to operate on, which run in parallel
    #[arg(long, value_delimiter = ',', default_value = "cluster,sentinel")]
    targets: Vec<Target>,
    /// The seed for the random choices of the operator and the clients: a number, or `random`
    #[arg(long, default_value = "0", value_parser = seed)]
    seed: u64,
}

#[allow(clippy::print_stdout)]
fn main() -> io::Result<ExitCode> {
    let Arguments { seconds, targets, seed } = Arguments::parse();
    println!("seed {seed}");
    let run_on = |target| run(target, Duration::from_secs(seconds), seed, tempfile::TempDir::new()?.path());
    thread::scope(|scope| {
        let runs: Vec<_> =
            targets.iter().map(|&target| (target, scope.spawn(move || run_on(target)))).collect();
        let mut code = ExitCode::SUCCESS;
        for (target, run) in runs {
            let report = run.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            print(target, &report);
            if !report.complaints.is_empty() {
                code = ExitCode::FAILURE;
            }
        }
        Ok(code)
    })
}

#[allow(clippy::print_stdout)]
fn print(target: Target, report: &Report) {
    println!("{target:?}");
    for (operation, count) in &report.operations {
        println!("{operation:>20} {count:>10}");
    }
    println!("{:>20} {:>10}", "holds", report.holds);
    println!("{:>20} {:>10}", "canary calls", report.canary_calls);
    println!("{:>20} {:>10}  two holders because of a failover", "excused", report.excused);
    println!("{:>20} {:>10}", "problems", report.complaints.len());
    for complaint in report.complaints.iter().take(20) {
        println!("WRONG {complaint}");
    }
}
