//! Acquires any one of several names, for `lock_any` and semaphores.
//!
//! Each name is tried as an ordinary lock, so this is as safe as any other lock. The work here is to find a
//! free name with few requests, and to keep all names in use when many calls are waiting:
//!
//! * While no call is waiting, a call tries a random name. This usually succeeds in one round trip.
//! * Otherwise the calls wait in line. The first call inspects all names with one request per node, and
//!   leaves the list of free names for the calls behind it. If none is free, it waits for a release
//!   notification.
//! * A call passes the turn on as soon as it has picked a name, so free names are acquired concurrently. If
//!   its attempt fails, it looks for another name, and returns to its position in the line if there is none.

use std::{
    cmp::Reverse,
    future::ready,
    time::{Duration, Instant},
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use rand::{RngExt as _, seq::SliceRandom as _};

use crate::{
    acquire_params::Terms,
    backend::inspect::KeyState,
    error::{Error, LostRound},
    lock::Lock,
    manager::Manager,
    queue::{Finding, GRACE, Ticket, reservations::Reservation},
    redlock::acquire::acquire,
    resources::Resources,
    round::inspection::Inspection,
    rules::{backoff::Rivals, quorum::quorum},
    waiting::{Waiting, attempts::Attempts, release_watch::Reports},
};

/// Tries the names until the call acquires one of them or runs out of retries.
pub(crate) async fn acquire_one_of(manager: &Manager, terms: &Terms) -> Result<Lock, Error> {
    let nodes = &manager.nodes;
    let ticket = manager.waiters.ticket(&terms.resources, terms.fenced).for_any_name();
    let mut waiting = Waiting::new(nodes, terms, ticket);
    let Attempts { node_timeout, give_up, .. } = waiting.attempts;
    let mut search = Search { manager, terms, node_timeout, give_up, attempts: 0 };
    let mut first = None;
    let is_behind = terms.is_queued() && waiting.ticket.join(waiting.begun, node_timeout);
    if is_behind && waiting.has_delay() {
        waiting.wait(search.until_one_is_free(&mut first)).await?;
    } else if !is_behind && terms.retry.allows_attempt_after(1) {
        // A call with only one attempt must not spend it on a guess.
        first = search.guess();
    }
    let mut searches: u32 = 0;
    loop {
        let lost = match search.run(first.take(), &mut waiting.ticket).await {
            Err(lost @ (Error::Contended(_) | Error::NoQuorum(_))) => lost,
            decided => return decided,
        };
        let (are_held, now) = (matches!(lost, Error::Contended(_)), nodes.now());
        if terms.is_queued() && !waiting.ticket.is_queued() {
            waiting.ticket.join(now, node_timeout);
        }
        if are_held {
            waiting.attempts.learn(now - waiting.begun);
            waiting.ticket.tried(now, now - waiting.begun);
            waiting.ticket.set_finding(Finding::Held);
        } else if search.is_out_of_time() && waiting.ticket.known_refusal().is_some() {
            // The call's timeout cut the search short, which shows nothing about the nodes.
            return Err(search.held());
        } else {
            waiting.ticket.set_finding(Finding::Unknown);
        }
        // A search that finds every name held makes no attempt, but it still counts towards `max_attempts`.
        searches = searches.saturating_add(1);
        if !terms.retry.allows_attempt_after(searches.max(search.attempts)) || !waiting.has_delay() {
            return Err(lost);
        }
        waiting.attempts.delays.grow(true);
        // If too few nodes replied, the names may be free already, and a notification would only cause a busy loop.
        let waited = waiting.wait(async { are_held && search.until_one_is_free(&mut first).await }).await;
        if let Err(known) = waited {
            return Err(if are_held { lost } else { known });
        }
    }
}

/// A name that a call is about to try.
struct Candidate<'a> {
    name: Resources,
    _reservation: Option<Reservation<'a>>,
}

/// The state of one call's search for a free name.
struct Search<'a> {
    manager: &'a Manager,
    terms: &'a Terms,
    /// How long a node may take to reply.
    node_timeout: Duration,
    /// When the call has to end, if it has a timeout.
    give_up: Option<Instant>,
    /// How many attempts the call has made.
    attempts: u32,
}

/// The result of inspecting all names.
struct FreeNames {
    /// The names that may be free, with the most promising name last.
    free: Vec<Resources>,
    /// Whether a quorum of the nodes replied. If not, only attempts can show whether the names are held.
    is_reliable: bool,
}

impl<'a> Search<'a> {
    /// Picks a random name that this lock manager is neither holding nor trying.
    fn guess(&self) -> Option<Candidate<'a>> {
        let names = self.terms.resources.as_slice();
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

