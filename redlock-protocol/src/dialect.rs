//! Chooses between Lua scripts and native commands.
//!
//! An exclusive lock on one key can also be acquired with `SET`, and released with `DELIFEQ` or `DELEX`.
//! These commands cost the server less than a script, so a [`Dialect`] uses each of them if the connection's
//! probe has found it. Only a connection that the node opened to a single server has such a probe. Extensions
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
    known_server::{KnownServer, now},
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
    state: Mutex<State>,
}

#[derive(Clone, Copy, Debug, Default)]
struct State {
    /// The native command that releases a lock, if the server denies scripts.
    fallback: Option<Removal>,
    offered_removal: Trial,
}

/// What is known about the release command that a probe has found. A proxy can forward the probe's script,
/// and still refuse the command or close the connection. A node therefore tries the command once, with a
/// value that removes no key, before any release depends on it.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Trial {
    /// The trial is due once the script has removed this many more keys.
    DueAfter(u8),
    Passed,
    /// The trial is running, has failed or was cancelled, or the server has later denied the command.
    NotPassed,
}

impl Default for Trial {
    fn default() -> Self {
        Self::DueAfter(SCRIPTED_RELEASES)
    }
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
        self.state().fallback = removal;
        Err(if removal.is_some() { retryable_denial(&denial) } else { all_commands_denied(&denial) })
    }

    /// Sends a release request to `server`. If the server denies the command, tries the alternatives (the
    /// script, `DELIFEQ` and `DELEX`), and remembers the first command that is accepted.
    pub async fn send_release<'a, F>(
        &self,
        request: &Release<'a>,
        server: &KnownServer,
        send: impl Fn(Command<'a>) -> F + Send + Sync,
    ) -> Result<Answer<ReleaseReply>, BackendError>
    where
        F: Future<Output = Result<Answer<Reply>, BackendError>> + Send,
    {
        let may_be_native = self.may_be_native(request.resources, request.shared);
        let State { fallback, offered_removal: trial } = *self.state();
        let offered = server.removal().filter(|_| may_be_native);
        let proven = offered.filter(|_| trial == Trial::Passed);
        let first = proven.or(fallback.filter(|_| may_be_native));
        let untried = offered.filter(|_| matches!(trial, Trial::DueAfter(_))).map(|removal| (removal, now()));
        let release_by =
            async |removal| send(Command::release_by(request, removal)).await?.try_map(|it| it.released());
        let is_denied =
            |removal: Option<Removal>, error: &_| is_denied(removal.map_or("EVAL", Removal::name), error);
        let denial = match release_by(first).await {
            Err(error) if may_be_native && is_denied(first, &error) => error,
            Ok(answer) if answer.reply == ReleaseReply::Removed => {
                // The trial takes a second round trip, so postpone it if the first one was slow.
                if let Some((removal, start)) = untried
                    && self.count_removal(start.elapsed() < request.timeout / 4)
                    && box_cold(try_removal(request.resources, removal, &send)).await.is_ok()
                {
                    self.state().offered_removal = Trial::Passed;
                }
                return Ok(answer);
            }
            released => return released,
        };
        if proven.is_some() {
            self.state().offered_removal = Trial::NotPassed;
        }
        for removal in
            [None, Some(Removal::Delifeq), Some(Removal::Delex)].into_iter().filter(|it| *it != first)
        {
            match box_cold(release_by(removal)).await {
                Err(error) if is_denied(removal, &error) => {}
                released => return released.inspect(|_| self.state().fallback = removal),
            }
        }
        Err(all_commands_denied(&denial))
    }

    /// Returns `false` once the dialect has fallen back to native commands because scripts are denied.
    pub(crate) fn uses_scripts(&self) -> bool {
        self.state().fallback.is_none()
    }

    /// Returns `true` if native commands could handle this lock. They support only an exclusive lock on a
    /// single key.
    fn may_be_native(&self, resources: &Resources, shared: bool) -> bool {
        !self.only_scripts && !shared && resources.iter().len() == 1
    }

    /// Counts a removed key, and returns whether the caller must run the trial now.
    /// Returns `true` at most once.
    fn count_removal(&self, has_time: bool) -> bool {
        let trial = &mut self.state().offered_removal;
        let Trial::DueAfter(keys) = *trial else { return false };
        let is_due = keys <= 1 && has_time;
        *trial = if is_due { Trial::NotPassed } else { Trial::DueAfter(keys.saturating_sub(1)) };
        is_due
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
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
        match try_removal(keys, removal, &send).await {
            Ok(()) => return Ok(Some(removal)),
            Err(error) if is_denied(removal.name(), &error) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// Checks that the server accepts `removal`. The command compares the key with a lock token that no client
/// holds, so it removes no key.
async fn try_removal<'a, F>(
    keys: &'a Resources,
    removal: Removal,
    send: impl Fn(Command<'a>) -> F + Send + Sync,
) -> Result<(), BackendError>
where
    F: Future<Output = Result<Answer<Reply>, BackendError>> + Send,
{
    send(Command::probe_removal(keys, removal)).await?.reply.released().map(drop)
}

/// An upper bound on the length of a lock's value, in bytes. A key with a longer value is not a lock.
const MAX_LOCK_VALUE_LEN: usize = 1_000;
/// How many keys the script removes before a node tries the native release. A process that holds only one
/// lock, such as `redlock run`, would gain nothing from that command, and behind a proxy it would pay for
/// a failed trial every time. The count is above 1 because such a process also removes keys when it rolls
/// back failed attempts.
const SCRIPTED_RELEASES: u8 = 4;

#[cfg(test)]
mod tests;
