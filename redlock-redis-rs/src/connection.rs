//! The connections of redis-rs, as the core uses them.

use std::{convert::Infallible, fmt, pin::pin, sync::Arc, time::Duration};

use redis::{
    Cmd, Pipeline, RedisFuture, RedisResult, Value,
    aio::{ConnectionLike, MultiplexedConnection},
};
use redlock_core::{
    BackendError, Runtime,
    redis::{self as server, ClientConnection, Command},
};

#[cfg(feature = "cluster")]
use crate::ordered_cluster::{self, Queued};
use crate::{
    error::{classify, error_line},
    packed::Packed,
    runtime::{runtime, unconstrained},
};

/// A connection to a node.
#[derive(Clone)]
pub(crate) enum Connection<C> {
    /// One of redis-rs' own.
    Server(MultiplexedConnection),
    #[cfg(feature = "cluster")]
    Cluster(Queued),
    /// One of the user's.
    Given(C),
}

impl<C: ConnectionLike + Clone + Send + Sync + 'static> ClientConnection for Connection<C> {
    type Packed = Packed;

    fn pack(command: &Command<'_>) -> Packed {
        Packed::new(command)
    }

    async fn send(&mut self, packed: Packed, _: Duration) -> Result<server::Value, BackendError> {
        let reply = match self {
            // Pinned here, as it is too large to be moved.
            Self::Server(connection) => {
                unconstrained(pin!(connection.send_packed_command(&packed.command))).await
            }
            #[cfg(feature = "cluster")]
            Self::Cluster(connection) => {
                let reply = unconstrained(connection.send(*packed.command)).await;
                return self.read(reply);
            }
            Self::Given(connection) => unconstrained(connection.req_packed_command(&packed.command)).await,
        };
        packed.recycle();
        match reply {
            Ok(Value::Nil) => Ok(server::Value::Nil),
            Ok(Value::Int(number)) => Ok(server::Value::Number(number)),
            reply => self.read(reply),
        }
    }

    fn runtime() -> Option<Arc<dyn Runtime>> {
        runtime()
    }

    fn is_closed(&self) -> bool {
        match self {
            #[cfg(feature = "cluster")]
            Self::Cluster(connection) => connection.is_closed(),
            Self::Server(_) | Self::Given(_) => false,
        }
    }
}

impl<C> Connection<C> {
    /// Reads any reply. It is cold, as `send` itself reads those to a lock and an unlock: nil and numbers.
    #[cold]
    fn read(&self, reply: RedisResult<Value>) -> Result<server::Value, BackendError> {
        let error = match reply.and_then(Value::extract_error) {
            Ok(reply) => return Ok(to_value(reply)),
            Err(error) => error,
        };
        if let Some(line) = error_line(&error) {
            return Ok(server::Value::Error(line));
        }
        let is_over = match self {
            #[cfg(feature = "cluster")]
            Self::Cluster(_) => ordered_cluster::has_ended(&error),
            _ => error.is_unrecoverable_error(),
        };
        let error = classify(error);
        Err(if is_over { error.disconnected() } else { error })
    }
}

fn to_value(reply: Value) -> server::Value {
    match reply {
        Value::Nil => server::Value::Nil,
        Value::Int(number) => server::Value::Number(number),
        Value::BulkString(text) => server::Value::Text(text),
        // `INFO`, in RESP3.
        Value::VerbatimString { text, .. } => server::Value::Text(text.into_bytes()),
        Value::Array(values) => server::Value::Array(values.into_iter().map(to_value).collect()),
        Value::Attribute { data, .. } => to_value(*data),
        _ => server::Value::Other,
    }
}

impl fmt::Debug for LazyConnection {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.never {}
    }
}

/// Marks a [`RedisBackend`](crate::RedisBackend) that opens its own connections.
///
/// This type is the default type parameter of `RedisBackend`, so you rarely need to name it. It has no values
/// and cannot be constructed.
#[derive(Clone)]
pub struct LazyConnection {
    never: Infallible,
}

impl ConnectionLike for LazyConnection {
    fn req_packed_command<'a>(&'a mut self, _: &'a Cmd) -> RedisFuture<'a, Value> {
        match self.never {}
    }

    fn req_packed_commands<'a>(
        &'a mut self,
        _: &'a Pipeline,
        _: usize,
        _: usize,
    ) -> RedisFuture<'a, Vec<Value>> {
        match self.never {}
    }

    fn get_db(&self) -> i64 {
        match self.never {}
    }
}
