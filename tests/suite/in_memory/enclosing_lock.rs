//! Tests calls that run in the closure of `using` when the lock of that `using` is lost. The calls must
//! yield, so that `using` can cancel a closure that would otherwise never return from its poll.
//!
//! Work that blocks its thread is imitated by a stall, which advances the clock without running any task.

use std::{
    assert_matches,
    cell::{Cell, RefCell},
    future::{pending, poll_fn},
    panic::AssertUnwindSafe,
    pin::pin,
    time::Duration,
};

use futures_util::{FutureExt as _, future::join_all};
use redlock_core::{Error, Lease, Lock, LockRequest, Redlock, UnlockOutcome};
use redlock_tests::harness::{Harness, ms, s};
use rstest::rstest;

const OUTER_TTL: Duration = Duration::from_secs(1);
const ITEM_TTL: Duration = Duration::from_mins(1);
/// The number of items in a batch. With more than 30 futures, `join_all` would poll only the woken ones.
const ITEMS: usize = 30;
/// How long the work of one item blocks the thread. The outer lock expires after 20 items.
const WORK: Duration = Duration::from_millis(50);

/// A call that yields once an enclosing lock is lost.
#[derive(Clone, Copy, Debug)]
enum Call {
    Lock,
    SharedLock,
    FencedLock,
    LockAny,
    Permit,
    Using,
    Extend,
    ExtendOnManager,
    FromParts,
    Inspect,
    InspectSemaphore,
}

impl Call {
    const ALL: [Self; 11] = [
        Self::Lock,
        Self::SharedLock,
        Self::FencedLock,
        Self::LockAny,
        Self::Permit,
        Self::Using,
        Self::Extend,
        Self::ExtendOnManager,
        Self::FromParts,
        Self::Inspect,
        Self::InspectSemaphore,
    ];

    /// Makes the call, and runs `work` as soon as it has succeeded. A call that needs a lock uses `held`.
    async fn then(self, redlock: &Redlock, mut held: Lock, work: impl FnOnce()) {
        let name = format!("free:{}", held.name());
        let result = match self {
            Self::Lock => redlock.lock(name, ITEM_TTL).await.map(drop),
            Self::SharedLock => redlock.lock(name, ITEM_TTL).shared().await.map(drop),
            Self::FencedLock => redlock.lock(name, ITEM_TTL).fenced().await.map(drop),
            Self::LockAny => redlock.lock_any([&name, held.name()], ITEM_TTL).await.map(drop),
            Self::Permit => redlock.semaphore(name, 2).lock(ITEM_TTL).await.map(drop),
            Self::Using => return redlock.using(name, ITEM_TTL, async |_| work()).await.unwrap(),
            Self::Extend => held.extend(ITEM_TTL).await,
            Self::ExtendOnManager => redlock.extend(&mut held, ITEM_TTL).await,
            Self::FromParts => redlock.from_parts(&held.into_parts()).await.map(drop),
            Self::Inspect => redlock.inspect(name).await.map(drop),
            Self::InspectSemaphore => redlock.semaphore(name, 2).inspect().await.map(drop),
        };
        result.unwrap();
        work();
    }
}

async fn held_lock(redlock: &Redlock, item: usize) -> Lock {
    redlock.lock(format!("item:{item}"), ITEM_TTL).await.unwrap()
}

/// Without a reply delay, each call would finish in its first poll. With a delay, all calls are in flight
/// when the outer lock is lost, and their replies are ready.
#[rstest]
fn no_item_of_a_batch_begins_after_the_loss(
    #[values(ms(0), ms(1))] reply_delay: Duration,
    #[values(false, true)] is_nested: bool,
) {
    for call in Call::ALL {
        Harness::new(3).test(async |harness| {
            let redlock = harness.redlock();
            let locks = join_all((0..ITEMS).map(|item| held_lock(&redlock, item))).await;
            harness.nodes.iter().for_each(|node| node.delay_replies(reply_delay));
            let (in_time, late) = (Cell::new(0), Cell::new(0));

            let job = redlock.using("outer", OUTER_TTL, async |lease| {
                let work = || {
                    if lease.is_valid() { &in_time } else { &late }.update(|count| count + 1);
                    harness.runtime.stall(WORK);
                };
                let batch = join_all(locks.into_iter().map(|held| call.then(&redlock, held, work)));
                if is_nested {
                    redlock.using("inner", ITEM_TTL, |_| batch).await.unwrap()
                } else {
                    batch.await
                }
            });
            let result = job.max_hold(OUTER_TTL).await;

            assert_eq!((in_time.get(), late.get()), (20, 0), "{call:?}");
            assert_matches!(result, Err(Error::Lost(_)), "{call:?}");
        });
    }
}

#[test]
fn calls_do_not_complete_in_the_last_poll_of_the_closure() {
    for call in Call::ALL {
        Harness::new(3).test(async |harness| {
            let redlock = harness.redlock();
            let held = held_lock(&redlock, 0).await;
            let has_last_poll = Cell::new(false);
            let job = redlock.using("outer", OUTER_TTL, async |lease| {
                lease.lost().await;
                has_last_poll.set(true);
                call.then(&redlock, held, || panic!("{call:?} completed")).await;
            });
            let result = job.max_hold(OUTER_TTL).await;
            assert!(has_last_poll.get() && matches!(result, Err(Error::Lost(_))), "{call:?}: {result:?}");
        });
    }
}

