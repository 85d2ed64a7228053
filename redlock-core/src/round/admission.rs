//! Applies the admission rules, such as the restart guard, to one node's reply.
//!
//! `rules/admission.rs` makes the decision from the facts in the node's answer, and this module records the
//! vote. Each reply is judged on arrival, because a round ignores the replies after its quorum and would miss
//! the vote of a slow node.
//!
//! A refusal from a server that may not vote does not show a holder, because the keys can belong to a
//! competitor's failing attempt.

use std::time::Instant;

use crate::{
    backend::{Answer, BackendError},
    error::reply::{NodeOutcome, NodeReply},
    round::{
        node::NodeEntry,
        request::{Action, Request},
    },
    rules::admission::uptime_when_sent,
};

/// When a request was first sent.
#[derive(Clone, Copy)]
pub(super) struct Sent(pub(super) Instant);

impl Sent {
    /// Adds the identity of the server to its `reply`, checks whether the reply counts as a vote, and records
    /// the vote if so. `facts` came with the reply.
    ///
    /// # Errors
    ///
    /// Returns the reason why the node cannot vote.
    pub(super) fn admit(
        self,
        request: &Request,
        node: &NodeEntry,
        reply: &mut NodeReply,
        facts: &Answer<()>,
    ) -> Result<(), BackendError> {
        let (Self(sent), settings, ledger) = (self, &node.settings, &request.claim.ledger);
        let (admission, server) = (&settings.admission, facts.server.as_deref());
        let uptime = || uptime_when_sent(facts.uptime, sent, settings.now());
        let (lifetime, is_grant) =
            (node.identify(facts, sent), matches!(reply.outcome, NodeOutcome::Granted));
        if is_grant {
            ledger.record_process(node.position, lifetime.as_ref().and_then(|lifetime| lifetime.number));
        }
        reply.standing.lifetime = lifetime;
        let lifetime = reply.standing.lifetime.as_deref();
        let check_new = || admission.check_new(facts, lifetime, request.claim.lock, sent, || settings.now());
        match request.action {
            Action::Acquire(..) => report(node, facts, sent, check_new())?,
            Action::Raise(_) if is_grant => report(node, facts, sent, check_new())?,
            Action::Extend(..) if !is_grant => reply.standing.accepts_new_keys = check_new().is_ok(),
            // A takeover has a new lock token and an empty ledger, so it has no vote to renew.
            Action::Extend(..) | Action::Replace(..) if is_grant && admission.is_strict() => {
                admission.check_held(uptime, server, ledger.vote_end(node.position), settings.now())?;
            }
            _ => {}
        }
        // A restore is not a vote, because a node that already has the keys grants it without extending them.
        if let Action::Acquire(ttl, _) | Action::Extend(ttl, _) | Action::Replace(_, ttl) = request.action
            && is_grant
            && admission.is_strict()
        {
            ledger.record_vote(node.position, sent + settings.drift.validity(ttl));
        }
        Ok(())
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
