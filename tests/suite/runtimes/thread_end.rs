//! Tests that a lock in a thread-local variable is released when its thread exits. At that point, the
//! thread-locals of tokio and of the tracing subscriber have already been destroyed, and the lock's
//! destructor has to work without them.
//!
//! Each case runs in a child process, because a panic in a thread-local's destructor aborts the process, and
//! because a process can have only one global subscriber.

use std::{
    any::Any,
    cell::RefCell,
    future::IntoFuture,
    io, thread,
    time::{Duration, Instant},
};

use metrics_exporter_prometheus::PrometheusBuilder;
use redlock_core::{MemoryBackend, Redlock, Runtime, SmolRuntime, TokioRuntime};
use redlock_tests::harness::sim_runtime::poll_once;
use rstest::rstest;
use tracing::Level;

use super::child_process::in_child_process;

const TTL: Duration = Duration::from_mins(1);
const SOON: Duration = Duration::from_secs(10);

thread_local! {
    static HELD: RefCell<Option<Box<dyn Any>>> = const { RefCell::new(None) };
}

/// The kind of value that is left in the thread-local when the thread exits.
#[derive(Clone, Copy, Debug)]
enum Held {
    Lock,
    KeepAlive,
    Expired,
    Request,
}

#[rstest]
fn lock_in_a_thread_local_is_released_when_the_thread_exits(
    #[values(Held::Lock, Held::KeepAlive, Held::Expired, Held::Request)] held: Held,
    #[values("current-thread", "multi-thread", "ended", "smol")] runtime: &str,
) {
    in_child_process(|| run_in_child_process(held, runtime));
}

/// Runs one case in the child process: lets a thread exit with a value in its thread-local, and waits until
/// the lock is released on all nodes.
fn run_in_child_process(held: Held, runtime: &str) {
    tracing_subscriber::fmt().with_max_level(Level::TRACE).with_writer(io::sink).init();
    PrometheusBuilder::new().install_recorder().unwrap();
    let tokio = match runtime {
        "current-thread" => tokio::runtime::Builder::new_current_thread().enable_all().build(),
        _ => tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build(),
    }
    .unwrap();
    let nodes = match runtime {
        "smol" => run_thread(held, SmolRuntime::new(), None),
        "ended" => run_thread(held, TokioRuntime::new(tokio.handle().clone()), Some(tokio)),
        _ => run_thread(held, TokioRuntime::new(tokio.handle().clone()), None),
    };
    let start = Instant::now();
    while nodes.iter().any(|node| node.get("a").is_some()) {
        assert!(start.elapsed() < SOON, "the lock was not released");
        thread::sleep(Duration::from_millis(5));
    }
}

/// Runs a thread that stores a value of the kind `held` in a thread-local and then exits. Returns the nodes
/// once the thread has exited. The thread drops `runtime_to_drop` just before it stores the value.
fn run_thread<R: Runtime + Clone>(
    held: Held,
    runtime: R,
    runtime_to_drop: Option<tokio::runtime::Runtime>,
) -> [MemoryBackend; 3] {
    let nodes = [(); 3].map(|()| MemoryBackend::new(runtime.clone()));
    let servers = nodes.clone();
    let thread = thread::spawn(move || {
        // Thread-locals are destroyed in the reverse order of their first use. Access `HELD` first, so that
        // all other thread-locals are already gone when the lock is dropped.
        HELD.with(|_| ());
        let redlock = Redlock::builder(runtime).nodes(servers.clone()).build().unwrap();
        let held: Box<dyn Any> = smol::block_on(async {
            let lock = async |ttl| redlock.lock("a", ttl).await.unwrap();
            match held {
                Held::Lock => Box::new(lock(TTL).await) as Box<dyn Any>,
                Held::KeepAlive => Box::new(lock(TTL).await.keep_alive()),
                Held::Expired => {
                    let lock = lock(Duration::from_millis(20)).await;
                    thread::sleep(Duration::from_millis(30));
                    Box::new(lock)
                }
                Held::Request => {
                    servers.iter().for_each(MemoryBackend::stop);
                    let mut request = redlock.lock("a", TTL).into_future();
                    drop(poll_once(&mut request).await);
                    servers.iter().for_each(MemoryBackend::resume);
                    assert!(servers[0].get("a").is_some());
                    Box::new(request)
                }
            }
        });
        drop(redlock);
        drop(runtime_to_drop);
        HELD.with(|place| *place.borrow_mut() = Some(held));
    });
    thread.join().unwrap();
    nodes
}
