//! The requests that the lock manager sends to a node to change a lock's state. Each struct holds the
//! arguments of one `LockBackend` method. The structs are non-exhaustive, so fields can be added without
//! breaking existing backends.

use std::{num::NonZeroU64, time::Duration};

use crate::{resources::Resources, token::Token};

/// A request to store a lock's token in its keys, for [`LockBackend::acquire`](crate::LockBackend::acquire).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Acquire<'a> {
    /// The keys to lock, one for each resource.
    pub resources: &'a Resources,
    /// The lock token to store in each key.
    pub token: &'a Token,
    /// How long the keys live. This is a whole number of milliseconds, from 1 ms to
    /// [`MAX_TTL`](crate::MAX_TTL).
    pub ttl: Duration,
    /// How long the node may take to reply, including the time to connect.
    pub timeout: Duration,
    /// Whether the caller drops the request's future when `timeout` has passed.
    ///
    /// The lock manager always sets this field, so your backend can ignore it. The
    /// backends of this library start a timer if the field is not set, so that you can also call them
    /// directly.
    pub caller_enforces_timeout: bool,
    /// Whether the lock token belongs to a reader of a [shared lock](crate::LockBackend#shared-locks).
    pub shared: bool,
    /// Whether the node is allowed to identify the current holder when it refuses the request.
    ///
    /// If this is set, the backend may reply with
    /// [`AcquireReply::HeldBy`](crate::node::AcquireReply::HeldBy), which lets the lock manager tell a held
    /// lock from a split vote. If readers hold one of the keys and a writer holds another, the reply should
    /// identify the writer.
    pub names_holder: bool,
    /// Whether the client already holds the lock, and is writing keys that this node has lost or refused.
    ///
    /// A reader that restores its keys is not a new reader, so the node admits it even while
    /// [`hold_back`](crate::LockBackend::hold_back) refuses new readers.
    pub again: bool,
}

impl<'a> Acquire<'a> {
    /// Creates a request for an exclusive lock, with every `bool` field set to `false`.
    ///
    /// # Examples
    ///
    /// The lock manager creates the requests for you. Create one yourself to test a backend directly:
    ///
    /// ```
    /// use std::time::Duration;
    /// use redlock_core::{Resources, node::{Acquire, AcquireReply, LockBackend}};
    ///
    /// # async fn example(node: &dyn LockBackend, token: redlock_core::Token)
    /// # -> Result<(), redlock_core::node::BackendError> {
    /// let resources = Resources::from("invoice:42");
    /// let request = Acquire::new(&resources, &token, Duration::from_secs(10), Duration::from_millis(500));
    /// assert_eq!(node.acquire(request).await?.reply, AcquireReply::Granted);
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn new(resources: &'a Resources, token: &'a Token, ttl: Duration, timeout: Duration) -> Self {
        let (shared, names_holder, again) = (false, false, false);
        Self { resources, token, ttl, timeout, caller_enforces_timeout: false, shared, names_holder, again }
    }
}

/// A request to make a lock's keys expire later, for [`LockBackend::extend`](crate::LockBackend::extend).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Extend<'a> {
    /// The keys to extend.
    pub resources: &'a Resources,
    /// The lock token that every key must hold.
    pub token: &'a Token,
    /// The minimum time for which the keys must live from now, with the same limits as [`Acquire::ttl`].
    pub ttl: Duration,
    /// How long the node may take to reply, including the time to connect.
    pub timeout: Duration,
    /// Whether the caller drops the request's future when `timeout` has passed. See
    /// [`Acquire::caller_enforces_timeout`].
    pub caller_enforces_timeout: bool,
    /// Whether the lock token belongs to a reader of a [shared lock](crate::LockBackend#shared-locks).
    pub shared: bool,
}

impl<'a> Extend<'a> {
    /// Creates a request for an exclusive lock, with `caller_enforces_timeout` set to `false`.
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
    /// The lock token that a key must hold to be shortened.
    pub token: &'a Token,
    /// The longest time for which the keys may still live, in whole milliseconds as in [`Acquire::ttl`].
    pub ttl: Duration,
    /// How long the node may take to reply, including the time to connect.
    pub timeout: Duration,
    /// Whether the caller drops the request's future when `timeout` has passed. See
    /// [`Acquire::caller_enforces_timeout`].
    pub caller_enforces_timeout: bool,
    /// Whether the lock token belongs to a reader of a [shared lock](crate::LockBackend#shared-locks).
    pub shared: bool,
}

