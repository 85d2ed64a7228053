//! Reports what the lock manager does, as `tracing` spans and events and as `metrics`.
//!
//! The rest of the crate calls this module unconditionally with plain data, such as outcomes, counts and
//! times, so the locking logic needs no `cfg` for these features. Telemetry never influences a locking
//! decision, and reporting never awaits. Do not report while holding a mutex, because a report runs the
//! application's subscriber or recorder, which may block or panic.

#![cfg_attr(
    not(all(feature = "tracing", feature = "metrics-0_25")),
    allow(unused, reason = "the data for a report is unused if its feature is disabled")
)]

use std::{
    fmt,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Instant,
};

pub(crate) use self::{
    call::{Call, CallKind, Outcome},
    labels::{Label, Loss, Verb},
    moment::Moment,
};
use crate::{
    backend::{BackendError, server::ServerRisk},
    resources::Resources,
    rules::{
        fence::RaiseDecision,
        quorum::{FailureReason, Tally},
        reply::NodeOutcome,
    },
    runtime::Runtime,
    token::Token,
};

mod call;
#[cfg(feature = "tracing")]
mod events;
mod health;
mod labels;
#[cfg(feature = "metrics-0_25")]
mod metrics;
mod moment;

/// The telemetry state of one lock manager and its nodes. Methods identify a node by its position in the
/// manager's list.
pub(crate) struct Telemetry {
    /// The lock manager's label, which is attached to all of its metrics and to the events meant for
    /// operators.
    label: Option<Arc<str>>,
    #[cfg(feature = "tracing")]
    events: events::NodeEvents,
    #[cfg(feature = "metrics-0_25")]
    metrics: metrics::Metrics,
    /// The health of each node, indexed by the node's position.
    health: Vec<health::ReportedHealth>,
}

