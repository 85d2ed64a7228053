//! The server behind a node in memory: its keys, the requests on their way to it, and its faults.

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
    readers::{Readers, Reading},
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
    token::{SHARED, Token},
};

pub(super) struct Server {
    pub(super) info: Arc<ServerInfo>,
    pub(super) runtime: Arc<dyn Runtime>,
    pub(super) state: Mutex<Contents>,
}

#[derive(Default)]
pub(super) struct Contents {
    pub(super) keys: Keys,
    pub(super) counters: Keys<NonZeroU64>,
    pub(super) notes: Keys<StoredNote>,
    pub(super) readers: Readers,
    /// For whom new readers of a key wait.
    pub(super) held_back: Keys,
    pub(super) inbox: VecDeque<Request>,
    pub(super) watches: Vec<Watching>,
    pub(super) stopped: bool,
    pub(super) down: bool,
    /// When it was last started after it was shut down.
    pub(super) started: Option<Instant>,
    pub(super) request_delay: Duration,
    pub(super) reply_delay: Duration,
    pub(super) failures: Option<(usize, Failure)>,
    pub(super) requests: u64,
}

#[derive(Clone, Copy)]
pub(super) enum Failure {
    Refuse(BackendErrorKind),
    LoseReply,
}

/// A request on its way to the node. It arrives even if its caller no longer waits for the reply.
pub(super) struct Request {
    pub(super) order: Order,
    pub(super) due: Instant,
    pub(super) reply: Sender<Reply>,
}

/// A watch of keys that are held. When its keys change, it is told, once, and looks again.
pub(super) struct Watching {
    resources: Resources,
    /// Whether it is a reader that waits.
    shared: bool,
    /// When the last of its keys expires.
    expires: Instant,
    changed: Sender<()>,
}

impl Server {
    pub(super) fn new(runtime: impl Runtime) -> Self {
        static MADE: AtomicU64 = AtomicU64::new(0);
        let id = format!("in memory {}", MADE.fetch_add(1, Ordering::Relaxed));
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

    pub(super) fn state(&self) -> MutexGuard<'_, Contents> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Accepts a request, in order, and runs those that are due. The caller awaits the reply; when there will
    /// be none, the connection is reset.
    pub(super) fn arrive(self: &Arc<Self>, order: Order) -> Result<Receiver<Reply>, BackendError> {
        let now = self.runtime.now();
        let (reply, replied) = oneshot::channel();
        let delay = {
            let mut state = self.state();
            if !matches!(order.verb, Verb::Watch | Verb::HoldBack(..)) {
                state.requests += 1;
            }
            if state.down {
                return Err(unreachable("connection refused"));
            }
            // Not before the previous one: a request with a shorter delay must not overtake it.
            let earliest = state.inbox.back().map_or(now, |ahead| ahead.due);
            let due = earliest.max(now + state.request_delay);
            state.inbox.push_back(Request { order, due, reply });
            due - now
        };
        if delay.is_zero() {
            self.run_due();
        } else {
            let node = self.clone();
            let arrived = self.runtime.sleep(delay);
            self.runtime.spawn(Box::pin(async move {
                arrived.await;
                node.run_due();
            }));
        }
        Ok(replied)
    }

    /// Changes the keys, as a client that is not in the inbox does.
    pub(super) fn change(&self, change: impl FnOnce(&mut Contents)) {
        let now = self.runtime.now();
        let changed = {
            let mut state = self.state();
            change(&mut state);
            state.take_changed(now)
        };
        // Without the lock, because it wakes waiting tasks.
        tell(changed);
    }

    pub(super) fn run_due(&self) {
        let (now, unix_time) = (self.runtime.now(), self.runtime.unix_time());
        loop {
            let (reply, outcome, changed) = {
                let mut state = self.state();
                if state.stopped || state.inbox.front().is_none_or(|request| request.due > now) {
                    return;
                }
                let Some(request) = state.inbox.pop_front() else { return };
                let outcome = state.run(&request.order, now, unix_time);
                (request.reply, outcome, state.take_changed(now))
            };
            // Its caller may have gone.
            let _ = reply.send(outcome);
            tell(changed);
        }
    }
}

impl Contents {
    /// Removes the watches that were cancelled, or whose keys are free or have a new expiry.
    fn take_changed(&mut self, now: Instant) -> Vec<Watching> {
        let (keys, held_back) = (&self.keys, &self.held_back);
        let is_changed = |watching: &mut Watching| {
            let keys = if watching.shared { held_back } else { keys };
            watching.changed.is_canceled()
                || last_expiry(keys, &watching.resources, now) != Some(watching.expires)
        };
        self.watches.extract_if(.., is_changed).collect()
    }

