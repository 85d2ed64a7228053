//! Checks that readers of a shared lock exclude writers, but not each other (clause 14 of the contract).
//!
//! A reader is a client whose requests have `shared` set, and each reader of a key has its own TTL. The
//! module also checks `hold_back`, with which a waiting writer blocks new readers. The checks are skipped if
//! the backend does not support shared locks. The table in `conformance.rs` documents each check.

use std::time::Duration;

use futures_util::future::join;

use super::{
    case::{Case, Holder},
    constants::LONG_TTL,
    verdict::{Outcome, TOO_SLOW, Verdict},
    watching,
};
use crate::backend::{AcquireReply, ReleaseReply};

pub(super) async fn readers_share_a_key_and_keep_others_out(case: Case<'_>) -> Outcome {
    let [first, second] = readers(&case);
    let writer = case.holder();
    let key = case.name("key");
    first.acquire(&key, LONG_TTL).await.must(AcquireReply::Granted)?;
    second.acquire(&key, LONG_TTL).await.must(AcquireReply::Granted)?;
    writer.acquire(&key, LONG_TTL).await.must(AcquireReply::Refused)?;
    writer.release(&key).await.must(ReleaseReply::NotHeld)?;
    first.release(&key).await.must(ReleaseReply::Removed)?;
    first.release(&key).await.must(ReleaseReply::NotHeld)?;
    writer.acquire(&key, LONG_TTL).await.must(AcquireReply::Refused)?;
    second.must_hold(&key).await?;
    second.release(&key).await.must(ReleaseReply::Removed)?;

    writer.acquire(&key, LONG_TTL).await.must(AcquireReply::Granted)?;
    first.acquire(&key, LONG_TTL).await.must(AcquireReply::Refused)?;
    second.extend(&key, LONG_TTL).await.must(AcquireReply::Refused)?;
    second.release(&key).await.must(ReleaseReply::NotHeld)?;
    writer.must_hold(&key).await?;
    Ok(Verdict::Passed)
}

pub(super) async fn a_key_is_held_until_the_last_reader_is_out(case: Case<'_>) -> Outcome {
    let ttl = case.ttl;
    let [first, second, third] = readers(&case);
    let writer = case.holder();
    let [key, other, left] = ["key", "other", "left by a third reader"].map(|label| case.name(label));
    for name in [&key, &left] {
        first.acquire(name, ttl).await.must(AcquireReply::Granted)?;
        second.acquire(name, LONG_TTL).await.must(AcquireReply::Granted)?;
    }
    third.acquire(&left, 2 * LONG_TTL).await.must(AcquireReply::Granted)?;
    third.release(&left).await.must(ReleaseReply::Removed)?;
    // `key` must stay held after the shorter of its readers' TTLs has ended. `other` tests the reverse: once
    // the reader with the longer TTL releases that key, it must expire with the remaining reader's TTL.
    first.acquire(&other, LONG_TTL).await.must(AcquireReply::Granted)?;
    let last = second.acquire(&other, ttl).await;
    last.must(AcquireReply::Granted)?;
    first.release(&other).await.must(ReleaseReply::Removed)?;
    let verdict = case.must_expire_in(&other, last.expiry_window(ttl)).await?;
    case.sleep(2 * ttl).await;
    writer.acquire(&key, LONG_TTL).await.must(AcquireReply::Refused)?;
    writer.acquire(&left, LONG_TTL).await.must(AcquireReply::Refused)?;
    Ok(verdict)
}

pub(super) async fn a_reader_is_out_after_its_own_ttl(case: Case<'_>) -> Outcome {
    let ttl = case.ttl;
    let [first, second, third] = readers(&case);
    // Any request may remove an expired reader, so the third reader joins on a separate key.
    let (key, joined) = (case.name("key"), case.name("joined"));
    for name in [&key, &joined] {
        first.acquire(name, ttl).await.must(AcquireReply::Granted)?;
        second.acquire(name, LONG_TTL).await.must(AcquireReply::Granted)?;
    }
    case.sleep(2 * ttl).await;
    third.acquire(&joined, LONG_TTL).await.must(AcquireReply::Granted)?;
    second.must_hold(&joined).await?;
    first.extend(&key, LONG_TTL).await.must(AcquireReply::Refused)?;
    first.release(&key).await.must(ReleaseReply::NotHeld)?;
    second.must_hold(&key).await?;
    Ok(Verdict::Passed)
}

pub(super) async fn a_reader_acquires_again_and_extends_as_any_holder(case: Case<'_>) -> Outcome {
    let ttl = case.ttl;
    let [first, second] = readers(&case);
    let (short, long) = (case.name("short"), case.name("long"));
    let acquired = first.acquire(&[&short, &long], ttl).await;
    acquired.must(AcquireReply::Granted)?;
    first.acquire(&short, LONG_TTL).await.must(AcquireReply::Granted)?;
    let extended = first.extend(&long, LONG_TTL).await;
    if extended.ended_at >= acquired.expiry_window(ttl).earliest() {
        return Ok(TOO_SLOW);
    }
    extended.must(AcquireReply::Granted)?;
    first.extend(&long, Duration::from_millis(1)).await.must(AcquireReply::Granted)?;
    second.acquire(&long, ttl).await.must(AcquireReply::Granted)?;
    let verdict = case.must_expire_in(&short, acquired.expiry_window(ttl)).await?;
    case.sleep(ttl).await;
    first.must_hold(&long).await?;
    Ok(verdict)
}

