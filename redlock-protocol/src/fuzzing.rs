//! Exposes the parts of [`Node`](crate::Node) that have their own fuzz targets. This module is compiled only
//! with `--cfg fuzzing`.
#![allow(missing_docs, clippy::must_use_candidate, reason = "only the fuzz targets use this module")]

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

pub use super::{
    dialect::Dialect,
    known_server::KnownServer,
    reply::Reply,
    watcher::{TrackedConnection, Watcher},
};
use crate::{command::Command, info::Report, reply};
use redlock_core::node::{KeyState, ServerInfo};

pub fn accepts(command: &Command<'_>, reply: &Reply) -> bool {
    command.accepts(reply)
}

pub fn key_state(value: Option<&[u8]>, ttl: i64, note: Option<&[u8]>) -> KeyState {
    reply::key_state(value, ttl, note)
}

/// Returns the details in the reply to a probe, and the server's uptime at `now`.
pub fn parse_info(
    reply: &[u8],
    asked: Instant,
    answered: Instant,
    now: Instant,
) -> (Arc<ServerInfo>, Option<Duration>) {
    let report = Report::parse(reply, asked, answered);
    (report.info.clone(), report.facts(now).uptime.at_least())
}
