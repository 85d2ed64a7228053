//! Prints the steps of the scenario as a table, with one line for each step. The columns are the elapsed
//! time, client A's action, client B's action and the account's balance.

use std::sync::{Mutex, PoisonError};

use tokio::time::Instant;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Who {
    A,
    B,
}

/// Prints each step with the time since the start of the run, and keeps the lines for the tests.
pub(crate) struct Timeline {
    start: Instant,
    lines: Mutex<Vec<String>>,
}

impl Timeline {
    /// Starts the clock and prints the table's header.
    pub(crate) fn begin() -> Self {
        let timeline = Self { start: Instant::now(), lines: Mutex::default() };
        timeline.print(format!("{:>6}  {:<WIDTH$}  {:<WIDTH$}  balance", "ms", "A", "B"));
        timeline
    }

    /// Prints `what` in the column of the client `who`.
    pub(crate) fn log(&self, who: Who, what: &str) {
        self.line(who, what, None);
    }

    /// Prints `what` in the column of the client `who`, together with the account's balance after that step.
    pub(crate) fn log_with_balance(&self, who: Who, what: &str, balance: i64) {
        self.line(who, what, Some(balance));
    }

    /// Returns all lines that have been printed so far.
    #[cfg(test)]
    pub(crate) fn lines(&self) -> Vec<String> {
        self.lines.lock().unwrap().clone()
    }

    fn line(&self, who: Who, what: &str, balance: Option<i64>) {
        let (a, b) = match who {
            Who::A => (what, ""),
            Who::B => ("", what),
        };
        let balance = balance.map(|balance| balance.to_string()).unwrap_or_default();
        let ms = self.start.elapsed().as_millis();
        let line = format!("{ms:>6}  {a:<WIDTH$}  {b:<WIDTH$}  {balance:>7}");
        self.print(line.trim_end().to_owned());
    }

    fn print(&self, line: String) {
        println!("{line}");
        self.lines.lock().unwrap_or_else(PoisonError::into_inner).push(line);
    }
}

/// The width of each client's column, in characters.
const WIDTH: usize = 36;