/// Asserts that no call yields. The nodes reply at once, so each call must finish in its first poll.
async fn assert_calls_do_not_yield(redlock: &Redlock) {
    for (item, call) in Call::ALL.into_iter().enumerate() {
        let held = held_lock(redlock, item).await;
        assert!(call.then(redlock, held, || ()).now_or_never().is_some(), "{call:?} yielded");
    }
}

#[test]
fn calls_do_not_yield_while_the_enclosing_lock_is_valid() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        redlock.using("outer", OUTER_TTL, |_| assert_calls_do_not_yield(&redlock)).await.unwrap();
    });
}

#[rstest]
fn calls_do_not_yield_after_an_inner_closure_has_lost_its_lock_or_panicked(
    #[values(false, true)] panics: bool,
) {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        let job = redlock.using("outer", ITEM_TTL, async |_| {
            let inner = redlock.using("inner", OUTER_TTL, async |lease| {
                assert!(!panics, "the inner closure panics");
                expire(harness, &lease);
                pending::<()>().await;
            });
            match AssertUnwindSafe(inner.into_future()).catch_unwind().await {
                Ok(result) => assert!(!panics && matches!(result, Err(Error::Lost(_))), "{result:?}"),
                Err(_) => assert!(panics),
            }
            assert_calls_do_not_yield(&redlock).await;
        });
        job.await.unwrap();
    });
}

/// Blocks the thread until the lock of `lease` has expired.
fn expire(harness: &Harness, lease: &Lease) {
    harness.runtime.stall(lease.remaining());
    assert!(!lease.is_valid());
}

#[test]
fn releases_are_sent_without_yielding_after_the_loss() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        let locks = join_all((0..3).map(|item| held_lock(&redlock, item))).await;
        let [first, second, third] = locks.try_into().unwrap();
        let job = redlock.using("outer", OUTER_TTL, async |lease| {
            let inner = redlock.using("item:3", ITEM_TTL, async |_| expire(harness, &lease));
            let (_, of_using) = inner.with_outcome().await.unwrap();
            [of_using, first.unlock().await, redlock.unlock(second).await, third.keep_alive().unlock().await]
        });
        assert_eq!(
            job.with_outcome().await.unwrap().0.map(Result::unwrap),
            [const { UnlockOutcome::Released }; 4]
        );
        (0..4).for_each(|item| harness.assert_free(&format!("item:{item}")));
    });
}

#[test]
fn block_on_in_the_closure_returns_after_the_loss() {
    for call in Call::ALL {
        Harness::new(3).test(async |harness| {
            let redlock = harness.redlock();
            let held = held_lock(&redlock, 0).await;
            let job = redlock.using("outer", OUTER_TTL, async |lease| {
                expire(harness, &lease);
                let (mut future, mut polls) = (pin!(call.then(&redlock, held, || ())), 0);
                smol::block_on(poll_fn(|cx| {
                    polls += 1;
                    assert!(polls < 100_000, "{call:?} keeps yielding");
                    future.as_mut().poll(cx)
                }));
                polls
            });
            assert!(job.with_outcome().await.unwrap().0 > 1, "{call:?} did not yield");
        });
    }
}

/// The nodes have granted every item when the outer lock is lost. A call that turned its grants into a lock
/// before it was cancelled would leave the keys for the whole minimum hold, and no client would do the work.
#[test]
fn cancelled_acquisitions_leave_no_key_even_with_min_hold() {
    let kinds: [fn(&Redlock, &str) -> LockRequest; 5] = [
        |redlock, name| redlock.lock(name, ITEM_TTL),
        |redlock, name| redlock.lock(name, ITEM_TTL).shared(),
        |redlock, name| redlock.lock(name, ITEM_TTL).fenced(),
        |redlock, name| redlock.lock(name, ITEM_TTL).note("import"),
        |redlock, name| redlock.lock_any([name, "taken"], ITEM_TTL),
    ];
    for (number, kind) in kinds.into_iter().enumerate() {
        Harness::new(3).test(async |harness| {
            let (redlock, other) = (harness.redlock(), harness.redlock());
            let _taken = other.lock("taken", ITEM_TTL).await.unwrap();
            harness.nodes.iter().for_each(|node| node.delay_replies(ms(1)));
            let names: Vec<_> = (0..ITEMS).map(|item| format!("item:{item}")).collect();
            let done = RefCell::new(Vec::new());
            let item = async |name: &String| {
                let _lock = kind(&redlock, name).min_hold(s(30)).await.unwrap();
                done.borrow_mut().push(name.clone());
                harness.runtime.stall(WORK);
            };

            let job = redlock.using("outer", OUTER_TTL, |_| join_all(names.iter().map(item)));
            let result = job.max_hold(OUTER_TTL).await;
            assert_matches!(result, Err(Error::Lost(_)), "kind {number}");
            redlock.idle().await;

            let done = done.take();
            assert_eq!(done.len(), 20, "kind {number}");
            for name in &names {
                let is_kept = harness.nodes.iter().any(|node| node.get(name).is_some());
                assert_eq!(is_kept, done.contains(name), "kind {number}: {name}");
            }
        });
    }
}

#[test]
fn transfer_that_never_started_leaves_its_parts_usable() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        let parts = held_lock(&redlock, 0).await.into_parts();
        let job = redlock.using("outer", OUTER_TTL, async |lease| {
            expire(harness, &lease);
            redlock.from_parts(&parts).await
        });
        let result = job.await;
        assert_matches!(result, Err(Error::Lost(_)));
        redlock.idle().await;

        assert_eq!(harness.holding("item:0", parts.token.as_str()), 3);
        let lock = redlock.from_parts(&parts).await.unwrap();
        assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
    });
}