impl Telemetry {
    /// Creates the state for a lock manager whose nodes have these `names`. A node without a name is labelled
    /// with its position in the list.
    pub(crate) fn new<'a>(label: Option<&str>, names: impl Iterator<Item = Option<&'a str>>) -> Self {
        let node_label = |(position, name): (usize, Option<&str>)| {
            name.map_or_else(|| position.to_string().into(), Arc::from)
        };
        let nodes: Vec<Arc<str>> = names.enumerate().map(node_label).collect();
        let label = label.filter(|label| !label.is_empty()).map(Arc::from);
        Self {
            #[cfg(feature = "tracing")]
            events: events::NodeEvents::new(label.as_ref(), &nodes),
            #[cfg(feature = "metrics-0_25")]
            metrics: metrics::Metrics::new(label.as_ref(), &nodes),
            health: nodes.iter().map(|_| Default::default()).collect(),
            label,
        }
    }

    /// Registers the metrics with their initial values. Call this once the lock manager has been built.
    pub(crate) fn manager_built(&self) {
        #[cfg(feature = "metrics-0_25")]
        self.metrics.manager_built();
    }

    /// Reports that a lock was dropped without being unlocked, and is being released in the background.
    pub(crate) fn lock_dropped(&self, token: &Token) {
        ignore_panics(|| {
            #[cfg(feature = "tracing")]
            events::lock_dropped(token);
            #[cfg(feature = "metrics-0_25")]
            self.metrics.unlocked("dropped");
        });
    }

    /// Reports that a lock was dropped before its `min_hold` had passed, so its keys stay until they expire.
    pub(crate) fn lock_kept(&self, token: &Token) {
        ignore_panics(|| {
            #[cfg(feature = "tracing")]
            events::lock_kept(token);
            #[cfg(feature = "metrics-0_25")]
            self.metrics.unlocked("kept");
        });
    }

    /// Warns that a call was refused by `key`, which has no expiry.
    pub(crate) fn key_never_expires(&self, key: &str) {
        #[cfg(feature = "tracing")]
        events::key_never_expires(self.label.as_deref(), key);
    }

    /// Reports the result of a round, which is one request sent to all nodes. `failure` is the reason why the
    /// round failed, or `None` if it succeeded.
    pub(crate) fn round_decided(
        &self,
        verb: Verb,
        token: &Token,
        failure: Option<FailureReason>,
        votes: &Tally,
    ) {
        let outcome = match failure {
            None => "won",
            Some(FailureReason::Refused) => "refused",
            // Refusals can end an attempt before a quorum has replied, for example two refusals of four
            // nodes. That is not an outage.
            Some(FailureReason::NoQuorum)
                if verb == Verb::Acquire && votes.no_quorum_holds() && votes.missing() > 0 =>
            {
                "refused"
            }
            Some(FailureReason::NoQuorum) => "no_quorum",
            Some(FailureReason::Rejected) => "rejected",
        };
        #[cfg(feature = "tracing")]
        events::round_decided(verb, token, outcome, votes);
        #[cfg(feature = "metrics-0_25")]
        self.metrics.round_decided(verb, outcome);
    }

    /// Reports the result of the extra round trip in which the nodes raise their fencing counters to agree on
    /// a fencing token.
    pub(crate) fn counters_raised(&self, token: &Token, raised: RaiseDecision, votes: &Tally) {
        let outcome = match raised {
            RaiseDecision::Done(_) => "done",
            RaiseDecision::Again(_) => "again",
            RaiseDecision::Open | RaiseDecision::Failed => "failed",
        };
        #[cfg(feature = "tracing")]
        events::round_decided(Verb::Raise, token, outcome, votes);
        #[cfg(feature = "metrics-0_25")]
        self.metrics.counters_raised(outcome);
    }

    /// Reports that an attempt to acquire a lock was cancelled before it was decided, because the caller
    /// dropped its future.
    pub(crate) fn round_cancelled(&self, token: &Token, votes: &Tally) {
        ignore_panics(|| {
            #[cfg(feature = "tracing")]
            events::round_decided(Verb::Acquire, token, "cancelled", votes);
            #[cfg(feature = "metrics-0_25")]
            self.metrics.round_decided(Verb::Acquire, "cancelled");
        });
    }

    /// Reports the outcome and duration of one request to one node.
    ///
    /// The outcome updates the node's health only if `reflects_health` is set. For example, a request that
    /// timed out under a shortened timeout does not show that the node is unhealthy.
    #[inline]
    pub(crate) fn request_finished(
        &self,
        (node, verb, token): (usize, Verb, &Token),
        [start, now]: [Moment; 2],
        node_outcome: &NodeOutcome,
        reflects_health: bool,
    ) {
        let (elapsed, outcome) = (now.since(start), node_outcome.label());
        let error = if let NodeOutcome::Failed(error) = node_outcome { Some(error) } else { None };
        #[cfg(feature = "metrics-0_25")]
        self.metrics.request_finished(node, verb, outcome, elapsed);
        #[cfg(feature = "tracing")]
        self.events.request_finished(node, verb, outcome, elapsed, error, token);
        if reflects_health {
            self.record_health(node, now, error);
        }
    }

    /// Warns, once per node, that `node` has no vote of its own because it leads to the same server as
    /// `other`.
    pub(crate) fn shares_server(&self, node: usize, other: usize) {
        #[cfg(feature = "tracing")]
        self.events.shares_server(node, other);
    }

    /// Warns about the settings of a node's server that put locks at risk. Each kind of risk is logged only
    /// once per node.
    pub(crate) fn server_risks<R: Iterator<Item = ServerRisk>>(
        &self,
        node: usize,
        risks: impl FnOnce() -> R,
    ) {
        #[cfg(feature = "tracing")]
        risks().for_each(|risk| self.events.server_risk(node, &risk));
    }

    /// Records whether a node that replied to an attempt is allowed to vote, and logs when that changes.
    ///
    /// `error` is the reason why the node may not vote, for example that its server has just restarted. It is
    /// `None` if the node may vote.
    pub(crate) fn admission_checked(&self, node: usize, sent: Instant, error: Option<&BackendError>) {
        #[cfg(feature = "tracing")]
        self.events.admission_checked(node, Moment(Some(sent)), error);
    }

    /// Reports that a node failed to store a lock's note.
    pub(crate) fn note_not_stored(&self, node: usize, token: &Token, error: &BackendError) {
        #[cfg(feature = "tracing")]
        self.events.note_not_stored(node, token, error);
    }

    /// Reports that the number of releases being retried on a node has changed from `before` to `after`.
    pub(crate) fn pending_releases(&self, node: usize, before: usize, after: usize) {
        #[cfg(feature = "tracing")]
        self.events.pending_releases(node, before, after);
        #[cfg(feature = "metrics-0_25")]
        self.metrics.pending_releases(node, before, after);
    }

    /// Updates a node's health after a request that succeeded or failed with `error`, and reports any change.
    fn record_health(&self, node: usize, now: Moment, error: Option<&BackendError>) {
        let update = self.health[node].record(now, error.map(BackendError::kind));
        if update.health_changed {
            #[cfg(feature = "metrics-0_25")]
            self.metrics.health_changed(node, || self.health[node].is_healthy());
        }
        if let Some(transition) = update.transition {
            let serving = self.health.iter().filter(|node| node.is_healthy()).count();
            #[cfg(feature = "tracing")]
            self.events.health_transition(node, transition, error, serving);
        }
    }
}

