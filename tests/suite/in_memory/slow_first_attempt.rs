//! Tests how a call uses the end of its `acquire_timeout` after a slow first attempt, such as an attempt that
//! had to connect first.

use std::time::Duration;

use futures_util::future::join;
use redlock_core::{Error, Lock, LockRequest, Redlock};
use redlock_tests::harness::{Harness, MinimalBackend, ms, s};
use rstest::rstest;

const TTL: Duration = Duration::from_secs(30);
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(11);

type MakeRequest = fn(&Redlock) -> LockRequest;

const PLAIN: MakeRequest = |redlock| redlock.lock("x", TTL);
const LOCK_ANY: MakeRequest = |redlock| redlock.lock_any(["x"], TTL);
const SEMAPHORE: MakeRequest = |redlock| redlock.semaphore("x", 1).lock(TTL);

/// Runs the call with the acquire timeout. The first round trip takes 1 s, and later ones take `round_trip`.
/// A quarter of each round trip is spent on the way to the node.
async fn wait(harness: &Harness, request: LockRequest, round_trip: Duration) -> Result<Lock, Error> {
    let set_round_trip = |round_trip: Duration| {
        for node in &harness.nodes {
            node.delay_requests(round_trip / 4);
            node.delay_replies(round_trip * 3 / 4);
        }
    };
    set_round_trip(s(1));
    let speed_up = async {
        harness.sleep(500).await;
        set_round_trip(round_trip);
    };
    let ((result, took), ()) = join(harness.timed(request.acquire_timeout(ACQUIRE_TIMEOUT)), speed_up).await;
    assert!(took <= ACQUIRE_TIMEOUT, "the call took {took:?}");
    result
}

/// Leaves the keys of a crashed holder on all nodes, and returns their name. They expire after `ttl`.
async fn leave_keys(harness: &Harness, request: MakeRequest, ttl: Duration) -> String {
    let lock = request(&harness.redlock()).await.unwrap();
    let name = lock.name().to_owned();
    lock.forget();
    harness.sleep(1).await;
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
    let before_deadline = 50 + 5 * round_trip;
    Harness::new(3).test(async |harness| {
        leave_keys(harness, request, ACQUIRE_TIMEOUT - ms(before_deadline)).await;
        let redlock =
            if has_notifications { harness.redlock() } else { harness.redlock_over(MinimalBackend) };
        wait(harness, request(&redlock), ms(round_trip)).await.unwrap().forget();
    });
}

/// Reading the holder's note takes another round trip after the last attempt.
#[test]
fn error_after_the_further_attempt_names_the_holder() {
    Harness::new(3).test(async |harness| {
        let _held = PLAIN(&harness.redlock()).note("the holder").await.unwrap();
        let request = PLAIN(&harness.redlock()).note("the waiter");
        let (result, took) = harness.timed(wait(harness, request, ms(40))).await;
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
fn further_search_either_acquires_a_name_or_leaves_no_key(#[case] request: MakeRequest) {
    let is_acquired = |before_deadline| {
        Harness::new(3).test(async |harness| {
            let name = leave_keys(harness, request, ACQUIRE_TIMEOUT - ms(before_deadline)).await;
            let Err(error) = wait(harness, request(&harness.redlock()), ms(40)).await else { return true };
            let values = harness.values(&name);
            assert!(matches!(error, Error::Contended(_)), "{before_deadline} ms: {error}");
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
