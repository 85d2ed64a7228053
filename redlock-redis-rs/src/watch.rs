//! Opens the connection on which a node receives release notifications.
//!
//! The node uses Redis's client-side caching (`CLIENT TRACKING`) to learn when a lock's key changes. The
//! server sends those invalidations as RESP3 push messages, and this module forwards them from redis-rs to
//! the node.

use std::sync::Arc;

use redis::{PushInfo, PushKind, Value};
use redlock_protocol::{Reports, Tracking};

use crate::{
    connection::{Connection, LazyConnection, Location},
    connector::Connector,
    error::{classify, mark_as_setup_error},
};

/// Returns the configuration that the node needs to watch keys on the server of `connector`.
pub(crate) fn tracking(connector: Arc<Connector>) -> Tracking<Connection<LazyConnection>> {
    let connect = move |reports| -> redlock_core::BoxFuture<_> {
        let connector = connector.clone();
        Box::pin(async move {
            let on_push = move |push| {
                forward_push(&reports, &push);
                Ok::<_, ()>(())
            };
            match connector.connect_to_watch(on_push).await {
                Ok(connection) => Ok(Connection::direct(connection, Location::Remote)),
                Err(error) if error.is_connection_dropped() && !error.is_connection_refusal() => {
                    Err(classify(error).disconnected())
                }
                Err(error) => Err(classify(mark_as_setup_error(error))),
            }
        })
    };
    Tracking { connect: Arc::new(connect), reread: None }
}

/// Tells the node which keys a push message invalidates, or that the connection was lost.
fn forward_push(reports: &Reports, push: &PushInfo) {
    match (&push.kind, &push.data[..]) {
        (PushKind::Invalidate, [Value::Array(names)]) => {
            for name in names {
                if let Value::BulkString(name) = name {
                    reports.changed(name);
                }
            }
        }
        // An invalidation without a list of keys means that the database was flushed.
        (PushKind::Invalidate, _) => reports.all_changed(),
        (PushKind::Disconnection, _) => reports.lost(),
        _ => {}
    }
}
