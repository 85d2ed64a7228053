//! Attaches a verdict to one node's reply, which says whether the node may vote.
//!
//! `rules/admission.rs` reaches the verdict from the facts in the node's answer, and the round's ballot
//! applies it. Each reply gets its verdict on arrival, because the strict options must also know the votes of
//! stragglers, which no ballot sees.

use std::time::Instant;

use crate::{
    backend::{Answer, BackendError},
    round::{
        node::NodeEntry,
        request::{Action, Request},
    },
    rules::{
        admission::Sighting,
        reply::{NodeOutcome, NodeReply},
    },
};

/// When a request was first sent.
#[derive(Clone, Copy)]
pub(super) struct Sent(pub(super) Instant);

impl Sent {
    /// Adds the identity of the server and its verdict to a grant or a refusal, and records a grant in the
    /// ledger. `answer` has the facts that came with the reply. The reply's outcome does not change.
    pub(super) fn admit(
        self,
        request: &Request,
        node: &NodeEntry,
        reply: &mut NodeReply,
        answer: &Answer<()>,
    ) {
        let (Self(sent), settings, ledger) = (self, &node.settings, &request.claim.ledger);
        let (admission, is_grant) = (&settings.admission, matches!(reply.outcome, NodeOutcome::Granted));
        let lifetime = node.identify(answer, sent);
        if is_grant {
            ledger.record_process(node.position, lifetime.as_ref().and_then(|lifetime| lifetime.number));
        }
        // Only the strict options need the clock and the earlier votes.
        let (now, vote_end) = if admission.is_strict() {
            (settings.now(), ledger.vote_end(node.position))
        } else {
            (sent, None)
        };
        let sighting = Sighting { answer, lifetime: lifetime.as_deref(), sent, now };
        let check_new = || {
            let admitted = node.voter.check_new(admission, &sighting, request.claim.lock);
            // A refused extension is checked too, but it does not ask for a vote on a new lock.
            if let Action::Extend(..) = request.action {
                admitted
            } else {
                report(node, answer, sent, admitted)
            }
        };
        let verdict = admission.verdict(request.kind(), is_grant, &sighting, vote_end, check_new);
        if let Action::Acquire(ttl, _) | Action::Extend(ttl, _) | Action::Replace(_, ttl) = request.action
            && is_grant
            && admission.is_strict()
            && let Some(Ok(())) = verdict
        {
            ledger.record_vote(node.position, sent + settings.drift.validity(ttl));
        }
        (reply.standing.lifetime, reply.standing.verdict) = (lifetime, verdict);
    }

    /// Returns whether the first try of a resent request may be the reason why the keys are missing.
    pub(super) fn may_have_removed_the_keys(
        self,
        request: &Request,
        node: &NodeEntry,
        facts: &Answer<()>,
    ) -> bool {
        match request.action {
            // After a restart or a failover, the keys count as lost. Even a reloaded append-only file may
            // have lacked them.
            Action::Release | Action::RetryRelease => !self.reached_another_process(request, node, facts),
            Action::Shorten(ttl) => node.settings.now() >= self.0 + node.settings.drift.validity(ttl),
            _ => false,
        }
    }

    /// Returns whether the server process that has just replied is known to differ from the process that had
    /// the keys.
    fn reached_another_process(self, request: &Request, node: &NodeEntry, facts: &Answer<()>) -> bool {
        let now = node.identify(facts, self.0).and_then(|lifetime| lifetime.number);
        now.zip(request.claim.ledger.process(node.position)).is_some_and(|(now, before)| now != before)
    }
}

/// Tells the telemetry about the server's risks, and whether it may vote on a new lock. Returns `admitted`.
fn report(
    node: &NodeEntry,
    facts: &Answer<()>,
    sent: Instant,
    admitted: Result<(), BackendError>,
) -> Result<(), BackendError> {
    if let Some(server) = &facts.server {
        node.telemetry.server_risks(node.position, || node.settings.admission.risks(server));
    }
    node.telemetry.admission_checked(node.position, sent, admitted.as_ref().err());
    admitted
}
