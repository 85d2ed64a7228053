//! The `held` row, which measures the cost of keeping many locks alive: the memory per lock, and the CPU time
//! needed to extend the locks. A worker process holds the locks, so that the other rows do not affect its
//! memory usage. The `capacity` row measures how many locks one process can keep alive.
//!
//! CPU usage grows more slowly than the number of locks, because a busier client writes more requests in each
//! batch.

use std::{
    fs,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use futures_util::{StreamExt, TryStreamExt, stream};
use redlock_core::{
    BackendError, KeepAlive, Lock, LockBackend, Redlock,
    node::{Acquire, AcquireReply, Answer, Extend, Release, ReleaseReply},
};
use serde::{Deserialize, Serialize};

use super::{
    Plan, TTL,
    contender::cpu,
    table::Line,
    urls,
    worker::{Order, Worker},
};
use crate::harness::{adapter::Adapter, server::Server};

/// The cost of holding many locks, as measured by the worker process.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Held {
    /// The resident memory per lock in bytes, not counting the lock's name.
    bytes: f64,
    /// The CPU time used while the locks were held, as a percentage of the elapsed time.
    busy: f64,
}

/// Measures 100,000 locks on stub nodes that grant every request, and 10,000 locks on real servers. Each
/// measurement must outlast the TTL, so this row runs only one round.
pub(crate) fn held(_: &Plan) -> Vec<Line> {
    let order = Order::Hold { locks: 100_000, ttl: Duration::from_secs(30) };
    let many: Held = Worker::start(&[]).call(&order);

    let servers = Server::start_some(3);
    let used = || servers[0].info("memory", "used_memory");
    let (mut worker, used_before) = (Worker::start(&urls(&servers)), used());
    let fewer: Held = worker.call(&Order::Hold { locks: 10_000, ttl: Duration::from_secs(10) });
    let node_bytes = (used() - used_before) / 10_000.0;
    vec![
        Line::new(
            "100,000 locks kept alive: client memory per lock, excluding its name",
            " B",
            vec![many.bytes],
        ),
        Line::new(
            "10,000 locks kept alive, TTL 10 s: client CPU usage, as a share of one core",
            " %",
            vec![fewer.busy],
        ),
        Line::new(
            "10,000 locks kept alive: server memory per lock, including its name",
            " B",
            vec![node_bytes],
        ),
    ]
}

/// Measures the capacity of one process with each adapter. This takes minutes, so the row runs one round.
pub(crate) fn capacity(plan: &Plan) -> Vec<Line> {
    let [redis_rs, fred] = [Adapter::RedisRs, Adapter::Fred].map(|adapter| plan.block_on(most_kept(adapter)));
    vec![
        Line::new("locks that one process keeps alive, TTL 10 s", "", vec![redis_rs as f64]),
        Line::new("locks that one process keeps alive with fred, TTL 10 s", "", vec![fred as f64]),
    ]
}

/// Adds locks in steps of 20,000, up to a million, and returns the highest number that survived for two TTLs.
async fn most_kept(adapter: Adapter) -> usize {
    let servers = Server::start_some(3);
    let redlock = adapter.manager(&servers).build().expect("the list of servers is valid");
    let lock = async |number| redlock.lock(name("lock", number), TTL).await.map(Lock::keep_alive);
    let mut held = Vec::new();
    while held.len() < 1_000_000 {
        let step = stream::iter(held.len()..held.len() + 20_000).map(&lock).buffer_unordered(256);
        let Ok(added) = step.try_collect::<Vec<_>>().await else { break };
        tokio::time::sleep(2 * TTL).await;
        if !held.iter().chain(&added).all(KeepAlive::is_valid) {
            break;
        }
        held.extend(added);
    }
    held.len()
}

/// Acquires `locks` locks, keeps them alive for long enough to be extended at least twice, and returns the
/// cost. The locks are stored in `held`, so that the parent process can measure the servers' memory
/// afterwards.
pub(crate) async fn hold(redlock: &Redlock, locks: usize, ttl: Duration, held: &mut Vec<KeepAlive>) -> Held {
    drop(acquire_many(redlock, "warm-up", 1_000, ttl).await);
    let before = resident_bytes();
    *held = acquire_many(redlock, "lock", locks, ttl).await;
    let (start, cpu_before) = (Instant::now(), cpu());
    tokio::time::sleep(ttl.mul_f64(1.1)).await;
    let busy = (cpu() - cpu_before).as_secs_f64() / start.elapsed().as_secs_f64() * 100.0;
    let bytes = (resident_bytes() - before) / locks as f64 - name("lock", 0).len() as f64;
    assert!(held.iter().all(KeepAlive::is_valid), "every lock is extended in time");
    Held { bytes, busy }
}

async fn acquire_many(redlock: &Redlock, kind: &str, locks: usize, ttl: Duration) -> Vec<KeepAlive> {
    let lock = |number| async move { redlock.lock(name(kind, number), ttl).await.map(Lock::keep_alive) };
    let locks = stream::iter(0..locks).map(lock).buffer_unordered(64);
    locks.map(|lock| lock.expect("the lock is free")).collect().await
}

fn name(kind: &str, number: usize) -> String {
    format!("{kind}:{number:06}")
}

/// Returns the resident memory of this process, in bytes.
pub(crate) fn resident_bytes() -> f64 {
    let pages = fs::read_to_string("/proc/self/statm").expect("the benchmark runs on Linux");
    let pages: f64 = pages.split(' ').nth(1).and_then(|pages| pages.parse().ok()).expect("a number of pages");
    pages * rustix::param::page_size() as f64
}

/// A stub node that grants every request and stores nothing.
#[derive(Debug)]
pub(crate) struct AlwaysGrants;

#[async_trait]
impl LockBackend for AlwaysGrants {
    async fn acquire(&self, _: Acquire<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        Ok(AcquireReply::Granted.into())
    }

    async fn extend(&self, _: Extend<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        Ok(AcquireReply::Granted.into())
    }

    async fn release(&self, _: Release<'_>) -> Result<Answer<ReleaseReply>, BackendError> {
        Ok(ReleaseReply::Removed.into())
    }
}
