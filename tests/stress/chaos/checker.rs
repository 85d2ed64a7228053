//! Checks the history of a chaos run for violations of the lock's guarantees. The checker first groups the
//! entries into *holds*, each of which is one period during which a worker held a lock. For each resource, it
//! then verifies that no holds overlap, that no increment of the record was lost, and that the fencing tokens
//! are unique and in order.

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
    num::NonZeroU64,
    time::Duration,
};

use super::history::{Entry, Event, Outcome};

/// The statistics and violations that the checker found in a history.
#[derive(Clone, Debug, Default)]
pub struct Verdict {
    /// The number of requests that ended with each outcome.
    pub requests: BTreeMap<Outcome, u64>,
    /// The number of locks that were acquired.
    pub holds: u64,
    /// The number of writes to a record that finished while the lock was valid.
    pub writes: u64,
    /// The number of writes that finished after the lock had expired. They are not violations, because only a
    /// store that checks fencing tokens could reject them.
    pub late: u64,
    /// The number of writes that may or may not have taken effect, because the worker was killed while
    /// writing.
    pub uncertain: u64,
    /// The violations that were found. Empty if the lock worked correctly.
    pub violations: Vec<Violation>,
}

/// A violation of what a lock guarantees.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Violation {
    /// Two workers relied on a lock at the same instant.
    Overlap {
        /// The index of the locked resource.
        resource: usize,
        /// The IDs of the two overlapping holds.
        holds: [u64; 2],
        /// How long the holds overlapped.
        by: Duration,
    },
    /// An increment was lost: a worker wrote a record under a valid lock, but the value that it had read was
    /// not the one that the previous holder wrote.
    LostUpdate {
        /// The index of the resource that guards the record.
        resource: usize,
        /// The ID of the hold that read the stale value.
        hold: u64,
        /// The value that the worker read.
        read: u64,
        /// The value that the worker should have read.
        expected: u64,
    },
    /// At the end of the run, a record does not contain the last value that was written to it.
    Record {
        /// The index of the resource that guards the record.
        resource: usize,
        /// The value that the record contains.
        found: u64,
        /// The last value that was written.
        expected: u64,
    },
    /// Two holders of the same resource received the same fencing token.
    SameFence {
        /// The index of the locked resource.
        resource: usize,
        /// The IDs of the two holds.
        holds: [u64; 2],
        /// The duplicated fencing token.
        fence: NonZeroU64,
    },
    /// A lock has a lower fencing token than an earlier lock, although it was requested after the earlier
    /// lock had been acquired.
    FenceOrder {
        /// The index of the locked resource.
        resource: usize,
        /// The IDs of the two holds, with the earlier hold first.
        holds: [u64; 2],
        /// The fencing tokens of the two holds, in the same order.
        fences: [NonZeroU64; 2],
    },
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Overlap { resource, holds: [one, other], by } => {
                write!(f, "resource {resource} was held by {one:x} and {other:x} at once, for {by:?}")
            }
            Self::LostUpdate { resource, hold, read, expected } => {
                write!(f, "lost update: {hold:x} read {read} for resource {resource}, which was {expected}")
            }
            Self::SameFence { resource, holds: [one, other], fence } => {
                write!(f, "{one:x} and {other:x} of resource {resource} have the token {fence}")
            }
            Self::FenceOrder { resource, holds: [one, other], fences: [before, after] } => write!(
                f,
                "{other:x} of resource {resource} has the token {after}, and {one:x} had {before} before"
            ),
            Self::Record { resource, found, expected } => {
                write!(f, "the record of resource {resource} is {found} at the end, and was {expected}")
            }
        }
    }
}

/// One period during which a worker held a lock, reconstructed from the history.
#[derive(Clone, Debug)]
struct Hold {
    number: u64,
    asked: Duration,
    won: Duration,
    /// When the worker stopped relying on the lock, or when the lock expired if that was earlier.
    end: Duration,
    write: Option<Write>,
    fence: Option<NonZeroU64>,
}

#[derive(Clone, Copy, Debug)]
struct Write {
    began: Duration,
    at: Duration,
    read: u64,
    /// Whether the lock was still valid after the write. `None` means that the worker never logged the end of
    /// the write, so the record may or may not have changed.
    was_valid: Option<bool>,
}

