//! The ledger records, for each node, whether one attempt's keys may be stored there.
//!
//! The client needs this record because requests do not always end with a clear answer. An acquire request
//! that timed out may still be executed later, even after the release that was meant to undo it. The key
//! would then belong to no client, and yet make the node refuse all clients until the key expires. Each
//! request therefore reports to the ledger before it is sent and when it finishes, and the ledger answers
//! three questions:
//!
//! * Must a release be retried on this node? Yes, if the keys may still be there or may still arrive.
//! * May the keys be written to this node again? Never after a release was sent to it, because nothing would
//!   remove them.
//! * Is the attempt held or abandoned? The caller and a timeout can race to decide, and only one may win.
//!
//! The ledger also records the validity that extensions have requested, so that spreading a lock can give the
//! new keys the same expiry. With `max_ttl` or `safe_servers_only`, the ledger records when each node's
//! latest vote runs out. Finally, it records which server process has the keys, so that a resent release can
//! tell a restart from the effect of its own first try.
//!
//! # States
//!
//! The claim as a whole has a `Phase`. In addition, each node has a `Write` state and a `Removal` state.
//! These two are separate because a write and a release can be in flight together, and finish in either
//! order.
//!
//! ```text
//! Phase:    Acquiring -> Held -> Ended     (or Acquiring -> Ended, if the attempt is abandoned)
//!
//! Write:    Nothing -> InFlight -> Done                 (the node granted the request)
//!                               -> Unknown              (timeout or broken connection)
//!                               -> the previous state   (the request certainly had no effect)
//!
//! Removal:  NotSent -> InFlight -> Removed              (the node deleted the keys)
//!                               -> Absent               (the node did not have the keys)
//!                               -> Failed               (error or timeout)
//! ```
//!
//! `Write` returns to `InFlight` when a held lock's keys are restored on a node. `NodeState::needs_release`
//! combines the two states to decide whether to retry the release. One mutex guards all states, so checking
//! that a write is allowed and recording its start is a single atomic step.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Instant,
};

use crate::{
    backend::BackendErrorKind,
    rules::{drift::Ttl, reply::NodeOutcome},
};

/// The record of which nodes may hold the keys of one claim. Nodes are identified by their position.
#[derive(Debug)]
pub(crate) struct Ledger(Mutex<Entries>);

/// The contents of a ledger, guarded by its mutex.
#[derive(Debug)]
struct Entries {
    /// The longest TTL that any request has set. The keys expire at most this long after the last request.
    ttl: Ttl,
    /// The maximum `valid_until` of all extensions, including failed and unfinished extensions.
    extended_until: Option<Instant>,
    phase: Phase,
    nodes: Vec<NodeState>,
    /// When each node's latest vote runs out. Without a strict admission option, this list stays empty.
    votes: Vec<Option<Instant>>,
}

/// Whether the attempt is still acquiring, has become a held lock, or has ended. This is the view of this
/// process, regardless of what the nodes store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The attempt has not been accepted. A failed attempt stays in this phase, unless it was abandoned.
    Acquiring,
    /// The attempt succeeded, and this process holds the lock.
    Held,
    /// The attempt was abandoned, or the lock was released, lost or transferred. The keys must not be written
    /// again.
    Ended,
}

/// What the client knows about the claim's keys on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct NodeState {
    write: Write,
    /// The state that `write` returns to if the latest write turns out to have had no effect.
    previous_write: Write,
    /// Whether the node granted the last extension that it answered. A granted extension proves that the keys
    /// are there, even if the reply to the original write was lost.
    confirmed_by_extension: bool,
    /// Whether the node has ever refused to write the keys, which usually means that another client held
    /// them.
    refused: bool,
    /// Whether the write was skipped or could not be sent, so that the node needs no release either.
    skipped: bool,
    removal: Removal,
    /// The number of the server process that last confirmed the keys, if that process was identified.
    process: Option<u32>,
}

