//! Checks how a repeated `acquire` and an `extend` affect a key's expiry (clauses 3 and 4 of the contract).
//!
//! Repeating an `acquire` must leave the expiry time unchanged, and `extend` must never make a key expire
//! sooner. Many of these checks need a request to arrive before a short TTL ends. If the machine is too slow
//! for that, they return `TOO_SLOW`, and the suite repeats them with a longer TTL. The table in
//! `conformance.rs` documents each check.

use std::time::Duration;

use super::{
    case::Case,
    constants::LONG_TTL,
    verdict::{Outcome, TOO_SLOW, Verdict},
};
use crate::backend::AcquireReply;

pub(super) async fn a_repeated_acquire_is_granted_and_extends_nothing(case: Case<'_>) -> Outcome {
    let ttl = case.ttl;
    let a = case.first();
    let names = ["one", "two"].map(|label| case.name(label));
    let acquired = a.acquire(&names[..], ttl).await;
    acquired.must(AcquireReply::Granted)?;
    let again = a.acquire(&names[..], ttl).await;
    case.sleep(ttl / 2).await;
    let late = a.acquire(&names[..], ttl).await;
    again.must(AcquireReply::Granted)?;
    late.must(AcquireReply::Granted)?;
    if late.ended_at >= acquired.expiry_window(ttl).earliest() {
        // The keys may have expired before the last `acquire` arrived. That request would then have created
        // new keys with a new TTL, so their expiry time would prove nothing.
        return Ok(TOO_SLOW);
    }
    let verdict = case.must_expire_in(&names[0], acquired.expiry_window(ttl)).await?;
    case.sleep(ttl / 10).await;
    case.must_be_free(&names[1]).await?;
    Ok(verdict)
}

pub(super) async fn a_repeated_acquire_shortens_nothing(case: Case<'_>) -> Outcome {
    let ttl = case.ttl;
    let a = case.first();
    let key = case.name("key");
    a.acquire(&key, LONG_TTL).await.must(AcquireReply::Granted)?;
    a.acquire(&key, ttl / 10).await.must(AcquireReply::Granted)?;
    case.sleep(ttl / 2).await;
    case.holder().acquire(&key, LONG_TTL).await.must(AcquireReply::Refused)?;
    a.must_hold(&key).await?;
    Ok(Verdict::Passed)
}

pub(super) async fn an_acquire_of_some_that_are_held_is_granted(case: Case<'_>) -> Outcome {
    let ttl = case.ttl;
    let a = case.first();
    let names = ["one", "two", "three"].map(|label| case.name(label));
    let acquired = a.acquire(&names[1], ttl).await;
    acquired.must(AcquireReply::Granted)?;
    let all = a.acquire(&names[..], LONG_TTL).await;
    all.must(AcquireReply::Granted)?;
    if all.ended_at >= acquired.expiry_window(ttl).earliest() {
        return Ok(TOO_SLOW);
    }
    let verdict = case.must_expire_in(&names[1], acquired.expiry_window(ttl)).await?;
    a.must_hold(&names[0]).await?;
    a.must_hold(&names[2]).await?;
    Ok(verdict)
}

pub(super) async fn an_extension_lengthens_the_ttl(case: Case<'_>) -> Outcome {
    let (a, mut verdict) = (case.first(), Verdict::Passed);
    // The second extension adds only a little time, and its TTL is not a whole number of seconds. Rounding
    // that TTL up is safe, but rounding it down or skipping the write gives the lock to two holders.
    let long = case.ttl + Duration::from_millis(1_290);
    for (label, old_ttl, new_ttl, rounding) in [
        ("key", case.ttl, 2 * case.ttl, Duration::ZERO),
        ("long", long - Duration::from_millis(370), long, Duration::from_secs(1)),
    ] {
        let key = case.name(label);
        let acquired = a.acquire(&key, old_ttl).await;
        acquired.must(AcquireReply::Granted)?;
        let extended = a.extend(&key, new_ttl).await;
        if extended.ended_at >= acquired.expiry_window(old_ttl).earliest() {
            return Ok(TOO_SLOW);
        }
        extended.must(AcquireReply::Granted)?;
        let window = extended.expiry_window(new_ttl).allowing_delay(rounding);
        verdict = verdict.and(case.must_expire_in(&key, window).await?);
    }
    Ok(verdict)
}

pub(super) async fn an_extension_of_several_lengthens_all(case: Case<'_>) -> Outcome {
    let ttl = case.ttl;
    let a = case.first();
    let names = ["one", "two", "three"].map(|label| case.name(label));
    let acquired = a.acquire(&names[..], ttl).await;
    acquired.must(AcquireReply::Granted)?;
    let extended = a.extend(&names[..], LONG_TTL).await;
    if extended.ended_at >= acquired.expiry_window(ttl).earliest() {
        return Ok(TOO_SLOW);
    }
    extended.must(AcquireReply::Granted)?;
    case.sleep(2 * ttl).await;
    for name in &names {
        a.must_hold(name).await?;
    }
    Ok(Verdict::Passed)
}

pub(super) async fn an_extension_never_shortens(case: Case<'_>) -> Outcome {
    let ttl = case.ttl;
    let a = case.first();
    let (key, other) = (case.name("key"), case.name("other"));
    // Test a single key separately, because a backend may use a different command for one key than for
    // several.
    let single_key = case.name("alone");
    a.acquire(&single_key, LONG_TTL).await.must(AcquireReply::Granted)?;
    a.extend(&single_key, ttl).await.must(AcquireReply::Granted)?;
    let acquired = a.acquire(&key, 2 * ttl).await;
    acquired.must(AcquireReply::Granted)?;
    // Now extend two keys in one request. Both have more than `ttl` left, so neither expiry time may change.
    a.acquire(&other, LONG_TTL).await.must(AcquireReply::Granted)?;
    let extended = a.extend([&key, &other].map(Clone::clone), ttl).await;
    if extended.ended_at >= acquired.expiry_window(2 * ttl).earliest() {
        return Ok(TOO_SLOW);
    }
    extended.must(AcquireReply::Granted)?;
    if extended.ended_at + ttl > acquired.started_at + 2 * ttl {
        // The extension may have arrived so late that it rightly made the key expire later.
        return Ok(TOO_SLOW);
    }
    let verdict = case.must_expire_in(&key, acquired.expiry_window(2 * ttl)).await?;
    a.must_hold(&other).await?;
    a.must_hold(&single_key).await?;
    Ok(verdict)
}
