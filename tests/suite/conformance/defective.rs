//! A backend with one deliberate defect, for testing that the conformance suite detects the defect.
//! `Defective` wraps an in-memory node and converts every request to an `AnyRequest`, so that one function
//! can tamper with requests of any type. A `Fault` describes the tampering, and a `Verb` selects the requests
//! that it affects. All other requests reach the node unchanged.

use std::{
    collections::VecDeque,
    future::ready,
    num::NonZeroU64,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use futures_util::{FutureExt as _, future::BoxFuture};
use redlock_core::{
    BackendError, KeyState, LockBackend, MemoryBackend, Resources, Runtime as _, Token,
    node::{
        Acquire, AcquireFenced, AcquireReply, Annotate, Answer, Extend, FencedReply, HoldBack, Inspect,
        Raise, Release, ReleaseReply, Replace, Shorten, Watch,
    },
};
use redlock_tests::{harness::Harness, harness::sim_runtime::SimRuntime};

/// The way in which a `Defective` backend misbehaves.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    /// Calls the function, which may change the request or the node's keys, and then sends the request.
    Before(fn(&Defective, &mut AnyRequest)),
    /// Returns the function's reply instead of sending the request. If the function returns `None`, the
    /// request is sent as usual.
    Instead(fn(&Defective, &mut AnyRequest) -> Option<Outcome>),
    /// Returns the reply of an async function instead of sending the request. This variant is for faults that
    /// need to sleep, yield or wait for the node.
    InsteadAsync(fn(Defective, AnyRequest) -> BoxFuture<'static, Outcome>),
    /// Sends the request as soon as the backend's method is called, even if the future is never polled.
    SentBeforePoll,
    /// Changes the facts in the request's answer.
    Facts(fn(&Defective, &mut Answer<()>)),
}

/// The type of a request. `Any` is only used in defects, where it selects requests of every type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verb {
    Any,
    Acquire,
    Extend,
    Shorten,
    Replace,
    Release,
    AcquireFenced,
    Raise,
    HoldBack,
    Annotate,
    Inspect,
    Watch,
}

/// A request of any type. Fields that do not apply to the request's `verb` hold placeholder values.
#[derive(Clone, Debug)]
pub(super) struct AnyRequest {
    pub(super) verb: Verb,
    pub(super) names: Resources,
    /// The lock token that the request stores in the keys or expects to find there.
    pub(super) token: Token,
    /// The lock token that a `Replace` request stores in place of `token`.
    pub(super) new_token: Token,
    /// The TTL for the keys, or zero if the request has no TTL.
    pub(super) ttl: Duration,
    pub(super) timeout: Duration,
    pub(super) shared: bool,
    /// Whether an acquire request allows the reply `HeldBy`.
    pub(super) names_holder: bool,
    /// The proposed fencing token of an `AcquireFenced` request, or the fencing token of a `Raise` request.
    pub(super) number: u64,
    pub(super) counter_ttl: Option<Duration>,
    pub(super) note: Option<String>,
    /// Whether an `Inspect` request also reads the notes that are stored next to the keys.
    pub(super) include_notes: bool,
}

impl AnyRequest {
    /// Returns a copy of this request with its type changed to `verb`.
    pub(super) fn with_verb(&self, verb: Verb) -> Self {
        Self { verb, ..self.clone() }
    }
}

pub(super) type Outcome = Result<Reply, BackendError>;

/// A node's reply to a request of any type.
#[derive(Clone, Debug)]
pub(super) enum Reply {
    /// The request succeeded: for example, the node granted an acquire or removed the keys.
    Yes,
    /// The node refused the request, or the lock token did not hold the keys to release.
    No,
    /// The node granted an `AcquireFenced` or `Raise` request, and its fencing counter has this value.
    Counter(NonZeroU64),
    /// The state of each key, in reply to an `Inspect` request.
    Keys(Vec<KeyState>),
}

/// A backend that applies `fault` to requests of type `verb`, and otherwise behaves like `node`.
#[derive(Clone, Debug)]
pub(super) struct Defective {
    verb: Verb,
    fault: Fault,
    /// Whether `second` created this instance. Some defects only affect the second instance.
    pub(super) is_second: bool,
    pub(super) runtime: SimRuntime,
    pub(super) node: MemoryBackend,
    /// Scratch storage for defects that keep state between requests. All instances share it.
    pub(super) memory: Arc<Mutex<VecDeque<String>>>,
    /// A mutex that all instances share. One defect notifies only the watch that holds it.
    pub(super) only_watch: Arc<tokio::sync::Mutex<()>>,
    /// A mutex for defects in which each instance runs one request at a time.
    pub(super) connection: Arc<tokio::sync::Mutex<()>>,
    /// The facts in the node's latest answer. Every answer gets them, even if a fault has made up its reply.
    facts: Arc<Mutex<Answer<()>>>,
}

