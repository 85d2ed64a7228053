//! Falls back to native commands if the Redis user may not run Lua scripts.
//!
//! An exclusive lock on one key can also be acquired with `SET`, and released with `DELIFEQ` or `DELEX`. A
//! [`Dialect`] starts with scripts, and switches when the server denies them. It switches only after it has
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
    reply::Reply,
};

/// Chooses between Lua scripts and native commands for acquiring and releasing locks on one server.
///
/// Each [`Node`](crate::Node) has a `Dialect`, which uses scripts by default.
/// If the Redis user may not run scripts, it falls back to native commands. The fallback supports only
/// exclusive locks on a single resource, and the server must support both of these:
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
    /// Whether the fallback to native commands is disabled.
    only_scripts: bool,
    /// The native command that releases a lock, if the dialect has fallen back to native commands. `None`
    /// means that the dialect uses scripts.
    removal: Mutex<Option<Removal>>,
}

impl Dialect {
    /// Creates a dialect that starts with scripts and falls back to native commands if the server denies
    /// them.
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

    /// Sends an acquire request as a script, or as a native command if the Redis user may not run scripts.
    ///
    /// If the server denies the command, this request fails. The next request switches from the script to
    /// `SET`, or from `SET` back to the script.
    pub async fn send_acquire<'a, F>(
        &self,
        request: &Acquire<'a>,
        send: impl Fn(Command<'a>) -> F + Send + Sync,
    ) -> Result<Answer<AcquireReply>, BackendError>
    where
        F: Future<Output = Result<Answer<Reply>, BackendError>> + Send,
    {
        let may_be_native = self.may_be_native(request.resources, request.shared);
        let is_native = may_be_native && self.removal().is_some();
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
                return reply.try_map(|reply| reply.acquired_natively(request.token, request.names_holder));
            }
            Ok(reply) => return reply.try_map(|reply| reply.acquired()),
            Err(error) if may_be_native && is_denied(name, &error) => error,
            Err(error) => return Err(error),
        };
        // Switch to native commands only if the user may also release a lock without a script.
        let removal = if is_native { None } else { box_cold(find_removal(request.resources, &send)).await? };
        *self.removal() = removal;
        Err(if removal.is_some() { retryable_denial(&denial) } else { all_commands_denied(&denial) })
    }

    /// Sends a release request with the command that worked last. If the server denies that command, tries
    /// the alternatives (the script, `DELIFEQ` and `DELEX`), and remembers the first command that is
    /// accepted.
    pub async fn send_release<'a, F>(
        &self,
        request: &Release<'a>,
        send: impl Fn(Command<'a>) -> F + Send + Sync,
    ) -> Result<Answer<ReleaseReply>, BackendError>
    where
        F: Future<Output = Result<Answer<Reply>, BackendError>> + Send,
    {
        let may_be_native = self.may_be_native(request.resources, request.shared);
        let last_removal = self.removal().filter(|_| may_be_native);
        let is_denied =
            |removal: Option<Removal>, error: &_| is_denied(removal.map_or("EVAL", Removal::name), error);
        let denial = match send(Command::release_by(request, last_removal)).await {
            Err(error) if may_be_native && is_denied(last_removal, &error) => error,
            reply => return reply?.try_map(|reply| reply.released()),
        };
        for removal in
            [None, Some(Removal::Delifeq), Some(Removal::Delex)].into_iter().filter(|it| *it != last_removal)
        {
            match box_cold(send(Command::release_by(request, removal))).await {
                Err(error) if is_denied(removal, &error) => {}
                reply => {
                    let reply = reply?;
                    *self.removal() = removal;
                    return reply.try_map(|reply| reply.released());
                }
            }
        }
        Err(all_commands_denied(&denial))
    }

    /// Returns `false` once the dialect has fallen back to native commands.
    pub(crate) fn uses_scripts(&self) -> bool {
        self.removal().is_none()
    }

    /// Returns `true` if native commands could handle this lock. They support only an exclusive lock on a
    /// single key.
    fn may_be_native(&self, resources: &Resources, shared: bool) -> bool {
        !self.only_scripts && !shared && resources.iter().len() == 1
    }

    fn removal(&self) -> MutexGuard<'_, Option<Removal>> {
        self.removal.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the native release command that the server accepts from this Redis user, or `None` if both
