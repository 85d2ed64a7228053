//! Runs the deterministic simulation from the command line. By default, it runs many seeds on all CPU cores,
//! stops at the first failed check, and prints statistics. `--trace` instead prints every event of one seed,
//! and `--contention` measures the round trips that fenced locks need.

use std::{
    panic,
    process::ExitCode,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use clap::Parser;
use indicatif::{ProgressBar, ProgressStyle};
use redlock_tests::{
    seed,
    stress::simulation::{
        Contention, Fault, Faults, Fencing, Outcome, Run, Summary, Timeline, Violation, contend,
    },
};

/// Simulates clients, nodes and a faulty network for each seed, and checks the lock's guarantees after every
/// step.
#[derive(Debug, Parser)]
#[allow(clippy::struct_excessive_bools, reason = "each is a command-line flag")]
struct Arguments {
    /// How many seeds to run
    #[arg(long, default_value_t = 20_000)]
    seeds: u64,
    /// The first seed: a number, or `random`
    #[arg(long, default_value = "0", value_parser = seed)]
    start: u64,
    /// The faults that may occur, separated by commas: fault names, `all` (every fault that locks must
    /// survive), `tokens` (every fault that fencing tokens must survive) or `none`; `-name` removes a fault
    #[arg(long, default_value = "all", allow_hyphen_values = true)]
    faults: Faults,
    /// Use fencing tokens in every run, instead of in half of the runs
    #[arg(long)]
    fenced: bool,
    /// Set `max_ttl`, which protects against every restart that loses data
    #[arg(long)]
    guard: bool,
    /// Turn the default restart guard off, so that the fault `forget` causes two holders and fails the run
    #[arg(long, conflicts_with = "guard")]
    trust_restarted_servers: bool,
    /// Measure how many round trips a fenced lock takes when 1, 2, 4 and 16 clients compete for it
    #[arg(long)]
    contention: bool,
    /// Stop after this many seconds
    #[arg(long)]
    seconds: Option<u64>,
    /// Run only this seed, and print its events
    #[arg(long, value_name = "SEED")]
    trace: Option<u64>,
    /// For each fault, count the runs whose outcomes it changes (repeats each run once per fault)
    #[arg(long)]
    bites: bool,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    // Silence the default panic message. A failed check panics, and the code below prints the failure
    // together with its seed.
    panic::set_hook(Box::new(|_| ()));
    match arguments.trace {
        Some(seed) => trace(&arguments.run(seed, arguments.faults)),
        None if arguments.contention => measure_contention(arguments.start),
        None => simulate(&arguments),
    }
}

impl Arguments {
    fn run(&self, seed: u64, faults: Faults) -> Run {
        let fencing = if self.fenced { Fencing::Always } else { Fencing::Sometimes };
        Run {
            fencing,
            guard: self.guard,
            trusts_restarts: self.trust_restarted_servers,
            ..Run::new(seed, faults)
        }
    }
}

#[allow(clippy::print_stdout)]
fn measure_contention(seed: u64) -> ExitCode {
    println!("seed {seed}");
    for (nodes, max_skew_millis) in [(3, Some(0)), (3, Some(5)), (3, None), (5, Some(5))] {
        for clients in [1, 2, 4, 16] {
            let duration = Duration::from_secs(10);
            let round_trips = contend(seed, Contention { nodes, clients, max_skew_millis, duration });
            let locks: u64 = round_trips.iter().sum();
            let percent = |round_trips: u64| 100.0 * round_trips as f64 / locks as f64;
            let clocks = max_skew_millis.map_or("no clocks".to_owned(), |off| format!("clocks {off} ms off"));
            println!(
                "{nodes} nodes, {clients:>2} clients, {clocks:<15} {locks:>7} locks: {:>6.3} % in 2 trips, {:.3} % in more",
                percent(round_trips[1]),
                percent(round_trips[2])
            );
        }
    }
    ExitCode::SUCCESS
}

#[allow(clippy::print_stdout)]
fn trace(run: &Run) -> ExitCode {
    let timeline = Timeline::recording();
    let finished = Run { timeline: timeline.clone(), ..run.clone() }.run();
    for line in timeline.lines() {
        println!("{line}");
    }
    match finished {
        Ok(summary) => {
            println!("no violation; {} requests, {} overlaps", summary.requests, summary.overlaps);
            ExitCode::SUCCESS
        }
        Err(violation) => {
            println!("VIOLATION {violation}");
            ExitCode::FAILURE
        }
    }
}

/// The combined results of all runs so far.
#[derive(Default)]
struct Total {
    runs: u64,
    summary: Summary,
    /// For each fault, the number of runs whose outcomes the fault changed.
    changed_runs: Vec<u64>,
    violations: Vec<Violation>,
}

#[allow(clippy::print_stdout)]
fn simulate(arguments: &Arguments) -> ExitCode {
    println!("seeds from {}", arguments.start);
    let bar = ProgressBar::new(arguments.seeds).with_style(
        ProgressStyle::with_template("{bar:40} {human_pos} of {human_len} seeds, {per_sec}, {eta} left")
            .expect("a valid template"),
    );
    let start = Instant::now();
    let end = arguments.seconds.map(|seconds| start + Duration::from_secs(seconds));
    let next = AtomicU64::new(0);
    let total = Mutex::new(Total { changed_runs: vec![0; Fault::ALL.len()], ..Total::default() });
    let lock = || total.lock().unwrap_or_else(PoisonError::into_inner);
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                loop {
                    if end.is_some_and(|end| Instant::now() > end) || !lock().violations.is_empty() {
                        return;
                    }
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= arguments.seeds {
                        return;
                    }
                    let seed = arguments.start.wrapping_add(number);
                    match arguments.run(seed, arguments.faults).run() {
                        Ok(summary) => {
                            let decisive = if arguments.bites {
                                decisive_faults(arguments, seed, &summary)
                            } else {
                                Vec::new()
                            };
                            let mut total = lock();
                            total.runs += 1;
                            total.summary.add(&summary);
                            decisive.iter().for_each(|fault| total.changed_runs[*fault as usize] += 1);
                            bar.inc(1);
                        }
                        Err(violation) => lock().violations.push(violation),
                    }
                }
            });
        }
    });
    bar.finish_and_clear();
    let total = lock();
    print(&total, start.elapsed(), arguments.bites);
    for violation in &total.violations {
        println!("\nVIOLATION {violation}\nReplay it with the same options and --trace {}", violation.seed);
    }
    if total.violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Returns the faults that changed the outcomes of a run. Repeats the run without each fault that occurred,
