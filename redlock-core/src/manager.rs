//! The state that all clones of a `Redlock` share.
//!
//! Each request keeps the [`Manager`] alive through an `Arc`, and uses it to reach the nodes and to
//! coordinate with the other calls of the same lock manager.

use std::sync::Arc;

use crate::{
    queue::{Waiters, reservations::Reservations},
    round::nodes::Nodes,
    rules::repeats::LateCalls,
};

/// The nodes of a lock manager, and the local state that coordinates its concurrent calls.
pub(crate) struct Manager {
    pub(crate) nodes: Arc<Nodes>,
    /// The wait queues, in which calls that want the same names take turns.
    pub(crate) waiters: Arc<Waiters>,
    /// The names that `lock_any` and semaphore calls are currently trying to acquire.
    pub(crate) reservations: Reservations,
    /// The counts of the calls that were polled too late, which decide how often such calls may repeat.
    pub(crate) late_calls: LateCalls,
}

impl Manager {
    pub(crate) fn new(nodes: Nodes) -> Self {
        Self {
            nodes: Arc::new(nodes),
            waiters: Arc::default(),
            reservations: Reservations::default(),
            late_calls: LateCalls::default(),
        }
    }
}

impl Drop for Manager {
    fn drop(&mut self) {
        self.nodes.remove_user();
    }
}