/// The state of the request that writes the keys to a node: an acquire, a restore or a replace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Write {
    /// The keys are not on the node: no write has taken effect, or a takeover has replaced their lock token.
    #[default]
    Nothing,
    /// A write was sent, and its reply has not arrived yet.
    InFlight,
    /// The node granted the write. The keys stay there until they are released or expire.
    Done,
    /// The write timed out or its connection broke. The node may have executed it, or may still do so.
    Unknown,
}

/// The state of the request that releases the keys on a node. The reaper's retries are not recorded here.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Removal {
    /// No release has been started.
    #[default]
    NotSent,
    /// The release has started. `during_write` is set if a write was still in flight at that moment.
    InFlight { during_write: bool },
    /// The node had the keys and deleted them.
    Removed,
    /// The node did not have the keys. If `during_write` is set, the release may have overtaken the write, so
    /// the keys may have arrived afterwards.
    Absent { during_write: bool },
    /// The release failed or timed out, and a retry may succeed. This includes a node that rejected the
    /// request, because an operator may fix the node's configuration.
    Failed,
}

impl Ledger {
    /// Creates the ledger of a new attempt, which has not written its keys to any node.
    pub(crate) fn new(ttl: Ttl, nodes: usize) -> Self {
        Self::with(ttl, Write::Nothing, nodes)
    }

    /// Creates the ledger of a lock from another process, whose keys are assumed to be on every node.
    pub(crate) fn already_written(ttl: Ttl, nodes: usize) -> Self {
        Self::with(ttl, Write::Done, nodes)
    }

    fn with(ttl: Ttl, write: Write, nodes: usize) -> Self {
        let node = NodeState { write, ..NodeState::default() };
        Self(Mutex::new(Entries {
            ttl,
            extended_until: None,
            phase: Phase::Acquiring,
            nodes: vec![node; nodes],
            votes: Vec::new(),
        }))
    }

    /// Returns the longest TTL that any request has set for the keys.
    pub(crate) fn ttl(&self) -> Ttl {
        self.entries().ttl
    }

    /// Records that an extension is about to set the keys' TTL to `ttl`. The ledger keeps the longest TTL.
    pub(crate) fn raise_ttl(&self, ttl: Ttl) {
        let mut entries = self.entries();
        entries.ttl = entries.ttl.max(ttl);
    }

    /// Records that an extension is about to request a validity that lasts until `valid_until`.
    pub(crate) fn begin_extension(&self, valid_until: Instant) {
        let mut entries = self.entries();
        entries.extended_until = entries.extended_until.max(Some(valid_until));
    }

    /// Returns the maximum `valid_until` of all extensions, or `None` if no extension has started.
    pub(crate) fn extended_until(&self) -> Option<Instant> {
        self.entries().extended_until
    }

    /// Records that the first write of the keys is about to be sent to the node.
    pub(crate) fn begin_write(&self, node: usize) {
        self.entries().nodes[node].write = Write::InFlight;
    }

    /// Records that the acquire request is not sent to the node, so that the release can skip the node too.
    pub(crate) fn skip(&self, node: usize) {
        self.entries().nodes[node].skipped = true;
    }

    /// Records that the keys are about to be restored on the node, or returns `false` if that is not allowed.
    ///
    /// A restore is not allowed once the lock has ended or its release has started, because nothing would
    /// remove the restored keys. The previous state is saved because the node may still have some of the keys
    /// of a multi-key lock, even if it refuses the restore.
    #[must_use]
    pub(crate) fn begin_rewrite(&self, node: usize) -> bool {
        let mut entries = self.entries();
        let has_ended = entries.phase == Phase::Ended;
        let state = &mut entries.nodes[node];
        // Only one write may be in flight at a time, because a second write would overwrite `previous_write`.
        let is_allowed = !has_ended && state.removal == Removal::NotSent && state.write != Write::InFlight;
        if is_allowed {
            state.previous_write = state.write;
            state.write = Write::InFlight;
            state.skipped = false;
        }
        is_allowed
    }

    /// Records that a write has failed, and returns whether it may be sent again. It may not once the lock
    /// has ended or its release has started.
    ///
    /// Set `may_have_run` if the node may have executed the failed write. A refusal of the next write then no
    /// longer proves that the keys are absent.
    #[must_use]
    pub(crate) fn begin_resend(&self, node: usize, may_have_run: bool) -> bool {
        let mut entries = self.entries();
        let has_ended = entries.phase == Phase::Ended;
        let state = &mut entries.nodes[node];
        if may_have_run {
            state.previous_write = Write::Unknown;
        }
        !has_ended && state.removal == Removal::NotSent
    }

