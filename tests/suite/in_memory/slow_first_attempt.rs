//! Tests how a call uses the end of its `acquire_timeout` after a slow first attempt, such as an attempt that
//! had to connect first.

use std::{assert_matches, time::Duration};

use futures_util::future::{join, join_all};
use redlock_core::{Error, Lock, LockRequest, Redlock, Runtime as _};
use redlock_tests::harness::{Harness, MinimalBackend, ms};
use rstest::rstest;

const TTL: Duration = Duration::from_secs(30);
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(11);

type MakeRequest = fn(&Redlock) -> LockRequest;

const PLAIN: MakeRequest = |redlock| redlock.lock("x", TTL);
// A call searches for a free name only if it has at least two names.
const LOCK_ANY: MakeRequest = |redlock| redlock.lock_any(["x", "y"], TTL);
const SEMAPHORE: MakeRequest = |redlock| redlock.semaphore("x", 2).lock(TTL);

/// Runs the call with the acquire timeout. The first round trip takes `first` milliseconds, and the others
/// take `later`. A quarter of each round trip is spent on the way to the node.
async fn wait(harness: &Harness, request: LockRequest, [first, later]: [u64; 2]) -> Result<Lock, Error> {
    let set_round_trip = |round_trip: Duration| {
        for node in &harness.nodes {
            node.delay_requests(round_trip / 4);
            node.delay_replies(round_trip * 3 / 4);
        }
    };
    set_round_trip(ms(first));
    let speed_up = async {
        harness.sleep(first / 2).await;
        set_round_trip(ms(later));
    };
    let ((result, took), ()) = join(harness.timed(request.acquire_timeout(ACQUIRE_TIMEOUT)), speed_up).await;
    assert!(took <= ACQUIRE_TIMEOUT, "the call took {took:?}");
    result
}

/// Runs five calls of one lock manager, which start `gap` milliseconds apart and wait in its queue. The
/// first round trip takes `first` milliseconds. A call that acquires the lock releases it at once.
async fn wait_in_queue(
    harness: &Harness,
    request: LockRequest,
    first: u64,
    gap: u64,
) -> Vec<Result<(), Error>> {
    let call = async |number: u64| {
        harness.sleep(gap * number).await;
        wait(harness, request.clone(), [first, 2]).await?.unlock().await.map(drop)
    };
    join_all((0..5).map(call)).await
}

/// Leaves the keys of a crashed holder on all names of `request`. One name, which this function returns,
/// expires after `ttl`. Any other name stays locked.
async fn leave_keys(harness: &Harness, request: MakeRequest, ttl: Duration) -> String {
    let mut name = String::new();
    while let Ok(lock) = request(&harness.redlock()).retry_count(0).await {
        name = lock.name().to_owned();
        lock.forget();
    }
    harness.nodes.iter().for_each(|node| node.set(&name, "crashed", ttl));
    name
}

#[rstest]
#[case::plain(PLAIN)]
#[case::lock_any(LOCK_ANY)]
#[case::semaphore(SEMAPHORE)]
fn lock_that_expires_shortly_before_the_deadline_is_acquired(
    #[case] request: MakeRequest,
    #[values(true, false)] has_notifications: bool,
    #[values(2, 40)] round_trip: u64,
) {
    // A search can take two round trips, so the call reserves six. Two more are a margin.
    let before_deadline = 50 + 8 * round_trip;
    // The seed decides whether an attempt is in flight when the last attempt becomes due.
    for seed in 0..20 {
        Harness::seeded(seed, 3).test(async |harness| {
            leave_keys(harness, request, ACQUIRE_TIMEOUT - ms(before_deadline)).await;
            let redlock =
                if has_notifications { harness.redlock() } else { harness.redlock_over(MinimalBackend) };
            wait(harness, request(&redlock), [1_000, round_trip]).await.unwrap().forget();
        });
    }
}

