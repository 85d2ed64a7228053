//! Simulates the mistakes of a backend over a SQL database, which checks and writes its rows in separate
//! statements. Each instance has one connection and runs its requests in order, so only a race between two
//! instances can reveal these mistakes.

use std::time::Duration;

use rand::{RngExt as _, SeedableRng as _, rngs::ChaCha8Rng};
use redlock_core::Runtime as _;

use super::defective::{AnyRequest, Defective, Outcome, Reply, Verb};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mistake {
    /// Requests of this type check the rows, and then write them by name.
    NoTransaction(Verb),
    /// An extension checks and writes in two statements, and a request of the other instance takes longer
    /// than the gap between them.
    ExtendsAfterBriefGap,
    /// A unique index protects a missing row, but two transactions can both update an expired row.
    ReadCommitted,
    /// Only a reader or a fenced acquire overwrites an expired row blindly.
    OverwritesExpiredRow(Verb),
    /// `FOR UPDATE` locks an existing row, but not a missing one.
    ForUpdate,
    /// The backend does not check whether its `INSERT OR IGNORE` has inserted a row.
    InsertOrIgnore,
    /// The backend reports a grant although the database was locked by another connection.
    IgnoresBusy,
    /// Each instance remembers its grants, and extends without checking the row's lock token.
    CachesOwnership,
    /// A reader checks for a writer before it begins its transaction.
    ReaderChecksEarly,
    /// A fenced acquire reads the counter before it locks the rows.
    ReadsCounterEarly,
    /// A raise writes the maximum of its value and a counter that it read earlier.
    RaisesStaleCounter,
    /// Readers' requests of this type read the list of readers, and later overwrite the whole list.
    OverwritesReaders(Verb),
}

/// Runs a request on the instance's connection, with `mistake` if the mistake applies to the request.
pub(super) async fn run(backend: Defective, request: AnyRequest, mistake: Mistake) -> Outcome {
    if request.verb == Verb::Watch {
        return backend.send(&request).await;
    }
    let _connection = backend.connection.lock().await;
    // Each request takes some time, so that the keys of two requests expire at different times.
    let micros = if mistake == Mistake::ExtendsAfterBriefGap {
        // The latency varies as on a network, so that the two instances do not run in lockstep.
        let seed = u64::from(backend.runtime.unix_time().subsec_micros()) + u64::from(backend.is_second);
        ChaCha8Rng::seed_from_u64(seed).random_range(250..500)
    } else {
        1
    };
    backend.runtime.sleep(Duration::from_micros(micros)).await;
    let answer = match with_mistake(&backend, &request, mistake).await {
        Some(answer) => answer,
        None => backend.send(&request).await,
    };
    // A row stays when its key expires, and only a release deletes it.
    let mut rows = backend.memory();
    match (mistake, request.verb, &answer) {
        (
            Mistake::ReadCommitted | Mistake::ForUpdate | Mistake::OverwritesExpiredRow(_),
            Verb::Acquire,
            Ok(Reply::Yes),
        ) => {
            rows.extend(request.names.iter().map(str::to_owned));
        }
        (
            Mistake::ReadCommitted | Mistake::ForUpdate | Mistake::OverwritesExpiredRow(_),
            Verb::Release,
            _,
        ) => {
            rows.retain(|row| request.names.iter().all(|name| name != row));
        }
        (Mistake::CachesOwnership, Verb::Acquire, Ok(Reply::Yes)) if request.ttl > Duration::from_mins(1) => {
            rows.push_back(cache_entry(&backend, &request));
        }
        (Mistake::CachesOwnership, Verb::Release | Verb::Replace | Verb::Shorten, _) => {
            rows.retain(|entry| {
                !entry.starts_with(&format!("{} {}", backend.is_second, request.token.as_str()))
            });
        }
        _ => {}
    }
    answer
}