impl Defective {
    pub(super) fn new(harness: &Harness, verb: Verb, fault: Fault) -> Self {
        let (runtime, node) = (harness.runtime.clone(), harness.nodes[0].clone());
        Self {
            verb,
            fault,
            is_second: false,
            runtime,
            node,
            memory: Arc::default(),
            only_watch: Arc::default(),
            connection: Arc::default(),
            facts: Arc::new(Mutex::new(().into())),
        }
    }

    /// Returns a second backend for the same node, which the suite uses to act as another client.
    pub(super) fn second(&self) -> Self {
        Self { is_second: true, connection: Arc::default(), ..self.clone() }
    }

    pub(super) fn memory(&self) -> MutexGuard<'_, VecDeque<String>> {
        self.memory.lock().unwrap()
    }

    pub(super) fn remembers(&self, text: &str) -> bool {
        self.memory().iter().any(|other| other == text)
    }

    /// Returns the request's resources whose keys hold the request's lock token.
    pub(super) fn held_keys(&self, request: &AnyRequest) -> Resources {
        request
            .names
            .iter()
            .filter(|name| self.node.get(name).as_deref() == Some(request.token.as_str()))
            .collect()
    }

    /// Returns whether every key in the request holds the request's lock token.
    pub(super) fn holds_all(&self, request: &AnyRequest) -> bool {
        self.held_keys(request) == request.names
    }

    /// Returns the request's resources that have no key on the node.
    pub(super) fn free_keys(&self, request: &AnyRequest) -> Resources {
        request.names.iter().filter(|name| self.node.get(name).is_none()).collect()
    }

    pub(super) fn all_free(&self, request: &AnyRequest) -> bool {
        self.free_keys(request) == request.names
    }

    /// Returns whether any key in the request holds a different lock token.
    pub(super) fn is_taken(&self, request: &AnyRequest) -> bool {
        self.held_keys(request).iter().len() + self.free_keys(request).iter().len()
            < request.names.iter().len()
    }

    pub(super) fn store(&self, names: &Resources, value: &str, ttl: Duration) {
        names.iter().for_each(|name| self.node.set(name, value, ttl));
    }

    /// Sets the TTL of each key in `names` that exists, regardless of which client holds the key.
    pub(super) fn set_ttl(&self, names: &Resources, ttl: Duration) {
        for name in names {
            if let Some(value) = self.node.get(name) {
                self.node.set(name, value, ttl);
            }
        }
    }

    pub(super) fn remove(&self, names: &Resources) {
        names.iter().for_each(|name| self.node.remove(name));
    }

    /// Returns the longest remaining TTL of the request's keys, or zero if none of the keys exists.
    pub(super) fn remaining_ttl(&self, request: &AnyRequest) -> Duration {
        request.names.iter().filter_map(|name| self.node.ttl(name)).max().unwrap_or_default()
    }

    /// Returns the highest fencing counter of the request's resources, or 0 if none has a counter.
    pub(super) fn highest_counter(&self, request: &AnyRequest) -> u64 {
        request.names.iter().filter_map(|name| self.node.counter(name)).max().map_or(0, NonZeroU64::get)
    }

    /// Sets the fencing counter of every resource in the request, and returns a grant with that value.
    pub(super) fn set_counters(&self, request: &AnyRequest, counter: u64) -> Outcome {
        let number = NonZeroU64::new(counter).unwrap();
        request.names.iter().for_each(|name| self.node.set_counter(name, number));
        Ok(Reply::Counter(number))
    }

    /// Sends the request to the node and returns the reply without waiting. Panics if the node does not reply
    /// immediately, for example because the node is paused.
    pub(super) fn send_now(&self, request: &AnyRequest) -> Outcome {
        self.send(request).now_or_never().expect("a node in memory replies at once")
    }

    /// Waits for the request's timeout and then fails, like a watch that never receives a notification.
    pub(super) async fn time_out(&self, request: &AnyRequest) -> Outcome {
        self.runtime.sleep(request.timeout).await;
        Err(BackendError::timed_out(request.timeout))
    }

    /// Sends the request to the node without applying the fault.
    pub(super) async fn send(&self, request: &AnyRequest) -> Outcome {
        let AnyRequest { names, token, ttl, timeout, shared, counter_ttl, .. } = request;
        let (ttl, timeout, shared, counter_ttl) = (*ttl, *timeout, *shared, *counter_ttl);
        let mut acquire = Acquire::new(names, token, ttl, timeout);
        acquire.shared = shared;
        Ok(match request.verb {
            Verb::Any => unreachable!("no request has this verb"),
            Verb::Acquire => self.reply_of(self.node.acquire(acquire).await?).into(),
            Verb::Extend => {
                let mut extend = Extend::new(names, token, ttl, timeout);
                extend.shared = shared;
                self.reply_of(self.node.extend(extend).await?).into()
            }
            Verb::Shorten => {
                let mut shorten = Shorten::new(names, token, ttl, timeout);
                shorten.shared = shared;
                self.node.shorten(shorten).await?.into()
            }
            Verb::Replace => {
                let mut replace = Replace::new(names, token, &request.new_token, ttl, timeout);
                replace.shared = shared;
                self.reply_of(self.node.replace(replace).await?).into()
            }
            Verb::Release => {
                let mut release = Release::new(names, token, timeout);
                release.shared = shared;
                self.reply_of(self.node.release(release).await?).into()
            }
            Verb::AcquireFenced => {
                let fenced = AcquireFenced::new(acquire, request.number, counter_ttl);
                self.reply_of(self.node.acquire_fenced(fenced).await?).into()
            }
            Verb::Raise => {
                let fence = NonZeroU64::new(request.number).unwrap();
                let mut raise = Raise::new(names, token, fence, counter_ttl, timeout);
                raise.ttl = Some(ttl).filter(|ttl| !ttl.is_zero());
                self.reply_of(self.node.raise(raise).await?).into()
            }
            Verb::HoldBack => {
                self.node.hold_back(HoldBack::new(names, ttl, timeout)).await?;
                Reply::Yes
            }
            Verb::Annotate => {
                self.node.annotate(Annotate::new(names, token, request.note.as_deref(), timeout)).await?;
                Reply::Yes
            }
            Verb::Inspect => {
                let mut inspect = Inspect::new(names, timeout);
                inspect.notes = request.include_notes;
                Reply::Keys(self.reply_of(self.node.inspect(inspect).await?))
            }
            Verb::Watch => {
                let watch = Watch::new(names, timeout);
                self.node.watch(if shared { watch.sharing() } else { watch }).await?;
                Reply::Yes
            }
        })
    }

    /// Keeps the facts in one of the node's answers, and returns the reply.
    fn reply_of<T>(&self, answer: Answer<T>) -> T {
        *self.facts.lock().unwrap() = Answer::new((), answer.server, answer.uptime);
        answer.reply
    }

    /// Returns the facts for the answer to a request of this type.
    fn facts(&self, verb: Verb) -> Answer<()> {
        let mut facts = self.facts.lock().unwrap().clone();
        if let Fault::Facts(change) = self.fault
            && [Verb::Any, verb].contains(&self.verb)
        {
            change(self, &mut facts);
        }
        facts
    }

    /// Handles a request from the suite, and applies the fault if the request is of the affected type.
    async fn handle(self, mut request: AnyRequest) -> Outcome {
        if self.verb == Verb::Any || self.verb == request.verb {
            match self.fault {
                Fault::Before(change) => change(&self, &mut request),
                Fault::Instead(reply) => {
                    if let Some(answer) = reply(&self, &mut request) {
                        return answer;
                    }
                }
                Fault::InsteadAsync(reply) => return reply(self, request).await,
                Fault::SentBeforePoll | Fault::Facts(_) => {}
            }
        }
        self.send(&request).await
    }

    /// Returns the future that handles the request. For `Fault::SentBeforePoll`, also polls the future once,
    /// so that the request takes effect before the caller polls it.
    fn begin<T: FromReply + Send + 'static>(
        &self,
        request: AnyRequest,
    ) -> BoxFuture<'static, Result<T, BackendError>> {
        let (backend, verb) = (self.clone(), request.verb);
        let convert = move |outcome: Outcome| Ok(T::from_reply(outcome?, backend.facts(verb)));
        let mut future = self.clone().handle(request).map(convert).boxed();
        let sent = if let Fault::SentBeforePoll = self.fault { future.as_mut().now_or_never() } else { None };
        sent.map_or(future, |answer| ready(answer).boxed())
    }
}

