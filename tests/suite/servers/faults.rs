//! Tests locks on real servers that are killed, paused, restarted or flushed. A faulty minority must neither
//! prevent nor delay locking, and a faulty majority must produce a clear error. Many tests also check that a
//! failed attempt leaves no stale key, which would block other clients until it expires.

use std::{
    assert_matches, thread,
    time::{Duration, Instant},
};

use redlock_core::{Error, LossCause, Redlock, UnlockOutcome};
use redlock_tests::harness::server::{Server, eventually, everywhere, manager};

/// A TTL that is long enough that no key expires during a test.
const TTL: Duration = Duration::from_mins(1);
/// The longest time that a test waits for background work, such as a release.
const SOON: Duration = Duration::from_secs(30);
/// The time limit for an operation that must not wait for a faulty node. It is long enough for healthy nodes
/// on a busy machine, but shorter than `NODE_TIMEOUT`.
const QUICK: Duration = Duration::from_secs(15);
const NODE_TIMEOUT: Duration = Duration::from_secs(30);
/// The lock token of another client.
const OTHER_TOKEN: &str = "00112233445566778899aabbccddeeff";

/// Connects the manager to all servers, so that a later fault affects established connections.
async fn warm_up(redlock: &Redlock, servers: &[Server]) {
    redlock.lock("warm up", TTL).await.expect("healthy nodes").forget();
    assert!(eventually(SOON, || servers.iter().all(|server| server.get("warm up").is_some())).await);
}

/// Awaits `future` and checks that it took less than `QUICK`. `what` names the operation in the panic
/// message.
async fn assert_quick<T>(what: &str, future: impl IntoFuture<Output = T>) -> T {
    let start = Instant::now();
    let output = future.await;
    assert!(start.elapsed() < QUICK, "{what} took {:?}", start.elapsed());
    output
}

