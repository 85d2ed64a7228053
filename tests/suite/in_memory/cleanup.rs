//! Tests the background retries that remove a lock's keys after a release has failed. A release stays
//! *pending* on a node if the node was unreachable, or if its reply does not prove that the keys are gone.
//! The tests inject such failures, let simulated time pass, and check that the keys disappear and that the
//! retries stop.

use std::{
    fmt, mem,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use futures_util::FutureExt as _;
use redlock_core::{BackendErrorKind, BoxFuture, MemoryBackend, Redlock, Runtime, UnlockOutcome};
use redlock_tests::{
    harness::sim_runtime::SimRuntime,
    harness::{Harness, Interceptor, ms, s, unconfirmed},
};

use crate::in_memory::odd_nodes::Stubborn;

#[test]
fn failed_release_is_retried_until_it_succeeds() {
    for kind in [BackendErrorKind::Indeterminate, BackendErrorKind::Transient] {
        Harness::new(3).test(async |harness| {
            let lock = harness.redlock().lock("x", s(30)).await.unwrap();
            harness.nodes[1].fail_next(3, kind);
            assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
            assert!(harness.nodes[1].get("x").is_some());
            harness.sleep(10_000).await;
            harness.assert_free("x");
            assert_eq!(harness.nodes[1].requests(), 1 + 3 + 1);
            harness.assert_idle();
        });
    }
}

#[test]
fn rejected_release_is_retried_slowly_until_it_succeeds() {
    Harness::new(3).test(async |harness| {
        let lock = harness.redlock().lock("x", s(30)).await.unwrap();
        harness.nodes[1].fail_next(8, BackendErrorKind::Rejected);
        assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
        harness.sleep(7_900).await;
        assert!(harness.nodes[1].get("x").is_some());
        assert!(
            harness.nodes[1].requests() <= 2 + 7,
            "{} requests, but expected about one per second",
            harness.nodes[1].requests()
        );
        harness.sleep(3_000).await;
        harness.assert_free("x");
        assert_eq!(harness.nodes[1].requests(), 1 + 8 + 1);
        harness.assert_idle();
    });
}

#[test]
fn rejected_release_is_abandoned_once_the_keys_have_expired() {
    Harness::new(3).test(async |harness| {
        let lock = harness.redlock().lock("x", s(10)).await.unwrap();
        harness.nodes[1].fail_next(1, BackendErrorKind::Indeterminate);
        lock.unlock().await.unwrap();
        harness.nodes[1].fail_next(100, BackendErrorKind::Rejected);
        harness.sleep(30_000).await;
        assert!((8..=13).contains(&harness.nodes[1].requests()), "{}", harness.nodes[1].requests());
        harness.assert_idle();
    });
}

#[test]
fn release_retries_back_off_while_a_node_is_down() {
    Harness::new(3).test(async |harness| {
        let lock = harness.redlock().lock("x", s(2)).await.unwrap();
        harness.nodes[1].shut_down();
        lock.unlock().await.unwrap();
        harness.sleep(10_000).await;
        // The node receives the acquire, the release and five retries. The delays before the retries are 100,
        // 100, 200, 400 and 800 ms.
        assert_eq!(harness.nodes[1].requests(), 2 + 5);
    });
}

#[test]
fn releases_that_time_out_are_abandoned_after_one_ttl() {
    Harness::new(3).test(async |harness| {
        let lock = harness.redlock().lock("x", s(20)).await.unwrap();
        harness.nodes.iter().for_each(|node| node.delay_replies(s(60)));
        unconfirmed(lock.unlock().await);
        harness.sleep(30_000).await;
        // After the first few retries, each node receives at most one retry per second.
        assert!(harness.requests().iter().all(|requests| *requests < 1 + 25), "{:?}", harness.requests());
        harness.assert_idle();
    });
}

/// The acquire is delayed on its way to node 0, so the node runs the release first and then stores the key.
/// The client must send the release again, regardless of which of the two replies arrives first.
#[test]
fn release_that_overtakes_its_acquire_is_retried() {
    for release_reply_delay in [ms(0), ms(50)] {
        Harness::new(3).test(async |harness| {
            harness.nodes[1..].iter().for_each(|node| node.set("x", "other", s(1)));
            let redlock = harness.redlock_over(|node| {
                let (runtime, is_free) = (harness.runtime.clone(), node.get("x").is_none());
                Interceptor::new(node, move |verb, request| match verb {
                    "acquire" if is_free => runtime.sleep(ms(10)).then(|()| request).boxed(),
                    "release" => {
                        let answered = runtime.sleep(release_reply_delay);
                        request.then(|reply| answered.map(|()| reply)).boxed()
                    }
                    _ => request,
                })
            });
            redlock.try_lock("x", s(60)).await.unwrap_err();
            harness.sleep(20).await;
            assert!(harness.nodes[0].get("x").is_some(), "the acquire must run after the release");
            harness.sleep(5_000).await;
            harness.assert_free("x");
            harness.assert_idle();
        });
    }
}

/// The servers are paused for longer than the TTL, with an acquire waiting in their input buffers. When they
/// resume, they run that acquire and store a key with a full TTL. The client must still be retrying the
/// release by then, or the key would block other clients.
#[test]
fn key_written_late_by_a_resumed_server_is_removed() {
    for outage in [s(10), s(30)] {
        Harness::new(3).test(async |harness| {
            let end = harness.now() + outage;
            let redlock = harness.redlock_over(|node| {
                let runtime = harness.runtime.clone();
                // Releases sent during the outage are in effect lost, because they time out long before they
                // arrive.
                let delay =
                    move |verb: &str| if verb == "release" && runtime.now() < end { s(60) } else { ms(0) };
                harness.with_request_delay(node, delay)
            });
            harness.nodes.iter().for_each(MemoryBackend::stop);
            // There are more releases than the client can retry within one TTL.
            let names: Vec<_> = (0..20).map(|number| number.to_string()).collect();
            for name in &names {
                redlock.try_lock(name.as_str(), s(4)).await.unwrap_err();
            }
            harness.runtime.sleep(end - harness.now()).await;
            harness.nodes.iter().for_each(MemoryBackend::resume);
            assert!(harness.nodes[0].get("0").is_some(), "the resumed node must run the buffered acquire");
            harness.sleep(1_500).await;
            names.iter().for_each(|name| harness.assert_free(name));
            harness.sleep(10_000).await;
            harness.assert_idle();
        });
    }
}

#[test]
fn release_retries_stop_if_a_node_never_recovers() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        harness.nodes[0].shut_down();
        redlock.lock("x", s(4)).await.unwrap().unlock().await.unwrap();
        harness.sleep(60_000).await;
        let requests = harness.nodes[0].requests();
        assert!(requests < 60, "{requests} requests, but expected at most one per second");
        harness.sleep(60_000).await;
        assert_eq!(harness.nodes[0].requests(), requests);
        harness.assert_idle();
    });
}

