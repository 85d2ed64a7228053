//! Prints the events of the run as they happen, one line for each event. A line shows the elapsed time, the
//! worker or server, and what happened. By default, only failures and recoveries are printed. `--details`
//! adds every release and every acquisition, with the vote of each server.

use std::time::Duration;

use redlock_redis_rs::{NodeOutcome, NodeReply};
use tokio::time::Instant;

/// Measures the time since the start of the run, and prints the events.
#[derive(Debug)]
pub(crate) struct Timeline {
    start: Instant,
    nodes: Vec<String>,
    /// Whether the nodes are in-memory servers, in which the example causes the failures itself.
    in_memory: bool,
    /// Whether the user passed `--details`.
    pub(crate) details: bool,
}

impl Timeline {
    pub(crate) fn new(nodes: Vec<String>, in_memory: bool, details: bool) -> Self {
        Self { start: Instant::now(), nodes, in_memory, details }
    }

    /// Returns the time since the start of the run.
    pub(crate) fn now(&self) -> Duration {
        self.start.elapsed()
    }

    pub(crate) fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// Prints the introduction. With `--details`, also prints the legend and the headings for the votes.
    pub(crate) fn begin(&self, workers: usize, turns: usize) {
        let (servers, kind) = (self.nodes.len(), if self.in_memory { "in-memory " } else { "" });
        let (plural, majority) = (if servers == 1 { "" } else { "s" }, servers / 2 + 1);
        print!("{workers} workers share one lock on {servers} {kind}server{plural}. ");
        println!("To hold it, a worker needs a majority: {majority} of {servers}.");
        println!("Each worker acquires the lock {turns} times, and each time adds 1 to a shared counter.\n");
        if !self.in_memory {
            for (position, node) in self.nodes.iter().enumerate() {
                println!("server {} is {node}", letter(position));
            }
        }
        if self.details {
            println!("Votes: ● granted  ○ refused  ✕ failed  · no reply yet when a majority had granted");
            let letters: Vec<String> = (0..servers).map(|position| letter(position).into()).collect();
            println!("{:>8}  {:<WHO_WIDTH$} {:<WHAT_WIDTH$}  {}", "time", "who", "event", letters.join(" "));
        }
    }

    /// Prints an event that the user should always see.
    pub(crate) fn log(&self, at: Duration, who: &str, what: &str) {
        print_event(at, who, what, &[]);
    }

    /// Prints an event if the user passed `--details`. Workers call this method after acquiring the lock and
    /// before releasing it, so their lines appear in the order in which they held the lock.
    pub(crate) fn detail(&self, at: Duration, who: &str, what: &str, votes: &[NodeReply]) {
        if self.details {
            print_event(at, who, what, votes);
        }
    }

    /// Prints that the client has noticed a node's failure or recovery. For in-memory nodes, this is a
    /// detail, because the example has already announced the failure that it caused.
    pub(crate) fn health_change(&self, at: Duration, node: usize, what: &str) {
        if self.details || !self.in_memory {
            self.log(at, &format!("server {}", letter(node)), what);
        }
    }
}

fn print_event(at: Duration, who: &str, what: &str, votes: &[NodeReply]) {
    let votes: Vec<&str> = votes.iter().map(|vote| vote_symbol(&vote.outcome)).collect();
    let line =
        format!("{:>5} ms  {who:<WHO_WIDTH$} {what:<WHAT_WIDTH$}  {}", at.as_millis(), votes.join(" "));
    println!("{}", line.trim_end());
}

const WHO_WIDTH: usize = 8;
const WHAT_WIDTH: usize = 23;

/// Returns the one-letter name of the node at `position`, for columns that are too narrow for its full name.
pub(crate) fn letter(position: usize) -> char {
    ('a'..='z').nth(position).unwrap_or('?')
}

/// Returns the symbol for a node's vote.
fn vote_symbol(outcome: &NodeOutcome) -> &'static str {
    match outcome {
        NodeOutcome::Granted => "●",
        NodeOutcome::Refused => "○",
        NodeOutcome::Failed(_) | NodeOutcome::Late => "✕",
        NodeOutcome::Pending => "·",
        _ => "?",
    }
}

/// Formats `number` as an English ordinal, such as "1st" or "2nd".
pub(crate) fn ordinal(number: u32) -> String {
    let suffix = match (number % 10, number % 100) {
        (_, 11..=13) => "th",
        (1, _) => "st",
        (2, _) => "nd",
        (3, _) => "rd",
        _ => "th",
    };
    format!("{number}{suffix}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinals_have_the_correct_english_suffix() {
        let formatted: Vec<String> = [1, 2, 3, 4, 11, 12, 13, 21, 102, 111].map(ordinal).into();
        assert_eq!(formatted, ["1st", "2nd", "3rd", "4th", "11th", "12th", "13th", "21st", "102nd", "111th"]);
    }
}
