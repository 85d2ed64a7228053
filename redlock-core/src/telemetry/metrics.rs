//! Records counters, gauges and histograms through the `metrics` crate. Every label has a small, fixed set of
//! values, so resource names are never used as labels.
//!
//! A lock manager caches each metric's key, and looks up the handle at every update. A cached handle would be
//! tied to one recorder, so its updates would be lost if a recorder is installed later, or if an exporter
//! removes the metric as idle.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use metrics::{Key, Unit::Seconds, describe_counter, describe_gauge, describe_histogram};

use self::{
    keys::Family,
    recorder::{LabelPair, add_to_gauge, new_key, record_duration},
    shared_gauge::{Contribution, GaugeKind, SharedGauge},
};
use super::{CallKind, Label, Loss, Verb, ignore_panics};
use crate::runtime::Runtime;

mod keys;
mod recorder;
mod shared_gauge;

/// The metrics of one lock manager.
#[derive(Debug)]
pub(super) struct Metrics {
    locks: Family,
    lock_duration: Family,
    rounds: Family,
    fence_raises: Family,
    extensions: Family,
    unlocks: Family,
    lost: Family,
    hold_duration: Key,
    held: Arc<SharedGauge>,
    nodes: Vec<NodeMetrics>,
}

impl Metrics {
    pub(super) fn new(manager: Option<&Arc<str>>, nodes: &[Arc<str>]) -> Self {
        let labels: Vec<LabelPair> =
            manager.map(|manager| ("manager", manager.clone())).into_iter().collect();
        let by_outcome = |name, outcomes: &[&'static str]| Family::new(name, "outcome", outcomes, &labels);
        let key = |name| new_key(name, &labels);
        Self {
            locks: by_outcome(LOCKS, &LOCK_OUTCOMES),
            lock_duration: by_outcome(LOCK_DURATION, &LOCK_OUTCOMES),
            rounds: by_outcome(ROUNDS, &["won", "refused", "no_quorum", "rejected", "cancelled"]),
            fence_raises: by_outcome(FENCE_RAISES, &["done", "again", "failed"]),
            extensions: by_outcome(EXTENSIONS, &["extended", "lost", "no_quorum", "rejected", "cancelled"]),
            unlocks: by_outcome(UNLOCKS, &UNLOCK_OUTCOMES),
            lost: Family::new(LOST, "reason", &[Loss::Expired, Loss::Gone].map(|loss| loss.label()), &labels),
            hold_duration: key(HOLD_DURATION),
            held: SharedGauge::get_or_create(GaugeKind::Held {
                oldest: key(OLDEST_LOCK),
                count: key(LOCKS_HELD),
            }),
            nodes: nodes.iter().map(|node| NodeMetrics::new(node, &labels)).collect(),
        }
    }

    /// Describes all metrics to the recorder, and publishes the initial values of the counters and gauges.
    ///
    /// Counters must appear at zero, because an alert on a counter's increase would miss the first increment
    /// of a series that did not exist before.
    pub(super) fn manager_built(&self) {
        describe();
        for family in
            [&self.locks, &self.rounds, &self.fence_raises, &self.extensions, &self.unlocks, &self.lost]
        {
            family.publish_zeros();
        }
        self.held.publish();
        self.nodes.iter().for_each(NodeMetrics::manager_built);
    }

    /// Counts a finished call by its outcome. For a lock call, this method also records the duration.
    pub(super) fn call_ended(&self, kind: CallKind, outcome: &'static str, elapsed: Duration) {
        match kind {
            CallKind::Lock => {
                self.locks.count(outcome);
                record_duration(&self.lock_duration.key(outcome), elapsed);
            }
            CallKind::Extend => self.extensions.count(outcome),
            CallKind::Unlock => self.unlocked(outcome),
        }
    }

    /// Counts a round if it was an attempt to acquire a lock. Extend and unlock calls have one round each, so
    /// the counters for those calls already cover their rounds.
    pub(super) fn round_decided(&self, verb: Verb, outcome: &'static str) {
        if verb == Verb::Acquire {
            self.rounds.count(outcome);
        }
    }

    pub(super) fn counters_raised(&self, outcome: &'static str) {
        self.fence_raises.count(outcome);
    }

    pub(super) fn unlocked(&self, outcome: &'static str) {
        self.unlocks.count(outcome);
    }

    pub(super) fn lost(&self, loss: Loss) {
        self.lost.count(loss.label());
    }

    pub(super) fn record_hold_duration(&self, duration: Duration) {
        record_duration(&self.hold_duration, duration);
    }

    /// Adds a newly acquired lock to the gauges of held locks, until the returned guard is ended or dropped.
    pub(super) fn track_held_lock(&self, clock: &dyn Runtime) -> HeldLock {
        let since = u64::try_from(clock.unix_time().as_micros()).unwrap_or(u64::MAX);
        HeldLock(Contribution::with_value(self.held.clone(), since))
    }

    pub(super) fn request_finished(&self, node: usize, verb: Verb, outcome: &'static str, elapsed: Duration) {
        let node = &self.nodes[node];
        node.requests[verb as usize].count(outcome);
        record_duration(&node.request_duration, elapsed);
    }

    /// Updates a node's health gauge.
    ///
    /// `is_healthy` is a closure so that the health is read under the gauge's mutex. Otherwise, a slower
    /// thread could overwrite a newer value with a stale one.
    pub(super) fn health_changed(&self, node: usize, is_healthy: impl Fn() -> bool) {
        self.nodes[node].health.set(|| is_healthy().into());
    }

    pub(super) fn pending_releases(&self, node: usize, before: usize, after: usize) {
        self.nodes[node].pending.add(after as i64 - before as i64);
    }
}

/// A guard that keeps one lock counted in the gauges of held locks until the guard is ended or dropped.
#[derive(Debug)]
pub(super) struct HeldLock(Contribution);

impl HeldLock {
    /// Removes the lock from the gauges. Further calls have no effect.
    pub(super) fn end(&self) {
        self.0.remove();
    }
}

/// The metrics of one node, which all carry the `node` label.
#[derive(Debug)]
struct NodeMetrics {
    /// The request counters for each verb, indexed by `verb as usize`.
    requests: [Family; VERBS.len()],
    request_duration: Key,
    pending: PendingReleases,
    health: Contribution,
}

impl NodeMetrics {
    fn new(node: &Arc<str>, labels: &[LabelPair]) -> Self {
        let mut node_labels = vec![("node", node.clone())];
        node_labels.extend_from_slice(labels);
        let key = |name| new_key(name, &node_labels);
        let requests = VERBS.map(|verb| {
            let mut verb_labels = node_labels.clone();
            verb_labels.insert(1, ("verb", verb.label().into()));
            let replies =
                if verb == Verb::Release { ["removed", "not_held"] } else { ["granted", "refused"] };
            let outcomes = [&replies[..], &["indeterminate", "transient", "rejected"]].concat();
            Family::new(REQUESTS, "outcome", &outcomes, &verb_labels)
        });
        Self {
            requests,
            request_duration: key(REQUEST_DURATION),
            pending: PendingReleases { key: key(PENDING_RELEASES), count: AtomicI64::new(0) },
            health: Contribution::new(SharedGauge::get_or_create(GaugeKind::Healthy(key(NODE_HEALTHY)))),
        }
    }