#[test]
fn pending_release_with_a_long_ttl_does_not_delay_other_releases() {
    Harness::new(3).test(async |harness| {
        let long = harness.redlock().lock("long", s(3_600)).await.unwrap();
        let short = harness.redlock().lock("short", s(30)).await.unwrap();
        harness.nodes[0].fail_next(2, BackendErrorKind::Indeterminate);
        long.unlock().await.unwrap();
        short.unlock().await.unwrap();
        harness.sleep(5_000).await;
        harness.assert_free("short");
        harness.assert_free("long");
        harness.assert_idle();
    });
}

#[test]
fn release_of_an_extended_lock_is_retried_beyond_the_original_ttl() {
    Harness::new(3).test(async |harness| {
        let mut lock = harness.redlock().lock("x", s(1)).await.unwrap();
        lock.extend(s(60)).await.unwrap();
        harness.nodes[0].shut_down();
        assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
        harness.sleep(10_000).await;
        harness.nodes[0].start();
        harness.sleep(2_000).await;
        harness.assert_free("x");
        harness.assert_idle();
    });
}

#[test]
fn release_that_always_fails_does_not_block_other_releases() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock_over(Stubborn);
        let [bad, good] =
            [redlock.lock("stubborn", s(60)).await.unwrap(), redlock.lock("x", s(60)).await.unwrap()];
        unconfirmed(bad.unlock().await);
        harness.nodes.iter().for_each(|node| node.fail_next(1, BackendErrorKind::Indeterminate));
        unconfirmed(good.unlock().await);
        harness.sleep(10_000).await;
        harness.assert_free("x");
        assert!(harness.nodes[0].get("stubborn").is_some());
    });
}

