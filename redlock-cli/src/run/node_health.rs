//! Derives the health of each node, and the availability of a quorum, from the nodes' replies. The module
//! reads no clock and prints nothing. `monitor.rs` supplies the replies and prints the messages.

use std::{
    fmt,
    time::{Duration, Instant},
};

use redlock_redis_rs::{
    BackendErrorKind,
    admission::{group_replies, quorum},
};

/// Whether a quorum of the nodes can vote, or why not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Quorum {
    Available,
    /// Too many nodes are failing.
    Outage,
    /// Enough nodes work, but too many of them are under the restart guard.
    Guarded,
}

impl Quorum {
    /// Returns the quorum's state at `now`. `self` is the last reported state.
    ///
    /// The restart guard matters only until the lock is acquired, because a node under the guard can still
    /// renew its vote for a held lock.
    pub(crate) fn next(self, nodes: &[NodeHealth], is_acquired: bool, now: Instant) -> Self {
        // A node with a tolerated fault may be down, so it must not help to end an outage.
        let threshold = if is_acquired && self == Self::Outage { 1 } else { FAILURE_THRESHOLD };
        // The end of a guard is an estimate. After reporting `Guarded`, count a node only once a reply shows
        // that it may vote. In the other states, trust the estimate, to avoid a false alarm.
        let may_vote = |node: &&NodeHealth| match self {
            Self::Guarded => node.guard.is_none(),
            Self::Available | Self::Outage => node.guard_reason(now).is_none(),
        };
        let quorum = quorum(nodes.len());
        let working = || nodes.iter().filter(|node| node.failures < threshold);
        if working().count() < quorum {
            Self::Outage
        } else if !is_acquired && working().filter(may_vote).count() < quorum {
            Self::Guarded
        } else {
            Self::Available
        }
    }
}

/// The kind of a request to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Operation {
    Acquire,
    Extend,
    Raise,
    Release,
    Replace,
    Shorten,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Acquire => "acquire",
            Self::Extend => "extend",
            Self::Raise => "raise",
            Self::Release => "release",
            Self::Replace => "replace",
            Self::Shorten => "shorten",
        })
    }
}

/// What the replies of one node have shown so far.
#[derive(Debug, Default)]
pub(crate) struct NodeHealth {
    pub(crate) name: String,
    /// The node's last reply or error, as text.
    pub(crate) last_reply: Option<String>,
    /// How long consecutive failed extensions count as a single failure.
    tolerance: Duration,
    /// The time until which the latest fault is tolerated, or `None` if that fault did not begin with a
    /// failed extension.
    tolerated_until: Option<Instant>,
    /// The number of consecutive failed requests. Extensions that fail before `tolerated_until` count as one
    /// failure in total.
    failures: usize,
    /// Whether a successful release would show that the node has recovered from its latest failure.
    release_shows_recovery: bool,
    /// The reason why the lock manager does not count this node's vote even though the node replies. This
    /// happens when the server evicts keys, or when two nodes point to the same server.
    no_vote_reason: Option<String>,
    /// Why the server may not vote on a new lock. It is set only if the acquire reply came after the quorum.
    pub(crate) late_rejection: Option<String>,
    /// The node's latest wait under the restart guard. It stays set, even after its estimated end, until a
    /// reply shows that the node may vote.
    guard: Option<Guard>,
}

/// A node's wait under the restart guard.
#[derive(Debug)]
struct Guard {
    /// When the node is expected to vote again. Each reply can move this estimate in either direction.
    end: Instant,
    /// The explanation of the wait, which is appended to the node's replies until `end`.
    reason: String,
}

impl NodeHealth {
    pub(crate) fn new(name: &str, ttl: Duration) -> Self {
        Self { name: name.to_owned(), tolerance: ttl / TOLERANCE_DIVISOR, ..Self::default() }
    }

    /// Records the node's `reply` to a request, and the kind of `error` if the request failed.
    ///
    /// Failed extensions are tolerated for a while, because they are retried, and a warning about a harmless
    /// fault would make cron send mail. Other failures count at once, because the run may be about to exit.
    ///
    /// A failed extension thus normally causes no warning until extensions have kept failing for a third of
    /// the TTL. A briefer fault can still cause a warning if it occurs before the job starts, in about the
    /// job's first second, or around the end of the run.
    pub(crate) fn record_reply(
        &mut self,
        operation: Operation,
        reply: &str,
        error: Option<BackendErrorKind>,
        now: Instant,
    ) {
        let (is_extension, is_release) = (operation == Operation::Extend, operation == Operation::Release);
        let failed = error.is_some();
        if is_release && !failed && !self.release_shows_recovery {
            return;
        }
        if !failed {
            self.failures = 0;
        } else if self.failures == 0 {
            self.failures = 1;
            self.tolerated_until = is_extension.then(|| now + self.tolerance);
        } else if !is_extension || self.tolerated_until.is_none_or(|until| now >= until) {
            self.failures += 1;
        }
        // A server can accept releases while it refuses other requests. A successful release therefore
        // shows recovery only after a failed release, or after a tolerated extension failure that may be
        // temporary. Running out of memory (`Transient`) counts as temporary, but a missing permission
        // (`Rejected`) does not.
        let is_tolerated = is_extension && self.failures == 1;
        let is_temporary = error != Some(BackendErrorKind::Rejected);
        self.release_shows_recovery = failed && is_release || is_tolerated && is_temporary;
        self.last_reply = Some(reply.to_owned());
    }

