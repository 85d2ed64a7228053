//! Opens nodes over connections that the caller manages, as a program does that already has a Redis client.
#![allow(clippy::missing_panics_doc, reason = "test helpers report failures by panicking")]

use std::sync::Arc;

use fred::prelude::{Builder, ClientLike as _, Config, ReconnectPolicy};
use redis::{Client, aio::ConnectionManagerConfig};
use redlock_core::LockBackend;
use redlock_fred::FredBackend;
use redlock_redis_rs::RedisBackend;

use crate::harness::adapter::Adapter;

impl Adapter {
    /// Connects to `url` with a client that reconnects by itself, and returns a backend over that client.
    pub async fn over_callers_connection(self, url: &str) -> Arc<dyn LockBackend> {
        match self {
            Self::RedisRs => {
                let client = Client::open(url).expect("the test's URL should be valid");
                let patient =
                    ConnectionManagerConfig::new().set_response_timeout(None).set_connection_timeout(None);
                let connection = client.get_connection_manager_with_config(patient).await;
                Arc::new(RedisBackend::new(connection.expect("the server should be running")))
            }
            Self::Fred => {
                let mut builder =
                    Builder::from_config(Config::from_url(url).expect("the test's URL should be valid"));
                let client = builder.set_policy(ReconnectPolicy::new_constant(0, 50)).build();
                let client = client.expect("the configuration should be valid");
                client.init().await.expect("the server should be running");
                Arc::new(FredBackend::over(client))
            }
        }
    }

    /// Creates a backend for the Cluster that contains the server at `url`.
    #[must_use]
    pub fn open_cluster(self, url: &str) -> Arc<dyn LockBackend> {
        match self {
            Self::RedisRs => {
                Arc::new(RedisBackend::open_cluster([url]).expect("the test's URL should be valid"))
            }
            Self::Fred => self.open(&url.replace("redis:", "redis-cluster:")),
        }
    }
}
