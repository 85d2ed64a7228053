//! Reads the state of keys from several nodes at the same time.
//!
//! `Redlock::inspect`, the search of `lock_any`, the explanation of a refusal and the spreading of a lock all
//! read keys this way. Each of them takes the replies as they arrive, and stops as soon as it knows enough.
//! An inspection casts no votes and writes nothing, so it needs no cleanup when it is dropped.

use std::time::Duration;

use futures_util::{
    StreamExt as _,
    future::{BoxFuture, Either, select},
    stream::FuturesUnordered,
};

use crate::{
    backend::{Answer, BackendError, inspect::KeyState},
    resources::Resources,
    round::nodes::Nodes,
};

/// The position of a node, and the state of each key on it.
type Reply = (usize, Result<Answer<Vec<KeyState>>, BackendError>);

/// A set of requests that read the state of the same keys from several nodes.
pub(crate) struct Inspection<'a> {
    nodes: &'a Nodes,
    keys: &'a Resources,
    timeout: Duration,
    in_flight: FuturesUnordered<BoxFuture<'a, Reply>>,
    /// The timeout for all requests. It starts at the first call to `next` after a request was added.
    timer: Option<BoxFuture<'static, ()>>,
}

impl<'a> Inspection<'a> {
    pub(crate) fn new(nodes: &'a Nodes, keys: &'a Resources, timeout: Duration) -> Self {
        Self { nodes, keys, timeout, in_flight: FuturesUnordered::new(), timer: None }
    }

    /// Adds a request to the node at this position, and restarts the timeout. [`next`](Self::next) sends it.
    pub(crate) fn add(&mut self, node: usize, with_notes: bool) {
        let Self { nodes, keys, timeout, .. } = *self;
        self.in_flight
            .push(Box::pin(async move { (node, nodes.get(node).inspect(keys, with_notes, timeout).await) }));
        self.timer = None;
    }

    /// Waits for the next reply. Returns `None` once all nodes have replied or the timeout has expired.
    pub(crate) async fn next(&mut self) -> Option<Reply> {
        let timer = self.timer.get_or_insert_with(|| self.nodes.runtime().sleep(self.timeout));
        match select(self.in_flight.next(), timer).await {
            Either::Left((reply, _)) => reply,
            Either::Right(_) => None,
        }
    }
}
