//! The requests to one node.

use std::{num::NonZeroU64, time::Duration};

use crate::{resources::Resources, token::Token};

/// A request to store a token at keys.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Acquire<'a> {
    /// The keys.
    pub resources: &'a Resources,
    /// The value to store.
    pub token: &'a Token,
    /// How long the keys live; whole milliseconds, at least 1 ms, at most [`MAX_TTL`](crate::MAX_TTL).
    pub ttl: Duration,
    /// How long the node may take to reply.
    pub timeout: Duration,
    /// Whether the caller drops the request at the timeout. A lock manager does, with one timer for all of
    /// its nodes. `new` sets it to false.
    pub caller_enforces_timeout: bool,
    /// Whether it is for a reader, which shares the keys with others: see
    /// [`LockBackend::can_share`](crate::LockBackend::can_share). `new` sets it to false.
    pub shared: bool,
    /// Whether a refusal may say who holds a key, as [`AcquireReply::HeldBy`](crate::AcquireReply::HeldBy).
    /// A lock manager asks for it, since it spares it a question. Where readers hold one key and somebody
    /// else another one, that is who counts. `new` sets it to false.
    pub names_holder: bool,
    /// Whether it puts back what the node has lost of a lock that is held. A reader need not wait for others
    /// then, as a new one may have to. `new` sets it to false.
    pub again: bool,
}

impl<'a> Acquire<'a> {
    /// A request with all of its fields.
    #[must_use]
    pub fn new(resources: &'a Resources, token: &'a Token, ttl: Duration, timeout: Duration) -> Self {
        let (shared, names_holder, again) = (false, false, false);
        Self { resources, token, ttl, timeout, caller_enforces_timeout: false, shared, names_holder, again }
    }
}

/// A request to let keys live longer.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Extend<'a> {
    /// The keys.
    pub resources: &'a Resources,
    /// The value that they must hold.
    pub token: &'a Token,
    /// How long the keys live from now, at least: whole milliseconds, as in [`Acquire::ttl`].
    pub ttl: Duration,
    /// How long the node may take to reply.
    pub timeout: Duration,
    /// Whether the caller drops the request at the timeout. A lock manager does, with one timer for all of
    /// its nodes. `new` sets it to false.
    pub caller_enforces_timeout: bool,
    /// Whether it is for a reader, which shares the keys with others: see
    /// [`LockBackend::can_share`](crate::LockBackend::can_share). `new` sets it to false.
    pub shared: bool,
}

impl<'a> Extend<'a> {
    /// A request with all of its fields.
    #[must_use]
    pub fn new(resources: &'a Resources, token: &'a Token, ttl: Duration, timeout: Duration) -> Self {
        Self { resources, token, ttl, timeout, caller_enforces_timeout: false, shared: false }
    }
}

/// A request to make keys expire sooner, for [`LockBackend::shorten`](crate::LockBackend::shorten).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Shorten<'a> {
    /// The keys to shorten.
    pub resources: &'a Resources,
    /// The token that a key must hold to be shortened.
    pub token: &'a Token,
    /// The longest time for which the keys may still live, in whole milliseconds as in [`Acquire::ttl`].
    pub ttl: Duration,
    /// How long the node may take to reply.
    pub timeout: Duration,
    /// Whether the caller drops the request at the timeout, as in [`Acquire::caller_enforces_timeout`].
    pub caller_enforces_timeout: bool,
    /// Whether the token belongs to a reader of a shared lock.
    pub shared: bool,
}

impl<'a> Shorten<'a> {
    /// Creates a request for an exclusive lock, with `caller_enforces_timeout` set to `false`.
    #[must_use]
    pub fn new(resources: &'a Resources, token: &'a Token, ttl: Duration, timeout: Duration) -> Self {
        Self { resources, token, ttl, timeout, caller_enforces_timeout: false, shared: false }
    }
}

/// A request to remove keys.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Release<'a> {
    /// The keys.
    pub resources: &'a Resources,
    /// The value that they must hold.
    pub token: &'a Token,
    /// How long the node may take to reply.
    pub timeout: Duration,
    /// Whether the caller drops the request at the timeout. A lock manager does, with one timer for all of
    /// its nodes. `new` sets it to false.
    pub caller_enforces_timeout: bool,
    /// Whether it is for a reader, which shares the keys with others: see
    /// [`LockBackend::can_share`](crate::LockBackend::can_share). `new` sets it to false.
    pub shared: bool,
}

impl<'a> Release<'a> {
    /// A request with all of its fields.
    #[must_use]
    pub fn new(resources: &'a Resources, token: &'a Token, timeout: Duration) -> Self {
        Self { resources, token, timeout, caller_enforces_timeout: false, shared: false }
    }
}

/// A request to replace an old token with a new one.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Replace<'a> {
    /// The keys.
    pub resources: &'a Resources,
    /// The value that they must hold, unless they already hold the new one.
    pub old: &'a Token,
    /// The value to store in its place.
    pub new: &'a Token,
    /// How long the keys live from now, at least: whole milliseconds, as in [`Acquire::ttl`].
    pub ttl: Duration,
    /// How long the node may take to reply.
    pub timeout: Duration,
    /// Whether the caller drops the request at the timeout. A lock manager does, with one timer for all of
    /// its nodes. `new` sets it to false.
    pub caller_enforces_timeout: bool,
    /// Whether it is for a reader, which shares the keys with others: see
    /// [`LockBackend::can_share`](crate::LockBackend::can_share). `new` sets it to false.
    pub shared: bool,
}

