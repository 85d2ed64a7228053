//! Helpers that the connection tests share. Most of them send a request directly to one node, so that the
//! lock manager's timeouts and retries cannot hide how the node behaves. The others build a lock manager and
//! check that basic locking works.

use std::{
    assert_matches,
    error::Error as StdError,
    slice, thread,
    time::{Duration, Instant},
};

use redlock_core::{
    BackendError, BackendErrorKind, Error, LockBackend, Redlock, Resources, Token, TokioRuntime,
    UnlockOutcome,
    node::{Acquire, AcquireReply},
};
use redlock_tests::{
    harness::proxy::Proxy,
    harness::server::{Server, eventually, everywhere},
};

pub(crate) const TTL: Duration = Duration::from_mins(1);
/// The time limit for requests and background work that are expected to finish promptly.
pub(crate) const SOON: Duration = Duration::from_secs(10);
/// A generous upper bound on how long a busy machine can delay a request that should end within 100 ms.
pub(crate) const MAX_DELAY: Duration = Duration::from_secs(8);
/// The timeout for requests that are expected to time out. Tests also use it as a brief pause.
pub(crate) const SHORT: Duration = Duration::from_millis(100);

pub(crate) fn token() -> Token {
    "00112233445566778899aabbccddeeff".parse().expect("a token")
}

/// Sends one acquire request for `key` to `node`, always with the same lock token.
pub(crate) async fn acquire(
    node: &(impl LockBackend + ?Sized),
    key: &str,
    timeout: Duration,
) -> Result<AcquireReply, BackendError> {
    node.acquire(Acquire::new(&Resources::from(key), &token(), TTL, timeout)).await.map(|answer| answer.reply)
}

/// Asserts that an acquire request fails with an error of the given `kind`, at most `MAX_DELAY` after its
/// `timeout`. Returns the error.
pub(crate) async fn assert_acquire_fails(
    node: &(impl LockBackend + ?Sized),
    key: &str,
    timeout: Duration,
    kind: BackendErrorKind,
) -> BackendError {
    let start = Instant::now();
    let error = acquire(node, key, timeout).await.expect_err("the request should fail");
    assert_eq!(error.kind(), kind, "{error}: {:?}", error.source());
    assert!(start.elapsed() < timeout + MAX_DELAY, "{error} took {:?}", start.elapsed());
    error
}

/// Asserts that two consecutive requests to an unresponsive node time out instead of hanging.
pub(crate) async fn assert_times_out(node: &(impl LockBackend + ?Sized)) {
    for _ in 0..2 {
        assert_acquire_fails(node, "a", SHORT, BackendErrorKind::Indeterminate).await;
    }
}

/// Asserts that `redlock` can acquire, extend and release a lock on `servers`, and that a second attempt
/// fails while the lock is held.
pub(crate) async fn assert_locking_works(redlock: &Redlock, servers: &[Server]) {
    let mut lock = redlock.lock("a", TTL).await.expect("all nodes are healthy");
    let token = lock.token().as_str().to_owned();
    assert!(eventually(SOON, || everywhere(servers, "a", Some(&token))).await);
    let refused = redlock.try_lock("a", TTL).await.expect_err("the lock is already held");
    assert_matches!(refused, Error::Contended(_));
    lock.extend(2 * TTL).await.expect("all nodes are healthy");
    assert_eq!(lock.unlock().await.expect("all nodes are healthy"), UnlockOutcome::Released);
    assert!(eventually(SOON, || everywhere(servers, "a", None)).await);
}

/// Runs `assert_locking_works` with a lock manager whose only node is `node`.
pub(crate) async fn assert_single_node_works(node: impl LockBackend, server: &Server) {
    assert_locking_works(&manager_of([node]), slice::from_ref(server)).await;
}

pub(crate) fn manager_of<B: LockBackend>(nodes: impl IntoIterator<Item = B>) -> Redlock {
    Redlock::builder(TokioRuntime::current())
        .nodes(nodes)
        .node_timeout(SOON)
        .build()
        .expect("the list of nodes is valid")
}

/// Starts a proxy in front of `server`. This uses a separate thread because the proxy blocks on its own tokio
/// runtime while it starts, which is not allowed inside an async test.
pub(crate) fn proxy_to(server: &Server) -> Proxy {
    thread::scope(|scope| scope.spawn(|| Proxy::to(server)).join()).expect("a proxy")
}

/// Returns a lock manager over callers' redis-rs connections. They hide their addresses, so a new server
/// would otherwise wait.
pub(crate) fn trusting_manager_of<B: LockBackend>(nodes: impl IntoIterator<Item = B>) -> Redlock {
    let builder = Redlock::builder(TokioRuntime::current()).nodes(nodes).trust_restarted_servers();
    builder.node_timeout(SOON).build().expect("the list of nodes is valid")
}
