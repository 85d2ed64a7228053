//! Tests the background extensions of `Lock::keep_alive`. One task extends all locks of a lock manager, and
//! adds jitter so that the extensions do not arrive in bursts. The tests check that schedule, and how it
//! copes with missing replies, overload and a suspended machine.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use redlock_core::{BoxFuture, KeepAlive, MemoryBackend, Redlock, Runtime};
use redlock_tests::{
    harness::sim_runtime::SimRuntime,
    harness::{Harness, ms, s},
};

/// Acquires `count` locks with different names, and keeps all of them alive.
async fn hold_locks(redlock: &Redlock, count: usize, ttl: Duration) -> Vec<KeepAlive> {
    let mut held = Vec::new();
    for name in 0..count {
        held.push(redlock.lock(format!("{name}"), ttl).await.unwrap().keep_alive());
    }
    held
}

#[test]
fn extensions_of_locks_acquired_together_are_spread_out() {
    Harness::new(3).test(async |harness| {
        let held = hold_locks(&harness.redlock(), 300, s(6)).await;
        let mut before = harness.nodes[0].requests();
        harness.sleep(1_999).await;
        assert_eq!(
            harness.nodes[0].requests(),
            before,
            "no lock may be extended before a third of the TTL has passed"
        );
        // Every lock is first extended between a third and half of its TTL. Split that second into ten
        // intervals, and check that each interval gets a similar number of extensions.
        let mut requests_per_interval = Vec::new();
        for _ in 0..10 {
            harness.sleep(100).await;
            requests_per_interval.push(harness.nodes[0].requests() - before);
            before = harness.nodes[0].requests();
        }
        assert!(
            requests_per_interval.iter().all(|requests| (15..=60).contains(requests)),
            "{requests_per_interval:?}"
        );
        drop(held);
        harness.sleep(2_000).await;
        harness.assert_idle();
    });
}

#[test]
fn unanswered_extension_is_retried_in_time_despite_a_long_node_timeout() {
    for thirds in [2, 3, 1] {
        Harness::new(3).test(async |harness| {
            let redlock = harness.builder().node_timeout(s(6) * thirds / 3).build().unwrap();
            let guard = redlock.lock("x", s(6)).await.unwrap().keep_alive();
            harness.sleep(1_900).await;
            // The nodes run the first extension, but their replies arrive long after the request has timed
            // out.
            harness.nodes.iter().for_each(|node| node.delay_replies(s(60)));
            while harness.nodes[0].requests() < 2 {
                harness.sleep(10).await;
            }
            harness.nodes.iter().for_each(|node| node.delay_replies(ms(0)));
            harness.sleep(20_000).await;
            assert!(guard.is_valid(), "a node timeout of {thirds} thirds of the TTL");
        });
    }
}

/// The process holds more locks than the node can extend in time. Some locks must expire, but the overload
/// must not cause all of them to be lost.
#[test]
fn overloaded_keep_alive_still_preserves_many_of_its_locks() {
    Harness::new(1).test(async |harness| {
        // The node handles one extension every 20 ms. It can therefore extend only 1,500 of the 2,000 locks
        // within one TTL.
        let redlock = harness.redlock_over(|node| {
            let (runtime, busy_until) = (harness.runtime.clone(), Mutex::new(harness.now()));
            harness.with_request_delay(node, move |verb| {
                if verb != "extend" {
                    return ms(0);
                }
                let (now, mut busy_until) = (runtime.now(), busy_until.lock().unwrap());
                *busy_until = now.max(*busy_until) + ms(20);
                *busy_until - now
            })
        });
        let held = hold_locks(&redlock, 2_000, s(30)).await;
        let alive = |held: &[KeepAlive]| held.iter().filter(|guard| guard.is_valid()).count();
        let mut alive_by_second = BTreeMap::new();
        for second in 0..90 {
            harness.sleep(1_000).await;
            alive_by_second.insert(second, alive(&held));
        }
        assert!(alive(&held) > 900, "{alive_by_second:?}");
        drop(held);
        harness.sleep(120_000).await;
        harness.assert_idle();
    });
}

#[test]
fn keep_alive_uses_one_task_and_timer_until_the_last_lock_is_dropped() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        let mut held = hold_locks(&redlock, 200, s(6)).await;
        for _ in 0..3_000 {
            harness.sleep(10).await;
            assert_eq!((harness.runtime.tasks(), harness.runtime.timers()), (1, 1));
        }
        assert!(held.iter().all(KeepAlive::is_valid));
        let last = held.pop();
        drop(held);
        harness.sleep(10_000).await;
        assert_eq!((harness.runtime.tasks(), harness.runtime.timers()), (1, 1));
        drop(last);
        harness.sleep(1).await;
        harness.assert_idle();
        // The task has ended, so the next `keep_alive` must start a new task.
        let again = hold_locks(&redlock, 1, s(1)).await;
        harness.sleep(10_000).await;
        assert!(again[0].is_valid());
        assert_eq!((harness.runtime.tasks(), harness.runtime.timers()), (1, 1));
    });
}

