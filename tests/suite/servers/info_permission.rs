//! Tests that a server cannot vote on new locks if the Redis user may not call `INFO`.

use std::time::{Duration, Instant};

use redlock_core::{Error, Redlock, RedlockBuilder};
use redlock_tests::harness::{adapter::Adapter, server::Server};
use rstest::rstest;

const TTL: Duration = Duration::from_secs(60);
const SOON: Duration = Duration::from_secs(10);

/// Starts a server with a user whose common ACL rule forbids `INFO`, and returns that user's URL too.
pub(crate) fn server_without_info() -> (Server, String) {
    let server = Server::start();
    server.command::<()>(&["ACL", "SETUSER", "locker", "on", ">secret", "~*", "+@all", "-@dangerous"]);
    let url = format!("redis://locker:secret@{}", server.address());
    (server, url)
}

async fn is_rejected(redlock: &Redlock) -> bool {
    match redlock.lock("x", TTL).await {
        Ok(lock) => lock.unlock().await.map(|_| false).unwrap(),
        Err(error @ Error::Rejected(_)) if error.to_string().contains("add +info") => true,
        Err(error) => panic!("{error}"),
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connected_client_follows_the_permission(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
) {
    let (server, url) = server_without_info();
    let redlock = adapter.manager_of([url]).node_timeout(SOON).build().unwrap();
    assert!(is_rejected(&redlock).await);
    for (rule, expected) in [("+info", false), ("-info", true)] {
        server.command::<()>(&["ACL", "SETUSER", "locker", rule]);
        let changed = Instant::now();
        while is_rejected(&redlock).await != expected {
            assert!(changed.elapsed() < 2 * SOON, "{rule} had no effect");
            tokio::time::sleep(SOON / 100).await;
        }
    }
}

#[rstest]
#[case::override_(RedlockBuilder::unknown_uptime_votes, false)]
#[case::no_checks(|builder: RedlockBuilder| builder.trust_restarted_servers().allow_eviction(), false)]
#[case::no_restart_guard(RedlockBuilder::trust_restarted_servers, true)]
#[case::no_check_for_eviction(RedlockBuilder::allow_eviction, true)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_needs_no_permission_only_if_no_check_needs_it(
    #[case] option: fn(RedlockBuilder) -> RedlockBuilder,
    #[case] expected: bool,
) {
    let (_server, url) = server_without_info();
    let redlock = option(Adapter::RedisRs.manager_of([url])).node_timeout(SOON).build().unwrap();
    assert_eq!(is_rejected(&redlock).await, expected);
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_that_lacks_the_command_votes(#[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter) {
    let server = Server::start_without_info();
    assert!(!is_rejected(&adapter.manager([&server]).node_timeout(SOON).build().unwrap()).await);
}
