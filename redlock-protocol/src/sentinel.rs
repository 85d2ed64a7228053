//! Holds the messages about Sentinel that both adapters use.
//!
//! The stock `sentinel.conf` announces its primary as `127.0.0.1`. A client on another machine then reaches
//! either nothing, or an unrelated server on its own machine, which would grant a held lock.

use std::fmt::Display;

use redlock_core::{BackendError, BackendErrorKind};

/// Returns the error for a primary at a local `address`, if none of the listed Sentinels is local.
#[must_use]
pub fn local_primary(address: impl Display) -> BackendError {
    let message = format!(
        "the Sentinels are on other machines, but announce the primary at the local address {address}; put the \
         primary's network address in their `sentinel monitor` setting, or, if a Sentinel does run on this \
         machine, list that Sentinel as `localhost`"
    );
    BackendError::new(BackendErrorKind::Rejected, message)
}

/// The advice for a primary that has refused the connection.
pub const ADDRESS_ADVICE: &str =
    "if the primary is running, check that clients can reach the address in `sentinel monitor`";
/// The advice for a `redis-sentinel://` URL whose login to the Sentinels has failed.
pub const PASSWORD_ADVICE: &str =
    "put the Sentinels' password in the URL's `sentinelPassword`, and write `+` there as `%2B`";
/// The advice for a `redis-sentinel://` URL whose plaintext connection a server has closed.
pub const TLS_ADVICE: &str = "if the port requires TLS, use `rediss-sentinel://`";
