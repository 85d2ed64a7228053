//! Makes a node's connections: to a server, a Cluster, or the server that a Sentinel names.

#[cfg(feature = "sentinel")]
use std::sync::Arc;
#[cfg(feature = "cluster")]
use std::time::{Duration, Instant};

#[cfg(feature = "sentinel")]
use futures_util::lock::Mutex;
#[cfg(feature = "cluster")]
use redis::ProtocolVersion;
#[cfg(any(feature = "smol-rustls", feature = "tokio-rustls"))]
use redis::TlsCertificates;
#[cfg(feature = "sentinel")]
use redis::sentinel::{SentinelClient, SentinelNodeConnectionInfo, SentinelServerType};
use redis::{
    AsyncConnectionConfig, Client, ConnectionAddr, RedisError, RedisResult,
    aio::{AsyncPushSender, MultiplexedConnection},
};
#[cfg(feature = "cluster")]
use redis::{
    cluster::{ClusterClient, ClusterClientBuilder, ClusterConfig},
    cluster_async::ClusterConnection,
    io::tcp::TcpSettings,
};
#[cfg(feature = "sentinel")]
use redlock_core::PerRuntime;
use redlock_core::{BackendError, node_url::OpenError, redis::LeadsTo};

#[cfg(feature = "cluster")]
use crate::ordered_cluster::Queued;
#[cfg(any(feature = "cluster", feature = "sentinel"))]
use crate::socket::for_locks;
use crate::{
    connection::{Connection, LazyConnection},
    error::classify,
    login,
    lookup::OwnThread,
    tls,
    url::{self, refused},
};

/// Makes connections to one node.
#[allow(clippy::large_enum_variant, reason = "a node has one, and keeps it behind a pointer")]
pub(crate) enum Connector {
    Server(Client),
    /// A server whose login or certificates change: a client for each connection.
    EachTime(Box<dyn Fn() -> RedisResult<Client> + Send + Sync>),
    #[cfg(feature = "cluster")]
    Cluster(Box<ClusterClient>),
    #[cfg(feature = "sentinel")]
    Sentinel(Sentinels),
}

/// Returns the client for the caller's runtime. The client keeps connections to Sentinels, and one task at a
/// time locks it to look for the master. Each runtime has its own, so that a runtime that nobody drives does
/// not block the others.
#[cfg(feature = "sentinel")]
type Sentinels = Box<dyn Fn() -> Arc<Mutex<SentinelClient>> + Send + Sync>;

impl Connector {
    /// A server at a URL.
    pub(crate) fn server(url: &str) -> Result<Self, OpenError> {
        Client::open(url::of_server(url)?).map(Self::Server).map_err(refused)
    }

    /// A server at a URL of `rediss://`.
    #[cfg(any(feature = "smol-rustls", feature = "tokio-rustls"))]
    pub(crate) fn tls_server(url: &str, certificates: TlsCertificates) -> Result<Self, OpenError> {
        Client::build_with_tls(url::of_server(url)?, certificates).map(Self::Server).map_err(refused)
    }

