//! Keeps track of which server process replies through a node, and collects the facts from which
//! `rules/guard.rs` decides whether that server must wait.
//!
//! After a failover, the wait is counted from the old server's last reply to a request other than an unlock.

use std::{
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    time::{Duration, Instant},
};

use crate::{
    backend::{Answer, BackendError, Uptime, local_address::LocalAddress},
    restart_guard::local_sign::{Sign, shows_another_server},
    rules::{
        admission::{Admission, Sighting},
        guard::{Lifetime, Location, ServerHistory, length::NewLock, uptime::UptimeReading},
    },
};

/// The history of one node's servers, shared by all requests to that node.
#[derive(Debug)]
pub struct Voter {
    state: Mutex<State>,
    /// The location of the node's first server, once a verdict has depended on it. Later servers have
    /// replaced a known server, so their location does not matter.
    location: OnceLock<Location>,
}

#[derive(Debug)]
struct State {
    history: ServerHistory,
    /// The address and the ID of the node's first server, if that server is local.
    first: Option<(LocalAddress, Arc<str>)>,
    /// Tells the other clients on this machine the ID of the node's first server, if that server is local.
    sign: Option<Sign>,
    is_withdrawn: bool,
}

impl Voter {
    /// Creates the voter for one node of a lock manager that has `node_count` nodes.
    #[must_use]
    pub fn new(node_count: usize) -> Self {
        let state =
            State { history: ServerHistory::new(node_count), first: None, sign: None, is_withdrawn: false };
        Self { state: Mutex::new(state), location: OnceLock::new() }
    }

    /// Records that the node has just sent `answer`, for a request that was `sent` at this time. Returns
    /// `None` if the uptime is pending, or if the server has no ID and need not wait.
    ///
    /// This method does not read the clock if the same server process sent the previous reply.
    pub fn observe<T>(
        &self,
        answer: &Answer<T>,
        sent: Instant,
        now: impl FnOnce() -> Instant,
    ) -> Option<Arc<Lifetime>> {
        if answer.uptime == Uptime::Pending {
            return None;
        }
        let (server, reading) =
            (answer.server.as_ref(), UptimeReading { uptime: answer.uptime.at_least(), sent });
        let mut state = self.state();
        if let Some(known) = server.and_then(|server| state.history.recognize(server, reading)) {
            return Some(known);
        }
        if let Some((address, id)) = server.and_then(|server| server.local_address.zip(server.id.clone()))
            && !state.history.has_identified_a_server()
        {
            state.sign = if state.is_withdrawn { None } else { Sign::post(address, &id) };
            state.first = Some((address, id));
        }
        state.history.record(server, reading, now())
    }

    /// Checks whether the server of `sighting` may vote on a new `lock`.
    ///
    /// # Errors
    ///
    /// Returns the reason why the node cannot vote.
    pub fn check_new<T>(
        &self,
        admission: &Admission,
        sighting: &Sighting<'_, T>,
        lock: NewLock,
    ) -> Result<(), BackendError> {
        self.with_location(|location| admission.check_new(sighting, lock, location))
    }

    /// Returns how much longer the default restart guard makes a server wait at `now`, for a new `lock`.
    pub fn wait(
        &self,
        admission: &Admission,
        server: &Lifetime,
        lock: NewLock,
        now: Instant,
    ) -> Option<Duration> {
        self.with_location(|location| {
            admission.wait(server, lock, now, location).map_or(Ok(()), |wait| Err(wait.left))
        })
        .err()
    }

    /// Applies a `rule` that takes the server's location. Reading the signs blocks the thread, so it happens
    /// at most once, and only if the location can change the result.
    fn with_location<E>(&self, rule: impl Fn(Location) -> Result<(), E>) -> Result<(), E> {
        if let Some(location) = self.location.get() {
            return rule(*location);
        }
        match rule(Location::LocalReplacement) {
            Err(_) if rule(Location::Local).is_ok() => rule(*self.location.get_or_init(|| self.locate())),
            worst_case => worst_case,
        }
    }

    /// Reads the other clients' signs, to find out whether the node's first server has replaced another
    /// server. If the signs cannot be read, the server does not count as local.
    fn locate(&self) -> Location {
        let first = self.state().first.clone();
        match first.and_then(|(address, id)| shows_another_server(address, &id)) {
            Some(true) => Location::LocalReplacement,
            Some(false) => Location::Local,
            None => Location::Remote,
        }
    }

    /// Stops telling the other clients on this machine about the node's server, now and in the future.
    pub fn withdraw(&self) {
        let mut state = self.state();
        (state.sign, state.is_withdrawn) = (None, true);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_is_located_only_if_the_verdict_depends_on_its_location() {
        let voter = Voter::new(3);
        for verdict in [Ok(()), Err(())] {
            assert_eq!((voter.with_location(|_| verdict), voter.location.get()), (verdict, None));
        }
        let verdict = voter.with_location(|location| (location == Location::Local).ok_or(()));
        assert_eq!((verdict, voter.location.get()), (Err(()), Some(&Location::Remote)));
    }
}