    /// Records that the restart guard keeps the node from voting until `end`.
    pub(crate) fn record_guard(&mut self, end: Instant, reason: String) {
        self.guard = Some(Guard { end, reason });
    }

    /// Records that a reply has shown that the node may vote on a new lock.
    pub(crate) fn clear_guard(&mut self) {
        self.guard = None;
    }

    /// Records why the lock manager did not count the node's vote, for example because it was a duplicate. If
    /// the node's requests are failing, its last reply already explains the missing vote.
    pub(crate) fn record_missing_vote(&mut self, reason: String) {
        if self.failures == 0 {
            self.no_vote_reason = Some(reason);
        }
    }

    /// Returns the explanation of the node's wait, if the node is under the restart guard at `now`. The guard
    /// can end between two replies.
    pub(crate) fn guard_reason(&self, now: Instant) -> Option<&str> {
        self.guard.as_ref().filter(|guard| now < guard.end).map(|guard| guard.reason.as_str())
    }

    /// Returns a description of the node's problem if its vote does not count, or if at least `min_failures`
    /// consecutive requests have failed.
    pub(crate) fn fault(&self, min_failures: usize) -> Option<String> {
        self.no_vote_reason
            .clone()
            .or_else(|| self.last_reply.clone().filter(|_| self.failures >= min_failures))
    }
}

/// Lists the nodes for which `fault` describes a problem. Returns `None` if there are no such nodes, or if
/// the working nodes are not a quorum. Here, even a tolerated failure means that a node is not working.
pub(crate) fn failing_minority(
    nodes: &[NodeHealth],
    fault: impl Fn(&NodeHealth) -> Option<String>,
) -> Option<String> {
    let faults = group_replies(nodes.iter().filter_map(|node| Some((node.name.clone(), fault(node)?))));
    let working = nodes.iter().filter(|node| node.failures == 0 && fault(node).is_none()).count();
    (!faults.is_empty() && working >= quorum(nodes.len())).then_some(faults)
}

