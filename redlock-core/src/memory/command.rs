//! The requests and replies that `MemoryBackend` exchanges with its simulated server.

use std::{
    num::NonZeroU64,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_channel::oneshot::Receiver;

use crate::{
    backend::{
        BackendError, BackendErrorKind,
        inspect::{HolderPrefix, KeyState},
        server::ServerInfo,
    },
    resources::Resources,
    rules::drift::MAX_TTL,
    token::Token,
};

/// A request in the form that the server executes. It owns its data, so it can stay in the queue after the
/// caller has stopped waiting.
pub(super) struct Command {
    pub(super) verb: Verb,
    pub(super) resources: Resources,
    /// Whether the command comes from a reader of a shared lock.
    pub(super) shared: bool,
    /// Whether the command restores lost keys for a lock that the client still holds. A hold-back does not
    /// block a reader that restores its keys.
    pub(super) again: bool,
}

/// The operation that a command performs, with its arguments.
///
/// The variants correspond to the methods of `LockBackend`. An unnamed `Duration` is the requested TTL.
pub(super) enum Verb {
    /// Acquires the keys. The `CounterUpdate` is present only for a fenced acquire.
    Acquire(Duration, Token, Option<CounterUpdate>),
    Extend(Duration, Token),
    Shorten(Duration, Token),
    Raise {
        token: Token,
        fence: NonZeroU64,
        ttl: Option<Duration>,
        counter_ttl: Duration,
    },
    Release(Token),
    /// Replaces the first lock token with the second.
    Replace(Duration, Token, Token),
    /// Blocks new readers on behalf of the waiting writer that the token identifies.
    HoldBack(Duration, Option<Token>),
    /// Stores a note, or removes it if the text is `None`. The first field identifies the holder by the value
    /// of its keys, which is a lock token or `SHARED_MARKER`.
    Annotate(String, Option<String>),
    /// Reads the state of the keys, including their notes if the flag is `true`.
    Inspect(bool),
    /// Watches the keys for the client of the link with this index.
    Watch(usize),
}

/// The arguments with which a fenced acquire advances the fencing counters.
pub(super) struct CounterUpdate {
    /// The value that the client proposes for the counters.
    pub(super) proposal: u64,
    /// The TTL to give the counters.
    pub(super) ttl: Duration,
}

/// The result of a command, and the server process that executed it.
pub(super) type Reply = Result<(Outcome, Process), BackendError>;

/// One run of the simulated server, from a start until the next shutdown.
#[derive(Clone, Default)]
pub(super) struct Process {
    pub(super) info: Arc<ServerInfo>,
    /// The time of the latest restart, or `None` if the server has never been restarted.
    pub(super) started: Option<Instant>,
}

/// The result of executing a command, before it is converted to the reply type of a `LockBackend` method.
pub(super) enum Outcome {
    /// The command succeeded. For a watch, this means that there is nothing to wait for.
    Yes,
    /// At least one key did not hold the command's lock token.
    No,
    /// The server refused an acquire, because this holder has one of the keys.
    HeldBy(HolderPrefix),
    /// The server granted a fenced acquire or a raise. The number is the highest fencing counter afterwards.
    Counted(NonZeroU64),
    /// The state of each key, in reply to `Verb::Inspect`.
    Keys(Vec<KeyState>),
    /// The watched keys are still held, so the server has registered a watch.
    Watching(WatchHandle),
}

/// The client's end of a registered watch, which tells the client when to check the keys again.
pub(super) struct WatchHandle {
    /// Receives a message when the keys change, or closes without a message if the server shuts down.
    pub(super) changed: Receiver<()>,
    /// The latest expiry time of the watched keys. The client must set its own timer for this time, because
    /// the server does not act when a key expires.
    pub(super) expires: Instant,
}

/// Creates the error for a simulated connection failure, after which the client cannot know whether its
/// request took effect.
pub(super) fn connection_error(message: &str) -> BackendError {
    BackendError::new(BackendErrorKind::Indeterminate, message)
}

/// Returns the TTL to give a fencing counter. `None` asks for a counter that never expires, which this server
/// approximates with `MAX_TTL`.
pub(super) fn counter_ttl(ttl: Option<Duration>) -> Duration {
    ttl.unwrap_or(MAX_TTL).min(MAX_TTL)
}
