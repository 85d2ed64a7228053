//! Tests how a lock manager behaves when many calls are waiting. More waiters must not reduce throughput,
//! flood the nodes with requests, or make a held lock look like an outage. The tests start up to several
//! thousand calls on nodes with a simulated round-trip time, and then check request counts, timings and
//! errors.

use std::{
    assert_matches,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::future::join_all;
use redlock_core::{Error, LockRequest, MemoryBackend, Redlock, Runtime as _};
use redlock_tests::harness::{Harness, ms, s};

use crate::in_memory::queue::{assert_queues_empty, queued, task};

const TTL: Duration = Duration::from_secs(10);

fn harness_with_round_trip(round_trip: Duration) -> Harness {
    let harness = Harness::new(3);
    set_round_trip(&harness, round_trip);
    harness
}

fn set_round_trip(harness: &Harness, round_trip: Duration) {
    for node in &harness.nodes {
        node.delay_requests(round_trip / 2);
        node.delay_replies(round_trip / 2);
    }
}

/// Starts `number` copies of `request` at once, each in its own task, which releases the lock as soon as it
/// has acquired it. The returned future waits for all calls and yields the errors of the failed ones.
fn start_calls(
    harness: &Harness,
    number: usize,
    request: &LockRequest,
) -> impl Future<Output = Vec<Error>> + use<> {
    let (sender, mut results) = tokio::sync::mpsc::unbounded_channel();
    for _ in 0..number {
        let (request, sender) = (request.clone(), sender.clone());
        harness.runtime.spawn(Box::pin(async move { drop(sender.send(request.using(async |_| ()).await)) }));
    }
    async move {
        let mut errors = Vec::new();
        while let Some(result) = results.recv().await {
            errors.extend(result.err());
        }
        errors
    }
}

/// Returns how many of a semaphore's 100 permits are in use on average. The `workers` are spread over
/// `processes` lock managers, and each worker repeatedly holds a permit for 100 ms.
fn permits_in_use(processes: usize, workers: u32) -> u32 {
    let (harness, work) = (harness_with_round_trip(ms(2)), ms(100));
    let managers: Vec<Redlock> = (0..processes).map(|_| harness.redlock()).collect();
    let finished = Arc::new(AtomicU32::new(0));
    for (worker, redlock) in (0..workers).zip(managers.iter().cycle()) {
        let (semaphore, runtime, finished) =
            (redlock.semaphore("x", 100), harness.runtime.clone(), finished.clone());
        harness.runtime.spawn(Box::pin(async move {
            runtime.sleep(work * worker / workers).await;
            loop {
                let permit = semaphore.lock(TTL).retry_forever().await.unwrap();
                runtime.sleep(work).await;
                finished.fetch_add(1, Relaxed);
                permit.unlock().await.unwrap();
            }
        }));
    }
    harness.run(async {
        harness.runtime.sleep(3 * work).await;
        finished.store(0, Relaxed);
        harness.runtime.sleep(10 * work).await;
        finished.load(Relaxed) / 10
    })
}

#[test]
fn semaphore_keeps_most_permits_in_use_however_many_workers_wait() {
    let in_use =
        [(1, 200), (1, 2_000), (4, 400)].map(|(processes, workers)| permits_in_use(processes, workers));
    assert!(in_use.iter().all(|permits| (80..=100).contains(permits)), "{in_use:?}");
}

#[test]
fn semaphore_try_lock_sends_one_request_per_call() {
    harness_with_round_trip(ms(2)).test(async |harness| {
        let semaphore = harness.redlock().semaphore("x", 300);
        let results = join_all((0..600).map(|_| semaphore.try_lock(TTL).into_future())).await;
        assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 300);
        assert_eq!(results.iter().filter(|result| matches!(result, Err(Error::Contended(_)))).count(), 300);
        assert_eq!(harness.requests(), [600; 3]);
    });
}

#[test]
fn semaphore_call_that_is_not_polled_does_not_block_its_permit() {
    harness_with_round_trip(ms(2)).test(async |harness| {
        let semaphore = harness.redlock().semaphore("x", 2);
        let _held = semaphore.lock(TTL).await.unwrap();
        let _stalled = queued(semaphore.lock(TTL)).await;
        semaphore.lock(TTL).acquire_timeout(s(5)).await.unwrap().forget();
    });
}

#[test]
fn thousands_of_queued_readers_acquire_in_batches_without_flooding_the_nodes() {
    let [few, many] = [1_000, 4_000].map(|readers| {
        harness_with_round_trip(ms(2)).test(async |harness| {
            let writer = harness.redlock().lock("x", s(60)).await.unwrap();
            let redlock = harness.redlock();
            let reading = start_calls(harness, readers, &redlock.lock("x", TTL).shared().retry_forever());
            harness.sleep(2_000).await;
            let while_waiting = harness.requests()[0];

            writer.unlock().await.unwrap();
            for _ in 0..50 {
                let before = harness.requests()[0];
                harness.sleep(2).await;
                assert!(
                    harness.requests()[0] - before <= 2 * 256 + 2,
                    "a round trip should carry at most one batch of readers and their releases"
                );
            }
            let (errors, took) = harness.timed(reading).await;
            assert!(errors.is_empty() && took.is_zero(), "{:?} after {took:?}", errors.first());
            assert_queues_empty(&redlock);
            while_waiting
        })
    });
    assert!(few < 600 && many <= few + 10, "{few} requests for 1,000 readers, and {many} for 4,000");
}

