//! Clause 5: in order.

use std::{fmt::Debug, time::Duration};

use super::{
    Asked, begin_and_drop,
    case::{Case, LONG, Seen},
    together,
    verdict::{Outcome, Verdict, Violation},
};
use crate::{
    backend::{Acquire, AcquireReply, Extend, Release, ReleaseReply},
    resources::Resources,
};

pub(super) async fn requests_take_effect_in_order(case: Case<'_>) -> Outcome {
    let [a, b] = case.holders();
    for round in 0..ROUNDS {
        let key = case.name(&format!("key {round}"));
        all_must(vec![
            later(a.acquire(&key, LONG), AcquireReply::Granted),
            later(a.extend(&key, LONG), AcquireReply::Granted),
            later(a.release(&key), ReleaseReply::Removed),
            later(a.extend(&key, LONG), AcquireReply::Refused),
            later(b.acquire(&key, LONG), AcquireReply::Granted),
            later(a.acquire(&key, LONG), AcquireReply::Refused),
            later(b.release(&key), ReleaseReply::Removed),
            later(b.release(&key), ReleaseReply::NotHeld),
            later(a.acquire(&key, LONG), AcquireReply::Granted),
        ])
        .await?;
        a.must_hold(&key).await?;
    }
    Ok(Verdict::Passed)
}

pub(super) async fn a_long_request_is_not_overtaken(case: Case<'_>) -> Outcome {
    let long = "x".repeat(1000);
    let other = |number| case.name(&format!("{number} {long}"));
    // A backend with two connections sends both requests over the same one for half of all keys.
    for round in 0..8 {
        let key = case.name(&format!("key {round}"));
        // It is neither the first nor the last one, by which a backend may choose a connection.
        let names: Resources = [other(0), key.clone()].into_iter().chain((1..300).map(other)).collect();
        let [a, b] = case.holders();
        let mut requests = Vec::new();
        for _ in 0..2 {
            requests.push(later(a.acquire(names.clone(), LONG), AcquireReply::Granted));
            requests.push(later(b.acquire(&key, LONG), AcquireReply::Refused));
            requests.push(later(a.release(names.clone()), ReleaseReply::Removed));
            requests.push(later(b.acquire(&key, LONG), AcquireReply::Granted));
            requests.push(later(b.release(&key), ReleaseReply::Removed));
        }
        all_must(requests).await?;
    }
    Ok(Verdict::Passed)
}

pub(super) async fn a_request_that_was_never_polled_does_nothing(case: Case<'_>) -> Outcome {
    let [a, b] = case.holders();
    let (free, held) = (Resources::from(case.name("free")), Resources::from(case.name("held")));
    b.acquire(held.clone(), LONG).await.must(AcquireReply::Granted)?;
    let (backend, timeout) = (case.suite.backend, case.suite.timeout);
    drop(backend.acquire(Acquire::new(&free, &a.token, LONG, timeout)));
    drop(backend.extend(Extend::new(&held, &b.token, LONG, timeout)));
    drop(backend.release(Release::new(&held, &b.token, timeout)));
    case.note("A's acquire of \"free\" and B's extend and release of \"held\" are dropped unpolled");
    case.sleep(SETTLE).await;
    b.must_hold(held).await?;
    case.must_be_free(&case.name("free")).await?;
    Ok(Verdict::Passed)
}

pub(super) async fn a_release_removes_what_a_dropped_acquire_left(case: Case<'_>) -> Outcome {
    let keys: Vec<_> = (0..ROUNDS).map(|round| case.name(&format!("key {round}"))).collect();
    for (round, key) in keys.iter().enumerate() {
        let [a, b] = case.holders();
        begin_and_drop(Box::pin(a.acquire(key, LONG))).await;
        if round % 2 == 1 {
            begin_and_drop(Box::pin(a.extend(key, LONG))).await;
        }
        a.release(key).await.ended()?.map_err(|error| case.violation("a reply", error.to_string()))?;
        b.acquire(key, LONG).await.must(AcquireReply::Granted)?;
        b.must_hold(key).await?;
        b.release(key).await.must(ReleaseReply::Removed)?;
    }
    case.sleep(SETTLE).await;
    for key in &keys {
        case.must_be_free(key).await?;
    }
    Ok(Verdict::Passed)
}

pub(super) async fn replies_belong_to_their_requests(case: Case<'_>) -> Outcome {
    let [a, b] = case.holders();
    let (held, free) = (case.name("held"), case.name("free"));
    a.acquire(&held, LONG).await.must(AcquireReply::Granted)?;
    for _ in 0..ROUNDS {
        begin_and_drop(Box::pin(a.acquire(&held, LONG))).await;
        b.acquire(&held, LONG).await.must(AcquireReply::Refused)?;
        begin_and_drop(Box::pin(b.extend(&held, LONG))).await;
        a.extend(&held, LONG).await.must(AcquireReply::Granted)?;
        begin_and_drop(Box::pin(a.extend(&held, LONG))).await;
        b.release(&held).await.must(ReleaseReply::NotHeld)?;
        b.within(Duration::from_millis(1)).release(&held).await.ended()?.ok();
        b.acquire(&free, LONG).await.must(AcquireReply::Granted)?;
        a.within(Duration::from_millis(1)).extend(&held, LONG).await.ended()?.ok();
        a.release(&free).await.must(ReleaseReply::NotHeld)?;
        b.release(&free).await.must(ReleaseReply::Removed)?;
    }
    a.must_hold(&held).await?;
    Ok(Verdict::Passed)
}

pub(super) async fn order_is_kept_in_a_busy_task(case: Case<'_>) -> Outcome {
    for round in 0..3 {
        let key = case.name(&format!("key {round}"));
        let holders: Vec<_> = (0..150).map(|_| case.holder()).collect();
        let mut requests = Vec::new();
        for holder in &holders {
            requests.push(later(holder.acquire(&key, LONG), AcquireReply::Granted));
            requests.push(later(holder.release(&key), ReleaseReply::Removed));
        }
        all_must(requests).await?;
        case.must_be_free(&key).await?;
    }
    Ok(Verdict::Passed)
}

pub(super) async fn many_requests_in_a_row_get_replies(case: Case<'_>) -> Outcome {
    let key = case.name("key");
    let [a, b] = case.holders();
    for _ in 0..100 {
        a.acquire(&key, LONG).await.must(AcquireReply::Granted)?;
        b.acquire(&key, LONG).await.must(AcquireReply::Refused)?;
        a.release(&key).await.must(ReleaseReply::Removed)?;
    }
    Ok(Verdict::Passed)
}

/// Polls all requests in order before it looks at a reply; then every reply has to be the expected one.
async fn all_must(requests: Vec<Asked<'_, Judge<'_>>>) -> Result<(), Violation> {
    together(requests).await.into_iter().try_for_each(|judge| judge())
}

/// A request, and its expected reply. They are compared when all replies are there, so that a violation shows
/// all.
fn later<'a, T: Debug + PartialEq + Send + 'a>(
    request: impl Future<Output = Seen<'a, T>> + Send + 'a,
    expected: T,
) -> Asked<'a, Judge<'a>> {
    Box::pin(async move {
        let seen = request.await;
        Box::new(move || seen.must(expected)) as Judge<'a>
    })
}

type Judge<'a> = Box<dyn FnOnce() -> Result<(), Violation> + Send + 'a>;

pub(super) const ROUNDS: usize = 20;
/// How long to wait for something that should not happen.
pub(super) const SETTLE: Duration = Duration::from_millis(100);
