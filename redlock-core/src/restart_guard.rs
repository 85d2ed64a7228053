// Collects the facts from which `rules/guard.rs` decides whether a server must wait after it starts.
//
// `history` follows the server processes behind one node, and `local_sign` lets the clients on one machine
// tell one another about a restart. The module has no public items, and `restart_guard.md` is its public
// documentation.

pub(crate) mod history;
mod local_sign;
