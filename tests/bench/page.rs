//! Selects the figures that `docs/performance.md` shows. All other figures are only in `results.json`.

use super::{
    ROWS,
    table::{Results, replace_table, table},
};

/// Returns `page` with its table regenerated from `results`.
///
/// # Panics
///
/// Panics if a label in [`SHOWN`] has no result, so that renaming a label cannot silently drop its figure.
pub(super) fn render(page: &str, mut results: Results) -> String {
    for label in SHOWN {
        assert!(
            results.values().flatten().any(|line| line.what == *label),
            "no result is labelled {label:?}"
        );
    }
    for lines in results.values_mut() {
        lines.retain(|line| SHOWN.contains(&line.what.as_str()));
    }
    let table = table(&results, ROWS.iter().map(|row| row.0));
    replace_table(page, &table).expect("the page contains both table markers")
}

/// The labels of the figures that a user needs to choose an adapter and to plan capacity.
const SHOWN: &[&str] = &[
    "one task: latency (p50) of lock and unlock",
    "64 tasks: throughput, relative to hand-written requests",
    "64 tasks with fred: throughput, relative to redis-rs",
    "64 tasks: throughput, relative to rslock",
    "64 tasks over a caller's connection: throughput, relative to opening the URL",
    "one server, 64 tasks: throughput, relative to hand-written requests",
    "one server, 64 tasks with fred: throughput, relative to redis-rs",
    "one server, 64 tasks: throughput, relative to rslock",
    "one server, 64 tasks over a caller's connection: throughput, relative to opening the URL",
    "64 tasks, one of three servers frozen (SIGSTOP): throughput, relative to hand-written requests \
     with all servers up",
    "16 processes competing for one lock: attempts per acquisition",
    "4 processes locking in a loop for 3 s: fairness (fewest turns / most turns)",
    "handoff to a waiting process: latency (p50), relative to a hand-written release and acquire",
    "one task, 1 ms round trip: latency (p50) of lock and unlock, relative to hand-written requests",
    "one task with fred, 1 ms round trip: latency (p50) of lock and unlock, relative to \
     hand-written requests",
    "handoff to a waiting process, 1 ms round trip: latency (p50), relative to a hand-written \
     release and acquire",
    "100,000 locks kept alive: client memory per lock, excluding its name",
    "10,000 locks kept alive, TTL 10 s: client CPU usage, as a share of one core",
    "10,000 locks kept alive: server memory per lock, including its name",
    "server CPU time per lock and unlock",
    "locks acquired and released on one client core",
    "64 tasks, with a fencing token: throughput, relative to a plain lock",
    "one task, `lock_any` of 16 names with 15 held: latency (p50), relative to a plain lock",
    "one task, a shared lock: latency (p50), relative to a plain lock",
    "locks that one process keeps alive, TTL 10 s",
    "locks that one process keeps alive with fred, TTL 10 s",
];

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = include_str!("../../docs/performance.md");
    const RESULTS: &str = include_str!("../../docs/performance/results.json");

    #[test]
    fn performance_page_matches_the_stored_results() {
        let rendered = render(PAGE, serde_json::from_str(RESULTS).unwrap());
        assert_eq!(rendered, PAGE, "run `cargo bench -p redlock-tests -- --render`");
    }

    #[test]
    fn every_row_has_stored_results() {
        let results: Results = serde_json::from_str(RESULTS).unwrap();
        for (name, _) in ROWS {
            assert!(results.contains_key(*name), "{name}");
        }
    }
}
