//! The protocol of Redis and Valkey, for authors of a backend over a client of their own.
//!
//! [`Node`] is all of a [`LockBackend`](crate::LockBackend) over a client library that connects and sends:
//! implement [`ClientConnection`]. It is made of these parts, which also serve alone:
//!
//! * [`Dialect`] runs an acquire or a release by a script, or by native commands for a user who may not run
//!   any. Any other request is a [`Command`] that the backend sends once. It turns each reply into a
//!   [`Reply`], which has the [vote](Reply::vote), or for a fenced request the [counter](Reply::fenced); for
//!   an inspection see [`key_state`].
//! * [`SideKey`] is where the counters for fencing tokens are, and the notes of holders. These requests are
//!   scripts, too, as both keys are read or changed at one instant. A user of the server needs the
//!   permission for both keys, and for fencing tokens that for `TIME`.
//! * [`classify`] accepts an error line of a server, without the leading `-`, and returns its meaning for the
//!   vote and for the connection. [`classify_setup`] does so for the replies to a connection's set-up
//!   (`AUTH`, `HELLO`, `SELECT`).
//! * [`ServerProbe`] asks over each connection about the server that it leads to, so that one server
//!   behind two nodes has one vote, and one that has just restarted none.
//! * [`Watcher`] waits for keys to be free, over a connection of its own that the backend makes.
//!
//! The conformance suite (the module `conformance`, behind the feature of this name) checks the resulting
//! backend.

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
