//! Connects a [`Watcher`] to a client library, so that a node can receive release notifications. The adapter
//! supplies a function that opens a RESP3 connection. This module sends `CLIENT TRACKING ON` over each new
//! connection, and then reads keys with `GET` whenever the watcher requests it.

use std::{fmt, sync::Arc, time::Duration};

use redlock_core::{BackendError, BackendErrorKind, BoxFuture};

use crate::{
    client::ClientConnection,
    command::Command,
    error::{classify, classify_setup},
    reply::{Reply, Value},
    watcher::{Reports, TrackedConnection, Watcher},
};

/// The settings that let a [`Node`](crate::Node) receive release notifications from its server.
///
/// The node watches keys over a dedicated RESP3 connection, and sends `CLIENT TRACKING ON` itself. The
/// server then sends an invalidation message whenever a watched key changes.
///
/// Each tracked key takes about 100 bytes on the server, outlives its client, and counts towards `maxmemory`.
/// Keep `tracking-table-max-keys` (1,000,000 by default) above the number of cached keys plus awaited locks,
/// because a full table causes false notifications.
#[derive(Clone)]
#[allow(clippy::exhaustive_structs, reason = "an adapter must set every field")]
pub struct Tracking<C> {
    /// Opens and authenticates a RESP3 connection, and forwards the server's push messages to the given
    /// [`Reports`].
    ///
    /// If the server closes the connection during setup, mark the error as
    /// [`disconnected`](BackendError::disconnected). The node treats such an error as a refusal, and rejects
    /// watches for 30 s.
    pub connect: Arc<dyn Fn(Reports) -> BoxFuture<Result<C, BackendError>> + Send + Sync>,
    /// The interval at which to poll the watched keys, or `None` to rely on notifications alone.
    ///
    /// Set an interval if the client library can drop push messages.
    pub reread: Option<Duration>,
}

impl<C: ClientConnection> Tracking<C> {
    /// Creates a watcher that opens its connections with these settings and enables tracking on each of them.
    pub(crate) fn watcher(&self) -> Watcher {
        let connect = self.connect.clone();
        let connect_and_track =
            move |reports| -> BoxFuture<Result<Arc<dyn TrackedConnection>, BackendError>> {
                let connecting = connect(reports);
                Box::pin(async move {
                    let connection = TrackingAdapter(connecting.await.map_err(reject_if_disconnected)?);
                    connection.enable_tracking().await?;
                    Ok(Arc::new(connection) as _)
                })
            };
        match self.reread {
            Some(interval) => Watcher::rereading(interval, connect_and_track),
            None => Watcher::new(connect_and_track),
        }
    }
}

impl<C> fmt::Debug for Tracking<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tracking").field("reread", &self.reread).finish_non_exhaustive()
    }
}

/// A wrapper that implements [`TrackedConnection`] for a client library's connection.
struct TrackingAdapter<C>(C);

impl<C: ClientConnection> TrackingAdapter<C> {
    /// Sends `CLIENT TRACKING ON`. In this default tracking mode, the server sends one invalidation message
    /// for each key that the connection has read, when that key next changes.
    async fn enable_tracking(&self) -> Result<(), BackendError> {
        match self
            .0
            .clone()
            .send(C::pack(&Command::enable_tracking()), REPLY_TIMEOUT)
            .await
            .map_err(reject_if_disconnected)?
        {
            Value::Error(line) => Err(classify_setup(&line).into()),
            _ => Ok(()),
        }
    }
}

impl<C: ClientConnection> TrackedConnection for TrackingAdapter<C> {
    fn is_free(&self, name: Arc<str>) -> BoxFuture<Result<bool, BackendError>> {
        let mut connection = self.0.clone();
        Box::pin(async move {
            let packed = C::pack(&Command::get(&name.into()));
            is_free(connection.send(packed, REPLY_TIMEOUT).await?)
        })
    }
}

/// Interprets the reply to `GET`, and returns `true` if the key does not exist.
fn is_free(reply: Value) -> Result<bool, BackendError> {
    match reply {
        Value::Nil => Ok(true),
        Value::Text(_) => Ok(false),
        // The key exists but is not a string, which also prevents a client from acquiring the lock.
        Value::Error(line) if line.starts_with("WRONGTYPE") => Ok(false),
        Value::Error(line) => Err(classify(&line).into()),
        _ => Err(Reply::unexpected()),
    }
}

/// Turns a disconnect during connection setup into a `Rejected` error, and returns other errors unchanged.
///
/// A server or proxy that accepts a connection but closes it during setup is refusing to provide
/// notifications. The `Rejected` kind makes the watcher pause instead of reconnecting for every watch.
fn reject_if_disconnected(error: BackendError) -> BackendError {
    if error.is_disconnected() {
        let message = "the server closed the connection for release notifications during setup";
        return BackendError::new(BackendErrorKind::Rejected, message).caused_by(&error);
    }
    error
}

/// The longest time to wait for the reply to `CLIENT TRACKING ON` or `GET`.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_counts_as_free_only_if_the_get_command_returns_nil() {
        let error = |line: &str| Value::Error(line.to_owned());
        for (reply, expected) in [
            (Value::Nil, Ok(true)),
            (Value::Text(vec![0xff]), Ok(false)),
            (error("WRONGTYPE Operation against a key"), Ok(false)),
            (error("NOPERM no permissions"), Err(BackendErrorKind::Rejected)),
            (error("LOADING Redis is loading"), Err(BackendErrorKind::Transient)),
            (Value::Other, Err(BackendErrorKind::Indeterminate)),
            (Value::Number(0), Err(BackendErrorKind::Indeterminate)),
        ] {
            assert_eq!(is_free(reply.clone()).map_err(|error| error.kind()), expected, "{reply:?}");
        }
    }

    #[test]
    fn disconnect_during_tracking_setup_counts_as_a_rejection() {
        let failed = BackendError::new(BackendErrorKind::Indeterminate, "connection failed");
        assert_eq!(reject_if_disconnected(failed.clone()).kind(), BackendErrorKind::Indeterminate);
        assert_eq!(reject_if_disconnected(failed.disconnected()).kind(), BackendErrorKind::Rejected);
    }
}
