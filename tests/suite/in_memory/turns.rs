//! Tests that a lock manager's wait queue always moves on to the next call.
//!
//! Calls of one manager that want the same lock wait in a queue, and normally only the call whose turn it is
//! contacts the nodes. The turn must pass to the next call when the lock is released or expires, and when the
//! call ahead panics, is cancelled or is no longer polled.

use std::{
    assert_matches,
    future::{Future, IntoFuture, poll_fn},
    mem,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::Pin,
    task::Poll,
};

use redlock_core::{Error, Lock, MemoryBackend};
use redlock_tests::{
    harness::sim_runtime::poll_once,
    harness::{Harness, ms, s},
};

use crate::in_memory::queue::{assert_queues_empty, queued, request_without_polling, task};

/// The ways in which a holder can give up a lock, each with the time in milliseconds for which the keys stay
/// on the nodes. Zero means that they are removed at once, and 10,000 that they stay for the whole TTL.
const WAYS_TO_END: [(&str, u64); 9] = [
    ("unlock", 0),
    ("a dropped unlock", 0),
    ("drop", 0),
    ("lost", 0),
    ("guard", 0),
    ("guard, unlocked", 0),
    ("forget", 10_000),
    ("parts", 10_000),
    ("leak", 10_000),
];

/// Gives up `lock` in the way that `how` names. Returns a lost lock, so that the caller can check that the
/// queue moves on before the lock is dropped.
async fn end_lock(harness: &Harness, how: &str, mut lock: Lock) -> Option<Lock> {
    match how {
        "unlock" => drop(lock.unlock().await.unwrap()),
        "a dropped unlock" => {
            let mut unlock = Box::pin(lock.unlock());
            assert!(poll_once(&mut unlock).await.is_pending());
        }
        "drop" => drop(lock),
        "lost" => {
            harness.nodes.iter().for_each(MemoryBackend::clear);
            assert_matches!(lock.extend(s(10)).await, Err(Error::Lost(_)));
            return Some(lock);
        }
        "guard" => drop(lock.keep_alive()),
        "guard, unlocked" => drop(lock.keep_alive().unlock().await.unwrap()),
        "forget" => lock.forget(),
        "parts" => drop(lock.into_parts()),
        "leak" => mem::forget(lock),
        _ => unreachable!("{how}"),
    }
    None
}

#[test]
fn next_queued_call_acquires_no_matter_how_the_previous_lock_ends() {
    for (how, keys_remain_ms) in WAYS_TO_END {
        let harness = Harness::new(3);
        harness.run(async {
            harness.nodes.iter().for_each(|node| node.delay_replies(ms(2)));
            let redlock = harness.redlock();
            let held = redlock.lock("x", s(10)).await.unwrap();
            let request = redlock.lock("x", s(10)).retry_forever().retry_delay(ms(100)).retry_jitter(ms(0));
            let waiter = task(&harness, queued(request).await);
            let requests = harness.requests()[0];
            harness.sleep(900).await;
            assert_eq!(harness.requests()[0], requests, "{how}: a queued call should send no requests");
            let start = harness.now();
            let lost_lock = end_lock(&harness, how, held).await;
            let lock = waiter.await.unwrap();
            let took = harness.now() - start;
            if keys_remain_ms == 0 {
                assert_eq!(lock.attempts(), 1, "{how}");
                // The manager has held the lock for more than half a second, so it first backs off for five
                // round trips to give other processes a chance.
                assert!(took <= ms(2 + 2 + 5 * 2), "{how}: {took:?}");
            } else {
                // The keys stay on the nodes until their TTL expires. The waiter acquires the lock within
                // about one retry delay of that time.
                assert!(
                    (ms(keys_remain_ms - 910)..ms(keys_remain_ms - 900 + 110)).contains(&took),
                    "{how}: {took:?}"
                );
            }
            drop(lost_lock);
            lock.unlock().await.unwrap();
            harness.sleep(50).await;
            if how != "leak" {
                assert_queues_empty(&redlock);
            }
        });
    }
}

#[test]
fn queued_call_proceeds_exactly_when_the_current_lock_stops_being_valid() {
    for extended in [false, true] {
        let harness = Harness::new(3);
        harness.run(async {
            let redlock = harness.redlock();
            let mut held = redlock.lock("x", s(10)).await.unwrap();
            let call = queued(request_without_polling(&redlock, "x")).await;
            let waiter = task(&harness, call);
            harness.sleep(1_000).await;
            if extended {
                held.extend(s(20)).await.unwrap();
            }
            let (deadline, requests) = (harness.now() + held.remaining(), harness.requests()[0]);
            // Another client deletes the keys. Neither the holder nor the queued call notices.
            harness.nodes.iter().for_each(MemoryBackend::clear);
            let lock = waiter.await.unwrap();
            assert_eq!(harness.now(), deadline);
            assert_eq!((lock.attempts(), harness.requests()[0]), (1, requests + 1));
            drop(held);
            assert!(lock.is_valid());
            lock.unlock().await.unwrap();
            harness.sleep(1).await;
            assert_queues_empty(&redlock);
        });
    }
}

