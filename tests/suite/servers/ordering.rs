//! Tests that requests reach a server in the order in which they were first polled. If a release overtook its
//! acquire, the key would stay on the server until its TTL expires.
//!
//! Each test cancels many `lock` calls after their first poll, and then checks that the server is empty.
//! Timers never fire in these tests, so a retried release cannot hide a wrong order.

use std::{
    future::{pending, poll_fn},
    sync::{Arc, Weak},
    task::Poll,
    thread,
    time::{Duration, Instant},
};

use redlock_core::{BoxFuture, LockBackend, Redlock, Runtime, TokioRuntime};
use redlock_tests::{harness::adapter::Adapter, harness::server::Server, harness::sim_runtime::poll_once};

const TTL: Duration = Duration::from_mins(10);
const MAX_WAIT: Duration = Duration::from_mins(1);
const CANCELLED_CALLS: usize = 100;

/// Builds lock managers whose timers never fire, and tracks their background tasks. Without timers, a manager
/// never retries a release. Each running task holds a clone of the `Arc`, so its reference count shows how
/// many tasks remain.
#[derive(Default)]
pub(crate) struct Background(Arc<()>);

impl Background {
    pub(crate) fn manager(&self, runtime: impl Runtime, node: impl LockBackend) -> Redlock {
        let runtime = RuntimeWithoutTimers { runtime, tasks: Arc::downgrade(&self.0) };
        Redlock::builder(runtime).node(node).build().unwrap()
    }

    /// Waits until all background tasks have finished, and panics after `MAX_WAIT`. A release that needs a
    /// retry never finishes, so it fails the test here.
    pub(crate) fn must_end(&self) {
        let start = Instant::now();
        while Arc::strong_count(&self.0) > 1 {
            assert!(start.elapsed() < MAX_WAIT, "{} releases are pending", Arc::strong_count(&self.0) - 1);
            thread::sleep(Duration::from_millis(10));
        }
    }
}

/// A wrapper around a runtime that makes `sleep` wait forever and counts the tasks that are running.
#[derive(Debug)]
struct RuntimeWithoutTimers<R> {
    runtime: R,
    tasks: Weak<()>,
}

impl<R: Runtime> Runtime for RuntimeWithoutTimers<R> {
    fn now(&self) -> Instant {
        self.runtime.now()
    }

    fn unix_time(&self) -> Duration {
        self.runtime.unix_time()
    }

    fn sleep(&self, _: Duration) -> BoxFuture<()> {
        Box::pin(pending())
    }

    fn spawn(&self, task: BoxFuture<()>) {
        let running = self.tasks.upgrade();
        self.runtime.spawn(Box::pin(async move {
            task.await;
            drop(running);
        }));
    }
}

fn redlock(background: &Background, server: &Server) -> Redlock {
    background.manager(TokioRuntime::current(), Adapter::RedisRs.open(&server.url()))
}

/// Exhausts the current task's cooperative scheduling budget. Until the task yields, tokio's channels then
/// return `Pending` even if they are ready.
pub(crate) async fn use_up_budget() {
    let (sender, mut receiver) = tokio::sync::mpsc::unbounded_channel();
    (0..1_000).for_each(|_| sender.send(()).unwrap());
    poll_fn(|cx| {
        while receiver.poll_recv(cx).is_ready() {}
        Poll::Ready(())
    })
    .await;
    assert!(!receiver.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn release_never_overtakes_its_acquire_while_connecting() {
    let (server, background) = (Server::start(), Background::default());
    for number in 0..CANCELLED_CALLS {
        let redlock = redlock(&background, &server);
        let mut request = redlock.lock(format!("key {number}"), TTL).into_future();
        // The poll normally returns `Pending`. Ignore the result, because the call can complete if this
        // thread is delayed for long enough that the connection is established.
        drop(poll_once(&mut request).await);
        drop(request);
    }
    background.must_end();
    assert_eq!(server.command::<usize>(&["DBSIZE"]), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn release_never_overtakes_its_acquire_when_tokio_forces_the_task_to_yield() {
    let (server, background) = (Server::start(), Background::default());
    let redlock = redlock(&background, &server);
    redlock.lock("warm", TTL).await.unwrap().unlock().await.unwrap();
    for number in 0..CANCELLED_CALLS {
        let redlock = redlock.clone();
        let task = tokio::spawn(async move {
            let mut request = redlock.lock(format!("key {number}"), TTL).into_future();
            use_up_budget().await;
            assert!(poll_once(&mut request).await.is_pending());
        });
        task.await.unwrap();
    }
    background.must_end();
    assert_eq!(server.command::<usize>(&["DBSIZE"]), 0);
}
