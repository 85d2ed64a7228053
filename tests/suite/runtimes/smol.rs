//! Tests that locks work on real servers with the smol runtime. The tests run outside any tokio runtime, so a
//! hidden dependency on tokio makes them fail. The last two tests also start a tokio runtime, to check that
//! callers on smol keep working when that runtime shuts down or is blocked.

use std::{
    assert_matches,
    future::IntoFuture,
    thread,
    time::{Duration, Instant},
};

use redlock_redis_rs::{
    Error, LockBackend, RedisBackend, Redlock, RedlockBuilder, SmolRuntime, TokioRuntime, UnlockOutcome,
};
use redlock_tests::{
    harness::server::{Server, everywhere},
    harness::sim_runtime::poll_once,
};
use smol::Timer;

use crate::{cli::process::soon, servers::ordering::Background};

const TTL: Duration = Duration::from_mins(1);
/// The time allowed for background work to finish.
const SOON: Duration = Duration::from_secs(30);
/// The time limit for one operation. It is long enough for a busy machine but shorter than the node timeout,
/// so an operation that waits for an unresponsive node exceeds it.
const QUICK: Duration = Duration::from_secs(15);
const NODE_TIMEOUT: Duration = Duration::from_secs(30);

fn manager(servers: &[Server]) -> RedlockBuilder {
    let open = |server: &Server| RedisBackend::open(server.url()).unwrap();
    Redlock::builder(SmolRuntime::new()).nodes(servers.iter().map(open)).node_timeout(NODE_TIMEOUT)
}

/// Runs `future` to completion, and asserts that it took less than `QUICK`.
fn run_quickly<T>(what: &str, future: impl IntoFuture<Output = T>) -> T {
    let start = Instant::now();
    let output = smol::block_on(future.into_future());
    assert!(start.elapsed() < QUICK, "{what} took {:?}", start.elapsed());
    output
}

/// Asserts that acquiring, extending, failing to acquire and releasing a lock each take less than `QUICK`.
fn assert_operations_are_quick(redlock: &Redlock, healthy: &[Server]) {
    let mut lock = run_quickly("lock", redlock.try_lock("a", TTL)).unwrap();
    run_quickly("extend", lock.extend(2 * TTL)).unwrap();
    assert!(healthy.iter().all(|server| server.ttl("a") > Some(TTL)));
    assert!(run_quickly("contend", redlock.try_lock("a", TTL)).is_err());
    assert_eq!(run_quickly("unlock", lock.unlock()).unwrap(), UnlockOutcome::Released);
    assert!(soon(|| everywhere(healthy, "a", None)));
}

#[test]
fn lock_can_be_acquired_extended_and_released() {
    assert!(tokio::runtime::Handle::try_current().is_err());
    let servers = Server::start_some(3);
    let ours = manager(&servers).build().unwrap();
    let theirs = manager(&servers).build().unwrap();
    smol::block_on(async {
        let mut lock = ours.lock(["a", "b"], TTL).await.unwrap();
        let token = lock.token().as_str().to_owned();
        assert!(soon(|| everywhere(&servers, "a", Some(&token)) && everywhere(&servers, "b", Some(&token))));
        let refused = theirs.try_lock("b", TTL).await.unwrap_err();
        assert_matches!(refused, Error::Contended(_));
        lock.extend(2 * TTL).await.unwrap();
        assert!(soon(|| servers.iter().all(|server| server.ttl("a") > Some(TTL))));
        assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
        assert!(soon(|| everywhere(&servers, "a", None) && everywhere(&servers, "b", None)));
    });
}

#[test]
fn waiter_acquires_the_lock_when_it_is_released() {
    let servers = Server::start_some(3);
    let ours = manager(&servers).build().unwrap();
    let theirs = manager(&servers).build().unwrap();
    smol::block_on(async {
        let lock = ours.lock("a", TTL).await.unwrap();
        let waiter = smol::spawn(theirs.lock("a", TTL).retry_forever().into_future());
        Timer::after(Duration::from_millis(500)).await;
        assert!(!waiter.is_finished(), "the waiter finished while the lock was held");
        assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
        let lock = smol::future::or(async { Some(waiter.await) }, async {
            Timer::after(SOON).await;
            None
        });
        let lock = lock.await.expect("the waiter acquires the released lock").unwrap();
        assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
    });
}

/// The closure runs until the lock has been extended four times. Extensions are between a third and a half of
/// the TTL apart, so the closure outlasts the original TTL.
#[test]
fn using_method_keeps_the_lock_alive_beyond_its_original_ttl() {
    let servers = Server::start_some(3);
    let ttl = Duration::from_secs(4);
    let redlock = manager(&servers).build().unwrap();
    let start = Instant::now();
    let used = redlock.using("a", ttl, async |lease| {
        while servers[0].calls("pexpire") < 4 && lease.is_valid() {
            Timer::after(Duration::from_millis(20)).await;
        }
        lease.is_valid()
    });
    assert!(smol::block_on(used.into_future()).unwrap());
    assert!(start.elapsed() > ttl, "{:?}", start.elapsed());
    assert!(soon(|| everywhere(&servers, "a", None)));
}

