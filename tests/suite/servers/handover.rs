//! Tests the transfer of a lock between managers on real servers. The holder turns its lock into `LockParts`
//! with `into_parts`, and the receiver takes it over with `from_parts`. The parts may be delivered twice, for
//! example by a message queue, but must yield a lock only once.

use std::time::Duration;

use redlock_core::Error;
use redlock_tests::harness::server::{Server, eventually, everywhere, manager};

const TTL: Duration = Duration::from_secs(60);
const SOON: Duration = Duration::from_secs(10);

/// The first receiver takes over the lock and then fails to unlock it, because two servers are paused. A
/// second receiver of the same parts must not get the lock. When a third client then acquires the lock, the
/// first receiver's pending releases must not delete that client's keys.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn serialized_lock_cannot_be_taken_over_twice_even_after_a_failed_unlock() {
    let servers = Server::start_some(3);
    let manager = || manager(&servers).node_timeout(Duration::from_secs(2)).build().unwrap();
    let (giver, first, second, third) = (manager(), manager(), manager(), manager());
    let parts = giver.lock("a", TTL).await.unwrap().into_parts();
    let taken = first.from_parts(&parts).await.unwrap();
    let token = taken.token().as_str();
    let servers_with_token =
        || servers.iter().filter(|server| server.get("a").as_deref() == Some(token)).count();
    assert!(eventually(SOON, || servers_with_token() >= 2).await);

    servers[1..].iter().for_each(Server::pause);
    let failed = taken.unlock().await.unwrap_err();
    assert!(matches!(failed, Error::NoQuorum(_)), "{failed}");
    servers[1..].iter().for_each(Server::resume);
    let again = second.from_parts(&parts).await.unwrap_err();
    assert!(matches!(again, Error::Lost(_)), "{again}");

    let held = third.lock("a", TTL).retry_forever().await.unwrap();
    let token = held.token().as_str().to_owned();
    assert!(eventually(SOON, || everywhere(&servers, "a", Some(&token))).await);
    let again = second.from_parts(&parts).await.unwrap_err();
    assert!(matches!(again, Error::Lost(_)), "{again}");
    let refused = giver.try_lock("a", TTL).await.unwrap_err();
    assert!(matches!(refused, Error::Contended(_)), "{refused}");
    // Wait long enough for the first receiver to retry its pending releases.
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(everywhere(&servers, "a", Some(&token)), "a pending request changed the new holder's keys");
    assert!(held.is_valid());
}
