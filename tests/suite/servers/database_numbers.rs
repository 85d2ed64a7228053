//! Tests the rule in docs/production.md that every client must use the same database numbers.

use std::assert_matches;

use redlock_core::Error;
use redlock_tests::harness::{adapter::Adapter, s, server::Server};
use rstest::rstest;

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_excludes_only_clients_with_the_same_database_number(
    #[values(Adapter::RedisRs, Adapter::Fred)] first: Adapter,
    #[values(Adapter::RedisRs, Adapter::Fred)] second: Adapter,
) {
    let servers = Server::start_some(3);
    let client = |adapter: Adapter, database: u8| {
        let urls = servers.iter().map(|server| format!("redis://{}/{database}", server.address()));
        adapter.manager_of(urls).build().unwrap()
    };
    let (holder, same, different) = (client(first, 1), client(second, 1), client(second, 2));
    let lock = holder.lock("report", s(300)).await.unwrap();

    let refused = same.try_lock("report", s(300)).await;
    assert_matches!(refused, Err(Error::Contended(_)));

    let second_lock = different.try_lock("report", s(300)).await.unwrap();
    assert!(lock.is_valid() && second_lock.is_valid(), "both clients should hold the lock");
}
