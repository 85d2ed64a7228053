//! Lets the `lock_any` and semaphore calls in a wait queue share one list of free names.
//!
//! The first call asks the nodes which names are free, and later calls reuse the list. [`FreeNameList`] knows
//! only what the first call saw. It does not know whether a name is still free, or whether a call has
//! reserved it.

use super::{Ticket, key::Kind};
use crate::resources::Resources;

/// The names that were free when a call last read their state from the nodes, and that no call has tried
/// since. Other kinds of queue do not use the list.
#[derive(Default)]
pub(super) struct FreeNameList(Vec<Resources>);

impl Ticket {
    /// Assigns a new ticket to the queue of `lock_any` calls, which need only one of its names.
    pub(crate) fn for_any_name(mut self) -> Self {
        self.queue_key = self.queue_key.with_kind(Kind::AnyName);
        self
    }

    /// Runs `change` on the list of free names that the `lock_any` calls in this queue share.
    pub(crate) fn free_names<T>(&self, change: impl FnOnce(&mut Vec<Resources>) -> T) -> T {
        self.with_queue(|queue| change(&mut queue.free_names.0))
    }
}
