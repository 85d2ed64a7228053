//! Checks that the counters behind fencing tokens never decrease (clause 11 of the contract).
//!
//! A server keeps one counter for each key, which `acquire_fenced` and `raise` advance. The backend has no
//! method that just reads a counter, so the checks read one by repeating the holder's `acquire_fenced`, which
//! leaves the counter unchanged. The checks are skipped if the backend does not support fencing tokens. The
//! table in `conformance.rs` documents each check.

use std::time::Duration;

use super::{
    case::Case,
    constants::LONG_TTL,
    verdict::{Outcome, TOO_SLOW, Verdict},
};
use crate::{
    backend::{AcquireReply, BackendErrorKind, FencedReply, ReleaseReply},
    rules::fence::MAX_FENCE,
};

pub(super) async fn a_fenced_acquire_stores_the_token(case: Case<'_>) -> Outcome {
    let [a, b] = case.holders();
    let key = case.name("key");
    a.acquire_fenced(&key, LONG_TTL, 0).await.counter()?;
    b.acquire(&key, LONG_TTL).await.must(AcquireReply::Refused)?;
    b.acquire_fenced(&key, LONG_TTL, 0).await.must(FencedReply::Refused)?;
    b.release(&key).await.must(ReleaseReply::NotHeld)?;
    a.must_hold(&key).await?;
    a.release(&key).await.must(ReleaseReply::Removed)?;
    b.acquire(&key, LONG_TTL).await.must(AcquireReply::Granted)?;
    a.acquire_fenced(&key, LONG_TTL, 0).await.must(FencedReply::Refused)?;
    b.must_hold(&key).await?;
    Ok(Verdict::Passed)
}

pub(super) async fn a_grant_counts_on_or_up_to_the_proposal(case: Case<'_>) -> Outcome {
    let (key, new) = (case.name("key"), case.name("new"));
    for (proposal, counter) in [(1_000, 1_000), (0, 1_001), (1_001, 1_002), (7, 1_003), (2_000, 2_000)] {
        let holder = case.holder();
        holder.acquire_fenced(&key, LONG_TTL, proposal).await.must_have_counter(counter)?;
        holder.release(&key).await.must(ReleaseReply::Removed)?;
    }
    case.holder().acquire_fenced(&new, LONG_TTL, 0).await.must_have_counter(1)?;
    Ok(Verdict::Passed)
}

pub(super) async fn a_proposal_is_limited_by_the_nodes_clock(case: Case<'_>) -> Outcome {
    let [a, b] = case.holders();
    let key = case.name("key");
    let exchange = a.acquire_fenced(&key, LONG_TTL, u64::MAX).await;
    let counter = exchange.counter()?;
    if counter > MAX_FENCE / 2 {
        return Err(case.violation(
            "a counter at most 1 s ahead of the server's wall clock, in microseconds",
            exchange.describe(),
        ));
    }
    a.release(&key).await.must(ReleaseReply::Removed)?;
    b.acquire_fenced(&key, LONG_TTL, 0).await.must_have_counter(counter + 1)?;
    Ok(Verdict::Passed)
}

pub(super) async fn a_repeated_fenced_acquire_keeps_the_counter(case: Case<'_>) -> Outcome {
    let a = case.holder();
    let names = ["one", "two", "three"].map(|label| case.name(label));
    for names in [&names[..1], &names[1..]] {
        a.acquire_fenced(names, LONG_TTL, 1_000).await.must_have_counter(1_000)?;
        for proposal in [1_000, 5_000, 0] {
            a.acquire_fenced(names, LONG_TTL, proposal).await.must_have_counter(1_000)?;
        }
    }
    a.release(&names[2]).await.must(ReleaseReply::Removed)?;
    a.acquire_fenced(&names[..], LONG_TTL, 0).await.must_have_counter(1_001)?;
    a.acquire_fenced(&names[0], LONG_TTL, 0).await.must_have_counter(1_001)?;
    a.must_hold(&names[..]).await?;
    Ok(Verdict::Passed)
}

