//! Tests that calls on free names succeed in each of the usual ways of driving many futures from one task.
//!
//! A stream does not poll its calls while its consumer works on a lock, so their attempts are abandoned many
//! times. The calls have no retries, so they depend on repeating those attempts for free.

use std::{cell::Cell, pin::pin, time::Duration};

use futures_util::{
    StreamExt as _,
    future::join_all,
    stream::{self, FuturesUnordered},
};
use redlock_core::{Error, Lock, LockRequest, MemoryBackend, Redlock};
use redlock_tests::harness::{Harness, ms, s};
use rstest::rstest;

use self::{Driver::*, Kind::*};

#[derive(Clone, Copy, Debug)]
enum Kind {
    Plain,
    Fenced,
    Shared,
    Several,
    Any,
    Permit,
}

impl Kind {
    /// Returns a request without retries, for names that no other `number` uses.
    fn request(self, redlock: &Redlock, number: usize) -> LockRequest {
        let (name, other, ttl) = (format!("x:{number}"), format!("y:{number}"), s(10));
        let request = match self {
            Plain => redlock.lock(name, ttl),
            Fenced => redlock.lock(name, ttl).fenced(),
            Shared => redlock.lock(name, ttl).shared(),
            Several => redlock.lock([name, other], ttl),
            Any => redlock.lock_any([name, other], ttl),
            Permit => redlock.semaphore(name, 2).lock(ttl),
        };
        request.retry_count(0)
    }
}

#[derive(Clone, Copy, Debug)]
enum Driver {
    JoinAll,
    Buffered,
    BufferUnordered,
    ForEachConcurrent,
    SelectLoop,
}

impl Driver {
    /// Passes each call's result to `consume`. Except with `JoinAll`, at most `width` calls run at once.
    async fn run<F: Future>(
        self,
        harness: &Harness,
        mut calls: impl Iterator<Item = F>,
        width: usize,
        consume: impl AsyncFn(F::Output),
    ) {
        let call_and_consume = async |call: F| consume(call.await).await;
        match self {
            JoinAll => drop(join_all(calls.map(&call_and_consume)).await),
            Buffered => stream::iter(calls).buffered(width).for_each(|it| consume(it)).await,
            BufferUnordered => stream::iter(calls).buffer_unordered(width).for_each(|it| consume(it)).await,
            ForEachConcurrent => {
                stream::iter(calls).for_each_concurrent(width, &call_and_consume).await;
            }
            SelectLoop => {
                let mut running: FuturesUnordered<_> = calls.by_ref().take(width).collect();
                let mut ticks = pin!(stream::repeat(2_000).then(|millis| harness.sleep(millis)));
                while !running.is_empty() {
                    tokio::select! {
                        biased;
                        // This branch takes longer than the node timeout too.
                        _ = ticks.next() => harness.sleep(900).await,
                        Some(result) = running.next() => {
                            consume(result).await;
                            running.extend(calls.next());
                        }
                    }
                }
            }
        }
    }
}

#[rstest]
fn every_call_on_a_free_name_succeeds(
    #[values(JoinAll, Buffered, BufferUnordered, ForEachConcurrent, SelectLoop)] driver: Driver,
    #[values(Plain, Fenced, Shared, Several, Any, Permit)] kind: Kind,
    #[values(MemoryBackend::delay_requests, MemoryBackend::delay_replies)] delay: fn(
        &MemoryBackend,
        Duration,
    ),
) {
    for (count, width, work_millis) in [(40, 2, 700), (40, 8, 700), (40, 16, 3_000), (300, 256, 30)] {
        Harness::new(3).test(async |harness| {
            harness.nodes.iter().for_each(|node| delay(node, ms(1)));
            let (redlock, acquired) = (harness.redlock(), Cell::new(0));
            let calls = (0..count).map(|number| kind.request(&redlock, number).into_future());
            let consume = async |result: Result<Lock, Error>| {
                let lock = result.unwrap_or_else(|error| panic!("with {width} calls at once: {error}"));
                acquired.set(acquired.get() + 1);
                harness.sleep(work_millis).await;
                lock.unlock().await.unwrap();
            };
            driver.run(harness, calls, width, consume).await;
            assert_eq!(acquired.get(), count);
            harness.sleep(2_000).await;
            harness.assert_idle();
        });
    }
}