    /// Records the outcome of an acquire, a restore or a replace. Returns whether the release must be retried
    /// on the node, which can only be the case if the release finished before this write did.
    #[must_use]
    pub(crate) fn finish_write(&self, node: usize, outcome: &NodeOutcome) -> bool {
        let state = &mut self.entries().nodes[node];
        state.write = match outcome {
            NodeOutcome::Granted => Write::Done,
            NodeOutcome::Failed(error) if error.is_unsent() => {
                state.skipped = state.previous_write == Write::Nothing;
                state.previous_write
            }
            NodeOutcome::Failed(error) if error.kind() == BackendErrorKind::Indeterminate => Write::Unknown,
            _ => state.previous_write,
        };
        state.refused |= matches!(outcome, NodeOutcome::Refused);
        state.needs_release()
    }

    /// Records whether an extension found the keys on the node. An error or a timeout proves nothing, and is
    /// ignored.
    pub(crate) fn finish_extension(&self, node: usize, outcome: &NodeOutcome) {
        if let NodeOutcome::Granted | NodeOutcome::Refused = outcome {
            self.entries().nodes[node].confirmed_by_extension = matches!(outcome, NodeOutcome::Granted);
        }
    }

    /// Records which server process has just confirmed that it has the keys.
    pub(crate) fn record_process(&self, node: usize, process: Option<u32>) {
        self.entries().nodes[node].process = process;
    }

    /// Returns the number of the server process that last confirmed the keys on the node, if it is known.
    pub(crate) fn process(&self, node: usize) -> Option<u32> {
        self.entries().nodes[node].process
    }

    /// Records that the node has given a vote that runs out at `until`.
    pub(crate) fn record_vote(&self, node: usize, until: Instant) {
        let Entries { nodes, votes, .. } = &mut *self.entries();
        votes.resize(nodes.len(), None);
        votes[node] = votes[node].max(Some(until));
    }

    /// Returns when the node's latest vote runs out, or `None` if the node has never voted for this claim.
    pub(crate) fn vote_end(&self, node: usize) -> Option<Instant> {
        self.entries().votes.get(node).copied().flatten()
    }

    /// Records that a takeover has replaced this claim's lock token on the node, so no keys are left to
    /// release there.
    pub(crate) fn mark_replaced(&self, node: usize) {
        self.entries().nodes[node].write = Write::Nothing;
    }

    /// Records that a release is about to be sent to the node. From now on, this attempt must not write its
    /// keys to that node. Returns `false` if the release is unnecessary, because the node never received the
    /// acquire request or refused it.
    #[must_use]
    pub(crate) fn begin_removal(&self, node: usize) -> bool {
        let state = &mut self.entries().nodes[node];
        state.removal = Removal::InFlight { during_write: state.write == Write::InFlight };
        // A refusal proves that the keys are absent, unless an earlier write may have stored them.
        !(state.skipped || state.refused && state.write == Write::Nothing)
    }

    /// Records the outcome of a release. Returns whether the release must be retried on the node.
    #[must_use]
    pub(crate) fn finish_removal(&self, node: usize, outcome: &NodeOutcome) -> bool {
        let state = &mut self.entries().nodes[node];
        let during_write = state.removal == Removal::InFlight { during_write: true };
        state.removal = match outcome {
            NodeOutcome::Removed => Removal::Removed,
            NodeOutcome::NotHeld => Removal::Absent { during_write },
            _ => Removal::Failed,
        };
        state.needs_release()
    }

    /// Marks the lock as held after a successful round. Returns `false` if the round was already abandoned.
    pub(crate) fn mark_held(&self) -> bool {
        let mut entries = self.entries();
        if entries.phase == Phase::Acquiring {
            entries.phase = Phase::Held;
        }
        entries.phase == Phase::Held
    }

