//! Checks `replace`, which transfers a lock to a new holder by swapping the lock token in its keys.
//!
//! A process uses `replace` to take over a lock that another process acquired. The method is optional, so
//! each check is skipped if the backend rejects the check's first `replace`. The table in `conformance.rs`
//! documents each check.

use std::time::Duration;

use super::{
    case::{Case, Exchange},
    constants::LONG_TTL,
    verdict::{Clause, Outcome, TOO_SLOW, Verdict, Violation},
};
use crate::backend::{AcquireReply, BackendErrorKind, ReleaseReply};

pub(super) async fn a_replacement_gives_the_keys_to_the_new_token(case: Case<'_>) -> Outcome {
    let ([a, b], c) = (case.pair(), case.first());
    let names = ["one", "two"].map(|label| case.name(label));
    a.acquire(&names[..], LONG_TTL).await.must(AcquireReply::Granted)?;
    let replaced = b.replace(&names[..], &a, LONG_TTL).await;
    if !check_replace_support(&replaced, |expected| {
        case.violation_of(Clause::ClassifiedErrors, expected, replaced.describe())
    })? {
        return Ok(UNSUPPORTED);
    }
    replaced.must(AcquireReply::Granted)?;
    for name in &names {
        b.must_hold(name).await?;
        a.extend(name, LONG_TTL).await.must(AcquireReply::Refused)?;
        a.release(name).await.must(ReleaseReply::NotHeld)?;
    }
    c.replace(&names[..], &a, LONG_TTL).await.must(AcquireReply::Refused)?;
    b.release(&names[..]).await.must(ReleaseReply::Removed)?;
    Ok(Verdict::Passed)
}

pub(super) async fn a_replacement_needs_the_old_token(case: Case<'_>) -> Outcome {
    let ([a, b], c) = (case.pair(), case.first());
    let (free, held) = (case.name("free"), case.name("held"));
    let replaced = b.replace(&free, &a, LONG_TTL).await;
    if !supports_replace(&replaced) {
        return Ok(UNSUPPORTED);
    }
    replaced.must(AcquireReply::Refused)?;
    case.must_be_free(&free).await?;
    c.acquire(&held, LONG_TTL).await.must(AcquireReply::Granted)?;
    b.replace(&held, &a, LONG_TTL).await.must(AcquireReply::Refused)?;
    c.must_hold(&held).await?;
    let expired = case.name("expired");
    a.acquire(&expired, case.ttl / 10).await.must(AcquireReply::Granted)?;
    case.sleep(case.ttl).await;
    b.replace(&expired, &a, LONG_TTL).await.must(AcquireReply::Refused)?;
    Ok(Verdict::Passed)
}

pub(super) async fn a_replacement_of_several_is_all_or_nothing(case: Case<'_>) -> Outcome {
    // In each iteration, `a` holds all keys but one. That key is free if it is the middle key, and is held by
    // `c` otherwise.
    for missing in 0..3 {
        let ([a, b], c) = (case.pair(), case.first());
        let names = ["first", "second", "third"].map(|label| case.name(&format!("{label} of {missing}")));
        for (position, name) in names.iter().enumerate() {
            if position != missing {
                a.acquire(name, LONG_TTL).await.must(AcquireReply::Granted)?;
            } else if missing != 1 {
                c.acquire(name, LONG_TTL).await.must(AcquireReply::Granted)?;
            }
        }
        let replaced = b.replace(&names[..], &a, LONG_TTL).await;
        if !supports_replace(&replaced) {
            return Ok(UNSUPPORTED);
        }
        replaced.must(AcquireReply::Refused)?;
        for (position, name) in names.iter().enumerate() {
            if position != missing {
                a.must_hold(name).await?;
            } else if missing != 1 {
                c.must_hold(name).await?;
            } else {
                case.must_be_free(name).await?;
            }
        }
    }
    Ok(Verdict::Passed)
}

pub(super) async fn a_repeated_replacement_is_granted(case: Case<'_>) -> Outcome {
    let [a, b] = case.pair();
    let names = ["one", "two"].map(|label| case.name(label));
    a.acquire(&names[..], LONG_TTL).await.must(AcquireReply::Granted)?;
    let replaced = b.replace(&names[0], &a, LONG_TTL).await;
    if !supports_replace(&replaced) {
        return Ok(UNSUPPORTED);
    }
    replaced.must(AcquireReply::Granted)?;
    for _ in 0..2 {
        b.replace(&names[..], &a, LONG_TTL).await.must(AcquireReply::Granted)?;
    }
    b.must_hold(&names[..]).await?;
    Ok(Verdict::Passed)
}

pub(super) async fn a_replacement_lengthens_and_never_shortens(case: Case<'_>) -> Outcome {
    let ttl = case.ttl;
    let [a, b] = case.pair();
    let [short, long] =
        ["short", "long"].map(|label| [1, 2, 3].map(|number| case.name(&format!("{label} {number}"))));
    let acquired = a.acquire(&short[..], ttl).await;
    acquired.must(AcquireReply::Granted)?;
    let replaced = b.replace(&short[..], &a, LONG_TTL).await;
    if !supports_replace(&replaced) {
        return Ok(UNSUPPORTED);
    }
    if replaced.ended_at >= acquired.expiry_window(ttl).earliest() {
        return Ok(TOO_SLOW);
    }
    replaced.must(AcquireReply::Granted)?;
    a.acquire(&long[..], LONG_TTL).await.must(AcquireReply::Granted)?;
    b.replace(&long[..], &a, Duration::from_millis(1)).await.must(AcquireReply::Granted)?;
    case.sleep(2 * ttl).await;
    for name in short.iter().chain(&long) {
        b.must_hold(name).await?;
    }
    Ok(Verdict::Passed)
}

/// Returns whether the backend supports `replace`, judging by the result of a `replace` request.
///
/// A backend without support returns a `Rejected` error.
fn supports_replace(exchange: &Exchange<'_, AcquireReply>) -> bool {
    !matches!(exchange.ended_in_time(), Ok(Err(error)) if error.kind() == BackendErrorKind::Rejected)
}

/// Returns whether the backend supports `replace`, and also checks the kind of any error.
///
/// A backend without support must return a `Rejected` error, so any other error is a violation.
fn check_replace_support(
    exchange: &Exchange<'_, AcquireReply>,
    violation: impl Fn(&'static str) -> Violation,
) -> Result<bool, Violation> {
    match exchange.ended_in_time()? {
        Err(error) if error.kind() != BackendErrorKind::Rejected => {
            Err(violation("Granted, or a Rejected error if `replace` is not supported"))
        }
        _ => Ok(supports_replace(exchange)),
    }
}

const UNSUPPORTED: Verdict = Verdict::Skipped("the backend cannot take over locks");
