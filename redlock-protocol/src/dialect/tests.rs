//! Tests which commands a dialect sends to a fake server.

use std::{collections::BTreeSet, time::Duration};

use redlock_core::{
    BackendErrorKind::{self, Indeterminate, Rejected, Transient},
    Token,
};

use super::*;
use crate::{Argument, classify, info::Report, known_server::now};

const SECOND: Duration = Duration::from_secs(1);

/// A fake server that stores a single key, accepts only the `allowed` commands, and logs the name of
/// every command that it receives.
#[derive(Default)]
struct FakeServer {
    allowed: BTreeSet<&'static str>,
    key: Option<String>,
    log: Vec<&'static str>,
    /// The error with which the next command fails, and whether the server executes that command first.
    next_failure: Option<(BackendError, bool)>,
}

impl FakeServer {
    fn run(&mut self, command: Command<'_>) -> Result<Reply, BackendError> {
        let name = command.name();
        match self.next_failure.take() {
            Some((error, true)) => return self.run(command).and(Err(error)),
            Some((error, false)) => {
                self.log.push(name);
                return Err(error);
            }
            None => {}
        }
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
    known: KnownServer,
    server: Mutex<FakeServer>,
}

impl FakeNode {
    fn allowing(allowed: &[&'static str]) -> Self {
        let node = Self::default();
        node.allow(allowed);
        node
    }

    /// Returns a node that holds the lock `1`, and whose next release tries `DELEX`. Until then, the node
    /// must use the script.
    async fn holding_natively() -> Self {
        let node = Self::allowing(&["EVAL", "SET", "DELEX"]);
        node.probe();
        for _ in 0..4 {
            assert_eq!(node.acquire('0').await, (Ok(true), vec!["SET"]));
            assert_eq!(node.release('2').await, (Ok(false), vec!["EVAL"]));
            assert_eq!(node.release('0').await, (Ok(true), vec!["EVAL"]));
        }
        assert_eq!(node.acquire('1').await, (Ok(true), vec!["SET"]));
        node
    }

    fn probe(&self) {
        self.known.record(now(), Report::parse(b"set:1\ndelex:1", now(), now()));
    }

    fn fail_next(&self, error: BackendError, is_executed: bool) {
        self.server.lock().unwrap().next_failure = Some((error, is_executed));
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
        let (resources, token) = ("a".into(), token(digit));
        let request = Release::new(&resources, &token, SECOND);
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
async fn script_takes_over_for_good_if_the_first_native_release_fails() {
    let refusals = ["ERR unknown command 'DELEX'", "ERR unsupported command"].map(|it| classify(it).into());
    for error in refusals.into_iter().chain([closed()]) {
        let node = FakeNode::holding_natively().await;
        node.fail_next(error, false);
        assert_eq!(node.release('1').await, (Ok(true), vec!["DELEX", "EVAL"]));
        node.probe();
        assert_eq!(node.release('1').await, (Ok(false), vec!["EVAL"]));
    }
}

#[tokio::test]
async fn native_release_whose_reply_is_lost_does_not_prove_a_loss() {
    let node = FakeNode::holding_natively().await;
    node.fail_next(closed(), true);
    assert_eq!(node.release('1').await, (Err(Indeterminate), vec!["DELEX", "EVAL"]));
}

#[tokio::test]
async fn native_release_stays_after_a_temporary_error_or_once_it_has_succeeded() {
    let node = FakeNode::holding_natively().await;
    for (error, kind) in [(classify("LOADING").into(), Transient), (closed(), Indeterminate)] {
        node.fail_next(error, false);
        assert_eq!(node.release('2').await, (Err(kind), vec!["DELEX"]));
        assert_eq!(node.release('2').await, (Ok(false), vec!["DELEX"]));
    }
    node.allow(&["EVAL"]);
    assert_eq!(node.release('1').await, (Ok(true), vec!["DELEX", "EVAL"]));
    assert_eq!(node.release('1').await, (Ok(false), vec!["EVAL"]));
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
