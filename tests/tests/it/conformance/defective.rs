//! A node in memory behind a backend that does one thing wrong.

use std::{
    collections::VecDeque,
    future::ready,
    num::NonZeroU64,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use futures_util::{FutureExt as _, future::BoxFuture};
use redlock_core::{
    Acquire, AcquireFenced, AcquireReply, Annotate, BackendError, Extend, FencedReply, HoldBack, Inspect,
    KeyState, LockBackend, MemoryBackend, Raise, Release, ReleaseReply, Replace, Resources, Runtime as _,
    ServerInfo, Shorten, Token, Watch,
};
use redlock_tests::{harness::Harness, sim_runtime::SimRuntime};

/// What goes wrong.
#[derive(Clone, Copy, Debug)]
pub(super) enum Wrong {
    /// Something happens before the request, or to it.
    First(fn(&Defective, &mut Ask)),
    /// This is the reply, and no request is sent, unless it is `None`.
    Instead(fn(&Defective, &mut Ask) -> Option<Answer>),
    /// As `Instead`, for what takes time.
    Slowly(fn(Defective, Ask) -> BoxFuture<'static, Answer>),
    /// The request is sent by the call, before its future is polled.
    Unpolled,
    Server(fn(&Defective) -> Option<Arc<ServerInfo>>),
    Uptime(fn(&Defective) -> Result<Duration, BackendError>),
}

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

/// Any request.
#[derive(Clone, Debug)]
pub(super) struct Ask {
    pub(super) verb: Verb,
    pub(super) names: Resources,
    /// The value that the keys have to hold, or are to.
    pub(super) token: Token,
    /// The value that a replacement stores.
    pub(super) new: Token,
    /// Zero is none.
    pub(super) ttl: Duration,
    pub(super) timeout: Duration,
    pub(super) shared: bool,
    /// The proposal, or the fencing token.
    pub(super) number: u64,
    pub(super) counter_ttl: Option<Duration>,
    pub(super) note: Option<String>,
    pub(super) notes: bool,
}

impl Ask {
    /// The same with another verb.
    pub(super) fn with(&self, verb: Verb) -> Self {
        Self { verb, ..self.clone() }
    }
}

pub(super) type Answer = Result<Reply, BackendError>;

#[derive(Clone, Debug)]
pub(super) enum Reply {
    Yes,
    No,
    Counter(NonZeroU64),
    Keys(Vec<KeyState>),
}

#[derive(Clone, Debug)]
pub(super) struct Defective {
    verb: Verb,
    wrong: Wrong,
    pub(super) is_second: bool,
    pub(super) runtime: SimRuntime,
    pub(super) node: MemoryBackend,
    pub(super) memory: Arc<Mutex<VecDeque<String>>>,
    pub(super) turn: Arc<tokio::sync::Mutex<()>>,
}

impl Defective {
    pub(super) fn new(harness: &Harness, verb: Verb, wrong: Wrong) -> Self {
        let (runtime, node) = (harness.runtime.clone(), harness.nodes[0].clone());
        Self { verb, wrong, is_second: false, runtime, node, memory: Arc::default(), turn: Arc::default() }
    }

    /// Another instance for the same node.
    pub(super) fn second(&self) -> Self {
        Self { is_second: true, ..self.clone() }
    }

    pub(super) fn memory(&self) -> MutexGuard<'_, VecDeque<String>> {
        self.memory.lock().unwrap()
    }

    pub(super) fn remembers(&self, text: &str) -> bool {
        self.memory().iter().any(|other| other == text)
    }

    /// Those of the names whose keys hold the token.
    pub(super) fn own(&self, ask: &Ask) -> Resources {
        ask.names.iter().filter(|name| self.node.get(name).as_deref() == Some(ask.token.as_str())).collect()
    }

    pub(super) fn has_all(&self, ask: &Ask) -> bool {
        self.own(ask) == ask.names
    }

    pub(super) fn free(&self, ask: &Ask) -> Resources {
        ask.names.iter().filter(|name| self.node.get(name).is_none()).collect()
    }

    pub(super) fn is_free(&self, ask: &Ask) -> bool {
        self.free(ask) == ask.names
    }

    /// Whether another token is at one of the keys.
    pub(super) fn is_taken(&self, ask: &Ask) -> bool {
        self.own(ask).iter().len() + self.free(ask).iter().len() < ask.names.iter().len()
    }

    pub(super) fn store(&self, names: &Resources, value: &str, ttl: Duration) {
        names.iter().for_each(|name| self.node.set(name, value, ttl));
    }

    /// Sets when the keys expire that are there.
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

    /// The longest TTL that is left.
    pub(super) fn left(&self, ask: &Ask) -> Duration {
        ask.names.iter().filter_map(|name| self.node.ttl(name)).max().unwrap_or_default()
    }

    /// The highest counter; 0 when there is none.
    pub(super) fn highest(&self, ask: &Ask) -> u64 {
        ask.names.iter().filter_map(|name| self.node.counter(name)).max().map_or(0, NonZeroU64::get)
    }

    /// Sets all counters, as a node does that grants.
    pub(super) fn count(&self, ask: &Ask, counter: u64) -> Answer {
        let number = NonZeroU64::new(counter).unwrap();
        ask.names.iter().for_each(|name| self.node.set_counter(name, number));
        Ok(Reply::Counter(number))
    }

    /// The reply of a node that runs.
    pub(super) fn now(&self, ask: &Ask) -> Answer {
        self.send(ask).now_or_never().expect("a node in memory replies at once")
    }

    /// The reply to a watch that is never told anything.
    pub(super) async fn never(&self, ask: &Ask) -> Answer {
        self.runtime.sleep(ask.timeout).await;
        Err(BackendError::timed_out(ask.timeout))
    }

    pub(super) async fn send(&self, ask: &Ask) -> Answer {
        let Ask { names, token, ttl, timeout, shared, counter_ttl, .. } = ask;
        let (ttl, timeout, shared, counter_ttl) = (*ttl, *timeout, *shared, *counter_ttl);
        let mut acquire = Acquire::new(names, token, ttl, timeout);
        acquire.shared = shared;
        Ok(match ask.verb {
            Verb::Any => unreachable!("no request has this verb"),
            Verb::Acquire => self.node.acquire(acquire).await?.into(),
            Verb::Extend => {
                let mut extend = Extend::new(names, token, ttl, timeout);
                extend.shared = shared;
                self.node.extend(extend).await?.into()
            }
            Verb::Shorten => {
                let mut shorten = Shorten::new(names, token, ttl, timeout);
                shorten.shared = shared;
                self.node.shorten(shorten).await?.into()
            }
            Verb::Replace => {
                let mut replace = Replace::new(names, token, &ask.new, ttl, timeout);
                replace.shared = shared;
                self.node.replace(replace).await?.into()
            }
            Verb::Release => {
                let mut release = Release::new(names, token, timeout);
                release.shared = shared;
                self.node.release(release).await?.into()
            }
            Verb::AcquireFenced => {
                let fenced = AcquireFenced::new(acquire, ask.number, counter_ttl);
                self.node.acquire_fenced(fenced).await?.into()
            }
            Verb::Raise => {
                let fence = NonZeroU64::new(ask.number).unwrap();
                let mut raise = Raise::new(names, token, fence, counter_ttl, timeout);
                raise.ttl = Some(ttl).filter(|ttl| !ttl.is_zero());
                self.node.raise(raise).await?.into()
            }
            Verb::HoldBack => {
                self.node.hold_back(HoldBack::new(names, ttl, timeout)).await?;
                Reply::Yes
            }
            Verb::Annotate => {
                self.node.annotate(Annotate::new(names, token, ask.note.as_deref(), timeout)).await?;
                Reply::Yes
            }
            Verb::Inspect => {
                let mut inspect = Inspect::new(names, timeout);
                inspect.notes = ask.notes;
                Reply::Keys(self.node.inspect(inspect).await?)
            }
            Verb::Watch => {
                let request = Watch::new(names, timeout);
                self.node.watch(if shared { request.sharing() } else { request }).await?;
                Reply::Yes
            }
        })
    }

    async fn answer(self, mut ask: Ask) -> Answer {
        if self.verb == Verb::Any || self.verb == ask.verb {
            match self.wrong {
                Wrong::First(change) => change(&self, &mut ask),
                Wrong::Instead(reply) => {
                    if let Some(answer) = reply(&self, &mut ask) {
                        return answer;
                    }
                }
                Wrong::Slowly(reply) => return reply(self, ask).await,
                Wrong::Unpolled | Wrong::Server(_) | Wrong::Uptime(_) => {}
            }
        }
        self.send(&ask).await
    }

    fn begin<T: From<Reply> + Send + 'static>(
        &self,
        ask: Ask,
    ) -> BoxFuture<'static, Result<T, BackendError>> {
        let mut request = self.clone().answer(ask).map(|answer| answer.map(T::from)).boxed();
        let sent = if let Wrong::Unpolled = self.wrong { request.as_mut().now_or_never() } else { None };
        sent.map_or(request, |answer| ready(answer).boxed())
    }
}

