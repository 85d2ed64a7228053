//! Lets the same test run with both Redis client libraries, redis-rs and fred.
//!
//! A test takes an `Adapter` as a parameter and uses it to open nodes or to build a lock manager. Logic that
//! lives in `redlock-core`, such as counting votes, does not depend on the client library, so it is tested
//! with only one adapter.
#![allow(
    clippy::missing_panics_doc,
    clippy::must_use_candidate,
    reason = "test helpers report failures by panicking"
)]

use std::sync::Arc;

use redlock_core::{LockBackend, Redlock, RedlockBuilder, TokioRuntime};
use redlock_fred::FredBackend;
use redlock_redis_rs::RedisBackend;

use crate::harness::server::Server;

/// The Redis client library that a test connects with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Adapter {
    /// The `redis` crate, through `redlock-redis-rs`.
    RedisRs,
    /// The `fred` crate, through `redlock-fred`.
    Fred,
}

impl Adapter {
    /// Creates a backend for the server at `url` with the adapter's `open`, which is what most users call.
    pub fn open(self, url: &str) -> Arc<dyn LockBackend> {
        match self {
            Self::RedisRs => Arc::new(RedisBackend::open(url).expect("the test's URL should be valid")),
            Self::Fred => Arc::new(FredBackend::open(url).expect("the test's URL should be valid")),
        }
    }

    /// Returns a builder for a lock manager that has one node per server and the default options.
    pub fn manager<'a>(self, servers: impl IntoIterator<Item = &'a Server>) -> RedlockBuilder {
        self.manager_of(servers.into_iter().map(Server::url))
    }

    /// Returns a builder for a lock manager that has one node per URL and the default options.
    pub fn manager_of(self, urls: impl IntoIterator<Item = String>) -> RedlockBuilder {
        let nodes = urls.into_iter().map(|url| self.open(&url));
        Redlock::builder(TokioRuntime::current()).nodes(nodes)
    }
}