/// Implements the request methods of `LockBackend` by converting each request to an `AnyRequest`.
///
/// The signatures are the ones that `async_trait` generates. We cannot use `async_trait` itself, because its
/// methods do nothing until they are polled, and `Fault::SentBeforePoll` must act earlier.
macro_rules! request_methods {
    (
        $request:ident;
        $($method:ident: $Request:ident => $Reply:ty { $($field:ident: $value:expr),* };)*
    ) => {$(
        fn $method<'s, 'r, 'a>(
            &'s self,
            $request: $Request<'r>,
        ) -> BoxFuture<'a, Result<$Reply, BackendError>>
        where
            's: 'a,
            'r: 'a,
            Self: 'a,
        {
            let (names, placeholder): (_, Token) =
                ($request.resources.clone(), "0".repeat(32).parse().unwrap());
            self.begin(AnyRequest {
                $($field: $value,)*
                ..AnyRequest {
                    verb: Verb::$Request,
                    names,
                    token: placeholder.clone(),
                    new_token: placeholder,
                    ttl: Duration::ZERO,
                    timeout: $request.timeout,
                    shared: false,
                    names_holder: false,
                    number: 0,
                    counter_ttl: None,
                    note: None,
                    include_notes: false,
                }
            })
        }
    )*};
}

