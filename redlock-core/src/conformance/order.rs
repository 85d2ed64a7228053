//! Checks that requests take effect in the order in which they were first polled (clause 5 of the contract).
//!
//! Most of these checks start many requests for one key without waiting for the replies. The requests are
//! chosen so that running them out of order changes a reply. Other checks drop requests, and verify that
//! later requests still work. The table in `conformance.rs` documents each check.

use std::{fmt::Debug, time::Duration};

use super::{
    BoxFuture,
    case::{Case, Exchange},
    constants::{ITERATIONS, LONG_TTL, SETTLE_TIME},
    poll_once_and_drop, run_concurrently,
    verdict::{Outcome, Verdict, Violation},
};
use crate::{
    backend::{AcquireReply, Extend, Release, ReleaseReply},
    formatting::with_sources,
    resources::Resources,
};

pub(super) async fn requests_take_effect_in_order(case: Case<'_>) -> Outcome {
    let [a, b] = case.pair();
    for iteration in 0..ITERATIONS {
        let key = case.name(&format!("key {iteration}"));
        all_must_match(vec![
            expect_reply(a.acquire(&key, LONG_TTL), AcquireReply::Granted),
            expect_reply(a.extend(&key, LONG_TTL), AcquireReply::Granted),
            expect_reply(a.release(&key), ReleaseReply::Removed),
            expect_reply(a.extend(&key, LONG_TTL), AcquireReply::Refused),
            expect_reply(b.acquire(&key, LONG_TTL), AcquireReply::Granted),
            expect_reply(a.acquire(&key, LONG_TTL), AcquireReply::Refused),
            expect_reply(b.release(&key), ReleaseReply::Removed),
            expect_reply(b.release(&key), ReleaseReply::NotHeld),
            expect_reply(a.acquire(&key, LONG_TTL), AcquireReply::Granted),
        ])
        .await?;
        a.must_hold(&key).await?;
    }
    Ok(Verdict::Passed)
}

pub(super) async fn a_long_request_is_not_overtaken(case: Case<'_>) -> Outcome {
    let padding = "x".repeat(1000);
    let long_name = |number| case.name(&format!("{number} {padding}"));
    // Try several keys. A backend that chooses between two connections by key sends the long and the short
    // request over the same connection for half of all keys, which hides the defect.
    for iteration in 0..8 {
        let key = case.name(&format!("key {iteration}"));
        // A backend may choose a connection by a request's first or last key. Put the contended key in
        // neither position, so that such a backend can send the two requests over different connections.
        let names: Resources =
            [long_name(0), key.clone()].into_iter().chain((1..99).map(long_name)).collect();
        let [a, b] = case.holders();
        let mut requests = Vec::new();
        for _ in 0..2 {
            requests.push(expect_reply(a.acquire(names.clone(), LONG_TTL), AcquireReply::Granted));
            requests.push(expect_reply(b.acquire(&key, LONG_TTL), AcquireReply::Refused));
            requests.push(expect_reply(a.release(names.clone()), ReleaseReply::Removed));
            requests.push(expect_reply(b.acquire(&key, LONG_TTL), AcquireReply::Granted));
            requests.push(expect_reply(b.release(&key), ReleaseReply::Removed));
        }
        all_must_match(requests).await?;
    }
    Ok(Verdict::Passed)
}

pub(super) async fn a_request_that_was_never_polled_does_nothing(case: Case<'_>) -> Outcome {
    let [a, b] = case.holders();
    let (free, held) = (Resources::from(case.name("free")), Resources::from(case.name("held")));
    b.acquire(held.clone(), LONG_TTL).await.must(AcquireReply::Granted)?;
    let (backend, timeout) = (case.setup.backend, case.setup.timeout);
    drop(backend.acquire(a.acquire_request(&free, LONG_TTL)));
    drop(
        backend.extend(Extend {
            caller_enforces_timeout: true,
            ..Extend::new(&held, &b.token, LONG_TTL, timeout)
        }),
    );
    drop(
        backend.release(Release { caller_enforces_timeout: true, ..Release::new(&held, &b.token, timeout) }),
    );
    case.log_event("A's acquire of \"free\" and B's extend and release of \"held\" are dropped unpolled");
    case.sleep(SETTLE_TIME).await;
    b.must_hold(held).await?;
    case.must_be_free(&case.name("free")).await?;
    Ok(Verdict::Passed)
}

