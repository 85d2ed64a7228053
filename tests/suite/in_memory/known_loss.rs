//! Tests that `unlock` and `using` return `Error::Lost` if the lock was lost before the work completed, and
//! never for a lock that was intact until then.

use std::{
    assert_matches,
    sync::atomic::{AtomicBool, Ordering},
};

use async_trait::async_trait;
use redlock_core::{
    BackendError, BackendErrorKind, Error, Lease, LockBackend, LockRequest, LossCause, MemoryBackend,
    Redlock, Runtime as _, UnlockOutcome,
    node::{Acquire, AcquireReply, Answer, Extend, Release, ReleaseReply, Shorten},
};
use redlock_tests::harness::{Harness, Interceptor, loss_cause, ms, s, sim_runtime::SimRuntime, unconfirmed};

/// The requests for each kind of lock, with a TTL of 1 s.
const KINDS: [fn(&Redlock) -> LockRequest; 7] = [
    |redlock| redlock.lock("x", s(1)),
    |redlock| redlock.lock("x", s(1)).shared(),
    |redlock| redlock.lock("x", s(1)).fenced(),
    |redlock| redlock.lock("x", s(1)).min_hold(ms(900)),
    |redlock| redlock.lock(["x", "y"], s(1)).note("import"),
    |redlock| redlock.lock_any(["x", "y"], s(1)),
    |redlock| redlock.semaphore("s", 2).lock(s(1)),
];

/// Runs `work` as the last step of a closure under each kind of lock, with and without a lease that outlives
/// the closure, and passes each result to `check`.
fn run_last_step(work: fn(&Harness), check: impl Fn(Result<Option<Lease>, Error>)) {
    for (kind, keeps_lease) in KINDS.iter().flat_map(|kind| [(kind, false), (kind, true)]) {
        Harness::new(3).test(async |harness| {
            let closure = async |lease| {
                work(harness);
                keeps_lease.then_some(lease)
            };
            check(kind(&harness.redlock()).using(closure).await);
        });
    }
}

#[test]
fn using_fails_if_blocking_work_outlasts_the_lock() {
    run_last_step(
        |harness| harness.runtime.stall(s(2)),
        |result| {
            let error = result.unwrap_err();
            assert_eq!(error.loss_cause(), Some(LossCause::Expired));
            assert!(error.to_string().starts_with("the work completed, but the lock on "), "{error}");
            assert!(format!("{error:?}").contains("the work completed"), "{error:?}");
        },
    );
}

/// The docs of `Redlock` promise that a batch that stops at an invalid lease cannot look complete.
#[test]
fn work_that_stops_at_an_invalid_lease_does_not_succeed() {
    for max_hold in [ms(500), s(60)] {
        Harness::new(3).test(async |harness| {
            let batch = |lease: Lease| {
                while lease.is_valid() {
                    harness.runtime.stall(ms(100));
                }
            };
            let lock = |name| harness.redlock().lock(name, s(1)).max_hold(max_hold);
            let result = lock("x").using(async |lease| batch(lease)).await;
            assert_matches!(result, Err(Error::Lost(_)));

            let guard = lock("y").await.unwrap().keep_alive();
            batch(guard.lease());
            let result = guard.unlock().await;
            assert_matches!(result, Err(Error::Lost(_)));
        });
    }
}

#[test]
fn using_fails_if_the_keys_were_deleted_during_the_work() {
    run_last_step(
        |harness| harness.nodes[1..].iter().for_each(MemoryBackend::clear),
        |result| assert_eq!(loss_cause(result), LossCause::KeysGone),
    );
}

#[test]
fn using_succeeds_if_the_release_is_only_unconfirmed() {
    run_last_step(|harness| harness.nodes.iter().for_each(MemoryBackend::shut_down), |it| drop(it.unwrap()));
    run_last_step(|harness| harness.nodes.iter().for_each(MemoryBackend::stop), |it| drop(it.unwrap()));
}

/// The lock is valid when the closure completes, but expires before the last request reaches the nodes.
#[test]
fn using_succeeds_if_the_keys_expire_while_its_last_request_is_in_flight() {
    let work = |harness: &Harness| {
        harness.runtime.stall(ms(980));
        harness.nodes.iter().for_each(|node| node.delay_requests(ms(30)));
    };
    run_last_step(work, |result| drop(result.unwrap()));
}

#[test]
fn unlock_is_unconfirmed_if_the_keys_expire_while_the_release_is_in_flight() {
    Harness::new(3).test(async |harness| {
        let lock = harness.redlock().lock("x", s(1)).await.unwrap();
        let held = harness.redlock().lock("y", s(1)).min_hold(s(1)).await.unwrap();
        harness.sleep(980).await;
        harness.nodes.iter().for_each(|node| node.delay_requests(ms(30)));
        let (unlocked, kept) = tokio::join!(lock.unlock(), held.unlock());
        assert_matches!(unconfirmed(unlocked), Error::NoQuorum(_));
        assert_matches!(kept, Ok(UnlockOutcome::Kept { .. }));
    });
}

#[test]
fn cancelled_closure_is_not_said_to_have_completed() {
    Harness::new(3).test(async |harness| {
        let job = harness.redlock().using("x", s(1), |_| harness.sleep(5_000)).max_hold(s(2));
        let error = job.await.unwrap_err();
        assert_eq!(error.to_string(), "the lock on \"x\" is lost: its maximum hold time has passed");
    });
}

