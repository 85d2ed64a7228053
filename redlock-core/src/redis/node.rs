//! A node over a client library: all of [`LockBackend`], as commands.

use std::{
    fmt,
    future::{Future, ready},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use futures_util::FutureExt as _;

use super::{
    command::Command,
    denial::{is_denied, is_hash_denied, not_executed},
    known_server::now,
    link::{ClientConnection, Connect, Deadline, LeadsTo, Link},
    reply::Reply,
    server_probe::ServerProbe,
    tracking::Tracking,
};
use crate::{
    backend::{
        Acquire, AcquireFenced, AcquireReply, Annotate, BackendError, BackendErrorKind, Extend, FencedReply,
        HoldBack, LockBackend, Raise, Release, ReleaseReply, Replace,
        inspect::{Inspect, KeyState},
        server::ServerInfo,
        watch::Watch,
    },
    resources::Resources,
    runtime::{PerRuntime, within},
};

/// A Redis or Valkey server as a node, over a client library that connects and sends.
///
/// Each runtime of tokio has a connection of its own: a connection makes no progress while nobody drives its
/// runtime, or while all threads of that compute, and it ends with the runtime. All others share one. Clones
/// share the connections.
pub struct Node<C: ClientConnection> {
    links: Arc<PerRuntime<Link<C>>>,
    name: Option<Arc<str>>,
}

impl<C: ClientConnection> Node<C> {
    /// A server. The first request connects. Without `tracking`, it cannot [watch](LockBackend::watch) keys, and
    /// calls that wait try again after their delay.
    pub fn server(connect: Connect<C>, tracking: Option<Tracking<C>>) -> Self {
        Self::with(move || {
            Link::new(
                connect.clone(),
                LeadsTo::Server,
                tracking.as_ref().map(|tracking| Arc::new(tracking.watcher())),
            )
        })
    }

    /// A whole Cluster. It gets scripts only, as its servers may differ, and cannot watch keys.
    pub fn cluster(connect: Connect<C>) -> Self {
        Self::with(move || Link::new(connect.clone(), LeadsTo::Cluster, None))
    }

    /// A node over a connection of the user's, which is never replaced. Nothing is asked about its server,
    /// since that may change at any time.
    pub fn over(connection: C, leads_to: LeadsTo) -> Self {
        Self::with(move || Link::over(connection.clone(), leads_to))
    }

    fn with(link: impl Fn() -> Link<C> + Send + Sync + 'static) -> Self {
        Self { links: Arc::new(PerRuntime::new(link)), name: None }
    }

    /// What errors call the node: an address, for example, without credentials.
    #[must_use]
    pub fn with_name(mut self, name: impl Into<Arc<str>>) -> Self {
        self.name = Some(name.into());
        self
    }

    fn call(&self, timeout: Duration, caller_enforces_timeout: bool) -> Call<C> {
        let link = self.links.get();
        Call { link, deadline: Deadline::after(timeout), is_cut_off: caller_enforces_timeout }
    }
}

impl<C: ClientConnection> Clone for Node<C> {
    fn clone(&self) -> Self {
        Self { links: self.links.clone(), name: self.name.clone() }
    }
}

impl<C: ClientConnection> fmt::Debug for Node<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("name", &self.name).finish_non_exhaustive()
    }
}

/// One request: its way, looked up once, and its time.
struct Call<C: ClientConnection> {
    link: Arc<Link<C>>,
    deadline: Deadline,
    /// Whether the caller drops it at the timeout.
    is_cut_off: bool,
}

impl<C: ClientConnection> Call<C> {
    /// Sends a command, once, and checks that the reply is one to it. The future has no room for the command.
    fn send(&self, command: Command<'_>) -> impl Future<Output = Result<Reply, BackendError>> + Send {
        let (hash, shape) = (command.hash().filter(|_| self.link.asks_server()), command.shape());
        let mut has_it = false;
        let begun = self.link.begin(self.deadline, hash, |has_script| {
            has_it = has_script;
            if has_it { C::pack(&command.by_hash()) } else { C::pack(&command) }
        });
        self.link.reply(begun, &self.deadline).map(move |reply| {
            match (&reply, hash) {
                (Err(error), _) if has_it && is_hash_denied(error) => return Err(self.denied(error)),
                (Ok(_), Some(hash)) if !has_it => self.link.server(|server| server.learn_script(hash)),
                _ => {}
            }
            let reply = reply?.into_reply();
            if shape.has(&reply) { Ok(reply) } else { Err(self.unexpected()) }
        })
    }

