//! Checks which keys a lock creates on real servers, and how long they remain. A key consists of the
//! manager's `key_prefix`, if any, followed by the resource name. With `min_hold`, the keys remain after an
//! early unlock.

use std::{assert_matches, time::Duration};

use redlock_core::UnlockOutcome;
use redlock_tests::harness::server::{Server, eventually, everywhere, manager};

const TTL: Duration = Duration::from_mins(1);
/// The longest time that a test waits for background work, such as a release.
const SOON: Duration = Duration::from_secs(10);

fn keys(server: &Server) -> Vec<String> {
    let mut keys: Vec<String> = server.command(&["KEYS", "*"]);
    keys.sort_unstable();
    keys
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_is_the_optional_prefix_followed_by_the_resource_name() {
    let servers = Server::start_some(3);
    let prefixed = manager(&servers).key_prefix("{locks}:").build().unwrap();
    let plain = manager(&servers).build().unwrap();
    let mut lock = prefixed.lock(["a", "b"], TTL).await.unwrap();
    let other = plain.lock("a", TTL).await.unwrap();
    let expected = ["a", "{locks}:a", "{locks}:b"];
    assert!(eventually(SOON, || servers.iter().all(|server| keys(server) == expected)).await);
    lock.extend(TTL).await.unwrap();
    assert!(plain.try_lock("{locks}:b", TTL).await.is_err());

    let taken = plain.from_parts(&lock.into_parts()).await.unwrap();
    assert_eq!(taken.resources().as_slice(), ["{locks}:a", "{locks}:b"]);
    assert!(eventually(SOON, || servers.iter().all(|server| keys(server) == expected)).await);
    assert_eq!(taken.unlock().await.unwrap(), UnlockOutcome::Released);
    assert_eq!(other.unlock().await.unwrap(), UnlockOutcome::Released);
    assert!(eventually(SOON, || servers.iter().all(|server| keys(server).is_empty())).await);

    // A lock on a single resource uses different commands, and those can change once the node has probed the
    // server and cached its scripts. Repeat the cycle to check that every form applies the prefix.
    for _ in 0..3 {
        let lock = prefixed.lock("a", TTL).fenced().await.unwrap();
        assert!(eventually(SOON, || everywhere(&servers, "{locks}:a", Some(lock.token().as_str()))).await);
        let all_keys_have_prefix = |server: &Server| keys(server).iter().all(|key| key.contains("{locks}"));
        assert!(servers.iter().all(all_keys_have_prefix), "{:?}", keys(&servers[0]));
        lock.unlock().await.unwrap();
        let lock = prefixed.lock("a", TTL).await.unwrap();
        assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
        assert!(eventually(SOON, || everywhere(&servers, "{locks}:a", None)).await);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_remain_for_the_minimum_hold_time_after_the_manager_is_dropped() {
    let servers = Server::start_some(3);
    let redlock = manager(&servers).node_timeout(SOON).build().unwrap();
    let lock = redlock.lock("a", Duration::from_secs(5)).min_hold(TTL).await.unwrap();
    let token = lock.token().as_str().to_owned();
    assert_matches!(lock.unlock().await.unwrap(), UnlockOutcome::Kept { .. });
    drop(redlock);
    assert!(eventually(SOON, || everywhere(&servers, "a", Some(&token))).await);
    for server in &servers {
        let left = server.ttl("a").unwrap();
        assert!(left > TTL - SOON && left <= TTL + TTL / 90, "{left:?}");
    }
    let other = manager(&servers).build().unwrap();
    assert!(other.try_lock("a", TTL).await.is_err());

    let lock = other.lock("b", TTL).min_hold(Duration::from_millis(300)).await.unwrap();
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
    assert!(eventually(SOON, || everywhere(&servers, "b", None)).await);
}
