//! Locks of one resource for users who may not run scripts.

use std::sync::{Mutex, MutexGuard, PoisonError};

use super::{
    command::{Command, Removal},
    denial::{in_every_form, is_denied, not_executed},
    reply::Reply,
};
use crate::{
    backend::{Acquire, AcquireReply, BackendError, Release, ReleaseReply},
    resources::Resources,
    runtime::box_cold,
};

/// Chooses between Lua scripts and native commands for acquiring and releasing locks on one server.
///
/// Each [`Node`](super::Node) has a `Dialect`, so you do not need to create one. It uses scripts by default. If the Redis user may not run
/// scripts, it falls back to native commands. The fallback supports only exclusive locks on a single
/// resource, and the server must support both of these:
///
/// * `SET` with `NX`, `GET` and `PX`, which requires Redis 7.0 or any version of Valkey.
/// * `DELIFEQ` (Valkey 9.0 or newer) or `DELEX` (Redis 8.4 or newer, Valkey 9.2 or newer).
///
/// When the server first denies the script, that acquire request fails with a
/// [`Transient`](crate::BackendErrorKind::Transient) error. The next request uses native commands. The failed
/// request is not resent, because the lock manager may already have queued a release for the same lock token.
/// A resent acquire would run after that release and leave a key behind. A denied release is resent
/// immediately with another command. A late release is safe, because it only removes a key that holds its
/// lock token, and that lock token is never used again.
#[derive(Debug, Default)]
pub struct Dialect {
    only_scripts: bool,
    /// How a user releases who may not run scripts.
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

    /// Sends an acquire request as a script, or as a native command if the user may not run scripts.
    ///
    /// If the server denies the command, the request fails, and the next request uses the other form.
    pub(super) async fn send_acquire<'a, F>(
        &self,
        request: &Acquire<'a>,
        send: impl Fn(Command<'a>) -> F + Send + Sync,
    ) -> Result<AcquireReply, BackendError>
    where
        F: Future<Output = Result<Reply, BackendError>> + Send,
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
                return Ok(reply.acquired_natively(request.token)?.naming(request.names_holder));
            }
            Ok(reply) => return reply.acquired(),
            Err(error) if may_be_native && is_denied(name, &error) => error,
            Err(error) => return Err(error),
        };
        // Switch to native commands only if the user may also release a lock without a script.
        let removal = if is_native { None } else { box_cold(find_removal(request.resources, &send)).await? };
        *self.removal() = removal;
        Err(if removal.is_some() { not_executed(&denial) } else { in_every_form(&denial) })
    }

    /// Sends a release request in the form that worked last. If the server denies it, tries the other forms.
    pub(super) async fn send_release<'a, F>(
        &self,
        request: &Release<'a>,
        send: impl Fn(Command<'a>) -> F + Send + Sync,
    ) -> Result<ReleaseReply, BackendError>
    where
        F: Future<Output = Result<Reply, BackendError>> + Send,
    {
        let may_be_native = self.may_be_native(request.resources, request.shared);
        let known = self.removal().filter(|_| may_be_native);
        let is_denied =
            |removal: Option<Removal>, error: &_| is_denied(removal.map_or("EVAL", Removal::name), error);
        let denial = match send(Command::release_by(request, known)).await {
            Err(error) if may_be_native && is_denied(known, &error) => error,
            reply => return reply?.released(),
        };
        for removal in
            [None, Some(Removal::Delifeq), Some(Removal::Delex)].into_iter().filter(|it| *it != known)
        {
            match box_cold(send(Command::release_by(request, removal))).await {
                Err(error) if is_denied(removal, &error) => {}
                reply => {
                    let reply = reply?;
                    *self.removal() = removal;
                    return reply.released();
                }
            }
        }
        Err(in_every_form(&denial))
    }

    fn may_be_native(&self, resources: &Resources, shared: bool) -> bool {
        !self.only_scripts && !shared && resources.iter().len() == 1
    }

    fn removal(&self) -> MutexGuard<'_, Option<Removal>> {
        self.removal.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Finds the native removal for a user who may not run scripts.
