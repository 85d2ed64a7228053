//! Describes one request, and sends it.

use std::{fmt, num::NonZeroU64, time::Duration};

use redis::Connection;
use redlock_core::{
    Resources, Token,
    node::{
        Acquire, AcquireFenced, AcquireReply, Annotate, BackendError, Extend, FencedReply, HoldBack, Inspect,
        KeyState, LockBackend, Raise, Release, ReleaseReply, Replace, Shorten, Watch,
    },
};
use redlock_protocol::SideKey;

/// The timeout of a request, which even a busy machine does not reach.
pub(super) const TIMEOUT: Duration = Duration::from_mins(1);

#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) kind: Kind,
    pub(super) names: Resources,
    pub(super) token: Token,
    /// The token that [`Kind::Replace`] replaces. For other kinds, it equals `token`.
    pub(super) old_token: Token,
    pub(super) shared: bool,
    /// The TTL in milliseconds.
    pub(super) ttl: u32,
    /// A random number. It is the fencing token to propose, and it selects the request's options.
    pub(super) number: NonZeroU64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Acquire,
    /// An acquire with `again` set.
    Restore,
    AcquireFenced,
    Extend,
    Raise,
    Replace,
    Shorten,
    Release,
    HoldBack,
    CancelHoldBack,
    Annotate,
    RemoveNote,
    Inspect,
    Watch,
    /// Another program stores its data at a key, unless the key exists.
    StoreData,
    /// An operator deletes a lock key, and leaves its side keys behind.
    ForceRelease,
}

#[derive(Debug)]
pub(super) enum Reply {
    /// The server has granted the request, or has carried out a request that needs no grant.
    Granted,
    /// The server has granted the request, and this is the highest fencing counter.
    Fenced(u64),
    States(Vec<KeyState>),
    Refused,
    Failed(BackendError),
}

impl Request {
    pub(super) async fn send(&self, node: &dyn LockBackend, admin: &mut Connection) -> Reply {
        let (names, token, ttl) = (&self.names, &self.token, Duration::from_millis(self.ttl.into()));
        // Counters must not expire during a run, because fencing tokens stay in order only while they exist.
        let counter_ttl = self.has_option(0).then_some(Duration::from_secs(100_000));
        let mut acquire = Acquire::new(names, token, ttl, TIMEOUT);
        (acquire.shared, acquire.again) = (self.shared, self.kind == Kind::Restore);
        acquire.names_holder = self.has_option(1);
        macro_rules! with_mode {
            ($request:expr) => {{
                let mut request = $request;
                request.shared = self.shared;
                request
            }};
        }
        let reply = match self.kind {
            Kind::Acquire | Kind::Restore => node.acquire(acquire).await.map(|answer| vote(answer.reply)),
            Kind::AcquireFenced => node
                .acquire_fenced(AcquireFenced::new(acquire, self.number.get(), counter_ttl))
                .await
                .map(|answer| fenced(answer.reply)),
            Kind::Extend => node
                .extend(with_mode!(Extend::new(names, token, ttl, TIMEOUT)))
                .await
                .map(|answer| vote(answer.reply)),
            Kind::Raise => {
                let mut raise = Raise::new(names, token, self.number, counter_ttl, TIMEOUT);
                raise.ttl = (self.ttl > 0).then_some(ttl);
                node.raise(raise).await.map(|answer| fenced(answer.reply))
            }
            Kind::Replace => node
                .replace(with_mode!(Replace::new(names, &self.old_token, token, ttl, TIMEOUT)))
                .await
                .map(|answer| vote(answer.reply)),
            Kind::Shorten => {
                node.shorten(with_mode!(Shorten::new(names, token, ttl, TIMEOUT))).await.map(vote)
            }
            Kind::Release => {
                let reply = node.release(with_mode!(Release::new(names, token, TIMEOUT))).await;
                reply.map(|answer| Reply::granted_if(answer.reply == ReleaseReply::Removed))
            }
            Kind::HoldBack | Kind::CancelHoldBack => {
                let mut hold_back = HoldBack::new(names, ttl, TIMEOUT);
                hold_back.owner = (self.has_option(0) || self.has_option(1)).then_some(token);
                node.hold_back(hold_back).await.map(|()| Reply::Granted)
            }
            Kind::Annotate | Kind::RemoveNote => {
                // The note repeats the start of the lock key's value, so a note of another holder stands out.
                let text = if self.shared { "(shared)" } else { token.prefix() };
                let note = (self.kind == Kind::Annotate).then_some(text);
                node.annotate(with_mode!(Annotate::new(names, token, note, TIMEOUT)))
                    .await
                    .map(|()| Reply::Granted)
            }
            Kind::Inspect => {
                let mut inspect = Inspect::new(names, TIMEOUT);
                inspect.notes = self.has_option(0);
                node.inspect(inspect).await.map(|answer| Reply::States(answer.reply))
            }
            // A watch is only a hint, so its result does not matter. It must not change any key.
            Kind::Watch => {
                drop(node.watch(with_mode!(Watch::new(names, Duration::from_millis(2)))).await);
                Ok(Reply::Granted)
            }
            Kind::StoreData => Ok(self.store_data(admin)),
            Kind::ForceRelease => {
                redis::cmd("DEL").arg(names.as_slice()).exec(admin).unwrap();
                Ok(Reply::Granted)
            }
        };
        reply.unwrap_or_else(Reply::Failed)
    }

