//! Searches every history of a few clients on three servers for a violation of mutual exclusion. See
//! `README.md`.

use std::{env, process::ExitCode};

use self::search::Case;

mod cases;
mod coverage;
mod effects;
mod history;
mod invariants;
mod key;
mod rule;
mod search;
mod setup;
mod state;
mod steps;

/// Runs the cases whose names begin with one of the arguments. Without arguments, runs all but the large
/// cases.
fn main() -> ExitCode {
    let prefixes: Vec<String> = env::args_os().skip(1).map(|it| it.to_string_lossy().into_owned()).collect();
    let matches = |case: &Case, prefix: &str| !prefix.is_empty() && case.name.starts_with(prefix);
    if let Some(prefix) = prefixes.iter().find(|prefix| !cases::ALL.iter().any(|case| matches(case, prefix)))
    {
        eprintln!("error: {prefix:?} selects no case. Pass the start of one of these names:");
        cases::ALL.iter().for_each(|case| eprintln!("    {}", case.name));
        return ExitCode::from(2);
    }
    let is_selected = |case: &&Case| match &prefixes[..] {
        [] => !matches(case, "large/"),
        prefixes => prefixes.iter().any(|prefix| matches(case, prefix)),
    };
    let selected: Vec<&Case> = cases::ALL.iter().filter(is_selected).collect();
    let failures = selected.iter().filter(|case| !case.check()).count();
    println!("{} of {} cases had the expected result", selected.len() - failures, selected.len());
    if failures == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