#[test]
fn paused_or_killed_server_does_not_slow_down_operations() {
    for kill in [false, true] {
        let mut servers = Server::start_some(3);
        let redlock = manager(&servers).build().unwrap();
        smol::block_on(redlock.lock("warm up", TTL).into_future()).unwrap().forget();
        assert!(soon(|| servers.iter().all(|server| server.get("warm up").is_some())));
        if kill {
            servers[0].kill();
        } else {
            servers[0].pause();
        }
        assert_operations_are_quick(&redlock, &servers[1..]);
        let unconnected = manager(&servers).build().unwrap();
        assert_operations_are_quick(&unconnected, &servers[1..]);
        if kill {
            servers[0].restart();
        } else {
            servers[0].resume();
        }
        // A request can still fail with a connection attempt that began before the recovery, so keep locking.
        let mut number = 0;
        let is_used_again = || {
            number += 1;
            smol::block_on(redlock.lock(format!("b{number}"), TTL).into_future()).unwrap().forget();
            !servers[0].command::<Vec<String>>(&["KEYS", "b*"]).is_empty()
        };
        assert!(soon(is_used_again), "the recovered server did not receive any lock");
    }
}

#[test]
fn cancelled_lock_call_leaves_no_key_behind() {
    let servers = Server::start_some(3);
    for number in 0..50 {
        // Cancel half of the calls on established connections, and the other half while the manager is still
        // connecting.
        let redlock = manager(&servers).build().unwrap();
        smol::block_on(async {
            if number % 2 == 0 {
                redlock.lock("warm", TTL).await.unwrap().unlock().await.unwrap();
            }
            let mut request = redlock.lock(format!("key {number}"), TTL).into_future();
            drop(poll_once(&mut request).await);
            drop(request);
        });
    }
    assert!(soon(|| servers.iter().all(|server| server.command::<usize>(&["DBSIZE"]) == 0)));
}

/// If the manager used `TokioRuntime` instead of `SmolRuntime`, a cancelled call's release would use another
/// connection, and could overtake the call's `SET`.
#[test]
fn cancelled_busy_tasks_leave_no_key_after_idle() {
    let servers = Server::start_some(1);
    let redlock = manager(&servers).build().unwrap();
    for run in 0..100 {
        let (job_finished, finished_jobs) = smol::channel::unbounded();
        let tasks = ["a", "b", "c", "d", "e", "f", "g", "h"].map(|name| {
            let (redlock, job_finished) = (redlock.clone(), job_finished.clone());
            smol::spawn(async move {
                loop {
                    let result = redlock.using(name, TTL, |_| smol::future::yield_now()).await;
                    job_finished.send(result).await.unwrap();
                }
            })
        });
        run_quickly("cancel", async {
            // Vary the number of jobs, so that the tasks are cancelled at different stages of their calls.
            for _ in 0..=run % 20 {
                finished_jobs.recv().await.unwrap().unwrap();
            }
            for task in tasks {
                task.cancel().await;
            }
            redlock.idle().await;
        });
        assert_eq!(servers[0].command::<Vec<String>>(&["KEYS", "*"]), [""; 0], "run {run}");
    }
}

#[test]
fn release_never_overtakes_its_acquire_while_connecting() {
    let (server, background) = (Server::start(), Background::default());
    for number in 0..100 {
        let redlock = background.manager(SmolRuntime::new(), RedisBackend::open(server.url()).unwrap());
        let mut request = redlock.lock(format!("key {number}"), TTL).into_future();
        smol::block_on(async { drop(poll_once(&mut request).await) });
        drop(request);
    }
    background.must_end();
    assert_eq!(server.command::<usize>(&["DBSIZE"]), 0);
}

#[test]
fn lock_dropped_on_another_thread_is_released() {
    let servers = Server::start_some(3);
    let redlock = manager(&servers).build().unwrap();
    for kept_alive in [false, true] {
        let lock = smol::block_on(redlock.lock("a", TTL).into_future()).unwrap();
        assert!(soon(|| servers.iter().all(|server| server.get("a").is_some())));
        let held: Box<dyn Send> = if kept_alive { Box::new(lock.keep_alive()) } else { Box::new(lock) };
        thread::spawn(move || drop(held)).join().unwrap();
        assert!(soon(|| everywhere(&servers, "a", None)), "kept alive: {kept_alive}");
    }
}

#[test]
fn node_works_on_smol_after_its_tokio_runtime_shuts_down() {
    let server = Server::start();
    let node: std::sync::Arc<dyn LockBackend> =
        std::sync::Arc::new(RedisBackend::open(server.url()).unwrap());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let redlock =
            Redlock::builder(TokioRuntime::current()).node(node.clone()).node_timeout(SOON).build().unwrap();
        redlock.lock("a", TTL).await.unwrap().unlock().await.unwrap();
    });
    drop(runtime);
    let redlock = Redlock::builder(SmolRuntime::new()).node(node).node_timeout(SOON).build().unwrap();
    let lock =
        smol::block_on(redlock.try_lock("a", TTL).into_future()).expect("the first attempt on smol succeeds");
    assert_eq!(smol::block_on(lock.unlock()).unwrap(), UnlockOutcome::Released);
}

#[test]
fn smol_callers_continue_while_all_tokio_workers_are_blocked() {
    let servers = Server::start_some(3);
    let redlock = manager(&servers).build().unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    runtime.block_on(redlock.using("on tokio", TTL, |_| async {}).into_future()).unwrap();

    let (is_blocked, blocked) = std::sync::mpsc::channel();
    let (unblock, is_unblocked) = std::sync::mpsc::channel::<()>();
    runtime.spawn(async move { (is_blocked.send(()), is_unblocked.recv()) });
    blocked.recv().unwrap();
    // A retry could succeed even on a shared connection, by replacing it.
    let result = smol::block_on(redlock.using("on smol", TTL, |_| async {}).max_attempts(1).into_future());
    drop(unblock);
    result.unwrap();
}
