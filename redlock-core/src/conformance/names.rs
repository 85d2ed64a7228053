//! Checks that the backend compares key names and lock tokens byte for byte (clause 1 of the contract).
//!
//! The checks use names and lock tokens that a backend would confuse if it trimmed, truncated or normalized
//! them, or treated them as patterns or numbers. The table in `conformance.rs` documents each check.

use super::{
    case::Case,
    constants::LONG_TTL,
    verdict::{Outcome, Verdict},
};
use crate::backend::{AcquireReply, ReleaseReply};

pub(super) async fn names_are_taken_byte_for_byte(case: Case<'_>) -> Outcome {
    let base = case.name("name");
    let mut names = vec![base.clone(), base.to_uppercase()];
    for unusual in UNUSUAL_STRINGS {
        names.extend([
            format!("{base}{unusual}"),
            format!("{unusual}{base}"),
            format!("{base}{unusual}{unusual}"),
        ]);
    }
    let long = "x".repeat(1024);
    names.extend([format!("{base}{long}"), format!("{base}{long}y"), format!("{base}{long}{long}")]);
    let holders: Vec<_> = names.iter().map(|_| case.holder()).collect();
    for (name, holder) in names.iter().zip(&holders) {
        holder.acquire(name, LONG_TTL).await.must(AcquireReply::Granted)?;
    }
    for (name, holder) in names.iter().zip(&holders) {
        holder.must_hold(name).await?;
    }
    for (name, holder) in names.iter().zip(&holders) {
        holder.release(name).await.must(ReleaseReply::Removed)?;
    }
    // The unusual names must also work as the keys of a single lock.
    let lock_names: Vec<_> = UNUSUAL_STRINGS.iter().map(|unusual| format!("{base}{unusual}")).collect();
    let [a, b] = case.holders();
    a.acquire(&lock_names[..], LONG_TTL).await.must(AcquireReply::Granted)?;
    for name in &lock_names {
        b.acquire(name, LONG_TTL).await.must(AcquireReply::Refused)?;
    }
    a.release(&lock_names[..]).await.must(ReleaseReply::Removed)?;
    Ok(Verdict::Passed)
}

pub(super) async fn names_are_no_patterns_and_no_prefixes(case: Case<'_>) -> Outcome {
    let a = case.first();
    let plain = ["ab", "abc", "a", "xbc"].map(|label| case.name(label));
    a.acquire(&plain[..], LONG_TTL).await.must(AcquireReply::Granted)?;
    for pattern in ["a*", "*", "?bc", "[ax]bc", "ab", "%", "_b", "a.*", "^", ""] {
        let name = case.name(pattern);
        if plain.contains(&name) {
            continue;
        }
        a.release(&name).await.must(ReleaseReply::NotHeld)?;
        a.extend(&name, LONG_TTL).await.must(AcquireReply::Refused)?;
        a.must_hold(&plain[..]).await?;
        // The keys that `a` holds must not prevent another client from acquiring the name that looks like a
        // pattern.
        case.must_be_free(&name).await?;
    }
    a.release(&plain[2]).await.must(ReleaseReply::Removed)?;
    for name in [&plain[0], &plain[1], &plain[3]] {
        a.must_hold(name).await?;
    }
    Ok(Verdict::Passed)
}

pub(super) async fn tokens_are_compared_byte_for_byte(case: Case<'_>) -> Outcome {
    let key = case.name("key");
    let (zeros, letters) = ("0".repeat(31), "abcdef0123456789".repeat(8));
    let tokens = [
        format!("{zeros}1"),
        format!("0{zeros}1"),
        format!("1{zeros}"),
        format!("1e{zeros}"),
        letters[..32].to_owned(),
        letters[..33].to_owned(),
        letters[..32].to_uppercase(),
        letters[..127].to_owned(),
        letters[..128].to_owned(),
        format!("{}0", &letters[..127]),
    ];
    let holders = tokens.each_ref().map(|token| case.holder_with('T', token).of_kind(case.kinds[0]));
    for (position, holder) in holders.iter().enumerate() {
        holder.acquire(&key, LONG_TTL).await.must(AcquireReply::Granted)?;
        for (other, foreign) in holders.iter().enumerate() {
            if other != position {
                if !case.can_hold_together() {
                    foreign.acquire(&key, LONG_TTL).await.must(AcquireReply::Refused)?;
                }
                foreign.extend(&key, LONG_TTL).await.must(AcquireReply::Refused)?;
                foreign.release(&key).await.must(ReleaseReply::NotHeld)?;
            }
        }
        holder.must_hold(&key).await?;
        holder.release(&key).await.must(ReleaseReply::Removed)?;
    }
    Ok(Verdict::Passed)
}

/// Strings that a client library, a protocol or a file system might mishandle in a key name.
///
/// The letter é appears in both its composed and its decomposed form, which must result in different keys.
const UNUSUAL_STRINGS: [&str; 29] = [
    " ", "\t", "\n", "\r\n", "\0", "\0z", "\u{1b}", "\"", "'", "\\", "\\n", "/", "/../", "..", ":", "*", "?",
    "[a]", "{}", "{a}", "}{", "$1", "%00", "%s", "é", "e\u{301}", "ß", "日本", "🔒",
];