    /// Acquires one resource by the native command, as the server has told that it has that.
    async fn acquire_natively(&self, request: Acquire<'_>) -> Result<AcquireReply, BackendError> {
        let reply = match self.send(Command::acquire_natively(&request)).await {
            Err(error) if is_denied("SET", &error) => return Err(self.denied(&error)),
            reply => reply?,
        };
        // What is no lock may be long, and a script does not return it.
        if matches!(&reply, Reply::Text(value) if value.len() > LONGEST_VALUE) {
            self.link.server(|server| server.distrust());
        }
        Ok(reply.acquired_natively(request.token)?.naming(request.names_holder))
    }

    /// Another server may have taken the place of the one that has said what it takes. Whoever sends the request
    /// again has to know whether its release is behind it already.
    fn denied(&self, error: &BackendError) -> BackendError {
        self.link.server(|server| server.distrust());
        not_executed(error).unsent().disconnected()
    }

    fn unexpected(&self) -> BackendError {
        self.link.distrust();
        Reply::unexpected()
    }

    /// Runs a request for as long as its caller does, or until the timeout. Requests are pinned where they
    /// are made: each future that they move through would have room for them.
    async fn limited<T>(
        &self,
        request: impl Future<Output = Result<T, BackendError>>,
    ) -> Result<T, BackendError> {
        if self.is_cut_off {
            request.await
        } else {
            Box::pin(self.within(self.deadline.timeout, request)).await
        }
    }

    async fn within<T>(
        &self,
        timeout: Duration,
        request: impl Future<Output = Result<T, BackendError>>,
    ) -> Result<T, BackendError> {
        let Some(runtime) = C::runtime() else { return request.await };
        within(&*runtime, timeout, request).await.unwrap_or_else(|| Err(self.link.timed_out(timeout)))
    }

    /// Runs a request whose reply counts together with those of other nodes, so the server has to be known. Most
    /// requests find that it is, and have no part in the question.
    async fn counted<T: Send>(
        &self,
        keys: &Resources,
        request: impl Future<Output = Result<T, BackendError>> + Send,
    ) -> Result<T, BackendError> {
        let link = &self.link;
        let is_known = || !link.asks_server() || link.server(|server| server.is_settled());
        if !is_known() {
            return Box::pin(self.asking(keys, self.limited(request))).await;
        }
        let reply =
            self.limited(request).await.map_err(|error| link.server(|server| server.explain(error)))?;
        if is_known() {
            return Ok(reply);
        }
        // It came over a connection that was made meanwhile.
        Box::pin(self.asking(keys, ready(Ok(reply)))).await
    }

    /// Runs a request, and asks the server about itself if that is due.
    async fn asking<T: Send>(
        &self,
        keys: &Resources,
        request: impl Future<Output = Result<T, BackendError>> + Send,
    ) -> Result<T, BackendError> {
        let link = &self.link;
        let ask = || async {
            let server = link.destination();
            let question = server.question(keys, now, || link.is_connected(), |command| self.send(command));
            self.within(ServerProbe::patience(self.deadline.left()), pin!(question)).await
        };
        link.destination().along_with(|| link.server(Arc::clone), ask, request).await
    }
}

#[deny(clippy::missing_trait_methods, reason = "a default would hide what a server can do")]
#[async_trait]
impl<C: ClientConnection> LockBackend for Node<C> {
    async fn acquire(&self, request: Acquire<'_>) -> Result<AcquireReply, BackendError> {
        let call = self.call(request.timeout, request.caller_enforces_timeout);
        let link = &call.link;
        let acquiring = pin!(async {
            if !request.shared
                && request.resources.iter().len() == 1
                && link.server(|server| server.says(|it| it.has_set))
            {
                return call.acquire_natively(request).await;
            }
            link.dialect.acquire(request, || 0, |command| call.send(command)).await
        });
        call.counted(request.resources, acquiring).await
    }

    async fn extend(&self, request: Extend<'_>) -> Result<AcquireReply, BackendError> {
        let call = self.call(request.timeout, request.caller_enforces_timeout);
        let extending = pin!(async { call.send(Command::extend(&request)).await?.vote() });
        call.counted(request.resources, extending).await
    }

    async fn release(&self, request: Release<'_>) -> Result<ReleaseReply, BackendError> {
        let call = self.call(request.timeout, request.caller_enforces_timeout);
        let link = &call.link;
        let releasing = pin!(link.dialect.release(request, || 0, |command| call.send(command)));
        call.limited(releasing).await
    }