/// Checks that acquiring, extending, a contended attempt and unlocking each finish within `QUICK`. `healthy`
/// lists the working servers, which must be exactly a quorum.
async fn assert_all_operations_are_quick(redlock: &Redlock, healthy: &[Server]) {
    let mut lock = assert_quick("lock", redlock.try_lock("a", TTL)).await.expect("a quorum is healthy");
    assert_quick("extend", lock.extend(2 * TTL)).await.expect("a quorum is healthy");
    assert!(healthy.iter().all(|server| server.ttl("a") > Some(TTL)));
    assert!(assert_quick("contend", redlock.try_lock("a", TTL)).await.is_err());
    assert_eq!(
        assert_quick("unlock", lock.unlock()).await.expect("a quorum is healthy"),
        UnlockOutcome::Released
    );
    assert!(everywhere(healthy, "a", None), "the release needed every healthy server for its quorum");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_or_paused_minority_does_not_delay_operations() {
    for (killed, stopped) in [(1, 0), (0, 1), (1, 1)] {
        let faulty = killed + stopped;
        let mut servers = Server::start_some(2 * faulty + 1);
        let redlock = manager(&servers).node_timeout(NODE_TIMEOUT).build().unwrap();
        warm_up(&redlock, &servers).await;
        servers[..killed].iter_mut().for_each(Server::kill);
        servers[killed..faulty].iter().for_each(Server::pause);
        assert_all_operations_are_quick(&redlock, &servers[faulty..]).await;
        // Repeat with a new manager, which has never received a reply from the faulty servers.
        let redlock = manager(&servers).node_timeout(NODE_TIMEOUT).build().unwrap();
        assert_all_operations_are_quick(&redlock, &servers[faulty..]).await;
    }
}

/// A node that never connected has received no acquire request, so it has no keys to remove. The manager must
/// not queue releases for it, or `idle` would wait for them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_releases_are_queued_for_a_node_that_never_connected() {
    let mut servers = Server::start_some(3);
    servers[0].kill();
    let redlock = manager(&servers).build().unwrap();
    for _ in 0..100 {
        redlock.try_lock("a", TTL).await.unwrap().unlock().await.unwrap();
    }
    assert_quick("idle", redlock.idle()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn held_lock_is_reported_as_contended_despite_a_dead_minority() {
    let mut servers = Server::start_some(3);
    let redlock = manager(&servers).node_timeout(NODE_TIMEOUT).build().unwrap();
    warm_up(&redlock, &servers).await;
    for server in &servers {
        server.command::<()>(&["SET", "a", OTHER_TOKEN, "NX", "PX", "60000"]);
    }
    servers[0].kill();
    for _ in 0..20 {
        let refused = redlock.try_lock("a", TTL).await.unwrap_err();
        assert_matches!(refused, Error::Contended(_));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn error_lists_every_address_and_cause_when_all_nodes_are_down() {
    let mut servers = Server::start_some(3);
    let redlock = manager(&servers).node_timeout(NODE_TIMEOUT).retry_delay(Duration::from_millis(50));
    let redlock = redlock.retry_jitter(Duration::ZERO).build().unwrap();
    warm_up(&redlock, &servers).await;
    servers.iter_mut().for_each(Server::kill);

    let failed = assert_quick("lock", redlock.lock("a", TTL).retry_count(2)).await.unwrap_err();
    let Error::NoQuorum(report) = &failed else { panic!("{failed}") };
    assert_eq!(report.attempts, 3);
    assert!(servers.iter().all(|server| failed.to_string().contains(&server.address())), "{failed}");
    // Two failures already rule out a quorum, but the attempt must still wait for the third, so that the
    // error gives the cause for every node.
    for _ in 0..10 {
        let failed = redlock.try_lock("a", TTL).await.unwrap_err();
        let replies = failed.report().unwrap().replies.iter();
        assert_eq!(replies.filter(|it| it.to_string().contains("Connection refused")).count(), 3, "{failed}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manager_recovers_when_a_majority_restarts_with_its_data() {
    let mut servers = [(); 3].map(|()| Server::start_durable());
    let redlock = manager(&servers).node_timeout(NODE_TIMEOUT).build().unwrap();
    warm_up(&redlock, &servers).await;
    servers[..2].iter_mut().for_each(Server::kill);
    for _ in 0..3 {
        let failed = redlock.try_lock("a", TTL).await.unwrap_err();
        assert_matches!(failed, Error::NoQuorum(_));
    }
    servers[..2].iter_mut().for_each(Server::restart);
    let lock = assert_quick("lock", redlock.lock("a", TTL).retry_count(1)).await.unwrap();
    assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
    assert!(eventually(SOON, || everywhere(&servers, "a", None)).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn extending_a_lock_recreates_its_key_on_a_node_that_lost_it() {
    let mut servers = Server::start_some(3);
    let redlock = manager(&servers).build().unwrap();
    let mut lock = redlock.lock(["a", "b"], TTL).await.unwrap();
    let token = lock.token().as_str().to_owned();
    assert!(eventually(SOON, || everywhere(&servers, "a", Some(&token))).await);

    servers[0].command::<()>(&["FLUSHALL"]);
    lock.extend(2 * TTL).await.unwrap();
    for name in ["a", "b"] {
        assert!(
            eventually(SOON, || everywhere(&servers, name, Some(&token))).await,
            "not restored after FLUSHALL"
        );
    }
    assert!(servers[0].ttl("a") > Some(TTL));

    servers[1].restart_empty();
    assert_eq!(servers[1].get("a"), None);
    let mut extensions = 0;
    while servers[1].get("a").is_none() {
        extensions += 1;
        assert!(extensions <= 3, "the key was not restored on the restarted node");
        lock.extend(2 * TTL).await.unwrap();
        eventually(Duration::from_secs(1), || servers[1].get("a").is_some()).await;
    }
    assert!(everywhere(&servers, "a", Some(&token)) && everywhere(&servers, "b", Some(&token)));
    assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
    assert!(eventually(SOON, || everywhere(&servers, "a", None)).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_survives_a_restart_of_servers_with_persistence() {
    let mut servers = Server::start_some_with(3, &["--appendonly", "yes", "--appendfsync", "always"]);
    let redlock = manager(&servers).build().unwrap();
    let mut lock = redlock.lock("a", TTL).await.unwrap();
    let token = lock.token().as_str().to_owned();
    assert!(eventually(SOON, || everywhere(&servers, "a", Some(&token))).await);

    servers.iter_mut().for_each(Server::restart);
    assert!(everywhere(&servers, "a", Some(&token)));
    assert!(servers.iter().all(|server| server.ttl("a").unwrap() <= TTL));
    assert_matches!(redlock.try_lock("a", TTL).await, Err(Error::Contended(_)));
    lock.extend(2 * TTL).await.unwrap();
    assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
    assert!(eventually(SOON, || everywhere(&servers, "a", None)).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unlock_reports_whether_the_lock_survived_a_flush_command() {
    let servers = Server::start_some(3);
    let redlock = manager(&servers).build().unwrap();
    for (flush, found) in [
        (["SCRIPT", "FLUSH"], Ok(UnlockOutcome::Released)),
        (["FLUSHALL", "SYNC"], Err(Some(LossCause::KeysGone))),
    ] {
        let lock = redlock.lock("a", TTL).await.unwrap();
        let token = lock.token().as_str().to_owned();
        assert!(eventually(SOON, || everywhere(&servers, "a", Some(&token))).await);
        for server in &servers {
            server.command::<()>(&flush);
        }
        let unlocked = assert_quick("unlock", lock.unlock()).await;
        assert_eq!(unlocked.map_err(|error| error.loss_cause()), found, "{flush:?}");
        assert!(eventually(SOON, || everywhere(&servers, "a", None)).await, "{flush:?}");
    }
}

/// The extension must neither restore the deleted keys nor delete the remaining key. That key is removed only
/// when the holder unlocks or drops the lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn extension_reports_lost_when_a_majority_lost_the_key() {
    let servers = Server::start_some(3);
    let redlock = manager(&servers).build().unwrap();
    for unlock in [true, false] {
        let mut lock = redlock.lock("a", TTL).await.unwrap();
        let token = lock.token().as_str().to_owned();
        assert!(eventually(SOON, || everywhere(&servers, "a", Some(&token))).await);
        for server in &servers[..2] {
            server.command::<()>(&["DEL", "a"]);
        }
        for _ in 0..2 {
            let lost = lock.extend(TTL).await.unwrap_err();
            assert_matches!(lost, Error::Lost(_));
        }
        assert!(!lock.is_valid());
        redlock.lock("behind", TTL).await.unwrap().forget();
        assert!(eventually(SOON, || servers.iter().all(|server| server.get("behind").is_some())).await);
        assert!(everywhere(&servers[..2], "a", None), "the keys of a lost lock were restored");
        assert!(everywhere(&servers[2..], "a", Some(&token)), "the key was deleted before the unlock");
        if unlock {
            assert_matches!(lock.unlock().await, Err(Error::Lost(_)));
        } else {
            drop(lock);
        }
        assert!(eventually(SOON, || everywhere(&servers, "a", None)).await);
        for server in &servers {
            server.command::<()>(&["DEL", "behind"]);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelling_an_acquire_in_flight_leaves_no_key() {
    let servers = Server::start_some(3);
    let redlock = manager(&servers).node_timeout(TTL).build().unwrap();
    warm_up(&redlock, &servers).await;
    servers[1].command::<()>(&["SET", "a", OTHER_TOKEN, "NX", "PX", "60000"]);
    let sets = servers[0].calls("set");
    servers[0].pause();

    let request = tokio::spawn(redlock.lock("a", TTL).into_future());
    assert!(eventually(SOON, || servers[2].get("a").is_some()).await);
    assert!(!request.is_finished(), "the attempt should still be waiting for the paused node");
    request.abort();
    assert!(request.await.unwrap_err().is_cancelled());

    assert!(eventually(SOON, || everywhere(&servers[2..], "a", None)).await);
    servers[0].resume();
    let removed = || servers[0].calls("set") > sets && servers[0].get("a").is_none();
    assert!(eventually(SOON, removed).await, "the late SET left a stale key");
    assert!(everywhere(&servers[1..2], "a", Some(OTHER_TOKEN)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_lock_is_released_in_the_background_from_any_thread() {
    let servers = Server::start_some(3);
    let redlock = manager(&servers).build().unwrap();
    for own_thread in [false, true] {
        for kept_alive in [false, true] {
            let lock = redlock.lock("a", TTL).await.unwrap();
            assert!(eventually(SOON, || servers.iter().all(|server| server.get("a").is_some())).await);
            let held: Box<dyn Send> = if kept_alive { Box::new(lock.keep_alive()) } else { Box::new(lock) };
            if own_thread {
                thread::spawn(move || drop(held)).join().expect("no panic without a runtime");
            } else {
                drop(held);
            }
            assert!(eventually(SOON, || everywhere(&servers, "a", None)).await, "{own_thread} {kept_alive}");
        }
    }
}
