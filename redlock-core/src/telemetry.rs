//! What operators see: the only place that knows of `tracing` and `metrics`.
//!
//! It takes plain data (outcomes, counts, labels, instants) and decides nothing. It is neither awaited nor
//! called under a lock: a subscriber is foreign code. Only here does a feature decide what is reported, so
//! the logic has no `cfg`.

#![cfg_attr(
    not(all(feature = "tracing", feature = "metrics")),
    allow(unused, reason = "what is prepared for a report is not, without its feature")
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
    call::{Call, Kind, Outcome},
    labels::{Label, Loss, Verb},
    moment::Moment,
};
use crate::{
    backend::{BackendError, server::ServerRisk},
    error::reply::NodeOutcome,
    resources::Resources,
    rules::{
        fence::Raised,
        quorum::{LossReason, Tally},
    },
    runtime::Runtime,
    token::Token,
};

mod call;
#[cfg(feature = "tracing")]
mod events;
mod health;
mod labels;
#[cfg(feature = "metrics")]
mod metrics;
mod moment;

/// What is remembered of one lock manager and its nodes.
pub(crate) struct Telemetry {
    /// The manager's, on all of its metrics, and in its events for operators.
    label: Option<Arc<str>>,
    #[cfg(feature = "tracing")]
    events: events::Nodes,
    #[cfg(feature = "metrics")]
    metrics: metrics::Metrics,
    health: Vec<health::Watched>,
}

impl Telemetry {
    /// A node's label is its name, or its position when it has none.
    pub(crate) fn new<'a>(label: Option<&str>, names: impl Iterator<Item = Option<&'a str>>) -> Self {
        let of_node = |(position, name): (usize, Option<&str>)| {
            name.map_or_else(|| position.to_string().into(), Arc::from)
        };
        let nodes: Vec<Arc<str>> = names.enumerate().map(of_node).collect();
        let label = label.filter(|label| !label.is_empty()).map(Arc::from);
        Self {
            #[cfg(feature = "tracing")]
            events: events::Nodes::new(label.as_ref(), &nodes),
            #[cfg(feature = "metrics")]
            metrics: metrics::Metrics::new(label.as_ref(), &nodes),
            health: nodes.iter().map(|_| Default::default()).collect(),
            label,
        }
    }

    /// The lock manager was made.
    pub(crate) fn built(&self) {
        #[cfg(feature = "metrics")]
        self.metrics.built();
    }

    /// A lock was dropped: it is released in the background.
    pub(crate) fn dropped(&self, token: &Token) {
        in_a_destructor(|| {
            #[cfg(feature = "tracing")]
            events::dropped(token);
            #[cfg(feature = "metrics")]
            self.metrics.unlocked("dropped");
        });
    }

    /// A lock was dropped before it may be released: it is left to its TTL.
    pub(crate) fn kept(&self, token: &Token) {
        in_a_destructor(|| {
            #[cfg(feature = "tracing")]
            events::kept(token);
            #[cfg(feature = "metrics")]
            self.metrics.unlocked("kept");
        });
    }

    /// A round was decided; `lost` is why it was not won.
    pub(crate) fn round(&self, verb: Verb, token: &Token, lost: Option<LossReason>, votes: &Tally) {
        let outcome = match lost {
            None => "won",
            Some(LossReason::Refused) => "refused",
            Some(LossReason::NoQuorum) => "no_quorum",
            Some(LossReason::Rejected) => "rejected",
        };
        #[cfg(feature = "tracing")]
        events::round(verb, token, outcome, votes);
        #[cfg(feature = "metrics")]
        self.metrics.round(verb, outcome);
    }

    /// The nodes were asked to raise their counters, in a second trip of a round.
    pub(crate) fn raised(&self, token: &Token, raised: Raised, votes: &Tally) {
        let outcome = match raised {
            Raised::Done(_) => "done",
            Raised::Again(_) => "again",
            Raised::Open | Raised::Failed => "failed",
        };
        #[cfg(feature = "tracing")]
        events::round(Verb::Raise, token, outcome, votes);
        #[cfg(feature = "metrics")]
        self.metrics.raised(outcome);
    }

    /// A round was given up half-way, since its call was dropped.
    pub(crate) fn round_cancelled(&self, token: &Token, votes: &Tally) {
        in_a_destructor(|| {
            #[cfg(feature = "tracing")]
            events::round(Verb::Acquire, token, "cancelled", votes);
            #[cfg(feature = "metrics")]
            self.metrics.round(Verb::Acquire, "cancelled");
        });
    }

    /// A request to one node has its answer. That is `informative` if it says something about the node: a
    /// timeout that was cut short does not.
    #[inline]
    pub(crate) fn answered(
        &self,
        (node, verb, token): (usize, Verb, &Token),
        [start, now]: [Moment; 2],
        answer: &NodeOutcome,
        informative: bool,
    ) {
        let (took, outcome) = (now.since(start), answer.label());
        let error = if let NodeOutcome::Failed(error) = answer { Some(error) } else { None };
        #[cfg(feature = "metrics")]
        self.metrics.answered(node, verb, outcome, took);
        #[cfg(feature = "tracing")]
        self.events.answered(node, verb, outcome, took, error, token);
        if informative {
            self.seen(node, now, error);
        }
    }

    /// The node has no vote, as `other` leads to the same server; reported once.
    pub(crate) fn shares_server(&self, node: usize, other: usize) {
        #[cfg(feature = "tracing")]
        self.events.shares_server(node, other);
    }

    /// The node grants, on a server with these risks to locks; each is reported once.
    pub(crate) fn runs_on<R: Iterator<Item = ServerRisk>>(&self, node: usize, risks: impl FnOnce() -> R) {
        #[cfg(feature = "tracing")]
        risks().for_each(|risk| self.events.risk(node, &risk));
    }

    /// Whether the node, which grants, may vote; a change is reported.
    pub(crate) fn admitted(&self, clock: &dyn Runtime, node: usize, why_not: Option<&BackendError>) {
        #[cfg(feature = "tracing")]
        self.events.admitted(node, Moment::now(clock), why_not);
    }

    /// The node did not take a note.
    pub(crate) fn not_annotated(&self, node: usize, token: &Token, error: &BackendError) {
        #[cfg(feature = "tracing")]
        self.events.not_annotated(node, token, error);
    }

    /// The node has more pending releases than before, or fewer.
    pub(crate) fn pending_releases(&self, node: usize, before: usize, after: usize) {
        #[cfg(feature = "tracing")]
        self.events.pending_releases(node, before, after);
        #[cfg(feature = "metrics")]
        self.metrics.pending_releases(node, before, after);
    }

    /// The node served a request, or failed.
    fn seen(&self, node: usize, now: Moment, error: Option<&BackendError>) {
        let seen = self.health[node].seen(now, error.map(BackendError::kind));
        if seen.turned {
            #[cfg(feature = "metrics")]
            self.metrics.turned(node, || self.health[node].serves());
        }
        if let Some(transition) = seen.transition {
            let serving = self.health.iter().filter(|node| node.serves()).count();
            #[cfg(feature = "tracing")]
            self.events.health(node, transition, error, serving);
        }
    }
}

