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
    link::{ClientConnection, Connect, LeadsTo},
    node::Node,
    reply::Value,
    side_key::SideKey,
    tracking::Tracking,
    watcher::Reports,
};
// These are the parts of `Node`. They stay public for the adapters and for released programs.
#[doc(hidden)]
#[allow(deprecated, reason = "released programs use it")]
pub use self::{compat::server_probe::ServerProbe, info::ServerAnswer};
#[doc(hidden)]
pub use self::{
    dialect::Dialect,
    error::{
        Connection, ServerError, certificate_remedy, classify, classify_setup, of_single_server,
        refuses_certificate,
    },
    reply::{Reply, key_state},
    watcher::{TrackedConnection, Watcher},
};
#[doc(hidden)]
pub use crate::formatting::without_secrets;
