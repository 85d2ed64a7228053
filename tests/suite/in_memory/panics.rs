//! Tests how the library handles panics in a node's backend, and in a closure that runs under a lock. A
//! backend's panic must count as a failed request to that node, and must not reach the caller or kill a
//! background task. A closure's panic must reach the caller, and the lock must still be released. The
//! `PanicFixture` injects the backend panics and counts any that escape.

use std::{
    any::Any,
    assert_matches,
    future::{Future, poll_fn},
    panic::{AssertUnwindSafe, catch_unwind},
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::Poll,
    time::{Duration, Instant},
};

use redlock_core::{BoxFuture, Error, Lease, MemoryBackend, Redlock, Runtime, UnlockOutcome};
use redlock_tests::{
    harness::sim_runtime::SimRuntime,
    harness::{Harness, Interceptor, confirmed, outcome_codes, s},
};

#[test]
fn backend_panic_counts_as_one_failed_node() {
    for point in PANIC_POINTS {
        let fixture = PanicFixture::new(point, 1, &[1]);
        fixture.run(async {
            let mut lock = fixture.redlock().lock("x", s(10)).await.unwrap();
            if point.verb == "acquire" {
                let vote = lock.replies()[1].to_string();
                assert_eq!(vote, "node 1: no usable reply: the request panicked: out of order", "{point:?}");
            }
            lock.extend(s(10)).await.unwrap();
            assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released, "{point:?}");
        });
        fixture.assert_recovered(point, 1);
    }
}

#[test]
fn backend_panic_does_not_escape_from_keep_alive_or_drop() {
    for point in PANIC_POINTS {
        let fixture = PanicFixture::new(point, 1, &[1]);
        fixture.run(async {
            let guard = fixture.redlock().lock("x", s(3)).await.unwrap().keep_alive();
            fixture.harness.sleep(1_500).await;
            assert!(guard.is_valid(), "{point:?}");
        });
        fixture.assert_recovered(point, 1);
    }
}

/// The error shows which nodes failed, and no keys remain on any node afterwards.
#[test]
fn backend_panics_on_a_majority_fail_with_no_quorum() {
    for point in PANIC_POINTS {
        let fixture = PanicFixture::new(point, 1, &[0, 1]);
        fixture.run(async {
            let failed = |result: Result<(), Error>| {
                let error = result.unwrap_err();
                assert_matches!(error, Error::NoQuorum(_), "{point:?}");
                outcome_codes(&error)
            };
            let request = fixture.redlock().try_lock("x", s(10));
            if point.verb == "acquire" {
                assert_eq!(failed(request.await.map(drop)), "xxg", "{point:?}");
                return;
            }
            let mut lock = request.await.unwrap();
            if point.verb == "extend" {
                assert_eq!(failed(lock.extend(s(10)).await), "xxg", "{point:?}");
                assert!(lock.is_valid(), "{point:?}: one failed extension should not invalidate the lock");
                lock.unlock().await.unwrap();
            } else {
                assert_eq!(failed(confirmed(lock.unlock().await).map(drop)), "xxm", "{point:?}");
            }
        });
        fixture.assert_recovered(point, 2);
    }
}

#[test]
fn release_that_always_panics_is_retried_at_a_bounded_rate() {
    for phase in [Phase::Call, Phase::Poll] {
        let point = PanicPoint { verb: "release", phase };
        let fixture = PanicFixture::new(point, usize::MAX, &[1]);
        fixture.run(async {
            fixture.redlock().lock("x", s(10)).await.unwrap().unlock().await.unwrap();
            fixture.harness.sleep(20_000).await;
        });
        // The release is sent at once, retried after half a second, and then retried about once a second
        // until the key has expired.
        let panics = fixture.panicked();
        assert!((8..=13).contains(&panics), "{point:?}: {panics}");
        fixture.assert_recovered(point, panics);
    }
}

#[test]
fn backend_panic_while_recreating_a_missing_key_fails_only_that_node() {
    for phase in [Phase::Call, Phase::Poll] {
        let point = PanicPoint { verb: "acquire", phase };
        let fixture = PanicFixture::new(point, 0, &[1]);
        fixture.run(async {
            let mut lock = fixture.redlock().lock("x", s(10)).await.unwrap();
            fixture.harness.nodes[1].clear();
            fixture.remaining_panics.store(1, Ordering::Relaxed);
            lock.extend(s(10)).await.unwrap();
            assert_eq!(fixture.harness.values("x").iter().flatten().count(), 2, "{point:?}");
            lock.unlock().await.unwrap();
        });
        fixture.assert_recovered(point, 1);
    }
}

