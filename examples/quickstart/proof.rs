//! Verifies mutual exclusion after the run, from the workers' records. A *hold* is one period in which a
//! worker held the lock. The run is correct if no holds overlap, all planned holds took place, and each hold
//! increased the shared counter by one.

use std::{fmt, time::Duration};

/// The period in which a worker held the lock. Both times are measured from the start of the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) from: Duration,
    pub(crate) to: Duration,
}

impl Span {
    pub(crate) fn length(self) -> Duration {
        self.to.saturating_sub(self.from)
    }

    pub(crate) fn contains(self, instant: Duration) -> bool {
        self.from <= instant && instant < self.to
    }
}

/// Counts the holds that began before an earlier hold had ended. `holds` must be sorted by start time.
fn overlaps(holds: &[Span]) -> usize {
    let mut end = Duration::ZERO;
    let mut overlaps = 0;
    for hold in holds {
        overlaps += usize::from(hold.from < end);
        // Track the latest end of all holds so far, because one long hold can overlap several later holds.
        end = end.max(hold.to);
    }
    overlaps
}

/// The evidence that the lock worked. Overlapping holds would show in the recorded times, and a lost update
/// would show in the counter.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Proof {
    holds: usize,
    overlaps: usize,
    counter: usize,
    expected: usize,
}

impl Proof {
    /// Evaluates the recorded `holds`, which may be in any order. `counter` is the final value of the shared
    /// counter, and `expected` is the number of holds that the workers should have completed.
    pub(crate) fn new(holds: &[Span], counter: usize, expected: usize) -> Self {
        let mut sorted = holds.to_vec();
        sorted.sort_by_key(|hold| hold.from);
        Self { holds: holds.len(), overlaps: overlaps(&sorted), counter, expected }
    }

    /// Returns whether the run had no overlap, no lost update and no missing hold.
    pub(crate) fn is_valid(&self) -> bool {
        self.overlaps == 0 && self.counter == self.holds && self.holds == self.expected
    }
}

impl fmt::Display for Proof {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { holds, overlaps, counter, expected } = self;
        if self.is_valid() {
            write!(f, "All {counter} updates reached the counter, and ")?;
            return write!(f, "no two workers ever held the lock at the same time.");
        }
        writeln!(
            f,
            "FAILED: the workers completed {holds} of {expected} turns, and the counter is {counter}."
        )?;
        write!(f, "{overlaps} turns began while another worker still held the lock.")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spans<const N: usize>(millis: [(u64, u64); N]) -> [Span; N] {
        millis.map(|(from, to)| Span { from: Duration::from_millis(from), to: Duration::from_millis(to) })
    }

    #[test]
    fn back_to_back_lock_holders_do_not_count_as_overlapping() {
        assert_eq!(overlaps(&[]), 0);
        assert_eq!(overlaps(&spans([(0, 10), (10, 20), (25, 30)])), 0);
    }

    #[test]
    fn every_acquisition_while_the_lock_is_still_held_counts_as_an_overlap() {
        assert_eq!(overlaps(&spans([(0, 10), (9, 20), (20, 30)])), 1);
        assert_eq!(overlaps(&spans([(0, 100), (10, 20), (30, 40), (100, 110)])), 2);
    }

    #[test]
    fn mutual_exclusion_check_ignores_the_order_in_which_holders_were_recorded() {
        assert!(Proof::new(&spans([(25, 30), (0, 10), (10, 20)]), 3, 3).is_valid());
        assert!(!Proof::new(&spans([(19, 30), (0, 10), (10, 20)]), 3, 3).is_valid());
    }

    #[test]
    fn mutual_exclusion_check_fails_on_a_lost_update_or_a_missing_acquisition() {
        let holds = spans([(0, 10), (10, 20)]);
        assert!(!Proof::new(&holds, 1, 2).is_valid());
        assert!(!Proof::new(&holds, 2, 3).is_valid());
        assert!(Proof::new(&holds, 2, 2).is_valid());
    }
}