impl<'a> Shorten<'a> {
    /// Creates a request for an exclusive lock, with `caller_enforces_timeout` set to `false`.
    #[must_use]
    pub fn new(resources: &'a Resources, token: &'a Token, ttl: Duration, timeout: Duration) -> Self {
        Self { resources, token, ttl, timeout, caller_enforces_timeout: false, shared: false }
    }
}

/// A request to delete a lock's keys, for [`LockBackend::release`](crate::LockBackend::release).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Release<'a> {
    /// The keys to delete.
    pub resources: &'a Resources,
    /// The lock token that a key must hold to be deleted.
    pub token: &'a Token,
    /// How long the node may take to reply, including the time to connect.
    pub timeout: Duration,
    /// Whether the caller drops the request's future when `timeout` has passed. See
    /// [`Acquire::caller_enforces_timeout`].
    pub caller_enforces_timeout: bool,
    /// Whether the lock token belongs to a reader of a [shared lock](crate::LockBackend#shared-locks).
    pub shared: bool,
    /// Whether an earlier try of this request got no reply, and so may have deleted the keys.
    ///
    /// If a resent release finds no keys, the lock counts as lost only if the server has restarted or failed
    /// over. The lock manager learns that from the server's ID in the [`Answer`](super::Answer), which a
    /// backend can omit for any other release.
    pub is_resent: bool,
}

impl<'a> Release<'a> {
    /// Creates a request for an exclusive lock, with `caller_enforces_timeout` set to `false`.
    #[must_use]
    pub fn new(resources: &'a Resources, token: &'a Token, timeout: Duration) -> Self {
        Self { resources, token, timeout, caller_enforces_timeout: false, shared: false, is_resent: false }
    }
}

/// A request to transfer a lock to a new lock token, for
/// [`LockBackend::replace`](crate::LockBackend::replace).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Replace<'a> {
    /// The keys to transfer.
    pub resources: &'a Resources,
    /// The lock token that every key must hold, unless the key already holds the new token.
    pub old: &'a Token,
    /// The lock token to store in place of the old one.
    pub new: &'a Token,
    /// The minimum time for which the keys must live from now, with the same limits as [`Acquire::ttl`].
    pub ttl: Duration,
    /// How long the node may take to reply, including the time to connect.
    pub timeout: Duration,
    /// Whether the caller drops the request's future when `timeout` has passed. See
    /// [`Acquire::caller_enforces_timeout`].
    pub caller_enforces_timeout: bool,
    /// Whether the lock token belongs to a reader of a [shared lock](crate::LockBackend#shared-locks).
    pub shared: bool,
}

impl<'a> Replace<'a> {
    /// Creates a request for an exclusive lock, with `caller_enforces_timeout` set to `false`.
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

/// A request to acquire a lock and advance its fencing counters, for
/// [`LockBackend::acquire_fenced`](crate::LockBackend::acquire_fenced).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct AcquireFenced<'a> {
    /// The keys to lock, one for each resource.
    pub resources: &'a Resources,
    /// The lock token to store in each key.
    pub token: &'a Token,
    /// How long the keys live, with the same limits as [`Acquire::ttl`].
    pub ttl: Duration,
    /// The value that the caller proposes for the fencing counters, from which the fencing token is taken.
    ///
    /// The lock manager proposes its wall clock, in microseconds since 1970, so that the nodes usually arrive
    /// at the same number. Any value is safe, including 0, because a new grant always raises the counters by
    /// at least 1.
    pub proposal: u64,
    /// How long the counters live after their last change, in whole milliseconds. With `None`, they never
    /// expire.
    pub counter_ttl: Option<Duration>,
    /// How long the node may take to reply, including the time to connect.
    pub timeout: Duration,
    /// Whether the caller drops the request's future when `timeout` has passed. See
    /// [`Acquire::caller_enforces_timeout`].
    pub caller_enforces_timeout: bool,
    /// Whether the node is allowed to identify the current holder when it refuses the request. See
    /// [`Acquire::names_holder`].
    pub names_holder: bool,
}

