//! Removes the keys that attempts and locks leave behind.
//!
//! The `ledger` knows which nodes may have an attempt's keys, and `rollback` releases them after a failure. A
//! release that fails joins its node's `queue`, from which the `reaper` retries it.

pub(crate) mod deferred;
pub(crate) mod ledger;
pub(crate) mod leftover_tokens;
pub(crate) mod queue;
pub(crate) mod reaper;
pub(crate) mod rollback;
