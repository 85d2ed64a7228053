//! Tests which command a node sends for a release, and over which connection.

use std::sync::{Arc, Mutex};

use redlock_core::{
    BackendErrorKind::{self, Indeterminate, Transient},
    LockBackend as _, Runtime, TokioRuntime,
    node::Extend,
};
use tokio::{
    runtime::{Builder, Handle},
    time::sleep,
};

use super::*;
use crate::{Node, scripts::SERVER_INFO, trial::SCRIPTED_RELEASES};

/// How the fake server reacts to `DELEX`. Its script always finds that the key is not held.
#[derive(Clone, Copy, Default)]
enum Reaction {
    #[default]
    NotHeld,
    Error(&'static str),
    Close,
    Hang,
}

#[derive(Default)]
struct Server {
    reaction: Reaction,
    /// Each connection has a strong reference for as long as it is open.
    connections: Vec<std::sync::Weak<usize>>,
    /// The releases and trials, with the index of their connection.
    log: Vec<(usize, &'static str)>,
}

#[derive(Clone)]
struct FakeConnection(Arc<usize>, Arc<Mutex<Server>>);

impl ClientConnection for FakeConnection {
    type Packed = &'static str;

    fn pack(command: &Command<'_>) -> &'static str {
        if command.script() == Some(SERVER_INFO.text) { "probe" } else { command.name() }
    }

    async fn send(&mut self, name: &'static str, _: Duration) -> Result<Value, BackendError> {
        if name == "probe" {
            return Ok(Value::Text(b"delex:1".into()));
        }
        self.1.lock().unwrap().log.push((*self.0, name));
        let reaction = self.1.lock().unwrap().reaction;
        match (name, reaction) {
            ("DELEX", Reaction::Error(line)) => Ok(Value::Error(line.to_owned())),
            ("DELEX", Reaction::Close) => Err(BackendError::new(Indeterminate, "closed").disconnected()),
            ("DELEX", Reaction::Hang) => std::future::pending().await,
            _ => Ok(Value::Number(0)),
        }
    }

    fn runtime() -> Option<Arc<dyn Runtime>> {
        Some(Arc::new(TokioRuntime::current().bound()))
    }
}

struct Fixture {
    node: Node<FakeConnection>,
    server: Arc<Mutex<Server>>,
}

impl Fixture {
    /// Returns a node whose first trial has had time to reach a server with this `reaction`.
    async fn after_trial(reaction: Reaction) -> Self {
        let server = Arc::new(Mutex::new(Server { reaction, ..Server::default() }));
        let shared = server.clone();
        let connect = move || {
            let connections = &mut shared.lock().unwrap().connections;
            let index = Arc::new(connections.len());
            connections.push(Arc::downgrade(&index));
            Box::pin(std::future::ready(Ok(FakeConnection(index, shared.clone())))) as _
        };
        let fixture = Self { node: Node::server(Arc::new(connect), None), server };
        fixture.run_trial(0).await;
        fixture
    }

    /// Checks that a new `connection` sends only scripts, and that the next connection carries its trial.
    async fn run_trial(&self, connection: usize) {
        // An extension makes the node probe its server.
        let (keys, token) = ("a".into(), "0".repeat(40).parse().unwrap());
        self.node.extend(Extend::new(&keys, &token, HOUR, HOUR)).await.unwrap();
        self.take_log();
        for _ in 0..=SCRIPTED_RELEASES {
            assert_eq!(self.release().await, (NOT_HELD, vec![(connection, "EVAL")]));
        }
        sleep(Duration::from_millis(1)).await;
        assert_eq!(self.take_log(), [(connection + 1, "DELEX")]);
    }

