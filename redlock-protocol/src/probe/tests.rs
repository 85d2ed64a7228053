//! Tests when a node probes its server, and which facts its answers get. The server is a fake whose replies
//! to the probe's script and to a plain `INFO` each test chooses. Tokio's clock is paused.

use std::{future::pending, sync::Mutex};

use futures_util::FutureExt as _;
use redlock_core::{
    LockBackend as _, Runtime, TokioRuntime,
    node::{Extend, Release},
};

use super::*;
use crate::{Node, Value, scripts::SERVER_INFO};

const REPORT: Behavior =
    Behavior::Text("run_id:0123456789abcdef0123456789abcdef01234567\nuptime_in_seconds:11");
const FORBIDDEN: Behavior = Behavior::Text("refused:ERR This Redis command is not allowed from script");
const UNKNOWN: Behavior = Behavior::Text("refused:ERR Unknown Redis command called from script");
const TIMEOUT: Duration = Duration::from_secs(1);

/// How the fake server treats a command.
#[derive(Clone, Copy)]
enum Behavior {
    Text(&'static str),
    Error(&'static str),
    Hangs,
    Closes,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Kind {
    Request,
    Script,
    PlainInfo,
}

struct State {
    script: Behavior,
    plain_info: Behavior,
    /// Whether the next lock request breaks the connection.
    breaks: bool,
    probes: Vec<Kind>,
}

#[derive(Clone)]
struct Fake(Arc<Mutex<State>>);

impl ClientConnection for Fake {
    type Packed = Kind;

    fn pack(command: &Command<'_>) -> Kind {
        match command.script() {
            Some(script) if script == SERVER_INFO.text => Kind::Script,
            _ if command.name() == "INFO" => Kind::PlainInfo,
            _ => Kind::Request,
        }
    }

    async fn send(&mut self, kind: Kind, _: Duration) -> Result<Value, BackendError> {
        let behavior = {
            let state = &mut *self.0.lock().unwrap();
            state.probes.extend((kind != Kind::Request).then_some(kind));
            match kind {
                Kind::Request if std::mem::take(&mut state.breaks) => Behavior::Closes,
                Kind::Request => return Ok(Value::Number(1)),
                Kind::Script => state.script,
                Kind::PlainInfo => state.plain_info,
            }
        };
        match behavior {
            Behavior::Text(text) => Ok(Value::Text(text.into())),
            Behavior::Error(line) => Ok(Value::Error(line.into())),
            Behavior::Hangs => pending().await,
            Behavior::Closes => Err(BackendError::new(BackendErrorKind::Indeterminate, "").disconnected()),
        }
    }

    fn runtime() -> Option<Arc<dyn Runtime>> {
        Some(Arc::new(TokioRuntime::current()))
    }
}

struct Scene {
    node: Node<Fake>,
    server: Fake,
}

impl Scene {
    /// Returns a node that has connected, but has not probed its server.
    async fn new(script: Behavior, plain_info: Behavior) -> Self {
        let server =
            Fake(Arc::new(Mutex::new(State { script, plain_info, breaks: false, probes: Vec::new() })));
        let connection = server.clone();
        let connect = move || std::future::ready(Ok(connection.clone())).boxed();
        let scene = Self { node: Node::server(Arc::new(connect), None), server };
        assert!(scene.release().await);
        scene
    }

    /// Sends a request that needs no facts.
    async fn release(&self) -> bool {
        self.node.release(Release::new(&"a".into(), &"0".repeat(40).parse().unwrap(), TIMEOUT)).await.is_ok()
    }

    /// Sends a request that needs facts, and returns the facts in its answer.
    async fn facts(&self) -> Answer<()> {
        let (keys, token) = ("a".into(), "0".repeat(40).parse().unwrap());
        self.node.extend(Extend::new(&keys, &token, TIMEOUT, TIMEOUT)).await.unwrap().map(drop)
    }

    async fn has_uptime(&self) -> bool {
        self.facts().await.uptime.at_least().is_some()
    }

    fn answer_with(&self, script: Behavior) {
        self.server.0.lock().unwrap().script = script;
    }

    /// Returns the probes that the server has received since the previous call.
    fn probes(&self) -> Vec<Kind> {
        std::mem::take(&mut self.server.0.lock().unwrap().probes)
    }
}

#[tokio::test(start_paused = true)]
async fn each_connection_is_probed_once() {
    let scene = Scene::new(REPORT, Behavior::Hangs).await;
    for _ in 0..2 {
        assert!(scene.has_uptime().await && scene.has_uptime().await);
        assert_eq!(scene.probes(), [Kind::Script]);
        scene.server.0.lock().unwrap().breaks = true;
        assert!(!scene.release().await);
    }
}

#[tokio::test(start_paused = true)]
async fn new_connection_does_not_inherit_the_facts_of_the_old_connection() {
    let scene = Scene::new(REPORT, Behavior::Hangs).await;
    assert!(scene.has_uptime().await);
    scene.answer_with(Behavior::Hangs);
    scene.server.0.lock().unwrap().breaks = true;
    assert!(!scene.release().await);
    let facts = scene.facts().await;
    assert_eq!((facts.server, facts.uptime), (None, Uptime::Pending));
}

#[tokio::test(start_paused = true)]
async fn uptime_stays_pending_until_a_probe_is_answered() {
    for unanswered in [Behavior::Hangs, Behavior::Error("BUSY Redis is busy running a script")] {
        let scene = Scene::new(unanswered, Behavior::Hangs).await;
        for _ in 0..10 {
            assert_eq!(scene.facts().await.uptime, Uptime::Pending);
            assert_eq!(scene.probes(), [Kind::Script]);
        }
        scene.answer_with(REPORT);
        assert!(scene.has_uptime().await);
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_or_cancelled_probe_does_not_hold_up_another_request() {
    for is_cancelled in [false, true] {
        let scene = Scene::new(Behavior::Hangs, Behavior::Hangs).await;
        let mut first = Box::pin(scene.facts());
        assert!(first.as_mut().now_or_never().is_none());
        let _stalled = (!is_cancelled).then_some(first);
        scene.answer_with(REPORT);
        assert_eq!(scene.has_uptime().now_or_never(), Some(true));
    }
}

#[tokio::test(start_paused = true)]
async fn server_keeps_its_vote_only_if_some_form_of_info_is_allowed() {
    let no_permission = Behavior::Error("NOPERM this user has no permissions to run the command");
    let no_command = Behavior::Error("ERR unknown command 'INFO'");
    for (case, (script, plain_info, is_denied, has_uptime, probes)) in [
        (Behavior::Text("refused:NOPERM no permissions"), REPORT, true, false, 1),
        (Behavior::Text("refused:-NOPERM no permissions"), REPORT, true, false, 1),
        (UNKNOWN, no_command, true, false, 2),
        (no_permission, no_permission, true, false, 2),
        // The Redis user may not run scripts.
        (no_permission, REPORT, false, true, 2),
        // A proxy may have answered the plain `INFO`, so its uptime does not count.
        (UNKNOWN, REPORT, false, false, 2),
        (FORBIDDEN, REPORT, false, false, 2),
        (FORBIDDEN, Behavior::Hangs, false, false, 2),
        (FORBIDDEN, Behavior::Closes, false, false, 2),
    ]
    .into_iter()
    .enumerate()
    {
        let scene = Scene::new(script, plain_info).await;
        let facts = scene.facts().await;
        let found =
            (facts.server.unwrap().is_denied, facts.uptime.at_least().is_some(), scene.probes().len());
        assert_eq!(found, (is_denied, has_uptime, probes), "case {case}");
    }
}

#[tokio::test(start_paused = true)]
async fn unknown_command_stays_pending_until_the_plain_info_ends() {
    assert_eq!(Scene::new(UNKNOWN, Behavior::Hangs).await.facts().await.uptime, Uptime::Pending);
}

#[tokio::test(start_paused = true)]
async fn plain_info_that_has_closed_a_connection_is_not_sent_over_the_next_connection() {
    let scene = Scene::new(FORBIDDEN, Behavior::Closes).await;
    for probes in [&[Kind::Script, Kind::PlainInfo][..], &[Kind::Script], &[]] {
        assert_ne!(scene.facts().await.uptime, Uptime::Pending);
        assert_eq!(scene.probes(), probes);
    }
}
