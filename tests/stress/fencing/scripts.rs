//! Injects deliberate bugs into the fencing protocol, to show that the fencing stress test detects them.
//! `BuggyNode` wraps a real backend. When a bug is enabled, it edits the text of the library's Lua scripts
//! and sends the edited scripts over a separate connection.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use redis::aio::MultiplexedConnection;
use redlock_core::{
    Acquire, AcquireFenced, AcquireReply, BackendError, Extend, FencedReply, LockBackend, Raise, Release,
    ReleaseReply, ServerInfo,
    redis::{Argument, Command, Reply, SideKey, classify},
};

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
    broken: Option<(Broken, MultiplexedConnection)>,
}

impl BuggyNode {
    pub(super) async fn new(node: Arc<dyn LockBackend>, server: &Server, broken: Option<Broken>) -> Self {
        let broken = match broken {
            Some(broken) => {
                let connection = server.client().get_multiplexed_async_connection().await;
                Some((broken, connection.expect("the test server should accept a connection")))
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
    async fn acquire(&self, request: Acquire<'_>) -> Result<AcquireReply, BackendError> {
        self.node.acquire(request).await
    }

    async fn extend(&self, request: Extend<'_>) -> Result<AcquireReply, BackendError> {
        self.node.extend(request).await
    }

    async fn release(&self, request: Release<'_>) -> Result<ReleaseReply, BackendError> {
        let released = self.node.release(request).await;
        if let Some((Broken::CounterDiesWithItsKey, connection)) = &self.broken
            && matches!(released, Ok(ReleaseReply::Removed))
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

    async fn acquire_fenced(&self, request: AcquireFenced<'_>) -> Result<FencedReply, BackendError> {
        match &self.broken {
            Some((broken, connection)) => {
                run_with_bug(&Command::acquire_fenced(&request), *broken, connection.clone()).await
            }
            None => self.node.acquire_fenced(request).await,
        }
    }

    async fn raise(&self, request: Raise<'_>) -> Result<FencedReply, BackendError> {
        match &self.broken {
            Some((Broken::NoRaise, _)) => Ok(FencedReply::Granted { counter: request.fence }),
            // `CounterDiesWithItsKey` is injected into acquire requests but not into raises, which use the
            // real script and give the counters their normal lifetime.
            Some((broken, connection)) if *broken != Broken::CounterDiesWithItsKey => {
                run_with_bug(&Command::raise(&request), *broken, connection.clone()).await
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

    fn server(&self) -> Option<Arc<ServerInfo>> {
        self.node.server()
    }

    fn uptime(&self) -> Result<Duration, BackendError> {
        self.node.uptime()
    }
}

/// Sends `command` to the server after editing its Lua script to contain the bug `broken`.
async fn run_with_bug(
    command: &Command<'_>,
    broken: Broken,
    mut connection: MultiplexedConnection,
) -> Result<FencedReply, BackendError> {
    let mut to_send = redis::cmd(command.name());
    for (position, argument) in command.arguments().enumerate() {
        match argument {
            Argument::Text(script) if position == 0 => to_send.arg(broken.apply_to(script)),
            Argument::Text(text) => to_send.arg(text),
            Argument::Side(key) => to_send.arg(key.to_string()),
            Argument::Number(number) => to_send.arg(number),
        };
    }
    let reply = to_send.query_async(&mut connection).await;
    let reply: i64 = reply.map_err(|error| BackendError::from(classify(&error.to_string())))?;
    Reply::Number(reply).fenced()
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use redlock_core::Resources;

    use super::*;

    const ONE_SECOND: Duration = Duration::from_secs(1);

    /// The bugs are injected by text replacement, so a change to the library's scripts could silently disable
    /// them. This test checks the scripts for a single resource and for several resources.
    #[test]
    fn deliberate_bugs_modify_exactly_the_intended_scripts() {
        let token = "0".repeat(40).parse().expect("hex digits");
        for resources in [Resources::from("a"), Resources::from(["a", "b"])] {
            let acquire = Acquire::new(&resources, &token, ONE_SECOND, ONE_SECOND);
            let acquire = AcquireFenced::new(acquire, 0, Some(ONE_SECOND));
            let raise = Raise::new(&resources, &token, NonZeroU64::MIN, Some(ONE_SECOND), ONE_SECOND);
            let scripts = [Command::acquire_fenced(&acquire), Command::raise(&raise)];
            let scripts = scripts.map(|command| command.arguments().next());
            for broken in Broken::ALL {
                let changed = scripts.map(|script| match script {
                    Some(Argument::Text(script)) => broken.apply_to(script) != script,
                    _ => panic!("the command's first argument should be its script"),
                });
                let expected = match broken {
                    Broken::GrantDoesNotCount => [true, false],
                    Broken::RaiseLowers | Broken::RaiseWithoutTheKey => [false, true],
                    Broken::CounterDiesWithItsKey => [true, true],
                    Broken::NoRaise => [false, false],
                };
                assert_eq!(changed, expected, "{broken:?}");
            }
        }
    }
}
