//! Lists the ways in which an application can connect to a Cluster or to Sentinels.

use std::{error::Error, sync::Arc, time::Duration};

use fred::prelude::{Builder, ClientLike as _, Config, KeysInterface as _, ReconnectPolicy};
use redis::{
    RedisResult,
    cluster::{ClusterClient, ClusterClientBuilder},
    sentinel::SentinelNodeConnectionInfo,
};
use redlock_core::LockBackend;
use redlock_fred::FredBackend;
use redlock_redis_rs::RedisBackend;

use super::{RESOURCES, name_of};
use crate::harness::{adapter::Adapter, ms, sentinel::MASTER};

/// One way to connect to a deployment, with the URLs that it needs.
#[derive(Clone, Debug)]
pub enum Client {
    /// `RedisBackend::open_cluster`.
    RedisRsCluster(Vec<String>),
    /// `RedisBackend::from_cluster_client`, with RESP2 and otherwise configured as the README says.
    RedisRsClusterClient(Vec<String>),
    /// `RedisBackend::new` with a `ClusterConnection` that is configured as the README says.
    RedisRsClusterConnection(Vec<String>),
    /// `RedisBackend::open_sentinel`.
    RedisRsSentinel(Vec<String>),
    /// `FredBackend::open`.
    Fred(String),
    /// `FredBackend::over`.
    FredOver {
        /// The URL of the application's client.
        url: String,
        /// How many Cluster redirections the client follows for one command.
        max_redirections: u32,
        /// Whether the application keeps sending other commands through the client.
        is_busy: bool,
    },
}

impl Client {
    /// Creates the node.
    ///
    /// # Errors
    ///
    /// Fails if a URL is invalid, or if a connection that the application manages cannot be opened.
    pub async fn connect(&self) -> Result<Arc<dyn LockBackend>, Box<dyn Error + Send + Sync>> {
        Ok(match self {
            Self::RedisRsCluster(urls) => Arc::new(RedisBackend::open_cluster(urls)?),
            Self::RedisRsClusterClient(urls) => {
                Arc::new(RedisBackend::from_cluster_client(cluster_client(urls)?))
            }
            Self::RedisRsClusterConnection(urls) => {
                Arc::new(RedisBackend::new(cluster_client(urls)?.get_async_connection().await?))
            }
            Self::RedisRsSentinel(urls) => {
                Arc::new(RedisBackend::open_sentinel(urls, MASTER, SentinelNodeConnectionInfo::default())?)
            }
            Self::Fred(url) => Arc::new(FredBackend::open(url)?),
            Self::FredOver { url, max_redirections, is_busy } => {
                let client = Builder::from_config(Config::from_url(url)?)
                    .set_policy(ReconnectPolicy::new_constant(0, 100))
                    .with_connection_config(|config| config.max_redirections = *max_redirections)
                    .with_performance_config(|config| config.default_command_timeout = COMMAND_TIMEOUT)
                    .build()?;
                client.init().await?;
                if *is_busy {
                    tokio::spawn(read_missing_keys(client.clone()));
                }
                Arc::new(FredBackend::over(client))
            }
        })
    }

    /// Returns the client's name in the run's messages.
    #[must_use]
    pub fn name(&self) -> String {
        match self {
            Self::RedisRsCluster(_) | Self::RedisRsSentinel(_) => "redis-rs".to_owned(),
            Self::RedisRsClusterClient(_) => "redis-rs from a ClusterClient".to_owned(),
            Self::RedisRsClusterConnection(_) => "redis-rs over a ClusterConnection".to_owned(),
            Self::Fred(_) => "fred".to_owned(),
            Self::FredOver { max_redirections, .. } => {
                format!("fred over a client with max_redirections {max_redirections}")
            }
        }
    }

    pub(super) fn adapter(&self) -> Adapter {
        if matches!(self, Self::Fred(_) | Self::FredOver { .. }) { Adapter::Fred } else { Adapter::RedisRs }
    }
}

fn cluster_client(urls: &[String]) -> RedisResult<ClusterClient> {
    ClusterClientBuilder::new(urls.to_vec()).retries(0).response_timeout(COMMAND_TIMEOUT).build()
}

/// Stands for the application's own commands. A migrating slot answers each of them with a redirection.
async fn read_missing_keys(client: fred::clients::Client) {
    for resource in (0..RESOURCES).cycle() {
        drop(client.get::<Option<String>, _>(format!("{{{}}}:missing", name_of(resource))).await);
        tokio::time::sleep(ms(20)).await;
    }
}

/// The timeout that the application has configured for the connections that it manages.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(2);