/// No attempt was slow here, so allowing for a second round trip would only make the call give up sooner.
#[test]
fn revised_estimate_does_not_shorten_the_wait_for_an_outage_to_end() {
    Harness::new(3).test(async |harness| {
        harness.nodes[1..].iter().for_each(|node| node.shut_down());
        let recover = async {
            harness.runtime.sleep(ACQUIRE_TIMEOUT - ms(80)).await;
            harness.nodes[1..].iter().for_each(|node| node.start());
        };
        let (result, ()) = join(wait(harness, PLAIN(&harness.redlock()), [40, 40]), recover).await;
        result.unwrap().forget();
    });
}

/// Reading the holder's note takes another round trip after the last attempt.
#[test]
fn error_after_an_extra_attempt_names_the_holder() {
    Harness::new(3).test(async |harness| {
        let _held = PLAIN(&harness.redlock()).note("the holder").await.unwrap();
        let request = PLAIN(&harness.redlock()).note("the waiter");
        let (result, took) = harness.timed(wait(harness, request, [1_000, 40])).await;
        let Err(Error::Contended(report)) = result else { panic!("{result:?}") };
        assert!(took >= ACQUIRE_TIMEOUT - ms(100), "the call gave up after {took:?}");
        assert_eq!(report.holder_note(), Some("the holder"));
    });
}

/// A search takes one round trip to find a free name, and another to acquire it. If the deadline interrupted
/// the second round trip, a process that exits after the error would leave the keys behind.
#[rstest]
#[case::lock_any(LOCK_ANY)]
#[case::semaphore(SEMAPHORE)]
fn extra_search_either_acquires_a_name_or_leaves_no_key(#[case] request: MakeRequest) {
    let is_acquired = |before_deadline| {
        Harness::new(3).test(async |harness| {
            let name = leave_keys(harness, request, ACQUIRE_TIMEOUT - ms(before_deadline)).await;
            let Err(error) = wait(harness, request(&harness.redlock()), [1_000, 40]).await else {
                return true;
            };
            let values = harness.values(&name);
            assert_matches!(error, Error::Contended(_), "{before_deadline} ms");
            assert!(
                values.iter().flatten().all(|value| value == "crashed"),
                "{before_deadline} ms: {values:?}"
            );
            false
        })
    };
    let acquired: Vec<_> = (5..=200).step_by(5).map(is_acquired).collect();
    assert!(acquired.is_sorted() && acquired.contains(&true) && acquired.contains(&false), "{acquired:?}");
}

#[rstest]
#[case::plain(PLAIN)]
#[case::lock_any(LOCK_ANY)]
#[case::semaphore(SEMAPHORE)]
fn queued_calls_acquire_a_lock_that_expires_shortly_before_their_deadlines(#[case] request: MakeRequest) {
    Harness::new(3).test(async |harness| {
        leave_keys(harness, request, ACQUIRE_TIMEOUT - ms(200)).await;
        let results = wait_in_queue(harness, request(&harness.redlock()), 1_000, 20).await;
        assert!(results.iter().all(Result::is_ok), "{results:?}");
    });
}

#[test]
fn errors_of_queued_calls_name_the_holder() {
    Harness::new(3).test(async |harness| {
        let _held = PLAIN(&harness.redlock()).note("the holder").await.unwrap();
        for result in wait_in_queue(harness, PLAIN(&harness.redlock()).note("a waiter"), 1_000, 20).await {
            let error = result.unwrap_err();
            assert_eq!(error.report().unwrap().holder_note(), Some("the holder"), "{error}");
        }
    });
}

#[rstest]
fn queued_writers_that_give_up_do_not_block_new_readers(#[values(1, 2, 3)] seed: u64) {
    Harness::seeded(seed, 3).test(async |harness| {
        let readers = harness.redlock();
        let _held = PLAIN(&readers).shared().await.unwrap();
        let results = wait_in_queue(harness, PLAIN(&harness.redlock()), 100, 1).await;
        assert!(results.iter().all(|result| matches!(result, Err(Error::Contended(_)))), "{results:?}");
        readers.try_lock("x", TTL).shared().await.unwrap().forget();
    });
}
