//! Deprecated parts of the `redis` module, which remain so that released programs keep compiling.
//!
//! [`Node`](super::Node) has replaced all of them, and nothing else in the library uses them. They are hidden
//! from the documentation, and they get no new features.
#![allow(deprecated, reason = "the deprecated items use each other")]

mod dialect;
#[cfg(feature = "tokio")]
mod resp;
pub(super) mod server_probe;
#[cfg(feature = "tokio")]
pub(super) mod tcp;
