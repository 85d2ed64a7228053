//! Tests the contents of errors. An error must report how many attempts the call made. It must never show a
//! whole lock token, because any reader of the logs could use that token to release the lock.

use std::{assert_matches, io};

use redlock_core::{
    BackendError, BackendErrorKind, Error, LockBackend, LockParts, MemoryBackend, Token, async_trait,
    node::{Acquire, AcquireReply, Answer, Extend, Release, ReleaseReply, Replace},
};
use redlock_tests::harness::{Harness, attempts, ms, outcome_codes, s, unconfirmed};

/// A node that fails every request and quotes the request, including its lock tokens, as some proxies do. The
/// variant selects where the quoted text appears.
#[derive(Debug)]
enum Echo {
    /// The error's message quotes the request.
    Message,
    /// The error's source quotes the request.
    Source,
    /// The node panics, and the panic message quotes the request.
    Panic,
    /// The error's message quotes the request, but is truncated in the middle of the lock token.
    Cut,
}

impl Echo {
    fn fail<T>(&self, verb: &str, tokens: &[&Token]) -> Result<T, BackendError> {
        let tokens: Vec<_> = tokens.iter().map(|token| token.as_str()).collect();
        let text = format!("DENIED 'EVAL' '{verb}' '{}' '60000'", tokens.join("' '"));
        let error = |text| BackendError::new(BackendErrorKind::Rejected, text);
        Err(match self {
            Self::Message => error(text),
            Self::Source => error("not allowed".to_owned()).with_source(io::Error::other(text)),
            Self::Panic => panic!("{text}"),
            Self::Cut => error(text[..text.len() - 12].to_owned()),
        })
    }
}

#[async_trait]
impl LockBackend for Echo {
    async fn acquire(&self, request: Acquire<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.fail("acquire", &[request.token])
    }

    async fn extend(&self, request: Extend<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.fail("extend", &[request.token])
    }

    async fn release(&self, request: Release<'_>) -> Result<Answer<ReleaseReply>, BackendError> {
        self.fail("release", &[request.token])
    }

    async fn replace(&self, request: Replace<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.fail("replace", &[request.old, request.new])
    }
}

/// Returns the length of the longest run of hex digits in the error's `Display` and `Debug` output. A long
/// run means that a lock token has leaked.
fn longest_hex_run(error: &Error) -> usize {
    let shown = format!("{error} {error:?} {error:#?}");
    shown.split(|digit: char| !digit.is_ascii_hexdigit()).map(str::len).max().unwrap()
}

#[test]
fn lock_token_echoed_by_a_node_is_truncated_in_errors() {
    for echo in [|| Echo::Message, || Echo::Source, || Echo::Panic, || Echo::Cut] {
        Harness::new(1).test(async |harness| {
            let redlock = harness.redlock_over(|_| echo());
            let error = redlock.try_lock("x", s(10)).await.unwrap_err();
            assert!(longest_hex_run(&error) <= Token::PREFIX_LEN + 1, "{:?}: {error:?}", echo());
            let token: Token = "00112233445566778899aabbccddeeff".parse().unwrap();
            let error = redlock.from_parts(&LockParts::new("x", token, s(10))).await.unwrap_err();
            assert!(longest_hex_run(&error) <= Token::PREFIX_LEN + 1, "{:?}: {error:?}", echo());
            assert!(error.to_string().contains("00112233…"), "{error}");
        });
    }
}