    /// Returns the side keys that the request may write.
    pub(super) fn side_keys(&self) -> Vec<String> {
        let side_key = |name| match self.kind {
            Kind::AcquireFenced | Kind::Raise => Some(SideKey::counter(name)),
            Kind::HoldBack | Kind::CancelHoldBack => Some(SideKey::waits(name)),
            Kind::Annotate | Kind::RemoveNote => Some(SideKey::note(name)),
            Kind::Inspect | Kind::Watch | Kind::StoreData | Kind::ForceRelease => None,
            _ => self.shared.then(|| SideKey::readers(name)),
        };
        self.names.iter().filter_map(side_key).map(|key| key.to_string()).collect()
    }

    pub(super) fn names(&self, key: &str) -> bool {
        self.names.iter().any(|name| name == key)
    }

    /// Stores a value with the request's TTL, or without an expiry if that TTL is zero. The value is neither
    /// an integer nor a sorted set, because the library takes those for its counters and reader sets.
    fn store_data(&self, admin: &mut Connection) -> Reply {
        const DATA: [&[&str]; 6] = [
            &["SET", "precious"],
            &["SET", "6f1c2a9e-lock"],
            &["SET", ""],
            &["RPUSH", "job"],
            &["HSET", "owner", "1"],
            &["SADD", "member"],
        ];
        const SCRIPT: &str = "
            if redis.call('EXISTS', KEYS[1]) == 1 then return 0 end
            redis.call(ARGV[2], KEYS[1], unpack(ARGV, 3))
            if ARGV[1] ~= '0' then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end
            return 1";
        let data = DATA[usize::try_from(self.number.get()).unwrap() % DATA.len()];
        let mut eval = redis::cmd("EVAL");
        eval.arg(SCRIPT).arg(1).arg(self.names.as_slice()).arg(self.ttl).arg(data);
        Reply::granted_if(eval.query(admin).unwrap())
    }

    fn has_option(&self, bit: u32) -> bool {
        self.number.get() >> bit & 1 == 1
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, names, token, old_token, shared, ttl, number } = self;
        write!(f, "{kind:?} {:?}, token {}", names.as_slice(), token.prefix())?;
        if old_token != token {
            write!(f, " replacing {}", old_token.prefix())?;
        }
        write!(f, ", {}TTL {ttl} ms, number {number}", if *shared { "shared, " } else { "" })
    }
}

impl Reply {
    pub(super) fn is_granted(&self) -> bool {
        !matches!(self, Self::Refused | Self::Failed(_))
    }

    fn granted_if(is_granted: bool) -> Self {
        if is_granted { Self::Granted } else { Self::Refused }
    }
}

fn vote(reply: AcquireReply) -> Reply {
    Reply::granted_if(reply == AcquireReply::Granted)
}

fn fenced(reply: FencedReply) -> Reply {
    if let FencedReply::Granted { counter } = reply { Reply::Fenced(counter.get()) } else { Reply::Refused }
}
