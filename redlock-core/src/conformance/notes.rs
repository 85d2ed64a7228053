//! Checks that notes are stored correctly and never affect a lock (clause 13 of the contract).
//!
//! A note is a short text that a holder stores next to its key to describe itself. The checks write notes
//! with `annotate` and read them back with `inspect`, and are skipped if the backend lacks either method. The
//! table in `conformance.rs` documents each check.

use std::time::Duration;

use super::{
    case::Case,
    constants::LONG_TTL,
    verdict::{Outcome, TOO_SLOW, Verdict},
};
use crate::backend::{AcquireReply, BackendErrorKind, ReleaseReply};

pub(super) async fn a_note_is_shown_while_its_token_holds_the_key(case: Case<'_>) -> Outcome {
    let [a, b] = case.holders();
    let key = case.name("key");
    a.acquire(&key, LONG_TTL).await.must(AcquireReply::Granted)?;
    a.must_have_notes(&key, &[None]).await?;
    for text in ["first", "second", "second"] {
        a.annotate(&key, Some(text)).await.must(())?;
        b.must_have_notes(&key, &[Some(text)]).await?;
    }
    let plain = a.inspect(&key).await;
    if plain.describe().contains("second") {
        return Err(case.violation("no note, because the request did not ask for notes", plain.describe()));
    }
    a.release(&key).await.must(ReleaseReply::Removed)?;
    a.must_have_notes(&key, &[None]).await?;
    b.acquire(&key, LONG_TTL).await.must(AcquireReply::Granted)?;
    b.must_have_notes(&key, &[None]).await?;
    b.annotate(&key, Some("another")).await.must(())?;
    b.must_have_notes(&key, &[Some("another")]).await?;
    Ok(Verdict::Passed)
}

pub(super) async fn a_note_is_stored_as_it_is(case: Case<'_>) -> Outcome {
    let a = case.holder();
    let key = case.name("key");
    a.acquire(&key, LONG_TTL).await.must(AcquireReply::Granted)?;
    let (ascii, long) = ("x".repeat(256), "\u{20ac}".repeat(85));
    for text in ["", " ", "it's \"50%\" of C:\\", "note 01234567 ", "n\u{e4}chtlich \u{6771}", &ascii, &long]
    {
        a.annotate(&key, Some(text)).await.must(())?;
        a.must_have_notes(&key, &[Some(text)]).await?;
    }
    Ok(Verdict::Passed)
}

pub(super) async fn a_note_needs_the_token(case: Case<'_>) -> Outcome {
    let [a, b] = case.holders();
    let (free, held) = (case.name("free"), case.name("held"));
    a.annotate(&free, Some("of a free key")).await.must(())?;
    case.must_be_free(&free).await?;
    a.acquire(&free, LONG_TTL).await.must(AcquireReply::Granted)?;
    a.must_have_notes(&free, &[None]).await?;

    b.acquire(&held, LONG_TTL).await.must(AcquireReply::Granted)?;
    a.annotate(&held, Some("of another")).await.must(())?;
    a.must_have_notes(&held, &[None]).await?;
    b.annotate(&held, Some("its own")).await.must(())?;
    a.annotate(&held, Some("of another")).await.must(())?;
    a.must_have_notes(&held, &[Some("its own")]).await?;
    b.must_hold(&held).await?;
    Ok(Verdict::Passed)
}

pub(super) async fn a_note_is_removed_by_its_token_alone(case: Case<'_>) -> Outcome {
    let [a, b] = case.holders();
    let key = case.name("key");
    a.acquire(&key, LONG_TTL).await.must(AcquireReply::Granted)?;
    a.annotate(&key, None).await.must(())?;
    a.annotate(&key, Some("its own")).await.must(())?;
    b.annotate(&key, None).await.must(())?;
    a.must_have_notes(&key, &[Some("its own")]).await?;
    a.annotate(&key, None).await.must(())?;
    a.must_have_notes(&key, &[None]).await?;
    a.must_hold(&key).await?;

    a.annotate(&key, Some("its own")).await.must(())?;
    a.release(&key).await.must(ReleaseReply::Removed)?;
    a.annotate(&key, None).await.must(())?;
    a.acquire(&key, LONG_TTL).await.must(AcquireReply::Granted)?;
    a.must_have_notes(&key, &[None]).await?;
    Ok(Verdict::Passed)
}

