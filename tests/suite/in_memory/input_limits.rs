//! Tests the limits on the size of a call's names and on the number of servers, and the refusal of a name
//! that already has the key prefix.

use std::assert_matches;

use redlock_core::{ConfigError, Error, InvalidRequest, KeyState, Redlock};
use redlock_tests::harness::{Harness, s};

const KIB: usize = 1 << 10;

/// Returns `count` different names of `bytes` bytes each.
fn names(count: usize, bytes: usize) -> Vec<String> {
    (0..count).map(|number| format!("{number:05}{}", "x".repeat(bytes - 5))).collect()
}

fn invalid<T>(result: Result<T, Error>) -> InvalidRequest {
    match result.map(drop) {
        Err(Error::InvalidRequest(invalid)) => invalid,
        other => panic!("{other:?}"),
    }
}

#[test]
fn names_at_each_limit_can_be_locked_and_transferred() {
    Harness::new(1).test(async |harness| {
        let redlock = harness.redlock();
        for names in [names(10_000, 5), names(64, 64 * KIB)] {
            let parts = redlock.lock(names, s(10)).await.unwrap().into_parts();
            redlock.from_parts(&parts).await.unwrap().unlock().await.unwrap();
        }
        assert!(redlock.semaphore("a", 10_000).lock(s(10)).await.unwrap().is_valid());
    });
}

#[test]
fn names_beyond_a_limit_are_refused_before_anything_is_sent() {
    Harness::new(1).test(async |harness| {
        let redlock = harness.redlock();
        let mut parts = redlock.lock("a", s(10)).await.unwrap().into_parts();
        let requests = harness.requests();
        for (names, expected) in [
            (names(10_001, 5), InvalidRequest::TooManyResources { max: 10_000 }),
            (names(1, 64 * KIB + 1), InvalidRequest::ResourceTooLong { bytes: 64 * KIB + 1, max: 64 * KIB }),
            ([names(64, 64 * KIB), names(1, 5)].concat(), InvalidRequest::ResourcesTooLarge { max: 4 << 20 }),
        ] {
            assert_eq!(invalid(redlock.lock(&names, s(10)).await), expected);
            assert_eq!(invalid(redlock.lock_any(&names, s(10)).await), expected);
            assert_eq!(invalid(redlock.using(&names, s(10), async |_| ()).await), expected);
            parts.resources = names;
            assert_eq!(invalid(redlock.from_parts(&parts).await), expected);
        }
        let too_long = invalid(redlock.inspect("x".repeat(64 * KIB + 1)).await);
        assert_matches!(too_long, InvalidRequest::ResourceTooLong { .. });
        assert_eq!(harness.requests(), requests);
    });
}

#[test]
fn limits_count_the_key_prefix_and_every_permit() {
    Harness::new(1).test(async |harness| {
        let redlock = harness.builder().key_prefix("p".repeat(KIB)).build().unwrap();
        let too_large = InvalidRequest::ResourcesTooLarge { max: 4 << 20 };
        assert_eq!(invalid(redlock.lock(names(5_000, 5), s(10)).await), too_large);
        assert_eq!(invalid(redlock.semaphore("a", 5_000).lock(s(10)).await), too_large);
        assert_eq!(invalid(redlock.semaphore("a", 5_000).inspect().await), too_large);
        let too_many = InvalidRequest::TooManyPermits { permits: 10_001, max: 10_000 };
        assert_eq!(invalid(redlock.semaphore("a", 10_001).inspect().await), too_many);
        assert_eq!(harness.requests(), [0]);
    });
}

#[test]
fn lock_manager_has_at_most_100_servers() {
    assert!(Harness::new(100).builder().build().is_ok());
    let error = Harness::new(101).builder().build().unwrap_err();
    assert_matches!(error, ConfigError::TooManyNodes { max: 100 });
}

#[tokio::test]
async fn adapters_refuse_an_endless_list_of_urls() {
    let urls = || (0..).map(|number| format!("redis://server-{number}.invalid"));
    for result in [redlock_redis_rs::open(urls()), redlock_fred::open(urls())] {
        assert_matches!(result, Err(ConfigError::TooManyNodes { max: 100 }));
    }
}

fn with_prefix(harness: &Harness) -> Redlock {
    harness.builder().key_prefix("locks:").build().unwrap()
}

#[test]
fn name_that_begins_with_the_key_prefix_is_refused() {
    Harness::new(1).test(async |harness| {
        let redlock = with_prefix(harness);
        let lock = redlock.lock("a", s(10)).await.unwrap();
        let requests = harness.requests();
        let expected = InvalidRequest::RepeatedPrefix { name: "locks:a".into(), prefix: "locks:".into() };
        assert_eq!(invalid(redlock.try_lock(lock.resources().clone(), s(10)).await), expected);
        assert_eq!(invalid(redlock.lock(["b", "locks:a"], s(10)).await), expected);
        assert_eq!(invalid(redlock.lock_any(["b", "locks:a"], s(10)).await), expected);
        assert_eq!(invalid(redlock.semaphore("locks:a", 2).lock(s(10)).await), expected);
        assert_eq!(invalid(redlock.inspect("locks:a").await), expected);
        assert!(expected.to_string().contains("remove the prefix"), "{expected}");
        assert_eq!(harness.requests(), requests);
    });
}

#[test]
fn names_that_only_resemble_the_key_prefix_keep_their_keys() {
    Harness::new(1).test(async |harness| {
        let redlock = with_prefix(harness);
        for name in ["a:locks:b", "locksmith", "locks"] {
            let parts = redlock.lock(name, s(10)).await.unwrap().into_parts();
            let lock = redlock.from_parts(&parts).await.unwrap();
            assert_eq!(harness.holding(&format!("locks:{name}"), lock.token().as_str()), 1);
        }
        let semaphore = redlock.semaphore("locks", 1);
        let permit = semaphore.lock(s(10)).await.unwrap();
        assert_eq!(permit.resources().as_slice(), ["locks:locks:permit:1"]);
        assert_matches!(semaphore.inspect().await.unwrap()[..], [KeyState::Held { .. }]);
    });
}