/// The background task that should retry the first release never runs. The second failed release must start a
/// new task, which retries both releases.
#[test]
fn new_cleanup_task_takes_over_from_a_dropped_or_stalled_task() {
    for is_stalled in [false, true] {
        Harness::new(3).test(async |harness| {
            let runtime = Idle {
                runtime: harness.runtime.clone(),
                is_idle: Arc::default(),
                unstarted_tasks: Arc::default(),
            };
            let redlock = Redlock::builder(runtime.clone()).nodes(harness.nodes.clone()).build().unwrap();
            let [first, second] =
                [redlock.lock("a", s(60)).await.unwrap(), redlock.lock("b", s(60)).await.unwrap()];
            harness.nodes[0].fail_next(2, BackendErrorKind::Indeterminate);
            runtime.is_idle.store(true, Ordering::Relaxed);
            first.unlock().await.unwrap();
            runtime.is_idle.store(false, Ordering::Relaxed);
            let mut unstarted_tasks = mem::take(&mut *runtime.unstarted_tasks.lock().unwrap());
            if is_stalled {
                harness.sleep(10_000).await;
            } else {
                unstarted_tasks.clear();
            }
            second.unlock().await.unwrap();
            harness.sleep(5_000).await;
            harness.assert_free("a");
            harness.assert_free("b");
            let requests = harness.requests();
            unstarted_tasks.into_iter().for_each(|task| harness.runtime.spawn(task));
            harness.sleep(5_000).await;
            assert_eq!(harness.requests(), requests, "a stalled task must send nothing when it resumes");
        });
    }
}

#[test]
fn backlog_of_expiring_releases_does_not_delay_a_newer_release() {
    for offset in (0..1_000).step_by(100) {
        Harness::new(3).test(async |harness| {
            let redlock = harness.redlock();
            let long = redlock.lock("long", s(60)).await.unwrap();
            harness.nodes[1].shut_down();
            for number in 0..40 {
                redlock.lock(format!("{number}"), s(3)).await.unwrap().unlock().await.unwrap();
                harness.sleep(400).await;
            }
            harness.sleep(offset).await;
            long.unlock().await.unwrap();
            harness.nodes[1].start();
            // Wait out the retry delay that follows the last failure, which is about one second.
            harness.sleep(1_100).await;
            harness.assert_free("long");
        });
    }
}

/// A runtime that can withhold spawned tasks, to imitate an executor that no thread is driving. While
/// `is_idle` is set, `spawn` stores each task in `unstarted_tasks` instead of running it.
#[derive(Clone)]
struct Idle {
    runtime: SimRuntime,
    is_idle: Arc<AtomicBool>,
    unstarted_tasks: Arc<Mutex<Vec<BoxFuture<()>>>>,
}

impl Runtime for Idle {
    fn now(&self) -> Instant {
        self.runtime.now()
    }

    fn unix_time(&self) -> Duration {
        self.runtime.unix_time()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<()> {
        self.runtime.sleep(duration)
    }

    fn spawn(&self, task: BoxFuture<()>) {
        if self.is_idle.load(Ordering::Relaxed) {
            self.unstarted_tasks.lock().unwrap().push(task);
        } else {
            self.runtime.spawn(task);
        }
    }
}

impl fmt::Debug for Idle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Idle")
    }
}

/// Node 2 is missing one of the lock's keys, so two extensions each try to restore the keys there. The second
/// restore is refused, because another client has taken "z". The node still has "x", so the client must retry
/// the failed release.
#[test]
fn keys_recreated_by_overlapping_extensions_are_removed_after_unlock() {
    for gap in [1, 50] {
        Harness::new(3).test(async |harness| {
            let mut lock = harness.redlock().lock(["x", "z"], s(30)).await.unwrap();
            harness.nodes[2].remove("z");
            harness.nodes[2].delay_replies(ms(20));
            lock.extend(s(30)).await.unwrap();
            harness.sleep(gap).await;
            harness.nodes[2].set("z", "other", s(300));
            lock.extend(s(30)).await.unwrap();
            harness.sleep(100).await;
            harness.nodes[2].fail_next(1, BackendErrorKind::Indeterminate);
            lock.unlock().await.unwrap();
            harness.sleep(5_000).await;
            harness.assert_free("x");
        });
    }
}
