//! Clause 1: a key is held by a token.

use std::{sync::Arc, time::Duration};

use super::{
    Asked,
    case::{Case, Holder, LONG, Seen},
    together,
    verdict::{Clause, Outcome, Verdict, Violation},
};
use crate::{
    MAX_TTL,
    backend::{AcquireReply, BackendErrorKind, LockBackend, ReleaseReply, inspect::KeyState},
    resources::Resources,
};

pub(super) async fn a_free_key_is_granted_and_released(case: Case<'_>) -> Outcome {
    let [a, b] = case.holders();
    let key = case.name("key");
    a.acquire(&key, LONG).await.must(AcquireReply::Granted)?;
    a.release(&key).await.must(ReleaseReply::Removed)?;
    b.acquire(&key, LONG).await.must(AcquireReply::Granted)?;
    b.release(&key).await.must(ReleaseReply::Removed)?;
    Ok(Verdict::Passed)
}

pub(super) async fn a_held_key_is_refused_to_others(case: Case<'_>) -> Outcome {
    let [a, b] = case.holders();
    let key = case.name("key");
    a.acquire(&key, LONG).await.must(AcquireReply::Granted)?;
    b.acquire(&key, LONG).await.must(AcquireReply::Refused)?;
    b.acquire(&key, LONG).await.must(AcquireReply::Refused)?;
    a.must_hold(&key).await?;
    Ok(Verdict::Passed)
}

pub(super) async fn only_the_holder_extends(case: Case<'_>) -> Outcome {
    let [a, b] = case.holders();
    let key = case.name("key");
    a.extend(&key, LONG).await.must(AcquireReply::Refused)?;
    case.must_be_free(&key).await?;
    a.acquire(&key, LONG).await.must(AcquireReply::Granted)?;
    b.extend(&key, LONG).await.must(AcquireReply::Refused)?;
    a.must_hold(&key).await?;
    a.release(&key).await.must(ReleaseReply::Removed)?;
    a.extend(&key, LONG).await.must(AcquireReply::Refused)?;
    case.must_be_free(&key).await?;
    Ok(Verdict::Passed)
}

pub(super) async fn only_the_holder_releases(case: Case<'_>) -> Outcome {
    let [a, b] = case.holders();
    let key = case.name("key");
    a.release(&key).await.must(ReleaseReply::NotHeld)?;
    a.acquire(&key, LONG).await.must(AcquireReply::Granted)?;
    b.release(&key).await.must(ReleaseReply::NotHeld)?;
    a.must_hold(&key).await?;
    a.release(&key).await.must(ReleaseReply::Removed)?;
    a.release(&key).await.must(ReleaseReply::NotHeld)?;
    Ok(Verdict::Passed)
}

pub(super) async fn others_leave_the_ttl_alone(case: Case<'_>) -> Outcome {
    let ttl = case.ttl;
    let [a, b] = case.holders();
    let key = case.name("key");
    let life = a.acquire(&key, ttl).await;
    life.must(AcquireReply::Granted)?;
    for other in [LONG, ttl / 10] {
        // It ends by itself when the machine is so slow that the key is gone.
        if b.acquire(&key, other).await.must(AcquireReply::Refused).is_err()
            && case.now() < life.life(ttl).earliest()
        {
            return Err(case.violation("Refused", "Granted"));
        }
        b.extend(&key, other).await.ended()?.ok();
        b.release(&key).await.ended()?.ok();
    }
    case.watch(&key, life.life(ttl)).await
}

pub(super) async fn a_key_lives_for_its_ttl(case: Case<'_>) -> Outcome {
    let ttl = case.ttl;
    let a = case.holder();
    let key = case.name("key");
    let acquired = a.acquire(&key, ttl).await;
    acquired.must(AcquireReply::Granted)?;
    case.watch(&key, acquired.life(ttl)).await
}

pub(super) async fn a_lapsed_key_is_not_the_old_holders(case: Case<'_>) -> Outcome {
    let [a, b] = case.holders();
    let key = case.name("key");
    a.acquire(&key, case.ttl / 10).await.must(AcquireReply::Granted)?;
    case.sleep(case.ttl).await;
    a.extend(&key, LONG).await.must(AcquireReply::Refused)?;
    b.acquire(&key, LONG).await.must(AcquireReply::Granted)?;
    a.acquire(&key, LONG).await.must(AcquireReply::Refused)?;
    a.extend(&key, LONG).await.must(AcquireReply::Refused)?;
    a.release(&key).await.must(ReleaseReply::NotHeld)?;
    b.must_hold(&key).await?;
    Ok(Verdict::Passed)
}

pub(super) async fn the_shortest_and_the_longest_ttl_are_kept(case: Case<'_>) -> Outcome {
    let [a, b] = case.holders();
    let (short, long) = (case.name("short"), case.name("long"));
    a.acquire(&short, Duration::from_millis(1)).await.must(AcquireReply::Granted)?;
    case.sleep(case.ttl / 2).await;
    b.acquire(&short, Duration::from_millis(1)).await.must(AcquireReply::Granted)?;

    a.acquire(&long, MAX_TTL).await.must(AcquireReply::Granted)?;
    b.acquire(&long, MAX_TTL).await.must(AcquireReply::Refused)?;
    a.extend(&long, MAX_TTL).await.must(AcquireReply::Granted)?;
    b.acquire(&long, MAX_TTL).await.must(AcquireReply::Refused)?;
    if let Ok(states) = a.inspect(&long).await.ended()?
        && let [KeyState::Held { remaining, .. }] = &states[..]
        && remaining.is_none_or(|left| left < MAX_TTL - LONG || left > MAX_TTL)
    {
        return Err(case.violation(format!("a remaining TTL of about {MAX_TTL:?}"), format!("{remaining:?}")));
    }
    a.release(&long).await.must(ReleaseReply::Removed)?;
    Ok(Verdict::Passed)
}

