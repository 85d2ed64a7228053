//! The backend: a node over fred.

use std::{fmt, sync::Arc};

use fred::{
    clients::Client,
    interfaces::{ClientLike, FredResult},
    types::config::Config,
};
use redlock_core::{
    BoxFuture, LockBackend,
    node_url::OpenError,
    pass_on_requests,
    redis::{LeadsTo, Node},
};

use crate::{
    connection::{Given, connect},
    url,
    watch::tracking,
};

/// A Redis or Valkey server as a node, over a client of fred.
///
/// ```no_run
/// use std::time::Duration;
/// use redlock_fred::{FredBackend, Redlock, TokioRuntime};
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let redlock = Redlock::builder(TokioRuntime::current())
///     .node(FredBackend::open("redis://a:6379")?)
///     .node(FredBackend::open("redis://b:6379")?)
///     .node(FredBackend::open("redis://c:6379")?)
///     .build()?;
/// let lock = redlock.lock("locks:account:322456", Duration::from_secs(10)).await?;
/// # drop(lock);
/// # Ok(())
/// # }
/// ```
///
/// Poll requests on a tokio runtime with a timer, as fred's commands need it. On another runtime they are
/// [rejected](redlock_core::BackendErrorKind::Rejected).
///
/// fred looks addresses up on a blocking thread of the runtime. While all of them are at work, a connection
/// that breaks cannot be made again, and locks are lost.
#[derive(Clone)]
pub struct FredBackend {
    node: Arc<dyn LockBackend>,
    name: String,
}

impl FredBackend {
    /// A node by its URL, in any form that fred accepts: `redis://[user:password@]host[:port][/database]`,
    /// `redis-cluster://`, `redis-sentinel://`, and with the feature `rustls` `rediss://` and its kin.
    ///
    /// In the user and the password, characters with a meaning in URLs (`/`, `?`, `#`, `@`, `:`, `%`, a
    /// blank) are percent-encoded. What fred would ignore, such as a database in the query, is an error: two
    /// programs that lock in different databases do not exclude each other.
    ///
    /// Sends nothing yet: a server that is down is not an error here. The connection has `TCP_NODELAY`,
    /// keep-alive probes and, on Linux, a user timeout of 2.5 seconds. The first request makes it; when it
    /// breaks, the next request makes a new one.
    ///
    /// # Errors
    ///
    /// When the URL is invalid, has a part without a meaning here, or selects TLS without the feature
    /// `rustls`. No error contains any of its text.
    pub fn open(url: &str) -> Result<Self, OpenError> {
        Ok(Self::with(url::config(url)?))
    }

    /// A node by a client that you have already. It uses the client's [`Config`]: the servers, the login, the
    /// certificates. A database that was chosen by a `SELECT` is not among them.
    ///
    /// The connections are the node's own, with the socket options of [`FredBackend::open`], since a lock must
    /// not be sent again, or late. So the client need not be initialized, and may end before the node.
    #[must_use]
    pub fn from_client(client: &Client) -> Self {
        Self::with(client.client_config())
    }

    /// A node over this very client, whose connection and settings are yours. [`FredBackend::from_client`] needs
    /// none.
    ///
    /// Connect it first, with a reconnect policy, or its node is lost with its connection. Each lock has a
    /// timeout of its own, and is sent once, whatever the client's settings for other commands.
    ///
    /// fred keeps a request in memory until its server replies. Once 1,024 requests have timed out and are still
    /// unanswered, the node therefore fails new requests without sending them, until the server catches up or
    /// the client reconnects.
    ///
    /// The node does not ask which server is behind the client, since that may change at any time: see
    /// [`LockBackend::server`]. So the lock manager cannot detect two nodes that lead to one server, and with
    /// [`max_ttl`](redlock_core::RedlockBuilder::max_ttl) the node has no vote unless you choose so.
    #[must_use]
    pub fn over(client: Client) -> Self {
        let name = url::name(&client.client_config());
        let leads_to = if client.is_clustered() { LeadsTo::Cluster } else { LeadsTo::Unknown };
        Self { node: Arc::new(Node::over(Given::new(client), leads_to)), name }
    }

    fn with(mut config: Config) -> Self {
        // The one attempt to connect reports its failure.
        config.fail_fast = true;
        let (name, there) = (url::name(&config), config.clone());
        let connect = Arc::new(move || -> BoxFuture<_> { Box::pin(connect(there.clone())) });
        let node = if config.server.is_clustered() {
            Node::cluster(connect)
        } else {
            Node::server(connect, Some(tracking(config)))
        };
        Self { node: Arc::new(node), name }
    }

    /// As [`FredBackend::from_client`], and never an error.
    #[deprecated(note = "use `from_client`, which cannot fail")]
    #[doc(hidden)]
    #[allow(clippy::missing_errors_doc, clippy::needless_pass_by_value, reason = "it was released like this")]
    pub fn new(client: Client) -> FredResult<Self> {
        Ok(Self::from_client(&client))
    }

    /// What errors call this node. The default is the address, without credentials.
    #[must_use]
    pub fn with_name(mut self, name: impl Into<String>) -> Self {
        self.name = name.into();
        self
    }
}

#[deny(clippy::missing_trait_methods, reason = "a default would hide what a server can do")]
impl LockBackend for FredBackend {
    pass_on_requests! { |this| this.node }

    fn name(&self) -> Option<&str> {
        Some(&self.name)
    }
}

impl fmt::Debug for FredBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FredBackend").field("name", &self.name).finish_non_exhaustive()
    }
}
