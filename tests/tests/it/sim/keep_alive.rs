//! Many locks that one process keeps alive, and extensions without a reply.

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
    harness::{Harness, ms, s},
    sim_runtime::SimRuntime,
};

async fn hold(redlock: &Redlock, number: usize, ttl: Duration) -> Vec<KeepAlive> {
    let mut held = Vec::new();
    for name in 0..number {
        held.push(redlock.lock(format!("{name}"), ttl).await.unwrap().keep_alive());
    }
    held
}

#[test]
fn locks_taken_together_are_not_extended_together() {
    Harness::new(3).test(async |harness| {
        let held = hold(&harness.redlock(), 300, s(6)).await;
        let mut before = harness.nodes[0].requests();
        harness.sleep(1_999).await;
        assert_eq!(harness.nodes[0].requests(), before, "none before a third of the TTL");
        // Each has its first one by half of the TTL.
        let mut tenths = Vec::new();
        for _ in 0..10 {
            harness.sleep(100).await;
            tenths.push(harness.nodes[0].requests() - before);
            before = harness.nodes[0].requests();
        }
        assert!(tenths.iter().all(|requests| (15..=60).contains(requests)), "{tenths:?}");
        drop(held);
        harness.sleep(2_000).await;
        harness.assert_at_rest();
    });
}

#[test]
fn an_extension_without_a_reply_is_retried_before_the_deadline_however_long_the_node_timeout() {
    for share in [2, 3, 1] {
        Harness::new(3).test(async |harness| {
            let redlock = harness.builder().node_timeout(s(6) * share / 3).build().unwrap();
            let guard = redlock.lock("x", s(6)).await.unwrap().keep_alive();
            harness.sleep(1_900).await;
            // The nodes run the requests, and their replies come when nobody waits any more.
            harness.nodes.iter().for_each(|node| node.delay_replies(s(60)));
            while harness.nodes[0].requests() < 2 {
                harness.sleep(10).await;
            }
            harness.nodes.iter().for_each(|node| node.delay_replies(ms(0)));
            harness.sleep(20_000).await;
            assert!(guard.is_valid(), "a node timeout of {share} thirds of the TTL");
        });
    }
}

/// A process that holds more locks than it can ever extend.
#[test]
fn an_overloaded_process_keeps_the_locks_that_it_can_bear() {
    Harness::new(1).test(async |harness| {
        // The node extends one every 20 ms, so 1,500 in a TTL, and is asked for 2,000.
        let redlock = harness.redlock_over(|node| {
            let (runtime, free) = (harness.runtime.clone(), Mutex::new(harness.now()));
            harness.detour(node, move |verb| {
                if verb != "extend" {
                    return ms(0);
                }
                let (now, mut free) = (runtime.now(), free.lock().unwrap());
                *free = now.max(*free) + ms(20);
                *free - now
            })
        });
        let held = hold(&redlock, 2_000, s(30)).await;
        let alive = |held: &[KeepAlive]| held.iter().filter(|guard| guard.is_valid()).count();
        let mut course = BTreeMap::new();
        for second in 0..90 {
            harness.sleep(1_000).await;
            course.insert(second, alive(&held));
        }
        assert!(alive(&held) > 900, "{course:?}");
        drop(held);
        harness.sleep(120_000).await;
        harness.assert_at_rest();
    });
}

#[test]
fn one_task_with_one_timer_extends_all_locks_and_ends_with_the_last() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        let mut held = hold(&redlock, 200, s(6)).await;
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
        harness.assert_at_rest();
        // Another one can follow.
        let again = hold(&redlock, 1, s(1)).await;
        harness.sleep(10_000).await;
        assert!(again[0].is_valid());
        assert_eq!((harness.runtime.tasks(), harness.runtime.timers()), (1, 1));
    });
}

#[test]
fn locks_that_lapse_together_are_lost_together_and_nothing_is_left_to_do() {
    Harness::new(3).test(async |harness| {
        let held = hold(&harness.redlock(), 1_000, s(10)).await;
        let before = harness.requests();
        // As when a machine is suspended.
        harness.runtime.stall(s(60));
        harness.sleep(1).await;
        assert!(!held.iter().any(KeepAlive::is_valid));
        harness.assert_at_rest();
        assert_eq!(harness.requests(), before, "nothing is sent for a lock that has lapsed");
    });
}

#[test]
fn a_lock_with_a_short_ttl_is_extended_beside_one_with_a_long_ttl() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        let long = redlock.lock("long", s(600)).await.unwrap().keep_alive();
        harness.sleep(1_000).await;
        let short = redlock.lock("short", s(1)).await.unwrap().keep_alive();
        harness.sleep(60_000).await;
        assert!(short.is_valid() && long.is_valid());
    });
}

#[test]
fn a_guard_that_is_dropped_while_its_lock_is_extended_takes_its_extension_along() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        let mut held = hold(&redlock, 2, s(30)).await;
        harness.sleep(9_000).await;
        harness.nodes.iter().for_each(MemoryBackend::stop);
        harness.sleep(6_001).await;
        harness.nodes.iter().for_each(MemoryBackend::resume);
        let (stopped, lease) = (held.pop().unwrap(), held[0].lease());
        let lock = stopped.stop();
        let left = lock.remaining();
        harness.sleep(100).await;
        assert_eq!(lock.remaining(), left - ms(100), "it has been extended");
        harness.sleep(60_000).await;
        assert!(!lock.is_valid() && lease.is_valid());
    });
}

/// A machine that can be suspended: its clock counts that time, and its timers do not.
#[derive(Clone, Debug)]
struct Suspendable {
    runtime: SimRuntime,
    millis: Arc<AtomicU64>,
}

impl Suspendable {
    fn suspended(&self) -> Duration {
        ms(self.millis.load(Ordering::Relaxed))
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
fn after_a_suspension_a_lock_is_extended_in_time_and_a_loss_is_noticed_soon() {
    for (suspended, kept) in [(100, true), (250, true), (350, true), (450, true), (600, false)] {
        for seed in 0..20 {
            Harness::seeded(seed, 3).test(async |harness| {
                let runtime = Suspendable { runtime: harness.runtime.clone(), millis: Arc::default() };
                let nodes = (0..3).map(|_| MemoryBackend::new(runtime.clone()));
                let builder = Redlock::builder(runtime.clone()).nodes(nodes).entropy(harness.sim.entropy());
                let guard = builder.build().unwrap().lock("x", s(600)).await.unwrap().keep_alive();
                harness.sleep(60_000).await;
                runtime.millis.store(suspended * 1_000, Ordering::Relaxed);
                let lost = harness.cancel_after(s(70), guard.lost()).await.is_some();
                assert_eq!((lost, guard.is_valid()), (!kept, kept), "{suspended} s, seed {seed}");
                harness.sleep(600_000).await;
                assert_eq!(guard.is_valid(), kept, "{suspended} s, seed {seed}");
            });
        }
    }
}

#[test]
fn remaining_follows_extensions_and_is_zero_after_a_loss() {
    Harness::new(3).test(async |harness| {
        let guard = harness.redlock().lock("x", s(10)).await.unwrap().keep_alive();
        harness.sleep(60_000).await;
        assert!((s(4)..s(10)).contains(&guard.remaining()), "{guard:?}");
        harness.nodes.iter().for_each(|node| node.clear());
        guard.lost().await;
        assert_eq!(guard.remaining(), s(0));
    });
}
