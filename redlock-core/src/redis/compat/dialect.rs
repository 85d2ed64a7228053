//! The deprecated public methods of [`Dialect`], for backends that were written without a `Node`.
//!
//! Each method forwards to the private method that `Node` uses.

use crate::{
    backend::{Acquire, AcquireReply, BackendError, Release, ReleaseReply},
    redis::{Command, Dialect, Reply},
};

impl Dialect {
    /// Sends an acquire request through `send`, and returns whether the server granted the lock.
    ///
    /// `send` must send the given command at most once, when the returned future is first polled. That future
    /// must resolve to the server's reply. If [`Command::accepts`] returns `false` for the reply, the future
    /// can resolve to an error instead. The closure after `request` is never called, so you can pass `|| 0`.
    ///
    /// # Errors
    ///
    /// * Errors from `send` are returned unchanged, unless the server denied the command and the lock is an
    ///   exclusive lock on a single resource. The next two items cover that case. A dialect from
    ///   [`Dialect::scripts`] makes no such exception.
    /// * The error is [`Transient`](crate::BackendErrorKind::Transient) if the server denied the script, but
    ///   the next request can use native commands.
    /// * The error is [`Rejected`](crate::BackendErrorKind::Rejected) if the Redis user may use neither
    ///   scripts nor native commands. It includes the server's error message.
    /// * The error is [`Indeterminate`](crate::BackendErrorKind::Indeterminate) if the reply does not match
    ///   the command.
    #[deprecated(note = "implement `ClientConnection` and use `Node` instead")]
    #[doc(hidden)]
    pub async fn acquire<'a, F>(
        &self,
        request: Acquire<'a>,
        _: impl Fn() -> u64 + Send + Sync,
        send: impl Fn(Command<'a>) -> F + Send + Sync,
    ) -> Result<AcquireReply, BackendError>
    where
        F: Future<Output = Result<Reply, BackendError>> + Send,
    {
        self.send_acquire(&request, send).await
    }

    /// Sends a release request through `send`, and returns whether the server removed the keys.
    ///
    /// If the server denies the command, this method tries the other commands that can release the lock. The
    /// two closures have the same requirements as in [`Dialect::acquire`].
    ///
    /// # Errors
    ///
    /// * Errors from `send` are returned unchanged, unless the server denied the command and another release
    ///   command can be tried.
    /// * The error is [`Rejected`](crate::BackendErrorKind::Rejected) if the server denies every command.
    /// * The error is [`Indeterminate`](crate::BackendErrorKind::Indeterminate) if the reply does not match
    ///   the command.
    #[deprecated(note = "implement `ClientConnection` and use `Node` instead")]
    #[doc(hidden)]
    pub async fn release<'a, F>(
        &self,
        request: Release<'a>,
        _: impl Fn() -> u64 + Send + Sync,
        send: impl Fn(Command<'a>) -> F + Send + Sync,
    ) -> Result<ReleaseReply, BackendError>
    where
        F: Future<Output = Result<Reply, BackendError>> + Send,
    {
        self.send_release(&request, send).await
    }
}
