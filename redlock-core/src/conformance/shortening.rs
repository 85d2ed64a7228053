//! Checks that `shorten` makes keys expire at the requested time, and no sooner (clause 15 of the contract).
//!
//! Each check acquires keys with a long TTL, shortens that TTL, and probes the keys until they expire. The
//! checks are skipped if the backend does not support `shorten`. The table in `conformance.rs` documents each
//! check.

use super::{
    case::Case,
    constants::LONG_TTL,
    sharing,
    verdict::{Outcome, Verdict},
};
use crate::backend::AcquireReply;

pub(super) async fn shortened_keys_expire_on_time(case: Case<'_>) -> Outcome {
    let holder = case.first();
    let names = ["one", "two"].map(|label| case.name(label));
    holder.acquire(&names[..], LONG_TTL).await.must(AcquireReply::Granted)?;
    let shortened = holder.shorten(&names[..], case.ttl).await;
    shortened.must(AcquireReply::Granted)?;
    // Calling `shorten` with a longer TTL must not extend the keys. The check accepts either reply, because
    // on a slow machine the keys may already have expired.
    holder.shorten(&names[..], LONG_TTL).await.ended_in_time()?.ok();
    let verdict = case.must_expire_in(&names[1], shortened.expiry_window(case.ttl)).await?;
    case.sleep(case.ttl / 10).await;
    case.must_be_free(&names[0]).await?;
    Ok(verdict)
}

pub(super) async fn shortening_needs_the_token(case: Case<'_>) -> Outcome {
    let [holder, other] = case.pair();
    let (other_key, own_key) = (case.name("theirs"), case.name("own"));
    other.acquire(&other_key, LONG_TTL).await.must(AcquireReply::Granted)?;
    holder.acquire(&own_key, LONG_TTL).await.must(AcquireReply::Granted)?;
    let shortened = holder.shorten(&[&other_key, &own_key], case.ttl).await;
    shortened.must(AcquireReply::Refused)?;
    let verdict = case.must_expire_in(&own_key, shortened.expiry_window(case.ttl)).await?;
    case.sleep(case.ttl).await;
    other.must_hold(&other_key).await?;
    Ok(verdict)
}

pub(super) async fn shortening_affects_only_one_reader(case: Case<'_>) -> Outcome {
    if !case.setup.backend.can_share() {
        return Ok(sharing::UNSUPPORTED);
    }
    let [first, second] = case.holders().map(|holder| holder.into_reader());
    let (one_reader_key, two_readers_key) = (case.name("alone"), case.name("together"));
    first.acquire(&[&one_reader_key, &two_readers_key], LONG_TTL).await.must(AcquireReply::Granted)?;
    second.acquire(&two_readers_key, LONG_TTL).await.must(AcquireReply::Granted)?;
    let shortened = first.shorten(&[&one_reader_key, &two_readers_key], case.ttl).await;
    shortened.must(AcquireReply::Granted)?;
    let verdict = case.must_expire_in(&one_reader_key, shortened.expiry_window(case.ttl)).await?;
    case.sleep(case.ttl).await;
    first.shorten(&two_readers_key, case.ttl).await.must(AcquireReply::Refused)?;
    let shortened = second.shorten(&two_readers_key, case.ttl).await;
    shortened.must(AcquireReply::Granted)?;
    Ok(verdict.and(case.must_expire_in(&two_readers_key, shortened.expiry_window(case.ttl)).await?))
}

/// Skips the check if the backend does not support `shorten`.
pub(super) async fn skip_if_unsupported(case: &Case<'_>) -> Outcome {
    Ok(if case.setup.backend.can_shorten() { Verdict::Passed } else { UNSUPPORTED })
}

pub(super) const UNSUPPORTED: Verdict = Verdict::Skipped("the backend cannot shorten keys");
