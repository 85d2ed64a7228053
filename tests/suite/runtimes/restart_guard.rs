//! Tests that the restart guard judges a grant by the uptime of the connection that carried it.
//!
//! Each runtime has a separate connection. In most tests, one client holds a lock, and the server restarts
//! empty. A second client then calls `try_lock`, while the idle connection of one of its runtimes still
//! describes the old server process. The call pauses before and after each request, so that the test can
//! choose where each step runs. Every test runs with `max_ttl` and with the default guard.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use futures_util::future::{BoxFuture, Either, FutureExt as _, select};
use redlock_core::{
    Error, Lock, Redlock, RedlockBuilder, TokioRuntime,
    node::{Acquire, AcquireReply, Answer, BackendError, Extend, LockBackend, Release, ReleaseReply, Uptime},
};
use redlock_tests::harness::{adapter::Adapter, server::Server};
use rstest::rstest;
use tokio::{
    runtime::{Builder, Runtime},
    sync::{mpsc, oneshot},
};

/// A client that runs only on tokio, so that a caller outside tokio has to borrow a runtime's connection. The
/// redis-rs adapter does not borrow in these tests, because they enable its `smol` feature.
#[path = "../../../examples/own_backend/client.rs"]
mod tokio_client;

/// The TTL of all locks, and the `max_ttl`. It is so long that no lock expires during a test, and a restarted
/// server stays under the guard.
const TTL: Duration = Duration::from_mins(10);
const SOON: Duration = Duration::from_secs(20);
const NAME: &str = "job";

#[rstest]
fn guard_holds_if_a_call_resends_on_another_runtime_and_moves_back(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
    #[values(Some(TTL), None)] max_ttl: Option<Duration>,
) {
    let mut scene = Scene::new(max_ttl, |server| adapter.open(&server.url()));
    let (idle, other) = (scene.connect(current_thread()), current_thread());
    let held = scene.hold_and_restart();
    let mut call = scene.call();
    assert_eq!(idle.block_on(call.step()), Step::AboutToSend);
    assert_eq!(idle.block_on(call.step()), Step::Failed);
    other.block_on(call.run_until_granted());
    assert_no_vote(idle.block_on(call.finish()), &held);
}

#[rstest]
fn guard_holds_if_a_delayed_request_is_sent_on_another_runtime(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
    #[values(Some(TTL), None)] max_ttl: Option<Duration>,
) {
    let mut scene = Scene::new(max_ttl, |server| adapter.open(&server.url()));
    let (idle, other) = (scene.connect(current_thread()), current_thread());
    let held = scene.hold_and_restart();
    let mut call = scene.call();
    assert_eq!(idle.block_on(call.step()), Step::AboutToSend);
    assert_eq!(other.block_on(call.step()), Step::Granted);
    assert_no_vote(idle.block_on(call.finish()), &held);
}

#[rstest]
fn call_that_moves_to_another_runtime_succeeds_on_a_healthy_server(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
    #[values(Some(TTL), None)] max_ttl: Option<Duration>,
) {
    let mut scene = Scene::new(max_ttl, |server| adapter.open(&server.url()));
    let (first, other) = (current_thread(), current_thread());
    let mut call = scene.call();
    assert_eq!(first.block_on(call.step()), Step::AboutToSend);
    assert_eq!(other.block_on(call.step()), Step::Granted);
    assert!(first.block_on(call.finish()).unwrap().is_valid());
}

#[rstest]
fn guard_holds_outside_tokio_if_the_lending_runtime_ends(
    #[values(Some(TTL), None)] max_ttl: Option<Duration>,
) {
    let mut scene = Scene::new(max_ttl, borrowing_node);
    let [lender, _idle] = [(); 2].map(|()| scene.connect(multi_thread()));
    let held = scene.hold_and_restart();
    scene.reconnect(&lender);
    let mut call = scene.call();
    smol::block_on(call.run_until_granted());
    drop(lender);
    assert_no_vote(smol::block_on(call.finish()), &held);
}

/// A caller outside tokio borrows from the first multi-thread runtime in the node's list. Removing an earlier
/// entry must not move the idle runtime ahead of the lending runtime.
#[rstest]
fn guard_holds_outside_tokio_if_an_unrelated_runtime_ends(
    #[values(Some(TTL), None)] max_ttl: Option<Duration>,
) {
    let mut scene = Scene::new(max_ttl, borrowing_node);
    let [brief, lender, _idle] =
        [current_thread(), multi_thread(), multi_thread()].map(|runtime| scene.connect(runtime));
    let held = scene.hold_and_restart();
    scene.reconnect(&lender);
    let mut call = scene.call();
    smol::block_on(call.run_until_granted());
    drop(brief);
    assert_no_vote(smol::block_on(call.finish()), &held);
}

#[rstest]
fn call_outside_tokio_succeeds_if_unrelated_runtimes_end(
    #[values(Some(TTL), None)] max_ttl: Option<Duration>,
) {
    let mut scene = Scene::new(max_ttl, borrowing_node);
    let [earlier, _lender, later] =
        [current_thread(), multi_thread(), multi_thread()].map(|runtime| scene.connect(runtime));
    let mut call = scene.call();
    smol::block_on(call.run_until_granted());
    drop((earlier, later));
    assert!(smol::block_on(call.finish()).unwrap().is_valid());
}

fn assert_no_vote(result: Result<Lock, Error>, held: &Lock) {
    assert!(held.is_valid() && matches!(result, Err(Error::NoQuorum(_))), "{result:?}");
}