pub(super) async fn a_reader_takes_the_place_of_another(case: Case<'_>) -> Outcome {
    let [first, second] = readers(&case);
    let [stranger, next] = readers(&case);
    let key = case.name("key");
    first.acquire(&key, LONG_TTL).await.must(AcquireReply::Granted)?;
    stranger.acquire(&key, LONG_TTL).await.must(AcquireReply::Granted)?;
    for _ in 0..2 {
        second.replace(&key, &first, LONG_TTL).await.must(AcquireReply::Granted)?;
    }
    first.extend(&key, LONG_TTL).await.must(AcquireReply::Refused)?;
    next.replace(&key, &first, LONG_TTL).await.must(AcquireReply::Refused)?;
    stranger.release(&key).await.must(ReleaseReply::Removed)?;
    second.release(&key).await.must(ReleaseReply::Removed)?;
    case.must_be_free(&key).await?;
    Ok(Verdict::Passed)
}

pub(super) async fn several_keys_are_read_together_or_not_at_all(case: Case<'_>) -> Outcome {
    for taken in 0..3 {
        let [reader, other] = readers(&case);
        let writer = case.holder();
        let names = ["first", "second", "third"].map(|label| case.name(&format!("{label} of {taken}")));
        writer.acquire(&names[taken], LONG_TTL).await.must(AcquireReply::Granted)?;
        reader.acquire(&names[..], LONG_TTL).await.must(AcquireReply::Refused)?;
        for name in names.iter().filter(|name| **name != names[taken]) {
            case.must_be_free(name).await?;
        }
        writer.release(&names[taken]).await.must(ReleaseReply::Removed)?;
        reader.acquire(&names[..], LONG_TTL).await.must(AcquireReply::Granted)?;
        other.acquire(&names[taken], LONG_TTL).await.must(AcquireReply::Granted)?;
        reader.must_hold(&names[..]).await?;
        reader.release(&names[taken]).await.must(ReleaseReply::Removed)?;
        reader.extend(&names[..], LONG_TTL).await.must(AcquireReply::Refused)?;
        reader.release(&names[..]).await.must(ReleaseReply::NotHeld)?;
        other.must_hold(&names[taken]).await?;
        other.release(&names[taken]).await.must(ReleaseReply::Removed)?;
        writer.acquire(&names[..], LONG_TTL).await.must(AcquireReply::Granted)?;
    }
    Ok(Verdict::Passed)
}

pub(super) async fn new_readers_wait_while_they_are_held_back(case: Case<'_>) -> Outcome {
    let ttl = case.ttl;
    let [first, second] = readers(&case);
    let writer = case.holder();
    let (key, free) = (case.name("key"), case.name("free"));
    // A `hold_back` of a key that has no readers must have no effect.
    writer.hold_back(&free, LONG_TTL).await.must(())?;
    second.acquire(&free, LONG_TTL).await.must(AcquireReply::Granted)?;

    first.acquire(&key, LONG_TTL).await.must(AcquireReply::Granted)?;
    writer.hold_back(&key, LONG_TTL).await.must(())?;
    second.acquire(&key, LONG_TTL).await.must(AcquireReply::Refused)?;
    first.acquire(&key, LONG_TTL).await.must(AcquireReply::Granted)?;
    first.must_hold(&key).await?;
    first.release(&key).await.must(ReleaseReply::Removed)?;
    // The key has no readers any more, so this `hold_back` must have no effect. In particular, its short TTL
    // must not end the earlier hold-back, which still blocks new readers.
    writer.hold_back(&key, Duration::from_millis(1)).await.must(())?;
    case.sleep(Duration::from_millis(5)).await;
    second.acquire(&key, LONG_TTL).await.must(AcquireReply::Refused)?;
    writer.acquire(&key, LONG_TTL).await.must(AcquireReply::Granted)?;
    writer.release(&key).await.must(ReleaseReply::Removed)?;
    // A TTL of zero ends the hold-back, so that new readers are admitted again.
    writer.hold_back(&key, Duration::ZERO).await.must(())?;
    second.acquire(&key, LONG_TTL).await.must(AcquireReply::Granted)?;
    writer.hold_back(&key, ttl).await.must(())?;
    case.sleep(2 * ttl).await;
    second.must_hold(&key).await?;
    first.acquire(&key, LONG_TTL).await.must(AcquireReply::Granted)?;
    Ok(Verdict::Passed)
}

pub(super) async fn a_watch_of_a_reader_ends_when_new_ones_are_let_in(case: Case<'_>) -> Outcome {
    if let skipped @ Verdict::Skipped(_) = watching::skip_if_unsupported(&case).await? {
        return Ok(skipped);
    }
    let [first, second] = readers(&case);
    let (writer, key) = (case.holder(), [case.name("key")]);
    first.acquire(&key[..], LONG_TTL).await.must(AcquireReply::Granted)?;
    second.watch(&key[..]).await.must(())?;
    writer.hold_back(&key[..], LONG_TTL).await.must(())?;
    let let_in = async {
        watching::watch_must_wait(&case, &second, &key).await?;
        writer.hold_back(&key[..], Duration::ZERO).await.must(())
    };
    let (watched, let_in) = join(watching::watch_until_free(&case, &second, &key), let_in).await;
    watched.and(let_in)?;
    first.must_hold(&key[..]).await?;
    Ok(Verdict::Passed)
}

/// Creates clients that request shared locks.
fn readers<'k, const N: usize>(case: &Case<'k>) -> [Holder<'k>; N] {
    case.holders().map(Holder::into_reader)
}

/// Skips the check if the backend does not support shared locks.
pub(super) async fn skip_if_unsupported(case: &Case<'_>) -> Outcome {
    Ok(if case.setup.backend.can_share() { Verdict::Passed } else { UNSUPPORTED })
}

pub(super) const UNSUPPORTED: Verdict = Verdict::Skipped("the backend has no shared locks");
