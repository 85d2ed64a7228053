//! Very many locks that are kept alive: what one costs in memory, and what extending them costs.

use std::{
    fs,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use futures_util::{StreamExt, stream};
use redlock_core::{
    Acquire, AcquireReply, BackendError, Extend, KeepAlive, Lock, LockBackend, Redlock, Release, ReleaseReply,
};
use serde::{Deserialize, Serialize};

use super::{
    Plan,
    contender::cpu,
    table::Line,
    urls,
    worker::{Order, Worker},
};
use crate::server::Server;

/// What holding them was like.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Held {
    /// Resident bytes of a lock, without its name.
    bytes: f64,
    /// CPU time, in percent of the time that passed.
    busy: f64,
}

/// 100,000 locks with nodes that only grant, and 10,000 on servers. Each takes a while, and so is one round.
pub(crate) fn held(_: &Plan) -> Vec<Line> {
    let order = Order::Hold { locks: 100_000, ttl: Duration::from_secs(30) };
    let many: Held = Worker::start(&[]).ask(&order);

    let servers = Server::start_some(3);
    let used = || servers[0].info("memory", "used_memory");
    let (mut worker, empty) = (Worker::start(&urls(&servers)), used());
    let fewer: Held = worker.ask(&Order::Hold { locks: 10_000, ttl: Duration::from_secs(10) });
    let of_node = (used() - empty) / 10_000.0;
    vec![
        Line::new(
            "100,000 locks kept alive: client memory for each, without its name",
            " B",
            vec![many.bytes],
        ),
        Line::new("10,000 locks kept alive, TTL 10 s: client CPU, of one core", " %", vec![fewer.busy]),
        Line::new("10,000 locks kept alive: memory of a node for each, with its name", " B", vec![of_node]),
    ]
}

/// Takes them, and lets the library extend them at least twice.
pub(crate) async fn hold(redlock: &Redlock, locks: usize, ttl: Duration, held: &mut Vec<KeepAlive>) -> Held {
    drop(take(redlock, "warm-up", 1_000, ttl).await);
    let before = resident();
    *held = take(redlock, "lock", locks, ttl).await;
    let (start, spent) = (Instant::now(), cpu());
    tokio::time::sleep(ttl.mul_f64(1.1)).await;
    let busy = (cpu() - spent).as_secs_f64() / start.elapsed().as_secs_f64() * 100.0;
    let bytes = (resident() - before) / locks as f64 - name("lock", 0).len() as f64;
    assert!(held.iter().all(KeepAlive::is_valid), "every lock is extended in time");
    Held { bytes, busy }
}

async fn take(redlock: &Redlock, kind: &str, locks: usize, ttl: Duration) -> Vec<KeepAlive> {
    let lock = |number| async move { redlock.lock(name(kind, number), ttl).await.map(Lock::keep_alive) };
    let locks = stream::iter(0..locks).map(lock).buffer_unordered(64);
    locks.map(|lock| lock.expect("nobody else wants it")).collect().await
}

fn name(kind: &str, number: usize) -> String {
    format!("{kind}:{number:06}")
}

/// Returns the resident memory of this process, in bytes.
pub(crate) fn resident() -> f64 {
    let pages = fs::read_to_string("/proc/self/statm").expect("Linux");
    let pages: f64 = pages.split(' ').nth(1).and_then(|pages| pages.parse().ok()).expect("a number of pages");
    pages * rustix::param::page_size() as f64
}

/// A node that grants everything and keeps nothing.
#[derive(Debug)]
pub(crate) struct Grants;

#[async_trait]
impl LockBackend for Grants {
    async fn acquire(&self, _: Acquire<'_>) -> Result<AcquireReply, BackendError> {
        Ok(AcquireReply::Granted)
    }

    async fn extend(&self, _: Extend<'_>) -> Result<AcquireReply, BackendError> {
        Ok(AcquireReply::Granted)
    }

    async fn release(&self, _: Release<'_>) -> Result<ReleaseReply, BackendError> {
        Ok(ReleaseReply::Removed)
    }
}
