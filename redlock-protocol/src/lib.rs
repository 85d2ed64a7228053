#![doc = include_str!("../README.md")]

mod call;
mod client;
mod command;
mod denial;
mod dialect;
mod error;
mod first_reports;
mod futures;
#[cfg(fuzzing)]
pub mod fuzzing;
mod info;
mod known_server;
mod link;
mod native_release;
mod node;
pub mod node_url;
mod probe;
mod reply;
mod reports;
mod scripts;
#[doc(hidden)] // It is public only for the two adapters.
pub mod sentinel;
mod side_key;
mod stamps;
mod tracking;
mod trial;
mod watched_keys;
mod watcher;

pub use self::{
    client::{ClientConnection, Connect, LeadsTo},
    command::{Argument, Command},
    error::{Connection, ServerError, certificate_remedy, classify, classify_setup, refuses_certificate},
    node::Node,
    reply::Value,
    side_key::SideKey,
    tracking::Tracking,
    watcher::Reports,
};