/// The number of consecutive failures after which a node counts as failing. A single failure may only mean
/// that the server closed an idle connection, in which case the request is sent again.
pub(crate) const FAILURE_THRESHOLD: usize = 2;
/// Failed extensions are tolerated for the TTL divided by this number.
const TOLERANCE_DIVISOR: u32 = 3;

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_TTL: Duration = Duration::from_mins(1);

    /// Returns three working nodes whose servers have these uptimes, in seconds, at `now`.
    fn nodes(uptimes: [u64; 3], now: Instant) -> [NodeHealth; 3] {
        uptimes.map(|uptime| {
            let mut node = NodeHealth::default();
            node.record_guard(now + MAX_TTL.saturating_sub(Duration::from_secs(uptime)), String::new());
            node.record_reply(Operation::Acquire, "granted", None, now);
            node
        })
    }

    fn fail(node: &mut NodeHealth) {
        for _ in 0..FAILURE_THRESHOLD {
            node.record_reply(
                Operation::Acquire,
                "connection failed",
                Some(BackendErrorKind::Indeterminate),
                Instant::now(),
            );
        }
    }

    /// Returns a node's health after `requests`, with a TTL of 30 s. Each entry has the time in seconds, the
    /// kind of request, and the reply, which is "ok", "loading", "rejected" or "down".
    fn after(requests: &[(u64, Operation, &str)]) -> NodeHealth {
        let (mut node, start) = (NodeHealth::new("node", Duration::from_secs(30)), Instant::now());
        for &(seconds, operation, reply) in requests {
            let error = match reply {
                "ok" => None,
                "loading" => Some(BackendErrorKind::Transient),
                "rejected" => Some(BackendErrorKind::Rejected),
                _ => Some(BackendErrorKind::Indeterminate),
            };
            node.record_reply(operation, reply, error, start + Duration::from_secs(seconds));
        }
        node
    }

    fn is_failing(requests: &[(u64, Operation, &str)]) -> bool {
        after(requests).fault(FAILURE_THRESHOLD).is_some()
    }

    fn failed_extension(seconds: u64) -> (u64, Operation, &'static str) {
        (seconds, Operation::Extend, "down")
    }

    #[test]
    fn failed_extensions_count_once_they_have_lasted_for_a_third_of_the_ttl() {
        assert!(!is_failing(&[0, 0, 3, 6, 9].map(failed_extension)));
        assert!(is_failing(&[0, 0, 3, 6, 9, 10].map(failed_extension)));
    }

    #[test]
    fn fault_after_a_recovery_is_tolerated_again() {
        let mut requests = [0, 10, 12, 15, 24, 25].map(failed_extension);
        requests[2].2 = "ok";
        assert!(!is_failing(&requests[..5]));
        assert!(is_failing(&requests));
    }

    #[test]
    fn other_failed_requests_count_at_once() {
        use Operation::{Acquire, Raise, Release, Replace, Shorten};
        for operation in [Acquire, Raise, Release, Replace, Shorten] {
            let (other, extension) = ((0, operation, "down"), failed_extension(0));
            assert!(!is_failing(&[other]), "{operation}");
            for requests in [
                &[other, other][..],
                &[other, extension],
                &[extension, other],
                &[extension, other, extension],
            ] {
                assert!(is_failing(requests), "{requests:?}");
            }
        }
    }

    /// When the run exits, a single failure is enough for a warning.
    #[test]
    fn release_clears_a_tolerated_fault_unless_the_extension_was_rejected() {
        let warns_at_exit = |failures: &[_]| {
            after(&[failures, &[(11, Operation::Release, "ok")]].concat()).fault(1).is_some()
        };
        assert!(!warns_at_exit(&[0, 0, 9].map(failed_extension)));
        assert!(!warns_at_exit(&[(0, Operation::Extend, "loading")]));
        assert!(warns_at_exit(&[0, 10].map(failed_extension)));
        assert!(warns_at_exit(&[(0, Operation::Extend, "rejected")]));
        assert!(warns_at_exit(&[(0, Operation::Acquire, "down")]));
    }

    #[test]
    fn tolerated_node_neither_begins_nor_ends_an_outage() {
        let now = Instant::now();
        let mut nodes =
            [after(&[0, 10].map(failed_extension)), after(&[7, 10].map(failed_extension)), after(&[])];
        for state in [Quorum::Available, Quorum::Outage] {
            assert_eq!(state.next(&nodes, true, now), state);
        }
        nodes[1].record_reply(Operation::Extend, "ok", None, now);
        assert_eq!(Quorum::Outage.next(&nodes, true, now), Quorum::Available);
    }

    #[test]
    fn tolerated_node_does_not_count_towards_the_remaining_quorum() {
        let warning = |second_node| {
            let nodes = [after(&[0, 10].map(failed_extension)), second_node, after(&[])];
            failing_minority(&nodes, |node| node.fault(FAILURE_THRESHOLD))
        };
        assert_eq!(warning(after(&[])).as_deref(), Some("node: down"));
        assert_eq!(warning(after(&[7, 10].map(failed_extension))), None);
    }

    #[test]
    fn quorum_is_guarded_until_a_majority_has_run_for_max_ttl() {
        let start = Instant::now();
        let nodes = nodes([0, 20, 600], start);
        let after = |seconds| Quorum::Available.next(&nodes, false, start + Duration::from_secs(seconds));
        assert_eq!([after(0), after(39), after(40)], [Quorum::Guarded, Quorum::Guarded, Quorum::Available]);
    }

    #[test]
    fn guard_that_ended_since_the_last_reply_raises_no_alarm_when_another_node_fails() {
        let start = Instant::now();
        let mut nodes = nodes([0, 600, 600], start);
        assert_eq!(Quorum::Available.next(&nodes, false, start), Quorum::Available);
        fail(&mut nodes[1]);
        assert_eq!(Quorum::Available.next(&nodes, false, start + MAX_TTL), Quorum::Available);
        // If the second node fails while the first is still under the guard, no quorum remains.
        assert_eq!(Quorum::Available.next(&nodes, false, start + MAX_TTL / 2), Quorum::Guarded);
    }

    #[test]
    fn quorum_returns_only_after_replies_clear_a_majority_of_guards() {
        let start = Instant::now();
        let mut nodes = nodes([0, 0, 0], start);
        nodes[0].clear_guard();
        assert_eq!(Quorum::Guarded.next(&nodes, false, start + MAX_TTL), Quorum::Guarded);
        nodes[1].clear_guard();
        assert_eq!(Quorum::Guarded.next(&nodes, false, start), Quorum::Available);
    }

    #[test]
    fn failing_majority_is_an_outage_even_under_the_guard() {
        let now = Instant::now();
        let mut nodes = nodes([0, 0, 0], now);
        fail(&mut nodes[0]);
        assert_eq!(Quorum::Available.next(&nodes, false, now), Quorum::Guarded);
        fail(&mut nodes[1]);
        assert_eq!(Quorum::Available.next(&nodes, false, now), Quorum::Outage);
        assert_eq!(Quorum::Available.next(&nodes, true, now), Quorum::Outage);
    }

    #[test]
    fn guarded_nodes_count_once_the_lock_is_acquired() {
        let now = Instant::now();
        assert_eq!(Quorum::Available.next(&nodes([0, 0, 0], now), true, now), Quorum::Available);
    }

    #[test]
    fn restart_puts_a_node_under_the_guard_again() {
        let now = Instant::now();
        let [mut node, ..] = nodes([600, 600, 600], now);
        assert_eq!(node.guard_reason(now), None);
        node.record_guard(now + MAX_TTL, "restarted".to_owned());
        assert_eq!(node.guard_reason(now), Some("restarted"));
    }
}
