//! Implements [`LockBackend`] for Redis and Valkey, on top of any client library.
//!
//! Each method of [`Node`] turns its request into a [`Command`], sends the command through a [`Call`], and
//! interprets the reply. The connections are managed by one [`Link`] per async runtime.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use futures_util::TryFutureExt as _;
use redlock_core::{
    BackendError, BackendErrorKind, LockBackend, PerRuntime,
    node::{
        Acquire, AcquireFenced, AcquireReply, Annotate, Answer, ConnectingOn, Extend, FencedReply, HoldBack,
        Inspect, KeyState, Raise, Release, ReleaseReply, Replace, Shorten, Watch,
    },
};

use crate::{
    call::{Call, Facts},
    client::{ClientConnection, Connect, LeadsTo},
    command::Command,
    dialect::Dialect,
    error::is_wrong_type,
    first_reports::FirstReports,
    link::{Deadline, Link},
    tracking::Tracking,
};

/// A complete [`LockBackend`] for a Redis or Valkey server, built on any client library.
///
/// You provide a [`ClientConnection`] that sends commands, and a function that connects. The node builds the
/// commands, interprets the replies, and reconnects when necessary.
///
/// # Examples
///
/// ```
/// use redlock_protocol::{ClientConnection, Connect, Node};
///
/// fn backend<C: ClientConnection>(address: &str, connect: Connect<C>) -> Node<C> {
///     Node::server(connect, None).with_name(address)
/// }
/// ```
///
/// # Connections
///
/// Each tokio runtime gets a separate connection, because a connection stalls while its runtime is blocked
/// and closes when its runtime shuts down. All callers outside tokio, for example on smol, share one more
/// connection. Clones of a node share all of these connections.
pub struct Node<C: ClientConnection> {
    links: Arc<PerRuntime<Link<C>>>,
    dialect: Arc<Dialect>,
    /// Whether any of the links has connected. Until then, no request has been sent. All links share this
    /// flag, because a request can be sent on one runtime and time out on another.
    has_ever_connected: Arc<AtomicBool>,
    name: Option<Arc<str>>,
}

impl<C: ClientConnection> Node<C> {
    /// Creates a node for a standalone server.
    ///
    /// The node calls `connect` when it sends its first request, and again whenever it has to reconnect.
    ///
    /// `tracking` lets the node [watch](LockBackend::watch) keys, so that waiting calls are notified when a
    /// lock is released. If you pass `None`, waiting calls get no notifications from this server and try
    /// again only when their retry delay ends.
    pub fn server(connect: Connect<C>, tracking: Option<Tracking<C>>) -> Self {
        Self::with_connect(connect, LeadsTo::Server, tracking)
    }

    /// Creates a single node for a whole Redis Cluster.
    ///
    /// The connection that `connect` returns must route each command to the right server. The node always
    /// uses scripts, because the Cluster's servers may support different native commands. The node cannot
    /// watch keys. Each script that requests a new lock also identifies its shard, so the restart guard
    /// judges each shard by itself.
    pub fn cluster(connect: Connect<C>) -> Self {
        Self::with_connect(connect, LeadsTo::Cluster, None)
    }

    /// Creates a node that uses a connection that the caller manages.
    ///
    /// The node never replaces `connection`, so reconnecting is up to the caller or the client library. The
    /// node does not see such a reconnection, so the connection could lead to a different server at any time.
    /// Each script that requests a new lock therefore also identifies its server, for the restart guard. The
    /// node reports no server ID, and cannot watch keys.
    pub fn over(connection: C, leads_to: LeadsTo) -> Self {
        let (connecting_on, first_reports) = (Arc::new(ConnectingOn::here()), Arc::<FirstReports>::default());
        let links = PerRuntime::new(move || {
            Link::caller_managed(connection.clone(), leads_to, connecting_on.clone(), first_reports.clone())
        });
        Self::new(links, leads_to, Arc::new(true.into()))
    }