    /// The Cluster that the servers at these URLs belong to, and its name.
    #[cfg(feature = "cluster")]
    pub(crate) fn cluster(
        urls: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> Result<(Self, String), OpenError> {
        let servers = url::of_cluster(urls)?;
        let name = url::addresses(&servers);
        let client = ClusterClientBuilder::new(servers)
            // A command is sent once.
            .retries(0)
            .connection_timeout(CONNECT_TIMEOUT)
            // Without one, looking up a slot on a server that hangs would never end.
            .response_timeout(ANSWER)
            .overall_response_timeout(None)
            // Reports a broken connection at once, and not only with the next command.
            .use_protocol(ProtocolVersion::RESP3)
            .tcp_settings(for_locks(&TcpSettings::default()))
            .async_dns_resolver(OwnThread)
            .build()
            .map_err(refused)?;
        Ok((Self::cluster_client(client), name))
    }

    #[cfg(feature = "cluster")]
    pub(crate) fn cluster_client(client: ClusterClient) -> Self {
        Self::Cluster(Box::new(client))
    }

    /// The server that the Sentinels at these URLs name as `master`, and its name.
    #[cfg(feature = "sentinel")]
    pub(crate) fn sentinel(
        urls: impl IntoIterator<Item = impl AsRef<str>>,
        master: String,
        login: SentinelNodeConnectionInfo,
    ) -> Result<(Self, String), OpenError> {
        let with_options = |server: redis::ConnectionInfo| {
            let settings = for_locks(server.tcp_settings());
            server.set_tcp_settings(settings)
        };
        let sentinels: Vec<_> = url::of_sentinels(urls)?.into_iter().map(with_options).collect();
        let name = format!("{master}@{}", url::addresses(&sentinels));
        let client = move || {
            let (sentinels, master, login) = (sentinels.clone(), master.clone(), Some(login.clone()));
            SentinelClient::build(sentinels, master, login, SentinelServerType::Master)
        };
        client().map_err(refused)?;
        let clients = PerRuntime::new(move || Mutex::new(client().expect("one was made of the same")));
        Ok((Self::Sentinel(Box::new(move || clients.get())), name))
    }

    #[cfg(feature = "sentinel")]
    pub(crate) fn sentinel_client(client: SentinelClient) -> Self {
        let client = Arc::new(Mutex::new(client));
        Self::Sentinel(Box::new(move || client.clone()))
    }

    /// What errors call a server: its address and database, without credentials. `None` where no client tells
    /// it.
    pub(crate) fn name(&self) -> Option<String> {
        match self {
            Self::Server(client) => {
                let info = client.get_connection_info();
                Some(match info.redis_settings().db() {
                    0 => url::address(info),
                    db => format!("{}/{db}", url::address(info)),
                })
            }
            _ => None,
        }
    }

    pub(crate) fn leads_to(&self) -> LeadsTo {
        match self {
            #[cfg(feature = "cluster")]
            Self::Cluster(_) => LeadsTo::Cluster,
            _ => LeadsTo::Server,
        }
    }

    /// Why there is no connection. A port for TLS closes one over which plain text arrives, without a reply.
    fn classify(&self, error: RedisError) -> BackendError {
        let is_plain = matches!(self, Self::Server(client)
            if matches!(client.get_connection_info().addr(), ConnectionAddr::Tcp(..)));
        if is_plain && error.is_connection_dropped() && !error.is_connection_refusal() {
            return classify(error).disconnected();
        }
        classify(error)
    }

    /// Installs a crypto provider if the connections may use TLS. A program without TLS keeps its own choice.
    fn prepare_tls(&self) {
        let may_use_tls = match self {
            Self::Server(client) => {
                matches!(client.get_connection_info().addr(), ConnectionAddr::TcpTls { .. })
            }
            // The other clients do not reveal whether they use TLS.
            _ => true,
        };
        if may_use_tls {
            tls::install_crypto_provider();
        }
    }

    /// Connects; the tasks that the connection needs run on the caller's runtime. The server has sent a reply
    /// when this returns.
    pub(crate) async fn connect(&self) -> Result<Connection<LazyConnection>, BackendError> {
        self.prepare_tls();
        let connected = match self {
            Self::Server(client) => login::connect(client, &config()).await,
            Self::EachTime(client) => {
                return Box::pin(Self::Server(client().map_err(classify)?).connect()).await;
            }
            // It is asked for its slots whenever it is connected to.
            #[cfg(feature = "cluster")]
            Self::Cluster(client) => {
                let connection = connect_to_cluster(client).await.map_err(classify)?;
                return Ok(Connection::Cluster(Queued::new(connection)));
            }
            #[cfg(feature = "sentinel")]
            Self::Sentinel(clients) => {
                let client = clients();
                let mut client = client.lock().await;
                match client.async_get_client().await {
                    Ok(client) => login::connect(&client, &config()).await,
                    Err(error) => Err(error),
                }
            }
        };
        connected.map(Connection::Server).map_err(|error| self.classify(error))
    }

    /// Connects for watching keys, with RESP3; what the server pushes goes to `pushes`. Not for a Cluster,
    /// whose servers would each have to be watched.
    pub(crate) async fn connect_to_watch(
        &self,
        pushes: impl AsyncPushSender,
    ) -> RedisResult<MultiplexedConnection> {
        self.prepare_tls();
        let config = config().set_push_sender(pushes);
        match self {
            Self::Server(client) => login::connect_to_watch(client, &config).await,
            Self::EachTime(client) => login::connect_to_watch(&client()?, &config).await,
            #[cfg(feature = "cluster")]
            Self::Cluster(_) => Err((
                redis::ErrorKind::InvalidClientConfig,
                "a Cluster does not support release notifications",
            )
                .into()),
            #[cfg(feature = "sentinel")]
            Self::Sentinel(clients) => {
                let client = clients();
                let client = client.lock().await.async_get_client().await?;
                login::connect_to_watch(&client, &config).await
            }
        }
    }
}

/// redis-rs waits for each server of a Cluster, so one that hangs costs its whole timeout, which is short for
/// that reason. If no server was fast enough, the line or a name server is slow, and they get more time.
#[cfg(feature = "cluster")]
async fn connect_to_cluster(client: &ClusterClient) -> RedisResult<ClusterConnection> {
    let start = Instant::now();
    match client.get_async_connection().await {
        // The error of redis-rs does not tell a timeout from a refusal.
        Err(_) if start.elapsed() >= CONNECT_TIMEOUT => {
            // A `ClusterConfig` replaces the client's response timeout, even if it sets none itself.
            let patient = ClusterConfig::new()
                .set_connection_timeout(SLOW_CONNECT_TIMEOUT)
                .set_response_timeout(ANSWER);
            client.get_async_connection_with_config(patient).await
        }
        connected => connected,
    }
}

fn config() -> AsyncConnectionConfig {
    // Each request has a timeout of its own, so the connection needs none.
    AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None)
        .set_pipeline_buffer_size(QUEUE)
        .set_dns_resolver(OwnThread)
}

/// How many commands may wait to be written. When the queue is full, later commands overtake those that wait
/// for room.
const QUEUE: usize = 1 << 16;
/// How long connecting to a server of a Cluster may take.
#[cfg(feature = "cluster")]
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The same where all of them are slow. A name server that is down costs 5 s.
#[cfg(feature = "cluster")]
const SLOW_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a server of a Cluster may take for an answer.
#[cfg(feature = "cluster")]
const ANSWER: Duration = Duration::from_secs(2);
