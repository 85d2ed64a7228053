//! Prints the events of the run as they happen, one line for each event. A line shows the elapsed time, the
//! worker or node, and what happened. When a worker acquires the lock, the line also shows how each node
//! voted.

use std::time::{Duration, Instant};

use redlock_redis_rs::{NodeOutcome, NodeReply};

/// Measures the time since the start of the run, and prints the events.
#[derive(Debug)]
pub(crate) struct Timeline {
    start: Instant,
    nodes: Vec<String>,
}

impl Timeline {
    pub(crate) fn new(nodes: Vec<String>) -> Self {
        Self { start: Instant::now(), nodes }
    }

    /// Returns the time since the start of the run.
    pub(crate) fn now(&self) -> Duration {
        self.start.elapsed()
    }

    pub(crate) fn node(&self, position: usize) -> &str {
        &self.nodes[position]
    }

    /// Prints the list of nodes, the legend for the votes, and the column headings.
    pub(crate) fn begin(&self, workers: &[&str]) {
        println!("{} workers, one resource, {} nodes:", workers.len(), self.nodes.len());
        for (position, node) in self.nodes.iter().enumerate() {
            println!("  {}  {node}", letter(position));
        }
        println!("Their votes when a round was won: ● granted  ○ refused  ✕ failed  · not waited for\n");
        let letters: Vec<String> = (0..self.nodes.len()).map(|position| letter(position).into()).collect();
        println!("{:>5}  {:<WHO_WIDTH$}  {:<WHAT_WIDTH$}  {}", "ms", "who", "what", letters.join(" "));
    }

    /// Prints one event. Workers call this method after acquiring the lock and before releasing it, so their
    /// lines appear in the order in which they held the lock.
    pub(crate) fn log(&self, at: Duration, who: &str, what: &str, votes: &[NodeReply]) {
        let votes: Vec<&str> = votes.iter().map(|vote| vote_symbol(&vote.outcome)).collect();
        let line =
            format!("{:>5}  {who:<WHO_WIDTH$}  {what:<WHAT_WIDTH$}  {}", at.as_millis(), votes.join(" "));
        println!("{}", line.trim_end());
    }

    pub(crate) fn end(&self) {
        println!();
    }
}

const WHO_WIDTH: usize = 15;
const WHAT_WIDTH: usize = 20;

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
