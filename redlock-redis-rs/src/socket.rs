//! Chooses the TCP options for all connections of the adapter.
//!
//! The options make a connection send without delay and notice a dead server within seconds. They also keep
//! the kernel from delivering stale requests after a network partition.

use std::time::Duration;

use redis::io::tcp::{TcpSettings, socket2::TcpKeepalive};

/// Returns `settings` with the TCP options that locks need. Keeps any keepalive or user timeout that the
/// caller has already set.
pub(crate) fn with_lock_options(settings: &TcpSettings) -> TcpSettings {
    // Disable Nagle's algorithm. Requests are small and the client waits for their replies, so holding them
    // back for more data would only add latency.
    let mut settings = settings.clone().set_nodelay(true);
    if settings.keepalive().is_none() {
        let keep_alive = TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL);
        // By default, the kernel waits more than a minute before it repeats an unanswered keepalive probe.
        #[cfg(any(target_os = "linux", target_os = "android", target_os = "macos", windows))]
        let keep_alive = keep_alive.with_interval(KEEPALIVE_INTERVAL);
        settings = settings.set_keepalive(keep_alive);
    }
    // Make the kernel close the connection and discard its data if the server does not acknowledge the data
    // in time. Otherwise the kernel would deliver old acquires when a network partition heals. The client
    // gave up on them long ago, so their keys would block other clients for a whole TTL.
    #[cfg(any(target_os = "linux", target_os = "android", target_os = "fuchsia"))]
    if settings.user_timeout().is_none() {
        settings = settings.set_user_timeout(USER_TIMEOUT);
    }
    settings
}

/// The idle time before the first TCP keepalive probe, and the interval between probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// How long the server's host may leave data or keepalive probes unacknowledged before the kernel closes the
/// connection (`TCP_USER_TIMEOUT`). This is long enough to tolerate one lost probe.
#[cfg(any(target_os = "linux", target_os = "android", target_os = "fuchsia"))]
const USER_TIMEOUT: Duration = Duration::from_millis(2_500);
