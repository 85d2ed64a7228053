//! Asks a Cluster or a caller-managed connection whether its server evicts keys.
//!
//! Such a connection can lead to any server at any time, so the probe reads only the eviction policy and the
//! memory limit. It must not disturb the connection, and so differs from the full probe in three ways:
//!
//! * It starts only after a request has succeeded, so that a hung shard does not get a second command.
//! * It bypasses the link, so that neither an error nor an odd reply can replace the connection.
//! * It runs in its own task, and all requests wait for the same probe. A burst therefore sends only one
//!   probe, and an answer that is too late for its request still serves the next request.

use std::{pin::pin, sync::Arc, time::Duration};

use futures_channel::oneshot;
use futures_util::FutureExt as _;
use redlock_core::Resources;

use crate::{
    client::ClientConnection, command::Command, futures::within, info::ServerAnswer, known_server::now,
    link::Link, reply::Value,
};

/// Probes the server that stores `keys`, unless a probe is already running. Waits for at most `patience`.
pub(crate) async fn refresh<C: ClientConnection>(link: &Arc<Link<C>>, keys: &Resources, patience: Duration) {
    let Some(runtime) = C::runtime() else { return };
    let (server, (finish, finished)) = (link.server(Arc::clone), oneshot::channel());
    let (finished, is_new) = server.join_eviction_probe(finished.shared());
    if is_new {
        let (link, keys, timer) = (link.clone(), keys.clone(), runtime.clone());
        runtime.spawn(Box::pin(async move {
            let sent = now();
            let answer = within(&*timer, TIMEOUT, pin!(ask(&link, &keys))).await;
            server.record_eviction_probe(sent, answer.flatten());
            let _ = finish.send(());
        }));
    }
    within(&*runtime, patience, finished).await;
}

/// Sends the probe, and returns `None` if it fails.
async fn ask<C: ClientConnection>(link: &Link<C>, keys: &Resources) -> Option<ServerAnswer> {
    let (_, mut connection) = link.open_connection(now(), |_| true)?;
    match connection.send(C::pack(&Command::eviction_info(keys)), TIMEOUT).await {
        Ok(Value::Text(text)) => Some(ServerAnswer::parse_eviction(&text, now())),
        _ => None,
    }
}

const TIMEOUT: Duration = Duration::from_secs(2);
