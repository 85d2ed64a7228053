//! Keeps the concurrent `lock_any` and semaphore calls of one lock manager from trying the same name.
//!
//! A call reserves a name in a local table before it sends its attempt, and other calls skip reserved names.
//! A reservation only avoids wasted attempts. Mutual exclusion does not depend on it.

use std::{
    collections::HashMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Instant,
};

/// The names that have an attempt in flight, each with the time when its reservation expires. Reservations
/// expire so that a call that is no longer polled cannot block a name.
#[derive(Default)]
pub(crate) struct Reservations(Mutex<HashMap<String, Instant>>);

impl Reservations {
    /// Reserves a name until the returned value is dropped or `until` has passed. Returns `None` if it is
    /// already reserved.
    pub(crate) fn reserve(&self, name: &str, now: Instant, until: Instant) -> Option<Reservation<'_>> {
        let mut names = self.names();
        if names.get(name).is_some_and(|until| now < *until) {
            return None;
        }
        names.insert(name.to_owned(), until);
        Some(Reservation { reservations: self, name: name.to_owned(), until })
    }

    fn names(&self) -> MutexGuard<'_, HashMap<String, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A reserved name. Dropping it ends the reservation.
pub(crate) struct Reservation<'a> {
    reservations: &'a Reservations,
    name: String,
    until: Instant,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let mut names = self.reservations.names();
        // If this reservation has expired, another call may have reserved the name since.
        if names.get(&self.name) == Some(&self.until) {
            names.remove(&self.name);
        }
    }
}