    /// Marks the round as abandoned because its caller stopped polling it. Returns `false`, and changes
    /// nothing, if the lock is already held or has ended.
    pub(crate) fn abandon(&self) -> bool {
        let mut entries = self.entries();
        let was_acquiring = entries.phase == Phase::Acquiring;
        if was_acquiring {
            entries.phase = Phase::Ended;
        }
        was_acquiring
    }

    /// Returns whether the round was abandoned or the lock has ended.
    pub(crate) fn has_ended(&self) -> bool {
        self.entries().phase == Phase::Ended
    }

    /// Records that the lock has ended in this process, because it was released, lost or transferred.
    ///
    /// Returns whether any node refused to write the keys, which is a sign of contention.
    pub(crate) fn close(&self) -> bool {
        let mut entries = self.entries();
        entries.phase = Phase::Ended;
        entries.nodes.iter().any(|state| state.refused)
    }

    /// Returns the nodes that refused a held lock and still lack its keys.
    pub(crate) fn nodes_to_spread_to(&self) -> Vec<usize> {
        let Entries { phase, nodes, .. } = &*self.entries();
        let is_missing = |node: &usize| nodes[*node].refused && nodes[*node].write != Write::Done;
        (0..nodes.len()).filter(|node| *phase == Phase::Held && is_missing(node)).collect()
    }

    /// Returns whether the node is known to have written the keys.
    pub(crate) fn is_written(&self, node: usize) -> bool {
        self.entries().nodes[node].write == Write::Done
    }

    /// Returns whether the node has written the keys, may have written them, or may still write them.
    pub(crate) fn may_be_written(&self, node: usize) -> bool {
        self.entries().nodes[node].write != Write::Nothing
    }

    /// Returns whether a write was sent to the node, and has neither had a reply nor timed out.
    pub(crate) fn is_write_in_flight(&self, node: usize) -> bool {
        self.entries().nodes[node].write == Write::InFlight
    }

