//! Distributed locks by the Redlock algorithm, with the client library fred.
//!
//! | you | read |
//! |---|---|
//! | connect to servers | [`open`], [`builder`], and [`FredBackend`] for all else |
//! | lock something | [`Redlock::builder`], [`Redlock::lock`], [`Redlock::using`], [`Lock`], [`KeepAlive`] |
//! | handle errors | [`Error`] |
//! | refuse late writes | [`RedlockBuilder::fenced`], [`Lock::fence`], [`FencedRegister`] for tests |
//! | hand a lock to another process | [`Lock::into_parts`], [`Redlock::from_parts`] |
//! | test code that locks | [`MemoryBackend`] |
//!
#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod backend;
mod backlog;
mod connection;
mod error;
#[cfg(fuzzing)]
#[doc(hidden)]
pub mod fuzzing;
mod open;
mod url;
mod watch;

pub use fred;
#[cfg(feature = "conformance")]
pub use redlock_core::conformance;
// These are documented in the module `node`. Released programs also import them from the crate root.
#[doc(hidden)]
pub use redlock_core::{
    Acquire, AcquireFenced, AcquireReply, Annotate, Extend, FencedReply, HoldBack, Holder, HolderPrefix,
    Inspect, KeyState, Note, Raise, Release, ReleaseReply, Replace, ServerClock, ServerInfo, ServerRisk,
    ServerRole, Watch,
};
pub use redlock_core::{
    BackendError, BackendErrorKind, BoxFuture, ConfigError, Error, FencedRegister, InvalidRequest,
    InvalidToken, KeepAlive, Lease, Lock, LockBackend, LockParts, LockRequest, LossCause, MAX_TTL,
    MemoryBackend, NoRuntime, NodeOutcome, NodeReply, PerRuntime, Redlock, RedlockBuilder, Resources,
    RoundReport, Runtime, Semaphore, StaleFence, Token, TokioRuntime, UnlockOutcome, Using, UsingFuture,
    async_trait, node, node_url,
};

pub use self::{
    backend::FredBackend,
    open::{builder, open},
};