    /// Publishes the node's initial values. A node counts as healthy until a request to it fails.
    fn manager_built(&self) {
        self.requests.iter().for_each(Family::publish_zeros);
        add_to_gauge(&self.pending.key, 0.0);
        self.health.set(|| true.into());
    }
}

/// One node's contribution to the gauge of pending releases.
///
/// Two lock managers in a process can have the same labels, and so share the gauge. Each manager therefore
/// adds or subtracts its own changes instead of setting the gauge's value.
#[derive(Debug)]
struct PendingReleases {
    key: Key,
    /// The amount that this node currently contributes to the gauge.
    count: AtomicI64,
}

impl PendingReleases {
    fn add(&self, delta: i64) {
        if delta != 0 {
            self.count.fetch_add(delta, Ordering::Relaxed);
            add_to_gauge(&self.key, delta as f64);
        }
    }
}

impl Drop for PendingReleases {
    /// Subtracts any releases that are still counted. Releases stop being retried when their async runtime
    /// shuts down, so they would otherwise stay in the gauge forever.
    fn drop(&mut self) {
        ignore_panics(|| self.add(-self.count.load(Ordering::Relaxed)));
    }
}

fn describe() {
    describe_counter!(LOCKS, "Calls to lock, try_lock and using, by outcome");
    describe_histogram!(LOCK_DURATION, Seconds, "Time spent acquiring a lock, including waiting");
    describe_counter!(ROUNDS, "Attempts to acquire a lock, by outcome");
    describe_counter!(FENCE_RAISES, "Extra round trips to agree on a fencing token, by outcome");
    describe_counter!(EXTENSIONS, "Attempts to extend a lock, by outcome");
    describe_counter!(UNLOCKS, "Locks that were unlocked or dropped, by outcome");
    describe_counter!(LOST, "Locks that were lost before they were released, by reason");
    describe_histogram!(HOLD_DURATION, Seconds, "How long locks were held");
    describe_gauge!(LOCKS_HELD, "Number of locks currently held");
    describe_gauge!(OLDEST_LOCK, Seconds, "Unix time when the oldest held lock was acquired, or 0");
    describe_counter!(REQUESTS, "Requests to a server, by verb and outcome");
    describe_histogram!(REQUEST_DURATION, Seconds, "Server response time, including timeouts");
    describe_gauge!(NODE_HEALTHY, "0 if the latest request to a server failed, otherwise 1");
    describe_gauge!(PENDING_RELEASES, "Releases that a server has not confirmed and that are being retried");
}

/// All verbs, which must be in declaration order because `NodeMetrics::requests` is indexed by
/// `verb as usize`.
const VERBS: [Verb; 6] =
    [Verb::Acquire, Verb::Extend, Verb::Raise, Verb::Replace, Verb::Release, Verb::Shorten];
const LOCK_OUTCOMES: [&str; 6] = ["granted", "contended", "no_quorum", "rejected", "invalid", "cancelled"];
const UNLOCK_OUTCOMES: [&str; 7] =
    ["released", "kept", "not_held", "no_quorum", "rejected", "cancelled", "dropped"];

const LOCKS: &str = "redlock_locks_total";
const LOCK_DURATION: &str = "redlock_lock_duration_seconds";
const ROUNDS: &str = "redlock_rounds_total";
const FENCE_RAISES: &str = "redlock_fence_raises_total";
const EXTENSIONS: &str = "redlock_extensions_total";
const UNLOCKS: &str = "redlock_unlocks_total";
const LOST: &str = "redlock_lost_total";
const HOLD_DURATION: &str = "redlock_hold_duration_seconds";
const LOCKS_HELD: &str = "redlock_locks_held";
const OLDEST_LOCK: &str = "redlock_oldest_lock_timestamp_seconds";
const REQUESTS: &str = "redlock_node_requests_total";
const REQUEST_DURATION: &str = "redlock_node_request_duration_seconds";
const NODE_HEALTHY: &str = "redlock_node_healthy";
const PENDING_RELEASES: &str = "redlock_pending_releases";
