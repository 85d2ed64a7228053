//! Prints the summary at the end of the run. A chart shows when each worker held the lock and when nodes
//! failed. A table then compares how long it took to acquire the lock, depending on which nodes were down.

use std::{collections::BTreeSet, fmt, time::Duration};

use crate::{
    proof::Span,
    timeline::{Timeline, letter},
    watch::Health,
};

/// A record of one period in which a worker held the lock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Hold {
    pub(crate) worker: usize,
    /// The time at which the worker started waiting for the lock.
    pub(crate) requested_at: Duration,
    pub(crate) span: Span,
    /// How long the successful attempt took, from sending its requests until a quorum had granted the lock.
    pub(crate) round_time: Duration,
}

/// The data for the chart and the timing table, which `Display` prints. `holds` must be sorted by start time.
#[derive(Debug)]
pub(crate) struct Summary<'a> {
    pub(crate) workers: &'a [&'a str],
    pub(crate) holds: &'a [Hold],
    pub(crate) health: &'a Health,
    pub(crate) timeline: &'a Timeline,
}

impl fmt::Display for Summary<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.chart(f)?;
        self.timing_table(f)?;
        self.availability(f)
    }
}

impl Summary<'_> {
    /// Writes a row for each worker that shows when it held the lock, and a row for each node that shows when
    /// it was down.
    fn chart(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let end = self.holds.iter().map(|hold| hold.span.to).max().unwrap_or_default();
        writeln!(f, "Timeline  (# the worker holds the lock, - the server replies, x its requests fail)")?;
        for (worker, name) in self.workers.iter().enumerate() {
            let spans = self.holds.iter().filter(|hold| hold.worker == worker).map(|hold| hold.span);
            writeln!(f, "{name}  {}", worker_row(&spans.collect::<Vec<_>>(), end))?;
        }
        for node in 0..self.timeline.node_count() {
            let symbol = |instant| if self.health.down(instant).contains(&node) { 'x' } else { '-' };
            writeln!(f, "server {}  {}", letter(node), row(end, symbol))?;
        }
        let (start, end) = ("0 ms", format!("{} ms", end.as_millis()));
        writeln!(f, "{:10}{start}{end:>width$}\n", "", width = COLUMNS as usize - start.len())
    }

    /// Writes the timing table, which has a row for each combination of nodes that were down.
    ///
    /// A failed node should not slow down successful attempts, because they wait only for a quorum. The lock
    /// may stay unused for longer, though. After a split vote, an attempt has to wait until the unresponsive
    /// node times out, and the next attempt may split the vote again.
    fn timing_table(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Each entry has the nodes that were down, and the attempt times and idle times during that phase.
        let mut phases: Vec<(BTreeSet<usize>, Vec<Duration>, Vec<Duration>)> = Vec::new();
        for (position, hold) in self.holds.iter().enumerate() {
            let down = self.health.down(hold.span.from);
            let index = phases.iter().position(|phase| phase.0 == down).unwrap_or_else(|| {
                phases.push((down, Vec::new(), Vec::new()));
                phases.len() - 1
            });
            phases[index].1.push(hold.round_time);
            phases[index].2.push(idle_time(self.holds, position));
        }
        write!(f, "Servers down  Acquisitions  Median time to get a majority")?;
        if self.timeline.details {
            write!(f, "  Longest  Median handoff  Longest")?;
        }
        writeln!(f)?;
        for (down, rounds, idle_times) in &phases {
            let down: Vec<String> = down.iter().map(|node| letter(*node).into()).collect();
            let down = if down.is_empty() { "none".into() } else { down.join(", ") };
            write!(f, "{down:<12}{:>14}{:>31}", rounds.len(), millis(median(rounds)))?;
            if self.timeline.details {
                write!(f, "{:>9}", millis(longest(rounds)))?;
                write!(f, "{:>16}{:>9}", millis(median(idle_times)), millis(longest(idle_times)))?;
            }
            writeln!(f)?;
        }
        if self.timeline.details {
            writeln!(
                f,
                "The handoff is the time for which the lock was free although a worker was waiting."
            )?;
        }
        writeln!(f)
    }

    /// Writes a sentence about the most nodes that were down during an acquisition, if any were down.
    fn availability(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let down = self.holds.iter().map(|hold| self.health.down(hold.span.from).len()).max();
        match down {
            None | Some(0) => Ok(()),
            Some(down) => {
                writeln!(
                    f,
                    "Locking continued with {down} of the {} servers down.",
                    self.timeline.node_count()
                )
            }
        }
    }
}

/// Returns how long the lock was free before `holds[position]` although a worker was waiting for it.
fn idle_time(holds: &[Hold], position: usize) -> Duration {
    let released = position.checked_sub(1).map_or(Duration::ZERO, |before| holds[before].span.to);
    let first_request = holds[position..].iter().map(|hold| hold.requested_at).min().unwrap_or_default();
    holds[position].span.from.saturating_sub(released.max(first_request))
}

/// Draws one worker's row of the chart, with `#` wherever the worker held the lock.
fn worker_row(holds: &[Span], end: Duration) -> String {
    row(end, |instant| if holds.iter().any(|hold| hold.contains(instant)) { '#' } else { '.' })
}

/// Draws one row of the chart. Each column samples a single instant. If a column covered an interval, two
/// consecutive holders could both appear in it and would seem to overlap.
fn row(end: Duration, symbol: impl Fn(Duration) -> char) -> String {
    (0..COLUMNS).map(|column| symbol(end * column / COLUMNS)).collect()
}

fn median(times: &[Duration]) -> Option<Duration> {
    let mut sorted = times.to_vec();
    sorted.sort();
    // For an even count, take the larger of the two middle values, so that the result is not too optimistic.
    sorted.get(sorted.len() / 2).copied()
}

fn longest(times: &[Duration]) -> Option<Duration> {
    times.iter().max().copied()
}

fn millis(time: Option<Duration>) -> String {
    time.map_or("-".into(), |time| format!("{:.1} ms", time.as_secs_f64() * 1e3))
}

/// The width of the chart, in characters.
const COLUMNS: u32 = 80;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_between_lock_holders_is_counted_only_while_a_worker_is_waiting() {
        let millis = Duration::from_millis;
        let hold = |requested_at, from, to| Hold {
            worker: 0,
            requested_at: millis(requested_at),
            span: Span { from: millis(from), to: millis(to) },
            round_time: Duration::ZERO,
        };
        let holds = [hold(2, 5, 20), hold(24, 25, 30), hold(22, 40, 50)];
        assert_eq!([0, 1, 2].map(|position| idle_time(&holds, position)), [millis(3), millis(3), millis(10)]);
    }

    #[test]
    fn chart_row_marks_the_instants_when_the_lock_was_held() {
        let span = |from, to| Span { from: Duration::from_millis(from), to: Duration::from_millis(to) };
        let row = worker_row(&[span(0, 20), span(700, 800)], Duration::from_millis(800));
        assert_eq!(row, format!("##{}##########", ".".repeat(68)));
    }

    #[test]
    fn median_of_an_even_count_is_the_upper_middle_value() {
        let times = [4, 1, 3, 2].map(Duration::from_millis);
        assert_eq!(median(&times), Some(Duration::from_millis(3)));
        assert_eq!(median(&[]), None);
    }
}
