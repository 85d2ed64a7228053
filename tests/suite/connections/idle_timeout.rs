//! Tests the manual's advice to set `node_timeout` to ten round trips. A server can close an idle connection,
//! and the next request then has to reconnect and log in within its timeout.

use std::time::Duration;

use redlock_tests::harness::{adapter::Adapter, proxy::Proxy, s, server::Server};
use rstest::rstest;

const ROUND_TRIP: Duration = Duration::from_millis(100);
const TTL: Duration = Duration::from_mins(10);

/// Returns whether a single attempt can reconnect and acquire a lock within this many round trips.
async fn can_reconnect_within(adapter: Adapter, round_trips: u32, measurements: usize) -> bool {
    let server = Server::start_with_password("secret");
    let proxy = Proxy::to(&server);
    let url = format!("redis://:secret@127.0.0.1:{}", proxy.port());
    let redlock = adapter.manager_of([url]).node_timeout(round_trips * ROUND_TRIP).build().unwrap();
    // A new manager allows more time for its first connection, so make that connection now.
    redlock.lock("first", TTL).acquire_timeout(s(60)).await.unwrap().forget();
    proxy.delay_replies(ROUND_TRIP);
    // This delay stands for the TCP handshake.
    proxy.delay_logins(ROUND_TRIP);
    // A busy machine can only add time, so the fastest measurement shows what the library needs.
    for number in 0..measurements {
        let connections = proxy.connections();
        proxy.cut();
        let result = redlock.lock(format!("job:{number}"), TTL).max_attempts(1).await;
        if result.is_ok() && proxy.connections() > connections {
            return true;
        }
    }
    false
}

#[rstest]
#[tokio::test]
async fn ten_round_trips_suffice_to_reconnect(#[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter) {
    assert!(can_reconnect_within(adapter, 10, 30).await);
}

#[rstest]
#[tokio::test]
async fn two_round_trips_are_too_few(#[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter) {
    assert!(!can_reconnect_within(adapter, 2, 1).await);
}