impl fmt::Debug for Telemetry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Telemetry").field("label", &self.label).finish_non_exhaustive()
    }
}

/// What is remembered of a lock that is held.
#[derive(Debug)]
pub(crate) struct LockTelemetry {
    start: Moment,
    #[cfg(feature = "metrics")]
    hold: metrics::Hold,
    /// Whether its loss was reported.
    lost: AtomicBool,
}

impl LockTelemetry {
    pub(crate) fn begin(manager: &Telemetry, clock: &dyn Runtime) -> Self {
        Self {
            start: Moment::now(clock),
            #[cfg(feature = "metrics")]
            hold: manager.metrics.hold(clock),
            lost: AtomicBool::new(false),
        }
    }

    /// Reports a loss, the first time that it is noticed.
    pub(crate) fn lost(&self, manager: &Telemetry, resources: &Resources, token: &Token, loss: Loss) {
        if !self.lost.swap(true, Ordering::Relaxed) {
            #[cfg(feature = "tracing")]
            events::lost(manager.label.as_deref(), resources, token, loss.label());
            #[cfg(feature = "metrics")]
            manager.metrics.lost(loss);
            #[cfg(feature = "metrics")]
            self.hold.end();
        }
    }

    /// The lock has ended; reported once. One whose validity, until `valid_until`, was over before has been
    /// lost.
    pub(crate) fn ended(
        &self,
        manager: &Telemetry,
        now: Instant,
        resources: &Resources,
        token: &Token,
        valid_until: Instant,
    ) {
        in_a_destructor(|| {
            if now >= valid_until {
                self.lost(manager, resources, token, Loss::Expired);
            }
            #[cfg(feature = "metrics")]
            manager.metrics.held(Moment(Some(now)).since(self.start));
            #[cfg(feature = "metrics")]
            self.hold.end();
        });
    }
}

/// Reports something where a panic would end the process. Subscribers and recorders use thread-locals. At the
/// end of a thread these may be gone already when another thread-local drops the lock that it holds: then
/// they panic.
fn in_a_destructor(report: impl FnOnce()) {
    drop(catch_unwind(AssertUnwindSafe(report)));
}
