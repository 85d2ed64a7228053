//! Detects and explains mistakes in a Sentinel deployment, from the addresses that the user has listed.

use redis::{Client, ConnectionAddr, ErrorKind, RedisError};
use redlock_core::BackendError;
use redlock_protocol::sentinel::{ADDRESS_ADVICE, PASSWORD_ADVICE, TLS_ADVICE, local_primary};

use crate::{connection::Location, error::classify, url};

/// What is known about a node's Sentinels. The default describes a caller's own client, which hides them.
#[derive(Clone, Copy, Default)]
pub(crate) struct SentinelList {
    are_all_remote: bool,
    is_plaintext: bool,
    /// Whether the user wrote one `redis-sentinel://` URL, instead of a URL for each Sentinel.
    is_one_url: bool,
}

impl SentinelList {
    pub(crate) fn new(addresses: &[ConnectionAddr], is_one_url: bool) -> Self {
        Self {
            are_all_remote: addresses.iter().all(|address| Location::of(address) == Location::Remote),
            is_plaintext: addresses.iter().any(|address| matches!(address, ConnectionAddr::Tcp(..))),
            is_one_url,
        }
    }

    /// Refuses a local `primary` that only Sentinels on other machines have named.
    pub(crate) fn check(self, primary: &Client) -> Result<(), BackendError> {
        let info = primary.get_connection_info();
        if self.are_all_remote && Location::of(info.addr()) != Location::Remote {
            return Err(local_primary(url::address(info)));
        }
        Ok(())
    }

    /// Converts the error of a connection to the primary.
    pub(crate) fn primary_error(self, error: RedisError) -> BackendError {
        let advice =
            if error.is_connection_refusal() { Some(ADDRESS_ADVICE) } else { self.tls_advice(&error) };
        advice.into_iter().fold(classify(error).with_advice(PRIMARY_FAILED), BackendError::with_advice)
    }

    /// Converts the error of a lookup that reached no usable Sentinel.
    pub(crate) fn sentinel_error(self, error: RedisError) -> BackendError {
        let has_login_failed = error.kind() == ErrorKind::AuthenticationFailed
            || matches!(error.code(), Some("NOAUTH" | "WRONGPASS"));
        let advice =
            if has_login_failed && self.is_one_url { Some(PASSWORD_ADVICE) } else { self.tls_advice(&error) };
        advice.into_iter().fold(classify(error).with_advice(SENTINELS_FAILED), BackendError::with_advice)
    }

    /// Suggests TLS if a server has closed a plaintext connection, as a TLS port does.
    fn tls_advice(self, error: &RedisError) -> Option<&'static str> {
        let advice = if self.is_one_url { TLS_ADVICE } else { "if the port requires TLS, use `rediss://`" };
        (self.is_plaintext && error.is_connection_dropped() && !error.is_connection_refusal())
            .then_some(advice)
    }
}

const PRIMARY_FAILED: &str = "a Sentinel has replied, so check the primary, its login and its service name";
const SENTINELS_FAILED: &str = "no Sentinel is usable, so check the Sentinels and their login";