async fn find_removal<'a, F>(
    keys: &'a Resources,
    send: impl Fn(Command<'a>) -> F + Send + Sync,
) -> Result<Option<Removal>, BackendError>
where
    F: Future<Output = Result<Reply, BackendError>> + Send,
{
    for removal in [Removal::Delifeq, Removal::Delex] {
        match send(Command::probe(keys, removal)).await.and_then(|reply| reply.released()) {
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

    use super::*;
    use crate::{
        backend::BackendErrorKind::{self, Rejected, Transient},
        redis::{Argument, classify},
        token::Token,
    };

    const SECOND: Duration = Duration::from_secs(1);

    /// A server with one key, and a user who may call some commands.
    #[derive(Default)]
    struct Server {
        may: BTreeSet<&'static str>,
        key: Option<String>,
        log: Vec<&'static str>,
    }

    impl Server {
        fn run(&mut self, command: Command<'_>) -> Result<Reply, BackendError> {
            let name = command.name();
            self.log.push(name);
            if !self.may.contains(name) {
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

    #[derive(Default)]
    struct Node {
        dialect: Dialect,
        server: Mutex<Server>,
    }

    impl Node {
        fn of(may: &[&'static str]) -> Self {
            let node = Self::default();
            node.allow(may);
            node
        }

        fn allow(&self, may: &[&'static str]) {
            self.server.lock().unwrap().may = may.iter().copied().collect();
        }

        /// What came of it, and the commands that it took.
        async fn acquire(&self, digit: char) -> (Result<bool, BackendErrorKind>, Vec<&'static str>) {
            let (resources, token) = ("a".into(), token(digit));
            let request = Acquire::new(&resources, &token, SECOND, SECOND);
            let acquired = self.dialect.send_acquire(&request, async |command| self.send(command)).await;
            self.with_log(acquired.map(|reply| reply == AcquireReply::Granted))
        }

        async fn release(&self, digit: char) -> (Result<bool, BackendErrorKind>, Vec<&'static str>) {
            let (resources, token) = ("a".into(), token(digit));
            let request = Release::new(&resources, &token, SECOND);
            let released = self.dialect.send_release(&request, async |command| self.send(command)).await;
            self.with_log(released.map(|reply| reply == ReleaseReply::Removed))
        }

        fn send(&self, command: Command<'_>) -> Result<Reply, BackendError> {
            self.server.lock().unwrap().run(command)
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
    async fn scripts_acquire_and_release_where_the_user_may_run_them() {
        let node = Node::of(&["EVAL", "SET", "DELIFEQ", "DELEX"]);
        for _ in 0..2 {
            assert_eq!(node.acquire('1').await, (Ok(true), vec!["EVAL"]));
            assert_eq!(node.acquire('2').await, (Ok(false), vec!["EVAL"]));
            assert_eq!(node.release('2').await, (Ok(false), vec!["EVAL"]));
            assert_eq!(node.release('1').await, (Ok(true), vec!["EVAL"]));
        }
    }

    #[tokio::test]
    async fn a_user_without_scripts_locks_by_native_commands_from_the_second_request_on() {
        for (removal, looks) in [("DELIFEQ", 2), ("DELEX", 3)] {
            let node = Node::of(&["SET", removal]);
            let looks = &["EVAL", "DELIFEQ", "DELEX"][..looks];
            assert_eq!(node.acquire('1').await, (Err(Transient), looks.to_vec()));
            assert_eq!(node.acquire('1').await, (Ok(true), vec!["SET"]));
            assert_eq!(node.acquire('2').await, (Ok(false), vec!["SET"]));
            assert_eq!(node.release('1').await, (Ok(true), vec![removal]));
            // The user may run scripts from now on.
            node.allow(&["EVAL"]);
            assert_eq!(node.acquire('1').await, (Err(Rejected), vec!["SET"]));
            assert_eq!(node.acquire('1').await, (Ok(true), vec!["EVAL"]));
            assert_eq!(node.release('1').await, (Ok(true), vec!["EVAL"]));
        }
    }

    #[tokio::test]
    async fn a_release_is_sent_in_each_form_until_one_is_served() {
        let node = Node::of(&["SET", "DELEX"]);
        assert_eq!(node.release('1').await, (Ok(false), vec!["EVAL", "DELIFEQ", "DELEX"]));
        assert_eq!(node.release('1').await, (Ok(false), vec!["DELEX"]));
        node.allow(&["EVAL"]);
        assert_eq!(node.release('1').await, (Ok(false), vec!["DELEX", "EVAL"]));
        assert_eq!(node.release('1').await, (Ok(false), vec!["EVAL"]));
        node.allow(&[]);
        assert_eq!(node.release('1').await, (Err(Rejected), vec!["EVAL", "DELIFEQ", "DELEX"]));
    }

    #[tokio::test]
    async fn no_lock_is_acquired_that_the_user_could_not_release() {
        let node = Node::of(&["SET"]);
        assert_eq!(node.acquire('1').await, (Err(Rejected), vec!["EVAL", "DELIFEQ", "DELEX"]));
        assert_eq!(node.server.lock().unwrap().key, None);
    }
}
