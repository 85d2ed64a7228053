//! Tests that lock managers, locks and keep-alive guards do not depend on the tokio runtime on which they
//! were created. This matters, for example, when tests with separate runtimes share a `static` manager. Most
//! tests create a manager on one runtime, then shut that runtime down or stall it, and continue on another
//! runtime or a plain thread. A runtime is stalled if it exists but runs no tasks, either because no thread
//! is inside its `block_on` or because all of its workers are blocked.

use std::{
    assert_matches,
    future::IntoFuture,
    panic::resume_unwind,
    sync::mpsc::{RecvTimeoutError, channel},
    thread,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use redlock_core::{Error, Lease, Lock, MemoryBackend, Redlock, TokioRuntime, UnlockOutcome};
use redlock_tests::{
    harness::server::{Server, manager},
    harness::sim_runtime::poll_once,
};
use rstest::rstest;
use tokio::runtime::{Builder, Runtime};

use crate::cli::process::soon;

const TTL: Duration = Duration::from_mins(1);
/// The node timeout of the tests that wait for a request to time out. The other tests use `SLACK`.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);
/// The tolerance for a busy machine.
const SLACK: Duration = Duration::from_secs(10);
/// The TTL of a lock that should be extended during a test. The extension may be 3 s late.
const KEPT_TTL: Duration = Duration::from_secs(6);
/// The TTL of a lock that should expire during a test.
const SHORT_TTL: Duration = Duration::from_secs(3);
/// The time after which a test is considered to hang. No test takes this long, even on a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(100);

#[derive(Clone, Copy, Debug)]
enum Nodes {
    Memory,
    Servers,
}

/// A lock manager and its three nodes. Depending on `Nodes`, either `memory` or `servers` is empty.
struct Harness {
    redlock: Redlock,
    memory: Vec<MemoryBackend>,
    servers: Vec<Server>,
}

impl Harness {
    /// Creates the manager inside `runtime`, and uses it once on that runtime.
    fn on(runtime: &Runtime, nodes: Nodes) -> Self {
        Self::with_timeout(runtime, nodes, SLACK)
    }

    fn with_timeout(runtime: &Runtime, nodes: Nodes, node_timeout: Duration) -> Self {
        let _inside = runtime.enter();
        let harness = Self::new(nodes, node_timeout);
        // With real servers, this first lock opens the connections on `runtime`.
        runtime.block_on(async { drop(harness.redlock.lock("warm up", TTL).await.unwrap().unlock().await) });
        harness
    }

    fn new(nodes: Nodes, node_timeout: Duration) -> Self {
        let here = TokioRuntime::current();
        let (memory, servers, builder) = match nodes {
            Nodes::Memory => {
                let memory = [(); 3].map(|()| MemoryBackend::new(here.clone()));
                (memory.to_vec(), Vec::new(), Redlock::builder(here).nodes(memory))
            }
            Nodes::Servers => {
                let servers = Server::start_some(3);
                let builder = manager(&servers);
                (Vec::new(), servers, builder)
            }
        };
        let redlock = builder.node_timeout(node_timeout).build().unwrap();
        Self { redlock, memory, servers }
    }

    fn is_free(&self, key: &str) -> bool {
        self.memory.iter().all(|node| node.get(key).is_none())
            && self.servers.iter().all(|server| server.get(key).is_none())
    }

    fn becomes_free(&self, key: &str) -> bool {
        soon(|| self.is_free(key))
    }

    async fn lock_and_unlock(&self, key: &str) {
        let lock = self.redlock.lock(key, TTL).await.unwrap();
        assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
    }

    /// Checks acquiring, retrying, extending, transferring, `using`, expiry and release on drop, all on the
    /// current runtime.
    async fn check_all_operations(&self) {
        let redlock = &self.redlock;
        let mut lock = redlock.lock("a", TTL).await.unwrap();
        let contended = redlock.lock("a", TTL).retry_count(1).retry_delay(Duration::from_millis(1)).await;
        assert_matches!(contended, Err(Error::Contended(_)));
        lock.extend(2 * TTL).await.unwrap();
        assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);

        let parts = redlock.lock("handed over", TTL).await.unwrap().into_parts();
        let taken = redlock.from_parts(&parts).await.unwrap();
        assert_eq!(taken.unlock().await.unwrap(), UnlockOutcome::Released);

        let used = redlock.using("used", KEPT_TTL, |lease| async move { wait_for_extension(&lease).await });
        let expired = async {
            let expiring = redlock.lock("lapsing", SHORT_TTL).await.unwrap();
            expiring.lease().lost().await;
            !expiring.is_valid()
        };
        let (used, expired) = tokio::join!(used, expired);
        assert!(used.unwrap(), "`using` did not extend the lock");
        assert!(expired);

        drop(redlock.lock("dropped", TTL).await.unwrap());
        drop(redlock.lock("kept alive", TTL).await.unwrap().keep_alive());
        let free =
            || ["a", "used", "handed over", "dropped", "kept alive"].iter().all(|key| self.is_free(key));
        let start = Instant::now();
        while !free() {
            assert!(start.elapsed() < TEST_TIMEOUT / 2, "some keys were not released");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

/// Waits until the lock is extended or its validity ends. Returns `true` if it was extended.
async fn wait_for_extension(lease: &Lease) -> bool {
    let mut before = lease.remaining();
    loop {
        tokio::time::sleep(Duration::from_millis(5)).await;
        let now = lease.remaining();
        if now > before || now.is_zero() {
            return !now.is_zero();
        }
        before = now;
    }
}

fn current_thread() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

fn multi_thread() -> Runtime {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

/// Runs `test` on a separate thread and panics after `TEST_TIMEOUT`, so that a test that hangs fails instead
/// of blocking the test run.
fn run_with_timeout(test: impl FnOnce() + Send + 'static) {
    let (done, waiting) = channel();
    let tested = thread::spawn(move || {
        test();
        done.send(()).unwrap();
    });
    match waiting.recv_timeout(TEST_TIMEOUT) {
        Ok(()) => {}
        Err(RecvTimeoutError::Timeout) => panic!("the test timed out"),
        Err(RecvTimeoutError::Disconnected) => resume_unwind(tested.join().unwrap_err()),
    }
}

/// Where a manager was created: outside any runtime, on a runtime that is now idle, or on a runtime that has
/// since shut down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    Outside,
    Idle,
    Ended,
}

#[rstest]
fn manager_works_on_any_runtime_wherever_it_was_created(
    #[values(Origin::Outside, Origin::Idle, Origin::Ended)] origin: Origin,
    #[values(Nodes::Memory, Nodes::Servers)] nodes: Nodes,
    #[values(current_thread, multi_thread)] runtime: fn() -> Runtime,
) {
    run_with_timeout(move || {
        let first = if origin == Origin::Idle { current_thread() } else { runtime() };
        let is_outside = origin == Origin::Outside;
        let harness = if is_outside { Harness::new(nodes, SLACK) } else { Harness::on(&first, nodes) };
        let idle = (origin == Origin::Idle).then_some(first);
        for _ in 0..2 {
            runtime().block_on(harness.lock_and_unlock("a"));
        }
        runtime().block_on(harness.check_all_operations());
        // When the first runtime runs again, its leftover tasks must not interfere with new locks.
        if let Some(idle) = idle {
            idle.block_on(harness.lock_and_unlock("a"));
        }
    });
}

#[rstest]
fn locks_and_their_automatic_extension_work_after_their_runtime_shuts_down(
    #[values(Nodes::Memory, Nodes::Servers)] nodes: Nodes,
    #[values(current_thread, multi_thread)] runtime: fn() -> Runtime,
) {
    run_with_timeout(move || {
        let first = runtime();
        let harness = Harness::on(&first, nodes);
        let (mut extended, dropped, guards) = first.block_on(async {
            let lock = async |key, ttl| harness.redlock.lock(key, ttl).await.unwrap();
            let guards =
                [lock("kept alive", KEPT_TTL).await, lock("guard", KEPT_TTL).await].map(Lock::keep_alive);
            (lock("extended", TTL).await, lock("dropped", TTL).await, guards)
        });
        drop(first);
        let [guard, dropped_guard] = guards;
        runtime().block_on(async {
            extended.extend(2 * TTL).await.unwrap();
            assert_eq!(extended.unlock().await.unwrap(), UnlockOutcome::Released);
            let lease = guard.lease();
            assert!(wait_for_extension(&lease).await, "the keep-alive stopped with its runtime");
            assert_eq!(guard.unlock().await.unwrap(), UnlockOutcome::Released);
            lease.lost().await;
        });
        // Drop the remaining lock and guard outside any runtime.
        assert!(dropped.is_valid() && dropped_guard.is_valid());
        drop((dropped, dropped_guard));
        assert!(harness.becomes_free("dropped") && harness.becomes_free("guard"));
    });
}

/// The first runtime stalls, because no thread drives it or because its only worker is blocked. The lock that
/// is kept alive there expires, but the lock on the other runtime must still be extended.
#[rstest]
fn stalled_runtime_does_not_block_keep_alives_on_another(
    #[values(current_thread, multi_thread)] first: fn() -> Runtime,
    #[values(current_thread, multi_thread)] other: fn() -> Runtime,
) {
    run_with_timeout(move || {
        let origin = current_thread();
        let harness = Harness::on(&origin, Nodes::Memory);
        let (first, other) = (first(), other());
        let (done, waiting) = channel::<()>();
        let kept = async |key, ttl| harness.redlock.lock(key, ttl).await.unwrap().keep_alive();
        let stalled = first.block_on(async {
            let stalled = kept("stalled", SHORT_TTL).await;
            // This task blocks the only worker of a multi-thread runtime. A current-thread runtime never runs
            // the task, and stalls anyway once `block_on` returns.
            tokio::spawn(async move { waiting.recv() });
            stalled
        });
        other.block_on(async {
            let guard = kept("other", KEPT_TTL).await;
            assert!(wait_for_extension(&guard.lease()).await, "the stalled runtime blocked the extension");
            assert!(!wait_for_extension(&stalled.lease()).await);
        });
        drop(done);
    });
}

/// The connections that belong to the blocked runtime make no progress either, so the other runtime must not
/// rely on them.
#[test]
fn blocked_runtime_does_not_delay_calls_on_another() {
    run_with_timeout(|| {
        let (computing, other) = (multi_thread(), multi_thread());
        let harness = Harness::on(&computing, Nodes::Servers);
        let ((begins, begun), (done, waiting)) = (channel(), channel::<()>());
        computing.spawn(async move {
            begins.send(()).unwrap();
            waiting.recv()
        });
        begun.recv().unwrap();
        other.block_on(harness.check_all_operations());
        drop(done);
    });
}

/// This is what happens when parallel tests, each with its own runtime, share a `static` lock manager.
#[rstest]
fn short_lived_runtimes_can_share_a_manager_concurrently(
    #[values(current_thread, multi_thread)] runtime: fn() -> Runtime,
) {
    run_with_timeout(move || {
        let harness = Harness::new(Nodes::Servers, SLACK);
        thread::scope(|scope| {
            for thread in 0..4 {
                let harness = &harness;
                scope.spawn(move || {
                    (0..10).for_each(|_| runtime().block_on(harness.lock_and_unlock(&format!("{thread}"))));
                });
            }
        });
    });
}

#[test]
fn releasing_from_a_thread_outside_the_runtime_leaves_one_connection_per_server() {
    run_with_timeout(|| {
        let runtime = multi_thread();
        let harness = Harness::on(&runtime, Nodes::Servers);
        let lock = |key| runtime.block_on(harness.redlock.lock(key, TTL).into_future()).unwrap();
        let (dropped, unlocked) = (lock("dropped"), lock("unlocked"));
        let call = harness.redlock.lock("a", TTL).into_future();
        drop(runtime.block_on(async { tokio::spawn(call).await }).unwrap().unwrap());
        // Release from plain threads: one drops its lock, and the other unlocks through `block_on`.
        thread::scope(|scope| {
            scope.spawn(|| drop(dropped));
            scope.spawn(|| assert_eq!(runtime.block_on(unlocked.unlock()).unwrap(), UnlockOutcome::Released));
        });
        assert!(harness.becomes_free("dropped") && harness.becomes_free("a"));
        for server in &harness.servers {
            assert!(soon(|| server.clients().len() == 1), "{:?}", server.clients());
        }
    });
}

/// A burst of locks leaves many requests to an unresponsive node in flight, so the client stops sending to
/// that node. Those requests never finish, because their runtime stalls. The client must still try the node
/// again once it has recovered.
#[test]
fn recovered_node_is_used_again_although_old_requests_hang_on_a_stalled_runtime() {
    run_with_timeout(|| {
        let (first, other) = (current_thread(), multi_thread());
        let harness = Harness::with_timeout(&other, Nodes::Memory, NODE_TIMEOUT);
        harness.memory[2].stop();
        first.block_on(async {
            let burst = (0..1_500).map(|number| harness.redlock.lock(format!("{number}"), TTL).into_future());
            assert!(join_all(burst).await.iter().all(Result::is_ok));
        });
        harness.memory[2].resume();
        // Wait until the node timeout of the abandoned requests has passed. Then shut down another node, so
        // that a quorum needs the recovered node.
        thread::sleep(2 * NODE_TIMEOUT);
        harness.memory[0].shut_down();
        other.block_on(harness.lock_and_unlock("a"));
    });
}

/// A closure that awaits a timer and then blocks may be running on the worker that was driving tokio's timers
/// for all tasks. The lock must be extended even then.
#[rstest]
fn using_method_extends_the_lock_while_its_closure_blocks_a_worker_thread(
    #[values(false, true)] holds_other_lock: bool,
    #[values(false, true)] awaits_first: bool,
) {
    run_with_timeout(move || {
        let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let harness = Harness::on(&runtime, Nodes::Memory);
        let (redlock, node) = (harness.redlock.clone(), harness.memory[0].clone());
        let used = async move {
            let other = holds_other_lock.then(|| redlock.lock("other", TTL));
            let other = match other {
                Some(request) => Some(request.await.unwrap().keep_alive()),
                None => None,
            };
            tokio::time::sleep(Duration::from_millis(20)).await;
            let used = redlock.using("used", KEPT_TTL, |lease| async move {
                if awaits_first {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                let before = node.requests();
                while lease.is_valid() && node.requests() == before {
                    thread::sleep(Duration::from_millis(1));
                }
                lease.is_valid()
            });
            let used = used.await;
            drop(other);
            used
        };
        assert!(runtime.block_on(async { tokio::spawn(used).await }).unwrap().unwrap());
    });
}

#[rstest]
fn call_started_on_a_stalled_runtime_continues_on_another(
    #[values(Nodes::Memory, Nodes::Servers)] nodes: Nodes,
) {
    run_with_timeout(move || {
        let idle = current_thread();
        let harness = Harness::with_timeout(&idle, nodes, NODE_TIMEOUT);
        let mut calls = ["a", "b"].map(|key| harness.redlock.lock(key, TTL).into_future());
        harness.memory.iter().for_each(MemoryBackend::stop);
        idle.block_on(async {
            for call in &mut calls {
                assert!(poll_once(call).await.is_pending());
            }
        });
        harness.memory.iter().for_each(MemoryBackend::resume);
        let [moved, dropped] = calls;
        current_thread().block_on(async {
            // The release may miss the short timeout. The last assertion checks that it takes effect.
            drop(moved.await.unwrap().unlock().await);
            drop(dropped);
        });
        idle.block_on(async { tokio::time::sleep(Duration::from_millis(50)).await });
        assert!(harness.becomes_free("a") && harness.becomes_free("b"));
    });
}

#[rstest]
fn timeouts_still_work_after_the_runtime_that_created_the_manager_stalls_or_ends(
    #[values(Nodes::Memory, Nodes::Servers)] nodes: Nodes,
    #[values(false, true)] ended: bool,
) {
    run_with_timeout(move || {
        let first = current_thread();
        let harness = Harness::with_timeout(&first, nodes, NODE_TIMEOUT);
        let first = (!ended).then_some(first);
        harness.memory.iter().for_each(MemoryBackend::stop);
        harness.servers.iter().for_each(Server::pause);
        let start = Instant::now();
        let (attempts, delay) = (2, Duration::from_millis(10));
        let call =
            harness.redlock.lock("a", TTL).retry_count(attempts - 1).retry_delay(delay).retry_jitter(delay);
        let error = current_thread().block_on(call.into_future()).unwrap_err();
        assert_matches!(error, Error::NoQuorum(_));
        let took = start.elapsed();
        assert!(took < attempts * (2 * delay + NODE_TIMEOUT) + SLACK, "{took:?}");
        drop(first);
    });
}

#[rstest]
fn locks_dropped_right_before_their_runtime_ends_are_released(
    #[values(Nodes::Memory, Nodes::Servers)] nodes: Nodes,
    #[values(current_thread, multi_thread)] runtime: fn() -> Runtime,
) {
    run_with_timeout(move || {
        let first = runtime();
        let harness = Harness::on(&first, nodes);
        first.block_on(async {
            let held = harness.redlock.lock("held by a task", TTL).await.unwrap();
            tokio::spawn(async move {
                std::future::pending::<()>().await;
                drop(held);
            });
            drop(harness.redlock.lock("dropped", TTL).await.unwrap());
        });
        drop(first);
        for key in ["dropped", "held by a task"] {
            assert!(harness.becomes_free(key), "{key}");
        }
    });
}

#[rstest]
fn lock_dropped_outside_its_runtime_is_released_while_that_runtime_is_idle(
    #[values(Nodes::Memory, Nodes::Servers)] nodes: Nodes,
) {
    run_with_timeout(move || {
        let idle = current_thread();
        let harness = Harness::on(&idle, nodes);
        let lock = idle.block_on(harness.redlock.lock("a", TTL).into_future()).unwrap();
        drop(lock);
        assert!(harness.becomes_free("a"));
    });
}

/// The first waiter in the wait queue is a call on a runtime that no thread drives. It is given its turn but
/// never makes an attempt, and the waiter behind it must not be stuck forever.
#[rstest]
fn waiter_on_an_idle_runtime_does_not_block_other_waiters(
    #[values(Nodes::Memory, Nodes::Servers)] nodes: Nodes,
    #[values(false, true)] ended: bool,
) {
    run_with_timeout(move || {
        let (idle, driven) = (current_thread(), current_thread());
        let harness = Harness::on(&driven, nodes);
        let held = driven.block_on(harness.redlock.lock("a", TTL).into_future()).unwrap();
        let mut stuck = harness.redlock.lock("a", TTL).retry_forever().into_future();
        idle.block_on(async { assert!(poll_once(&mut stuck).await.is_pending()) });
        let idle = (!ended).then_some(idle);
        let waiter = harness.redlock.lock("a", TTL).retry_forever().into_future();
        let lock = driven.block_on(async {
            let waiter = tokio::spawn(waiter);
            tokio::time::sleep(Duration::from_millis(20)).await;
            assert_eq!(held.unlock().await.unwrap(), UnlockOutcome::Released);
            waiter.await.unwrap().unwrap()
        });
        driven.block_on(lock.unlock()).unwrap();
        // The stuck call continues once it is polled again, even on a different runtime.
        let lock = current_thread().block_on(stuck).unwrap();
        driven.block_on(lock.unlock()).unwrap();
        drop(idle);
    });
}

/// A synchronous program calls `block_on` to acquire a lock and drops the lock outside the runtime. The
/// release and the next attempt then use different connections, but the attempt must not overtake the
/// release.
#[test]
fn lock_dropped_outside_its_runtime_can_be_reacquired_at_once() {
    run_with_timeout(|| {
        let runtime = current_thread();
        let harness = Harness::on(&runtime, Nodes::Servers);
        for _ in 0..20 {
            let lock = runtime.block_on(harness.redlock.try_lock("a", TTL).into_future());
            drop(lock.unwrap());
        }
        assert!(harness.becomes_free("a"));
    });
}