impl fmt::Debug for Telemetry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Telemetry").field("label", &self.label).finish_non_exhaustive()
    }
}

/// The telemetry state of one held lock.
#[derive(Debug)]
pub(crate) struct LockTelemetry {
    /// The time at which the lock was acquired.
    start: Moment,
    #[cfg(feature = "metrics-0_25")]
    held_lock: metrics::HeldLock,
    /// Whether the loss of the lock has already been reported.
    lost: AtomicBool,
}

impl LockTelemetry {
    /// Starts to track a lock that has just been acquired, and adds it to the gauges of held locks.
    pub(crate) fn begin(manager: &Telemetry, clock: &dyn Runtime) -> Self {
        Self {
            start: Moment::now(clock),
            #[cfg(feature = "metrics-0_25")]
            held_lock: manager.metrics.track_held_lock(clock),
            lost: AtomicBool::new(false),
        }
    }

    /// Reports that the lock was lost. Only the first call has any effect.
    pub(crate) fn lost(&self, manager: &Telemetry, resources: &Resources, token: &Token, loss: Loss) {
        if !self.lost.swap(true, Ordering::Relaxed) {
            #[cfg(feature = "tracing")]
            events::lost(manager.label.as_deref(), resources, token, loss.label());
            #[cfg(feature = "metrics-0_25")]
            manager.metrics.lost(loss);
            #[cfg(feature = "metrics-0_25")]
            self.held_lock.end();
        }
    }

    /// Reports that this process no longer holds the lock, and records how long it was held. Call this only
    /// once per lock.
    ///
    /// If `valid_until` has already passed, the lock expired while it was held, so this method also reports
    /// it as lost.
    pub(crate) fn ended(
        &self,
        manager: &Telemetry,
        now: Instant,
        resources: &Resources,
        token: &Token,
        valid_until: Instant,
    ) {
        ignore_panics(|| {
            if now >= valid_until {
                self.lost(manager, resources, token, Loss::Expired);
            }
            #[cfg(feature = "metrics-0_25")]
            manager.metrics.record_hold_duration(Moment(Some(now)).since(self.start));
            #[cfg(feature = "metrics-0_25")]
            self.held_lock.end();
        });
    }
}

/// Runs `report` and suppresses any panic. Use this for every report that a destructor can make.
///
/// Subscribers and recorders use thread-locals. If a lock is itself stored in a thread-local, it may be
/// dropped at thread exit after their thread-locals have been destroyed, which makes them panic. A panic in a
/// thread-local's destructor would abort the process.
fn ignore_panics(report: impl FnOnce()) {
    drop(catch_unwind(AssertUnwindSafe(report)));
}