/// The closure has polled `lost()`, but its work then blocks and completes in the same poll.
#[test]
fn closure_keeps_its_value_only_if_it_has_seen_the_loss() {
    Harness::new(3).test(async |harness| {
        let run = |name, yields| {
            let work = async move {
                harness.runtime.stall(s(2));
                if yields {
                    harness.sleep(1).await;
                }
            };
            harness.redlock().using(name, s(1), async |lease| {
                tokio::select! {
                    biased;
                    () = lease.lost() => "stopped",
                    () = work => "written",
                }
            })
        };
        assert_eq!(loss_cause(run("x", false).await), LossCause::Expired);
        assert_eq!(run("y", true).await.unwrap(), "stopped");
    });
}

/// Breaks the connection of the first release. `runs` says whether the node executes that release, and
/// `restarts` whether the node then restarts without its keys.
fn with_broken_release(node: MemoryBackend, runs: bool, restarts: bool) -> Interceptor {
    let has_broken = AtomicBool::new(false);
    Interceptor::new(node.clone(), move |verb, request| {
        if verb != "release" || has_broken.swap(true, Ordering::Relaxed) {
            return request;
        }
        let node = node.clone();
        Box::pin(async move {
            if runs {
                request.await?;
            }
            if restarts {
                node.restart_empty();
            }
            Err(broken_pipe())
        })
    })
}

fn broken_pipe() -> BackendError {
    BackendError::new(BackendErrorKind::Indeterminate, "broken pipe").disconnected()
}

#[test]
fn resent_release_that_finds_no_keys_after_a_restart_reports_the_loss() {
    for nodes in [1, 3] {
        Harness::new(nodes).test(async |harness| {
            let redlock = harness.redlock_over(|node| with_broken_release(node, false, true));
            assert_eq!(loss_cause(redlock.using("x", s(10), async |_| ()).await), LossCause::KeysGone);
        });
    }
}

/// The lock was intact, but the client cannot tell this case from an append-only file that lacked the keys.
#[test]
fn resent_release_reports_a_loss_even_if_the_server_reloaded_its_keys() {
    for nodes in [1, 3] {
        Harness::new(nodes).test(async |harness| {
            let redlock = harness.redlock_over(|node| with_broken_release(node, true, false));
            let lock = redlock.lock("x", s(10)).await.unwrap();
            harness.nodes.iter().for_each(MemoryBackend::shut_down);
            harness.nodes.iter().for_each(MemoryBackend::start);
            assert_eq!(loss_cause(lock.unlock().await), LossCause::KeysGone);
        });
    }
}

/// The server restarted with its keys and then confirmed an extension, so the restart cannot be why the keys
/// are missing.
#[test]
fn resent_release_is_unconfirmed_on_the_process_that_last_had_the_keys() {
    Harness::new(1).test(async |harness| {
        let redlock = harness.redlock_over(|node| with_broken_release(node, true, false));
        let mut lock = redlock.lock("x", s(10)).await.unwrap();
        harness.nodes[0].shut_down();
        harness.nodes[0].start();
        lock.extend(s(10)).await.unwrap();
        let error = unconfirmed(lock.unlock().await);
        assert_matches!(error, Error::NoQuorum(_));
        assert!(error.to_string().contains("the keys were gone after reconnecting"), "{error}");
    });
}

#[test]
fn lock_on_a_bare_majority_is_not_lost_if_its_releases_are_resent() {
    Harness::new(3).test(async |harness| {
        harness.nodes[2].set("x", "other", s(60));
        let redlock = harness.redlock_over(|node| with_broken_release(node, true, false));
        redlock.using("x", s(10), async |_| ()).await.unwrap();
    });
}

/// A node that executes the first request to shorten a lock, and whose connection breaks 20 ms later.
#[derive(Debug)]
struct BreaksAfterShortening(MemoryBackend, SimRuntime, AtomicBool);

#[async_trait]
impl LockBackend for BreaksAfterShortening {
    async fn acquire(&self, request: Acquire<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.0.acquire(request).await
    }

    async fn extend(&self, request: Extend<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.0.extend(request).await
    }

    async fn release(&self, request: Release<'_>) -> Result<Answer<ReleaseReply>, BackendError> {
        self.0.release(request).await
    }

    fn can_shorten(&self) -> bool {
        true
    }

    async fn shorten(&self, request: Shorten<'_>) -> Result<AcquireReply, BackendError> {
        let reply = self.0.shorten(request).await;
        if self.2.swap(true, Ordering::Relaxed) {
            return reply;
        }
        self.1.sleep(ms(20)).await;
        Err(broken_pipe())
    }
}

#[test]
fn lock_is_not_lost_if_its_minimum_hold_ends_before_the_resent_request_arrives() {
    Harness::new(3).test(async |harness| {
        let wrap = |node| BreaksAfterShortening(node, harness.runtime.clone(), AtomicBool::new(false));
        let job = harness.redlock_over(wrap).using("x", s(10), |_| harness.sleep(995)).min_hold(s(1));
        let ((), release) = job.with_outcome().await.unwrap();
        assert_matches!(release, Ok(UnlockOutcome::Kept { .. }));
        harness.assert_free("x");
    });
}

/// The request to shorten the keys is sent only once, so it cannot have made them expire.
#[test]
fn using_fails_if_the_keys_are_gone_just_before_its_minimum_hold_ends() {
    Harness::new(3).test(async |harness| {
        let job = harness.redlock().using("x", s(10), async |_| {
            harness.sleep(995).await;
            harness.nodes.iter().for_each(MemoryBackend::clear);
            harness.nodes.iter().for_each(|node| node.delay_requests(ms(20)));
        });
        assert_eq!(loss_cause(job.min_hold(s(1)).await), LossCause::KeysGone);
    });
}
