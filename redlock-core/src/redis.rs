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
//! * [`SideKey`] names the extra keys that store a lock's fencing counter, its [note](crate::node::Note) (a
//!   text that describes the holder) and the readers of a shared lock. Requests that need an extra key always
//!   use a script, because they must access the lock's key and the extra key atomically. The Redis user needs
//!   access to both keys, and fencing tokens also require the `TIME` command.
//! * [`classify`] takes an error reply and tells you whether a retry can help and whether to reconnect. Use
//!   [`classify_setup`] for errors from `AUTH`, `HELLO` and `SELECT`.
//! * [`Watcher`] uses a dedicated connection to notify waiting calls when a lock is released.
//!
//! Only `Node` falls back to native commands for a user who may not run scripts (see [`Dialect`]), and finds
//! out the server's identity and uptime.

mod call;
mod command;
mod compat;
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
mod scripts;
mod side_key;
mod tracking;
mod watched_keys;
mod watcher;

#[cfg(feature = "tokio")]
#[doc(hidden)]
#[allow(deprecated, reason = "released programs use them")]
pub use self::compat::tcp::{Login, TcpConnection};
pub use self::{
    command::{Argument, Command},
    dialect::Dialect,
    error::{
        Connection, ServerError, certificate_remedy, classify, classify_setup, of_single_server,
        refuses_certificate,
    },
    link::{ClientConnection, Connect, LeadsTo},
    node::Node,
    reply::{Reply, Value, key_state},
    side_key::SideKey,
    tracking::Tracking,
    watcher::{Reports, TrackedConnection, Watcher},
};
#[doc(hidden)]
#[allow(deprecated, reason = "released programs use it")]
pub use self::{compat::server_probe::ServerProbe, info::ServerAnswer};
pub use crate::formatting::without_secrets;