pub(super) async fn a_fenced_acquire_of_several_is_all_or_nothing(case: Case<'_>) -> Outcome {
    for held in 0..3 {
        let [a, b, c] = case.holders();
        let names = ["first", "second", "third"].map(|label| case.name(&format!("{label} of {held}")));
        a.acquire_fenced(&names[..], LONG_TTL, 1_000).await.must_have_counter(1_000)?;
        a.release(&names[..]).await.must(ReleaseReply::Removed)?;
        b.acquire_fenced(&names[held], LONG_TTL, 0).await.must_have_counter(1_001)?;
        a.acquire_fenced(&names[..], LONG_TTL, 5_000).await.must(FencedReply::Refused)?;
        b.acquire_fenced(&names[held], LONG_TTL, 0).await.must_have_counter(1_001)?;
        for (_, name) in names.iter().enumerate().filter(|(position, _)| *position != held) {
            case.must_be_free(name).await?;
            c.acquire_fenced(name, LONG_TTL, 0).await.must_have_counter(1_001)?;
        }
    }
    Ok(Verdict::Passed)
}

pub(super) async fn several_resources_get_one_number(case: Case<'_>) -> Outcome {
    for highest in 0..3 {
        let [a, b, c] = case.holders();
        let names = ["first", "second", "third"].map(|label| case.name(&format!("{label} of {highest}")));
        a.acquire_fenced(&names[highest], LONG_TTL, 1_000).await.must_have_counter(1_000)?;
        a.release(&names[highest]).await.must(ReleaseReply::Removed)?;
        b.acquire_fenced(&names[..], LONG_TTL, 0).await.must_have_counter(1_001)?;
        b.release(&names[..]).await.must(ReleaseReply::Removed)?;
        for name in &names {
            c.acquire_fenced(name, LONG_TTL, 0).await.must_have_counter(1_002)?;
        }
    }
    Ok(Verdict::Passed)
}

pub(super) async fn a_raise_sets_what_is_lower_and_leaves_what_is_higher(case: Case<'_>) -> Outcome {
    let [a, b] = case.holders();
    for names in [&[case.name("key")][..], &[case.name("first"), case.name("second")]] {
        a.acquire_fenced(names, LONG_TTL, 1_000).await.must_have_counter(1_000)?;
        for (to, counter) in [(1_010, 1_010), (1_005, 1_010), (1_010, 1_010)] {
            a.raise(names, to, None).await.must_have_counter(counter)?;
            for name in names {
                a.acquire_fenced(name, LONG_TTL, 0).await.must_have_counter(counter)?;
            }
        }
        a.release(names).await.must(ReleaseReply::Removed)?;
        b.acquire_fenced(names, LONG_TTL, 0).await.must_have_counter(1_011)?;
    }
    Ok(Verdict::Passed)
}

pub(super) async fn a_raise_needs_the_token(case: Case<'_>) -> Outcome {
    let [a, b] = case.holders();
    let (free, held) = (case.name("free"), case.name("held"));
    a.raise(&free, 1_000, Some(LONG_TTL)).await.must(FencedReply::Refused)?;
    b.acquire_fenced(&free, LONG_TTL, 0).await.must_have_counter(1)?;
    b.acquire_fenced(&held, LONG_TTL, 7).await.must_have_counter(7)?;
    a.raise(&held, 1_000, None).await.must(FencedReply::Refused)?;
    b.acquire_fenced(&held, LONG_TTL, 0).await.must_have_counter(7)?;
    b.must_hold(&held).await?;
    Ok(Verdict::Passed)
}

