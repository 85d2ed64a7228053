//! Watching keys over a connection of a client library.

use std::{fmt, sync::Arc, time::Duration};

use super::{
    command::Command,
    error::{classify, classify_setup},
    link::ClientConnection,
    reply::{Reply, Value},
    watcher::{Reports, TrackedConnection, Watcher},
};
use crate::{
    backend::{BackendError, BackendErrorKind},
    runtime::BoxFuture,
};

/// The settings that let a [`Node`](super::Node) receive release notifications from its server.
///
/// The node watches keys over a dedicated RESP3 connection, and sends `CLIENT TRACKING ON` itself.
/// [`Watcher`] explains how the notifications work.
#[derive(Clone)]
#[allow(clippy::exhaustive_structs, reason = "whoever makes one has to know each field")]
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
    pub(super) fn watcher(&self) -> Watcher {
        let connect = self.connect.clone();
        let tracked = move |reports| -> BoxFuture<Result<Arc<dyn TrackedConnection>, BackendError>> {
            let connecting = connect(reports);
            Box::pin(async move {
                let connection = Tracked(connecting.await.map_err(refused)?);
                connection.turn_on().await?;
                Ok(Arc::new(connection) as _)
            })
        };
        match self.reread {
            Some(every) => Watcher::rereading(every, tracked),
            None => Watcher::new(tracked),
        }
    }
}

impl<C> fmt::Debug for Tracking<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tracking").field("reread", &self.reread).finish_non_exhaustive()
    }
}

struct Tracked<C>(C);

impl<C: ClientConnection> Tracked<C> {
    /// In its default mode the server reports each key that the connection reads, once.
    async fn turn_on(&self) -> Result<(), BackendError> {
        match self.0.clone().send(C::pack(&Command::track()), SILENCE).await.map_err(refused)? {
            Value::Error(line) => Err(classify_setup(&line).into()),
            _ => Ok(()),
        }
    }
}

impl<C: ClientConnection> TrackedConnection for Tracked<C> {
    fn is_free(&self, name: Arc<str>) -> BoxFuture<Result<bool, BackendError>> {
        let mut connection = self.0.clone();
        Box::pin(async move {
            let packed = C::pack(&Command::get(&name.into()));
            is_free(connection.send(packed, SILENCE).await?)
        })
    }
}

fn is_free(reply: Value) -> Result<bool, BackendError> {
    match reply {
        Value::Nil => Ok(true),
        Value::Text(_) => Ok(false),
        // A value of another type is in the way of a lock, too.
        Value::Error(line) if line.starts_with("WRONGTYPE") => Ok(false),
        Value::Error(line) => Err(classify(&line).into()),
        _ => Err(Reply::unexpected()),
    }
}

/// Why there is no connection for watching. A server, or a proxy before it, that accepts a connection and
/// closes it during its set-up has refused that.
fn refused(error: BackendError) -> BackendError {
    if error.is_disconnected() {
        let message = "the server closed the connection for release notifications during setup";
        return BackendError::new(BackendErrorKind::Rejected, message).because_of(&error);
    }
    error
}

/// How long the server may take for a reply.
const SILENCE: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_free_only_when_the_server_says_that_nothing_is_there() {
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
    fn a_connection_that_is_closed_during_its_set_up_is_refused_and_one_that_fails_is_not() {
        let failed = BackendError::new(BackendErrorKind::Indeterminate, "connection failed");
        assert_eq!(refused(failed.clone()).kind(), BackendErrorKind::Indeterminate);
        assert_eq!(refused(failed.disconnected()).kind(), BackendErrorKind::Rejected);
    }
}