pub(super) async fn a_note_is_beside_each_key_that_the_token_holds(case: Case<'_>) -> Outcome {
    for missing in 0..3 {
        let [a, b] = case.holders();
        let names = ["first", "second", "third"].map(|label| case.name(&format!("{label} of {missing}")));
        a.acquire(&names[..], LONG_TTL).await.must(AcquireReply::Granted)?;
        a.annotate(&names[..], Some("of all")).await.must(())?;
        a.must_have_notes(&names[..], &[Some("of all"); 3]).await?;
        a.release(&names[missing]).await.must(ReleaseReply::Removed)?;
        b.acquire(&names[missing], LONG_TTL).await.must(AcquireReply::Granted)?;
        a.annotate(&names[..], Some("of two")).await.must(())?;
        let mut expected = [Some("of two"); 3];
        expected[missing] = None;
        a.must_have_notes(&names[..], &expected).await?;
        a.annotate(&names[..], None).await.must(())?;
        a.must_have_notes(&names[..], &[None; 3]).await?;
        b.must_hold(&names[missing]).await?;
    }
    Ok(Verdict::Passed)
}

pub(super) async fn a_note_leaves_the_key_as_it_is(case: Case<'_>) -> Outcome {
    let ttl = case.ttl;
    let a = case.first();
    let key = case.name("key");
    let acquired = a.acquire(&key, ttl).await;
    acquired.must(AcquireReply::Granted)?;
    for note in [Some("a note"), None, Some("another")] {
        a.annotate(&key, note).await.must(())?;
    }
    let held = a.extend(&key, Duration::from_millis(1)).await;
    if held.ended_at >= acquired.expiry_window(ttl).earliest() {
        return Ok(TOO_SLOW);
    }
    held.must(AcquireReply::Granted)?;
    case.must_expire_in(&key, acquired.expiry_window(ttl)).await
}

pub(super) async fn a_note_lives_as_long_as_its_key(case: Case<'_>) -> Outcome {
    let ttl = case.ttl;
    let a = case.holder();
    let (short, long) = (case.name("short"), case.name("long"));
    let acquired = a.acquire(&[&short, &long], ttl).await;
    acquired.must(AcquireReply::Granted)?;
    let annotated = a.annotate(&[&short, &long], Some("a note")).await;
    annotated.must(())?;
    let extended = a.extend(&long, LONG_TTL).await;
    if extended.ended_at >= acquired.expiry_window(ttl).earliest() {
        return Ok(TOO_SLOW);
    }
    extended.must(AcquireReply::Granted)?;
    a.annotate(&long, Some("a note")).await.must(())?;
    let verdict = case.must_expire_in(&short, acquired.expiry_window(ttl)).await?;
    case.sleep(ttl / 2).await;
    a.acquire(&short, LONG_TTL).await.must(AcquireReply::Granted)?;
    a.must_have_notes(&[&short, &long], &[None, Some("a note")]).await?;
    Ok(verdict)
}

/// Skips the check unless the backend can both store notes and return them from `inspect`.
pub(super) async fn skip_if_unsupported(case: &Case<'_>) -> Outcome {
    let unsupported = Ok(Verdict::Skipped("the backend has no notes, or shows none"));
    if !case.setup.backend.can_annotate() {
        return unsupported;
    }
    match case.holder().inspect_notes(&case.name("any")).await.ended_in_time()? {
        Err(error) if error.kind() == BackendErrorKind::Rejected => unsupported,
        _ => Ok(Verdict::Passed),
    }
}