    async fn replace(&self, request: Replace<'_>) -> Result<AcquireReply, BackendError> {
        let call = self.call(request.timeout, request.caller_enforces_timeout);
        let replacing = pin!(async { call.send(Command::replace(&request)).await?.vote() });
        call.counted(request.resources, replacing).await
    }

    fn can_fence(&self) -> bool {
        true
    }

    async fn acquire_fenced(&self, request: AcquireFenced<'_>) -> Result<FencedReply, BackendError> {
        let call = self.call(request.timeout, request.caller_enforces_timeout);
        let acquiring = pin!(async {
            if !request.names_holder {
                return call.send(Command::acquire_fenced(&request)).await?.fenced();
            }
            let reply = call.send(Command::acquire_fenced(&request).naming_holder()).await?;
            reply.held_by().map_or_else(|| reply.fenced(), |holder| Ok(FencedReply::HeldBy(holder)))
        });
        call.counted(request.resources, acquiring).await
    }

    async fn raise(&self, request: Raise<'_>) -> Result<FencedReply, BackendError> {
        let call = self.call(request.timeout, request.caller_enforces_timeout);
        let raising = pin!(async { call.send(Command::raise(&request)).await?.fenced() });
        call.counted(request.resources, raising).await
    }

    fn can_share(&self) -> bool {
        true
    }

    async fn hold_back(&self, request: HoldBack<'_>) -> Result<(), BackendError> {
        let call = self.call(request.timeout, request.caller_enforces_timeout);
        call.limited(pin!(call.send(Command::hold_back(&request)))).await.map(drop)
    }

    fn can_annotate(&self) -> bool {
        true
    }

    async fn annotate(&self, request: Annotate<'_>) -> Result<(), BackendError> {
        let call = self.call(request.timeout, request.caller_enforces_timeout);
        if call.link.server(|server| server.says(|it| it.denies_notes)) {
            return Err(BackendError::new(BackendErrorKind::Rejected, "its user may not write notes"));
        }
        call.limited(pin!(call.send(Command::annotate(&request)))).await.map(drop)
    }

    async fn inspect(&self, request: Inspect<'_>) -> Result<Vec<KeyState>, BackendError> {
        let call = self.call(request.timeout, false);
        let notes = request.notes && !call.link.server(|server| server.says(|it| it.denies_notes));
        let request = Inspect { notes, ..request };
        let looking = pin!(async {
            let begun = call.link.begin(call.deadline, None, |_| C::pack(&Command::inspect(&request)));
            let reply = call.link.reply(begun, &call.deadline).await?;
            reply.key_states(&request).ok_or_else(|| call.unexpected())
        });
        call.counted(request.resources, looking).await
    }

    /// Rejected over a connection of the user's, and to a Cluster.
    async fn watch(&self, request: Watch<'_>) -> Result<(), BackendError> {
        let link = self.links.get();
        match (&link.watcher, C::runtime()) {
            (Some(watcher), Some(runtime)) => watcher.watch(&runtime, request).await,
            _ => Err(BackendError::new(BackendErrorKind::Rejected, "this connection cannot watch keys")),
        }
    }

    /// A request that waited in vain for a connection fails with the reason: the pause before the next
    /// attempt may be longer than the timeout.
    fn timed_out(&self, timeout: Duration) -> BackendError {
        self.links.get().timed_out(timeout)
    }

    /// Over a connection of the user's, always.
    fn has_connected(&self) -> bool {
        self.links.get().has_connected()
    }

    fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    /// Known for a connection that this node makes to a server.
    fn server(&self) -> Option<Arc<ServerInfo>> {
        self.links.get().server(|server| server.info())
    }

    /// Known for a connection that this node makes to a server, if the user may call `INFO`.
    fn uptime(&self) -> Result<Duration, BackendError> {
        let link = self.links.get();
        let why_not = match (link.leads_to, link.is_given()) {
            (_, true) => "the server of this connection has been running: open the node by its URL",
            (LeadsTo::Cluster, _) => "a Cluster's servers have been running: lock on single servers",
            _ => return link.server(|server| server.uptime(now())),
        };
        Err(BackendError::new(BackendErrorKind::Rejected, format!("it is not known how long {why_not}")))
    }
}

/// More than the value of any lock.
const LONGEST_VALUE: usize = 1_000;