/// As `async_trait` writes them, but with a call that can do something.
macro_rules! requests {
    ($it:ident; $($method:ident: $Request:ident => $Reply:ty { $($field:ident: $value:expr),* };)*) => {$(
        fn $method<'s, 'r, 'a>(&'s self, $it: $Request<'r>) -> BoxFuture<'a, Result<$Reply, BackendError>>
        where
            's: 'a,
            'r: 'a,
            Self: 'a,
        {
            let (names, nobody): (_, Token) = ($it.resources.clone(), "0".repeat(32).parse().unwrap());
            self.begin(Ask {
                $($field: $value,)*
                ..Ask {
                    verb: Verb::$Request,
                    names,
                    token: nobody.clone(),
                    new: nobody,
                    ttl: Duration::ZERO,
                    timeout: $it.timeout,
                    shared: false,
                    number: 0,
                    counter_ttl: None,
                    note: None,
                    notes: false,
                }
            })
        }
    )*};
}

impl LockBackend for Defective {
    requests! { it;
        acquire: Acquire => AcquireReply { token: it.token.clone(), ttl: it.ttl, shared: it.shared };
        extend: Extend => AcquireReply { token: it.token.clone(), ttl: it.ttl, shared: it.shared };
        shorten: Shorten => AcquireReply { token: it.token.clone(), ttl: it.ttl, shared: it.shared };
        replace: Replace => AcquireReply {
            token: it.old.clone(), new: it.new.clone(), ttl: it.ttl, shared: it.shared
        };
        release: Release => ReleaseReply { token: it.token.clone(), shared: it.shared };
        acquire_fenced: AcquireFenced => FencedReply {
            token: it.token.clone(), ttl: it.ttl, number: it.proposal, counter_ttl: it.counter_ttl
        };
        raise: Raise => FencedReply {
            token: it.token.clone(),
            ttl: it.ttl.unwrap_or_default(),
            number: it.fence.get(),
            counter_ttl: it.counter_ttl
        };
        hold_back: HoldBack => () { ttl: it.ttl };
        annotate: Annotate => () { token: it.token.clone(), note: it.note.map(ToOwned::to_owned) };
        inspect: Inspect => Vec<KeyState> { notes: it.notes };
        watch: Watch => () { shared: it.shared };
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

    fn server(&self) -> Option<Arc<ServerInfo>> {
        if let Wrong::Server(wrong) = self.wrong { wrong(self) } else { self.node.server() }
    }

    fn uptime(&self) -> Result<Duration, BackendError> {
        if let Wrong::Uptime(wrong) = self.wrong { wrong(self) } else { self.node.uptime() }
    }
}

/// How one reply becomes another: what it matches and gives, and what any other gives.
macro_rules! replies {
    ($($From:ty => $To:ty { $pattern:pat => $yes:expr, _ => $no:expr })*) => {$(
        impl From<$From> for $To {
            fn from(reply: $From) -> Self {
                if let $pattern = reply { $yes } else { $no }
            }
        }
    )*};
}

replies! {
    AcquireReply => Reply { AcquireReply::Granted => Self::Yes, _ => Self::No }
    ReleaseReply => Reply { ReleaseReply::Removed => Self::Yes, _ => Self::No }
    FencedReply => Reply { FencedReply::Granted { counter } => Self::Counter(counter), _ => Self::No }
    Reply => AcquireReply { Reply::Yes => Self::Granted, _ => Self::Refused }
    Reply => ReleaseReply { Reply::Yes => Self::Removed, _ => Self::NotHeld }
    Reply => FencedReply { Reply::Counter(counter) => Self::Granted { counter }, _ => Self::Refused }
    Reply => Vec<KeyState> { Reply::Keys(states) => states, _ => Self::new() }
}

impl From<Reply> for () {
    fn from(_: Reply) -> Self {}
}