#[test]
fn closure_panic_reaches_the_caller_and_releases_the_lock() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        let using = redlock.using("x", s(10), |lease| async move {
            assert!(!lease.is_valid(), "the routine is wrong");
        });
        let panic = catch_panic(using.into_future()).await.unwrap_err();
        assert_eq!(panic.downcast_ref::<&str>(), Some(&"the routine is wrong"));
        harness.sleep(1).await;
        harness.assert_free("x");
        redlock.try_lock("x", s(10)).await.unwrap().unlock().await.unwrap();
        harness.sleep(1).await;
        harness.assert_idle();
    });
}

/// An `async` block drops its local variables when it completes or panics, but a hand-written future keeps
/// its fields until the future itself is dropped. Their destructors must still run under the lock, whether
/// the future completes, panics or is cancelled.
#[test]
fn closure_future_is_dropped_before_the_lock_is_released() {
    struct DropProbe(Lease, Arc<AtomicUsize>);
    impl Drop for DropProbe {
        fn drop(&mut self) {
            self.1.store(if self.0.is_valid() { HELD } else { NOT_HELD }, Ordering::Relaxed);
        }
    }
    type PollFn = fn() -> Poll<()>;
    let ends: [(&str, PollFn); 3] = [
        ("panics", || panic!("the routine is wrong")),
        ("is done", || Poll::Ready(())),
        ("is cancelled", || Poll::Pending),
    ];
    for (end, poll) in ends {
        Harness::new(3).test(async |harness| {
            let state_at_drop = Arc::new(AtomicUsize::new(0));
            let probe_state = state_at_drop.clone();
            let using = harness.redlock().using("x", s(10), |lease| {
                let probe = DropProbe(lease, probe_state);
                poll_fn(move |_| {
                    let _owned = &probe;
                    poll()
                })
            });
            drop(harness.cancel_after(s(1), catch_panic(using.into_future())).await);
            assert_eq!(state_at_drop.load(Ordering::Relaxed), HELD, "{end}");
            harness.sleep(1).await;
            harness.assert_free("x");
            harness.assert_idle();
        });
    }
}

/// A harness with three nodes, some of which panic at a chosen point. Its lock managers run on a runtime that
/// catches and counts the panics of background tasks.
struct PanicFixture {
    harness: Harness,
    point: PanicPoint,
    /// The indices of the nodes that panic.
    nodes: &'static [usize],
    /// The number of panics still to inject, shared by all nodes. At zero, the nodes work normally.
    remaining_panics: Arc<AtomicUsize>,
    /// The number of panics that have been injected so far.
    panicked: Arc<AtomicUsize>,
    /// The number of panics that the library failed to catch, and that ended one of its background tasks.
    escaped: Arc<AtomicUsize>,
}

impl PanicFixture {
    /// Creates a fixture in which `nodes` panic at `point`, with a shared budget of `times` panics per node.
    fn new(point: PanicPoint, times: usize, nodes: &'static [usize]) -> Self {
        let remaining_panics = Arc::new(AtomicUsize::new(times * nodes.len()));
        let (panicked, escaped) = Default::default();
        Self { harness: Harness::new(3), point, nodes, remaining_panics, panicked, escaped }
    }

    fn redlock(&self) -> Redlock {
        let runtime =
            PanicCatchingRuntime { runtime: self.harness.runtime.clone(), panics: self.escaped.clone() };
        let node = |(number, node): (usize, &MemoryBackend)| {
            let point = self.nodes.contains(&number).then_some(self.point);
            let (remaining_panics, panicked) = (self.remaining_panics.clone(), self.panicked.clone());
            Interceptor::new(node.clone(), move |verb, request| {
                let Some(point) = point.filter(|point| point.verb == verb) else { return request };
                let decrement = |count: usize| count.checked_sub(1);
                if remaining_panics.try_update(Ordering::Relaxed, Ordering::Relaxed, decrement).is_err() {
                    return request;
                }
                let panicked = panicked.clone();
                match point.phase {
                    Phase::Call => count_and_panic(&panicked),
                    Phase::Poll => Box::pin(poll_fn(move |_| count_and_panic(&panicked))),
                }
            })
        };
        let nodes = self.harness.nodes.iter().enumerate().map(node);
        Redlock::builder(runtime).nodes(nodes).entropy(self.harness.sim.entropy()).build().unwrap()
    }