    fn watch(&mut self, resources: &Resources, shared: bool, now: Instant) -> Outcome {
        let keys = if shared { &self.held_back } else { &self.keys };
        let Some(expires) = last_expiry(keys, resources, now) else { return Outcome::Yes };
        let (sender, changed) = oneshot::channel();
        self.watches.push(Watching { resources: resources.clone(), shared, expires, changed: sender });
        Outcome::Held(Armed { changed, expires })
    }

    fn run(&mut self, order: &Order, now: Instant, unix_time: Duration) -> Reply {
        let failure = match &mut self.failures {
            Some((left, failure)) if *left > 0 => {
                *left -= 1;
                Some(*failure)
            }
            _ => None,
        };
        match failure {
            Some(Failure::Refuse(kind)) => {
                Err(BackendError::new(kind, "simulated failure, injected by `fail_next`"))
            }
            Some(Failure::LoseReply) => {
                let _ = self.obey(order, now, unix_time);
                Err(unreachable("simulated loss of the reply, injected by `lose_next_replies`"))
            }
            None => self.obey(order, now, unix_time),
        }
    }

    fn obey(&mut self, order: &Order, now: Instant, unix_time: Duration) -> Reply {
        self.keys.expire(now);
        self.counters.expire(now);
        self.notes.expire(now);
        self.held_back.expire(now);
        if order.shared
            && let Some((token, reading)) = order.verb.of_reader()
        {
            return Ok(self.read(&order.resources, token, reading, order.again, now));
        }
        let held = |keys: &Keys, name: &str, token: &Token| {
            keys.get(name, now).map(|key| key.value() == token.as_str())
        };
        Ok(match &order.verb {
            Verb::Acquire(ttl, token, counting) => {
                let others =
                    order.resources.iter().filter_map(|name| self.keys.get(name, now)).map(Key::value);
                let others = others.filter(|value| *value != token.as_str());
                // Readers are named only where nobody else is in the way.
                if let Some(value) = others.min_by_key(|value| *value == SHARED) {
                    return Ok(Outcome::HeldBy(HolderPrefix::of(value.as_bytes())));
                }
                let free = order.resources.iter().any(|name| held(&self.keys, name, token).is_none());
                let highest = self.highest(&order.resources, now);
                if let Some(Counting { proposal, ttl }) = counting
                    && (free || highest == 0)
                {
                    let proposal = fence::limit(*proposal, micros(unix_time));
                    let Some(counter) = fence::count(highest, proposal) else {
                        return Err(BackendError::new(
                            BackendErrorKind::Rejected,
                            "no fencing token is left: the counter has reached its maximum, 2^53 - 1",
                        ));
                    };
                    for name in order.resources.iter() {
                        self.counters.put(name, counter, now + *ttl);
                    }
                }
                for name in order.resources.iter() {
                    if held(&self.keys, name, token).is_none() {
                        self.keys.put(name, token.as_str().to_owned(), now + *ttl);
                    }
                }
                if counting.is_some() { self.counted(&order.resources, now) } else { Outcome::Yes }
            }
            Verb::Extend(ttl, token) => {
                if order.resources.iter().any(|name| held(&self.keys, name, token) != Some(true)) {
                    return Ok(Outcome::No);
                }
                for name in order.resources.iter() {
                    self.keys.extend_to(name, now + *ttl);
                }
                Outcome::Yes
            }
            Verb::Shorten(ttl, token) => {
                let mut outcome = Outcome::Yes;
                for name in order.resources.iter() {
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
                if order.resources.iter().any(|name| held(&self.keys, name, token) != Some(true)) {
                    return Ok(Outcome::No);
                }
                if fence.get() > fence::MAX_FENCE {
                    let message = "the fencing token is too high: the maximum is 2^53 - 1";
                    return Err(BackendError::new(BackendErrorKind::Rejected, message));
                }
                for name in order.resources.iter() {
                    let counter = self.counters.get(name, now).map_or(*fence, |counter| *counter.value());
                    self.counters.put(name, counter.max(*fence), now + *counter_ttl);
                    if let Some(ttl) = ttl {
                        self.keys.extend_to(name, now + *ttl);
                    }
                }
                self.counted(&order.resources, now)
            }
            Verb::Release(token) => {
                let mut outcome = Outcome::Yes;
                for name in order.resources.iter() {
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
                if !order.resources.iter().all(ours) {
                    return Ok(Outcome::No);
                }
                for name in order.resources.iter() {
                    let expires = self.keys.get(name, now).map_or(now, |key| key.expires());
                    self.keys.put(name, new.as_str().to_owned(), expires.max(now + *ttl));
                }
                Outcome::Yes
            }
            Verb::HoldBack(ttl, owner) => {
                self.hold_back(&order.resources, *ttl, owner.as_ref(), now);
                Outcome::Yes
            }
            Verb::Annotate(holder, Some(text)) => {
                for name in order.resources.iter() {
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
                for name in order.resources.iter() {
                    if self.notes.get(name, now).is_some_and(|note| note.value().holder == *holder) {
                        self.notes.remove(name);
                    }
                }
                Outcome::Yes
            }
            Verb::Inspect(with_notes) => {
                let state = |name| self.inspect(name, *with_notes, now);
                Outcome::Keys(order.resources.iter().map(state).collect())
            }
            Verb::Watch => self.watch(&order.resources, order.shared, now),
        })
    }

    fn inspect(&self, name: &str, with_notes: bool, now: Instant) -> KeyState {
        let Some(key) = self.keys.get(name, now) else { return KeyState::Free };
        let state = KeyState::held(key.value().as_bytes(), Some(key.expires() - now));
        let note = self.notes.get(name, now).filter(|_| with_notes).map(Key::value);
        match note.filter(|note| note.holder == *key.value()) {
            Some(note) => state.with_note(note.text.as_bytes()),
            None => state,
        }
    }

    /// The highest counter of the resources; 0 when there is none.
    fn highest(&self, resources: &Resources, now: Instant) -> u64 {
        let counters = resources.iter().filter_map(|name| self.counters.get(name, now));
        counters.map(|counter| counter.value().get()).max().unwrap_or(0)
    }

    /// The reply of a node that has counted.
    fn counted(&self, resources: &Resources, now: Instant) -> Outcome {
        NonZeroU64::new(self.highest(resources, now)).map_or(Outcome::No, Outcome::Counted)
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// How long a counter lives: `None` is forever.
pub(super) fn counter_ttl(ttl: Option<Duration>) -> Duration {
    ttl.unwrap_or(MAX_TTL).min(MAX_TTL)
}

/// When the last of the keys expires; `None` when all are free.
fn last_expiry(keys: &Keys, resources: &Resources, now: Instant) -> Option<Instant> {
    resources.iter().filter_map(|name| keys.get(name, now)).map(Key::expires).max()
}

fn tell(changed: Vec<Watching>) {
    for watching in changed {
        // Its caller may have gone.
        let _ = watching.changed.send(());
    }
}

pub(super) struct Order {
    pub(super) verb: Verb,
    pub(super) resources: Resources,
    /// Whether it is a reader's.
    pub(super) shared: bool,
    /// Whether it puts back what a reader had.
    pub(super) again: bool,
}

pub(super) enum Verb {
    Acquire(Duration, Token, Option<Counting>),
    Extend(Duration, Token),
    Shorten(Duration, Token),
    Raise {
        token: Token,
        fence: NonZeroU64,
        ttl: Option<Duration>,
        counter_ttl: Duration,
    },
    Release(Token),
    Replace(Duration, Token, Token),
    HoldBack(Duration, Option<Token>),
    /// The value of the keys of its holder.
    Annotate(String, Option<String>),
    /// Whether with notes.
    Inspect(bool),
    Watch,
}

impl Verb {
    /// The token and the request, if a reader can have it.
    fn of_reader(&self) -> Option<(&Token, Reading<'_>)> {
        match self {
            Self::Acquire(ttl, token, None) => Some((token, Reading::Acquire(*ttl))),
            Self::Extend(ttl, token) => Some((token, Reading::Extend(*ttl))),
            Self::Shorten(ttl, token) => Some((token, Reading::Shorten(*ttl))),
            Self::Replace(ttl, old, new) => Some((new, Reading::Replace(*ttl, old))),
            Self::Release(token) => Some((token, Reading::Release)),
            _ => None,
        }
    }
}

/// A note, and whose it is.
#[derive(Clone, Debug)]
pub(super) struct StoredNote {
    holder: String,
    pub(super) text: String,
}

/// What a fenced acquire says about the counters.
pub(super) struct Counting {
    pub(super) proposal: u64,
    /// Of the counters.
    pub(super) ttl: Duration,
}

pub(super) type Reply = Result<Outcome, BackendError>;

pub(super) enum Outcome {
    Yes,
    No,
    HeldBy(HolderPrefix),
    Counted(NonZeroU64),
    Keys(Vec<KeyState>),
    Held(Armed),
}

/// How a watch of keys that are held goes on.
pub(super) struct Armed {
    /// Told when they have changed; cancelled when the connection is reset.
    pub(super) changed: Receiver<()>,
    /// When the last of them expires.
    pub(super) expires: Instant,
}

pub(super) fn unreachable(message: &str) -> BackendError {
    BackendError::new(BackendErrorKind::Indeterminate, message)
}
