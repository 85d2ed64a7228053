//! Chooses between Lua scripts and native commands.
//!
//! An exclusive lock on one key can also be acquired with `SET`, which costs the server less than a script. A
//! [`Dialect`] uses `SET` if the connection's probe has found it. Only a connection that the node opened to a
//! single server has such a probe. `native_release.rs` chooses the command for releases. Extensions
//! use a script, because `SET IFEQ` shortens a longer expiry, and fails on a full server.
//!
//! A dialect also falls back to native commands if the server denies scripts. It does so only after it has
//! found a release command that works, so that it never acquires a lock that it cannot release.
#![cfg_attr(not(fuzzing), allow(unreachable_pub, reason = "only the `fuzzing` module exports these items"))]

use std::sync::{Mutex, MutexGuard, PoisonError};

use redlock_core::{
    BackendError, Resources,
    node::{Acquire, AcquireReply, Answer, Release, ReleaseReply},
};

use crate::{
    command::{Command, Removal},
    denial::{all_commands_denied, is_denied, retryable_denial},
    futures::box_cold,
    known_server::KnownServer,
    reply::Reply,
};

/// Chooses between Lua scripts and native commands for acquiring and releasing locks on one server.
///
/// Each [`Node`](crate::Node) has a `Dialect`. The fallback for a Redis user who may not run scripts supports
/// only exclusive locks on a single resource, and the server must support both of these:
///
/// * `SET` with `NX`, `GET` and `PX`, which requires Redis 7.0 or any version of Valkey.
/// * `DELIFEQ` (Valkey 9.0 or newer) or `DELEX` (Redis 8.4 or newer, Valkey 9.2 or newer).
///
/// When the server first denies the script, that acquire request fails with a
/// [`Transient`](redlock_core::BackendErrorKind::Transient) error. The next request uses native commands. The
/// failed request is not resent, because the lock manager may already have queued a release for the same lock
/// token. A resent acquire would run after that release and leave a key behind. A denied release is resent
/// immediately with another command. A late release is safe, because it only removes a key that holds its
/// lock token, and that lock token is never used again.
#[derive(Debug, Default)]
pub struct Dialect {
    /// Whether native commands are disabled.
    only_scripts: bool,
    /// The native command that releases a lock, if the server denies scripts.
    fallback: Mutex<Option<Removal>>,
}

impl Dialect {
    /// Creates a dialect that uses native commands where they are cheaper, or if scripts are denied.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a dialect that only uses scripts.
    ///
    /// Use it for a Redis Cluster, whose servers may support different native commands.
    #[must_use]
    pub fn scripts() -> Self {
        Self { only_scripts: true, ..Self::default() }
    }

    /// Sends an acquire request to `server`, as `SET` or as a script.
    ///
    /// If the server denies the command, this request fails. The next request switches from the script to
    /// `SET`, or from `SET` back to the script.
    pub async fn send_acquire<'a, F>(
        &self,
        request: &Acquire<'a>,
        server: &KnownServer,
        send: impl Fn(Command<'a>) -> F + Send + Sync,
    ) -> Result<Answer<AcquireReply>, BackendError>
    where
        F: Future<Output = Result<Answer<Reply>, BackendError>> + Send,
    {
        let may_be_native = self.may_be_native(request.resources, request.shared);
        let is_offered = may_be_native && server.report_matches(|report| report.has_set);
        let is_native = is_offered || may_be_native && !self.uses_scripts();
        let command = if is_native {
            Command::acquire_natively(request)
        } else if request.names_holder {
            Command::acquire(request).naming_holder()
        } else {
            Command::acquire(request)
        };
        let name = command.name();
        let denial = match send(command).await {
            Ok(reply) if is_native => {
                // `SET` returns the key's whole value, which can be large if the key is not a lock. The
                // script does not, so later attempts use the script.
                if matches!(&reply.reply, Reply::Text(value) if value.len() > MAX_LOCK_VALUE_LEN) {
                    server.fall_back_to_full_scripts();
                }
                return reply.try_map(|reply| reply.acquired_natively(request.token, request.names_holder));
            }
            Ok(reply) => return reply.try_map(|reply| reply.acquired()),
            Err(error) if is_offered && is_denied(name, &error) => return Err(server.handle_denial(&error)),
            Err(error) if may_be_native && is_denied(name, &error) => error,
            Err(error) => return Err(error),
        };
        // Switch to native commands only if the user may also release a lock without a script.
        let removal = if is_native { None } else { box_cold(find_removal(request.resources, &send)).await? };
        *self.fallback() = removal;
        Err(if removal.is_some() { retryable_denial(&denial) } else { all_commands_denied(&denial) })
    }

    /// Sends a release request. If the server denies the command, tries the alternatives (the
    /// script, `DELIFEQ` and `DELEX`), and remembers the first command that is accepted.
    pub async fn send_release<'a, F>(
        &self,
        request: &Release<'a>,
        send: impl Fn(Command<'a>) -> F + Send + Sync,
    ) -> Result<Answer<ReleaseReply>, BackendError>
    where
        F: Future<Output = Result<Answer<Reply>, BackendError>> + Send,
    {
        let may_be_native = self.may_be_native(request.resources, request.shared);
        let first = self.fallback().filter(|_| may_be_native);
        let release_by =
            async |removal| send(Command::release_by(request, removal)).await?.try_map(|it| it.released());
        let is_denied =
            |removal: Option<Removal>, error: &_| is_denied(removal.map_or("EVAL", Removal::name), error);
        let denial = match release_by(first).await {
            Err(error) if may_be_native && is_denied(first, &error) => error,
            released => return released,
        };
        for removal in
            [None, Some(Removal::Delifeq), Some(Removal::Delex)].into_iter().filter(|it| *it != first)
        {
            match box_cold(release_by(removal)).await {
                Err(error) if is_denied(removal, &error) => {}
                released => return released.inspect(|_| *self.fallback() = removal),
            }
        }
        Err(all_commands_denied(&denial))
    }

    /// Returns `false` once the dialect has fallen back to native commands because scripts are denied.
    pub(crate) fn uses_scripts(&self) -> bool {
        self.fallback().is_none()
    }

    /// Returns `true` if native commands could handle this lock. They support only an exclusive lock on a
    /// single key.
    pub(crate) fn may_be_native(&self, resources: &Resources, shared: bool) -> bool {
        !self.only_scripts && !shared && resources.iter().len() == 1
    }

    fn fallback(&self) -> MutexGuard<'_, Option<Removal>> {
        self.fallback.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the native release command that the server accepts from this Redis user, or `None` if both
/// commands are denied.
async fn find_removal<'a, F>(
    keys: &'a Resources,
    send: impl Fn(Command<'a>) -> F + Send + Sync,
) -> Result<Option<Removal>, BackendError>
where
    F: Future<Output = Result<Answer<Reply>, BackendError>> + Send,
{
    for removal in [Removal::Delifeq, Removal::Delex] {
        match send(Command::probe_removal(keys, removal)).await.and_then(|it| it.reply.released()) {
            Ok(_) => return Ok(Some(removal)),
            Err(error) if is_denied(removal.name(), &error) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// An upper bound on the length of a lock's value, in bytes. A key with a longer value is not a lock.
const MAX_LOCK_VALUE_LEN: usize = 1_000;

#[cfg(test)]
mod tests;
