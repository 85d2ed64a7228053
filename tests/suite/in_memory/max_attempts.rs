//! Tests `max_attempts`, the hard limit on the number of attempts that one call makes. Unlike `retry_count`,
//! the limit also counts attempts that follow a release notification or a split vote. Most tests make a lock
//! unavailable and then read the number of attempts from the call's error.

use std::assert_matches;

use futures_util::future::join;
use redlock_core::{ConfigError, Error, InvalidRequest, LockRequest};
use redlock_tests::harness::{Harness, attempts, ms, s};

/// Returns how many attempts `request` makes before it fails, while the lock "x" passes to a new holder every
/// 20 ms. The nodes notify the waiting call of each change, which can trigger another attempt.
async fn attempts_under_contention(harness: &Harness, request: LockRequest) -> u32 {
    let change_holders = async {
        for holder in 0..100 {
            harness.nodes.iter().for_each(|node| node.set("x", format!("{holder:08}"), s(10)));
            harness.sleep(20).await;
        }
    };
    let ((), result) = join(change_holders, request.into_future()).await;
    let error = result.unwrap_err();
    assert_matches!(error, Error::Contended(_));
    attempts(&error)
}

#[test]
fn attempts_triggered_by_release_notifications_count_towards_the_limit() {
    Harness::new(3).test(async |harness| {
        let request = || harness.redlock().lock("x", s(10)).retry_count(3);
        assert!(attempts_under_contention(harness, request()).await > 4);
        assert_eq!(attempts_under_contention(harness, request().max_attempts(4)).await, 4);

        let limited = harness.builder().max_attempts(4).build().unwrap();
        assert_eq!(attempts_under_contention(harness, limited.lock("x", s(10)).retry_forever()).await, 4);
    });
}

#[test]
fn retries_after_a_split_vote_count_towards_the_limit() {
    Harness::new(3).test(async |harness| {
        harness.nodes[0].set("x", "first rival", s(60));
        harness.nodes[1].set("x", "second rival", s(60));
        let request = || harness.redlock().try_lock("x", s(10));
        assert!(attempts(&request().await.unwrap_err()) > 3);
        assert_eq!(attempts(&request().max_attempts(3).await.unwrap_err()), 3);
        assert_eq!(attempts(&request().max_attempts(1).await.unwrap_err()), 1);
    });
}

#[test]
fn limit_overrides_the_default_retry_count_but_not_an_explicit_retry_count_or_timeout() {
    Harness::new(3).test(async |harness| {
        harness.nodes.iter().for_each(|node| node.set("x", "holder", s(600)));
        let default = harness.builder().retry_jitter(ms(0)).build().unwrap();
        let limited = harness.builder().max_attempts(8).build().unwrap();
        let counted = harness.builder().retry_count(1).max_attempts(8).build().unwrap();
        for (case, request, expected) in [
            ("call", default.lock("x", s(10)).max_attempts(10), 10),
            ("builder", limited.lock("x", s(10)), 8),
            ("call overrides builder", limited.lock("x", s(10)).max_attempts(12), 12),
            ("retry count of the builder", counted.lock("x", s(10)), 2),
            ("retry count first", default.lock("x", s(10)).retry_count(1).max_attempts(10), 2),
            ("retry count last", default.lock("x", s(10)).max_attempts(10).retry_count(1), 2),
            ("long timeout", default.lock("x", s(10)).max_attempts(3).acquire_timeout(s(60)), 3),
            ("short timeout", default.lock("x", s(10)).max_attempts(99).acquire_timeout(ms(400)), 3),
        ] {
            assert_eq!(attempts(&request.await.unwrap_err()), expected, "{case}");
        }
    });
}

#[test]
fn limit_applies_to_a_call_queued_behind_a_local_holder() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.builder().max_attempts(3).build().unwrap();
        let _holder = redlock.lock("x", s(10)).await.unwrap().keep_alive();
        let (result, took) = harness.timed(redlock.lock("x", s(10))).await;
        assert!(matches!(result, Err(Error::Contended(_))) && took < s(1), "{result:?} after {took:?}");
    });
}

#[test]
fn semaphore_finds_the_last_permit_in_one_attempt_and_gives_up_when_full() {
    Harness::new(3).test(async |harness| {
        let semaphore = || harness.redlock().semaphore("pool", 8);
        let mut permits = Vec::new();
        for _ in 0..8 {
            permits.push(semaphore().lock(s(600)).max_attempts(1).await.unwrap());
        }
        assert!(permits.iter().all(|permit| permit.attempts() == 1));
        let error = semaphore().lock(s(600)).retry_forever().max_attempts(3).await.unwrap_err();
        assert!(matches!(error, Error::Contended(_)) && attempts(&error) <= 3, "{error}");
    });
}

#[test]
fn limit_of_zero_is_an_error() {
    Harness::new(3).test(async |harness| {
        assert_matches!(harness.builder().max_attempts(0).build(), Err(ConfigError::ZeroMaxAttempts));
        let result = harness.redlock().lock("x", s(10)).max_attempts(0).await;
        assert_matches!(result, Err(Error::InvalidRequest(InvalidRequest::ZeroMaxAttempts)));
        assert_eq!(harness.requests(), [0; 3]);
    });
}
