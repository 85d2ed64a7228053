//! Tests that a busy lock manager lets its connection write requests in batches on tokio.
//! The runtimes have one worker, so the tasks run in the same order every time.

use std::{
    convert::identity,
    sync::{Arc, Mutex},
    time::Duration,
};

use redlock_core::{
    BackendError, LockBackend, LockRequest, MemoryBackend, Redlock, TokioRuntime, node::pass_on_requests,
};
use rstest::rstest;
use tokio::{
    runtime::{Builder, Runtime},
    sync::{mpsc, oneshot},
    task::JoinSet,
};

/// A node whose requests wait for a connection's task, as they do in a Redis client.
#[derive(Debug)]
struct Queued(MemoryBackend, mpsc::UnboundedSender<oneshot::Sender<()>>);

impl LockBackend for Queued {
    pass_on_requests! { |this| this.0, through wait_for_connection }
}

impl Queued {
    async fn wait_for_connection<T>(
        &self,
        _name: &str,
        request: impl Future<Output = Result<T, BackendError>>,
    ) -> Result<T, BackendError> {
        let (sender, written) = oneshot::channel();
        self.1.send(sender).unwrap();
        written.await.unwrap();
        request.await
    }
}

/// Lets `tasks` tasks lock and unlock 20 times each, and returns the mean number of requests in a write.
fn mean_batch(runtime: &Runtime, tasks: usize, request: fn(LockRequest) -> LockRequest) -> usize {
    let batches = Arc::new(Mutex::new(Vec::new()));
    let (queue, mut requests) = mpsc::unbounded_channel::<oneshot::Sender<()>>();
    let recorded = batches.clone();
    runtime.spawn(async move {
        let mut batch = Vec::new();
        while requests.recv_many(&mut batch, usize::MAX).await > 0 {
            recorded.lock().unwrap().push(batch.len());
            // The replies arrive later, when the worker has run its other tasks.
            let replies = std::mem::take(&mut batch);
            tokio::spawn(async move {
                tokio::task::yield_now().await;
                replies.into_iter().for_each(|reply| reply.send(()).unwrap());
            });
        }
    });
    let work = runtime.spawn(async move {
        let node = Queued(MemoryBackend::new(TokioRuntime::current()), queue);
        let redlock =
            Redlock::builder(TokioRuntime::current()).node(node).node_timeout(LONG).build().unwrap();
        let mut running = JoinSet::new();
        for task in 0..tasks {
            let redlock = redlock.clone();
            running.spawn(async move {
                for _ in 0..20 {
                    request(redlock.lock(task.to_string(), 10 * LONG)).await.unwrap().unlock().await.unwrap();
                }
            });
        }
        running.join_all().await;
    });
    runtime.block_on(work).unwrap();
    let batches = batches.lock().unwrap();
    assert_eq!(batches.iter().sum::<usize>(), tasks * 40, "each request must be written once");
    tasks * 40 / batches.len()
}

#[rstest]
fn busy_manager_writes_in_batches(#[values(false, true)] is_multi_thread: bool) {
    let mut builder =
        if is_multi_thread { Builder::new_multi_thread() } else { Builder::new_current_thread() };
    let runtime = builder.worker_threads(1).enable_time().build().unwrap();
    let batch = mean_batch(&runtime, 64, identity);
    assert!(batch >= 6, "{batch} requests in a write");
}

#[test]
fn manager_with_few_calls_writes_each_request_at_once() {
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_time().build().unwrap();
    assert_eq!(mean_batch(&runtime, 4, identity), 1);
}

/// Scripts are slow, so the client would be idle while the server runs a batch of them.
#[test]
fn fenced_and_shared_locks_start_no_batch() {
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_time().build().unwrap();
    assert_eq!(mean_batch(&runtime, 64, |request| request.fenced()), 1);
    assert_eq!(mean_batch(&runtime, 64, |request| request.shared()), 1);
}

#[test]
fn deferring_a_task_is_harmless_outside_tokio_and_after_a_shutdown() {
    let runtime = Builder::new_multi_thread().worker_threads(1).build().unwrap();
    let (handle, ours) = (runtime.handle().clone(), TokioRuntime::new(runtime.handle().clone()));
    redlock_core::Runtime::defer_woken_task(&ours);
    drop(runtime);
    let _entered = handle.enter();
    redlock_core::Runtime::defer_woken_task(&ours);
    assert_eq!(handle.metrics().num_alive_tasks(), 0);
}

const LONG: Duration = Duration::from_mins(1);
