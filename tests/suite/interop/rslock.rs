//! Runs the interoperability scenarios against the `rslock` crate. Additional tests cover where `rslock`
//! differs from this library: multiple resource names, dropped guards and binary lock tokens.

use std::{
    assert_matches,
    collections::HashMap,
    future::poll_fn,
    pin::pin,
    sync::{
        LazyLock, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use redlock_redis_rs::{
    Error, KeyState, LockBackend, RedisBackend, UnlockOutcome, async_trait, node::Inspect,
};
use redlock_tests::harness::server::Server;
use rslock::{Lock, LockManager};
use tokio::runtime::{Builder, Runtime};

use crate::interop::{Harness, OtherClient, SOON, TTL, acquire_ours, interop_tests};

struct Rslock {
    manager: LockManager,
    held: Mutex<HashMap<u64, Vec<Lock>>>,
    next_id: AtomicU64,
}

impl Rslock {
    async fn connect(servers: &[Server]) -> Self {
        Self { manager: manager(servers).await, held: Mutex::default(), next_id: AtomicU64::new(0) }
    }
}

#[async_trait]
impl OtherClient for Rslock {
    /// Locks the resources one at a time, because `rslock` cannot lock several keys in one call.
    async fn lock(&self, resources: &[&str], ttl: Duration) -> Option<u64> {
        let mut locks = Vec::new();
        for name in resources {
            match without_timeouts(self.manager.lock(*name, ttl)).await {
                Ok(lock) => locks.push(lock),
                Err(_) => {
                    for lock in locks {
                        without_timeouts(self.manager.unlock(&lock)).await;
                    }
                    return None;
                }
            }
        }
        let number = self.next_id.fetch_add(1, Ordering::SeqCst);
        self.held.lock().unwrap().insert(number, locks);
        Some(number)
    }

    async fn extend(&self, lock: u64, ttl: Duration) -> bool {
        let locks = self.held.lock().unwrap().remove(&lock).unwrap();
        let mut extended = Vec::new();
        for lock in &locks {
            if let Ok(lock) = without_timeouts(self.manager.extend(lock, ttl)).await {
                extended.push(lock);
            }
        }
        let all = extended.len() == locks.len();
        self.held.lock().unwrap().insert(lock, extended);
        all
    }

    async fn unlock(&self, lock: u64) {
        let locks = self.held.lock().unwrap().remove(&lock).unwrap();
        for lock in locks {
            without_timeouts(self.manager.unlock(&lock)).await;
        }
    }
}

interop_tests!(Rslock::connect);

/// `rslock` locks `["a", "b"]` as the single key `ab`, so that lock does not exclude our lock on `a` and `b`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rslock_joins_multiple_names_into_one_key() {
    let harness = Harness::start();
    let theirs = manager(&harness.servers).await;
    let held = without_timeouts(theirs.lock(&["a", "b"][..], TTL)).await.unwrap();

    let separate_keys = harness.ours().try_lock(["a", "b"], TTL).await.unwrap();
    let refused = harness.ours().try_lock("ab", TTL).await.unwrap_err();
    assert_matches!(refused, Error::Contended(_));
    assert_eq!(separate_keys.unlock().await.unwrap(), UnlockOutcome::Released);

    without_timeouts(theirs.unlock(&held)).await;
    assert_eq!(acquire_ours(&harness.ours(), "ab").await.unlock().await.unwrap(), UnlockOutcome::Released);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rslock_waits_for_our_lock_and_acquires_it_after_release() {
    let harness = Harness::start();
    let lock = harness.ours().lock("a", TTL).await.unwrap();
    let theirs = manager(&harness.servers).await;
    let waiting = tokio::spawn(async move { without_timeouts(theirs.acquire("a", TTL)).await });
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(!waiting.is_finished(), "rslock did not wait for the lock");

    let start = Instant::now();
    assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
    let guard = waiting.await.unwrap().unwrap();
    assert!(start.elapsed() < SOON, "{:?}", start.elapsed());
    assert_matches!(harness.ours().try_lock("a", TTL).await.unwrap_err(), Error::Contended(_));
    without_timeouts(guard.release()).await;
    assert!(harness.wait_for_no_other_value("a", None).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn our_lock_is_released_on_drop_but_an_rslock_lock_is_not() {
    let harness = Harness::start();
    let ours = harness.ours();
    drop(ours.lock("a", TTL).await.unwrap());
    assert!(harness.wait_for_no_other_value("a", None).await);

    let theirs = manager(&harness.servers).await;
    drop(without_timeouts(theirs.acquire("a", TTL)).await.unwrap());
    let refused = ours.try_lock("a", TTL).await.unwrap_err();
    assert_matches!(refused, Error::Contended(_));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inspect_method_reads_binary_lock_tokens_written_by_rslock() {
    let servers = Server::start_some(3);
    let theirs = manager(&servers).await;
    let held = without_timeouts(theirs.lock("a", TTL)).await.unwrap();
    let node = RedisBackend::open(servers[0].url()).unwrap();
    let states = node.inspect(Inspect::new(&"a".into(), SOON)).await.unwrap();
    let [state @ KeyState::Held { remaining, .. }] = &states.reply[..] else { panic!("{states:?}") };
    assert_eq!(state, &KeyState::held(&held.val, *remaining));
}

/// Returns an `rslock` manager that has connected to all `servers`.
async fn manager(servers: &[Server]) -> LockManager {
    let mut manager = LockManager::new(servers.iter().map(Server::url).collect());
    // The retry count of `rslock` includes the first attempt, so 1 means no retries.
    manager.set_retry(1, Duration::from_millis(20));
    let start = Instant::now();
    for name in (0..).map(|number| format!("warm-up:{number}")) {
        let _ = manager.lock(&*name, TTL).await;
        if servers.iter().all(|server| server.ttl(&name).is_some()) {
            break;
        }
        assert!(start.elapsed() < SOON, "rslock did not connect");
    }
    manager
}

/// Runs a `call` of a connected manager with the timers of an idle runtime, which never fire. `rslock` has no
/// option for the response timeout of redis-rs, and a busy machine can exceed the default of half a second.
async fn without_timeouts<T>(call: impl Future<Output = T>) -> T {
    static IDLE: LazyLock<Runtime> =
        LazyLock::new(|| Builder::new_current_thread().enable_time().build().unwrap());
    let mut call = pin!(call);
    let call = poll_fn(|context| {
        let _timers = IDLE.enter();
        call.as_mut().poll(context)
    });
    tokio::time::timeout(TTL, call).await.expect("rslock hangs")
}
