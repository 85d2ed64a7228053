//! Tests that this library and other Redlock clients exclude each other when they share the same servers.
//! This file defines the scenarios, and `interop_tests!` runs them against each client in `bare.rs`,
//! `rslock.rs` and `node.rs`. Throughout these tests, "ours" means this library and "theirs" means the other
//! client.

mod bare;
mod node;
mod rslock;

use std::{
    assert_matches,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use redlock_redis_rs::{Error, Lock, Redlock, UnlockOutcome, async_trait};
use redlock_tests::harness::server::{Server, eventually, manager};

/// A client of another Redlock implementation, wrapped so that the scenarios can drive it.
#[async_trait]
pub(crate) trait OtherClient: Send + Sync {
    /// Makes one attempt to lock all `resources`. Returns an ID for the lock, or `None` if the attempt
    /// failed.
    async fn lock(&self, resources: &[&str], ttl: Duration) -> Option<u64>;

    /// Extends the lock with the given ID, and returns `true` if a quorum confirmed the extension.
    async fn extend(&self, lock: u64, ttl: Duration) -> bool;

    async fn unlock(&self, lock: u64);
}

/// The three servers that both clients use, with helpers for inspecting their keys.
pub(crate) struct Harness {
    pub(crate) servers: Vec<Server>,
}

impl Harness {
    pub(crate) fn start() -> Self {
        Self { servers: Server::start_some(3) }
    }

    /// Builds a lock manager of this library, with a node timeout that is long enough for a busy machine.
    pub(crate) fn ours(&self) -> Redlock {
        manager(&self.servers)
            .node_timeout(SOON)
            .retry_delay(Duration::from_millis(20))
            .retry_jitter(Duration::from_millis(15))
            .build()
            .unwrap()
    }

    fn values(&self, key: &str) -> Vec<Option<Vec<u8>>> {
        self.servers.iter().map(|server| server.command(&["GET", key])).collect()
    }

    /// Returns the value that a majority of the servers store at `key`, if there is such a value.
    pub(crate) fn quorum_value(&self, key: &str) -> Option<Vec<u8>> {
        let values = self.values(key);
        let count = |value: &Option<Vec<u8>>| values.iter().filter(|other| *other == value).count();
        values.iter().find(|value| value.is_some() && count(value) >= 2).cloned().flatten()
    }

    /// Waits until every server has both `keys`. Returns `false` if that takes longer than `SOON`.
    pub(crate) async fn wait_for_keys(&self, keys: [&str; 2]) -> bool {
        eventually(SOON, || keys.iter().all(|key| self.values(key).iter().all(Option::is_some))).await
    }

    /// Waits until `key` is either absent or equal to `value` on every server. With `None`, this waits until
    /// the key is gone everywhere. Returns `false` if that takes longer than `SOON`.
    pub(crate) async fn wait_for_no_other_value(&self, key: &str, value: Option<&[u8]>) -> bool {
        let is_allowed = |found: Option<Vec<u8>>| found.is_none() || found.as_deref() == value;
        eventually(SOON, || self.values(key).into_iter().all(is_allowed)).await
    }
}

/// Defines one test per scenario for another implementation. `$connect` is an async function that takes the
/// servers and returns an `OtherClient`.
macro_rules! interop_tests {
    ($connect:expr) => {
        $crate::interop::interop_tests! { $connect =>
            foreign_lock_fails_our_attempts_immediately_without_leftover_keys
            other_client_cannot_acquire_a_lock_we_hold
            multi_resource_locks_are_all_or_nothing_for_both_clients
            unlocking_an_expired_lock_does_not_affect_the_new_holder
            mixed_clients_lose_no_updates_under_contention
            foreign_locks_and_our_shared_locks_exclude_each_other
        }
    };
    ($connect:expr => $($scenario:ident)*) => { $(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $scenario() {
            let harness = $crate::interop::Harness::start();
            let theirs = std::sync::Arc::new(($connect)(&harness.servers).await);
            $crate::interop::$scenario(&harness, theirs).await;
        }
    )* };
}
pub(crate) use interop_tests;

pub(crate) async fn foreign_lock_fails_our_attempts_immediately_without_leftover_keys(
    harness: &Harness,
    theirs: Arc<dyn OtherClient>,
) {
    let ours = harness.ours();
    let held = theirs.lock(&["a"], TTL).await.expect("the resource is free");
    assert!(eventually(SOON, || harness.quorum_value("a").is_some()).await);
    let value = harness.quorum_value("a");

    for attempt in 0..10 {
        let refused = ours.try_lock("a", TTL).await.unwrap_err();
        assert_matches!(&refused, Error::Contended(report) if report.attempts == 1);
        assert!(theirs.extend(held, TTL).await, "after attempt {attempt}");
    }
    assert!(
        harness.wait_for_no_other_value("a", value.as_deref()).await,
        "our failed attempts left a key behind"
    );
    assert_eq!(harness.quorum_value("a"), value, "the other client's key was changed");

    theirs.unlock(held).await;
    let lock = acquire_ours(&ours, "a").await;
    assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
}

pub(crate) async fn other_client_cannot_acquire_a_lock_we_hold(
    harness: &Harness,
    theirs: Arc<dyn OtherClient>,
) {
    let mut lock = harness.ours().lock("a", TTL).await.unwrap();
    let token = lock.token().as_str().as_bytes().to_vec();

    let stop = Arc::new(AtomicBool::new(false));
    let contender = tokio::spawn({
        let (theirs, stop) = (theirs.clone(), stop.clone());
        async move {
            let mut attempts = 0;
            while attempts < 10 || !stop.load(Ordering::SeqCst) {
                assert_eq!(theirs.lock(&["a"], TTL).await, None, "attempt {attempts}");
                attempts += 1;
            }
        }
    });
    for iteration in 2..=10 {
        lock.extend(TTL * iteration).await.unwrap();
        assert!(lock.remaining() > TTL * (iteration - 1), "{:?}", lock.remaining());
    }
    stop.store(true, Ordering::SeqCst);
    contender.await.unwrap();
    assert!(
        harness.wait_for_no_other_value("a", Some(&token)).await,
        "the other client's failed attempts left a key behind"
    );
    assert_eq!(harness.quorum_value("a"), Some(token), "our key was changed");

    assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
    let held = acquire_theirs(&*theirs, "a").await;
    assert!(harness.ours().try_lock("a", TTL).await.is_err());
    theirs.unlock(held).await;
    assert!(harness.wait_for_no_other_value("a", None).await);
}

pub(crate) async fn multi_resource_locks_are_all_or_nothing_for_both_clients(
    harness: &Harness,
    theirs: Arc<dyn OtherClient>,
) {
    let ours = harness.ours();
    for names in [["a", "b"], ["b", "a"]] {
        let held = theirs.lock(&names, TTL).await.expect("the resources are free");
        for overlapping in [["b", "c"], ["c", "a"], ["a", "b"], ["b", "a"]] {
            let refused = ours.try_lock(overlapping, TTL).await.unwrap_err();
            assert_matches!(refused, Error::Contended(_), "{names:?}, {overlapping:?}");
        }
        assert!(
            harness.wait_for_no_other_value("c", None).await,
            "{names:?}: our failed attempts left a key behind"
        );
        let disjoint_lock = ours.try_lock(["d", "c"], TTL).await.unwrap();
        assert!(theirs.extend(held, TTL).await, "{names:?}");
        theirs.unlock(held).await;
        assert_eq!(disjoint_lock.unlock().await.unwrap(), UnlockOutcome::Released);

        let lock = acquire_ours(&ours, names).await;
        let token = lock.token().as_str().as_bytes();
        for overlapping in [&["b", "c"][..], &["c", "a"], &["a", "b"], &["b", "a"], &["b"]] {
            assert_eq!(theirs.lock(overlapping, TTL).await, None, "{names:?}, {overlapping:?}");
        }
        assert!(
            harness.wait_for_no_other_value("c", None).await,
            "{names:?}: the other client's failed attempts left a key behind"
        );
        for name in names {
            assert_eq!(harness.quorum_value(name).as_deref(), Some(token), "{names:?}");
        }
        assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
        for name in ["a", "b", "c", "d"] {
            assert!(harness.wait_for_no_other_value(name, None).await, "key {name} was not deleted");
        }
    }
}

pub(crate) async fn unlocking_an_expired_lock_does_not_affect_the_new_holder(
    harness: &Harness,
    theirs: Arc<dyn OtherClient>,
) {
    let ours = harness.ours();
    let start = Instant::now();
    let late = acquire_theirs_with_ttl(&*theirs, "a", SHORT_TTL).await;
    let lock = acquire_ours(&ours, "a").await;
    assert!(
        start.elapsed() > SHORT_TTL - CLOCK_TOLERANCE,
        "the other client's lock expired after only {:?}",
        start.elapsed()
    );
    let token = lock.token().as_str().as_bytes().to_vec();
    theirs.unlock(late).await;
    assert_eq!(harness.quorum_value("a"), Some(token), "their late unlock removed our key");
    assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);

    let start = Instant::now();
    let late = acquire_ours_with_ttl(&ours, "a", SHORT_TTL).await;
    let held = acquire_theirs(&*theirs, "a").await;
    assert!(
        start.elapsed() > SHORT_TTL - CLOCK_TOLERANCE,
        "our lock expired after only {:?}",
        start.elapsed()
    );
    assert!(!late.is_valid());
    let value = harness.quorum_value("a");
    assert!(value.is_some());
    assert_matches!(late.unlock().await, Err(Error::Lost(_)));
    assert_eq!(harness.quorum_value("a"), value, "our late unlock removed their key");
    assert!(theirs.extend(held, TTL).await);
    theirs.unlock(held).await;
}

