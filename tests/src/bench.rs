//! What `cargo bench -p redlock-tests` measures. In most rows the library and the same requests written by
//! hand compete in turn, so that what slows the machine down slows both; a figure is a ratio of one round.
#![allow(clippy::print_stdout, reason = "printing is what a benchmark is for")]

use std::{fs, path::PathBuf, time::Duration};

use clap::{Parser, builder::PossibleValuesParser};
use tokio::runtime::Builder;

use self::table::{Line, Results, json, on_page, table};
use crate::server::Server;

mod allocations;
mod contender;
mod cycles;
mod distance;
mod faults;
mod floor;
mod held;
mod overload;
mod processes;
mod sharing;
mod table;
mod waiting;
mod worker;

/// Measures the library against the same requests written by hand.
#[derive(Debug, Parser)]
struct Arguments {
    /// The rows to run: all, if none is named
    #[arg(value_name = "ROW", value_parser = PossibleValuesParser::new(ROWS.iter().map(|row| row.0)))]
    rows: Vec<String>,
    /// How often each is measured
    #[arg(long, default_value_t = ROUNDS)]
    rounds: usize,
    /// Writes the results to docs/performance, as a whole run does
    #[arg(long)]
    write: bool,
    /// Only writes the page anew, from the results that are there
    #[arg(long, conflicts_with_all = ["rows", "write"])]
    render: bool,
    /// What cargo adds
    #[arg(long, hide = true)]
    bench: bool,
}

/// Counts the allocations of this thread while the function runs.
pub type Count = fn(&mut dyn FnMut()) -> u64;

/// How much is measured.
#[derive(Clone, Copy, Debug)]
struct Plan {
    rounds: usize,
    count: Option<Count>,
}

impl Plan {
    /// Runs it on a runtime of its own, with as many threads as users have by default.
    fn block_on<F: Future>(self, work: F) -> F::Output {
        let runtime = Builder::new_multi_thread().enable_all().build().expect("a runtime");
        let output = runtime.block_on(work);
        runtime.shutdown_timeout(Duration::from_secs(1));
        output
    }
}

/// Runs the row `allocations` with a way to count them, which slows the others down, and all others without.
pub fn run(count: Option<Count>) {
    worker::work_if_told();
    let arguments = Arguments::parse();
    if arguments.render {
        return write(Results::new());
    }
    let plan = Plan { rounds: arguments.rounds.max(1), count };
    let all = arguments.rows.is_empty();
    let is_wanted = |name: &str| all || arguments.rows.iter().any(|row| row == name);
    let mut measured = Results::new();
    for (name, row) in ROWS {
        if is_wanted(name) && (*name == "allocations") == count.is_some() {
            measured.insert((*name).to_owned(), row(&plan));
            println!("{}", table(&measured, [*name]));
        }
    }
    if arguments.write || all && plan.rounds >= ROUNDS {
        write(measured);
    }
}

/// Replaces the lines of these rows among the results, and the page's table by that of the results.
fn write(measured: Results) {
    let docs = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../docs");
    let (file, page) = (docs.join("performance/results.json"), docs.join("performance.md"));
    let read = |path| fs::read_to_string(path).expect("a file of our own");
    let mut results: Results = serde_json::from_str(&read(&file)).expect("results of an earlier run");
    results.extend(measured);
    let text = on_page(&read(&page), &table(&results, ROWS.iter().map(|row| row.0)));
    fs::write(&file, json(&results)).expect("a file of our own");
    fs::write(&page, text.expect("the page's markers")).expect("a file of our own");
    println!("written to docs/performance.md and docs/performance");
}

fn urls(servers: &[Server]) -> Vec<String> {
    servers.iter().map(Server::url).collect()
}

/// A row: its name, and how it is measured.
type Row = (&'static str, fn(&Plan) -> Vec<Line>);

/// In the order of the page.
const ROWS: &[Row] = &[
    ("one-task", cycles::one_task),
    ("many-tasks", cycles::many_tasks),
    ("allocations", allocations::allocations),
    ("faults", faults::faults),
    ("waiting", waiting::waiting),
    ("processes", processes::turns),
    ("hand-over", processes::hand_over),
    ("network", cycles::network),
    ("held", held::held),
    ("limit", cycles::limit),
    ("fencing", sharing::fencing),
    ("sharing", sharing::sharing),
    ("overload", overload::overload),
];
const ROUNDS: usize = 7;
/// Of the locks that are only locked and unlocked.
const TTL: Duration = Duration::from_secs(10);
const MANY: usize = 64;
