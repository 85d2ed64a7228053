//! Tests how long the readers and writers of a shared lock wait for each other. A writer that is refused
//! because of readers asks the nodes for a hold-back, which blocks new readers until the current ones have
//! finished. The tests run readers and writers in loops and measure how long each side waits. They also check
//! that a hold-back does not block readers when the writer cannot use the lock or has gone away.

use std::{
    assert_matches,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::join_all;
use redlock_core::{Error, LockBackend as _, Redlock, Runtime, node::HoldBack};
use redlock_tests::harness::{Harness, ms, s};

use crate::in_memory::{
    contention::{self, jittery_redlock},
    queue::task,
};

/// The number of readers whose holds overlap, so that the lock is never free of readers by chance.
const READERS: u64 = 20;

#[test]
fn continuous_readers_do_not_starve_a_writer() {
    for (seed, same_process) in [(1, true), (2, false), (3, true), (4, false)] {
        Harness::seeded(seed, 3).test(async |harness| {
            harness.nodes.iter().for_each(|node| node.delay_replies(ms(1)));
            let redlock = harness.redlock();
            let done = Arc::new(Mutex::new(false));
            let reads = Arc::new(Mutex::new(0));
            let mut readers = Vec::new();
            for number in 0..READERS {
                let redlock = if same_process { redlock.clone() } else { harness.redlock() };
                let (done, reads, runtime) = (done.clone(), reads.clone(), harness.runtime.clone());
                readers.push(task(harness, async move {
                    runtime.sleep(ms(number * 5)).await;
                    while !*done.lock().unwrap() {
                        let reader = redlock.lock("index", s(10)).shared().retry_forever().await.unwrap();
                        *reads.lock().unwrap() += 1;
                        runtime.sleep(ms(100)).await;
                        reader.unlock().await.unwrap();
                    }
                }));
            }
            harness.sleep(1_000).await;
            for _ in 0..5 {
                let (writer, took) = harness.timed(redlock.lock("index", s(10)).retry_forever()).await;
                // The writer waits only for its hold-back to take effect, and for the current readers to
                // finish their 100 ms.
                assert!(took <= ms(150), "{took:?}");
                assert!(harness.nodes.iter().all(|node| node.readers("index") == 0));
                writer.unwrap().unlock().await.unwrap();
                let before = *reads.lock().unwrap();
                harness.sleep(300).await;
                let new_reads = *reads.lock().unwrap() - before;
                assert!(
                    new_reads >= READERS,
                    "the readers should resume after the writer's release: {new_reads}"
                );
            }
            *done.lock().unwrap() = true;
            join_all(readers).await;
        });
    }
}

#[test]
fn continuous_writers_do_not_starve_a_reader() {
    for seed in 1..4 {
        let harness = contention::harness(seed);
        harness.run(async {
            let done = Arc::new(Mutex::new(false));
            let mut writers = Vec::new();
            for _ in 0..3 {
                let redlock = jittery_redlock(&harness, &Arc::default());
                let (done, runtime) = (done.clone(), harness.runtime.clone());
                writers.push(task(&harness, async move {
                    while !*done.lock().unwrap() {
                        let lock = redlock.lock("index", s(10)).retry_forever().await.unwrap();
                        runtime.sleep(ms(5)).await;
                        lock.unlock().await.unwrap();
                    }
                }));
            }
            let (redlock, mut longest) = (jittery_redlock(&harness, &Arc::default()), ms(0));
            for _ in 0..20 {
                let (reader, took) =
                    harness.timed(redlock.lock("index", s(10)).shared().retry_forever()).await;
                reader.unwrap().unlock().await.unwrap();
                longest = longest.max(took);
                harness.sleep(10).await;
            }
            assert!(longest < ms(200), "{longest:?}");
            *done.lock().unwrap() = true;
            join_all(writers).await;
        });
    }
}

/// Gives every node a round-trip time of 1 ms.
fn add_latency(harness: &Harness) {
    for node in &harness.nodes {
        node.delay_requests(Duration::from_micros(500));
        node.delay_replies(Duration::from_micros(500));
    }
}

/// Spawns 20 readers with staggered starts, each with its own lock manager. Each reader repeatedly holds a
/// shared lock on `name` for `READ_DURATION`, until `done` is set. The returned futures yield the longest
/// time that each reader had to wait.
fn spawn_readers(
    harness: &Harness,
    name: &'static str,
    done: &Arc<Mutex<bool>>,
) -> Vec<impl Future<Output = Duration>> {
    let read = |reader: u64| {
        let (redlock, runtime, done) = (harness.redlock(), harness.runtime.clone(), done.clone());
        task(harness, async move {
            let mut longest = ms(0);
            runtime.sleep(READ_DURATION * u32::try_from(reader).unwrap() / 20).await;
            while !*done.lock().unwrap() {
                let start = runtime.now();
                let lock = redlock.lock(name, s(10)).shared().retry_forever().await.unwrap();
                longest = longest.max(runtime.now() - start);
                runtime.sleep(READ_DURATION).await;
                lock.unlock().await.unwrap();
            }
            longest
        })
    };
    (0..20).map(read).collect()
}

/// How long each reader of `spawn_readers` holds its lock at a time.
const READ_DURATION: Duration = Duration::from_millis(300);

/// Checks the advice in `docs/sharing.md` for a lock that always has readers.
#[test]
fn writer_among_steady_readers_succeeds_only_if_it_waits() {
    for down in 0..2 {
        Harness::new(3).test(async |harness| {
            add_latency(harness);
            harness.nodes[..down].iter().for_each(|node| node.shut_down());
            let (redlock, done) = (harness.redlock(), Arc::new(Mutex::new(false)));
            let readers = spawn_readers(harness, "index", &done);
            harness.sleep(1_000).await;
            let write = || redlock.lock("index", s(10)).acquire_timeout(2 * READ_DURATION);
            assert_matches!(redlock.try_lock("index", s(10)).await, Err(Error::Contended(_)));
            assert_matches!(write().retry_count(0).await, Err(Error::Contended(_)));
            write().await.unwrap().unlock().await.unwrap();
            *done.lock().unwrap() = true;
            join_all(readers).await;
        });
    }
}

#[test]
fn writer_waiting_for_two_resources_does_not_block_readers_while_one_is_held_exclusively() {
    Harness::new(3).test(async |harness| {
        add_latency(harness);
        let (redlock, other) = (harness.redlock(), harness.redlock());
        let _held = other.lock("log", s(10)).await.unwrap().keep_alive();
        let done = Arc::new(Mutex::new(false));
        let readers = spawn_readers(harness, "index", &done);
        let both = redlock.lock(["index", "log"], s(10)).retry_forever();
        assert!(harness.cancel_after(s(20), both).await.is_none());
        *done.lock().unwrap() = true;
        let longest = join_all(readers).await.into_iter().max();
        assert!(longest < Some(ms(100)), "{longest:?}");
    });
}

/// Imitates a competing writer that keeps giving up: until `done` is set, it holds back new readers of
/// "index" for `wait_millis` and then cancels its hold-back. Its requests name no owner, like the requests of
/// an older client. The cancellation must not end the hold-back of another writer that is still waiting.
async fn hold_back_and_cancel_repeatedly(harness: &Harness, wait_millis: u64, done: &Mutex<bool>) {
    let name = "index".into();
    let hold_back = async |ttl| {
        join_all(harness.nodes.iter().map(|node| node.hold_back(HoldBack::new(&name, ttl, s(1))))).await;
    };
    while !*done.lock().unwrap() {
        harness.sleep(20).await;
        hold_back(ms(wait_millis)).await;
        harness.sleep(wait_millis).await;
        hold_back(ms(0)).await;
    }
}

#[test]
fn writer_waits_only_for_current_readers_even_if_other_writers_give_up() {
    for (seed, ttl) in [(1, 500), (2, 1_000), (3, 10_000)] {
        for gives_up_after in [None, Some(50), Some(300)] {
            Harness::seeded(seed, 3).test(async |harness| {
                add_latency(harness);
                let done = Arc::new(Mutex::new(false));
                let readers = spawn_readers(harness, "index", &done);
                harness.sleep(1_000).await;
                let writer = async {
                    let writer = harness.redlock().lock("index", ms(ttl)).retry_forever();
                    let (writer, took) = harness.timed(harness.cancel_after(s(20), writer)).await;
                    drop(writer.map(Result::unwrap));
                    *done.lock().unwrap() = true;
                    took
                };
                let competing_writer = async {
                    if let Some(wait_millis) = gives_up_after {
                        hold_back_and_cancel_repeatedly(harness, wait_millis, &done).await;
                    }
                };
                let (took, ()) = tokio::join!(writer, competing_writer);
                assert!(took < 2 * READ_DURATION, "with a TTL of {ttl} ms, and a competing writer that gives up after {gives_up_after:?} ms: {took:?}");
                join_all(readers).await;
            });
        }
    }
}

#[test]
fn writer_alternating_with_a_reader_waits_for_at_most_one_read_each_time() {
    Harness::new(3).test(async |harness| {
        add_latency(harness);
        let (writer, reader) = (harness.redlock(), harness.redlock());
        let done = Mutex::new(false);
        let reads = async {
            while !*done.lock().unwrap() {
                let lock = reader.lock("index", s(10)).shared().retry_forever().await.unwrap();
                harness.sleep(40).await;
                lock.unlock().await.unwrap();
            }
        };
        let writes = async {
            for _ in 0..50 {
                let (lock, took) = harness.timed(writer.lock("index", s(10)).retry_forever()).await;
                assert!(took < ms(60), "{took:?}");
                harness.sleep(5).await;
                lock.unwrap().unlock().await.unwrap();
            }
            *done.lock().unwrap() = true;
        };
        tokio::join!(reads, writes);
    });
}

/// In the first case, the waiting writer's process is killed, so its hold-back has to expire. The same
/// happens if its call is no longer polled. In the second case, the writer reaches its timeout and gives up.
#[test]
fn readers_resume_soon_after_a_waiting_writer_dies_or_gives_up() {
    Harness::new(3).test(async |harness| {
        add_latency(harness);
        let process = harness.sim.process(0);
        let builder = Redlock::builder(process.clone()).nodes(harness.nodes.clone());
        let killed = builder.entropy(harness.sim.entropy()).build().unwrap();
        let _long_reader = harness.redlock().lock("index", s(600)).shared().await.unwrap();
        process.spawn(Box::pin(async move {
            drop(killed.lock("index", s(600)).retry_forever().await);
        }));
        harness.sleep(25_000).await;
        process.kill();
        // The retry delay is so long that the reader can succeed in time only if the nodes notify it.
        let read = || harness.redlock().lock("index", s(10)).shared().retry_delay(s(60)).retry_jitter(ms(0));
        let before = harness.requests()[0];
        let (lock, took) = harness.timed(read()).await;
        assert!(lock.is_ok() && took < ms(500), "{took:?}");
        assert!(harness.requests()[0] - before <= 4);

        let writer = harness.redlock().lock("index", s(10)).acquire_timeout(s(1));
        let writer = task(harness, writer.into_future());
        harness.sleep(500).await;
        let reader = task(harness, read().into_future());
        assert_matches!(writer.await, Err(Error::Contended(_)));
        let (reader, took) = harness.timed(reader).await;
        assert!(reader.is_ok() && took < ms(100), "{took:?}");
    });
}

/// The nodes lose their keys one after another, as in a rolling restart, while a writer is waiting. The
/// writer's hold-back blocks new readers, but it must not stop an existing reader from restoring its key.
#[test]
fn readers_survive_a_rolling_restart_while_a_writer_waits() {
    for seed in 0..10 {
        Harness::seeded(seed, 3).test(async |harness| {
            add_latency(harness);
            let mut readers = Vec::new();
            for _ in 0..4 {
                readers.push(harness.redlock().lock("index", s(2)).shared().await.unwrap().keep_alive());
            }
            let writer = harness.redlock().lock("index", s(2)).retry_forever().into_future();
            let writer = task(harness, writer);
            for node in (0..3).cycle().take(9) {
                // Allow time for two extensions per reader. The first may fail to restore the key, because an
                // attempt of the writer can occupy the key on the cleared node for a moment.
                harness.sleep(2_100).await;
                harness.nodes[node].clear();
            }
            harness.sleep(2_000).await;
            let kept: Vec<bool> = readers.iter().map(|reader| reader.is_valid()).collect();
            assert_eq!(kept, [true; 4], "seed {seed}");
            drop(readers);
            writer.await.unwrap().unlock().await.unwrap();
        });
    }
}