    /// Creates a node that opens a separate connection for each async runtime.
    fn with_connect(connect: Connect<C>, leads_to: LeadsTo, tracking: Option<Tracking<C>>) -> Self {
        let has_ever_connected = Arc::new(AtomicBool::new(false));
        let flag = has_ever_connected.clone();
        let connect: Connect<C> = Arc::new(move || {
            let flag = flag.clone();
            Box::pin(connect().inspect_ok(move |_| flag.store(true, Ordering::SeqCst)))
        });
        let first_reports = Arc::<FirstReports>::default();
        let links = PerRuntime::new(move || {
            let watcher = tracking.as_ref().map(|tracking| Arc::new(tracking.watcher()));
            Link::new(connect.clone(), leads_to, watcher, first_reports.clone())
        });
        Self::new(links, leads_to, has_ever_connected)
    }

    fn new(links: PerRuntime<Link<C>>, leads_to: LeadsTo, has_ever_connected: Arc<AtomicBool>) -> Self {
        let dialect = if leads_to == LeadsTo::Cluster { Dialect::scripts() } else { Dialect::new() };
        Self { links: Arc::new(links), dialect: Arc::new(dialect), has_ever_connected, name: None }
    }

    /// Sets the name that identifies this node in error messages.
    ///
    /// The server's address is a good choice. Do not include credentials.
    #[must_use]
    pub fn with_name(mut self, name: impl Into<Arc<str>>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Returns the connection for the caller's runtime. If the client library also runs outside tokio, for
    /// example on smol, callers there get a separate connection, so that they do not stall while tokio is
    /// blocked.
    fn link(&self) -> Arc<Link<C>> {
        self.links.get_or_borrow(|| C::runtime().is_none())
    }

    /// Prepares a request on the link for the caller's runtime. The timeout starts now.
    fn call<'a>(&self, timeout: Duration, caller_enforces_timeout: bool, facts: Facts<'a>) -> Call<'a, C> {
        Call { link: self.link(), deadline: Deadline::after(timeout), caller_enforces_timeout, facts }
    }
}

impl<C: ClientConnection> Clone for Node<C> {
    fn clone(&self) -> Self {
        Self {
            links: self.links.clone(),
            dialect: self.dialect.clone(),
            has_ever_connected: self.has_ever_connected.clone(),
            name: self.name.clone(),
        }
    }
}

impl<C: ClientConnection> fmt::Debug for Node<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("name", &self.name).finish_non_exhaustive()
    }
}

#[deny(clippy::missing_trait_methods, reason = "a default method would hide a feature that Redis supports")]
#[async_trait]
impl<C: ClientConnection> LockBackend for Node<C> {
    async fn acquire(&self, request: Acquire<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        let call =
            self.call(request.timeout, request.caller_enforces_timeout, Facts::Needed(request.resources));
        let server = call.link.destination();
        let acquired = self.dialect.send_acquire(&request, &server, |command| call.send(command)).await;
        acquired.map_err(|error| call.explain_error(error))
    }

    async fn extend(&self, request: Extend<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        let call =
            self.call(request.timeout, request.caller_enforces_timeout, Facts::IfCheap(request.resources));
        call.link.before_extension();
        call.send(Command::extend(&request)).await?.try_map(|reply| reply.vote())
    }

    async fn release(&self, request: Release<'_>) -> Result<Answer<ReleaseReply>, BackendError> {
        let facts = if request.is_resent { Facts::IfCheap(request.resources) } else { Facts::Unneeded };
        let call = self.call(request.timeout, request.caller_enforces_timeout, facts);
        if self.dialect.uses_scripts() {
            call.ensure_open(request.resources)?;
        }
        // A native release cannot enforce a timeout, and cannot get the facts that a resent release needs.
        if self.dialect.may_be_native(request.resources, request.shared)
            && request.caller_enforces_timeout
            && !request.is_resent
            && let Some(released) = call.release_natively(&request).await
        {
            return released.map(Answer::from);
        }
        match self.dialect.send_release(&request, |command| call.send(command)).await {
            Err(error) if is_wrong_type(&error) => Ok(ReleaseReply::NotHeld.into()),
            released => released,
        }
    }

    async fn replace(&self, request: Replace<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        let call =
            self.call(request.timeout, request.caller_enforces_timeout, Facts::IfCheap(request.resources));
        call.send(Command::replace(&request)).await?.try_map(|reply| reply.vote())
    }