/// Returns the reply of the faulty code, or `None` if the request must be executed correctly.
async fn with_mistake(backend: &Defective, request: &AnyRequest, mistake: Mistake) -> Option<Outcome> {
    // The backend sends one statement for each key.
    let gap = || backend.runtime.sleep(Duration::from_micros(10) * request.names.len() as u32);
    let is_acquire = request.verb == Verb::Acquire && !request.shared;
    match mistake {
        Mistake::NoTransaction(verb) if verb == request.verb && !request.shared => {
            let passes_check = match verb {
                Verb::Acquire | Verb::AcquireFenced => backend.all_free(request),
                _ => backend.holds_all(request),
            };
            if passes_check {
                gap().await;
                overwrite_other_holders(backend, request);
            }
        }
        Mistake::ReaderChecksEarly
            if request.verb == Verb::Acquire && request.shared && backend.all_free(request) =>
        {
            gap().await;
            backend.remove(&request.names.iter().filter(|name| backend.node.readers(name) == 0).collect());
        }
        Mistake::ExtendsAfterBriefGap
            if request.verb == Verb::Extend && !request.shared && backend.holds_all(request) =>
        {
            backend.runtime.sleep(Duration::from_micros(200)).await;
            let answer = backend.send(request).await;
            let has_new_holder = !backend.all_free(request);
            return Some(if has_new_holder && answer.is_ok() { Ok(Reply::Yes) } else { answer });
        }
        Mistake::ReadCommitted | Mistake::ForUpdate if is_acquire && backend.all_free(request) => {
            let has_row = request.names.iter().any(|name| backend.remembers(name));
            gap().await;
            if has_row == (mistake == Mistake::ReadCommitted) {
                overwrite_other_holders(backend, request);
            }
        }
        Mistake::OverwritesExpiredRow(verb)
            if verb == request.verb
                && !is_acquire
                && backend.all_free(request)
                && request.names.iter().any(|name| backend.remembers(name)) =>
        {
            gap().await;
            backend.remove(&request.names.iter().filter(|name| backend.node.readers(name) == 0).collect());
        }
        Mistake::InsertOrIgnore if is_acquire && backend.all_free(request) => {
            gap().await;
            backend.store(&backend.free_keys(request), request.token.as_str(), request.ttl);
            return Some(Ok(Reply::Yes));
        }
        Mistake::IgnoresBusy if is_acquire && backend.all_free(request) => {
            let Ok(_database) = backend.only_watch.try_lock() else { return Some(Ok(Reply::Yes)) };
            gap().await;
        }
        Mistake::CachesOwnership if request.verb == Verb::Extend => {
            let answer = backend.send(request).await;
            return Some(if backend.remembers(&cache_entry(backend, request)) {
                Ok(Reply::Yes)
            } else {
                answer
            });
        }
        Mistake::ReadsCounterEarly | Mistake::RaisesStaleCounter => {
            let (verb, counter) = match (mistake, backend.highest_counter(request)) {
                (Mistake::ReadsCounterEarly, highest) => (Verb::AcquireFenced, highest + 1),
                (_, highest) => (Verb::Raise, highest),
            };
            if verb == request.verb && (verb == Verb::AcquireFenced || backend.holds_all(request)) {
                gap().await;
                return Some(match backend.send(request).await {
                    Ok(Reply::No) if verb == Verb::AcquireFenced => Ok(Reply::No),
                    Err(error) => Err(error),
                    Ok(_) => backend.set_counters(request, counter.max(request.number)),
                });
            }
        }
        Mistake::OverwritesReaders(verb) if verb == request.verb && request.shared => {
            let expiry = |name| backend.node.ttl(name).map(|ttl| backend.runtime.now() + ttl);
            let before: Vec<_> = request.names.iter().map(expiry).collect();
            gap().await;
            // A key whose expiry has changed has a new reader, which the write erases.
            let changed = request.names.iter().zip(before).filter(|(name, before)| expiry(name) > *before);
            backend.remove(&changed.map(|(name, _)| name).collect());
        }
        _ => {}
    }
    None
}

/// Makes the request's write take effect on keys that another client has acquired since the check.
fn overwrite_other_holders(backend: &Defective, request: &AnyRequest) {
    for name in &request.names {
        if backend.node.get(name).is_none_or(|value| value == request.token.as_str()) {
            continue;
        }
        match request.verb {
            Verb::Acquire | Verb::AcquireFenced | Verb::Release => backend.node.remove(name),
            Verb::Replace => backend.node.set(name, request.token.as_str(), request.ttl),
            _ if request.ttl.is_zero() => {}
            _ => backend.set_ttl(&name.into(), request.ttl),
        }
    }
}

fn cache_entry(backend: &Defective, request: &AnyRequest) -> String {
    format!("{} {} {:?}", backend.is_second, request.token.as_str(), request.names.as_slice())
}
