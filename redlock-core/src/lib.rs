//! Distributed locks by the Redlock algorithm, for any client, store and runtime.
//!
//! | you | read |
//! |---|---|
//! | lock something | [`Redlock::builder`], [`Redlock::lock`], [`Redlock::using`], [`Lock`], [`KeepAlive`] |
//! | handle errors | [`Error`] |
//! | refuse late writes | [`RedlockBuilder::fenced`], [`Lock::fence`], [`FencedRegister`] for tests |
//! | hand a lock to another process | [`Lock::into_parts`], [`Redlock::from_parts`] |
//! | test code that locks | [`MemoryBackend`] |
//! | write a backend | the modules [`node`] and [`redis`], the feature `conformance` |
//! | write a runtime | [`Runtime`] |
//!
#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod backend;
#[cfg(feature = "conformance")]
pub mod conformance;
mod error;
mod extender;
mod invalid;
mod lock;
mod manager;
mod memory;
mod queue;
pub mod redis;
mod redlock;
mod resources;
mod round;
mod rules;
mod runtime;
mod settings;
mod telemetry;
mod terms;
mod text;
mod token;
mod waiting;

pub use async_trait::async_trait;

#[cfg(feature = "smol")]
pub use self::runtime::SmolRuntime;
#[cfg(feature = "tokio")]
pub use self::runtime::{NoRuntime, TokioRuntime};
// The module `node` shows them. Programs name them without it, too.
#[doc(hidden)]
pub use self::node::*;
pub use self::{
    error::{
        Error, LossCause, RoundReport,
        reply::{NodeOutcome, NodeReply},
    },
    invalid::{ConfigError, InvalidRequest},
    lock::{Lock, LockParts, UnlockOutcome, keep_alive::KeepAlive, lease::Lease},
    memory::{FencedRegister, MemoryBackend, StaleFence},
    redlock::{
        Redlock,
        builder::RedlockBuilder,
        request::LockRequest,
        semaphore::Semaphore,
        using::{Using, UsingFuture},
    },
    resources::Resources,
    rules::validity::MAX_TTL,
    runtime::{BoxFuture, PerRuntime, Runtime},
    token::{InvalidToken, Token},
};

/// The interface to one node, for authors of a backend: [`LockBackend`], the requests that it gets, and its
/// replies.
pub mod node {
    pub use crate::backend::{
        Acquire, AcquireFenced, AcquireReply, Annotate, BackendError, BackendErrorKind, Extend, FencedReply,
        HoldBack, LockBackend, Raise, Release, ReleaseReply, Replace, Shorten,
        inspect::{Holder, HolderPrefix, Inspect, KeyState},
        note::Note,
        server::{ServerClock, ServerInfo, ServerRisk, ServerRole},
        watch::Watch,
    };
}

/// The rules for a node's URL, for authors of a backend that opens one.
///
/// Client libraries ignore parts that they do not know, such as a database in the query: then two programs
/// lock in different databases and do not exclude each other. They also print text that they do not
/// understand, which may be a part of a password. Call [`check`](node_url::check) before them: it refuses
/// everything that the client would ignore, and its errors have no text of the URL.
pub mod node_url {
    pub use crate::redis::node_url::{InvalidUrl, OpenError, Path, Scheme, check};
}

/// When a connection to a node is replaced, and when a new one may be made. There is no clock and no async:
/// the time is an argument.
pub mod reconnect {
    pub use crate::redis::reconnect::Reconnect;
}
