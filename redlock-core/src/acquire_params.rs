//! The options of one call that acquires a lock, before and after validation.
//!
//! The methods of `LockRequest` collect the caller's choices in [`Options`]. When the request is awaited,
//! [`AcquireParams::new`] validates them once, and every attempt of the call uses the result.

use std::{sync::Arc, time::Duration};

use crate::{
    backend::note::Note,
    lock::hold::HoldLimits,
    resources::Resources,
    round::{claim::Claim, nodes::Nodes},
    rules::{
        drift::Ttl,
        guard::length::NewLock,
        retry::{RetryOptions, RetryPolicy},
    },
    validation_error::InvalidRequest,
};

/// The options of one call, which have not been validated yet. `fenced` and `note` start with the lock
/// manager's settings.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    pub(crate) retry: RetryOptions,
    pub(crate) hold: HoldLimits,
    /// Whether the lock has a fencing token.
    pub(crate) fenced: bool,
    pub(crate) note: Option<Note>,
    /// Whether the call acquires any one of its names (`lock_any`) instead of all of them.
    pub(crate) any: bool,
    /// Why the call's names could not be turned into keys. A request with such an error has no keys.
    pub(crate) invalid_names: Option<Box<InvalidRequest>>,
    /// Whether the call wants a shared (read) lock instead of an exclusive lock.
    pub(crate) shared: bool,
}

impl Options {
    /// Rejects options that are out of range, that conflict with each other, or that a backend does not
    /// support.
    fn check(&self, nodes: &Nodes) -> Result<(), InvalidRequest> {
        if self.retry.max_attempts == Some(0) {
            return Err(InvalidRequest::ZeroMaxAttempts);
        }
        if self.shared {
            if self.any {
                return Err(InvalidRequest::NotShareable { option: "lock_any or a semaphore" });
            }
            // If the whole lock manager is fenced, `fenced` is only inherited. That is not an error, and the
            // shared lock gets no fencing token.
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

/// The validated parameters of one call that acquires a lock.
#[derive(Clone, Debug)]
pub(crate) struct AcquireParams {
    pub(crate) resources: Resources,
    /// The lock's TTL, which extensions use too.
    pub(crate) ttl: Ttl,
    /// The TTL with which the keys are created. It is longer than `ttl` if `ttl` would not cover the minimum
    /// hold time.
    pub(crate) key_ttl: Ttl,
    pub(crate) hold: HoldLimits,
    pub(crate) fenced: bool,
    /// Whether the call acquires any one of its names instead of all of them.
    pub(crate) any: bool,
    pub(crate) shared: bool,
    pub(crate) note: Option<Note>,
    pub(crate) retry: RetryPolicy,
}

impl AcquireParams {
    /// Validates the names, the TTL and the options of a call, without sending any request.
    pub(crate) fn new(
        nodes: &Nodes,
        resources: &Resources,
        ttl: Duration,
        options: &Options,
    ) -> Result<Self, InvalidRequest> {
        if let Some(error) = options.invalid_names.as_deref() {
            return Err(error.clone());
        }
        resources.validate()?;
        let ttl = options.hold.ttl(nodes.settings(), ttl)?;
        let key_ttl = options.hold.ttl_covering_min_hold(nodes.settings(), ttl)?;
        options.check(nodes)?;
        Ok(Self {
            resources: resources.clone(),
            ttl,
            key_ttl,
            hold: options.hold,
            fenced: options.fenced && !options.shared,
            any: options.any,
            shared: options.shared,
            note: options.note.clone(),
            retry: options.retry.resolve(&nodes.settings().retry),
        })
    }

    /// Returns whether the call waits in the lock manager's queue. A call that makes a single attempt does
    /// not.
    pub(crate) fn is_queued(&self) -> bool {
        !self.retry.is_single()
    }

    /// Creates the claim for a new attempt: the `keys` to write, together with a fresh lock token.
    pub(crate) fn claim(&self, nodes: &Nodes, keys: &Resources) -> Arc<Claim> {
        let claim = nodes.claim(keys.clone(), self.key_ttl, self.note.clone(), self.shared);
        Arc::new(Claim { lock: self.new_lock(), ..claim })
    }

    /// Describes the lock for the restart guard.
    pub(crate) fn new_lock(&self) -> NewLock {
        NewLock { ttl: self.ttl.get(), key_ttl: self.key_ttl.get() }
    }
}
