//! Tests which commands a dialect sends to a fake server.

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
    known: KnownServer,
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
        let acquired =
            self.dialect.send_acquire(&request, &self.known, async |command| self.send(command)).await;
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