/// and compares the outcomes with `original`.
fn decisive_faults(arguments: &Arguments, seed: u64, original: &Summary) -> Vec<Fault> {
    let injected = |fault: &Fault| original.injected.times(*fault) > 0;
    let changed = |fault: &Fault| {
        let without = arguments.run(seed, arguments.faults.without(*fault)).run();
        without.is_ok_and(|without| without.outcomes_by_client != original.outcomes_by_client)
    };
    Fault::ALL.into_iter().filter(injected).filter(changed).collect()
}

#[allow(clippy::print_stdout)]
fn print(total: &Total, took: Duration, show_changed_runs: bool) {
    let rate = total.runs as f64 / took.as_secs_f64();
    println!("{} runs in {:.1} s: {rate:.0} a second", total.runs, took.as_secs_f64());
    for outcome in Outcome::ALL {
        println!("{:>14} {:>12}", format!("{outcome:?}"), total.summary.outcomes[outcome as usize]);
    }
    println!("{:>14} {:>12}", "requests", total.summary.requests);
    println!("{:>14} {:>12}", "overlaps", total.summary.overlaps);
    let [one, two, more] = total.summary.round_trips;
    println!("{:>14} {:>12}  of them in 2 trips {two}, in more {more}", "fenced", one + two + more);
    println!("{:>14} {:>12}", "disorders", total.summary.misordered_tokens);
    println!(
        "\n{:>14} {:>12}{}",
        "fault",
        "struck",
        if show_changed_runs { "  runs that it changed" } else { "" }
    );
    for fault in Fault::ALL {
        let changed_runs = if show_changed_runs {
            format!("  {:>12}", total.changed_runs[fault as usize])
        } else {
            String::new()
        };
        println!("{fault:>14} {:>12}{changed_runs}", total.summary.injected.times(fault));
    }
}