pub(super) async fn one_of_many_contenders_wins(case: Case<'_>) -> Outcome {
    let key = case.name("key");
    let contenders: [_; 50] = case.holders();
    first_wins(&case, &contenders, |_| key.as_str().into()).await?;
    Ok(Verdict::Passed)
}

pub(super) async fn another_instance_sees_the_keys(case: Case<'_>) -> Outcome {
    let Some(second) = case.suite.second else {
        return Ok(Verdict::Skipped("no second instance of the backend was given"));
    };
    let [a, b] = case.holders();
    let key = case.name("key");
    a.acquire(&key, LONG).await.must(AcquireReply::Granted)?;
    b.through(second).acquire(&key, LONG).await.must(AcquireReply::Refused)?;
    a.through(second).extend(&key, LONG).await.must(AcquireReply::Granted)?;
    a.through(second).release(&key).await.must(ReleaseReply::Removed)?;
    b.acquire(&key, LONG).await.must(AcquireReply::Granted)?;
    a.through(second).acquire(&key, LONG).await.must(AcquireReply::Refused)?;
    b.release(&key).await.must(ReleaseReply::Removed)?;
    Ok(Verdict::Passed)
}

pub(super) async fn another_instance_knows_the_server_by_the_same_identity(case: Case<'_>) -> Outcome {
    let Some(second) = case.suite.second else {
        return Ok(Verdict::Skipped("no second instance of the backend was given"));
    };
    let holder = case.holder();
    let key = case.name("key");
    holder.acquire(&key, LONG).await.must(AcquireReply::Granted)?;
    let id = identity(case.suite.backend);
    holder.through(second).acquire(&key, LONG).await.must(AcquireReply::Granted)?;
    let other = identity(second);
    if id != other {
        return Err(case.violation(
            format!("the second instance also reports the server ID {id:?}"),
            format!("{other:?}"),
        ));
    }
    Ok(Verdict::Passed)
}

pub(super) async fn an_inspection_reports_the_keys(case: Case<'_>) -> Outcome {
    let [a, b] = case.holders();
    let names = ["held", "free", "other"].map(|label| case.name(label));
    a.acquire(&names[0], LONG).await.must(AcquireReply::Granted)?;
    b.acquire(&names[2], 2 * LONG).await.must(AcquireReply::Granted)?;
    let seen = a.inspect(&names[..]).await;
    let states = match seen.ended()? {
        Ok(states) => states,
        Err(error) if error.kind() == BackendErrorKind::Rejected => {
            return Ok(Verdict::Skipped("the backend cannot inspect keys"));
        }
        Err(_) => {
            return Err(case.violation_of(
                Clause::ClassifiedErrors,
                "the state of each key, or a Rejected error if `inspect` is not supported",
                seen.outcome(),
            ));
        }
    };
    let shows = |state: Option<&KeyState>, token: &str, ttl: Duration| match state {
        Some(KeyState::Held { holder, remaining: Some(left), .. }) => {
            token.starts_with(holder) && !holder.is_empty() && (ttl - LONG / 2..=ttl).contains(left)
        }
        _ => false,
    };
    let right = states.len() == names.len()
        && shows(states.first(), a.token.as_str(), LONG)
        && states[1] == KeyState::Free
        && shows(states.last(), b.token.as_str(), 2 * LONG);
    if !right {
        let expected = format!(
            "a key held by {}… for up to {LONG:?}, a free key, and a key held by {}… for up to {:?}",
            &a.token.as_str()[..8],
            &b.token.as_str()[..8],
            2 * LONG
        );
        return Err(case.violation(expected, seen.outcome()));
    }
    a.must_hold(&names[0]).await?;
    case.must_be_free(&names[1]).await?;
    b.must_hold(&names[2]).await?;
    Ok(Verdict::Passed)
}

fn identity(backend: &dyn LockBackend) -> Option<Arc<str>> {
    backend.server()?.id.clone()
}

/// Checks that only the first gets the keys that all request at the same time, each by its position.
pub(super) async fn first_wins<'k>(
    case: &Case<'k>,
    contenders: &[Holder<'k>],
    names: impl Fn(usize) -> Resources + Send + Sync,
) -> Result<(), Violation> {
    let names = &names;
    let ask = |(position, one): (usize, &Holder<'k>)| -> Asked<'_, Seen<'k, AcquireReply>> {
        let one = one.clone();
        Box::pin(async move { one.acquire(names(position), LONG).await })
    };
    let answers = together(contenders.iter().enumerate().map(ask).collect()).await;
    let mut winners = Vec::new();
    for (position, seen) in answers.iter().enumerate() {
        if seen.ended()?.is_ok_and(|reply| *reply == AcquireReply::Granted) {
            winners.push(position);
        } else {
            seen.must(AcquireReply::Refused)?;
        }
    }
    if winners != [0] {
        let expected = format!("of {} clients, only the first (index 0) acquires the lock", contenders.len());
        return Err(case.violation(expected, format!("the clients at indexes {winners:?} acquired it")));
    }
    contenders[0].must_hold(names(0)).await
}