/// The calls that make no attempt themselves must still fail with `Contended`.
#[test]
fn calls_timing_out_in_the_queue_share_one_final_attempt() {
    for round_trip in [ms(2), ms(60)] {
        for (kind, is_held_locally) in [("lock", true), ("lock", false), ("shared", false), ("any", false)] {
            harness_with_round_trip(round_trip).test(async |harness| {
                let (redlock, other) = (harness.redlock(), harness.redlock());
                let holder = if is_held_locally { &redlock } else { &other };
                let _held = [holder.lock("x", s(60)).await.unwrap(), holder.lock("y", s(60)).await.unwrap()];
                let request = match kind {
                    "shared" => redlock.lock("x", TTL).shared(),
                    "any" => redlock.lock_any(["x", "y"], TTL),
                    _ => redlock.lock("x", TTL),
                };
                let calls = start_calls(harness, 500, &request.acquire_timeout(s(3)));
                harness.sleep(2_000).await;
                let before = harness.requests()[0];
                let (errors, took) = harness.timed(calls).await;

                let case = format!("{kind}, held here: {is_held_locally}, round trip {round_trip:?}");
                let contended = errors.iter().filter(|error| matches!(error, Error::Contended(_))).count();
                assert_eq!(contended, 500, "{case}");
                assert!((ms(700)..=s(1)).contains(&took), "{case}: {took:?}");
                assert!(harness.requests()[0] - before < 30, "{case}: {}", harness.requests()[0] - before);
            });
        }
    }
}

#[test]
fn queued_call_reports_a_held_lock_even_if_its_final_attempt_times_out() {
    harness_with_round_trip(ms(2)).test(async |harness| {
        let redlock = harness.redlock();
        let _held = redlock.lock("x", s(60)).await.unwrap();
        set_round_trip(harness, ms(200));
        let result = redlock.lock("x", TTL).acquire_timeout(s(3)).await;
        assert_matches!(result, Err(Error::Contended(_)));
    });
}

#[test]
fn queued_calls_report_an_outage_that_began_while_they_waited() {
    harness_with_round_trip(ms(2)).test(async |harness| {
        let _held = harness.redlock().lock("x", s(60)).await.unwrap();
        let calls = start_calls(harness, 100, &harness.redlock().lock("x", TTL).acquire_timeout(s(3)));
        harness.sleep(1_000).await;
        harness.nodes.iter().for_each(MemoryBackend::shut_down);
        let errors = calls.await;
        assert_eq!(errors.iter().filter(|error| matches!(error, Error::NoQuorum(_))).count(), 100);
    });
}

/// A stalled call is a call that is in the queue but is no longer polled. The queue waits a grace period for
/// the first stalled call and then skips all of them, instead of waiting for each one.
#[test]
fn many_unpolled_calls_delay_the_queue_once_rather_than_once_each() {
    harness_with_round_trip(ms(1)).test(async |harness| {
        let redlock = harness.redlock();
        let held = redlock.lock("x", TTL).await.unwrap();
        let request = redlock.lock("x", TTL).retry_forever();
        let (mut stalled, mut running) = (Vec::new(), Vec::new());
        for _ in 0..50 {
            stalled.push(queued(request.clone()).await);
            let call = queued(request.clone()).await;
            running.push(task(harness, async { call.await.unwrap().unlock().await.unwrap() }));
        }
        held.unlock().await.unwrap();
        let (_, took) = harness.timed(join_all(running)).await;
        assert!(took < ms(1_200), "{took:?}");
    });
}

/// A dropped lock is released only when its last lease is dropped. In this test, each lease outlives its lock
/// by 70 ms, and the loop is already waiting to acquire the lock again when the release happens.
#[test]
fn loop_that_relocks_before_its_previous_lock_is_released_does_not_starve_other_processes() {
    let harness = harness_with_round_trip(ms(1));
    let (redlock, runtime) = (harness.redlock(), harness.runtime.clone());
    harness.runtime.spawn(Box::pin(async move {
        loop {
            let lock = redlock.lock("x", TTL).retry_forever().await.unwrap();
            let (lease, lingers) = (lock.lease(), runtime.sleep(ms(100)));
            runtime.spawn(Box::pin(async move {
                lingers.await;
                drop(lease);
            }));
            runtime.sleep(ms(30)).await;
        }
    }));
    harness.run(async {
        harness.sleep(130).await;
        harness.redlock().lock("x", TTL).acquire_timeout(s(2)).await.unwrap().forget();
    });
}
