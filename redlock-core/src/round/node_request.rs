//! Sends a round's request to a single node.
//!
//! `NodeRequest` checks with the claim's ledger that the request may be sent, calls the backend, and resends
//! after a broken connection or a failover. It then records the outcome in the ledger, in the node's health
//! and in the telemetry. It does not decide whether the reply is a vote.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    task::{Context, Poll},
};

use crate::{
    backend::BackendError,
    round::{
        node::{InFlightRequest, NodeEntry},
        request::{Action, BackendCall, Request},
        resend::Resends,
        verdict::Sent,
    },
    rules::reply::{NodeOutcome, NodeReply},
    telemetry::Moment,
};

/// The part of a round that concerns one node: its request, from the first poll until the reply or timeout.
pub(crate) struct NodeRequest<'a> {
    node: &'a Arc<NodeEntry>,
    /// All nodes of the round, which are needed to compare their backlogs with the backlog of `node`.
    nodes: &'a [Arc<NodeEntry>],
    request: &'a Request,
    /// The state of the request once it has been sent, which happens at the first poll.
    started: Option<Started<'a>>,
}

/// The result of a request to one node.
pub(crate) struct Finished {
    pub(crate) reply: NodeReply,
    /// Whether unwanted keys may remain on the node, so that the caller has to schedule another release.
    pub(crate) needs_release: bool,
    /// Whether the keys still have to be released or shortened, and the request's runtime has shut down. That
    /// runtime's connection is closed, so the caller has to repeat the cleanup on another runtime.
    pub(crate) was_interrupted: bool,
}

/// The state of a request that has been sent.
struct Started<'a> {
    /// The backend's future. It is `None` before the backend is called and after it has replied.
    call: Option<BackendCall<'a>>,
    resends: Resends,
    start: Moment,
    in_flight: InFlightRequest,
}

impl<'a> NodeRequest<'a> {
    pub(crate) fn new(node: &'a Arc<NodeEntry>, nodes: &'a [Arc<NodeEntry>], request: &'a Request) -> Self {
        Self { node, nodes, request, started: None }
    }

    /// Drives the request. The first poll calls the backend. All requests of a round share `round_sent`, so
    /// that only the first of them reads the clock.
    ///
    /// A panic in the backend is reported as a failure of this node, so that it cannot end the round before
    /// the other nodes have been handled.
    pub(super) fn poll(&mut self, round_sent: &mut Option<Sent>, cx: &mut Context<'_>) -> Poll<Finished> {
        if self.started.as_ref().is_some_and(|started| started.in_flight.origin.has_moved()) {
            return Poll::Ready(self.time_out());
        }
        let Self { node, nodes, request, started } = self;
        if started.is_none()
            && let Err(outcome) = request.begin(node, nodes)
        {
            let reply = node.reply(outcome);
            return Poll::Ready(Finished { reply, needs_release: false, was_interrupted: false });
        }
        let sent = round_sent.get_or_insert_with(|| Sent(node.settings.now()));
        let started = started.get_or_insert_with(|| Started {
            call: None,
            resends: Resends::default(),
            start: Moment::now(&*node.settings.runtime),
            in_flight: node.begin_request(),
        });
        let mut facts = ().into();
        let polled = catch_unwind(AssertUnwindSafe(|| {
            let is_resent = started.resends.unanswered().is_some();
            let call = started.call.get_or_insert_with(|| request.call(node, is_resent));
            let polled = call.poll(node, &mut facts, cx);
            if polled.is_ready() {
                started.call = None;
            }
            polled
        }));
        let mut reply = match polled {
            Ok(Poll::Pending) => return Poll::Pending,
            Ok(Poll::Ready(reply)) => reply,
            Err(panic) => node.failed(BackendError::panicked(&*panic)),
        };
        if let NodeOutcome::Failed(error) = &reply.outcome
            && started.resends.is_due_after(error)
            && request.may_resend(node.position, error)
        {
            return self.poll(round_sent, cx);
        }
        match (&reply.outcome, started.resends.unanswered()) {
            (NodeOutcome::NotHeld | NodeOutcome::Refused, Some(error))
                if sent.may_have_removed_the_keys(request, node, &facts) =>
            {
                reply =
                    node.failed(BackendError::new(error.kind(), GONE_AFTER_RECONNECTING).caused_by(error));
            }
            (NodeOutcome::Granted | NodeOutcome::Refused, _) => sent.admit(request, node, &mut reply, &facts),
            _ => {}
        }
        Poll::Ready(self.finish(reply))
    }

    /// Cancels the request because its timeout has expired or its runtime has gone, and reports the node as
    /// failed.
    pub(crate) fn time_out(&mut self) -> Finished {
        let timeout_error = catch_unwind(AssertUnwindSafe(|| {
            if let Some(started) = &mut self.started {
                started.call = None;
            }
            self.node.backend.timed_out(self.request.timeout)
        }));
        self.finish(self.node.failed(timeout_error.unwrap_or_else(|panic| BackendError::panicked(&*panic))))
    }

    /// Records the reply in the node's health, in the telemetry and in the ledger.
    fn finish(&self, mut reply: NodeReply) -> Finished {
        let Self { node, request, started, .. } = self;
        reply.standing.needed_own_keys = !matches!(request.action, Action::Acquire(..) | Action::Restore(..));
        let outcome = &mut reply.outcome;
        if let NodeOutcome::Failed(error) = outcome {
            request.redact(error);
        }
        if let Some(started) = started {
            let informative = node.record(outcome, request.timeout, &started.in_flight);
            let (labels, now) =
                ((node.position, request.verb(), &request.claim.token), Moment::now(&*node.settings.runtime));
            node.telemetry.request_finished(labels, [started.start, now], outcome, informative);
        }
        let needs_release = request.end(node.position, outcome);
        let needs_shortening =
            matches!((&request.action, &reply.outcome), (Action::Shorten(_), NodeOutcome::Failed(_)));
        let was_interrupted = (needs_release || needs_shortening)
            && started.as_ref().is_some_and(|started| started.in_flight.origin.has_ended());
        Finished { reply, needs_release, was_interrupted }
    }
}

const GONE_AFTER_RECONNECTING: &str = "the keys were gone after reconnecting, so the lock was either released \
     or already lost; the connection error was";
