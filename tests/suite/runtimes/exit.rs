//! Tests that no thread panics when a tokio runtime shuts down while the library has requests in flight.
//!
//! A backend's future can hold a timer of that runtime, and polling such a timer panics. The library catches
//! the panic, but the message is still printed, and a program with `panic = "abort"` dies.

use std::{
    future::pending,
    sync::{Arc, Mutex},
    time::Duration,
};

use fred::prelude::{ClientLike as _, Config};
use redis::aio::{ConnectionManager, ConnectionManagerConfig};
use redlock_core::{
    BackendError, BackendErrorKind, LockBackend, MemoryBackend, Redlock, TokioRuntime, async_trait,
    node::{Acquire, AcquireReply, Annotate, Answer, Extend, HoldBack, Release, ReleaseReply, Shorten},
};
use redlock_fred::FredBackend;
use redlock_redis_rs::RedisBackend;
use redlock_tests::harness::{
    s,
    server::{Server, eventually, everywhere, wait_until},
    unconfirmed,
};
use rstest::rstest;
use tokio::{
    runtime::{Builder, Handle, Runtime},
    sync::oneshot,
};

use super::child_process::assert_no_panic;

const TTL: Duration = Duration::from_mins(10);
const SOON: Duration = Duration::from_secs(20);

fn runtime(flavor: &str) -> Runtime {
    let mut builder =
        if flavor == "multi-thread" { Builder::new_multi_thread() } else { Builder::new_current_thread() };
    builder.worker_threads(2).enable_all().build().unwrap()
}

fn manager<B: LockBackend>(nodes: impl IntoIterator<Item = B>) -> Redlock {
    Redlock::builder(TokioRuntime::current())
        .nodes(nodes)
        .trust_restarted_servers()
        .node_timeout(SOON)
        .build()
        .unwrap()
}

/// A backend in which one request waits on a tokio timer until the runtime shuts down.
#[derive(Debug)]
struct Timed {
    node: MemoryBackend,
    /// The method whose next request will wait, or `None` once that request has begun.
    method: Mutex<Option<&'static str>>,
    /// The waiting request holds a clone, so the reference count shows whether the request still exists.
    waiting: Arc<()>,
}

impl Timed {
    async fn send<T>(&self, method: &str, request: impl Future<Output = T>) -> T {
        if self.method.lock().unwrap().take_if(|chosen| *chosen == method).is_some() {
            let _waiting = self.waiting.clone();
            tokio::time::sleep(TTL).await;
        }
        request.await
    }

    fn is_waiting(&self) -> bool {
        Arc::strong_count(&self.waiting) > 1
    }
}

#[async_trait]
impl LockBackend for Timed {
    async fn acquire(&self, request: Acquire<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.send("acquire", self.node.acquire(request)).await
    }

    async fn extend(&self, request: Extend<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.send("extend", self.node.extend(request)).await
    }

    async fn release(&self, request: Release<'_>) -> Result<Answer<ReleaseReply>, BackendError> {
        self.send("release", self.node.release(request)).await
    }

    async fn shorten(&self, request: Shorten<'_>) -> Result<AcquireReply, BackendError> {
        self.send("shorten", self.node.shorten(request)).await
    }

    async fn annotate(&self, request: Annotate<'_>) -> Result<(), BackendError> {
        self.send("annotate", self.node.annotate(request)).await
    }

    async fn hold_back(&self, request: HoldBack<'_>) -> Result<(), BackendError> {
        self.send("hold_back", self.node.hold_back(request)).await
    }

    fn can_shorten(&self) -> bool {
        true
    }

    fn can_annotate(&self) -> bool {
        true
    }

    fn can_share(&self) -> bool {
        true
    }
}

/// The kinds of background work that can hold a backend's future.
#[derive(Clone, Copy, Debug)]
enum Work {
    CancelledAttempt,
    Extension,
    Release,
    RetriedRelease,
    Shortening,
    Note,
    HoldBack,
}

impl Work {
    /// Starts the work, and makes its request wait in `backend`. Returns a guard if the work needs a lock
    /// that outlives the runtime.
    async fn start(self, redlock: &Redlock, backend: &Timed) -> Option<redlock_core::KeepAlive> {
        let delay = |method| *backend.method.lock().unwrap() = Some(method);
        let request = redlock.lock("x", TTL);
        match self {
            Self::CancelledAttempt => {
                delay("acquire");
                tokio::spawn(request.into_future());
            }
            Self::Extension => {
                delay("extend");
                return Some(redlock.lock("x", s(9)).await.unwrap().keep_alive());
            }
            Self::Release => {
                delay("release");
                drop(request.await.unwrap());
            }
            Self::RetriedRelease => {
                let lock = request.await.unwrap();
                backend.node.fail_next(usize::MAX, BackendErrorKind::Transient);
                unconfirmed(lock.unlock().await);
                delay("release");
                backend.node.fail_next(0, BackendErrorKind::Transient);
            }
            Self::Shortening => {
                delay("shorten");
                drop(request.min_hold(s(5)).await.unwrap());
            }
            Self::Note => {
                delay("annotate");
                drop(request.note("nightly").await.unwrap());
            }
            Self::HoldBack => {
                delay("hold_back");
                let reader = manager([backend.node.clone()]).lock("x", TTL).shared().await.unwrap();
                tokio::spawn(request.retry_forever().into_future());
                return Some(reader.keep_alive());
            }
        }
        None
    }
}