/// Checks the merged history of all workers. Each resource protects a record, which is a file with a counter
/// that its holders update. `records` contains the final value of each counter.
#[must_use]
pub fn check<'a>(entries: impl IntoIterator<Item = &'a Entry>, records: &[u64]) -> Verdict {
    let mut verdict = Verdict::default();
    let mut holds: HashMap<u64, (usize, Hold)> = HashMap::new();
    for Entry { at, hold: number, event } in entries {
        if let Event::Asked { outcome, .. } = event {
            *verdict.requests.entry(*outcome).or_default() += 1;
        }
        if let Event::Won { resource, since, until, fence } = event {
            verdict.holds += 1;
            let (asked, won, end) = (*since, *at, *until);
            let hold = Hold { number: *number, asked, won, end, write: None, fence: *fence };
            holds.insert(*number, (*resource, hold));
        }
        let Some((_, hold)) = holds.get_mut(number) else { continue };
        match event {
            Event::Until { until } => hold.end = *until,
            Event::Writing { read } => {
                hold.write = Some(Write { began: *at, at: *at, read: *read, was_valid: None })
            }
            Event::Wrote { was_valid } => {
                if let Some(write) = &mut hold.write {
                    *write = Write { at: *at, was_valid: Some(*was_valid), ..*write };
                }
            }
            Event::Kept => hold.write = None,
            Event::Over => hold.end = hold.end.min(*at),
            Event::Asked { .. } | Event::Won { .. } => {}
        }
    }
    let mut by_resource: Vec<Vec<Hold>> = vec![Vec::new(); records.len()];
    for (resource, hold) in holds.into_values() {
        by_resource[resource].push(hold);
    }
    for (resource, (mut holds, record)) in by_resource.into_iter().zip(records).enumerate() {
        check_exclusion(&mut verdict, resource, &mut holds);
        check_updates(&mut verdict, resource, &mut holds, *record);
        check_fences(&mut verdict, resource, &holds);
    }
    verdict
}

/// Reports each hold that began while an earlier hold of the same resource was still active.
fn check_exclusion(verdict: &mut Verdict, resource: usize, holds: &mut [Hold]) {
    holds.sort_by_key(|hold| hold.won);
    let mut ends_last: Option<&Hold> = None;
    for hold in holds.iter() {
        if let Some(before) = ends_last
            && hold.won < before.end.min(hold.end)
        {
            let by = before.end.min(hold.end) - hold.won;
            let holds = [before.number, hold.number];
            verdict.violations.push(Violation::Overlap { resource, holds, by });
        }
        if ends_last.is_none_or(|before| before.end < hold.end) {
            ends_last = Some(hold);
        }
    }
}

/// Checks that each writer read the value that the previous writer stored, and that the final value `record`
/// comes from the last write.
///
/// A late write (which finished after its lock expired) can overwrite the updates of newer holders. The check
/// therefore skips each late write, the writes that overlap it, and the next completed write (or the final
/// value, if no write follows).
fn check_updates(verdict: &mut Verdict, resource: usize, holds: &mut [Hold], record: u64) {
    holds.sort_by_key(|hold| hold.write.map(|write| write.at));
    let late = |hold: &Hold| hold.write.filter(|write| write.was_valid == Some(false));
    let late: Vec<Write> = holds.iter().filter_map(late).collect();
    // `expected` lists the values that the record may contain now. There are several if a worker was killed
    // while writing. `unsure` is set when a late write makes the value unpredictable.
    let (mut expected, mut unsure) = (vec![0], false);
    for hold in holds.iter() {
        let Some(Write { began, at, read, was_valid }) = hold.write else { continue };
        let read_is_expected = expected.contains(&read);
        // A late write overlaps itself, so `overlaps_late_write` is true for it too.
        let overlaps_late_write = late.iter().any(|late| late.began <= at && began <= late.at);
        unsure |= overlaps_late_write;
        match was_valid {
            Some(true) => verdict.writes += 1,
            Some(false) => verdict.late += 1,
            None => verdict.uncertain += 1,
        }
        if !read_is_expected && !unsure && was_valid == Some(true) {
            let expected = expected[0];
            let hold = hold.number;
            verdict.violations.push(Violation::LostUpdate { resource, hold, read, expected });
        }
        match was_valid {
            Some(_) => expected = vec![read + 1],
            None => expected.push(read + 1),
        }
        unsure = overlaps_late_write || (was_valid.is_none() && unsure);
    }
    if !expected.contains(&record) && !unsure {
        let expected = expected[0];
        verdict.violations.push(Violation::Record { resource, found: record, expected });
    }
}