pub(crate) async fn mixed_clients_lose_no_updates_under_contention(
    harness: &Harness,
    theirs: Arc<dyn OtherClient>,
) {
    let counter = Arc::new(Counter::default());
    let mut tasks = Vec::new();
    for _ in 0..CONTENDERS {
        let (ours, shared_counter) = (harness.ours(), counter.clone());
        tasks.push(tokio::spawn(async move {
            for iteration in 0..ITERATIONS {
                let mut lock = acquire_ours(&ours, "counter").await;
                shared_counter.update().await;
                if iteration % 2 == 0 {
                    lock.extend(TTL).await.unwrap();
                    shared_counter.update().await;
                }
                assert!(lock.is_valid());
                assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
            }
        }));
        let (theirs, shared_counter) = (theirs.clone(), counter.clone());
        tasks.push(tokio::spawn(async move {
            for iteration in 0..ITERATIONS {
                let held = acquire_theirs(&*theirs, "counter").await;
                shared_counter.update().await;
                if iteration % 2 == 0 {
                    assert!(theirs.extend(held, TTL).await);
                    shared_counter.update().await;
                }
                theirs.unlock(held).await;
            }
        }));
    }
    for task in tasks {
        task.await.unwrap();
    }
    let updates = 2 * CONTENDERS * (ITERATIONS + ITERATIONS / 2);
    assert_eq!(counter.value.load(Ordering::SeqCst), updates, "an update was lost");
}

