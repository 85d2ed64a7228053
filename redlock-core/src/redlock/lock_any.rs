//! Acquires any one of several names, for `lock_any` and semaphores.
//!
//! Each name is acquired as an ordinary lock, so mutual exclusion does not depend on this module. Its job is
//! to find a free name with few requests, and to keep all names in use when many calls are waiting:
//!
//! * If no other call is waiting, a call tries a random name, which usually succeeds in one round trip.
//! * Otherwise the calls wait in a queue. The first call reads the state of all names with one request per
//!   node, and shares the list of free names with the calls behind it. If no name is free, the first call
//!   waits for a release notification.
//! * A call passes the turn on as soon as it has picked a name, so several free names are acquired
//!   concurrently. If its attempt fails, the call looks for another free name, and returns to its position in
//!   the queue if there is none.

use std::{
    cmp::Reverse,
    future::ready,
    time::{Duration, Instant},
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use rand::{RngExt as _, seq::SliceRandom as _};

use crate::{
    acquire_params::AcquireParams,
    backend::inspect::KeyState,
    error::{Error, FailedRound},
    lock::Lock,
    manager::Manager,
    queue::{Finding, GRACE, Ticket, reservations::Reservation},
    redlock::acquire::acquire,
    resources::Resources,
    round::inspection::Inspection,
    rules::{backoff::Contention, quorum::quorum},
    settings::MIN_TIMEOUT,
    waiting::{Waiting, attempts::Attempts, release_watch::ReleaseWatch},
};

/// Tries the names until the call acquires one of them or runs out of retries.
pub(crate) async fn acquire_any(manager: &Manager, params: &AcquireParams) -> Result<Lock, Error> {
    let nodes = &manager.nodes;
    let ticket = manager.waiters.ticket(&params.resources, params.fenced).for_any_name();
    let mut waiting = Waiting::new(nodes, params, ticket);
    let Attempts { node_timeout, deadline, .. } = waiting.attempts;
    let mut search = Search { manager, params, node_timeout, deadline, attempts: 0 };
    let mut first = None;
    let is_behind = params.is_queued() && waiting.ticket.join(waiting.attempt_start, node_timeout);
    if is_behind && waiting.start_or_continue_delay() {
        waiting.wait(search.until_one_is_free(&mut first)).await?;
        if waiting.attempts.is_overdue(waiting.attempt_start) {
            return Err(waiting.overdue_error());
        }
    } else if !is_behind && params.retry.allows_attempt_after(1) {
        // Guess only if a second attempt is allowed. A call with a single attempt first checks which names
        // are free.
        first = search.guess();
    }
    let mut searches: u32 = 0;
    loop {
        let error = match search.run(first.take(), &mut waiting.ticket).await {
            Err(error @ (Error::Contended(_) | Error::NoQuorum(_))) => error,
            decided => return decided,
        };
        let (are_held, now) = (matches!(error, Error::Contended(_)), nodes.now());
        if params.is_queued() && !waiting.ticket.is_queued() {
            waiting.ticket.join(now, node_timeout);
        }
        if are_held {
            waiting.attempts.record_duration(now - waiting.attempt_start);
            waiting.ticket.record_refusal(now, now - waiting.attempt_start);
            waiting.ticket.set_finding(Finding::Held);
        } else if search.is_out_of_time() && waiting.ticket.known_refusal().is_some() {
            // The call's deadline cut the search short, so the missing replies do not mean that nodes are
            // down. Report what the queue last found, which is that all names are held.
            return Err(search.all_held_error());
        } else {
            waiting.ticket.set_finding(Finding::Unknown);
        }
        // A search that finds every name held makes no attempt, but it still counts towards `max_attempts`.
        searches = searches.saturating_add(1);
        if !params.retry.allows_attempt_after(searches.max(search.attempts))
            || !waiting.start_or_continue_delay()
        {
            return Err(error);
        }
        waiting.attempts.delays.grow(true);
        // Wait for a notification only if the names are held. If the search failed because too few nodes
        // replied, the names may already be free, and immediate notifications would cause a busy loop.
        let waited = waiting.wait(async { are_held && search.until_one_is_free(&mut first).await }).await;
        if let Err(known_refusal) = waited {
            return Err(if are_held { error } else { known_refusal });
        }
        if search.is_out_of_time() {
            return Err(error);
        }
    }
}

/// A name that a call is about to try.
struct Candidate<'a> {
    name: Resources,
    /// Keeps the other calls of this lock manager from picking the same name until the candidate is dropped.
    _reservation: Option<Reservation<'a>>,
}

