//! Tests that no dropped lock remains on real servers once `idle` has returned, if the runtime that held the
//! lock has shut down. This happens to the workers of a web server at every deployment. The documentation
//! of `idle` lists the cases in which keys can remain.

use std::{future::pending, thread, time::Duration};

use redlock_core::{Redlock, RedlockBuilder, SmolRuntime, TokioRuntime};
use redlock_tests::harness::{
    adapter::Adapter::{self, Fred, RedisRs},
    server::{Server, everywhere},
};
use rstest::rstest;
use tokio::{
    runtime::{Builder, Runtime},
    sync::oneshot,
    task::LocalSet,
};

const TTL: Duration = Duration::from_mins(10);
/// The order in which a runtime drops its tasks varies, so each case is repeated.
const RUNS: usize = 10;

/// The ways in which a runtime can end while it has a lock.
#[derive(Clone, Copy, Debug)]
enum Ending {
    /// A current-thread runtime is dropped with a spawned task, as in a `#[tokio::test]`.
    Spawned,
    /// A `LocalSet` is dropped before its runtime, as in a worker of actix-web.
    LocalSetFirst,
    /// A `LocalSet` is dropped inside its runtime, which is never driven again.
    LocalSetInside,
    MultiThread,
    /// A multi-thread runtime is shut down without waiting for its workers.
    InBackground,
    /// The lock is dropped just before `block_on` returns, so the runtime never sends the release.
    DroppedLast,
}

fn current_thread() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// Acquires a lock on a new runtime, and then ends that runtime. Returns once the lock has been dropped.
fn hold_and_end(redlock: &Redlock, name: &str, min_hold: Option<Duration>, ending: Ending) {
    let ((held, is_held), (alive, is_dropped)) = (oneshot::channel(), oneshot::channel::<()>());
    let request = redlock.lock(name, TTL);
    let request = if let Some(min_hold) = min_hold { request.min_hold(min_hold) } else { request };
    let job = async move {
        let _alive = alive;
        let work = request.using(async |_| {
            held.send(()).unwrap();
            pending::<()>().await;
        });
        work.await.unwrap();
    };
    let runtime = match ending {
        Ending::MultiThread | Ending::InBackground => {
            Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
        }
        _ => current_thread(),
    };
    let local = LocalSet::new();
    match ending {
        Ending::LocalSetFirst | Ending::LocalSetInside => {
            local.spawn_local(job);
            local.block_on(&runtime, is_held).unwrap();
            let _inside = matches!(ending, Ending::LocalSetInside).then(|| runtime.enter());
            drop(local);
        }
        Ending::DroppedLast => runtime.block_on(async {
            tokio::select! {
                () = job => unreachable!(),
                held = is_held => held.unwrap(),
            }
        }),
        Ending::Spawned | Ending::MultiThread | Ending::InBackground => {
            runtime.spawn(job);
            runtime.block_on(is_held).unwrap();
        }
    }
    if let Ending::InBackground = ending {
        runtime.shutdown_background()
    } else {
        drop(runtime)
    }
    is_dropped.blocking_recv().unwrap_err();
}

#[rstest]
fn lock_is_released_after_idle_although_its_runtime_has_ended(
    #[values(RedisRs, Fred)] adapter: Adapter,
    #[values(
        Ending::Spawned,
        Ending::LocalSetFirst,
        Ending::LocalSetInside,
        Ending::MultiThread,
        Ending::InBackground,
        Ending::DroppedLast
    )]
    ending: Ending,
) {
    let main = current_thread();
    let builder = Redlock::builder(TokioRuntime::new(main.handle().clone()));
    assert_released_after_idle(&main, builder, adapter, ending);
}

/// `MultiThread` and `InBackground` are left out because of a race. With `SmolRuntime`, a release's first
/// poll happens on the thread that drops the lock, so the release can use a connection that the tokio
/// runtime's shutdown is about to close. The release then fails, and `idle` does not wait for its retry.
#[rstest]
fn smol_manager_releases_the_lock_of_an_ended_current_thread_runtime(
    #[values(Ending::Spawned, Ending::LocalSetFirst, Ending::LocalSetInside, Ending::DroppedLast)]
    ending: Ending,
) {
    assert_released_after_idle(&current_thread(), Redlock::builder(SmolRuntime::new()), RedisRs, ending);
}

/// Repeatedly ends a runtime that holds a lock, awaits `idle` on the runtime `main`, and checks the key.
fn assert_released_after_idle(main: &Runtime, builder: RedlockBuilder, adapter: Adapter, ending: Ending) {
    let servers = Server::start_some(1);
    let redlock = builder.node(adapter.open(&servers[0].url())).node_timeout(TTL / 30).build().unwrap();
    for (run, min_hold) in (0..RUNS).flat_map(|run| [(run, None), (run + RUNS, Some(TTL / 10))]) {
        let name = format!("job {run}");
        thread::scope(|scope| drop(scope.spawn(|| hold_and_end(&redlock, &name, min_hold, ending))));
        main.block_on(redlock.idle());
        match min_hold {
            None => assert!(everywhere(&servers, &name, None), "{name} is still held"),
            Some(_) => assert!(servers[0].ttl(&name) < Some(TTL / 5), "{name} outlasts its minimum hold"),
        }
    }
}

#[test]
fn lock_of_a_cancelled_smol_task_is_released_after_idle() {
    let servers = Server::start_some(3);
    let nodes = servers.iter().map(|server| RedisRs.open(&server.url()));
    let redlock = Redlock::builder(SmolRuntime::new()).nodes(nodes).node_timeout(TTL / 30).build().unwrap();
    let (executor, (held, is_held)) = (smol::Executor::new(), oneshot::channel());
    let job = redlock.using("job", TTL, async |_| {
        held.send(()).unwrap();
        pending::<()>().await;
    });
    executor.spawn(job.into_future()).detach();
    smol::block_on(executor.run(is_held)).unwrap();
    drop(executor);
    smol::block_on(redlock.idle());
    assert!(everywhere(&servers, "job", None));
}