pub(crate) async fn foreign_locks_and_our_shared_locks_exclude_each_other(
    harness: &Harness,
    theirs: Arc<dyn OtherClient>,
) {
    let [reading, max_other_readers] = [(); 2].map(|()| Arc::new(AtomicU32::new(0)));
    let [writing, done] = [(); 2].map(|()| Arc::new(AtomicBool::new(false)));
    let mut readers = Vec::new();
    for number in 0..CONTENDERS {
        let (ours, reading, max_other_readers) = (harness.ours(), reading.clone(), max_other_readers.clone());
        let (writing, done) = (writing.clone(), done.clone());
        readers.push(tokio::spawn(async move {
            while !done.load(Ordering::SeqCst) {
                let request =
                    ours.lock("index", TTL).shared().retry_forever().acquire_timeout(ACQUIRE_TIMEOUT);
                let lock = request.await.unwrap();
                max_other_readers.fetch_max(reading.fetch_add(1, Ordering::SeqCst), Ordering::SeqCst);
                for _ in 0..3 {
                    assert!(
                        !writing.load(Ordering::SeqCst),
                        "the other client holds the lock during our read"
                    );
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
                reading.fetch_sub(1, Ordering::SeqCst);
                assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
                // The other client cannot block new readers while it waits, so it can only acquire the lock
                // when no reader holds it. Pause to create such gaps.
                tokio::time::sleep(Duration::from_millis(u64::from(20 + 7 * number))).await;
            }
        }));
    }
    let start = Instant::now();
    let mut writes = 0;
    while (writes < ITERATIONS || max_other_readers.load(Ordering::SeqCst) == 0)
        && start.elapsed() < ACQUIRE_TIMEOUT
    {
        let held = acquire_theirs(&*theirs, "index").await;
        writing.store(true, Ordering::SeqCst);
        for _ in 0..3 {
            assert_eq!(
                reading.load(Ordering::SeqCst),
                0,
                "a reader holds the lock during the other client's write"
            );
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        writing.store(false, Ordering::SeqCst);
        theirs.unlock(held).await;
        writes += 1;
    }
    done.store(true, Ordering::SeqCst);
    for reader in readers {
        reader.await.unwrap();
    }
    assert!(writes >= ITERATIONS, "{writes} writes");
    assert!(max_other_readers.load(Ordering::SeqCst) > 0, "the readers never held the lock concurrently");
}

/// The shared state that the lock protects. `update` is a deliberately non-atomic increment that panics if
/// two updates overlap.
#[derive(Default)]
struct Counter {
    value: AtomicU32,
    busy: AtomicBool,
}

impl Counter {
    async fn update(&self) {
        assert!(!self.busy.swap(true, Ordering::SeqCst), "two clients hold the lock at once");
        let seen = self.value.load(Ordering::SeqCst);
        tokio::time::sleep(Duration::from_millis(1)).await;
        self.value.store(seen + 1, Ordering::SeqCst);
        self.busy.store(false, Ordering::SeqCst);
    }
}

/// Waits until `resources` are free and acquires them with this library.
pub(crate) async fn acquire_ours(ours: &Redlock, resources: impl Into<redlock_redis_rs::Resources>) -> Lock {
    acquire_ours_with_ttl(ours, resources, TTL).await
}

async fn acquire_ours_with_ttl(
    ours: &Redlock,
    resources: impl Into<redlock_redis_rs::Resources>,
    ttl: Duration,
) -> Lock {
    ours.lock(resources, ttl).retry_forever().acquire_timeout(ACQUIRE_TIMEOUT).await.unwrap()
}

/// Retries until the other client acquires `resource`, and returns the lock's ID.
async fn acquire_theirs(theirs: &dyn OtherClient, resource: &str) -> u64 {
    acquire_theirs_with_ttl(theirs, resource, TTL).await
}

async fn acquire_theirs_with_ttl(theirs: &dyn OtherClient, resource: &str, ttl: Duration) -> u64 {
    let start = Instant::now();
    let mut delay = Duration::from_millis(5);
    loop {
        if let Some(lock) = theirs.lock(&[resource], ttl).await {
            return lock;
        }
        assert!(start.elapsed() < ACQUIRE_TIMEOUT, "the other client never acquired the lock");
        // Vary the delay, so that clients that split the vote do not keep retrying at the same moment.
        delay = Duration::from_millis(5 + (delay.as_millis() as u64 * 7 + 3) % 31);
        tokio::time::sleep(delay).await;
    }
}

/// A TTL that is long enough that no key expires during a test.
pub(crate) const TTL: Duration = Duration::from_mins(1);
/// A TTL that is short enough for a test to wait until the lock expires.
const SHORT_TTL: Duration = Duration::from_secs(1);
/// The allowed difference between a TTL as the servers measure it and as the test measures it.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(50);
/// The time limit for requests and background work that are expected to finish promptly.
pub(crate) const SOON: Duration = Duration::from_secs(10);
/// The time limit for acquiring a lock for which many clients compete.
const ACQUIRE_TIMEOUT: Duration = Duration::from_mins(2);
/// The number of competing tasks per implementation.
const CONTENDERS: u32 = 3;
/// The number of times that each competing writer acquires the lock.
const ITERATIONS: u32 = 10;