/// commands are denied. Each command is tried with a lock token that no client holds, so no key is removed.
async fn find_removal<'a, F>(
    keys: &'a Resources,
    send: impl Fn(Command<'a>) -> F + Send + Sync,
) -> Result<Option<Removal>, BackendError>
where
    F: Future<Output = Result<Answer<Reply>, BackendError>> + Send,
{
    for removal in [Removal::Delifeq, Removal::Delex] {
        match send(Command::probe_removal(keys, removal)).await.and_then(|answer| answer.reply.released()) {
            Ok(_) => return Ok(Some(removal)),
            Err(error) if is_denied(removal.name(), &error) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, time::Duration};

    use redlock_core::{
        BackendErrorKind::{self, Rejected, Transient},
        Token,
    };

    use super::*;
    use crate::{Argument, classify};

    const SECOND: Duration = Duration::from_secs(1);

    /// A fake server that stores a single key, accepts only the `allowed` commands, and logs the name of
    /// every command that it receives.
    #[derive(Default)]
    struct FakeServer {
        allowed: BTreeSet<&'static str>,
        key: Option<String>,
        log: Vec<&'static str>,
    }

    impl FakeServer {
        fn run(&mut self, command: Command<'_>) -> Result<Reply, BackendError> {
            let name = command.name();
            self.log.push(name);
            if !self.allowed.contains(name) {
                return Err(classify(&format!("NOPERM User x may not run the '{name}' command")).into());
            }
            let token = command.arguments().find_map(|argument| match argument {
                Argument::Text(text) if text.len() == 40 => Some(text.to_owned()),
                _ => None,
            });
            let held = self.key.clone();
            Ok(match name {
                "SET" => {
                    self.key = self.key.take().or(token);
                    held.map_or(Reply::Nil, |held| Reply::Text(held.into()))
                }
                "EVAL" if command.arguments().any(|argument| argument == Argument::Number(1_000)) => {
                    self.key = self.key.take().or_else(|| token.clone());
                    Reply::Number((self.key == token).into())
                }
                _ => Reply::Number(self.key.take_if(|key| token.as_ref() == Some(key)).is_some().into()),
            })
        }
    }

    /// A `Dialect` that is connected to a `FakeServer`.
    #[derive(Default)]
    struct FakeNode {
        dialect: Dialect,
        server: Mutex<FakeServer>,
    }

    impl FakeNode {
        fn allowing(allowed: &[&'static str]) -> Self {
            let node = Self::default();
            node.allow(allowed);
            node
        }

        fn allow(&self, allowed: &[&'static str]) {
            self.server.lock().unwrap().allowed = allowed.iter().copied().collect();
        }

        /// Tries to acquire the lock with a lock token made of `digit`. Returns whether the lock was granted,
        /// and the names of the commands that were sent.
        async fn acquire(&self, digit: char) -> (Result<bool, BackendErrorKind>, Vec<&'static str>) {
            let (resources, token) = ("a".into(), token(digit));
            let request = Acquire::new(&resources, &token, SECOND, SECOND);
            let acquired = self.dialect.send_acquire(&request, async |command| self.send(command)).await;
            self.with_log(acquired.map(|answer| answer.reply == AcquireReply::Granted))
        }

        /// Tries to release the lock with a lock token made of `digit`. Returns whether the key was removed,
        /// and the names of the commands that were sent.
        async fn release(&self, digit: char) -> (Result<bool, BackendErrorKind>, Vec<&'static str>) {
            let (resources, token) = ("a".into(), token(digit));
            let request = Release::new(&resources, &token, SECOND);
            let released = self.dialect.send_release(&request, async |command| self.send(command)).await;
            self.with_log(released.map(|answer| answer.reply == ReleaseReply::Removed))
        }

        fn send(&self, command: Command<'_>) -> Result<Answer<Reply>, BackendError> {
            self.server.lock().unwrap().run(command).map(Answer::from)
        }

        fn with_log<T>(
            &self,
            outcome: Result<T, BackendError>,
        ) -> (Result<T, BackendErrorKind>, Vec<&'static str>) {
            let log = std::mem::take(&mut self.server.lock().unwrap().log);
            (outcome.map_err(|error| error.kind()), log)
        }
    }

    fn token(digit: char) -> Token {
        digit.to_string().repeat(40).parse().unwrap()
    }

    #[tokio::test]
    async fn scripts_are_used_when_the_user_may_run_them() {
        let node = FakeNode::allowing(&["EVAL", "SET", "DELIFEQ", "DELEX"]);
        for _ in 0..2 {
            assert_eq!(node.acquire('1').await, (Ok(true), vec!["EVAL"]));
            assert_eq!(node.acquire('2').await, (Ok(false), vec!["EVAL"]));
            assert_eq!(node.release('2').await, (Ok(false), vec!["EVAL"]));
            assert_eq!(node.release('1').await, (Ok(true), vec!["EVAL"]));
        }
    }

    #[tokio::test]
    async fn next_acquire_uses_the_set_command_after_a_script_is_denied() {
        for (removal, command_count) in [("DELIFEQ", 2), ("DELEX", 3)] {
            let node = FakeNode::allowing(&["SET", removal]);
            let commands = &["EVAL", "DELIFEQ", "DELEX"][..command_count];
            assert_eq!(node.acquire('1').await, (Err(Transient), commands.to_vec()));
            assert_eq!(node.acquire('1').await, (Ok(true), vec!["SET"]));
            assert_eq!(node.acquire('2').await, (Ok(false), vec!["SET"]));
            assert_eq!(node.release('1').await, (Ok(true), vec![removal]));
            // Allow scripts and deny the native commands. The dialect must switch back after one failed
            // request.
            node.allow(&["EVAL"]);
            assert_eq!(node.acquire('1').await, (Err(Rejected), vec!["SET"]));
            assert_eq!(node.acquire('1').await, (Ok(true), vec!["EVAL"]));
            assert_eq!(node.release('1').await, (Ok(true), vec!["EVAL"]));
        }
    }

    #[tokio::test]
    async fn release_tries_each_command_until_one_is_accepted() {
        let node = FakeNode::allowing(&["SET", "DELEX"]);
        assert_eq!(node.release('1').await, (Ok(false), vec!["EVAL", "DELIFEQ", "DELEX"]));
        assert_eq!(node.release('1').await, (Ok(false), vec!["DELEX"]));
        node.allow(&["EVAL"]);
        assert_eq!(node.release('1').await, (Ok(false), vec!["DELEX", "EVAL"]));
        assert_eq!(node.release('1').await, (Ok(false), vec!["EVAL"]));
        node.allow(&[]);
        assert_eq!(node.release('1').await, (Err(Rejected), vec!["EVAL", "DELIFEQ", "DELEX"]));
    }

    #[tokio::test]
    async fn acquire_is_rejected_if_no_release_command_is_allowed() {
        let node = FakeNode::allowing(&["SET"]);
        assert_eq!(node.acquire('1').await, (Err(Rejected), vec!["EVAL", "DELIFEQ", "DELEX"]));
        assert_eq!(node.server.lock().unwrap().key, None);
    }
}
