//! Checks that the conformance suite does not blame a backend for a server that reports expiries late.
//!
//! Redis finds expired keys by sampling, so it can take minutes to report one expiry among many expiring
//! keys. The test turns the sampling off, so that Redis reports an expiry only when a request names the key.

use std::{
    assert_matches,
    time::{Duration, Instant},
};

use futures_util::future::BoxFuture;
use redlock_core::{
    Runtime, TokioRuntime,
    conformance::{DEFAULT_TTL, Suite, Verdict},
};
use redlock_redis_rs::RedisBackend;
use redlock_tests::harness::server::Server;

use super::{SLACK, TIMEOUT};

#[tokio::test]
async fn watch_check_is_skipped_if_the_server_reports_expiries_late() {
    let server = start_without_active_expiry();
    let (backend, runtime) = (RedisBackend::open(server.url()).unwrap(), Impatient(TokioRuntime::current()));
    let suite = Suite::new(&backend, &runtime).slack(SLACK).timeout(TIMEOUT);
    let verdict = suite.check_one("a_watch_ends_at_the_expiry").await.unwrap();
    assert_matches!(verdict, Verdict::Skipped(reason) if reason.contains("expiry late"));
}

fn start_without_active_expiry() -> Server {
    let command = ["DEBUG", "SET-ACTIVE-EXPIRE", "0"];
    let mut server = Server::start();
    // Redis 7.0 and later need `--enable-debug-command`, but Redis 6.2 rejects that option, so try without
    // it first.
    if server.try_command::<()>(&command).is_err() {
        server = Server::start_with(&["--enable-debug-command", "local"]);
        server.command::<()>(&command);
    }
    server
}

/// A runtime that ends the check's wait for a notification soon after the key has expired. A short
/// `Suite::timeout` would shorten that wait too, but requests could then time out on a busy machine.
#[derive(Debug)]
struct Impatient(TokioRuntime);

impl Runtime for Impatient {
    fn now(&self) -> Instant {
        self.0.now()
    }

    fn unix_time(&self) -> Duration {
        self.0.unix_time()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.0.sleep(if duration == TIMEOUT + DEFAULT_TTL { 2 * DEFAULT_TTL } else { duration })
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.0.spawn(task);
    }
}