/// Checks that fencing tokens are unique, and that each lock has a higher token than all locks that were
/// acquired before it was requested.
fn check_fences(verdict: &mut Verdict, resource: usize, holds: &[Hold]) {
    let fenced = holds.iter().filter_map(|hold| hold.fence.map(|fence| (fence, hold)));
    let mut fenced: Vec<(NonZeroU64, &Hold)> = fenced.collect();
    fenced.sort_by_key(|(fence, hold)| (*fence, hold.won));
    for pair in fenced.windows(2) {
        let [(fence, one), (same, other)] = pair else { continue };
        if fence == same {
            let (holds, fence) = ([one.number, other.number], *fence);
            verdict.violations.push(Violation::SameFence { resource, holds, fence });
        }
    }
    // Visit the holds from the highest fencing token to the lowest, and remember the visited hold that was
    // acquired earliest. If the current hold was requested after that, its token is too low.
    let mut first: Option<(NonZeroU64, &Hold)> = None;
    for (fence, hold) in fenced.into_iter().rev() {
        if let Some((higher, before)) = first
            && before.won < hold.asked
        {
            let (holds, fences) = ([before.number, hold.number], [higher, fence]);
            verdict.violations.push(Violation::FenceOrder { resource, holds, fences });
        }
        if first.is_none_or(|(_, before)| hold.won < before.won) {
            first = Some((fence, hold));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Builds the entries of a lock that is acquired at `won`, expires at `until` and is released at `over`.
    /// The worker writes `read + 1` at `wrote`. All times are in milliseconds.
    fn hold(number: u64, won: u64, until: u64, over: u64, wrote: u64, read: u64) -> Vec<Entry> {
        let entry = |at, event| Entry { at: ms(at), hold: number, event };
        vec![
            entry(won, Event::Won { resource: 0, since: ms(won), until: ms(until), fence: None }),
            entry(wrote, Event::Writing { read }),
            entry(wrote, Event::Wrote { was_valid: wrote < until }),
            entry(over, Event::Over),
        ]
    }

    fn checked(holds: &[Vec<Entry>], record: u64) -> Verdict {
        check(holds.iter().flatten(), &[record])
    }

    #[test]
    fn clients_that_hold_the_lock_one_after_another_are_not_a_violation() {
        let verdict = checked(&[hold(1, 0, 100, 50, 40, 0), hold(2, 51, 150, 140, 60, 1)], 2);
        assert_eq!(verdict.violations, []);
        assert_eq!((verdict.holds, verdict.writes, verdict.late), (2, 2, 0));
    }

    #[test]
    fn clients_that_hold_the_lock_at_once_are_reported_as_an_overlap() {
        let verdict = checked(&[hold(1, 0, 100, 90, 40, 0), hold(2, 60, 150, 140, 95, 1)], 2);
        let overlap = Violation::Overlap { resource: 0, holds: [1, 2], by: ms(30) };
        assert_eq!(verdict.violations, [overlap]);
    }

    #[test]
    fn every_acquisition_while_another_client_still_holds_the_lock_is_reported() {
        let holds =
            [hold(1, 0, 900, 900, 10, 0), hold(2, 100, 150, 140, 110, 1), hold(3, 300, 400, 390, 310, 2)];
        assert_eq!(checked(&holds, 3).violations.len(), 2);
    }

    #[test]
    fn expired_lock_does_not_overlap_with_the_next_holder() {
        let verdict = checked(&[hold(1, 0, 100, 500, 40, 0), hold(2, 101, 200, 190, 110, 1)], 2);
        assert_eq!(verdict.violations, []);
    }

    #[test]
    fn overlap_check_uses_the_extended_expiry() {
        let mut first = hold(1, 0, 100, 300, 40, 0);
        first.insert(1, Entry { at: ms(20), hold: 1, event: Event::Until { until: ms(300) } });
        assert_eq!(checked(&[first, hold(2, 101, 200, 190, 110, 1)], 2).violations.len(), 1);
    }

    #[test]
    fn stale_read_is_reported_as_a_lost_update() {
        let verdict = checked(&[hold(1, 0, 100, 50, 40, 0), hold(2, 51, 150, 140, 60, 0)], 1);
        let lost = Violation::LostUpdate { resource: 0, hold: 2, read: 0, expected: 1 };
        assert_eq!(verdict.violations, [lost]);
    }

    #[test]
    fn wrong_final_value_of_the_data_protected_by_the_lock_is_a_violation() {
        let verdict = checked(&[hold(1, 0, 100, 50, 40, 0)], 0);
        assert_eq!(verdict.violations, [Violation::Record { resource: 0, found: 0, expected: 1 }]);
    }

    #[test]
    fn write_after_expiry_counts_as_late_not_as_a_violation() {
        // Hold 1 acquires the lock first, but stalls past its expiry and overwrites the update of hold 2.
        let late = hold(1, 0, 100, 400, 390, 0);
        let verdict = checked(&[late, hold(2, 110, 200, 190, 120, 0), hold(3, 401, 500, 490, 410, 1)], 2);
        assert_eq!(verdict.violations, []);
        assert_eq!((verdict.writes, verdict.late), (2, 1));
    }

    #[test]
    fn write_after_the_lock_expired_does_not_hide_an_earlier_lost_update() {
        let holds = [hold(1, 0, 100, 50, 40, 0), hold(2, 51, 99, 90, 60, 0), hold(3, 100, 110, 300, 290, 1)];
        assert_eq!(checked(&holds, 2).violations.len(), 1);
    }

    #[test]
    fn late_write_may_overwrite_a_concurrent_write_that_ends_after_it() {
        // Hold 1 writes from 40 ms to 390 ms, and hold 3 writes from 380 ms to 400 ms.
        let (mut late, mut concurrent) = (hold(1, 0, 100, 395, 390, 0), hold(3, 370, 470, 405, 400, 1));
        (late[1].at, concurrent[1].at) = (ms(40), ms(380));
        let mut holds = vec![late, hold(2, 110, 200, 190, 120, 0), concurrent];
        assert_eq!(checked(&holds, 1).violations, []);
        holds.push(hold(4, 410, 500, 490, 420, 1));
        assert_eq!(checked(&holds, 2).violations, []);
        // After hold 4 has written, the record's value is known again.
        holds.push(hold(5, 510, 600, 590, 520, 1));
        let lost = Violation::LostUpdate { resource: 0, hold: 5, read: 1, expected: 2 };
        assert_eq!(checked(&holds, 2).violations, [lost]);
    }

    #[test]
    fn write_of_a_killed_worker_may_or_may_not_take_effect() {
        let mut killed = hold(1, 0, 100, 50, 40, 0);
        killed.truncate(2);
        for (read, record) in [(0, 1), (1, 2)] {
            let verdict = checked(&[killed.clone(), hold(2, 101, 200, 190, 110, read)], record);
            assert_eq!(verdict.violations, []);
            assert_eq!(verdict.uncertain, 1);
        }
        assert_eq!(checked(&[killed, hold(2, 101, 200, 190, 110, 5)], 6).violations.len(), 1);
    }

    /// Builds the entries of a lock with the fencing token `fence` that is requested at `asked`, acquired at
    /// `won` and released at `over`. All times are in milliseconds.
    fn fenced(number: u64, asked: u64, won: u64, over: u64, fence: u64) -> Vec<Entry> {
        let (fence, since, until) = (NonZeroU64::new(fence), ms(asked), ms(over));
        let won = Entry { at: ms(won), hold: number, event: Event::Won { resource: 0, since, until, fence } };
        vec![won, Entry { at: ms(over), hold: number, event: Event::Over }]
    }

    fn violations_in(holds: &[Vec<Entry>]) -> Vec<Violation> {
        checked(holds, 0).violations
    }

    /// The fencing tokens of concurrent requests may be in either order.
    #[test]
    fn increasing_or_concurrent_fencing_tokens_are_accepted() {
        let rise = [fenced(1, 0, 5, 10, 7), fenced(2, 3, 15, 20, 8), fenced(3, 16, 30, 40, 90)];
        assert_eq!(violations_in(&rise), []);
        // The second lock was requested before the first was acquired, so its fencing token may be lower.
        assert_eq!(violations_in(&[fenced(1, 0, 5, 10, 8), fenced(2, 3, 15, 20, 7)]), []);
    }

    #[test]
    fn decreasing_and_duplicate_fencing_tokens_are_reported() {
        let [seven, eight, nine] = [7, 8, 9].map(|token| NonZeroU64::new(token).unwrap());
        let lower = [fenced(1, 0, 5, 10, 9), fenced(2, 3, 15, 20, 10), fenced(3, 30, 35, 40, 8)];
        let order = |holds, fences| Violation::FenceOrder { resource: 0, holds, fences };
        assert_eq!(violations_in(&lower), [order([1, 3], [nine, eight])]);
        let twice = [fenced(1, 0, 5, 10, 7), fenced(2, 3, 15, 20, 7)];
        assert_eq!(
            violations_in(&twice),
            [Violation::SameFence { resource: 0, holds: [1, 2], fence: seven }]
        );
    }
}