#[test]
fn next_queued_call_acquires_after_the_holder_panics() {
    let harness = Harness::new(3);
    harness.run(async {
        let redlock = harness.redlock();
        let mut using = redlock
            .using("x", s(10), |_| async {
                tokio::task::yield_now().await;
                panic!("the routine is wrong");
            })
            .into_future();
        let mut call = None;
        let panicked = loop {
            let polled = poll_fn(|cx| {
                let poll = catch_unwind(AssertUnwindSafe(|| Pin::new(&mut using).poll(cx)));
                Poll::Ready(poll.is_err())
            });
            if polled.await {
                break true;
            }
            if call.is_none() {
                call = Some(queued(request_without_polling(&redlock, "x")).await);
            }
        };
        assert!(panicked);
        let lock = call.unwrap().await.unwrap();
        assert_eq!(lock.attempts(), 1);
        lock.unlock().await.unwrap();
        assert_queues_empty(&redlock);
    });
}

/// Cancels the first waiter at different times: while it is queued, when its turn comes, and during its
/// attempt. Any keys that it has written must not make the second waiter's attempt fail.
#[test]
fn cancelled_waiter_does_not_delay_the_next_queued_call() {
    for after in 0..40 {
        let harness = Harness::new(3);
        harness.run(async {
            harness.nodes.iter().for_each(|node| node.delay_replies(ms(10)));
            let redlock = harness.redlock();
            let held = redlock.lock("x", s(10)).await.unwrap();
            let first = queued(request_without_polling(&redlock, "x")).await;
            let waiter = task(&harness, queued(request_without_polling(&redlock, "x")).await);
            let cancelled = harness.cancel_after(ms(after), first);
            let unlocked = async {
                harness.sleep(10).await;
                held.unlock().await.unwrap();
            };
            let (lock, ()) = tokio::join!(cancelled, unlocked);
            // If the first waiter acquired the lock before it was cancelled, release that lock now.
            drop(lock);
            let lock = waiter.await.unwrap();
            assert_eq!(lock.attempts(), 1, "after {after} ms");
            let latest = ms(10 + 10 + 10 + 10).max(ms(after + 10));
            assert!(harness.runtime.elapsed() <= latest, "{after}: {:?}", harness.runtime.elapsed());
            lock.unlock().await.unwrap();
            harness.sleep(100).await;
            assert_queues_empty(&redlock);
            harness.assert_free("x");
        });
        harness.assert_idle();
    }
}

#[test]
fn expired_lock_that_is_not_dropped_does_not_block_the_queue() {
    let harness = Harness::new(3);
    harness.run(async {
        let redlock = harness.redlock();
        let expired = redlock.lock("x", s(1)).await.unwrap();
        harness.sleep(2_000).await;
        let won = redlock.try_lock("x", s(600)).await.unwrap();
        let waiter = task(&harness, queued(request_without_polling(&redlock, "x")).await);
        harness.sleep(100).await;
        let ((), took) = harness
            .timed(async {
                won.unlock().await.unwrap();
                waiter.await.unwrap().unlock().await.unwrap();
            })
            .await;
        // The only delay allowed is the backoff of a manager that has held the lock for a long time.
        assert!(took < ms(200), "{took:?}");
        drop(expired);
        harness.sleep(1).await;
        assert_queues_empty(&redlock);
    });
}

/// The first waiter gets its turn but never uses it, which happens if its runtime is no longer driven.
#[test]
fn queued_call_that_is_not_polled_is_skipped() {
    for (held_for, ttl) in [(0, s(60)), (1_000, s(60)), (1_000, s(3_600))] {
        let harness = Harness::new(3);
        harness.run(async {
            let redlock = harness.redlock();
            let held = redlock.lock("x", ttl).await.unwrap();
            let stuck = queued(request_without_polling(&redlock, "x")).await;
            let request = redlock.lock("x", s(60)).retry_forever().retry_delay(ms(100)).retry_jitter(ms(0));
            let waiter = task(&harness, queued(request).await);
            harness.sleep(held_for).await;
            held.unlock().await.unwrap();
            let (lock, took) = harness.timed(waiter).await;
            let lock = lock.unwrap();
            assert!(took <= ms(1_101) && lock.attempts() == 1, "{held_for} ms of {ttl:?}: {took:?}");
            // When the skipped call is polled again, it finds the lock held and keeps waiting.
            let mut stuck = stuck;
            for _ in 0..3 {
                assert!(poll_once(&mut stuck).await.is_pending());
            }
            lock.unlock().await.unwrap();
            drop(stuck);
            harness.sleep(1).await;
            assert_queues_empty(&redlock);
        });
    }
}

/// The first call sends its requests and is then never polled again.
#[test]
fn attempt_that_is_no_longer_polled_does_not_block_the_queue() {
    let harness = Harness::new(3);
    harness.run(async {
        harness.nodes.iter().for_each(MemoryBackend::stop);
        let redlock = harness.redlock();
        let stuck = queued(redlock.lock("x", s(10))).await;
        harness.nodes.iter().for_each(MemoryBackend::resume);
        harness.sleep(10).await;
        harness.nodes.iter().for_each(MemoryBackend::clear);
        let request = redlock.lock("x", s(10)).retry_forever().retry_delay(ms(100)).retry_jitter(ms(0));
        let (lock, took) = harness.timed(request).await;
        // The second call has to wait for the stalled attempt's node timeout of 500 ms, and then for the
        // grace period that the queue gives a stalled call.
        assert!(took <= ms(1_600), "{took:?}");
        lock.unwrap().unlock().await.unwrap();
        drop(stuck);
        harness.sleep(100).await;
        assert_queues_empty(&redlock);
    });
}
