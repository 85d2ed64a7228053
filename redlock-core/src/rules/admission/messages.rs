//! Builds the errors that tell the user why a server may not vote, and what to do about it.

use std::time::Duration;

use super::Wait;
use crate::{
    backend::{BackendError, BackendErrorKind, server::ServerRisk},
    rules::guard::{Cause, Lifetime, length::SHORT_WAIT},
};

/// Returns the error for a server that denies or lacks `INFO`.
pub(super) fn hides_info() -> BackendError {
    rejected(format!(
        "the client cannot read the server's INFO, so restarts and eviction would go unnoticed; add +info \
         (and +eval on a caller-managed connection) to the Redis user's ACL rules and do not rename INFO, or \
         accept that risk with {UNKNOWN_UPTIME_VOTES}"
    ))
}

/// Returns the error for a server that evicts keys.
pub(super) fn evicts(risk: ServerRisk) -> BackendError {
    rejected(format!(
        "{risk}, or accept that risk with `allow_eviction()` or the redlock command's \
         --allow-eviction"
    ))
}

/// Returns the error for a server that has been running for less than `max_ttl`.
pub(super) fn under_max_ttl(uptime: Duration, max_ttl: Duration) -> BackendError {
    transient(format!(
        "the server started only {} ago and may have lost earlier locks; it can vote once it has \
         been running for {}",
        format_duration(uptime),
        format_duration(max_ttl)
    ))
}

/// Returns the error for a server that cannot report the uptime for `max_ttl`.
pub(super) fn lacks_uptime(reason: &str) -> BackendError {
    rejected(format!("{reason}; {UNKNOWN_UPTIME_VOTES} lets the server vote anyway"))
}

/// Returns the error for a server that has not answered its probe yet.
pub(super) fn pending() -> BackendError {
    transient(PENDING)
}

/// Returns the error of `safe_servers_only` for a Cluster or a caller-managed connection.
pub(super) fn unpinned_is_unchecked() -> BackendError {
    rejected(format!("cannot check that the server is safe, because {UNPINNED}"))
}

/// Returns the error of `safe_servers_only` for a server whose role is unknown.
pub(super) fn unknown_role() -> BackendError {
    rejected(
        "cannot check that the server is safe because its role is unknown; for Redis, grant +info to the user",
    )
}

/// Returns the error for a server that can vote only after `wait`.
#[cold]
pub(super) fn must_wait(lifetime: &Lifetime, wait: Wait) -> BackendError {
    let event = match wait.cause {
        Cause::Failover => "has taken over from another server",
        Cause::Start => "has just started",
    };
    let use_file = if lifetime.needs_append_only_file() {
        "a new single server with a volume does not wait if you start it with `--appendonly yes`, but that flag \
         erases an existing server's data; "
    } else {
        ""
    };
    let shorten_ttl = if wait.length <= SHORT_WAIT {
        ""
    } else if lifetime.needs_append_only_file() {
        // A message with both remedies would be cut off.
        "the lock's TTL sets this wait; "
    } else {
        "the lock's TTL sets this wait; `using` and the redlock command extend their locks, so a TTL of 30 s suits \
         work of any length, unless it must outlast a failover; let holders finish, and then switch all clients of \
         this lock together, or two can hold it; "
    };
    let for_tests = if lifetime.may_be_new_and_local() {
        "in a test, open the server by its URL, or set `trust_restarted_servers()`; "
    } else {
        ""
    };
    let message = format!(
        "the server {event} and may have lost earlier locks; it can vote on this lock in {} s \
         ({for_tests}{use_file}{shorten_ttl}see \"Avoiding the wait\" in docs/restarts.md)",
        wait.left.as_secs_f64().ceil()
    );
    transient(message)
}

/// Formats a duration for an error message, in milliseconds if it is short and in whole seconds otherwise.
fn format_duration(time: Duration) -> String {
    if time < SHOW_MILLIS_BELOW {
        format!("{} ms", time.as_millis())
    } else {
        format!("{} s", time.as_secs())
    }
}

pub(super) fn transient(message: impl Into<String>) -> BackendError {
    BackendError::new(BackendErrorKind::Transient, message)
}

pub(super) fn rejected(message: impl Into<String>) -> BackendError {
    BackendError::new(BackendErrorKind::Rejected, message)
}

const UNKNOWN_UPTIME_VOTES: &str = "`unknown_uptime_votes()` or the redlock command's --unknown-uptime-votes";
pub(super) const UNPINNED: &str = "a Cluster or a caller-managed connection can lead to another server unnoticed; open \
     standalone servers by their URLs";
const PENDING: &str = "the server has not reported its uptime yet, so it may have just started; if this \
     persists, raise `node_timeout` or the TTL";
/// The duration below which error messages use milliseconds instead of seconds.
const SHOW_MILLIS_BELOW: Duration = Duration::from_secs(10);
