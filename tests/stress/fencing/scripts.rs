//! Injects deliberate bugs into the fencing protocol, to show that the fencing stress test detects them.
//! `BuggyNode` wraps a real backend. When a bug is enabled, it edits the text of the library's Lua scripts
//! and sends the edited scripts over a separate connection.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use redis::aio::MultiplexedConnection;
use redlock_core::{
    BackendError, LockBackend, Runtime,
    node::{Acquire, AcquireFenced, AcquireReply, Answer, Extend, FencedReply, Raise, Release, ReleaseReply},
};
use redlock_protocol::{Argument, ClientConnection, Command, LeadsTo, Node, SideKey, Value, classify};

use crate::harness::server::Server;

/// A deliberate bug in the fencing protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Broken {
    /// Granting a lock does not increment the fencing counter. The previous value is reused unless the client
    /// proposes a higher value.
    GrantDoesNotCount,
    /// A request to raise the fencing counter overwrites the counter even if it is already higher, and
    /// reports success.
    RaiseLowers,
    /// A server raises its fencing counter without checking that the client still holds the lock key.
    RaiseWithoutTheKey,
    /// A fencing counter expires or is deleted together with its lock key.
    CounterDiesWithItsKey,
    /// Clients use the highest counter in a quorum as the fencing token, but never raise the other servers'
    /// counters to that value.
    NoRaise,
}

impl Broken {
    /// Every deliberate bug.
    pub const ALL: [Self; 5] = [
        Self::GrantDoesNotCount,
        Self::RaiseLowers,
        Self::RaiseWithoutTheKey,
        Self::CounterDiesWithItsKey,
        Self::NoRaise,
    ];

    /// Returns the library's Lua script `script`, edited to contain this bug.
    fn apply_to(self, script: &str) -> String {
        let replacements: &[[&str; 2]] = match self {
            Self::GrantDoesNotCount => &[
                ["math.max(counter + 1,", "math.max(counter, 1,"],
                ["math.max(highest + 1,", "math.max(highest, 1,"],
            ],
            Self::RaiseLowers => &[
                ["if counter >= fence and", "if false and"],
                ["math.max(fence, counter)", "fence"],
                ["counters[i] = tonumber(value)", "counters[i] = fence"],
                ["if counters[i] >= fence and", "if false and"],
            ],
            Self::RaiseWithoutTheKey => &[
                ["if redis.call('GET', key) ~= token then return 0 end", ""],
                ["if redis.call('GET', KEYS[i]) ~= ARGV[1] then return 0 end", ""],
            ],
            // In the acquire scripts, `ARGV[2]` is the TTL of the lock keys. Use it as the counter's TTL too.
            Self::CounterDiesWithItsKey => &[
                ["digits, 'PX', lives", "digits, 'PX', ARGV[2]"],
                ["digits, 'PX', ARGV[4]", "digits, 'PX', ARGV[2]"],
                ["digits, 'PX', counter_ttl", "digits, 'PX', ARGV[2]"],
            ],
            Self::NoRaise => &[],
        };
        let broken = |script: String, [right, wrong]: &[&str; 2]| script.replace(right, wrong);
        replacements.iter().fold(script.to_owned(), broken)
    }
}

/// A backend that can inject a deliberate bug into fencing requests. Without a bug, it forwards every request
/// unchanged.
#[derive(Debug)]
pub(super) struct BuggyNode {
    node: Arc<dyn LockBackend>,
    broken: Option<BuggyConnection>,
}

impl BuggyNode {
    pub(super) async fn new(node: Arc<dyn LockBackend>, server: &Server, broken: Option<Broken>) -> Self {
        let broken = match broken {
            Some(broken) => {
                let connection = server.client().get_multiplexed_async_connection().await;
                Some(BuggyConnection(broken, connection.expect("the test server should accept a connection")))
            }
            None => None,
        };
        Self { node, broken }
    }

    pub(super) fn is_bug_free(&self) -> bool {
        self.broken.is_none()
    }
}

#[async_trait]
impl LockBackend for BuggyNode {
    async fn acquire(&self, request: Acquire<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.node.acquire(request).await
    }

    async fn extend(&self, request: Extend<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.node.extend(request).await
    }