/// The state of one call's search for a free name.
struct Search<'a> {
    manager: &'a Manager,
    params: &'a AcquireParams,
    /// How long a node may take to reply.
    node_timeout: Duration,
    /// The time by which the call must return, if it has an acquire timeout.
    deadline: Option<Instant>,
    /// How many attempts the call has made.
    attempts: u32,
}

/// The result of reading the state of all names from the nodes.
struct FreeNames {
    /// The names that may be free. The name that is held on the fewest nodes comes last, and is tried first.
    free: Vec<Resources>,
    /// Whether a quorum of the nodes replied. If not, only attempts can show whether the names are held.
    is_reliable: bool,
}

impl<'a> Search<'a> {
    /// Picks a random name that this lock manager is neither holding nor trying.
    fn guess(&self) -> Option<Candidate<'a>> {
        let names = self.params.resources.as_slice();
        let (before, after) =
            names.split_at(self.manager.nodes.with_entropy(|rng| rng.random_range(0..names.len())));
        after.iter().chain(before).find_map(|name| self.reserve(name.as_str().into()))
    }

    /// Reserves a name, unless this lock manager is holding or trying it.
    fn reserve(&self, name: Resources) -> Option<Candidate<'a>> {
        let Manager { nodes, waiters, reservations } = self.manager;
        let now = nodes.now();
        if waiters.is_held(&name, now) {
            return None;
        }
        let reservation = reservations.reserve(&name.as_slice()[0], now, now + self.node_timeout + GRACE)?;
        Some(Candidate { name, _reservation: Some(reservation) })
    }

    /// Waits for a release notification for any of the names, reserves that name, and stores it in `found`.
    /// Returns `false` if too few nodes can send notifications.
    async fn until_one_is_free(&self, found: &mut Option<Candidate<'a>>) -> bool {
        let nodes = &self.manager.nodes;
        let until_free = |name: Resources| async move {
            let watch = ReleaseWatch::new(nodes, &name, self.params.fenced);
            // With many names, some holder is always extending its lock, so a change to a key does not imply
            // a release. Passing `false` makes the nodes verify that the key is gone.
            while watch.until_free(&[], &mut Contention::default(), false).await {
                if let Some(candidate) = self.reserve(name.clone()) {
                    return Some(candidate);
                }
                // Another call has picked this name, but its attempt has not reached the nodes yet.
                nodes.runtime().sleep(RESERVED_NAME_PAUSE).await;
            }
            None
        };
        let watching: FuturesUnordered<_> =
            self.params.resources.iter().map(Resources::from).map(until_free).collect();
        *found = watching.filter_map(ready).next().await;
        found.is_some()
    }

    /// Searches once for a free name, and returns its lock.
    ///
    /// The search starts with `first`, or with a name from the queue's shared list of free names. If that
    /// attempt fails, the search reads the state of all names from the nodes, and tries each name that may be
    /// free.
    async fn run(&mut self, mut first: Option<Candidate<'a>>, ticket: &mut Ticket) -> Result<Lock, Error> {
        let mut inspected = None;
        if first.is_none() && ticket.is_queued() {
            first = self.take_listed_name(ticket);
        }
        if first.is_none() && ticket.is_queued() {
            match self.inspect().await {
                FreeNames { free, is_reliable: true } => {
                    ticket.free_names(|listed| *listed = free);
                    first = Some(self.take_listed_name(ticket).ok_or_else(|| self.all_held_error())?);
                }
                unreliable => inspected = Some(unreliable),
            }
        }
        let (mut last_error, mut tried) = (None, None);
        if let Some(candidate) = first {
            ticket.step_aside();
            tried = Some(candidate.name.clone());
            if let Some(lock) = self.try_one(candidate, &mut last_error).await? {
                return Ok(lock);
            }
            // The attempt failed, so other clients are acquiring names too, and the shared list of free names
            // is out of date.
            ticket.free_names(Vec::clear);
        }
        if last_error.is_none() || self.may_continue() {
            let FreeNames { free, is_reliable } = match inspected {
                Some(inspected) => inspected,
                None => self.inspect().await,
            };
            for name in free.into_iter().rev().filter(|name| Some(name) != tried.as_ref()) {
                if last_error.is_some() && !self.may_continue() {
                    break;
                }
                let candidate = if is_reliable {
                    self.reserve(name)
                } else {
                    Some(Candidate { name, _reservation: None })
                };
                if let Some(candidate) = candidate
                    && let Some(lock) = self.try_one(candidate, &mut last_error).await?
                {
                    return Ok(lock);
                }
            }
        }
        Err(last_error.unwrap_or_else(|| self.all_held_error()))
    }

    /// Takes names from the queue's shared list of free names until one of them can be reserved.
    fn take_listed_name(&self, ticket: &Ticket) -> Option<Candidate<'a>> {
        std::iter::from_fn(|| ticket.free_names(Vec::pop)).find_map(|name| self.reserve(name))
    }

    /// Returns whether the call's deadline and its limit on attempts allow another attempt.
    fn may_continue(&self) -> bool {
        !self.is_out_of_time() && self.params.retry.allows_attempt_after(self.attempts)
    }

    fn is_out_of_time(&self) -> bool {
        self.time_left().is_some_and(|left| left.is_zero())
    }

    /// Returns the time until the deadline, or `None` if the call has no deadline.
    fn time_left(&self) -> Option<Duration> {
        self.deadline.map(|deadline| deadline.saturating_duration_since(self.manager.nodes.now()))
    }

    /// Returns the error for a search that found every name held without making an attempt.
    fn all_held_error(&self) -> Error {
        FailedRound { attempts: self.attempts, ..FailedRound::known_to_be_held() }
            .into_acquire_error(&self.params.resources)
    }

    /// Tries to acquire one name. If the attempt fails but another name may still succeed, stores the error
    /// in `last_error` and returns `Ok(None)`.
    async fn try_one(
        &mut self,
        candidate: Candidate<'_>,
        last_error: &mut Option<Error>,
    ) -> Result<Option<Lock>, Error> {
        let now = self.manager.nodes.now();
        if self.deadline.is_some_and(|deadline| now.saturating_duration_since(deadline) >= MIN_TIMEOUT) {
            let failed = FailedRound { attempts: self.attempts, ..FailedRound::out_of_time() };
            return Err(last_error
                .take()
                .unwrap_or_else(|| failed.into_acquire_error(&self.params.resources)));
        }
        let error = match acquire(
            self.manager,
            &self.params.for_one_name(&candidate.name, self.attempts, self.time_left()),
        )
        .await
        {
            Ok(lock) => return Ok(Some(lock.with_earlier_attempts(self.attempts))),
            Err(error) => error.for_all_candidates(&self.params.resources, self.attempts),
        };
        self.attempts = error.report().map_or(self.attempts, |report| report.attempts);
        match (&*last_error, &error) {
            // A name may be rejected permanently, for example because its key has another Redis type. Keep
            // the earlier `Contended` error, so that the call still waits for the names that are held.
            (Some(Error::Contended(_)), Error::Rejected(_)) => {}
            (_, Error::Contended(_) | Error::Rejected(_)) => *last_error = Some(error),
            _ => return Err(error),
        }
        Ok(None)
    }

    /// Reads the state of all names, and returns as soon as a quorum of the nodes has replied. Names that are
    /// held on equally many nodes are shuffled, so that different processes try different names.
    async fn inspect(&self) -> FreeNames {
        let (nodes, names, quorum) =
            (&self.manager.nodes, &self.params.resources, quorum(self.manager.nodes.len()));
        let timeout = self.time_left().map_or(self.node_timeout, |left| left.min(self.node_timeout));
        let mut inspection = Inspection::new(nodes, names, timeout);
        (0..nodes.len()).for_each(|node| inspection.add(node, false));
        let (mut held, mut replied) = (vec![0; names.iter().len()], 0);
        while replied < quorum
            && let Some((_, states)) = inspection.next().await
        {
            let states = states.unwrap_or_default();
            replied += usize::from(!states.is_empty());
            for (held, state) in held.iter_mut().zip(&states) {
                *held += usize::from(*state != KeyState::Free);
            }
        }
        let mut free: Vec<_> = held.into_iter().zip(names).filter(|(held, _)| *held < quorum).collect();
        nodes.with_entropy(|rng| free.shuffle(rng));
        free.sort_by_key(|(held, _)| Reverse(*held));
        FreeNames {
            free: free.into_iter().map(|(_, name)| name.into()).collect(),
            is_reliable: replied >= quorum,
        }
    }
}

/// How long to wait before watching a name again that is free on the nodes but reserved by another call.
const RESERVED_NAME_PAUSE: Duration = Duration::from_millis(10);