    fn can_shorten(&self) -> bool {
        true
    }

    async fn shorten(&self, request: Shorten<'_>) -> Result<AcquireReply, BackendError> {
        let call = self.call(request.timeout, request.caller_enforces_timeout, Facts::Unneeded);
        match call.send(Command::shorten(&request)).await {
            Err(error) if is_wrong_type(&error) => Ok(AcquireReply::Refused),
            shortened => shortened?.reply.vote(),
        }
    }

    fn can_fence(&self) -> bool {
        true
    }

    async fn acquire_fenced(&self, request: AcquireFenced<'_>) -> Result<Answer<FencedReply>, BackendError> {
        let call =
            self.call(request.timeout, request.caller_enforces_timeout, Facts::Needed(request.resources));
        let command = Command::acquire_fenced(&request);
        let reply = call.send(if request.names_holder { command.naming_holder() } else { command }).await?;
        reply.try_map(|reply| {
            reply.held_by().map_or_else(|| reply.fenced(), |holder| Ok(FencedReply::HeldBy(holder)))
        })
    }

    async fn raise(&self, request: Raise<'_>) -> Result<Answer<FencedReply>, BackendError> {
        // A fenced lock is extended through this method.
        let is_extension = request.ttl.is_some();
        let facts =
            if is_extension { Facts::IfCheap(request.resources) } else { Facts::Needed(request.resources) };
        let call = self.call(request.timeout, request.caller_enforces_timeout, facts);
        if is_extension {
            call.link.before_extension();
        }
        call.send(Command::raise(&request)).await?.try_map(|reply| reply.fenced())
    }

    fn can_share(&self) -> bool {
        true
    }

    async fn hold_back(&self, request: HoldBack<'_>) -> Result<(), BackendError> {
        let call = self.call(request.timeout, request.caller_enforces_timeout, Facts::Unneeded);
        call.send(Command::hold_back(&request)).await.map(drop)
    }

    fn can_annotate(&self) -> bool {
        true
    }

    async fn annotate(&self, request: Annotate<'_>) -> Result<(), BackendError> {
        let call = self.call(request.timeout, request.caller_enforces_timeout, Facts::Unneeded);
        if call.link.server(|server| server.report_matches(|report| report.denies_notes)) {
            return Err(BackendError::new(
                BackendErrorKind::Rejected,
                "the Redis user may not write notes; grant it access to the note keys",
            ));
        }
        call.send(Command::annotate(&request)).await.map(drop)
    }

    async fn inspect(&self, mut request: Inspect<'_>) -> Result<Answer<Vec<KeyState>>, BackendError> {
        let call = self.call(request.timeout, false, Facts::Needed(request.resources));
        request.notes =
            request.notes && !call.link.server(|server| server.report_matches(|report| report.denies_notes));
        call.run(&mut Command::inspect(&request), |_, reply| reply.key_states(&request)).await
    }

    /// Waits until the keys are released or expire. Success is only a hint to retry, because another client
    /// may acquire the keys first. The request is rejected unless the node was created by [`Node::server`]
    /// with a [`Tracking`].
    async fn watch(&self, request: Watch<'_>) -> Result<(), BackendError> {
        let link = self.link();
        match (&link.watcher, C::runtime()) {
            (Some(watcher), Some(runtime)) => watcher.watch(&runtime, request).await,
            _ => Err(BackendError::new(BackendErrorKind::Rejected, "this connection cannot watch keys")),
        }
    }

    /// Returns the error for a request that timed out. If the last connection attempt failed, the error
    /// includes the cause, because a request can time out while it waits for the next attempt.
    fn timed_out(&self, timeout: Duration) -> BackendError {
        let error = self.link().timed_out(timeout);
        if self.has_ever_connected.load(Ordering::SeqCst) { error } else { error.unsent() }
    }

    /// Returns `true` once the node has connected. A node created by [`Node::over`] always counts as
    /// connected.
    fn has_connected(&self) -> bool {
        self.link().has_connected()
    }

    fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }
}