    async fn release(&self, request: Release<'_>) -> Result<Answer<ReleaseReply>, BackendError> {
        let released = self.node.release(request).await;
        if let Some(BuggyConnection(Broken::CounterDiesWithItsKey, connection)) = &self.broken
            && matches!(released, Ok(Answer { reply: ReleaseReply::Removed, .. }))
        {
            let keys = request.resources.iter().map(|resource| SideKey::counter(resource).to_string());
            let mut command = redis::cmd("DEL");
            command.arg(keys.collect::<Vec<_>>());
            let _ = command.exec_async(&mut connection.clone()).await;
        }
        released
    }

    fn can_fence(&self) -> bool {
        self.node.can_fence()
    }

    async fn acquire_fenced(&self, request: AcquireFenced<'_>) -> Result<Answer<FencedReply>, BackendError> {
        match &self.broken {
            Some(connection) => Ok(connection.node().acquire_fenced(request).await?.reply.into()),
            None => self.node.acquire_fenced(request).await,
        }
    }

    async fn raise(&self, request: Raise<'_>) -> Result<Answer<FencedReply>, BackendError> {
        match &self.broken {
            Some(BuggyConnection(Broken::NoRaise, _)) => {
                Ok(FencedReply::Granted { counter: request.fence }.into())
            }
            // `CounterDiesWithItsKey` is injected into acquire requests but not into raises, which use the
            // real script and give the counters their normal lifetime.
            Some(connection) if connection.0 != Broken::CounterDiesWithItsKey => {
                Ok(connection.node().raise(request).await?.reply.into())
            }
            _ => self.node.raise(request).await,
        }
    }

    fn name(&self) -> Option<&str> {
        self.node.name()
    }

    fn timed_out(&self, timeout: Duration) -> BackendError {
        self.node.timed_out(timeout)
    }
}

/// A connection that edits each command's Lua script to contain a bug.
#[derive(Clone, Debug)]
struct BuggyConnection(Broken, MultiplexedConnection);

impl BuggyConnection {
    /// Returns a node that sends every request as the full text of its script, as nodes of a Cluster do.
    fn node(&self) -> Node<Self> {
        Node::over(self.clone(), LeadsTo::Cluster)
    }
}

impl ClientConnection for BuggyConnection {
    /// The arguments of `EVAL`, beginning with the script.
    type Packed = Vec<String>;

    fn pack(command: &Command<'_>) -> Vec<String> {
        let word = |argument| match argument {
            Argument::Text(text) => text.to_owned(),
            Argument::Side(key) => key.to_string(),
            Argument::Number(number) => number.to_string(),
        };
        command.arguments().map(word).collect()
    }

    async fn send(&mut self, mut arguments: Vec<String>, _: Duration) -> Result<Value, BackendError> {
        arguments[0] = self.0.apply_to(&arguments[0]);
        match redis::cmd("EVAL").arg(arguments).query_async(&mut self.1).await {
            Ok(reply) => Ok(to_value(reply)),
            Err(error) => Err(classify(&error.to_string()).into()),
        }
    }

    fn runtime() -> Option<Arc<dyn Runtime>> {
        None
    }
}

fn to_value(reply: redis::Value) -> Value {
    match reply {
        redis::Value::Int(number) => Value::Number(number),
        redis::Value::BulkString(text) => Value::Text(text),
        redis::Value::Array(values) => Value::Array(values.into_iter().map(to_value).collect()),
        _ => Value::Other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bugs are injected by text replacement, so a change to the library's scripts could silently disable
    /// them. This test checks the scripts for a single resource and for several resources.
    #[test]
    fn deliberate_bugs_modify_exactly_the_intended_scripts() {
        let source = include_str!("../../../redlock-protocol/src/scripts.rs");
        let script = |name| source.split(&format!(" {name}: Script")).nth(1)?.split("\n\n").next();
        for names in [["ACQUIRE_FENCED_ONE", "RAISE_ONE"], ["ACQUIRE_FENCED", "RAISE"]] {
            let scripts = names.map(|name| script(name).expect(name));
            for broken in Broken::ALL {
                let expected = match broken {
                    Broken::GrantDoesNotCount => [true, false],
                    Broken::RaiseLowers | Broken::RaiseWithoutTheKey => [false, true],
                    Broken::CounterDiesWithItsKey => [true, true],
                    Broken::NoRaise => [false, false],
                };
                assert_eq!(scripts.map(|script| broken.apply_to(script) != script), expected, "{broken:?}");
            }
        }
    }
}