    /// Returns whether a write may still take effect on the node: the write is in flight or got no reply, and
    /// no extension has confirmed that the keys are there.
    pub(crate) fn is_write_uncertain(&self, node: usize) -> bool {
        let state = self.entries().nodes[node];
        !state.confirmed_by_extension && matches!(state.write, Write::InFlight | Write::Unknown)
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl NodeState {
    /// Returns whether the release must be retried, because it has finished and yet the keys may still be on
    /// the node or may still arrive.
    fn needs_release(self) -> bool {
        match (self.write, self.removal) {
            // The release has not finished. This function is called again when it does.
            (_, Removal::NotSent | Removal::InFlight { .. }) => false,
            // The keys were deleted, or were never written.
            (_, Removal::Removed) | (Write::Nothing, _) => false,
            // The release failed, or may have overtaken the write on another connection. Do not wait for the
            // write's reply: if the write's runtime has stalled, that reply is never read.
            (Write::InFlight, Removal::Absent { .. } | Removal::Failed) => true,
            // The keys may be on the node, and the release may not have been executed.
            (Write::Done | Write::Unknown, Removal::Failed) => true,
            // The write got no reply, so it may still be in a network buffer and reach the server later.
            (Write::Unknown, Removal::Absent { .. }) => true,
            // A release sent during the write may have overtaken it on another connection, and left the keys
            // in place. A release sent after the write's reply found nothing because the keys had expired.
            (Write::Done, Removal::Absent { during_write }) => during_write,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{backend::BackendError, rules::drift::Drift};

    fn failed(kind: BackendErrorKind) -> NodeOutcome {
        NodeOutcome::Failed(BackendError::new(kind, "test"))
    }

    /// Returns the possible outcomes of an acquire request.
    fn acquire_outcomes() -> [NodeOutcome; 5] {
        [
            NodeOutcome::Granted,
            NodeOutcome::Refused,
            failed(BackendErrorKind::Indeterminate),
            failed(BackendErrorKind::Transient),
            failed(BackendErrorKind::Rejected),
        ]
    }

    /// Returns the possible outcomes of a release request.
    fn release_outcomes() -> [NodeOutcome; 5] {
        [
            NodeOutcome::Removed,
            NodeOutcome::NotHeld,
            failed(BackendErrorKind::Indeterminate),
            failed(BackendErrorKind::Transient),
            failed(BackendErrorKind::Rejected),
        ]
    }

    fn ttl() -> Ttl {
        Ttl::new(Duration::from_secs(1), Drift::new(0.01).unwrap()).unwrap()
    }

    fn ledger() -> Ledger {
        Ledger::new(ttl(), 1)
    }

    /// Whether a release that was sent during the acquire request must be retried. The rows follow
    /// `release_outcomes`, and the columns follow `acquire_outcomes`.
    const NEEDS_RETRY: [[bool; 5]; 5] = [
        [false, false, false, false, false],
        [true, false, true, false, false],
        [true, false, true, false, false],
        [true, false, true, false, false],
        [true, false, true, false, false],
    ];

    /// The final decision is the same whichever of the two replies arrives first.
    #[test]
    fn release_sent_during_acquire_is_retried_if_keys_may_remain() {
        for (row, released) in release_outcomes().iter().enumerate() {
            for (column, acquired) in acquire_outcomes().iter().enumerate() {
                let expected = NEEDS_RETRY[row][column];
                let ledger = ledger();
                ledger.begin_write(0);
                assert!(ledger.begin_removal(0));
                assert!(!ledger.finish_write(0, acquired), "the release has not finished yet");
                assert_eq!(ledger.finish_removal(0, released), expected, "{acquired:?}, then {released:?}");

                let ledger = self::ledger();
                ledger.begin_write(0);
                assert!(ledger.begin_removal(0));
                assert_eq!(ledger.finish_removal(0, released), row > 0, "the write may still take effect");
                assert_eq!(ledger.finish_write(0, acquired), expected, "{released:?}, then {acquired:?}");
            }
        }
    }

    #[test]
    fn node_skipped_during_acquire_needs_a_release_only_if_keys_are_written_there_later() {
        let ledger = ledger();
        ledger.skip(0);
        assert!(!ledger.begin_removal(0));
        let ledger = self::ledger();
        ledger.skip(0);
        assert!(ledger.begin_rewrite(0));
        assert!(ledger.begin_removal(0));
    }

    #[test]
    fn unsent_write_needs_no_release_unless_it_was_a_resend() {
        let unsent = NodeOutcome::Failed(BackendError::new(BackendErrorKind::Indeterminate, "test").unsent());
        for repeated in [false, true] {
            let ledger = ledger();
            ledger.begin_write(0);
            assert!(!repeated || ledger.begin_resend(0, true));
            assert!(!ledger.finish_write(0, &unsent));
            assert_eq!((ledger.may_be_written(0), ledger.begin_removal(0)), (repeated, repeated));
        }
    }

    #[test]
    fn release_of_expired_keys_is_not_retried() {
        let ledger = ledger();
        ledger.begin_write(0);
        assert!(!ledger.finish_write(0, &NodeOutcome::Granted));
        assert!(ledger.is_written(0));
        assert!(ledger.begin_removal(0));
        assert!(!ledger.finish_removal(0, &NodeOutcome::NotHeld), "the keys have expired");
    }

    #[test]
    fn keys_count_as_written_only_after_a_grant() {
        for outcome in acquire_outcomes() {
            let ledger = ledger();
            ledger.begin_write(0);
            assert!(!ledger.is_written(0));
            assert!(!ledger.finish_write(0, &outcome));
            assert_eq!(ledger.is_written(0), matches!(outcome, NodeOutcome::Granted), "{outcome:?}");
        }
    }

    #[test]
    fn longest_requested_ttl_is_remembered() {
        let ledger = ledger();
        for (requested, longest) in [(3, 3), (2, 3), (4, 4)] {
            ledger.raise_ttl(Ttl::new(Duration::from_secs(requested), Drift::new(0.01).unwrap()).unwrap());
            assert_eq!(ledger.ttl().get(), Duration::from_secs(longest));
        }
    }

    #[test]
    #[allow(clippy::disallowed_methods)]
    fn vote_lasts_until_the_latest_end_that_was_recorded_for_its_node() {
        let (ledger, start) = (Ledger::new(ttl(), 2), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(ledger.vote_end(1), None);
        ledger.record_vote(1, at(3));
        ledger.record_vote(1, at(1));
        assert_eq!([0, 1].map(|node| ledger.vote_end(node)), [None, Some(at(3))]);
    }

    #[test]
    fn missing_keys_are_not_recreated_after_the_release_starts() {
        let ledger = ledger();
        assert!(ledger.begin_rewrite(0));
        assert!(!ledger.finish_write(0, &NodeOutcome::Granted));
        assert!(ledger.begin_removal(0));
        assert!(!ledger.begin_rewrite(0));
        assert!(!ledger.finish_removal(0, &NodeOutcome::Removed));
        assert!(!ledger.begin_rewrite(0));
    }

    #[test]
    fn granted_extension_confirms_a_write_that_got_no_reply() {
        for acquired in [None, Some(failed(BackendErrorKind::Indeterminate))] {
            let ledger = ledger();
            ledger.begin_write(0);
            if let Some(acquired) = &acquired {
                assert!(!ledger.finish_write(0, acquired));
            }
            assert!(ledger.is_write_uncertain(0));
            ledger.finish_extension(0, &NodeOutcome::Granted);
            assert!(!ledger.is_write_uncertain(0));
            ledger.finish_extension(0, &failed(BackendErrorKind::Indeterminate));
            assert!(!ledger.is_write_uncertain(0), "a failed extension must not undo the confirmation");
            ledger.finish_extension(0, &NodeOutcome::Refused);
            assert!(ledger.is_write_uncertain(0));
        }
    }

    #[test]
    fn missing_keys_are_not_recreated_after_the_lock_ends() {
        let ledger = ledger();
        ledger.close();
        assert!(!ledger.begin_rewrite(0));
    }

    #[test]
    fn acquire_attempt_cannot_both_succeed_and_be_abandoned() {
        let (held, abandoned) = (ledger(), ledger());
        assert!(held.mark_held() && held.mark_held() && !held.abandon());
        assert!(abandoned.abandon() && !abandoned.abandon() && !abandoned.mark_held());
        assert!(!abandoned.begin_rewrite(0));
    }

    #[test]
    fn ending_an_attempt_reports_contention_if_any_node_refused_the_lock() {
        for outcome in acquire_outcomes() {
            let ledger = Ledger::new(ttl(), 2);
            ledger.begin_write(0);
            ledger.begin_write(1);
            assert!(!ledger.finish_write(1, &outcome));
            assert_eq!(ledger.close(), matches!(outcome, NodeOutcome::Refused), "{outcome:?}");
        }
    }

    /// The keys from an earlier write may still be on the node.
    #[test]
    fn node_still_needs_a_release_after_recreating_its_keys_fails() {
        for refused in [NodeOutcome::Refused, failed(BackendErrorKind::Transient)] {
            for before in [NodeOutcome::Granted, failed(BackendErrorKind::Indeterminate)] {
                let ledger = ledger();
                ledger.begin_write(0);
                assert!(!ledger.finish_write(0, &before));
                assert!(ledger.begin_rewrite(0));
                assert!(!ledger.finish_write(0, &refused));
                assert!(ledger.begin_removal(0));
                assert!(
                    ledger.finish_removal(0, &failed(BackendErrorKind::Indeterminate)),
                    "{before:?}, {refused:?}"
                );
            }
        }
    }

    #[test]
    fn failed_release_is_not_retried_if_no_write_was_sent() {
        let ledger = ledger();
        assert!(ledger.begin_removal(0));
        assert!(!ledger.finish_removal(0, &failed(BackendErrorKind::Indeterminate)));
    }

    #[test]
    fn keys_of_a_transferred_lock_are_assumed_to_exist_until_they_are_replaced() {
        let ledger = Ledger::already_written(ttl(), 1);
        ledger.mark_replaced(0);
        assert!(!ledger.may_be_written(0));
        let ledger = Ledger::already_written(ttl(), 1);
        assert!(ledger.may_be_written(0));
        assert!(ledger.begin_removal(0));
        assert!(ledger.finish_removal(0, &failed(BackendErrorKind::Indeterminate)));
    }
}