pub(super) async fn a_raise_of_several_is_all_or_nothing(case: Case<'_>) -> Outcome {
    for missing in 0..3 {
        let [a, b] = case.holders();
        let names = ["first", "second", "third"].map(|label| case.name(&format!("{label} of {missing}")));
        a.acquire_fenced(&names[..], LONG_TTL, 1_000).await.must_have_counter(1_000)?;
        a.raise(&names[..], 2_000, None).await.must_have_counter(2_000)?;
        for name in &names {
            a.acquire_fenced(name, LONG_TTL, 0).await.must_have_counter(2_000)?;
        }
        a.release(&names[missing]).await.must(ReleaseReply::Removed)?;
        a.raise(&names[..], 3_000, None).await.must(FencedReply::Refused)?;
        b.acquire_fenced(&names[missing], LONG_TTL, 0).await.must_have_counter(2_001)?;
        a.raise(&names[..], 3_000, None).await.must(FencedReply::Refused)?;
        b.acquire_fenced(&names[missing], LONG_TTL, 0).await.must_have_counter(2_001)?;
        for (_, name) in names.iter().enumerate().filter(|(position, _)| *position != missing) {
            a.acquire_fenced(name, LONG_TTL, 0).await.must_have_counter(2_000)?;
        }
    }
    Ok(Verdict::Passed)
}

pub(super) async fn a_raise_extends_by_its_ttl_and_never_shortens(case: Case<'_>) -> Outcome {
    let ttl = case.ttl;
    let a = case.holder();
    let (short, long, plain) = (case.name("short"), case.name("long"), case.name("plain"));
    let acquired = a.acquire_fenced(&short, ttl, 0).await;
    acquired.must_have_counter(1)?;
    let raised = a.raise(&short, 5, Some(LONG_TTL)).await;
    if raised.ended_at >= acquired.expiry_window(ttl).earliest() {
        return Ok(TOO_SLOW);
    }
    raised.must_have_counter(5)?;
    a.acquire_fenced(&long, LONG_TTL, 0).await.must_have_counter(1)?;
    a.raise(&long, 5, Some(Duration::from_millis(1))).await.must_have_counter(5)?;

    let acquired = a.acquire_fenced(&plain, ttl, 0).await;
    acquired.must_have_counter(1)?;
    let raised = a.raise(&plain, 5, None).await;
    if raised.ended_at >= acquired.expiry_window(ttl).earliest() {
        return Ok(TOO_SLOW);
    }
    raised.must_have_counter(5)?;
    let verdict = case.must_expire_in(&plain, acquired.expiry_window(ttl)).await?;
    case.sleep(ttl).await;
    a.must_hold(&short).await?;
    a.must_hold(&long).await?;
    Ok(verdict)
}

pub(super) async fn a_counter_outlives_its_key(case: Case<'_>) -> Outcome {
    let ttl = case.ttl;
    let [a, b, c] = case.holders();
    let key = case.name("key");
    a.acquire_fenced(&key, LONG_TTL, 1_000).await.must_have_counter(1_000)?;
    a.release(&key).await.must(ReleaseReply::Removed)?;
    let acquired = b.acquire_fenced(&key, ttl, 0).await;
    acquired.must_have_counter(1_001)?;
    let verdict = case.must_expire_in(&key, acquired.expiry_window(ttl)).await?;
    c.acquire_fenced(&key, LONG_TTL, 0).await.must_have_counter(1_002)?;
    let replaced = a.replace(&key, &c, LONG_TTL).await;
    let replace_unsupported =
        matches!(replaced.ended_in_time(), Ok(Err(error)) if error.kind() == BackendErrorKind::Rejected);
    if !replace_unsupported {
        replaced.must(AcquireReply::Granted)?;
        a.acquire_fenced(&key, LONG_TTL, 0).await.must_have_counter(1_002)?;
    }
    Ok(verdict)
}

