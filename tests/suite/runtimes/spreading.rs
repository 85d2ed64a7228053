//! Tests on which runtime the holder of a new lock writes its keys to the nodes that refused them.

use std::{
    future::poll_fn,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::Poll,
    time::{Duration, Instant},
};

use fred::prelude::{Client, ClientLike as _, Config};
use futures_util::FutureExt as _;
use redlock_core::{
    BackendError, BoxFuture, LockBackend, MemoryBackend, Redlock, Runtime, TokioRuntime, pass_on_requests,
};
use redlock_fred::FredBackend;
use redlock_tests::harness::{
    ms, s,
    server::{Server, eventually, wait_until},
};
use rstest::rstest;
use tokio::runtime::Builder;

use super::child_process::assert_no_panic;

const TTL: Duration = Duration::from_mins(10);

/// A `TokioRuntime` whose unfinished tasks each hold a clone of `tasks`.
#[derive(Debug)]
struct CountsTasks {
    runtime: TokioRuntime,
    tasks: Arc<()>,
}

impl CountsTasks {
    /// Returns a runtime, and a function that waits until all of its tasks have ended.
    fn current() -> (Self, impl Fn()) {
        let tasks = Arc::new(());
        let runtime = Self { runtime: TokioRuntime::current(), tasks: tasks.clone() };
        // The runtime and the function own the other two clones.
        (runtime, move || wait_until("all tasks have ended", || Arc::strong_count(&tasks) <= 2))
    }

    fn counted(&self, task: BoxFuture<()>) -> BoxFuture<()> {
        let tasks = self.tasks.clone();
        task.map(|()| drop(tasks)).boxed()
    }
}

impl Runtime for CountsTasks {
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
        self.runtime.spawn(self.counted(task));
    }

    fn spawn_eagerly(&self, task: BoxFuture<()>) {
        self.runtime.spawn_eagerly(self.counted(task));
    }
}

/// A node that never answers a read, and counts how often its reads are polled.
#[derive(Debug)]
struct CountsPolls(MemoryBackend, Arc<AtomicUsize>);

impl LockBackend for CountsPolls {
    pass_on_requests! { |this| this.0, through count }
}

impl CountsPolls {
    async fn count<T>(
        &self,
        method: &str,
        request: impl Future<Output = Result<T, BackendError>>,
    ) -> Result<T, BackendError> {
        if method != "inspect" {
            return request.await;
        }
        poll_fn(|_| {
            self.1.fetch_add(1, Ordering::Relaxed);
            Poll::Pending
        })
        .await
    }
}

#[rstest]
#[case::at_once(None, 0)]
#[case::during_the_pause(Some(50), 0)]
#[case::during_the_read(Some(110), 2)]
fn tries_end_with_their_runtime(#[case] ends_after: Option<u64>, #[case] reads: usize) {
    let paused = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let polls = Arc::new(AtomicUsize::new(0));
    let (lock, wait_for_tasks) = paused.block_on(async {
        let nodes = [(); 3].map(|()| MemoryBackend::new(TokioRuntime::current()));
        nodes[0].set("x", "competitor", ms(10));
        let (runtime, wait_for_tasks) = CountsTasks::current();
        let builder = Redlock::builder(runtime).nodes(nodes.map(|node| CountsPolls(node, polls.clone())));
        let lock = builder.node_timeout(ms(50)).build().unwrap().lock("x", TTL).await.unwrap();
        if let Some(millis) = ends_after {
            tokio::time::sleep(ms(millis)).await;
        }
        (lock, wait_for_tasks)
    });
    assert_eq!(polls.load(Ordering::Relaxed), reads);
    drop(paused);
    wait_for_tasks();
    assert_eq!(polls.load(Ordering::Relaxed), reads, "the library's thread polled a read");
    assert!(lock.is_valid());
}

/// A read on a caller's fred client holds a tokio timer, which panics once its runtime has shut down. The
/// clients run on a second runtime, so that their connections stay open and the read stays in flight.
#[test]
fn read_on_a_callers_fred_client_does_not_panic_when_the_runtime_ends() {
    assert_no_panic(|| {
        let servers = Server::start_some(3);
        servers[2].command::<()>(&["SET", "x", "competitor"]);
        let clients_runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let connect = |server: &Server| {
            let client = Client::new(Config::from_url(&server.url()).unwrap(), None, None, None);
            clients_runtime.block_on(client.init()).unwrap();
            FredBackend::over(client)
        };
        let nodes: Vec<_> = servers.iter().map(connect).collect();
        let tokio = Builder::new_current_thread().enable_all().build().unwrap();
        let (_lock, wait_for_tasks) = tokio.block_on(async {
            let (runtime, wait_for_tasks) = CountsTasks::current();
            let redlock = Redlock::builder(runtime).nodes(nodes).node_timeout(s(20)).build().unwrap();
            let lock = redlock.lock("x", TTL).await.unwrap();
            servers[0].command::<()>(&["CLIENT", "PAUSE", "600000", "WRITE"]);
            assert!(eventually(s(20), || servers[0].info("clients", "blocked_clients") > 0.0).await);
            (lock, wait_for_tasks)
        });
        drop(tokio);
        wait_for_tasks();
    });
}

/// For a caller outside tokio, background work starts on the library's thread, although no runtime has ended.
#[test]
fn lock_of_a_caller_outside_tokio_is_spread() {
    let nodes = [(); 3].map(|()| MemoryBackend::new(TokioRuntime::current()));
    let redlock = Redlock::builder(TokioRuntime::current()).nodes(nodes.clone()).build().unwrap();
    nodes[0].set("x", "competitor", ms(90));
    let lock = smol::block_on(redlock.lock("x", TTL).into_future()).unwrap();
    wait_until("node 0 has the key", || nodes[0].get("x").as_deref() == Some(lock.token().as_str()));
}
