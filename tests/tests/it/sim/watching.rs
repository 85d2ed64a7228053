//! Waiting for a lock of another process, which the nodes report to be free.

use std::{
    future::IntoFuture as _,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use redlock_core::{
    Acquire, AcquireReply, BackendError, BackendErrorKind, Extend, LockBackend, LockRequest, MemoryBackend,
    Redlock, RedlockBuilder, Release, ReleaseReply, Runtime as _, Watch, async_trait,
};
use redlock_tests::{
    harness::{Harness, Plain, attempts, ms, s},
    sim_runtime::SimRuntime,
};

use crate::sim::queue::task;

const TTL: Duration = Duration::from_secs(60);
/// Longer than any test takes: who gets the lock before has been woken.
const NEVER: Duration = Duration::from_secs(24 * 3600);

/// A manager of another process, which waits for a report and no delay.
fn waiter(harness: &Harness) -> Redlock {
    harness.builder().retry_delay(NEVER).retry_jitter(s(0)).retry_count(1).build().unwrap()
}

/// Lets a node's requests and replies take their time.
fn slow_down(harness: &Harness, one_way: Duration) {
    for node in &harness.nodes {
        node.delay_requests(one_way);
        node.delay_replies(one_way);
    }
}

#[test]
fn a_waiter_is_woken_by_the_release_of_another_process_and_uses_up_no_retry() {
    for nodes in [1, 3, 5] {
        let harness = Harness::new(nodes);
        let (holder, waiter) = (harness.redlock(), waiter(&harness));
        harness.run(async {
            for _ in 0..3 {
                let lock = holder.lock("x", TTL).await.unwrap();
                let released = async {
                    harness.sleep(1_000).await;
                    lock.unlock().await.unwrap();
                };
                let ((lock, took), ()) = tokio::join!(harness.timed(waiter.lock("x", TTL)), released);
                assert_eq!(took, s(1));
                let lock = lock.unwrap();
                assert_eq!(lock.attempts(), 2);
                lock.unlock().await.unwrap();
                // Who comes back at once looks before it tries.
                harness.sleep(1_000).await;
            }
        });
        harness.assert_at_rest();
    }
}

#[test]
fn a_waiter_is_woken_by_an_expiry_and_by_anybodys_deletion() {
    let harness = Harness::new(3);
    let (holder, waiter) = (harness.redlock(), waiter(&harness));
    harness.run(async {
        holder.lock("x", s(5)).await.unwrap().forget();
        let (lock, took) = harness.timed(waiter.lock("x", TTL)).await;
        assert_eq!((lock.unwrap().attempts(), took), (2, s(5)));
        harness.sleep(1_000).await;

        holder.lock("x", TTL).await.unwrap().forget();
        let flushed = async {
            harness.sleep(1_000).await;
            harness.nodes[0].clear();
            harness.sleep(1_000).await;
            harness.nodes[2].remove("x");
        };
        let ((lock, took), ()) = tokio::join!(harness.timed(waiter.lock("x", TTL)), flushed);
        // One that loses waits for a moment of its own before the next.
        assert!((s(2)..s(2) + ms(2)).contains(&took), "when a quorum is free: {took:?}");
        assert_eq!(lock.unwrap().attempts(), 2);
    });
}

#[test]
fn a_wait_for_several_resources_ends_when_all_are_free() {
    let harness = Harness::new(3);
    let (holder, waiter) = (harness.redlock(), waiter(&harness));
    harness.run(async {
        let (x, y) = (holder.lock("x", TTL).await.unwrap(), holder.lock("y", TTL).await.unwrap());
        let released = async {
            harness.sleep(1_000).await;
            x.unlock().await.unwrap();
            harness.sleep(1_000).await;
            y.unlock().await.unwrap();
        };
        let ((lock, took), ()) = tokio::join!(harness.timed(waiter.lock(["x", "y"], TTL)), released);
        assert_eq!((lock.unwrap().attempts(), took), (2, s(2)));
    });
}

#[test]
fn a_silent_or_dead_minority_keeps_no_report_back() {
    for fails in [MemoryBackend::stop, MemoryBackend::shut_down] {
        for node in 0..3 {
            let harness = Harness::new(3);
            let (holder, waiter) = (harness.redlock(), waiter(&harness));
            harness.run(async {
                let lock = holder.lock("x", TTL).await.unwrap();
                fails(&harness.nodes[node]);
                let released = async {
                    harness.sleep(10_000).await;
                    lock.unlock().await.unwrap();
                };
                let ((lock, took), ()) = tokio::join!(harness.timed(waiter.lock("x", TTL)), released);
                assert_eq!((lock.unwrap().attempts(), took), (2, s(10)));
            });
        }
    }
}

#[test]
fn a_waiter_that_is_dropped_or_gives_up_leaves_no_watch() {
    let harness = Harness::new(3);
    let (holder, waiter) = (harness.redlock(), waiter(&harness));
    harness.run(async {
        let lock = holder.lock("x", TTL).await.unwrap();
        assert!(harness.cancel_after(s(1), waiter.lock("x", TTL)).await.is_none());
        harness.sleep(10_000).await;
        let (gave_up, took) = harness.timed(waiter.lock("x", TTL).acquire_timeout(s(2))).await;
        assert_eq!((attempts(&gave_up.unwrap_err()), took <= s(2)), (2, true));
        lock.unlock().await.unwrap();
        harness.sleep(10_000).await;
    });
    harness.assert_at_rest();
    harness.assert_free("x");
}

/// A node in memory with reports of its own.
#[derive(Clone, Debug)]
struct Reporting {
    node: MemoryBackend,
    runtime: SimRuntime,
    reports: Reports,
    watches: Watches,
}

/// For each watch so far, whether it was eager.
type Watches = Arc<Mutex<Vec<bool>>>;

fn reporting(harness: &Harness, reports: Reports, watches: &Watches) -> RedlockBuilder {
    let runtime = &harness.runtime;
    harness.builder_over(|node| Reporting {
        node,
        runtime: runtime.clone(),
        reports,
        watches: watches.clone(),
    })
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Reports {
    True,
    Lost,
    Rejected,
    /// Although nothing has changed.
    AtOnce,
    /// Until the server closes the connection, as it does when one is idle for 10 s.
    WhileConnected,
    Panics,
}

#[async_trait]
impl LockBackend for Reporting {
    async fn acquire(&self, request: Acquire<'_>) -> Result<AcquireReply, BackendError> {
        self.node.acquire(request).await
    }

    async fn extend(&self, request: Extend<'_>) -> Result<AcquireReply, BackendError> {
        self.node.extend(request).await
    }

    async fn release(&self, request: Release<'_>) -> Result<ReleaseReply, BackendError> {
        self.node.release(request).await
    }

    async fn watch(&self, request: Watch<'_>) -> Result<(), BackendError> {
        self.watches.lock().unwrap().push(request.eager);
        match self.reports {
            Reports::True => self.node.watch(request).await,
            Reports::Lost => std::future::pending().await,
            Reports::Rejected => Err(BackendError::new(BackendErrorKind::Rejected, "no watches")),
            Reports::AtOnce => Ok(()),
            Reports::WhileConnected => {
                tokio::select! {
                    () = self.runtime.sleep(s(10)) => {
                        Err(BackendError::new(BackendErrorKind::Indeterminate, "closed"))
                    }
                    watched = self.node.watch(request) => watched,
                }
            }
            Reports::Panics => panic!("on purpose"),
        }
    }
}

/// With such reports: how long a waiter took for a lock that was held for 1 s more, its attempts, and how
/// often a node was asked to watch.
fn with_reports(reports: Reports) -> (Duration, u32, usize) {
    let harness = Harness::new(3);
    slow_down(&harness, ms(1));
    let (holder, watches) = (harness.redlock(), Watches::default());
    let waiter = reporting(&harness, reports, &watches).build().unwrap();
    let (took, attempts) = harness.run(async {
        let lock = holder.lock("x", TTL).await.unwrap();
        let released = async {
            harness.sleep(1_000).await;
            lock.unlock().await.unwrap();
        };
        let ((lock, took), ()) = tokio::join!(harness.timed(waiter.lock("x", TTL).retry_forever()), released);
        (took, lock.unwrap().attempts())
    });
    (took, attempts, watches.lock().unwrap().len())
}

#[test]
fn after_a_report_that_was_wrong_those_that_follow_soon_are_believed_and_later_ones_verified() {
    let harness = Harness::seeded(1, 1);
    let eager = Watches::default();
    let waiter = reporting(&harness, Reports::True, &eager).build().unwrap();
    let holder = harness.redlock();
    harness.run(async {
        let mut held = holder.lock("x", TTL).await.unwrap();
        let waiting = async {
            let lock = waiter.lock("x", TTL).retry_forever().retry_delay(s(1_000)).await.unwrap();
            assert_eq!(lock.attempts(), 3);
            lock.unlock().await.unwrap();
        };
        let seen = async || {
            harness.sleep(50).await;
            eager.lock().unwrap().clone()
        };
        let extended = async {
            harness.sleep(1_000).await;
            held.extend(TTL).await.unwrap();
            assert_eq!(seen().await, [true, true]);
            harness.sleep(100).await;
            held.extend(TTL).await.unwrap();
            assert_eq!(seen().await, [true, true, false], "it is verified");
            held.unlock().await.unwrap();
        };
        tokio::join!(waiting, extended);
    });
}

#[test]
fn without_reports_the_delay_serves() {
    // Where a report is expected, the delay has grown.
    for (reports, most) in [(Reports::Lost, 2_200), (Reports::Rejected, 1_320), (Reports::Panics, 1_320)] {
        let (took, attempts, watches) = with_reports(reports);
        assert!(took < ms(most), "{reports:?}: {took:?}");
        assert!(attempts <= 8, "{reports:?}: {attempts}");
        assert!(watches <= 3 * 8, "{reports:?}: {watches}");
    }
}

#[test]
fn a_release_is_reported_although_servers_close_idle_connections() {
    let harness = Harness::new(3);
    let holder = harness.redlock();
    let builder = reporting(&harness, Reports::WhileConnected, &Watches::default());
    let waiter = builder.retry_delay(NEVER).retry_jitter(s(0)).retry_count(1).build().unwrap();
    harness.run(async {
        let lock = holder.lock("x", TTL).await.unwrap();
        let released = async {
            harness.sleep(25_000).await;
            lock.unlock().await.unwrap();
        };
        let ((lock, took), ()) = tokio::join!(harness.timed(waiter.lock("x", TTL)), released);
        assert_eq!((lock.unwrap().attempts(), took), (2, s(25)));
    });
}

/// Others keep a lock, or all permits, alive. Each extension would wake who waits.
#[test]
fn a_waiter_does_not_ask_at_each_extension_of_others() {
    for permits in [1, 20] {
        let requests = [false, true].map(|waits| {
            let harness = Harness::new(3);
            slow_down(&harness, ms(1));
            harness.run(async {
                let (others, mut guards) = (harness.redlock(), Vec::new());
                for _ in 0..permits {
                    guards.push(others.semaphore("x", permits).lock(s(10)).await.unwrap().keep_alive());
                    harness.sleep(100).await;
                }
                let waiter = harness.redlock();
                let waiting = task(&harness, async move {
                    if waits {
                        drop(waiter.semaphore("x", permits).lock(s(10)).retry_forever().await);
                    }
                });
                harness.sleep(10_000).await;
                let before = harness.requests()[0];
                harness.sleep(20_000).await;
                drop((waiting, guards));
                harness.requests()[0] - before
            })
        });
        let more = requests[1].saturating_sub(requests[0]);
        assert!(more < 60, "{permits} permits: {more} requests to each node in 20 s");
    }
}

#[test]
fn reports_that_are_wrong_again_and_again_cost_a_bounded_number_of_rounds() {
    let (took, attempts, _) = with_reports(Reports::AtOnce);
    assert!(took < ms(1_320), "{took:?}");
    assert!(attempts < 60, "{attempts} in a second");
}

/// How many rounds `clients` of one resource need for each success, and in what time, on average, they pass
/// it on. Each is a process of its own.
fn contention(seed: u64, clients: usize, hold: Duration, one_way: Duration) -> (f64, Duration) {
    let harness = Harness::seeded(seed, 3);
    slow_down(&harness, one_way);
    let clients: Vec<Redlock> = (0..clients).map(|_| harness.redlock()).collect();
    let turns = clients.len() as u32 * TURNS;
    let held = AtomicUsize::new(0);
    let ((rounds, took), held) = harness.run(async {
        let client = |redlock: &Redlock| {
            let (redlock, harness, held) = (redlock.clone(), &harness, &held);
            async move {
                let mut rounds = 0;
                for _ in 0..TURNS {
                    let lock = redlock.lock("x", TTL).retry_forever().await.unwrap();
                    assert_eq!(held.fetch_add(1, Ordering::Relaxed), 0, "two have it");
                    harness.runtime.sleep(hold).await;
                    held.fetch_sub(1, Ordering::Relaxed);
                    rounds += lock.attempts();
                    lock.unlock().await.unwrap();
                    // Others are faster than who comes back.
                    harness.runtime.sleep(PAUSE).await;
                }
                rounds
            }
        };
        let all = futures_util::future::join_all(clients.iter().map(client));
        let (rounds, took) = harness.timed(all).await;
        ((rounds.into_iter().sum::<u32>(), took), held.load(Ordering::Relaxed))
    });
    assert_eq!(held, 0);
    (f64::from(rounds) / f64::from(turns), took / turns)
}

const TURNS: u32 = 20;
const PAUSE: Duration = Duration::from_millis(3);

#[test]
fn many_clients_of_one_resource_neither_stampede_nor_sleep() {
    for (seed, clients, one_way) in [(0, 2, 100), (1, 4, 100), (2, 16, 100), (3, 16, 1_000)] {
        let one_way = Duration::from_micros(one_way);
        let (rounds, each) = contention(seed, clients, ms(1), one_way);
        assert!(rounds < 4.0, "{clients} clients, {one_way:?}: {rounds} rounds for each success");
        assert!(
            each < ms(1) + PAUSE / clients as u32 + 8 * one_way,
            "{clients} clients, {one_way:?}: {each:?}"
        );
    }
}

#[test]
fn a_lock_that_needs_all_nodes_is_tried_for_when_all_are_free() {
    for fenced in [false, true] {
        let harness = Harness::new(3);
        harness.run(async {
            harness.nodes.iter().for_each(|node| node.delay_replies(ms(1)));
            harness.nodes[0].set("x", "left behind", s(30));
            let redlock = harness.builder().fence_quorum(3).build().unwrap();
            let request = redlock.lock("x", s(60)).retry_forever();
            let request = if fenced { request.fenced() } else { request };
            let (lock, took) = harness.timed(request).await;
            let attempts = lock.unwrap().attempts();
            if fenced {
                // It tries five times a second, and when the node reports that the key has expired.
                assert!(took >= s(30) && attempts < 200, "{attempts} attempts in {took:?}");
            } else {
                assert_eq!((attempts, took), (1, ms(1)));
            }
        });
    }
}

/// How many attempts a call makes in a minute, while somebody else has the lock.
fn attempts_in_a_minute(harness: &Harness, request: LockRequest) -> u64 {
    harness.run(async {
        let before = harness.requests()[0];
        assert!(harness.cancel_after(s(60), request).await.is_none());
        harness.requests()[0] - before
    })
}

#[test]
fn while_nodes_report_releases_a_patient_call_asks_less_and_less_unless_a_delay_was_set() {
    let harness = Harness::new(3);
    let _held = harness.run(async { harness.redlock().lock("x", s(600)).await.unwrap() });
    let (redlock, deaf) = (harness.redlock(), harness.redlock_over(Plain));
    let patient = |redlock: &Redlock| redlock.lock("x", s(10)).retry_forever();
    let attempts = |request| attempts_in_a_minute(&harness, request);
    assert!((15..30).contains(&attempts(patient(&redlock))));
    assert!((15..30).contains(&attempts(redlock.lock("x", s(10)).acquire_timeout(s(100)))));
    assert!(attempts(patient(&redlock).retry_delay(ms(200))) > 250, "it was set");
    assert!(attempts(patient(&deaf)) > 250, "nobody reports");
}

#[test]
fn a_patient_call_whose_nodes_stop_to_report_soon_asks_again() {
    let harness = Harness::new(3);
    harness.run(async {
        let (redlock, other) = (harness.redlock(), harness.redlock());
        let held = other.lock("x", s(600)).await.unwrap();
        let waiting = task(&harness, redlock.lock("x", s(10)).retry_forever().into_future());
        harness.sleep(60_000).await;
        for node in &harness.nodes {
            node.shut_down();
            node.start();
        }
        held.forget();
        harness.nodes.iter().for_each(MemoryBackend::clear);
        let (lock, took) = harness.timed(waiting).await;
        assert!(lock.is_ok() && took < ms(500), "{took:?}");
    });
}
