//! Tests the transfer of a lock between managers on real servers. The holder turns its lock into `LockParts`
//! with `into_parts`, and the receiver takes it over with `from_parts`. The parts may be delivered twice, for
//! example by a message queue, but must yield a lock only once.

use std::{assert_matches, time::Duration};

use redlock_core::{Error, LockParts, UnlockOutcome};
use redlock_tests::harness::server::{Server, eventually, everywhere, manager};

const TTL: Duration = Duration::from_mins(1);
const SOON: Duration = Duration::from_secs(10);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn serialized_lock_can_be_taken_over_by_another_client_only_once() {
    let servers = Server::start_some(3);
    let ours = manager(&servers).build().unwrap();
    let theirs = manager(&servers).build().unwrap();

    let lock = ours.lock(["a", "b"], TTL).await.unwrap();
    assert!(eventually(SOON, || everywhere(&servers, "b", Some(lock.token().as_str()))).await);
    let parts = lock.into_parts();
    let json = serde_json::to_string(&parts).unwrap();
    let received: LockParts = serde_json::from_str(&json).unwrap();
    assert_eq!(received, parts);
    assert_matches!(ours.try_lock("b", TTL).await, Err(Error::Contended(_)), "the lock should remain held");

    let mut lock = theirs.from_parts(&received).await.unwrap();
    assert_ne!(lock.token(), &parts.token);
    let again = ours.from_parts(&received).await.unwrap_err();
    assert_matches!(again, Error::Lost(_), "the parts should work only once");
    lock.extend(2 * TTL).await.unwrap();
    assert!(eventually(SOON, || servers.iter().all(|server| server.ttl("b") > Some(TTL))).await);
    assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
    for name in ["a", "b"] {
        assert!(eventually(SOON, || everywhere(&servers, name, None)).await);
    }
    let gone = ours.from_parts(&received).await.unwrap_err();
    assert_matches!(gone, Error::Lost(_));
    assert!(everywhere(&servers, "a", None), "`from_parts` should not restore a released lock");
}
