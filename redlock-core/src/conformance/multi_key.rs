//! Checks that a request for several keys is atomic (clause 2 of the contract).
//!
//! Most of these checks request three keys, one of which the client does not hold or cannot acquire. They try
//! that key in each position, to catch a backend that changes keys one by one and stops halfway. The table in
//! `conformance.rs` documents each check.

use super::{
    case::Case,
    constants::LONG_TTL,
    ownership::only_first_must_acquire,
    verdict::{Outcome, Verdict},
};
use crate::{
    backend::{AcquireReply, ReleaseReply},
    resources::Resources,
};

pub(super) async fn an_acquire_of_several_is_all_or_nothing(case: Case<'_>) -> Outcome {
    let [a, b] = case.pair();
    for contended in 0..3 {
        let names = ["first", "second", "third"].map(|label| case.name(&format!("{label} of {contended}")));
        b.acquire(&names[contended], LONG_TTL).await.must(AcquireReply::Granted)?;
        a.acquire(&names[..], LONG_TTL).await.must(AcquireReply::Refused)?;
        for (position, name) in names.iter().enumerate() {
            if position == contended {
                b.must_hold(name).await?;
            } else {
                case.must_be_free(name).await?;
            }
        }
        b.release(&names[contended]).await.must(ReleaseReply::Removed)?;
        a.acquire(&names[..], LONG_TTL).await.must(AcquireReply::Granted)?;
        for name in &names {
            b.acquire(name, LONG_TTL).await.must(AcquireReply::Refused)?;
            a.must_hold(name).await?;
        }
    }
    Ok(Verdict::Passed)
}

pub(super) async fn an_extension_of_several_is_all_or_nothing(case: Case<'_>) -> Outcome {
    let ttl = case.ttl;
    let [a, b] = case.pair();
    let mut verdict = Verdict::Passed;
    for held_by_other in [false, true] {
        for missing in 0..3 {
            let label = |label| case.name(&format!("{label} of {missing}, {held_by_other}"));
            let names = ["first", "second", "third"].map(label);
            let held: Vec<_> = names
                .iter()
                .enumerate()
                .filter(|(position, _)| *position != missing)
                .map(|(_, name)| name)
                .collect();
            if held_by_other {
                b.acquire(&names[missing], LONG_TTL).await.must(AcquireReply::Granted)?;
            }
            let acquired = a.acquire(held.iter().copied().cloned().collect::<Vec<_>>(), ttl).await;
            acquired.must(AcquireReply::Granted)?;
            a.extend(&names[..], LONG_TTL).await.must(AcquireReply::Refused)?;
            verdict = verdict.and(case.must_expire_in(held[0], acquired.expiry_window(ttl)).await?);
            case.sleep(ttl / 10).await;
            case.must_be_free(held[1]).await?;
            if held_by_other {
                b.must_hold(&names[missing]).await?;
            } else {
                case.must_be_free(&names[missing]).await?;
            }
        }
    }
    Ok(verdict)
}

pub(super) async fn a_release_of_several_removes_what_is_held(case: Case<'_>) -> Outcome {
    let [a, b] = case.pair();
    for held_by_other in [false, true] {
        for missing in 0..3 {
            let label = |label| case.name(&format!("{label} of {missing}, {held_by_other}"));
            let names = ["first", "second", "third"].map(label);
            for (position, name) in names.iter().enumerate() {
                if position != missing {
                    a.acquire(name, LONG_TTL).await.must(AcquireReply::Granted)?;
                } else if held_by_other {
                    b.acquire(name, LONG_TTL).await.must(AcquireReply::Granted)?;
                }
            }
            a.release(&names[..]).await.must(ReleaseReply::NotHeld)?;
            for (position, name) in names.iter().enumerate() {
                if position == missing && held_by_other {
                    b.must_hold(name).await?;
                } else {
                    case.must_be_free(name).await?;
                }
            }
        }
    }
    Ok(Verdict::Passed)
}

pub(super) async fn many_resources_are_one_request(case: Case<'_>) -> Outcome {
    let ([a, b], c) = (case.pair(), case.first());
    let names: Vec<_> = (0..100).map(|number| case.name(&format!("key {number}"))).collect();
    b.acquire(&names[99], LONG_TTL).await.must(AcquireReply::Granted)?;
    a.acquire(&names[..], LONG_TTL).await.must(AcquireReply::Refused)?;
    c.acquire(&names[..99], LONG_TTL).await.must(AcquireReply::Granted)?;
    c.extend(&names[..], LONG_TTL).await.must(AcquireReply::Refused)?;
    c.release(&names[..]).await.must(ReleaseReply::NotHeld)?;
    b.release(&names[99]).await.must(ReleaseReply::Removed)?;

    a.acquire(&names[..], LONG_TTL).await.must(AcquireReply::Granted)?;
    a.must_hold(&names[..]).await?;
    for name in [&names[0], &names[50], &names[99]] {
        b.acquire(name, LONG_TTL).await.must(AcquireReply::Refused)?;
    }
    a.release(&names[..]).await.must(ReleaseReply::Removed)?;
    b.acquire(&names[..], LONG_TTL).await.must(AcquireReply::Granted)?;
    b.release(&names[..]).await.must(ReleaseReply::Removed)?;
    Ok(Verdict::Passed)
}

pub(super) async fn several_resources_are_taken_at_one_instant(case: Case<'_>) -> Outcome {
    let (one, two) = (case.name("one"), case.name("two"));
    let orders = [[one.clone(), two.clone()], [two, one]].map(Resources::from);
    only_first_must_acquire(&case, 40, |position| orders[position % 2].clone()).await?;
    Ok(Verdict::Passed)
}