/// One server, and a guarded client whose calls for [`NAME`] proceed step by step.
struct Scene {
    redlock: Redlock,
    pauses: Option<mpsc::UnboundedReceiver<Pause>>,
    server: Server,
    /// The runtime of the client that holds the lock, and of the background tasks of calls outside tokio.
    home: Runtime,
}

impl Scene {
    fn new(max_ttl: Option<Duration>, open: impl FnOnce(&Server) -> Arc<dyn LockBackend>) -> Self {
        let (home, server) = (multi_thread(), Server::start());
        let (sender, pauses) = mpsc::unbounded_channel();
        let info: String = server.command(&["INFO", "server"]);
        let old_id = info.lines().find_map(|line| line.strip_prefix("run_id:")).unwrap().into();
        let node = Stepped { inner: open(&server), old_id, pauses: sender };
        let builder = Redlock::builder(TokioRuntime::new(home.handle().clone())).node(node);
        let redlock =
            max_ttl.into_iter().fold(builder, RedlockBuilder::max_ttl).node_timeout(SOON).build().unwrap();
        Self { redlock, pauses: Some(pauses), server, home }
    }

    /// Opens the connection of `runtime` to the server's first process, and returns the runtime.
    fn connect(&self, runtime: Runtime) -> Runtime {
        runtime.block_on(async { self.redlock.lock("first", TTL).await.unwrap().unlock().await.unwrap() });
        runtime
    }

    /// Lets another client acquire the lock, and then makes the server forget it.
    fn hold_and_restart(&mut self) -> Lock {
        let held = self.home.block_on(async {
            let holder = Adapter::RedisRs.manager([&self.server]).node_timeout(SOON).build().unwrap();
            holder.lock(NAME, TTL).await.unwrap()
        });
        self.server.restart_empty();
        held
    }

    /// Opens a connection of `runtime` to the server's new process.
    fn reconnect(&self, runtime: &Runtime) {
        let error = runtime.block_on(self.redlock.try_lock("second", TTL).into_future()).unwrap_err();
        assert!(error.to_string().contains("may have lost earlier locks"), "{error}");
    }

    fn call(&mut self) -> Call {
        let redlock = self.redlock.clone();
        let result = async move { redlock.try_lock(NAME, TTL).await }.boxed();
        Call { result, pauses: self.pauses.take().unwrap(), resume: None }
    }
}

/// A call of `try_lock`, which runs wherever its methods are awaited.
struct Call {
    result: BoxFuture<'static, Result<Lock, Error>>,
    pauses: mpsc::UnboundedReceiver<Pause>,
    resume: Option<oneshot::Sender<()>>,
}

impl Call {
    /// Runs the call until its next pause.
    async fn step(&mut self) -> Step {
        self.resume = None;
        match select(&mut self.result, self.pauses.recv().boxed()).await {
            Either::Left((result, _)) => panic!("the call has ended too early: {result:?}"),
            Either::Right((pause, _)) => {
                let Pause { step, resume } = pause.unwrap();
                self.resume = Some(resume);
                step
            }
        }
    }

    /// Runs the call until the server has granted the request, and pauses it before the lock manager sees the
    /// reply.
    async fn run_until_granted(&mut self) {
        assert_eq!([self.step().await, self.step().await], [Step::AboutToSend, Step::Granted]);
    }

    async fn finish(self) -> Result<Lock, Error> {
        drop((self.pauses, self.resume));
        self.result.await
    }
}

/// A request that waits at `step` until `resume` is dropped.
#[derive(Debug)]
struct Pause {
    step: Step,
    resume: oneshot::Sender<()>,
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    AboutToSend,
    Granted,
    Failed,
}

/// A wrapper that pauses before and after each request to acquire [`NAME`].
#[derive(Debug)]
struct Stepped {
    inner: Arc<dyn LockBackend>,
    /// The ID of the server's first process.
    old_id: Arc<str>,
    pauses: mpsc::UnboundedSender<Pause>,
}

impl Stepped {
    async fn pause(&self, step: Step) {
        let (resume, resumed) = oneshot::channel();
        drop(self.pauses.send(Pause { step, resume }));
        resumed.await.unwrap_err();
    }

    /// Makes the server's first process look old enough to vote, so that the tests need not wait for it.
    fn aged<T>(&self, mut answer: Answer<T>) -> Answer<T> {
        if answer.server.as_ref().is_some_and(|server| server.id.as_ref() == Some(&self.old_id)) {
            answer.uptime = Uptime::AtLeast(2 * TTL);
        }
        answer
    }
}

#[async_trait]
impl LockBackend for Stepped {
    async fn acquire(&self, request: Acquire<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        if request.resources.as_slice() != [NAME] {
            return Ok(self.aged(self.inner.acquire(request).await?));
        }
        self.pause(Step::AboutToSend).await;
        let answer = self.inner.acquire(request).await;
        let is_granted = answer.as_ref().is_ok_and(|answer| answer.reply == AcquireReply::Granted);
        self.pause(if is_granted { Step::Granted } else { Step::Failed }).await;
        Ok(self.aged(answer?))
    }

    async fn extend(&self, request: Extend<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.inner.extend(request).await
    }

    async fn release(&self, request: Release<'_>) -> Result<Answer<ReleaseReply>, BackendError> {
        self.inner.release(request).await
    }
}

/// Returns a node that rejects a request from outside tokio unless it can borrow a connection. A grant
/// therefore proves that the call has borrowed one.
fn borrowing_node(server: &Server) -> Arc<dyn LockBackend> {
    Arc::new(tokio_client::node(server.address()))
}

fn current_thread() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

fn multi_thread() -> Runtime {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}
