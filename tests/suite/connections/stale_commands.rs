//! Tests that a client library neither sends an abandoned command later nor resends a command by itself. A
//! stale acquire request would create a key that blocks other clients until it expires. The tests kill the
//! server or disrupt a proxy in front of it, and then count the keys and the commands that were sent.

use std::{
    assert_matches,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use redlock_core::{
    BackendErrorKind, Error, LockBackend, Redlock, Resources, TokioRuntime, UnlockOutcome,
    node::{AcquireReply, Release, ReleaseReply},
};
use redlock_tests::{
    harness::adapter::Adapter::{self, Fred, RedisRs},
    harness::proxy::AfterDrop,
    harness::server::{Server, eventually},
    harness::sim_runtime::poll_once,
};
use rstest::rstest;

use crate::connections::{
    requests::{
        MAX_DELAY, SHORT, SOON, TTL, acquire, assert_acquire_fails, assert_locking_works, manager_of,
        proxy_to, token,
    },
    unresponsive::silent_listener,
};

/// Returns the number of keys on the server, after waiting for any stale commands to arrive.
async fn settled_key_count(server: &Server) -> usize {
    // The test cannot observe whether the client library still has commands queued, so it has to sleep.
    tokio::time::sleep(Duration::from_millis(500)).await;
    server.command(&["DBSIZE"])
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_made_during_an_outage_do_not_take_effect_later(#[values(RedisRs, Fred)] adapter: Adapter) {
    let mut server = Server::start();
    let node = adapter.open(&server.url());
    assert_eq!(acquire(&*node, "before", SOON).await.unwrap(), AcquireReply::Granted);
    server.kill();
    for number in 0..30 {
        drop(poll_once(&mut Box::pin(acquire(&*node, &format!("dropped {number}"), SHORT))).await);
        let key = format!("key {number}");
        assert_acquire_fails(&*node, &key, Duration::from_millis(20), BackendErrorKind::Indeterminate).await;
    }
    server.restart();
    assert_eq!(acquire(&*node, "after", SOON).await.unwrap(), AcquireReply::Granted);
    assert_eq!(settled_key_count(&server).await, 1, "only the request after the restart should create a key");
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_abandoned_while_connecting_are_never_sent(#[values(RedisRs, Fred)] adapter: Adapter) {
    let server = Server::start();
    let proxy = proxy_to(&server);
    proxy.hold();
    let node = adapter.open(&proxy.url());
    for number in 0..5 {
        let key = format!("dropped {number}");
        assert!(poll_once(&mut Box::pin(acquire(&*node, &key, SOON))).await.is_pending());
    }
    let mut kept = Box::pin(acquire(&*node, "kept", SOON));
    assert!(poll_once(&mut kept).await.is_pending());
    proxy.release();
    assert_eq!(kept.await.unwrap(), AcquireReply::Granted);
    assert_eq!(settled_key_count(&server).await, 1);
    assert_eq!((proxy.sent(token().as_str()), proxy.connections()), (1, 1));
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_does_not_resend_a_command_after_a_lost_reply(#[values(RedisRs, Fred)] adapter: Adapter) {
    let server = Server::start();
    let proxy = proxy_to(&server);
    let node = adapter.open(&proxy.url());
    assert_eq!(acquire(&*node, "warm", SOON).await.unwrap(), AcquireReply::Granted);
    let sent = proxy.sent(token().as_str());
    proxy.drop_replies(token().as_str(), 1, AfterDrop::Cut);
    assert_acquire_fails(&*node, "a", SOON, BackendErrorKind::Indeterminate).await;
    assert_eq!(proxy.dropped_replies(), 1);
    assert!(server.get("a").is_some(), "the server should have run the command");
    assert_eq!(acquire(&*node, "a", SOON).await.unwrap(), AcquireReply::Granted);
    let (resources, token) = (Resources::from("a"), token());
    let released = node.release(Release::new(&resources, &token, SOON)).await.unwrap();
    assert_eq!(released.reply, ReleaseReply::Removed);
    assert_eq!(settled_key_count(&server).await, 1, "the lost request has run a second time");
    assert_eq!(proxy.sent(token.as_str()), sent + 3, "a command was sent twice");
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_is_acquired_in_one_attempt_despite_a_lost_reply(#[values(RedisRs, Fred)] adapter: Adapter) {
    let server = Server::start();
    let proxy = proxy_to(&server);
    let redlock = adapter.manager_of([proxy.url()]).node_timeout(SOON).build().unwrap();
    redlock.lock("warm", TTL).await.unwrap().unlock().await.unwrap();
    proxy.drop_replies("PX", 1, AfterDrop::Cut);
    let lock =
        redlock.lock("a", TTL).await.expect("the key from the lost request should not block its own client");
    assert_eq!(
        (proxy.dropped_replies(), lock.attempts()),
        (1, 1),
        "the request should be resent within the same attempt"
    );
    assert_eq!(server.get("a").as_deref(), Some(lock.token().as_str()));
    assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
    assert_eq!(server.get("a"), None);
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_connection_times_out_and_leaves_no_stale_keys(#[values(RedisRs, Fred)] adapter: Adapter) {
    let server = Server::start();
    let proxy = proxy_to(&server);
    // Both managers use the same connection. Only the calls that should time out get a short timeout.
    let node = adapter.open(&proxy.url());
    let patient = manager_of([node.clone()]);
    let redlock =
        Redlock::builder(TokioRuntime::current()).node(node).node_timeout(8 * SHORT).build().unwrap();
    patient.lock("warm", TTL).await.unwrap().unlock().await.unwrap();
    proxy.hold();
    let start = Instant::now();
    // The second batch is sent on a connection on which requests have already timed out.
    for batch in [0..3, 3..5] {
        let attempts = batch.map(|number| redlock.try_lock(format!("key {number}"), TTL).into_future());
        for attempt in join_all(attempts).await {
            let failed = attempt.unwrap_err();
            assert_matches!(failed, Error::NoQuorum(_));
            assert!(failed.to_string().contains("no answer within 800 ms"), "{failed}");
        }
    }
    assert!(start.elapsed() < 5 * MAX_DELAY, "{:?}", start.elapsed());
    proxy.release();
    let gone = || server.calls("set") >= 6 && server.command::<usize>(&["DBSIZE"]) == 0;
    assert!(eventually(SOON, gone).await, "{} keys", server.command::<usize>(&["DBSIZE"]));
    assert_locking_works(&patient, std::slice::from_ref(&server)).await;
}

/// A pending release would keep the backend alive, and make it reconnect until the release expires.
#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_manager_frees_a_backend_that_never_connected(#[values(RedisRs, Fred)] adapter: Adapter) {
    let node = adapter.open(&format!("redis://{}", silent_listener()));
    let redlock = Redlock::builder(TokioRuntime::current()).node(node.clone()).node_timeout(SHORT);
    let mut call = redlock.build().unwrap().lock("a", TTL).into_future();
    // Cancelling the call starts the release while the acquire request still waits for a connection.
    assert!(poll_once(&mut call).await.is_pending());
    drop(call);
    assert!(eventually(SOON, || Arc::strong_count(&node) == 1).await);
}

/// The second runtime has no connection, which must not be taken to mean that the request was never sent.
#[rstest]
fn request_that_times_out_on_another_runtime_is_still_released(#[values(RedisRs, Fred)] adapter: Adapter) {
    let server = Server::start();
    let proxy = proxy_to(&server);
    let [first, second] = [(); 2].map(|()| tokio::runtime::Runtime::new().unwrap());
    let mut call = None;
    first.block_on(async {
        let redlock = adapter.manager_of([proxy.url()]).build().unwrap();
        redlock.lock("warm", TTL).acquire_timeout(SOON).await.unwrap().forget();
        proxy.drop_replies("PX", 1, AfterDrop::Keep);
        assert!(
            poll_once(call.insert(redlock.lock("a", TTL).max_attempts(1).into_future())).await.is_pending()
        );
    });
    second.block_on(async {
        call.unwrap().await.unwrap_err();
        assert!(eventually(SOON, || proxy.dropped_replies() == 1 && server.get("a").is_none()).await);
    });
}
