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

/// Counts the requests that have timed out but that fred still keeps in memory. Clones share the count.
#[derive(Clone, Default)]
pub(crate) struct Backlog(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The number of requests in the backlog, across all hash slots.
    total: usize,
    /// The number of backlogged requests in each hash slot. All requests to a standalone server count as slot
    /// 0.
    slots: BTreeMap<u16, usize>,
    /// The time of the last probe, and the pause before the next probe. A probe is a request that is sent
    /// although the backlog is full. This field is `None` while the backlog has room.
    probe: Option<(Instant, Duration)>,
}

/// A guard that is held while a request's reply is awaited. Dropping the guard adds the request to the
/// backlog, where it stays until fred has dropped the request too.
pub(crate) struct ReplyGuard(Arc<Request>);

/// A request that is shared by its `ReplyGuard` and by fred. It leaves the backlog when both have dropped it.
struct Request {
    backlog: Backlog,
    slot: u16,
    key: Bytes,
}

/// Owns the bytes of the key that is passed to fred. fred drops the key together with the request, which is
/// how the backlog learns that the request's memory has been freed.
struct KeyOwner(Arc<Request>);

impl Backlog {
    /// Checks that a request may be sent, and replaces its `key` with an equal value that reveals when fred
    /// drops the request.
    ///
    /// # Errors
    ///
    /// Returns an error if the backlog is full. The caller must not send the request in that case.
    pub(crate) fn admit(&self, key: &mut Value, is_cluster: bool) -> Result<ReplyGuard, BackendError> {
        let bytes = key.clone().into_bytes().unwrap_or_default();
        let slot = if is_cluster { redis_keyslot(&bytes) } else { 0 };
        if !self.state().admits(slot, Instant::now()) {
            // The error has the same kind as a timeout, so the server continues to count as unresponsive.
            let message = "request not sent: too many earlier requests to this server are still unanswered";
            return Err(BackendError::new(BackendErrorKind::Indeterminate, message).unsent());
        }
        let request = Arc::new(Request { backlog: self.clone(), slot, key: bytes });
        *key = Value::Bytes(Bytes::from_owner(KeyOwner(request.clone())));
        Ok(ReplyGuard(request))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Returns whether a request for `slot` may be sent at the time `now`.
    fn admits(&mut self, slot: u16, now: Instant) -> bool {
        // Even a full backlog blocks only the slots that have unanswered requests, so that the healthy
        // primaries of a Cluster remain available.
        if self.total < LIMIT || !self.slots.contains_key(&slot) {
            return true;
        }
        // If the server's host has rebooted, the client only finds out that the connection is dead by writing
        // to it. Let an occasional request through as a probe. The pause doubles each time, so that the
        // probes add at most 25 requests to the backlog in a year.
        let (last, pause) = self.probe.get_or_insert((now, FIRST_PROBE_PAUSE));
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

impl Drop for ReplyGuard {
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
/// How long a node with a full backlog waits before it sends the first probe.
const FIRST_PROBE_PAUSE: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_backlog_lets_one_request_through_at_doubling_intervals_in_each_outage() {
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
