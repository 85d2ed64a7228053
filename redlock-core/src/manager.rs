//! What the clones of a lock manager share.

use std::sync::Arc;

use crate::{
    queue::{Waiters, reservations::Reservations},
    round::nodes::Nodes,
};

pub(crate) struct Manager {
    pub(crate) nodes: Arc<Nodes>,
    /// The calls of this process that want the same names.
    pub(crate) waiters: Arc<Waiters>,
    /// The names that calls for any one of several names are trying right now.
    pub(crate) reservations: Reservations,
}

impl Manager {
    pub(crate) fn new(nodes: Nodes) -> Self {
        Self { nodes: Arc::new(nodes), waiters: Arc::default(), reservations: Reservations::default() }
    }
}
