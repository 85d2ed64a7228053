//! Chooses the TCP options for all connections of the adapter.
//!
//! The options make a connection send at once and notice a dead server within seconds. They also keep the kernel
//! from delivering stale requests after a network partition.

use std::time::Duration;

use redis::io::tcp::{TcpSettings, socket2::TcpKeepalive};

/// A client's socket options, with those that a lock needs.
pub(crate) fn for_locks(settings: &TcpSettings) -> TcpSettings {
    // Without delay, since each write is small and nothing follows it before its replies.
    let mut settings = settings.clone().set_nodelay(true);
    if settings.keepalive().is_none() {
        let keep_alive = TcpKeepalive::new().with_time(PROBE);
        // By default, the kernel asks an idle host that has vanished again only after more than a minute.
        #[cfg(any(target_os = "linux", target_os = "android", target_os = "macos", windows))]
        let keep_alive = keep_alive.with_interval(PROBE);
        settings = settings.set_keepalive(keep_alive);
    }
    // The kernel discards what it could not deliver for so long, with the connection. Otherwise it would
    // deliver every acquire of a network cut when the network heals: each was given up long ago, and would
    // hold its keys for a whole TTL.
    #[cfg(any(target_os = "linux", target_os = "android", target_os = "fuchsia"))]
    if settings.user_timeout().is_none() {
        settings = settings.set_user_timeout(SILENCE);
    }
    settings
}

/// How often the kernel asks the other side of an idle connection whether it is there.
const PROBE: Duration = Duration::from_secs(1);
/// How long the other side's kernel may be silent before the connection counts as broken. One probe may be
/// lost.
#[cfg(any(target_os = "linux", target_os = "android", target_os = "fuchsia"))]
const SILENCE: Duration = Duration::from_millis(2_500);
