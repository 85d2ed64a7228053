//! Limits the memory that a caller-managed client uses for requests that its server does not answer.
//!
//! fred keeps a request until the reply arrives or the connection closes, even after the request's timeout.
//! A node that owns its connection frees that memory by replacing the connection. A node cannot close the
//! caller's connection, so it stops sending instead, until the server has caught up.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use bytes::Bytes;
use fred::{types::Value, util::redis_keyslot};
use redlock_core::{BackendError, BackendErrorKind};

/// The requests that have timed out, but that fred still keeps. Clones share the count.
#[derive(Clone, Default)]
pub(crate) struct Backlog(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    total: usize,
    /// The number of requests in each hash slot. A standalone server has only the slot 0.
    slots: BTreeMap<u16, usize>,
    /// While the backlog is full, this is when the last probe was sent, and the pause before the next one.
    probe: Option<(Instant, Duration)>,
}

/// A request whose reply is still wanted. Once this is dropped, the request is part of the backlog until
/// fred drops it too.
pub(crate) struct Awaited(Arc<Request>);

struct Request {
    backlog: Backlog,
    slot: u16,
    key: Bytes,
}

/// Owns the bytes of a request's key, which is how the backlog learns that fred has dropped the request.
struct KeyOwner(Arc<Request>);

impl Backlog {
    /// Admits a request, and replaces its `key` with an equal value that tracks how long fred keeps it.
    ///
    /// # Errors
    ///
    /// Fails if the backlog is full. The request must not be sent then.
    pub(crate) fn admit(&self, key: &mut Value, is_cluster: bool) -> Result<Awaited, BackendError> {
        let bytes = key.clone().into_bytes().unwrap_or_default();
        let slot = if is_cluster { redis_keyslot(&bytes) } else { 0 };
        if !self.state().admits(slot, Instant::now()) {
            // The error has the same kind as a timeout, so the server continues to count as unresponsive.
            let message = "request not sent: too many earlier requests to this server are still unanswered";
            return Err(BackendError::new(BackendErrorKind::Indeterminate, message).unsent());
        }
        let request = Arc::new(Request { backlog: self.clone(), slot, key: bytes });
        *key = Value::Bytes(Bytes::from_owner(KeyOwner(request.clone())));
        Ok(Awaited(request))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn admits(&mut self, slot: u16, now: Instant) -> bool {
        // A Cluster's healthy masters have no backlog in their slots, so they remain available.
        if self.total < LIMIT || !self.slots.contains_key(&slot) {
            return true;
        }
        // If the server's host is reset, only a write reveals that the connection is dead. An occasional
        // request is therefore sent as a probe. Doubling the pause limits the probes to 25 in a year.
        let (last, pause) = self.probe.get_or_insert((now, FIRST_PAUSE));
        let is_due = now.saturating_duration_since(*last) >= *pause;
        if is_due {
            (*last, *pause) = (now, pause.saturating_mul(2));
        }
        is_due
    }

    fn add(&mut self, slot: u16) {
        self.total += 1;
        *self.slots.entry(slot).or_default() += 1;
    }

    fn remove(&mut self, slot: u16) {
        self.total -= 1;
        match self.slots.get_mut(&slot) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(self.slots.remove(&slot)),
        }
        if self.total < LIMIT {
            self.probe = None;
        }
    }
}

impl Drop for Awaited {
    fn drop(&mut self) {
        self.0.backlog.state().add(self.0.slot);
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        self.backlog.state().remove(self.slot);
    }
}

impl AsRef<[u8]> for KeyOwner {
    fn as_ref(&self) -> &[u8] {
        &self.0.key
    }
}

/// The size of the backlog at which a node stops sending. Each request takes about 1 kB.
const LIMIT: usize = 1_024;
const FIRST_PAUSE: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_backlog_admits_probes_at_doubling_intervals_in_each_outage() {
        let (mut state, start) = (State::default(), Instant::now());
        for outage in [0, 100] {
            (0..LIMIT).for_each(|_| state.add(0));
            let admits = |second: &u64| state.admits(0, start + Duration::from_secs(outage + second));
            assert_eq!((0..60).filter(admits).collect::<Vec<_>>(), [1, 3, 7, 15, 31]);
            (0..LIMIT).for_each(|_| state.remove(0));
            assert!(state.slots.is_empty());
        }
    }
}
