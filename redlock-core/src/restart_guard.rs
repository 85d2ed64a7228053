//! The default restart guard, which makes a server wait after it starts, because it may have lost locks.
//!
//! `history` follows the server processes behind one node, and `local_sign` lets the clients on one machine
//! tell one another about a restart. From those facts, `rules` decides whether a server waits, and `length`
//! for how long. `uptime` notices the restart of a server that keeps its ID. The last three modules do no
//! I/O.

pub(crate) mod history;
pub(crate) mod length;
mod local_sign;
pub(crate) mod rules;
pub(crate) mod uptime;