#[test]
fn locks_that_expire_during_a_suspension_cause_no_further_work() {
    Harness::new(3).test(async |harness| {
        let held = hold_locks(&harness.redlock(), 1_000, s(10)).await;
        let before = harness.requests();
        // Imitate a suspended machine: the clock advances past the TTL while no task runs.
        harness.runtime.stall(s(60));
        harness.sleep(1).await;
        assert!(!held.iter().any(KeepAlive::is_valid));
        harness.assert_idle();
        assert_eq!(harness.requests(), before, "an expired lock must cause no request");
    });
}

#[test]
fn short_ttl_lock_is_kept_alive_alongside_a_long_ttl_lock() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        let long = redlock.lock("long", s(600)).await.unwrap().keep_alive();
        harness.sleep(1_000).await;
        let short = redlock.lock("short", s(1)).await.unwrap().keep_alive();
        harness.sleep(60_000).await;
        assert!(short.is_valid() && long.is_valid());
    });
}

/// The nodes are paused while both locks are due for an extension. One guard is stopped right after the nodes
/// resume, so its lock must expire while the other lock stays alive.
#[test]
fn stopping_keep_alive_for_one_lock_cancels_only_the_pending_extension_of_that_lock() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        let mut held = hold_locks(&redlock, 2, s(30)).await;
        harness.sleep(9_000).await;
        harness.nodes.iter().for_each(MemoryBackend::stop);
        harness.sleep(6_001).await;
        harness.nodes.iter().for_each(MemoryBackend::resume);
        let (stopped, lease) = (held.pop().unwrap(), held[0].lease());
        let lock = stopped.stop();
        let left = lock.remaining();
        harness.sleep(100).await;
        assert_eq!(lock.remaining(), left - ms(100), "the lock must not be extended after `stop`");
        harness.sleep(60_000).await;
        assert!(!lock.is_valid() && lease.is_valid());
    });
}

/// A runtime that imitates a machine that has been suspended. Its clocks include the time spent in
/// suspension, but its timers do not, so every timer that spans a suspension fires late.
#[derive(Clone, Debug)]
struct Suspendable {
    runtime: SimRuntime,
    suspended_millis: Arc<AtomicU64>,
}

impl Suspendable {
    fn suspended(&self) -> Duration {
        ms(self.suspended_millis.load(Ordering::Relaxed))
    }
}

impl Runtime for Suspendable {
    fn now(&self) -> Instant {
        self.runtime.now() + self.suspended()
    }

    fn unix_time(&self) -> Duration {
        self.runtime.unix_time() + self.suspended()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<()> {
        self.runtime.sleep(duration)
    }

    fn spawn(&self, task: BoxFuture<()>) {
        self.runtime.spawn(task);
    }
}

#[test]
fn keep_alive_promptly_extends_or_reports_loss_after_a_suspension() {
    for (suspended, kept) in [(100, true), (250, true), (350, true), (450, true), (600, false)] {
        for seed in 0..20 {
            Harness::seeded(seed, 3).test(async |harness| {
                let runtime =
                    Suspendable { runtime: harness.runtime.clone(), suspended_millis: Arc::default() };
                let nodes = (0..3).map(|_| MemoryBackend::new(runtime.clone()));
                let builder = Redlock::builder(runtime.clone()).nodes(nodes).entropy(harness.sim.entropy());
                let guard = builder.build().unwrap().lock("x", s(600)).await.unwrap().keep_alive();
                harness.sleep(60_000).await;
                runtime.suspended_millis.store(suspended * 1_000, Ordering::Relaxed);
                let lost = harness.cancel_after(s(70), guard.lost()).await.is_some();
                assert_eq!((lost, guard.is_valid()), (!kept, kept), "{suspended} s, seed {seed}");
                harness.sleep(600_000).await;
                assert_eq!(guard.is_valid(), kept, "{suspended} s, seed {seed}");
            });
        }
    }
}

#[test]
fn remaining_validity_tracks_extensions_and_is_zero_after_a_loss() {
    Harness::new(3).test(async |harness| {
        let guard = harness.redlock().lock("x", s(10)).await.unwrap().keep_alive();
        harness.sleep(60_000).await;
        assert!((s(4)..s(10)).contains(&guard.remaining()), "{guard:?}");
        harness.nodes.iter().for_each(|node| node.clear());
        guard.lost().await;
        assert_eq!(guard.remaining(), s(0));
    });
}
