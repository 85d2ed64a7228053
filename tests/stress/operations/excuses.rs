//! Decides which violations of mutual exclusion a failover explains.
//!
//! Replication is asynchronous, so a promoted replica can grant a lock that another client still holds. Such
//! an overlap is excused only if the key belonged to the primary that failed over, and only if the second
//! holder acquired the lock before the forgotten lock could have expired.

use std::{collections::HashSet, time::Duration};

use super::load::Results;
use crate::stress::chaos::{Event, Violation};

/// A failover that can lose locks.
#[derive(Debug)]
pub(super) struct Failover {
    /// The resources whose keys the former primary stored.
    pub(super) resources: Vec<usize>,
    pub(super) began: Duration,
    /// When the former primary became a replica.
    pub(super) ended: Duration,
}

/// Returns the number of excused overlaps, and a message for each violation that has no excuse.
pub(super) fn judge(results: &Results, failovers: &[Failover]) -> (u64, Vec<String>) {
    let (mut excused, mut affected, mut unexcused) = (0, HashSet::new(), Vec::new());
    let mut judge_overlap = |resource: usize, at: Duration, message: String| {
        let explains = |failover: &Failover| {
            failover.resources.contains(&resource) && (failover.began..failover.ended + MAX_TTL).contains(&at)
        };
        if failovers.iter().any(explains) {
            excused += 1;
            affected.insert(resource);
        } else {
            unexcused.push(format!("two holders: {message}"));
        }
    };
    for intrusion in &results.intrusions {
        let message =
            format!("{} acquired the held name of resource {}", intrusion.client, intrusion.resource);
        judge_overlap(intrusion.resource, intrusion.at, message);
    }
    for violation in &results.verdict.violations {
        if let Violation::Overlap { resource, holds: [_, second], .. } = violation {
            let mut entries = results.entries.iter();
            let won = entries.find(|entry| entry.hold == *second && matches!(entry.event, Event::Won { .. }));
            judge_overlap(*resource, won.map_or(Duration::ZERO, |entry| entry.at), violation.to_string());
        }
    }
    let is_explained = |violation: &&Violation| match violation {
        Violation::Overlap { .. } => true,
        // Two holders overwrite each other's updates.
        Violation::LostUpdate { resource, .. } | Violation::Record { resource, .. } => {
            affected.contains(resource)
        }
        Violation::SameFence { .. } | Violation::FenceOrder { .. } => false,
    };
    let others = results.verdict.violations.iter().filter(|violation| !is_explained(violation));
    unexcused.extend(others.map(ToString::to_string));
    (excused, unexcused)
}

/// The longest TTL that a worker uses.
const MAX_TTL: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        harness::s,
        stress::{
            chaos::{Entry, Verdict},
            operations::load::Intrusion,
        },
    };

    #[test]
    fn failover_excuses_only_overlaps_on_its_own_keys_and_at_its_own_time() {
        let failovers = [Failover { resources: vec![1], began: s(10), ended: s(12) }];
        for (resource, second, is_excused) in
            [(1, 10, true), (1, 13, true), (0, 11, false), (1, 9, false), (1, 14, false)]
        {
            let at = s(second);
            let won = Event::Won { resource, since: at, until: at + s(1), fence: None };
            let violations = vec![
                Violation::Overlap { resource, holds: [1, 2], by: s(1) },
                Violation::LostUpdate { resource, hold: 2, read: 0, expected: 1 },
            ];
            let results = Results {
                entries: vec![Entry { at, hold: 2, event: won }],
                verdict: Verdict { violations, ..Verdict::default() },
                intrusions: vec![Intrusion { client: String::new(), resource, at }],
                ..Results::default()
            };
            let (excused, unexcused) = judge(&results, &failovers);
            let expected = if is_excused { (2, 0) } else { (0, 3) };
            assert_eq!((excused, unexcused.len()), expected, "resource {resource} at {at:?}");
        }
    }
}
