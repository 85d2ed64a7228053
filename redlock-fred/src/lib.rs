//! Distributed locks that use the Redlock algorithm and the fred client.
//!
//! | Task | Where to start |
//! |---|---|
//! | Create a lock manager from server URLs | [`open`], [`builder`], [`RedlockBuilder`] |
//! | Use an existing client, a private CA, a Cluster or Sentinel | [`FredBackend`], [`Redlock::builder`] |
//! | Acquire and release a lock | [`Redlock::lock`], [`Redlock::try_lock`], [`LockRequest`], [`Lock`] |
//! | Hold a lock during long-running work | [`Redlock::using`], [`KeepAlive`], [`Lease`] |
//! | Use a read-write lock or a semaphore | [`LockRequest::shared`], [`Semaphore`] |
//! | Handle errors | [`Error`], and the [`error_messages`] module |
//! | Learn why a server waits after it starts | The [`restart_guard`] module |
//! | Reject late writes with fencing tokens | [`RedlockBuilder::fenced`], [`Lock::fence`] |
//! | Transfer a lock to another process | [`Lock::into_parts`], [`Redlock::from_parts`] |
//! | Test your code without Redis | [`MemoryBackend`], [`FencedRegister`] |
//! | Monitor locks | The [`observability`] module |
//! | Learn what the client sends, and when it reconnects | The [`connections`] module |
//!
#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod backend;
mod backlog;
mod caller_managed;
mod connection;
#[doc = include_str!("connections.md")]
pub mod connections {}
mod error;
#[cfg(fuzzing)]
#[doc(hidden)]
pub mod fuzzing;
mod open;
mod sentinel;
mod url;
mod watch;

pub use fred;
#[cfg(feature = "conformance")]
pub use redlock_core::conformance;
pub use redlock_core::{
    BackendError, BackendErrorKind, BoxFuture, ConfigError, Error, FencedRegister, InvalidRequest,
    InvalidToken, KeepAlive, KeyState, Lease, Lock, LockBackend, LockParts, LockRequest, LossCause, MAX_TTL,
    MemoryBackend, NoRuntime, NodeOutcome, NodeReply, Note, PerRuntime, Redlock, RedlockBuilder, Resources,
    RoundReport, Runtime, Semaphore, StaleFence, Token, TokioRuntime, UnlockOutcome, Using, UsingFuture,
    async_trait, error_messages, node, observability, restart_guard,
};
pub use redlock_protocol::node_url;

pub use self::{
    backend::FredBackend,
    open::{builder, open},
};
