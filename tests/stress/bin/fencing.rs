//! The command-line program for the fencing stress test, which checks that fencing tokens stay unique and in
//! order even when mutual exclusion fails. It prints how many faults of each kind occurred, and exits with a
//! failure status if it found a violation.

use std::{process::ExitCode, sync::atomic::Ordering, time::Duration};

use clap::{Parser, ValueEnum};
use redlock_tests::{
    seed,
    stress::fencing::{Broken, Plan, Report, run},
};

/// Checks that fencing tokens stay unique and in order on real servers while clients have wrong clocks, held
/// keys are deleted, and messages are lost, delayed or duplicated.
#[derive(Debug, Parser)]
struct Arguments {
    /// How long to run, in seconds
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// The number of concurrent clients
    #[arg(long, default_value_t = 8)]
    clients: usize,
    /// The number of Redis servers
    #[arg(long, default_value_t = 3)]
    nodes: usize,
    /// The seed for all random choices: a number, or `random`
    #[arg(long, default_value = "0", value_parser = seed)]
    seed: u64,
    /// Also restart servers without their data. Clients then use the restart guard and a fencing quorum of
    /// all servers but one. Needs 5 servers
    #[arg(long, conflicts_with = "broken")]
    restarts: bool,
    /// A deliberate bug to enable, which the test must detect
    #[arg(long)]
    broken: Option<Bug>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Bug {
    /// Granting a lock does not increment the fencing counter
    Count,
    /// A request to raise a fencing counter can also lower it
    Lower,
    /// A server raises a fencing counter without checking that the client holds the lock
    Key,
    /// A fencing counter is deleted together with its lock key
    Counter,
    /// Clients skip the round trip that raises the fencing counters
    Raise,
}

#[tokio::main]
#[allow(clippy::print_stdout)]
async fn main() -> ExitCode {
    let Arguments { seconds, clients, nodes, seed, restarts, broken } = Arguments::parse();
    println!("seed {seed}");
    let length = Duration::from_secs(seconds);
    let broken = broken.map(|broken| match broken {
        Bug::Count => Broken::GrantDoesNotCount,
        Bug::Lower => Broken::RaiseLowers,
        Bug::Key => Broken::RaiseWithoutTheKey,
        Bug::Counter => Broken::CounterDiesWithItsKey,
        Bug::Raise => Broken::NoRaise,
    });
    let report = run(&Plan { length, seed, clients, nodes, restarts, broken }).await;
    print(&report);
    if report.violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

#[allow(clippy::print_stdout)]
fn print(report: &Report) {
    let counts = &report.counts;
    for (what, number) in [
        ("locks", report.acquires),
        ("failures", report.failures),
        ("overlaps", report.overlaps),
        ("raises", counts.raises.load(Ordering::Relaxed)),
        ("removed keys", report.removed),
        ("restarts", report.restarts),
        ("lost requests", counts.lost_requests.load(Ordering::Relaxed)),
        ("late requests", counts.late_requests.load(Ordering::Relaxed)),
        ("lost replies", counts.lost_replies.load(Ordering::Relaxed)),
        ("late replies", counts.late_replies.load(Ordering::Relaxed)),
        ("sent twice", counts.repeats.load(Ordering::Relaxed)),
        ("cuts", report.cuts),
        ("violations", report.violations.len() as u64),
    ] {
        println!("{what:>14} {number:>10}");
    }
    for violation in &report.violations {
        println!("VIOLATION {violation}");
    }
}