impl<'a> Replace<'a> {
    /// A request with all of its fields.
    #[must_use]
    pub fn new(
        resources: &'a Resources,
        old: &'a Token,
        new: &'a Token,
        ttl: Duration,
        timeout: Duration,
    ) -> Self {
        Self { resources, old, new, ttl, timeout, caller_enforces_timeout: false, shared: false }
    }
}

/// A request to store a token at keys, and to count the grant.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct AcquireFenced<'a> {
    /// The keys.
    pub resources: &'a Resources,
    /// The value to store.
    pub token: &'a Token,
    /// How long the keys live, as in [`Acquire::ttl`].
    pub ttl: Duration,
    /// What the caller would like the counters to be: its wall clock, in microseconds since 1970, so that
    /// nodes usually agree. Any number is safe, 0 too.
    pub proposal: u64,
    /// How long the counters live after their last change: whole milliseconds. `None` is forever.
    pub counter_ttl: Option<Duration>,
    /// How long the node may take to reply.
    pub timeout: Duration,
    /// Whether the caller drops the request at the timeout, as in [`Acquire::caller_enforces_timeout`].
    pub caller_enforces_timeout: bool,
    /// Whether a refusal may say who holds a key, as in [`Acquire::names_holder`].
    pub names_holder: bool,
}

impl<'a> AcquireFenced<'a> {
    /// A request with all of its fields: an [`Acquire`], with what it says about the counters.
    #[must_use]
    pub fn new(acquire: Acquire<'a>, proposal: u64, counter_ttl: Option<Duration>) -> Self {
        let Acquire { resources, token, ttl, timeout, caller_enforces_timeout, names_holder, .. } = acquire;
        Self { resources, token, ttl, proposal, counter_ttl, timeout, caller_enforces_timeout, names_holder }
    }
}

/// A request to raise the counters of keys to a fencing token, and, if it has a TTL, to let the keys live
/// longer.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Raise<'a> {
    /// The keys.
    pub resources: &'a Resources,
    /// The value that they must hold.
    pub token: &'a Token,
    /// What each counter shall be at least.
    pub fence: NonZeroU64,
    /// How long the keys live from now, at least, as in [`Extend::ttl`]. `None` leaves their expiry.
    pub ttl: Option<Duration>,
    /// How long the counters live after this, as in [`AcquireFenced::counter_ttl`].
    pub counter_ttl: Option<Duration>,
    /// How long the node may take to reply.
    pub timeout: Duration,
    /// Whether the caller drops the request at the timeout, as in [`Acquire::caller_enforces_timeout`].
    pub caller_enforces_timeout: bool,
}

impl<'a> Raise<'a> {
    /// A request that leaves the keys' expiry. `caller_enforces_timeout` is false.
    #[must_use]
    pub fn new(
        resources: &'a Resources,
        token: &'a Token,
        fence: NonZeroU64,
        counter_ttl: Option<Duration>,
        timeout: Duration,
    ) -> Self {
        Self { resources, token, fence, ttl: None, counter_ttl, timeout, caller_enforces_timeout: false }
    }

    /// As an [`Extend`], which also raises the counters.
    #[must_use]
    pub fn extending(extend: Extend<'a>, fence: NonZeroU64, counter_ttl: Option<Duration>) -> Self {
        let Extend { resources, token, ttl, timeout, caller_enforces_timeout, .. } = extend;
        Self { resources, token, fence, ttl: Some(ttl), counter_ttl, timeout, caller_enforces_timeout }
    }
}

/// A request to write the note of a token beside its keys, or to remove it.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Annotate<'a> {
    /// The keys.
    pub resources: &'a Resources,
    /// The value that they must hold for a note to be written. Its [prefix](Token::prefix) may be stored
    /// with the note, and nothing else of it.
    pub token: &'a Token,
    /// The text; `None` removes the notes of this token.
    pub note: Option<&'a str>,
    /// How long the node may take to reply.
    pub timeout: Duration,
    /// Whether the caller drops the request at the timeout, as in [`Acquire::caller_enforces_timeout`].
    pub caller_enforces_timeout: bool,
    /// Whether it is for a reader. There is room for one note, so readers have that of the last one. `new`
    /// sets it to false.
    pub shared: bool,
}

impl<'a> Annotate<'a> {
    /// A request with all of its fields.
    #[must_use]
    pub fn new(resources: &'a Resources, token: &'a Token, note: Option<&'a str>, timeout: Duration) -> Self {
        Self { resources, token, note, timeout, caller_enforces_timeout: false, shared: false }
    }
}

/// A request to let new readers of keys wait, as somebody waits for the readers that are there to leave.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct HoldBack<'a> {
    /// The keys.
    pub resources: &'a Resources,
    /// For how long, from now: whole milliseconds. Zero ends it, unless it is somebody else's.
    pub ttl: Duration,
    /// Who waits. `new` sets it to `None`: somebody without a name.
    pub owner: Option<&'a Token>,
    /// How long the node may take to reply.
    pub timeout: Duration,
    /// Whether the caller drops the request at the timeout, as in [`Acquire::caller_enforces_timeout`].
    pub caller_enforces_timeout: bool,
}

impl<'a> HoldBack<'a> {
    /// A request with all of its fields.
    #[must_use]
    pub fn new(resources: &'a Resources, ttl: Duration, timeout: Duration) -> Self {
        Self { resources, ttl, owner: None, timeout, caller_enforces_timeout: false }
    }
}
