//! Checks clause 15: shortening is never early.

use super::{
    case::{Case, LONG},
    sharing,
    verdict::{Outcome, Verdict},
};
use crate::backend::AcquireReply;

pub(super) async fn shortened_keys_expire_on_time(case: Case<'_>) -> Outcome {
    let holder = case.holder();
    let names = ["one", "two"].map(|label| case.name(label));
    holder.acquire(&names[..], LONG).await.must(AcquireReply::Granted)?;
    let shortened = holder.shorten(&names[..], case.ttl).await;
    shortened.must(AcquireReply::Granted)?;
    // A longer TTL must change nothing. On a slow machine the keys may have expired, so either reply is
    // correct.
    holder.shorten(&names[..], LONG).await.ended()?.ok();
    let verdict = case.watch(&names[1], shortened.life(case.ttl)).await?;
    case.sleep(case.ttl / 10).await;
    case.must_be_free(&names[0]).await?;
    Ok(verdict)
}

pub(super) async fn shortening_needs_the_token(case: Case<'_>) -> Outcome {
    let [holder, other] = case.holders();
    let (theirs, own) = (case.name("theirs"), case.name("own"));
    other.acquire(&theirs, LONG).await.must(AcquireReply::Granted)?;
    holder.acquire(&own, LONG).await.must(AcquireReply::Granted)?;
    let shortened = holder.shorten(&[&theirs, &own], case.ttl).await;
    shortened.must(AcquireReply::Refused)?;
    let verdict = case.watch(&own, shortened.life(case.ttl)).await?;
    case.sleep(case.ttl).await;
    other.must_hold(&theirs).await?;
    Ok(verdict)
}

pub(super) async fn shortening_affects_only_one_reader(case: Case<'_>) -> Outcome {
    if !case.suite.backend.can_share() {
        return Ok(sharing::CANNOT);
    }
    let [first, second] = case.holders().map(|holder| holder.reading());
    let (alone, together) = (case.name("alone"), case.name("together"));
    first.acquire(&[&alone, &together], LONG).await.must(AcquireReply::Granted)?;
    second.acquire(&together, LONG).await.must(AcquireReply::Granted)?;
    let shortened = first.shorten(&[&alone, &together], case.ttl).await;
    shortened.must(AcquireReply::Granted)?;
    let verdict = case.watch(&alone, shortened.life(case.ttl)).await?;
    case.sleep(case.ttl).await;
    first.shorten(&together, case.ttl).await.must(AcquireReply::Refused)?;
    let shortened = second.shorten(&together, case.ttl).await;
    shortened.must(AcquireReply::Granted)?;
    Ok(verdict.and(case.watch(&together, shortened.life(case.ttl)).await?))
}

/// Skips the checks if the backend cannot shorten keys.
pub(super) async fn able(case: &Case<'_>) -> Outcome {
    Ok(if case.suite.backend.can_shorten() { Verdict::Passed } else { CANNOT })
}

pub(super) const CANNOT: Verdict = Verdict::Skipped("the backend cannot shorten keys");