    /// Runs `test`, and asserts that no panic reached the test or ended a background task.
    fn run(&self, test: impl Future<Output = ()>) {
        let outcome = self.harness.run(catch_panic(test));
        // Let the background tasks finish, so that their panics are counted too.
        self.harness.run(self.harness.sleep(5_000));
        let escaped = self.escaped.load(Ordering::Relaxed);
        assert_eq!(
            escaped, 0,
            "{:?}: panics escaped from background tasks (counted up to {MAX_PANICS})",
            self.point
        );
        assert!(outcome.is_ok(), "{:?}: {:?}", self.point, outcome.unwrap_err().downcast_ref::<String>());
    }

    fn panicked(&self) -> usize {
        self.panicked.load(Ordering::Relaxed)
    }

    /// Asserts that exactly `panics` panics were injected, that no keys, tasks or timers remain, and that all
    /// nodes grant the next lock.
    fn assert_recovered(&self, point: PanicPoint, panics: usize) {
        assert_eq!(self.panicked(), panics, "{point:?}");
        self.harness.assert_free("x");
        self.harness.assert_idle();
        self.harness.run(async {
            let lock = self.harness.redlock().try_lock("x", s(10)).await.unwrap();
            assert_eq!(self.harness.values("x").iter().flatten().count(), 3, "{point:?}");
            lock.unlock().await.unwrap();
            self.harness.sleep(1).await;
        });
        self.harness.assert_idle();
    }
}

/// The stage of a request at which the backend panics.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Phase {
    /// The backend's method panics when it is called, before it returns a future.
    Call,
    /// The method returns a future, which panics when it is first polled.
    Poll,
}

/// Where a backend panics: in which of its methods (`verb`), and at which stage of the request.
#[derive(Clone, Copy, Debug)]
struct PanicPoint {
    verb: &'static str,
    phase: Phase,
}

const PANIC_POINTS: [PanicPoint; 6] = [
    PanicPoint { verb: "acquire", phase: Phase::Call },
    PanicPoint { verb: "acquire", phase: Phase::Poll },
    PanicPoint { verb: "extend", phase: Phase::Call },
    PanicPoint { verb: "extend", phase: Phase::Poll },
    PanicPoint { verb: "release", phase: Phase::Call },
    PanicPoint { verb: "release", phase: Phase::Poll },
];

/// Counts a panic and raises it. The message contains a line break, so that a test can check that the library
/// reports it on one line.
fn count_and_panic(panicked: &AtomicUsize) -> ! {
    panicked.fetch_add(1, Ordering::Relaxed);
    panic!("out of\norder")
}

/// A runtime that catches and counts the panics of its tasks, and keeps running as tokio does. It stops
/// spawning tasks after `MAX_PANICS` panics.
#[derive(Clone, Debug)]
struct PanicCatchingRuntime {
    runtime: SimRuntime,
    panics: Arc<AtomicUsize>,
}

impl Runtime for PanicCatchingRuntime {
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
        let panics = self.panics.clone();
        if panics.load(Ordering::Relaxed) >= MAX_PANICS {
            return;
        }
        self.runtime.spawn(Box::pin(async move {
            if catch_panic(task).await.is_err() {
                panics.fetch_add(1, Ordering::Relaxed);
            }
        }));
    }
}

/// Awaits `future` and returns its output, or the payload of its panic.
async fn catch_panic<F: Future>(future: F) -> Result<F::Output, Box<dyn Any + Send>> {
    let mut future = pin!(future);
    poll_fn(|cx| match catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(cx))) {
        Ok(Poll::Pending) => Poll::Pending,
        Ok(Poll::Ready(output)) => Poll::Ready(Ok(output)),
        Err(panic) => Poll::Ready(Err(panic)),
    })
    .await
}

/// The number of escaped panics after which the runtime spawns no more tasks, so that a task that panics and
/// is restarted cannot loop forever.
const MAX_PANICS: usize = 100;

/// The values with which `DropProbe` records whether its lease was still valid when the probe was dropped.
const HELD: usize = 1;
const NOT_HELD: usize = 2;
