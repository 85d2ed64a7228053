//! The building blocks of the tests.
//!
//! A test of timing or faults uses a [`Harness`], which runs in-memory nodes on the simulated clock of
//! [`sim_runtime`]. A test of the adapters starts real servers with [`server`], [`cluster`] or [`sentinel`].
//! It can disturb their connections with [`proxy`] or [`netns`], or replace a server with a [`fake`].

pub mod adapter;
mod callers;
pub mod cluster;
pub mod fake;
mod in_memory;
pub mod netns;
pub mod proxy;
pub mod sentinel;
pub mod server;
pub mod sim_runtime;

pub use self::in_memory::*;
