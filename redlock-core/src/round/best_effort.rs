//! Sends the requests that mutual exclusion does not depend on: notes and hold-backs.
//!
//! Each node receives such a request at most once. The caller does not wait for the replies, the replies do
//! not count as votes, and a failed request is not retried.

use std::{future::poll_fn, sync::Arc, task::Poll, time::Duration};

use futures_util::{
    FutureExt as _,
    future::{join_all, select},
};

use crate::{
    resources::Resources,
    round::{node::NodeEntry, nodes::Nodes},
    runtime::{BoxFuture, Origin},
    token::Token,
};

/// Returns a future that runs `request` for each node, until all have finished, `timeout` has passed or their
/// runtime has shut down. Unresponsive nodes are skipped, because requests to them would only pile up.
pub(crate) fn for_each_responsive_node(
    nodes: &Nodes,
    timeout: Duration,
    request: impl Fn(Arc<NodeEntry>) -> BoxFuture<()>,
) -> BoxFuture<()> {
    let mut requests = join_all(nodes.iter().filter(|node| !node.is_unresponsive()).cloned().map(request));
    let (runtime, background) = (nodes.runtime().clone(), nodes.settings().background.clone());
    Box::pin(async move {
        let _background = background;
        let origin = Origin::here();
        let until_moved = poll_fn(|cx| match origin.has_moved() {
            true => Poll::Ready(()),
            false => requests.poll_unpin(cx).map(drop),
        });
        select(until_moved, runtime.sleep(timeout)).await;
    })
}

/// Sends the requests without waiting for their replies.
///
/// The future is polled once before it is spawned, so that the requests keep their order relative to the
/// caller's other requests.
pub(crate) async fn send(nodes: &Nodes, mut requests: BoxFuture<()>) {
    if poll_fn(|cx| Poll::Ready(requests.poll_unpin(cx))).await.is_pending() {
        nodes.runtime().spawn(requests);
    }
}

/// Makes the nodes refuse new readers for `length`, so that a waiting writer has priority. `owner` is the
/// writer's lock token, and a `length` of zero ends that writer's hold-back.
///
/// A hold-back expires by itself, so a writer that crashes does not block readers for good.
pub(crate) async fn hold_back(
    nodes: &Nodes,
    resources: &Resources,
    owner: &Token,
    length: Duration,
    timeout: Duration,
) {
    let requests = for_each_responsive_node(nodes, timeout, |node| {
        let (resources, owner) = (resources.clone(), owner.clone());
        Box::pin(async move { node.hold_back(&resources, &owner, length, timeout).await })
    });
    send(nodes, requests).await;
}
