//! What a call asks for.

use std::{sync::Arc, time::Duration};

use crate::{
    backend::note::Note,
    lock::hold::HoldLimits,
    resources::Resources,
    round::{claim::Claim, nodes::Nodes},
    rules::{drift::Ttl, retry::RetryPolicy},
    validation_error::InvalidRequest,
};

/// Each is a name in memory, and one that a call which is refused asks the nodes for.
pub(crate) const MAX_PERMITS: u32 = 10_000;

/// The options of one call.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    pub(crate) retry: RetryPolicy,
    pub(crate) hold: HoldLimits,
    /// Whether the lock has a fencing token.
    pub(crate) fenced: bool,
    pub(crate) note: Option<Note>,
    /// Whether the call has set its retry count itself.
    pub(crate) counts_retries: bool,
    /// Whether the call has set its timeout itself.
    pub(crate) sets_timeout: bool,
    /// Whether the call has set delays of its own.
    pub(crate) sets_delays: bool,
    /// Whether one of the names is enough.
    pub(crate) one_of: bool,
    /// How many permits a semaphore has; 0 for a lock.
    pub(crate) permits: u32,
    /// Whether others may read beside it.
    pub(crate) shared: bool,
}

impl Options {
    /// With a timeout of its own, only a retry count of the call itself applies. A call that waits for longer
    /// than the manager's delays last goes on with the last one.
    fn retry(&self) -> RetryPolicy {
        let count = self.retry.count.filter(|_| !self.sets_timeout || self.counts_retries);
        let waits_longer = self.sets_timeout || self.counts_retries && count.is_none();
        RetryPolicy { count, repeats_last: waits_longer && !self.sets_delays, ..self.retry.clone() }
    }

    /// What cannot be had together, or from these nodes.
    fn check(&self, nodes: &Nodes) -> Result<(), InvalidRequest> {
        if self.retry.max_attempts == Some(0) {
            return Err(InvalidRequest::ZeroMaxAttempts);
        }
        if self.permits > MAX_PERMITS {
            return Err(InvalidRequest::TooManyPermits { permits: self.permits, max: MAX_PERMITS });
        }
        if self.shared {
            if self.one_of {
                return Err(InvalidRequest::NotShareable { option: "for one of several names" });
            }
            // Where each lock of the manager has a fencing token, a shared one has none.
            if self.fenced && !nodes.always_fences() {
                return Err(InvalidRequest::NotShareable { option: "fenced" });
            }
            nodes.check_sharing()?;
        } else if self.fenced {
            nodes.check_fencing()?;
        }
        if self.note.is_some() { nodes.check_notes() } else { Ok(()) }
    }
}

/// What a call asks for, checked once.
#[derive(Clone, Debug)]
pub(crate) struct Terms {
    pub(crate) resources: Resources,
    pub(crate) ttl: Ttl,
    /// The TTL of the keys, which is longer where the lock is held for a minimum.
    pub(crate) asked: Ttl,
    pub(crate) hold: HoldLimits,
    pub(crate) fenced: bool,
    pub(crate) shared: bool,
    pub(crate) note: Option<Note>,
    pub(crate) retry: RetryPolicy,
}

impl Terms {
    pub(crate) fn new(
        nodes: &Nodes,
        resources: &Resources,
        ttl: Duration,
        options: &Options,
    ) -> Result<Self, InvalidRequest> {
        resources.validate()?;
        let ttl = options.hold.ttl(nodes.settings(), ttl)?;
        let asked = options.hold.cover(nodes.settings(), ttl)?;
        options.check(nodes)?;
        Ok(Self {
            resources: resources.clone(),
            ttl,
            asked,
            hold: options.hold,
            fenced: options.fenced && !options.shared,
            shared: options.shared,
            note: options.note.clone(),
            retry: options.retry(),
        })
    }

    /// Returns the terms for trying one of the names without a retry delay, in a call that has already made
    /// `made` attempts and has `acquire_timeout` left.
    pub(crate) fn once(&self, name: &Resources, made: u32, acquire_timeout: Option<Duration>) -> Self {
        let max_attempts = self.retry.max_attempts.map(|max| max.saturating_sub(made));
        let retry = RetryPolicy { count: Some(0), max_attempts, acquire_timeout, ..self.retry.clone() };
        Self { resources: name.clone(), retry, ..self.clone() }
    }

    /// Returns whether the call waits in the lock manager's queue. A call that makes a single attempt does not.
    pub(crate) fn is_queued(&self) -> bool {
        !self.retry.is_single()
    }

    /// What a round writes.
    pub(crate) fn claim(&self, nodes: &Nodes) -> Arc<Claim> {
        nodes.claim(self.resources.clone(), self.asked, self.note.clone(), self.shared)
    }
}