    /// Waits until a name may be free, and reserves it as `found`. Returns `false` if too few nodes send
    /// notifications.
    async fn until_one_is_free(&self, found: &mut Option<Candidate<'a>>) -> bool {
        let nodes = &self.manager.nodes;
        let until_free = |name: Resources| async move {
            let reports = Reports::new(nodes, &name, self.terms.fenced);
            // Among many names, some are being extended at any time, so a change does not imply a release.
            while reports.until_free(&[], &mut Rivals::default(), false).await {
                if let Some(candidate) = self.reserve(name.clone()) {
                    return Some(candidate);
                }
                // Another call has picked this name, but its attempt has not reached the nodes yet.
                nodes.runtime().sleep(RESERVED_NAME_PAUSE).await;
            }
            None
        };
        let watching: FuturesUnordered<_> =
            self.terms.resources.iter().map(Resources::from).map(until_free).collect();
        *found = watching.filter_map(ready).next().await;
        found.is_some()
    }

    /// Tries one promising name, and then every other name that may be free.
    async fn run(&mut self, mut first: Option<Candidate<'a>>, ticket: &mut Ticket) -> Result<Lock, Error> {
        let mut inspected = None;
        if first.is_none() && ticket.is_queued() {
            first = self.take_listed_name(ticket);
        }
        if first.is_none() && ticket.is_queued() {
            match self.inspect().await {
                FreeNames { free, is_reliable: true } => {
                    ticket.free_names(|listed| *listed = free);
                    first = Some(self.take_listed_name(ticket).ok_or_else(|| self.held())?);
                }
                unreliable => inspected = Some(unreliable),
            }
        }
        let (mut lost, mut tried) = (None, None);
        if let Some(candidate) = first {
            ticket.step_aside();
            tried = Some(candidate.name.clone());
            if let Some(lock) = self.try_one(candidate, &mut lost).await? {
                return Ok(lock);
            }
            // Other clients are taking names too, so the list is out of date.
            ticket.free_names(Vec::clear);
        }
        if lost.is_none() || self.may_continue() {
            let FreeNames { free, is_reliable } = match inspected {
                Some(inspected) => inspected,
                None => self.inspect().await,
            };
            for name in free.into_iter().rev().filter(|name| Some(name) != tried.as_ref()) {
                if lost.is_some() && !self.may_continue() {
                    break;
                }
                let candidate = if is_reliable {
                    self.reserve(name)
                } else {
                    Some(Candidate { name, _reservation: None })
                };
                if let Some(candidate) = candidate
                    && let Some(lock) = self.try_one(candidate, &mut lost).await?
                {
                    return Ok(lock);
                }
            }
        }
        Err(lost.unwrap_or_else(|| self.held()))
    }

    /// Takes the next name from the list of free names that the calls in this line share.
    fn take_listed_name(&self, ticket: &Ticket) -> Option<Candidate<'a>> {
        std::iter::from_fn(|| ticket.free_names(Vec::pop)).find_map(|name| self.reserve(name))
    }

    fn may_continue(&self) -> bool {
        !self.is_out_of_time() && self.terms.retry.allows_attempt_after(self.attempts)
    }

    fn is_out_of_time(&self) -> bool {
        self.left().is_some_and(|left| left.is_zero())
    }

    fn left(&self) -> Option<Duration> {
        self.give_up.map(|give_up| give_up.saturating_duration_since(self.manager.nodes.now()))
    }

    /// Returns the error for a search that found every name held without making an attempt.
    fn held(&self) -> Error {
        LostRound { attempts: self.attempts, ..LostRound::behind_others() }
            .into_acquire_error(&self.terms.resources)
    }

    /// Tries one name. If another name may still succeed, this returns `None` and records the error in `lost`.
    async fn try_one(
        &mut self,
        candidate: Candidate<'_>,
        lost: &mut Option<Error>,
    ) -> Result<Option<Lock>, Error> {
        let error = match acquire(self.manager, &self.terms.once(&candidate.name, self.attempts, self.left()))
            .await
        {
            Ok(lock) => return Ok(Some(lock.after(self.attempts))),
            Err(error) => error.of_one_among(&self.terms.resources, self.attempts),
        };
        self.attempts = error.report().map_or(self.attempts, |report| report.attempts);
        match (&*lost, &error) {
            // A name that can never be locked, because its key has another type, must not hide that the others are held.
            (Some(Error::Contended(_)), Error::Rejected(_)) => {}
            (_, Error::Contended(_) | Error::Rejected(_)) => *lost = Some(error),
            _ => return Err(error),
        }
        Ok(None)
    }

    /// Asks the nodes which names are free, and waits for the first quorum of replies. Names that are equally
    /// promising are in random order, so that different processes try different names.
    async fn inspect(&self) -> FreeNames {
        let (nodes, names, quorum) =
            (&self.manager.nodes, &self.terms.resources, quorum(self.manager.nodes.len()));
        let timeout = self.left().map_or(self.node_timeout, |left| left.min(self.node_timeout));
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