impl<'a> AcquireFenced<'a> {
    /// Creates a fenced request from a plain [`Acquire`] request and the settings for the counters.
    ///
    /// The `shared` and `again` fields of `acquire` are ignored.
    #[must_use]
    pub fn new(acquire: Acquire<'a>, proposal: u64, counter_ttl: Option<Duration>) -> Self {
        let Acquire { resources, token, ttl, timeout, caller_enforces_timeout, names_holder, .. } = acquire;
        Self { resources, token, ttl, proposal, counter_ttl, timeout, caller_enforces_timeout, names_holder }
    }
}

/// A request to raise a lock's fencing counters and optionally extend its keys, for
/// [`LockBackend::raise`](crate::LockBackend::raise).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Raise<'a> {
    /// The keys whose counters to raise.
    pub resources: &'a Resources,
    /// The lock token that every key must hold.
    pub token: &'a Token,
    /// The minimum value that each fencing counter must have afterwards.
    pub fence: NonZeroU64,
    /// The minimum time for which the keys must live from now. With `None`, their expiry does not change.
    pub ttl: Option<Duration>,
    /// How long the counters live after this request, in whole milliseconds. With `None`, they never expire.
    pub counter_ttl: Option<Duration>,
    /// How long the node may take to reply, including the time to connect.
    pub timeout: Duration,
    /// Whether the caller drops the request's future when `timeout` has passed. See
    /// [`Acquire::caller_enforces_timeout`].
    pub caller_enforces_timeout: bool,
}

impl<'a> Raise<'a> {
    /// Creates a request that does not extend the keys, with `caller_enforces_timeout` set to `false`.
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

    /// Creates a request that raises the counters and also extends the keys as `extend` specifies.
    #[must_use]
    pub fn extending(extend: Extend<'a>, fence: NonZeroU64, counter_ttl: Option<Duration>) -> Self {
        let Extend { resources, token, ttl, timeout, caller_enforces_timeout, .. } = extend;
        Self { resources, token, fence, ttl: Some(ttl), counter_ttl, timeout, caller_enforces_timeout }
    }
}

/// A request to store or remove a holder's note, for [`LockBackend::annotate`](crate::LockBackend::annotate).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Annotate<'a> {
    /// The keys that the [`Note`](crate::Note) belongs to.
    pub resources: &'a Resources,
    /// The lock token that a key must hold for the note to be stored.
    ///
    /// The backend is allowed to store the token's first 8 characters, its [prefix](Token::prefix), with the
    /// note, but never the rest of the token.
    pub token: &'a Token,
    /// The text to store, or `None` to remove the notes that were written for this lock token.
    pub note: Option<&'a str>,
    /// How long the node may take to reply, including the time to connect.
    pub timeout: Duration,
    /// Whether the caller drops the request's future when `timeout` has passed. See
    /// [`Acquire::caller_enforces_timeout`].
    pub caller_enforces_timeout: bool,
    /// Whether the lock token belongs to a reader of a [shared lock](crate::LockBackend#shared-locks).
    ///
    /// A key has only one note, so the latest reader's note replaces the notes of earlier readers.
    pub shared: bool,
}

impl<'a> Annotate<'a> {
    /// Creates a request for an exclusive lock, with `caller_enforces_timeout` set to `false`.
    #[must_use]
    pub fn new(resources: &'a Resources, token: &'a Token, note: Option<&'a str>, timeout: Duration) -> Self {
        Self { resources, token, note, timeout, caller_enforces_timeout: false, shared: false }
    }
}

/// A request to refuse new readers while a writer waits, for
/// [`LockBackend::hold_back`](crate::LockBackend::hold_back).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct HoldBack<'a> {
    /// The keys on which to refuse new readers.
    pub resources: &'a Resources,
    /// How long to refuse new readers from now, in whole milliseconds.
    ///
    /// Zero cancels an earlier request, but only if that request had the same [`owner`](Self::owner).
    pub ttl: Duration,
    /// The token that identifies the waiting writer, or `None` for an anonymous writer.
    pub owner: Option<&'a Token>,
    /// How long the node may take to reply, including the time to connect.
    pub timeout: Duration,
    /// Whether the caller drops the request's future when `timeout` has passed. See
    /// [`Acquire::caller_enforces_timeout`].
    pub caller_enforces_timeout: bool,
}

impl<'a> HoldBack<'a> {
    /// Creates a request that has no `owner`, with `caller_enforces_timeout` set to `false`.
    #[must_use]
    pub fn new(resources: &'a Resources, ttl: Duration, timeout: Duration) -> Self {
        Self { resources, ttl, owner: None, timeout, caller_enforces_timeout: false }
    }
}