pub(super) async fn a_counter_lives_for_its_ttl(case: Case<'_>) -> Outcome {
    let ttl = case.ttl;
    let [a, b] = case.holders();
    let (used, unused) = (case.name("used"), case.name("unused"));
    let counted = a.acquire_with_counter_ttl(&used, LONG_TTL, 1_000, ttl).await;
    counted.must_have_counter(1_000)?;
    a.acquire_with_counter_ttl(&unused, LONG_TTL, 1_000, ttl).await.must_have_counter(1_000)?;
    a.release(&[&used, &unused]).await.must(ReleaseReply::Removed)?;
    case.sleep(ttl / 2).await;
    let again = b.acquire_with_counter_ttl(&used, LONG_TTL, 0, ttl).await;
    if again.ended_at >= counted.expiry_window(ttl).earliest() {
        return Ok(TOO_SLOW);
    }
    again.must_have_counter(1_001)?;
    case.sleep(2 * ttl).await;
    b.acquire_with_counter_ttl(&unused, LONG_TTL, 0, ttl).await.must_have_counter(1)?;
    Ok(Verdict::Passed)
}

pub(super) async fn a_raise_keeps_the_counter_alive(case: Case<'_>) -> Outcome {
    let ttl = case.ttl;
    let a = case.holder();
    for names in [&[case.name("key")][..], &[case.name("first"), case.name("second")]] {
        let mut last = a.acquire_with_counter_ttl(names, LONG_TTL, 1_000, ttl).await;
        last.must_have_counter(1_000)?;
        for _ in 0..4 {
            case.sleep(ttl / 2).await;
            let raised = a.raise_with_counter_ttl(names, 7, None, ttl).await;
            if raised.ended_at >= last.expiry_window(ttl).earliest() {
                return Ok(TOO_SLOW);
            }
            raised.must_have_counter(1_000)?;
            last = raised;
        }
        // A reply contains only the highest counter, so read each counter separately.
        for name in names {
            let read = a.acquire_with_counter_ttl(name, LONG_TTL, 0, ttl).await;
            if read.ended_at >= last.expiry_window(ttl).earliest() {
                return Ok(TOO_SLOW);
            }
            read.must_have_counter(1_000)?;
        }
    }
    Ok(Verdict::Passed)
}

pub(super) async fn counters_are_exact_up_to_the_highest(case: Case<'_>) -> Outcome {
    let key = case.name("key");
    let mut last = 0;
    for number in [1_234_567_890_123_457, (1 << 52) + 1, MAX_FENCE - 2] {
        let [a, b] = case.holders();
        a.acquire_fenced(&key, LONG_TTL, 0).await.must_have_counter(last + 1)?;
        a.raise(&key, number, None).await.must_have_counter(number)?;
        a.acquire_fenced(&key, LONG_TTL, 0).await.must_have_counter(number)?;
        a.release(&key).await.must(ReleaseReply::Removed)?;
        b.acquire_fenced(&key, LONG_TTL, 0).await.must_have_counter(number + 1)?;
        b.release(&key).await.must(ReleaseReply::Removed)?;
        last = number + 1;
    }
    let [a, b] = case.holders();
    a.acquire_fenced(&key, LONG_TTL, 0).await.must_have_counter(MAX_FENCE)?;
    a.raise(&key, MAX_FENCE + 1, None).await.must_be_rejected()?;
    a.release(&key).await.must(ReleaseReply::Removed)?;
    for proposal in [0, u64::MAX] {
        b.acquire_fenced(&key, LONG_TTL, proposal).await.must_be_rejected()?;
    }
    case.must_be_free(&key).await?;
    a.acquire(&key, LONG_TTL).await.must(AcquireReply::Granted)?;
    a.raise(&key, 1, None).await.must_have_counter(MAX_FENCE)?;
    Ok(Verdict::Passed)
}

/// Skips the check if the backend does not support fencing tokens.
pub(super) async fn skip_if_unsupported(case: &Case<'_>) -> Outcome {
    let can = case.setup.backend.can_fence();
    Ok(if can { Verdict::Passed } else { Verdict::Skipped("the backend has no fencing tokens") })
}