#[rstest]
fn request_in_flight_is_not_polled_after_its_runtime_has_ended(
    #[values(
        Work::CancelledAttempt,
        Work::Extension,
        Work::Release,
        Work::RetriedRelease,
        Work::Shortening,
        Work::Note,
        Work::HoldBack
    )]
    work: Work,
    #[values("current-thread", "multi-thread")] flavor: &str,
) {
    assert_no_panic(|| {
        let (backend, guard) = runtime(flavor).block_on(async {
            let node = MemoryBackend::new(TokioRuntime::current());
            let backend = Arc::new(Timed { node, method: Mutex::default(), waiting: Arc::default() });
            let guard = work.start(&manager([backend.clone()]), &backend).await;
            assert!(eventually(SOON, || backend.is_waiting()).await);
            (backend, guard)
        });
        wait_until("the request is dropped", || !backend.is_waiting());
        if let Work::Extension = work {
            // This lock has a short TTL, and its expiry must not pass for a release.
            backend.node.set("x", backend.node.get("x").unwrap(), TTL);
        }
        drop(guard);
        wait_until("the lock is free", || backend.node.get("x").is_none());
    });
}

/// Returns a node that uses a connection which the application manages.
async fn caller_managed(client: &str, server: &Server) -> Arc<dyn LockBackend> {
    if client == "fred" {
        let client = fred::prelude::Client::new(Config::from_url(&server.url()).unwrap(), None, None, None);
        client.init().await.unwrap();
        return Arc::new(FredBackend::over(client));
    }
    let config =
        ConnectionManagerConfig::new().set_response_timeout(Some(SOON)).set_connection_timeout(Some(SOON));
    Arc::new(RedisBackend::new(ConnectionManager::new_lazy_with_config(server.client(), config).unwrap()))
}

#[rstest]
#[case("redis-rs", "down")]
#[case("redis-rs", "never up")]
#[case("fred", "down")]
#[case("fred", "paused")]
fn program_with_its_own_client_exits_while_a_server_is_unavailable(
    #[case] client: &str,
    #[case] fault: &str,
    #[values("current-thread", "multi-thread")] flavor: &str,
) {
    assert_no_panic(|| {
        let mut servers = Server::start_some(3);
        let redlock = runtime(flavor).block_on(async {
            let nodes = servers.iter().map(|server| caller_managed(client, server));
            let redlock = manager(futures_util::future::join_all(nodes).await);
            if fault == "never up" {
                servers[2].kill();
            }
            let mut lock = redlock.lock("x", TTL).note("nightly").await.unwrap();
            if fault != "never up" {
                redlock.idle().await;
                if fault == "paused" { servers[2].pause() } else { servers[2].kill() }
            }
            for _ in 0..3 {
                lock.extend(TTL).await.unwrap();
            }
            lock.unlock().await.unwrap();
            redlock
        });
        runtime(flavor).block_on(async { drop(tokio::time::timeout(s(3), redlock.idle()).await) });
        assert!(everywhere(&servers[..2], "x", None));
    });
}

/// A runtime drops its async tasks while it shuts down, and its blocking tasks can finish even later.
#[rstest]
fn lock_that_is_dropped_during_the_shutdown_is_released(
    #[values("async", "blocking")] task: &str,
    #[values("current-thread", "multi-thread")] flavor: &str,
) {
    assert_no_panic(|| {
        let server = Server::start();
        // The order in which a runtime drops its tasks varies, so each case is repeated.
        for run in 0..10 {
            let (runtime, (resume, resumed)) = (runtime(flavor), oneshot::channel());
            runtime.block_on(async {
                let lock = manager([caller_managed("redis-rs", &server).await]).lock("x", TTL).await.unwrap();
                (0..run).for_each(|_| drop(tokio::spawn(pending::<()>())));
                let (started, has_started) = oneshot::channel();
                let job = async move {
                    let _lock = lock;
                    started.send(()).unwrap();
                    resumed.await.unwrap()
                };
                match task {
                    "async" => tokio::spawn(job),
                    _ => tokio::task::spawn_blocking(|| Handle::current().block_on(job)),
                };
                has_started.await.unwrap();
            });
            if task == "async" {
                drop(runtime);
            } else {
                runtime.shutdown_background();
                wait_until("the connection is closed", || server.clients().is_empty());
                resume.send(()).unwrap();
            }
            wait_until("the lock is free", || server.get("x").is_none());
        }
    });
}

#[rstest]
fn library_thread_still_extends_and_releases_after_a_timeout(#[values("redis-rs", "fred")] client: &str) {
    assert_no_panic(|| {
        let (server, main) = (Server::start(), runtime("multi-thread"));
        let node = main.block_on(caller_managed(client, &server));
        let guard = runtime("current-thread").block_on(async {
            let builder = Redlock::builder(TokioRuntime::current())
                .node(node)
                .trust_restarted_servers()
                .node_timeout(s(2));
            let mut lock = builder.build().unwrap().lock("x", s(15)).await.unwrap();
            server.pause();
            lock.extend(s(15)).await.unwrap_err();
            server.resume();
            lock.keep_alive()
        });
        let remaining = guard.remaining();
        wait_until("the lock is extended", || guard.remaining() > remaining);
        server.command::<()>(&["PERSIST", "x"]);
        drop(guard);
        wait_until("the lock is free", || server.get("x").is_none());
    });
}
