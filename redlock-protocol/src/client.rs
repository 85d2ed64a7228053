//! The interface through which a [`Node`](crate::Node) uses a Redis client library.

use std::{sync::Arc, time::Duration};

use redlock_core::{
    BackendError, BoxFuture, Runtime,
    node::{LocalAddress, ServerInfo},
};

use crate::{command::Command, reply::Value};

/// A client library's connection, which a [`Node`](crate::Node) uses to send commands.
///
/// Implement this trait to use the lock with a new client library. For each request, the node converts a
/// [`Command`] with [`pack`](Self::pack) and passes the result to [`send`](Self::send). Clones must share the
/// same underlying connection.
pub trait ClientConnection: Clone + Send + Sync + 'static {
    /// The client library's own representation of a command.
    type Packed: Send + 'static;

    /// Converts a command into the form that [`send`](Self::send) takes.
    fn pack(command: &Command<'_>) -> Self::Packed;

    /// Sends a command and returns the server's reply.
    ///
    /// An implementation must follow these rules:
    ///
    /// * Send the command at most once. Do not resend it after an error or a reconnection.
    /// * Preserve the order of commands. When the future is first polled, add the command to a single FIFO
    ///   queue for the connection.
    /// * If the client library buffers commands that it cannot send yet, discard the command after `timeout`.
    ///   If the client library has no such buffer, you can ignore `timeout`.
    ///
    /// # Errors
    ///
    /// Return an error only if no reply arrived. An error reply from the server is `Ok` with a
    /// [`Value::Error`]. If the connection can no longer send commands, mark the error as
    /// [`disconnected`](BackendError::disconnected).
    ///
    /// # Cancellation
    ///
    /// The node drops the future when the reply is no longer needed, for example after a timeout.
    fn send(
        &mut self,
        packed: Self::Packed,
        timeout: Duration,
    ) -> impl Future<Output = Result<Value, BackendError>> + Send;

    /// Returns the caller's async runtime, or `None` if the client library cannot run in the calling context.
    ///
    /// Tasks that are spawned on the returned runtime must end when the caller's runtime shuts down, just as
    /// the client library's connections do.
    fn runtime() -> Option<Arc<dyn Runtime>>;

    /// Returns the server's address if the connection leads to the client's own machine.
    ///
    /// The restart guard lets a new local server vote at once. The default implementation returns `None`, so
    /// a test that starts a server has to wait for one TTL.
    fn local_address(&self) -> Option<LocalAddress> {
        None
    }

    /// Returns `true` if a Sentinel has named the connection's server as the primary.
    ///
    /// The restart guard does not take such a server for a new server because of its append-only file. The
    /// default implementation returns `false`.
    fn is_from_sentinel(&self) -> bool {
        false
    }

    /// Returns `true` if the client library does not reveal the server's address, so that the server may be
    /// local although [`local_address`](Self::local_address) returns `None`.
    #[doc(hidden)] // It only adds a hint to an error.
    fn hides_address(&self) -> bool {
        false
    }

    /// Returns `true` if the connection is already known to be closed, for example by the server.
    ///
    /// The node then reconnects before it sends the next command, unless the connection was passed to
    /// [`Node::over`](crate::Node::over). The default implementation returns `false`.
    fn is_closed(&self) -> bool {
        false
    }

    /// Returns `true` if only a command can reveal that the connection is closed, and the client library then
    /// fails that command at its first poll. The library should skip a command that is dropped before it is
    /// sent.
    #[doc(hidden)] // Only redis-rs needs it, because it cannot implement `is_closed`.
    fn hides_closing(&self) -> bool {
        false
    }

    /// Connects to the same server directly, because a Sentinel lookup could delay a reconnection. If this
    /// method returns `None`, the node uses its [`Connect`].
    #[doc(hidden)] // Only redis-rs needs it, because its connections share one Sentinel client.
    fn reopen(&self) -> Option<BoxFuture<Result<Self, BackendError>>> {
        None
    }

    /// Closes the connection, even if a cancelled command still waits for its reply. The default does
    /// nothing.
    #[doc(hidden)] // Only fred needs it, because its cancelled commands keep their connection open.
    fn abort(&self) {}

    /// Tells a connection that was passed to [`Node::over`](crate::Node::over) that its replies may no longer
    /// match their requests.
    ///
    /// The node calls this method after an unexpected reply, and the implementation should reconnect if it
    /// can. The default implementation does nothing. The method is not called for connections that the node
    /// opened itself, because the node replaces those.
    fn distrust(&self) {}
}

/// The facts about a server that come from the way in which the client reaches it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Access {
    local_address: Option<LocalAddress>,
    is_from_sentinel: bool,
    is_cluster: bool,
    pub(crate) hides_address: bool,
}

impl Access {
    pub(crate) fn of(connection: &impl ClientConnection, leads_to: LeadsTo) -> Self {
        Self {
            local_address: connection.local_address(),
            is_from_sentinel: connection.is_from_sentinel(),
            is_cluster: leads_to == LeadsTo::Cluster,
            hides_address: connection.hides_address(),
        }
    }

    /// Adds these facts to the details that the server has reported.
    pub(crate) fn add_to(self, info: &mut ServerInfo) {
        info.local_address = self.local_address;
        info.may_fail_over |= self.is_from_sentinel;
        info.is_in_cluster |= self.is_cluster;
    }
}

/// A function that opens and authenticates a connection for a [`Node`](crate::Node).
///
/// Do not return the connection until the server has sent a reply. Any reply will do. A successful TCP
/// handshake is not enough, because the kernel accepts connections even while the server process is paused.
///
/// If the server closes a plaintext connection without replying, mark the error as
/// [`disconnected`](BackendError::disconnected). The node can then suggest that the port may require TLS.
pub type Connect<C> = Arc<dyn Fn() -> BoxFuture<Result<C, BackendError>> + Send + Sync>;

/// The kind of deployment behind a connection that you pass to [`Node::over`](crate::Node::over).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "the variants cover every possible deployment")]
pub enum LeadsTo {
    /// The connection leads to one standalone server.
    Server,
    /// The connection leads to a Redis Cluster. The node always uses scripts, because the Cluster's servers
    /// may support different native commands.
    Cluster,
    /// The backend cannot tell what the connection leads to. The node treats Cluster redirections as
    /// temporary errors. If the Redis user may not run scripts, the node falls back to native commands.
    Unknown,
}
