//! Applies the admission rules, such as the restart guard, to one node's reply.
//!
//! `rules/admission.rs` makes the decision, and this module supplies the facts and records the vote. Each
//! reply is judged on arrival, because a round ignores the replies after its quorum and would miss the vote
//! of a slow node.
//!
//! A refusal from a server that may not vote does not show a holder, because the keys can belong to a
//! competitor's failing attempt.
//!
//! The restart guard judges a grant by the uptime of the connection that carried it, so a request that may
//! have used another runtime's connection gets no vote on a new lock. With `max_ttl`, it can only renew an
//! earlier vote, unless `unknown_uptime_votes` exempts the server.

use std::time::{Duration, Instant};

use crate::{
    backend::{
        BackendError,
        BackendErrorKind::{Rejected, Transient},
    },
    error::reply::{NodeOutcome, NodeReply},
    round::{
        node::Node,
        request::{Action, Request},
    },
    rules::admission::uptime_when_sent,
    runtime::RuntimeId,
    settings::Settings,
};

/// When and from where a request was first sent.
#[derive(Clone, Copy)]
pub(super) struct Sent {
    pub(super) at: Instant,
    /// The `RuntimeId` with which the request began. It is `None` once a poll has seen another ID, and if the
    /// request's replies need no uptime.
    runtime: Option<RuntimeId>,
}

impl Sent {
    /// Records that `request` is about to be sent.
    pub(super) fn now(settings: &Settings, request: &Request) -> Self {
        let is_new_lock =
            matches!(request.action, Action::Acquire(..) | Action::Raise(_) | Action::Extend(..));
        let needs_uptime = is_new_lock || settings.admission.is_strict();
        Self { at: settings.now(), runtime: needs_uptime.then(RuntimeId::current) }
    }

    /// Records that the request is about to be polled. A request that has moved to another runtime counts as
    /// moved even after it returns. Any poll can send the request over the current runtime's connection, for
    /// example in a resend or after a wrapper's delay.
    pub(super) fn record_poll(&mut self) {
        self.runtime = self.runtime.filter(|runtime| *runtime == RuntimeId::current());
    }

    /// Adds the identity of the server to its `reply`, checks whether the reply counts as a vote, and records
    /// the vote if so.
    ///
    /// # Errors
    ///
    /// Returns the reason why the node cannot vote.
    pub(super) fn admit(
        self,
        request: &Request,
        node: &Node,
        reply: &mut NodeReply,
    ) -> Result<(), BackendError> {
        let (settings, ledger) = (&node.settings, &request.claim.ledger);
        let (admission, uptime) = (&settings.admission, || self.uptime(node));
        let (server, lifetime) = node.identify(self.at);
        let is_grant = matches!(reply.outcome, NodeOutcome::Granted);
        if is_grant {
            ledger.record_process(node.position, lifetime.as_ref().and_then(|lifetime| lifetime.number));
        }
        reply.standing.lifetime = lifetime;
        let check_new = || {
            let lifetime = reply.standing.lifetime.as_deref();
            let admitted =
                admission.check_new(uptime, server.as_deref(), lifetime, request.claim.lock, self.at);
            if let Some(server) = &server {
                node.telemetry.server_risks(node.position, || admission.risks(server));
            }
            // The server is unknown on another runtime, so do not blame it if the request moved.
            if self.has_moved() && (admission.is_strict() || admission.has_default_guard()) {
                let has_uptime = node.backend.uptime().err().is_none_or(|it| it.kind() != Rejected);
                return if has_uptime && admitted.is_ok() { Err(moved()) } else { admitted };
            }
            node.telemetry.admission_checked(node.position, self.at, admitted.as_ref().err());
            admitted
        };
        match request.action {
            Action::Acquire(..) => check_new()?,
            Action::Raise(_) if is_grant => check_new()?,
            Action::Extend(..) if !is_grant => {
                let (lifetime, lock) = (reply.standing.lifetime.as_deref(), request.claim.lock);
                reply.standing.accepts_new_keys =
                    admission.check_new(uptime, server.as_deref(), lifetime, lock, self.at).is_ok();
            }
            // A takeover has a new lock token and an empty ledger, so it has no vote to renew.
            Action::Extend(..) | Action::Replace(..) if is_grant && admission.is_strict() => {
                admission.check_held(uptime, || server, ledger.vote_end(node.position), settings.now())?;
            }
            _ => {}
        }
        // A restore is not a vote, because a node that already has the keys grants it without extending them.
        if let Action::Acquire(ttl, _) | Action::Extend(ttl, _) | Action::Replace(_, ttl) = request.action
            && is_grant
            && admission.is_strict()
        {
            ledger.record_vote(node.position, self.at + settings.drift.validity(ttl));
        }
        Ok(())
    }

    /// Returns whether the first try of a resent request may be the reason why the keys are missing.
    pub(super) fn may_have_removed_the_keys(self, request: &Request, node: &Node) -> bool {
        match request.action {
            // After a restart or a failover, the keys count as lost. Even a reloaded append-only file may
            // have lacked them.
            Action::Release | Action::RetryRelease => !self.reached_another_process(request, node),
            Action::Shorten(ttl) => node.settings.now() >= self.at + node.settings.drift.validity(ttl),
            _ => false,
        }
    }

    /// Returns whether the server process that has just replied is known to differ from the process that had
    /// the keys.
    fn reached_another_process(self, request: &Request, node: &Node) -> bool {
        let now = node.identify(self.at).1.and_then(|lifetime| lifetime.number);
        now.zip(request.claim.ledger.process(node.position)).is_some_and(|(now, before)| now != before)
    }

    /// Returns whether the request may have used another runtime's connection, because its `RuntimeId` has
    /// changed at some point.
    fn has_moved(self) -> bool {
        !self.runtime.is_some_and(RuntimeId::is_unchanged)
    }

    /// Returns a lower bound on the uptime that the node's server had when the request was sent.
    fn uptime(self, node: &Node) -> Result<Duration, BackendError> {
        let uptime = node.backend.uptime()?;
        if self.has_moved() {
            return Err(moved());
        }
        Ok(uptime_when_sent(uptime, self.at, node.settings.now()))
    }
}

/// Returns the error for a request that has moved to another runtime.
///
/// A backend describes the server that the caller's connection has seen, and each runtime has a separate
/// connection. A connection that did not carry the reply may not have noticed a restart.
fn moved() -> BackendError {
    let message = "the server's uptime is not known yet, because the request moved to another runtime";
    BackendError::new(Transient, message)
}
