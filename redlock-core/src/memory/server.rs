//! The simulated server behind `MemoryBackend`.
//!
//! Requests wait in a FIFO queue until their simulated network delay has passed and the server is not paused.
//! The server then executes them one at a time under a mutex, which makes each request atomic, like a Redis
//! script. After every change, the server notifies the clients that watch the affected keys.

use std::{
    collections::VecDeque,
    num::NonZeroU64,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use futures_channel::oneshot::{self, Receiver, Sender};

use super::{
    keys::{Key, Keys},
    readers::{ReaderOp, Readers},
};
use crate::{
    backend::{
        BackendError, BackendErrorKind,
        inspect::{HolderPrefix, KeyState},
        server::{ServerInfo, ServerRole},
    },
    resources::Resources,
    rules::{drift::MAX_TTL, fence},
    runtime::Runtime,
    token::{SHARED_MARKER, Token},
};

/// One simulated server, which all clones of a `MemoryBackend` share.
pub(super) struct Server {
    pub(super) info: Arc<ServerInfo>,
    pub(super) runtime: Arc<dyn Runtime>,
    pub(super) state: Mutex<ServerState>,
}

/// A server's data, its queued requests, and the faults that a test has injected.
#[derive(Default)]
pub(super) struct ServerState {
    /// The lock keys. Each holds a lock token, or the marker `SHARED` if readers hold it.
    pub(super) keys: Keys,
    /// The fencing counter of each resource.
    pub(super) counters: Keys<NonZeroU64>,
    pub(super) notes: Keys<StoredNote>,
    pub(super) readers: Readers,
    /// The keys on which a waiting writer blocks new readers. Each value is the writer's token, or an empty
    /// string for an anonymous writer.
    pub(super) held_back: Keys,
    /// The requests that have not been executed yet, oldest first.
    pub(super) inbox: VecDeque<QueuedRequest>,
    pub(super) watches: Vec<ActiveWatch>,
    /// Whether the server is paused. A paused server queues requests but does not execute them.
    pub(super) stopped: bool,
    /// Whether the server is shut down, in which case every request fails immediately.
    pub(super) down: bool,
    /// The time of the latest restart, or `None` if the server has never been restarted.
    pub(super) started: Option<Instant>,
    pub(super) request_delay: Duration,
    pub(super) reply_delay: Duration,
    /// The number of upcoming requests that must fail, and the way in which they fail.
    pub(super) failures: Option<(usize, Failure)>,
    /// The number of requests received so far, excluding watches and hold-backs.
    pub(super) requests: u64,
}

/// A fault that a test injects into a request.
#[derive(Clone, Copy)]
pub(super) enum Failure {
    /// The server returns an error of this kind without executing the request.
    Refuse(BackendErrorKind),
    /// The server executes the request, but the client receives an error instead of the reply.
    LoseReply,
}

/// A request in the server's queue. The server executes it even if the caller has stopped waiting for the
/// reply.
pub(super) struct QueuedRequest {
    pub(super) command: Command,
    /// The earliest time at which the server may execute the request, which simulates network delay.
    pub(super) due: Instant,
    pub(super) reply: Sender<Reply>,
}

/// The server's record of a client that waits for held keys to become free.
///
/// The server notifies the client once, when the keys change, and then discards the record. A client that
/// wants to keep waiting must send a new watch request.
pub(super) struct ActiveWatch {
    resources: Resources,
    /// Whether the client is a reader, which waits for the hold-backs on the keys to end rather than for the
    /// keys to become free.
    shared: bool,
    /// The latest expiry time of the watched keys when the watch began. The server detects a change by
    /// comparing this time with the current latest expiry time.
    expires: Instant,
    changed: Sender<()>,
}

impl Server {
    pub(super) fn new(runtime: impl Runtime) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let id = format!("in memory {}", NEXT_ID.fetch_add(1, Ordering::Relaxed));
        let info = ServerInfo {
            id: Some(id.into()),
            role: Some(ServerRole::Primary),
            was_promoted: Some(false),
            eviction_policy: Some("noeviction".to_owned()),
            is_persistent: Some(true),
            ..ServerInfo::default()
        };
        Self { info: Arc::new(info), runtime: Arc::new(runtime), state: Mutex::default() }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, ServerState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a command to the back of the queue, and arranges for it to run once its delay has passed.
    ///
    /// Returns the channel that delivers the reply. If the server shuts down before it runs the command, the
    /// channel closes without a reply, and the caller must treat that as a connection reset.
    pub(super) fn submit(self: &Arc<Self>, command: Command) -> Result<Receiver<Reply>, BackendError> {
        let now = self.runtime.now();
        let (reply, receiver) = oneshot::channel();
        let delay = {
            let mut state = self.state();
            if !matches!(command.verb, Verb::Watch | Verb::HoldBack(..)) {
                state.requests += 1;
            }
            if state.down {
                return Err(connection_error("connection refused"));
            }
            // Keep requests in FIFO order: even if the delay has been reduced, this request must not be due
            // before the previous request.
            let earliest = state.inbox.back().map_or(now, |previous| previous.due);
            let due = earliest.max(now + state.request_delay);
            state.inbox.push_back(QueuedRequest { command, due, reply });
            due - now
        };
        if delay.is_zero() {
            self.run_due();
        } else {
            let server = self.clone();
            let arrived = self.runtime.sleep(delay);
            self.runtime.spawn(Box::pin(async move {
                arrived.await;
                server.run_due();
            }));
        }
        Ok(receiver)
    }

    /// Applies `mutate` to the server's state immediately, bypassing the request queue and any injected
    /// faults, and then notifies the watches whose keys have changed.
    pub(super) fn mutate(&self, mutate: impl FnOnce(&mut ServerState)) {
        let now = self.runtime.now();
        let changed = {
            let mut state = self.state();
            mutate(&mut state);
            state.take_changed_watches(now)
        };
        // A notification wakes the waiting task, so send notifications only after unlocking the mutex.
        notify_watches(changed);
    }

    /// Executes, in order, every queued request whose delay has passed. Does nothing while the server is
    /// paused.
    pub(super) fn run_due(&self) {
        let (now, unix_time) = (self.runtime.now(), self.runtime.unix_time());
        loop {
            let (reply, outcome, changed) = {
                let mut state = self.state();
                if state.stopped || state.inbox.front().is_none_or(|request| request.due > now) {
                    return;
                }
                let Some(request) = state.inbox.pop_front() else { return };
                let outcome = state.execute_with_faults(&request.command, now, unix_time);
                (request.reply, outcome, state.take_changed_watches(now))
            };
            // Sending fails if the caller has timed out or been cancelled, which is harmless.
            let _ = reply.send(outcome);
            notify_watches(changed);
        }
    }
}

impl ServerState {
    /// Removes and returns every watch that its client has cancelled, or whose keys have become free or have
    /// a different expiry time.
    fn take_changed_watches(&mut self, now: Instant) -> Vec<ActiveWatch> {
        let (keys, held_back) = (&self.keys, &self.held_back);
        let is_changed = |watch: &mut ActiveWatch| {
            let keys = if watch.shared { held_back } else { keys };
            watch.changed.is_canceled() || last_expiry(keys, &watch.resources, now) != Some(watch.expires)
        };
        self.watches.extract_if(.., is_changed).collect()
    }

    /// Registers a watch on the keys, or returns `Outcome::Yes` if they are already free. If `shared` is set,
    /// the client is a reader, and watches the hold-backs on the keys instead.
    fn watch(&mut self, resources: &Resources, shared: bool, now: Instant) -> Outcome {
        let keys = if shared { &self.held_back } else { &self.keys };
        let Some(expires) = last_expiry(keys, resources, now) else { return Outcome::Yes };
        let (sender, changed) = oneshot::channel();
        self.watches.push(ActiveWatch { resources: resources.clone(), shared, expires, changed: sender });
        Outcome::Watching(WatchHandle { changed, expires })
    }

    /// Executes a command, applying the injected failure if any remains.
    fn execute_with_faults(&mut self, command: &Command, now: Instant, unix_time: Duration) -> Reply {
        let failure = match &mut self.failures {
            Some((remaining, failure)) if *remaining > 0 => {
                *remaining -= 1;
                Some(*failure)
            }
            _ => None,
        };
        match failure {
            Some(Failure::Refuse(kind)) => {
                Err(BackendError::new(kind, "simulated failure, injected by `fail_next`"))
            }
            Some(Failure::LoseReply) => {
                let _ = self.execute(command, now, unix_time);
                Err(connection_error("simulated loss of the reply, injected by `lose_next_replies`"))
            }
            None => self.execute(command, now, unix_time),
        }
    }

    /// Executes a command atomically, following the contract of the corresponding `LockBackend` method.
    fn execute(&mut self, command: &Command, now: Instant, unix_time: Duration) -> Reply {
        self.keys.expire(now);
        self.counters.expire(now);
        self.notes.expire(now);
        self.held_back.expire(now);
        if command.shared
            && let Some((token, op)) = command.verb.as_reader_op()
        {
            return Ok(self.execute_reader_op(&command.resources, token, op, command.again, now));
        }
        // Returns whether a key holds `token`, or `None` if the key is free.
        let held = |keys: &Keys, name: &str, token: &Token| {
            keys.get(name, now).map(|key| key.value() == token.as_str())
        };
        Ok(match &command.verb {
            Verb::Acquire(ttl, token, counter_update) => {
                let others =
                    command.resources.iter().filter_map(|name| self.keys.get(name, now)).map(Key::value);
                let others = others.filter(|value| *value != token.as_str());
                // If readers hold one key and a writer holds another, report the writer as the holder.
                if let Some(value) = others.min_by_key(|value| *value == SHARED_MARKER) {
                    return Ok(Outcome::HeldBy(HolderPrefix::of(value.as_bytes())));
                }
                let any_free = command.resources.iter().any(|name| held(&self.keys, name, token).is_none());
                let highest = self.highest_counter(&command.resources, now);
                // A repeated acquire finds all keys already held by its token, and must not advance the
                // counters again unless none of them exists.
                if let Some(CounterUpdate { proposal, ttl }) = counter_update
                    && (any_free || highest == 0)
                {
                    let proposal = fence::cap_proposal(*proposal, micros(unix_time));
                    let Some(counter) = fence::next_counter(highest, proposal) else {
                        return Err(BackendError::new(
                            BackendErrorKind::Rejected,
                            "no fencing token is left: the counter has reached its maximum, 2^53 - 1",
                        ));
                    };
                    for name in command.resources.iter() {
                        self.counters.put(name, counter, now + *ttl);
                    }
                }
                for name in command.resources.iter() {
                    if held(&self.keys, name, token).is_none() {
                        self.keys.put(name, token.as_str().to_owned(), now + *ttl);
                    }
                }
                if counter_update.is_some() {
                    self.counter_outcome(&command.resources, now)
                } else {
                    Outcome::Yes
                }
            }
            Verb::Extend(ttl, token) => {
                if command.resources.iter().any(|name| held(&self.keys, name, token) != Some(true)) {
                    return Ok(Outcome::No);
                }
                for name in command.resources.iter() {
                    self.keys.extend_to(name, now + *ttl);
                }
                Outcome::Yes
            }
            Verb::Shorten(ttl, token) => {
                let mut outcome = Outcome::Yes;
                for name in command.resources.iter() {
                    match self
                        .keys
                        .get(name, now)
                        .filter(|key| key.value() == token.as_str())
                        .map(Key::expires)
                    {
                        Some(expires) => {
                            self.keys.put(name, token.as_str().to_owned(), expires.min(now + *ttl))
                        }
                        None => outcome = Outcome::No,
                    }
                }
                outcome
            }
            Verb::Raise { token, fence, ttl, counter_ttl } => {
                if command.resources.iter().any(|name| held(&self.keys, name, token) != Some(true)) {
                    return Ok(Outcome::No);
                }
                if fence.get() > fence::MAX_FENCE {
                    let message = "the fencing token is too high: the maximum is 2^53 - 1";
                    return Err(BackendError::new(BackendErrorKind::Rejected, message));
                }
                for name in command.resources.iter() {
                    let counter = self.counters.get(name, now).map_or(*fence, |counter| *counter.value());
                    self.counters.put(name, counter.max(*fence), now + *counter_ttl);
                    if let Some(ttl) = ttl {
                        self.keys.extend_to(name, now + *ttl);
                    }
                }
                self.counter_outcome(&command.resources, now)
            }
            Verb::Release(token) => {
                let mut outcome = Outcome::Yes;
                for name in command.resources.iter() {
                    if held(&self.keys, name, token) == Some(true) {
                        self.keys.remove(name);
                    } else {
                        outcome = Outcome::No;
                    }
                }
                outcome
            }
            Verb::Replace(ttl, old, new) => {
                let ours =
                    |name| [old, new].into_iter().any(|token| held(&self.keys, name, token) == Some(true));
                if !command.resources.iter().all(ours) {
                    return Ok(Outcome::No);
                }
                for name in command.resources.iter() {
                    let expires = self.keys.get(name, now).map_or(now, |key| key.expires());
                    self.keys.put(name, new.as_str().to_owned(), expires.max(now + *ttl));
                }
                Outcome::Yes
            }
            Verb::HoldBack(ttl, owner) => {
                self.hold_back(&command.resources, *ttl, owner.as_ref(), now);
                Outcome::Yes
            }
            Verb::Annotate(holder, Some(text)) => {
                for name in command.resources.iter() {
                    if let Some(key) = self.keys.get(name, now)
                        && key.value() == holder
                    {
                        let note = StoredNote { holder: holder.clone(), text: text.clone() };
                        self.notes.put(name, note, key.expires());
                    }
                }
                Outcome::Yes
            }
            Verb::Annotate(holder, None) => {
                for name in command.resources.iter() {
                    if self.notes.get(name, now).is_some_and(|note| note.value().holder == *holder) {
                        self.notes.remove(name);
                    }
                }
                Outcome::Yes
            }
            Verb::Inspect(with_notes) => {
                let state = |name| self.inspect(name, *with_notes, now);
                Outcome::Keys(command.resources.iter().map(state).collect())
            }
            Verb::Watch => self.watch(&command.resources, command.shared, now),
        })
    }

    /// Returns the state of one key. A note is included only if the key's current holder wrote it.
    fn inspect(&self, name: &str, with_notes: bool, now: Instant) -> KeyState {
        let Some(key) = self.keys.get(name, now) else { return KeyState::Free };
        let state = KeyState::held(key.value().as_bytes(), Some(key.expires() - now));
        let note = self.notes.get(name, now).filter(|_| with_notes).map(Key::value);
        match note.filter(|note| note.holder == *key.value()) {
            Some(note) => state.with_note(note.text.as_bytes()),
            None => state,
        }
    }

    /// Returns the highest fencing counter of the resources, or 0 if none of them has a counter.
    fn highest_counter(&self, resources: &Resources, now: Instant) -> u64 {
        let counters = resources.iter().filter_map(|name| self.counters.get(name, now));
        counters.map(|counter| counter.value().get()).max().unwrap_or(0)
    }

    /// Returns the outcome of a granted request that involves fencing, which carries the highest counter.
    fn counter_outcome(&self, resources: &Resources, now: Instant) -> Outcome {
        NonZeroU64::new(self.highest_counter(resources, now)).map_or(Outcome::No, Outcome::Counted)
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// Returns the TTL to give a fencing counter. `None` asks for a counter that never expires, which this server
/// approximates with `MAX_TTL`.
pub(super) fn counter_ttl(ttl: Option<Duration>) -> Duration {
    ttl.unwrap_or(MAX_TTL).min(MAX_TTL)
}

/// Returns the latest expiry time among the resources' keys, or `None` if all of those keys are free.
fn last_expiry(keys: &Keys, resources: &Resources, now: Instant) -> Option<Instant> {
    resources.iter().filter_map(|name| keys.get(name, now)).map(Key::expires).max()
}

/// Wakes the clients that registered these watches. Call this without holding the server's mutex.
fn notify_watches(changed: Vec<ActiveWatch>) {
    for watch in changed {
        // Sending fails if the client has stopped watching, which is harmless.
        let _ = watch.changed.send(());
    }
}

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
    /// of its keys, which is a lock token or the marker `SHARED`.
    Annotate(String, Option<String>),
    /// Reads the state of the keys, including their notes if the flag is `true`.
    Inspect(bool),
    Watch,
}

impl Verb {
    /// Returns the reader's lock token and the equivalent operation on a shared lock, or `None` if this verb
    /// has no separate form for readers.
    fn as_reader_op(&self) -> Option<(&Token, ReaderOp<'_>)> {
        match self {
            Self::Acquire(ttl, token, None) => Some((token, ReaderOp::Acquire(*ttl))),
            Self::Extend(ttl, token) => Some((token, ReaderOp::Extend(*ttl))),
            Self::Shorten(ttl, token) => Some((token, ReaderOp::Shorten(*ttl))),
            Self::Replace(ttl, old, new) => Some((new, ReaderOp::Replace(*ttl, old))),
            Self::Release(token) => Some((token, ReaderOp::Release)),
            _ => None,
        }
    }
}

/// A note's text, together with the holder that wrote it.
#[derive(Clone, Debug)]
pub(super) struct StoredNote {
    /// The value of the lock key when the note was written. The note applies only while the key has this
    /// value.
    holder: String,
    pub(super) text: String,
}

/// The arguments with which a fenced acquire advances the fencing counters.
pub(super) struct CounterUpdate {
    /// The value that the client proposes for the counters.
    pub(super) proposal: u64,
    /// The TTL to give the counters.
    pub(super) ttl: Duration,
}

pub(super) type Reply = Result<Outcome, BackendError>;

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