impl LockBackend for Defective {
    request_methods! { request;
        acquire: Acquire => Answer<AcquireReply> {
            token: request.token.clone(),
            ttl: request.ttl,
            shared: request.shared,
            names_holder: request.names_holder
        };
        extend: Extend => Answer<AcquireReply> {
            token: request.token.clone(), ttl: request.ttl, shared: request.shared
        };
        shorten: Shorten => AcquireReply {
            token: request.token.clone(), ttl: request.ttl, shared: request.shared
        };
        replace: Replace => Answer<AcquireReply> {
            token: request.old.clone(),
            new_token: request.new.clone(),
            ttl: request.ttl,
            shared: request.shared
        };
        release: Release => Answer<ReleaseReply> { token: request.token.clone(), shared: request.shared };
        acquire_fenced: AcquireFenced => Answer<FencedReply> {
            token: request.token.clone(),
            ttl: request.ttl,
            names_holder: request.names_holder,
            number: request.proposal,
            counter_ttl: request.counter_ttl
        };
        raise: Raise => Answer<FencedReply> {
            token: request.token.clone(),
            ttl: request.ttl.unwrap_or_default(),
            number: request.fence.get(),
            counter_ttl: request.counter_ttl
        };
        hold_back: HoldBack => () { ttl: request.ttl };
        annotate: Annotate => () {
            token: request.token.clone(), note: request.note.map(ToOwned::to_owned)
        };
        inspect: Inspect => Answer<Vec<KeyState>> { include_notes: request.notes };
        watch: Watch => () { shared: request.shared };
    }

    fn can_shorten(&self) -> bool {
        true
    }

    fn can_fence(&self) -> bool {
        true
    }

    fn can_share(&self) -> bool {
        true
    }

    fn can_annotate(&self) -> bool {
        true
    }
}

/// Implements `From` between `Reply` and the reply types of `LockBackend`. Each line gives a pattern, the
/// result for a reply that matches the pattern, and the result for any other reply.
macro_rules! reply_conversions {
    ($($From:ty => $To:ty { $pattern:pat => $yes:expr, _ => $no:expr })*) => {$(
        impl From<$From> for $To {
            fn from(reply: $From) -> Self {
                if let $pattern = reply { $yes } else { $no }
            }
        }
    )*};
}

reply_conversions! {
    AcquireReply => Reply { AcquireReply::Granted => Self::Yes, _ => Self::No }
    ReleaseReply => Reply { ReleaseReply::Removed => Self::Yes, _ => Self::No }
    FencedReply => Reply { FencedReply::Granted { counter } => Self::Counter(counter), _ => Self::No }
    Reply => AcquireReply { Reply::Yes => Self::Granted, _ => Self::Refused }
    Reply => ReleaseReply { Reply::Yes => Self::Removed, _ => Self::NotHeld }
    Reply => FencedReply { Reply::Counter(counter) => Self::Granted { counter }, _ => Self::Refused }
    Reply => Vec<KeyState> { Reply::Keys(states) => states, _ => Self::new() }
}

/// A type that a method of `LockBackend` returns.
trait FromReply {
    fn from_reply(reply: Reply, facts: Answer<()>) -> Self;
}

impl<T: From<Reply>> FromReply for Answer<T> {
    fn from_reply(reply: Reply, facts: Answer<()>) -> Self {
        facts.map(|()| reply.into())
    }
}

impl FromReply for AcquireReply {
    fn from_reply(reply: Reply, _: Answer<()>) -> Self {
        reply.into()
    }
}

impl FromReply for () {
    fn from_reply(_: Reply, _: Answer<()>) -> Self {}
}