pub(super) async fn a_release_removes_what_a_dropped_acquire_left(case: Case<'_>) -> Outcome {
    let keys: Vec<_> = (0..ITERATIONS).map(|iteration| case.name(&format!("key {iteration}"))).collect();
    for (iteration, key) in keys.iter().enumerate() {
        let [a, b] = case.pair();
        poll_once_and_drop(Box::pin(a.acquire(key, LONG_TTL))).await;
        if iteration % 2 == 1 {
            poll_once_and_drop(Box::pin(a.extend(key, LONG_TTL))).await;
        }
        a.release(key)
            .await
            .ended_in_time()?
            .map_err(|error| case.violation("a reply", with_sources(error)))?;
        b.acquire(key, LONG_TTL).await.must(AcquireReply::Granted)?;
        b.must_hold(key).await?;
        b.release(key).await.must(ReleaseReply::Removed)?;
    }
    case.sleep(SETTLE_TIME).await;
    for key in &keys {
        case.must_be_free(key).await?;
    }
    Ok(Verdict::Passed)
}

pub(super) async fn replies_belong_to_their_requests(case: Case<'_>) -> Outcome {
    let [a, b] = case.holders();
    let (held, free) = (case.name("held"), case.name("free"));
    a.acquire(&held, LONG_TTL).await.must(AcquireReply::Granted)?;
    for _ in 0..ITERATIONS {
        poll_once_and_drop(Box::pin(a.acquire(&held, LONG_TTL))).await;
        b.acquire(&held, LONG_TTL).await.must(AcquireReply::Refused)?;
        poll_once_and_drop(Box::pin(b.extend(&held, LONG_TTL))).await;
        a.extend(&held, LONG_TTL).await.must(AcquireReply::Granted)?;
        poll_once_and_drop(Box::pin(a.extend(&held, LONG_TTL))).await;
        b.release(&held).await.must(ReleaseReply::NotHeld)?;
        // The requests with a timeout of 1 ms may time out. Their late replies must not be delivered to the
        // requests that follow.
        b.with_timeout(Duration::from_millis(1)).release(&held).await.ended_in_time()?.ok();
        b.acquire(&free, LONG_TTL).await.must(AcquireReply::Granted)?;
        a.with_timeout(Duration::from_millis(1)).extend(&held, LONG_TTL).await.ended_in_time()?.ok();
        a.release(&free).await.must(ReleaseReply::NotHeld)?;
        b.release(&free).await.must(ReleaseReply::Removed)?;
    }
    a.must_hold(&held).await?;
    Ok(Verdict::Passed)
}

pub(super) async fn order_is_kept_in_a_busy_task(case: Case<'_>) -> Outcome {
    for iteration in 0..3 {
        let key = case.name(&format!("key {iteration}"));
        let holders: Vec<_> = (0..150).map(|_| case.holder()).collect();
        let mut requests = Vec::new();
        for holder in &holders {
            requests.push(expect_reply(holder.acquire(&key, LONG_TTL), AcquireReply::Granted));
            requests.push(expect_reply(holder.release(&key), ReleaseReply::Removed));
        }
        all_must_match(requests).await?;
        case.must_be_free(&key).await?;
    }
    Ok(Verdict::Passed)
}

pub(super) async fn many_requests_in_a_row_get_replies(case: Case<'_>) -> Outcome {
    let key = case.name("key");
    let [a, b] = case.holders();
    for _ in 0..100 {
        a.acquire(&key, LONG_TTL).await.must(AcquireReply::Granted)?;
        b.acquire(&key, LONG_TTL).await.must(AcquireReply::Refused)?;
        a.release(&key).await.must(ReleaseReply::Removed)?;
    }
    Ok(Verdict::Passed)
}

/// Starts the requests in order without waiting for replies, and then checks that each reply is correct.
async fn all_must_match(requests: Vec<BoxFuture<'_, ReplyCheck<'_>>>) -> Result<(), Violation> {
    run_concurrently(requests).await.into_iter().try_for_each(|check_reply| check_reply())
}

/// Pairs a request with its expected reply, for use with `all_must_match`.
///
/// The future returns the comparison as a closure instead of making it at once. The caller runs the closures
/// after all replies have arrived, so that the log in a violation shows every reply.
fn expect_reply<'a, T: Debug + PartialEq + Send + 'a>(
    request: impl Future<Output = Exchange<'a, T>> + Send + 'a,
    expected: T,
) -> BoxFuture<'a, ReplyCheck<'a>> {
    Box::pin(async move {
        let exchange = request.await;
        Box::new(move || exchange.must(expected)) as ReplyCheck<'a>
    })
}

/// A deferred comparison of a request's reply with the expected reply.
type ReplyCheck<'a> = Box<dyn FnOnce() -> Result<(), Violation> + Send + 'a>;
