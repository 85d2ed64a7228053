//! Building blocks for a backend that uses another Redis or Valkey client library.
//!
//! You do not need this module if you use the redis-rs or fred adapter.
//!
//! To support a new client library, implement [`ClientConnection`], which sends one command and returns its
//! reply. Then create a [`Node`] for each server. `Node` implements all of
//! [`LockBackend`](crate::LockBackend), including reconnection, fencing tokens and shared locks.
//!
//! Test the result with the conformance suite. It is in the `conformance` module, which requires the Cargo
//! feature of the same name.
//!
//! # Implementing `LockBackend` yourself
//!
//! If `Node` does not fit your client library, you can use its parts separately:
//!
//! * [`Command`] turns a request into a single Redis command, which your backend sends once.
//! * [`Reply`] interprets the server's reply as a [vote](Reply::vote), which grants or refuses the request,
//!   or as a [fencing counter](Reply::fenced). [`key_state`] interprets the reply to [`Command::inspect`].
//! * [`Dialect`] chooses the commands that acquire and release a lock. It uses Lua scripts, and falls back to
//!   native commands if the Redis user may not run scripts.
//! * [`SideKey`] names the extra keys that store a lock's fencing counter, its [note](crate::node::Note) (a
//!   text that describes the holder) and the readers of a shared lock. Requests that need an extra key always
//!   use a script, because they must access the lock's key and the extra key atomically. The Redis user needs
//!   access to both keys, and fencing tokens also require the `TIME` command.
//! * [`classify`] takes an error reply and tells you whether a retry can help and whether to reconnect. Use
//!   [`classify_setup`] for errors from `AUTH`, `HELLO` and `SELECT`.
//! * [`ServerProbe`] finds out which server a connection leads to and how long that server has been running.
//!   The lock manager uses the server's identity to count the server only once if two nodes lead to it. The
//!   uptime is for the restart guard, which ignores the votes of a recently restarted server, because that
//!   server may have lost its locks.
//! * [`Watcher`] uses a dedicated connection to notify waiting calls when a lock is released.

mod call;
mod command;
mod denial;
mod dialect;
mod error;
mod info;
mod known_server;
mod link;
mod node;
pub(crate) mod node_url;
pub(crate) mod reconnect;
mod reply;
#[cfg(feature = "tokio")]
mod resp;
mod scripts;
mod server_probe;
mod side_key;
#[cfg(feature = "tokio")]
mod tcp;
mod tracking;
mod watched_keys;
mod watcher;

#[cfg(feature = "tokio")]
#[doc(hidden)]
#[allow(deprecated, reason = "programs use them")]
pub use self::tcp::{Login, TcpConnection};
pub use self::{
    command::{Argument, Command},
    dialect::Dialect,
    error::{
        Connection, ServerError, certificate_remedy, classify, classify_setup, of_single_server,
        refuses_certificate,
    },
    info::ServerAnswer,
    link::{ClientConnection, Connect, LeadsTo},
    node::Node,
    reply::{Reply, Value, key_state},
    server_probe::ServerProbe,
    side_key::SideKey,
    tracking::Tracking,
    watcher::{Reports, TrackedConnection, Watcher},
};