#[test]
fn error_reports_the_number_of_attempts_of_the_failed_call() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        let mut lock = redlock.lock("x", s(10)).await.unwrap();
        let contended = harness.redlock().lock("x", s(10)).retry_count(2).await.unwrap_err();
        assert_eq!(attempts(&contended), 3, "`lock` makes one attempt and two retries");
        let queued = redlock.lock("x", s(10)).retry_count(2).await.unwrap_err();
        assert_eq!(attempts(&queued), 1, "a call that waits in the local queue makes only one final attempt");
        let holder = format!("another call of this `Redlock` (token {}...)", lock.token().prefix());
        let text = format!("\"x\" is held by {holder} (1 attempt");
        assert!(queued.to_string().starts_with(&text), "{queued}");

        harness.nodes.iter().for_each(MemoryBackend::shut_down);
        assert_eq!(attempts(&lock.extend(s(10)).await.unwrap_err()), 1, "an extension");
        assert_eq!(attempts(&redlock.try_lock("y", s(10)).await.unwrap_err()), 1, "`try_lock`");
        let parts = LockParts::new("x", lock.token().clone(), s(10));
        assert_eq!(
            attempts(&redlock.from_parts(&parts).await.unwrap_err()),
            1,
            "a transfer with `from_parts`"
        );
        assert_eq!(attempts(&unconfirmed(lock.unlock().await)), 1, "an unlock");

        harness.nodes.iter().for_each(MemoryBackend::start);
        let mut lock = redlock.lock("z", s(1)).await.unwrap();
        harness.nodes.iter().for_each(|node| node.delay_replies(ms(2_000)));
        assert_eq!(attempts(&lock.extend(s(1)).await.unwrap_err()), 1, "an extension that timed out");
        harness.sleep(1_000).await;
        let expired = lock.extend(s(1)).await.unwrap_err();
        assert_matches!(expired, Error::Lost(_));
        assert_eq!(
            (attempts(&expired), outcome_codes(&expired).as_str()),
            (1, "xxx"),
            "the error repeats the last failed extension"
        );

        harness.nodes.iter().for_each(|node| node.delay_replies(ms(0)));
        let lost = redlock.using("u", s(1), |_| async {
            harness.nodes.iter().for_each(MemoryBackend::shut_down);
            std::future::pending::<()>().await;
        });
        let lost = lost.await.unwrap_err();
        assert_matches!(lost, Error::Lost(_));
        assert_eq!(attempts(&lost), 1, "the last background extension");
    });
}

#[test]
fn contended_message_claims_only_what_is_known_about_several_names() {
    Harness::new(3).test(async |harness| {
        let (redlock, other) = (harness.redlock(), harness.redlock());
        let lock = other.lock("h2", s(10)).await.unwrap();
        let holder = format!("held by another client (token {}...)", lock.token().prefix());
        let unread = redlock.try_lock(["h1", "h2"], s(10)).await.unwrap_err().to_string();
        assert!(unread.starts_with(&format!(r#"at least one of "h1", "h2" is {holder}"#)), "{unread}");
        let read = redlock.lock(["h1", "h2"], s(10)).await.unwrap_err().to_string();
        assert!(read.starts_with(&format!(r#""h2" is {holder}"#)), "{read}");
        let _lock = other.lock("h1", s(10)).await.unwrap();
        for retries in [0, 3] {
            let any =
                redlock.lock_any(["h1", "h2"], s(10)).retry_count(retries).await.unwrap_err().to_string();
            assert!(any.starts_with(r#"all of "h1", "h2" are held by another client"#), "{any}");
        }
    });
}

#[test]
fn invalid_request_names_the_options_that_caused_it() {
    Harness::new(3).test(async |harness| {
        let limited = harness.builder().max_ttl(s(60)).build().unwrap();
        assert_eq!(
            limited.lock("x", s(120)).await.unwrap_err().to_string(),
            "invalid request: a TTL of 120s is too long: the maximum is 60s (set by `max_ttl` or the \
             redlock command's --max-ttl, which also limits `min_hold` and --at-least)"
        );
        let unlimited = harness.redlock().lock("x", 2 * redlock_core::MAX_TTL).await.unwrap_err();
        assert!(!unlimited.to_string().contains("max_ttl"), "{unlimited}");
        assert_eq!(
            limited.lock_any(["x", "y"], s(10)).shared().await.unwrap_err().to_string(),
            "invalid request: shared() cannot be combined with lock_any or a semaphore"
        );
    });
}
