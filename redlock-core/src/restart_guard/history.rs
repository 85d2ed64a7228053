//! Keeps track of which server process replies through a node, and collects the facts from which
//! `restart_guard/rules.rs` decides whether that server must wait.
//!
//! After a failover, the wait is counted from the old server's last reply to a request other than an unlock.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Instant,
};

use crate::{
    backend::{Answer, Uptime, local_address::LocalAddress},
    restart_guard::{
        local_sign::{Sign, shows_another_server},
        rules::{Lifetime, Location, ServerHistory},
        uptime::UptimeReading,
    },
};

/// The history of one node's servers, shared by all requests to that node.
#[derive(Debug)]
pub struct Voter(Mutex<State>);

#[derive(Debug)]
struct State {
    history: ServerHistory,
    /// Tells the other clients on this machine the ID of the node's first server, if that server is local.
    sign: Option<Sign>,
    is_withdrawn: bool,
}

impl Voter {
    /// Creates the voter for one node of a lock manager that has `node_count` nodes.
    #[must_use]
    pub fn new(node_count: usize) -> Self {
        Self(Mutex::new(State { history: ServerHistory::new(node_count), sign: None, is_withdrawn: false }))
    }

    /// Records that the node has just sent `answer`, for a request that was `sent` at this time. Returns
    /// `None` if the uptime is pending, or if the server has no ID and need not wait.
    ///
    /// This method does not read the clock if the same server process sent the previous reply.
    pub fn observe<T>(
        &self,
        answer: &Answer<T>,
        sent: Instant,
        now: impl Fn() -> Instant,
    ) -> Option<Arc<Lifetime>> {
        if answer.uptime == Uptime::Pending {
            return None;
        }
        let (server, reading) =
            (answer.server.as_ref(), UptimeReading { uptime: answer.uptime.at_least(), sent });
        let mut state = self.state();
        if let Some(known) = server.and_then(|server| state.history.recognize(server, reading, &now)) {
            return Some(known);
        }
        let identity = server.and_then(|server| server.local_address.zip(server.id.clone()));
        if let Some((address, id)) = &identity
            && !(state.history.has_identified_a_server() || state.is_withdrawn)
        {
            state.sign = Sign::post(*address, id);
        }
        let locate = || identity.map_or(Location::Local, |(address, id)| locate(address, &id));
        state.history.record(server, locate, reading, now())
    }

    /// Stops telling the other clients on this machine about the node's server, now and in the future.
    pub fn withdraw(&self) {
        let mut state = self.state();
        (state.sign, state.is_withdrawn) = (None, true);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Reads the other clients' signs, to find out whether the local server with this `id` has replaced another
/// server. If the signs cannot be read, the server does not count as local.
fn locate(address: LocalAddress, id: &str) -> Location {
    match shows_another_server(address, id) {
        Some(true) => Location::LocalReplacement,
        Some(false) => Location::Local,
        None => Location::Remote,
    }
}
