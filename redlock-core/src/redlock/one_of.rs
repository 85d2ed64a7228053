//! A lock on one of several names. Each is tried as a single lock, so it is as safe as one.

use std::{
    cmp::Reverse,
    future::ready,
    mem,
    time::{Duration, Instant},
};

use futures_util::{
    StreamExt as _,
    future::{Either, select},
    stream::FuturesUnordered,
};
use rand::{RngExt as _, seq::SliceRandom as _};

use crate::{
    backend::inspect::KeyState,
    error::{Error, LostRound},
    lock::Lock,
    manager::Manager,
    redlock::acquire::acquire,
    resources::Resources,
    round::nodes::Nodes,
    rules::{quorum::quorum, rivals::Rivals},
    terms::Terms,
    waiting::{Waiting, attempts::Attempts, reports::Reports},
};

/// Tries the names until one is won. Between its attempts, a call waits until one of them may be free, behind
/// those of the same manager that want one of the same names, too.
pub(crate) async fn acquire_one_of(manager: &Manager, terms: &Terms) -> Result<Lock, Error> {
    let (nodes, names) = (&manager.nodes, &terms.resources);
    // No lock has an empty name. It keeps this line apart from that of a lock on all of the names.
    let line: Resources = names.iter().chain([""]).collect();
    let mut waiting = Waiting::new(nodes, terms, manager.waiters.ticket(&line, terms.fenced));
    let Attempts { node_timeout, give_up, .. } = waiting.attempts;
    let mut search = Search { manager, terms, node_timeout, give_up, attempts: 0 };
    let mut stands_in_line = !terms.retry.is_single() && waiting.ticket.join(waiting.begun, node_timeout);
    let mut next = None;
    if !stands_in_line {
        // Where nobody waits, calls may try at the same time.
        drop(waiting.ticket.take());
        // A call with only one attempt must not spend it on a guess.
        next = terms.retry.allows_attempt_after(1).then(|| search.any());
    } else if waiting.has_delay() {
        waiting.wait(until_one_is_free(nodes, terms, &mut next)).await;
    }
    let mut searches: u32 = 0;
    loop {
        let lost = match search.attempt(next.take()).await {
            Err(lost @ (Error::Contended(_) | Error::NoQuorum(_))) => lost,
            decided => return decided,
        };
        let (are_held, now) = (matches!(lost, Error::Contended(_)), nodes.now());
        if are_held {
            waiting.attempts.learn(now - waiting.begun);
        }
        // A search that finds every name held makes no attempt, but it still counts towards `max_attempts`.
        searches = searches.saturating_add(1);
        if !terms.retry.allows_attempt_after(searches.max(search.attempts)) || !waiting.has_delay() {
            return Err(lost);
        }
        if !mem::replace(&mut stands_in_line, true) {
            waiting.ticket.join(now, node_timeout);
        }
        waiting.attempts.delays.grow(true);
        // Where too few nodes reply, the names may be free, and only time helps.
        waiting.wait(async { are_held && until_one_is_free(nodes, terms, &mut next).await }).await;
    }
}

/// Waits for the first name that may be `free`. Returns `false` if too few nodes can tell.
async fn until_one_is_free(nodes: &Nodes, terms: &Terms, free: &mut Option<Resources>) -> bool {
    let until_free = |name: Resources| async move {
        let reports = Reports::new(nodes, &name, terms.fenced);
        // Of several names, some are extended all the time.
        reports.until_free(&[], &mut Rivals::default(), false).await.then_some(name)
    };
    let watching: FuturesUnordered<_> = terms.resources.iter().map(Resources::from).map(until_free).collect();
    *free = watching.filter_map(ready).next().await;
    free.is_some()
}

/// The attempts of one call.
struct Search<'a> {
    manager: &'a Manager,
    terms: &'a Terms,
    /// How long a node may take to reply.
    node_timeout: Duration,
    /// When the call has to end, if it is bounded.
    give_up: Option<Instant>,
    /// How many there have been.
    attempts: u32,
}

impl Search<'_> {
    fn any(&self) -> Resources {
        let names = self.terms.resources.as_slice();
        Resources::from(&names[self.manager.nodes.with_entropy(|rng| rng.random_range(0..names.len()))])
    }

    /// Tries `first`, and then each other name that may be free.
    async fn attempt(&mut self, first: Option<Resources>) -> Result<Lock, Error> {
        let mut lost = None;
        let mut left: Vec<Resources> = first.iter().cloned().collect();
        let mut has_looked = false;
        loop {
            let is_out_of_time = self.left().is_some_and(|left| left.is_zero());
            if (is_out_of_time || !self.terms.retry.allows_attempt_after(self.attempts))
                && let Some(lost) = lost
            {
                return Err(lost);
            }
            let Some(name) = left.pop() else {
                if has_looked {
                    return Err(lost.unwrap_or_else(|| self.held()));
                }
                has_looked = true;
                left = self.free().await;
                left.retain(|name| Some(name) != first.as_ref());
                continue;
            };
            let error = match self.try_one(&name).await {
                Err(error @ (Error::Contended(_) | Error::Rejected(_))) => error,
                decided => return decided,
            };
            // One name that no lock can have, as its key is of another type, must not hide that the others
            // are held.
            if !matches!((&lost, &error), (Some(Error::Contended(_)), Error::Rejected(_))) {
                lost = Some(error);
            }
        }
    }

    fn left(&self) -> Option<Duration> {
        self.give_up.map(|give_up| give_up.saturating_duration_since(self.manager.nodes.now()))
    }

    /// The error of a call that had no attempt.
    fn held(&self) -> Error {
        LostRound { attempts: self.attempts, ..LostRound::behind_others() }
            .into_acquire_error(&self.terms.resources)
    }

    /// A single attempt, which decides between calls that try at the same time.
    async fn try_one(&mut self, name: &Resources) -> Result<Lock, Error> {
        let tried = acquire(self.manager, &self.terms.once(name, self.attempts, self.left())).await;
        match tried {
            Ok(lock) => Ok(lock.after(self.attempts)),
            Err(error) => {
                let error = error.of_one_among(&self.terms.resources, self.attempts);
                self.attempts = error.report().map_or(self.attempts, |report| report.attempts);
                Err(error)
            }
        }
    }

    /// The names that a quorum may grant by what the first nodes to reply have there, those last that most of
    /// them call free, and otherwise in random order. A node that cannot tell rules nothing out.
    async fn free(&self) -> Vec<Resources> {
        let (nodes, names, quorum) =
            (&self.manager.nodes, &self.terms.resources, quorum(self.manager.nodes.len()));
        let timeout = self.left().map_or(self.node_timeout, |left| left.min(self.node_timeout));
        let inspect = |node| nodes.get(node).inspect(names, false, timeout);
        let mut inspected: FuturesUnordered<_> = (0..nodes.len()).map(inspect).collect();
        let mut times_up = nodes.runtime().sleep(timeout);
        let (mut held, mut replied) = (vec![0; names.iter().len()], 0);
        while replied < quorum
            && let Either::Left((Some(states), _)) = select(inspected.next(), &mut times_up).await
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
        free.into_iter().map(|(_, name)| name.into()).collect()
    }
}
