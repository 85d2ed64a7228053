//! Tests which commands a dialect sends to a fake server.

use std::{collections::BTreeSet, time::Duration};

use redlock_core::{
    BackendErrorKind::{self, Indeterminate, Rejected, Transient},
    Token,
};

use super::*;
use crate::{Argument, classify, info::Report};

const SECOND: Duration = Duration::from_secs(1);

/// A fake server that stores a single key, accepts only the `allowed` commands, and logs the name of
/// every command that it receives.
#[derive(Default)]
struct FakeServer {
    allowed: BTreeSet<&'static str>,
    key: Option<String>,
    log: Vec<&'static str>,
    /// The error with which every `DELEX` fails, as it does behind a proxy that lacks the command.
    delex_failure: Option<BackendError>,
}

impl FakeServer {
    fn run(&mut self, command: Command<'_>) -> Result<Reply, BackendError> {
        let name = command.name();
        self.log.push(name);
        if let Some(error) = self.delex_failure.clone().filter(|_| name == "DELEX") {
            return Err(error);
        }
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
    known: KnownServer,
    server: Mutex<FakeServer>,
}

impl FakeNode {
    fn allowing(allowed: &[&'static str]) -> Self {
        let node = Self::default();
        node.allow(allowed);
        node
    }

    /// Returns a node whose probe has found `SET` and `DELEX`.
    fn probed() -> Self {
        let node = Self::allowing(&["EVAL", "SET", "DELEX"]);
        node.probe();
        node
    }

    /// Returns a node that tries `DELEX` after it has removed one more key.
    async fn before_trial() -> Self {
        let node = Self::probed();
        for _ in 1..SCRIPTED_RELEASES {
            assert_eq!(node.lock_and_release().await, ["EVAL"]);
        }
        node
    }

    fn probe(&self) {
        self.known.record(now(), Report::parse(b"set:1\ndelex:1", now(), now()));
    }

    fn fail_delex(&self, error: Option<BackendError>) {
        self.server.lock().unwrap().delex_failure = error;
    }

    /// Acquires the lock, checks that a release removes its key, and returns the commands of that release.
    async fn lock_and_release(&self) -> Vec<&'static str> {
        assert_eq!(self.acquire('1').await, (Ok(true), vec!["SET"]));
        let (is_removed, commands) = self.release('1').await;
        assert_eq!(is_removed, Ok(true), "{commands:?}");
        commands
    }

    fn allow(&self, allowed: &[&'static str]) {
        self.server.lock().unwrap().allowed = allowed.iter().copied().collect();
    }

    /// Tries to acquire the lock with a lock token made of `digit`. Returns whether the lock was granted,
    /// and the names of the commands that were sent.
    async fn acquire(&self, digit: char) -> (Result<bool, BackendErrorKind>, Vec<&'static str>) {
        let (resources, token) = ("a".into(), token(digit));
        let request = Acquire::new(&resources, &token, SECOND, SECOND);
        let acquired =
            self.dialect.send_acquire(&request, &self.known, async |command| self.send(command)).await;
        self.with_log(acquired.map(|answer| answer.reply == AcquireReply::Granted))
    }

    /// Tries to release the lock with a lock token made of `digit`. Returns whether the key was removed,
    /// and the names of the commands that were sent.
    async fn release(&self, digit: char) -> (Result<bool, BackendErrorKind>, Vec<&'static str>) {
        self.release_within(digit, Duration::from_hours(1)).await
    }

    async fn release_within(
        &self,
        digit: char,
        timeout: Duration,
    ) -> (Result<bool, BackendErrorKind>, Vec<&'static str>) {
        let (resources, token) = ("a".into(), token(digit));
        let request = Release::new(&resources, &token, timeout);
        let released =
            self.dialect.send_release(&request, &self.known, async |command| self.send(command)).await;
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

fn closed() -> BackendError {
    BackendError::new(Indeterminate, "closed").disconnected()
}

#[tokio::test]
async fn every_release_has_an_exact_result_behind_a_proxy_that_closes_on_the_native_command() {
    let node = FakeNode::probed();
    node.fail_delex(Some(closed()));
    let mut sent = Vec::new();
    for _ in 0..2 * SCRIPTED_RELEASES {
        assert_eq!(node.release('2').await.0, Ok(false), "the release must report the lost lock");
        sent.extend(node.lock_and_release().await);
    }
    assert!(sent.contains(&"DELEX"), "{sent:?}");
}

#[tokio::test]
async fn script_stays_for_good_if_the_trial_fails() {
    let refusals = ["ERR unknown command 'DELEX'", "ERR unsupported command"].map(|it| classify(it).into());
    for error in refusals.into_iter().chain([closed()]) {
        let node = FakeNode::before_trial().await;
        node.fail_delex(Some(error));
        assert_eq!(node.lock_and_release().await, ["EVAL", "DELEX"]);
        node.fail_delex(None);
        node.probe();
        assert_eq!(node.lock_and_release().await, ["EVAL"]);
    }
}

#[tokio::test]
async fn trial_waits_for_a_release_that_has_removed_its_key_and_has_time_left() {
    let node = FakeNode::before_trial().await;
    assert_eq!(node.release('2').await, (Ok(false), vec!["EVAL"]));
    assert_eq!(node.acquire('1').await, (Ok(true), vec!["SET"]));
    assert_eq!(node.release_within('1', Duration::ZERO).await, (Ok(true), vec!["EVAL"]));
    assert_eq!(node.lock_and_release().await, ["EVAL", "DELEX"]);
}

#[tokio::test]
async fn native_release_stays_after_its_trial_until_it_is_denied() {
    let node = FakeNode::before_trial().await;
    assert_eq!(node.lock_and_release().await, ["EVAL", "DELEX"]);
    for (error, kind) in [(classify("LOADING").into(), Transient), (closed(), Indeterminate)] {
        node.fail_delex(Some(error));
        assert_eq!(node.release('2').await, (Err(kind), vec!["DELEX"]));
        node.fail_delex(None);
        assert_eq!(node.lock_and_release().await, ["DELEX"]);
    }
    node.allow(&["EVAL", "SET"]);
    assert_eq!(node.lock_and_release().await, ["DELEX", "EVAL"]);
    assert_eq!(node.lock_and_release().await, ["EVAL"]);
}

#[tokio::test]
async fn scripts_are_used_unless_a_probe_has_found_native_commands() {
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