    async fn release(&self) -> (Result<ReleaseReply, BackendErrorKind>, Vec<(usize, &'static str)>) {
        let (keys, token) = ("a".into(), "0".repeat(40).parse().unwrap());
        let mut request = Release::new(&keys, &token, HOUR);
        request.caller_enforces_timeout = true;
        let released = self.node.release(request).await;
        (released.map(|answer| answer.reply).map_err(|error| error.kind()), self.take_log())
    }

    fn take_log(&self) -> Vec<(usize, &'static str)> {
        std::mem::take(&mut self.server.lock().unwrap().log)
    }

    fn react(&self, reaction: Reaction) {
        self.server.lock().unwrap().reaction = reaction;
    }
}

fn open_connections(server: &Mutex<Server>) -> usize {
    server.lock().unwrap().connections.iter().filter(|connection| connection.strong_count() > 0).count()
}

#[tokio::test(start_paused = true)]
async fn release_is_native_after_a_trial_whose_connection_is_then_closed() {
    let fixture = Fixture::after_trial(Reaction::NotHeld).await;
    assert_eq!(fixture.release().await, (NOT_HELD, vec![(0, "DELEX")]));
    assert_eq!(open_connections(&fixture.server), 1);
}

#[tokio::test(start_paused = true)]
async fn failed_or_hung_trial_leaves_the_connection_and_its_script() {
    for reaction in [Reaction::Close, Reaction::Error("ERR unsupported command"), Reaction::Hang] {
        let fixture = Fixture::after_trial(reaction).await;
        for _ in 0..3 * usize::from(SCRIPTED_RELEASES) {
            assert_eq!(fixture.release().await, (NOT_HELD, vec![(0, "EVAL")]));
            sleep(TRIAL_TIMEOUT / 100).await;
        }
        assert_eq!(open_connections(&fixture.server), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn new_connection_starts_with_the_script_and_gets_its_own_trial() {
    let fixture = Fixture::after_trial(Reaction::NotHeld).await;
    fixture.react(Reaction::Close);
    assert_eq!(fixture.release().await, (Err(Indeterminate), vec![(0, "DELEX")]));
    fixture.run_trial(2).await;
    assert_eq!(fixture.release().await, (NOT_HELD, vec![(2, "EVAL")]));
}

#[tokio::test(start_paused = true)]
async fn refused_release_returns_the_scripts_result_and_a_denial_keeps_the_script() {
    for (line, next) in [
        ("NOREPLICAS Not enough good replicas to write.", "DELEX"),
        ("ERR Key should be of string type if conditions are specified", "DELEX"),
        ("NOPERM No permissions to access a key", "EVAL"),
        ("ERR unknown command 'DELEX'", "EVAL"),
    ] {
        let fixture = Fixture::after_trial(Reaction::NotHeld).await;
        fixture.react(Reaction::Error(line));
        assert_eq!(fixture.release().await, (NOT_HELD, vec![(0, "DELEX"), (0, "EVAL")]), "{line}");
        fixture.react(Reaction::NotHeld);
        assert_eq!(fixture.release().await, (NOT_HELD, vec![(0, next)]), "{line}");
    }
}

#[tokio::test(start_paused = true)]
async fn script_does_not_follow_an_error_that_replaces_the_connection() {
    for (line, kind) in [("upstream failure", Indeterminate), ("READONLY You can't write.", Transient)] {
        let fixture = Fixture::after_trial(Reaction::NotHeld).await;
        fixture.react(Reaction::Error(line));
        assert_eq!(fixture.release().await, (Err(kind), vec![(0, "DELEX")]));
    }
}

#[tokio::test(start_paused = true)]
async fn dropping_the_node_ends_its_trial_at_once() {
    let Fixture { node, server } = Fixture::after_trial(Reaction::Hang).await;
    assert_eq!(open_connections(&server), 2);
    drop(node);
    sleep(Duration::from_millis(1)).await;
    assert_eq!((open_connections(&server), Handle::current().metrics().num_alive_tasks()), (0, 0));
}

#[test]
fn runtime_that_ends_closes_the_trials_connection() {
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let fixture = runtime.block_on(Fixture::after_trial(Reaction::Hang));
    drop(runtime);
    assert_eq!(fixture.server.lock().unwrap().connections[1].strong_count(), 0);
}

const HOUR: Duration = Duration::from_hours(1);
const NOT_HELD: Result<ReleaseReply, BackendErrorKind> = Ok(ReleaseReply::NotHeld);
