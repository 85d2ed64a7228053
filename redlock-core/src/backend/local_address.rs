//! Recognizes the addresses at which a server runs on the client's own machine.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    path::Path,
};

/// The port or Unix socket of a server on the client's own machine.
///
/// The [restart guard](crate::LockBackend#restart-guard) lets a new local server vote at once, so that tests
/// need not wait. A backend reports this value in [`ServerInfo::local_address`](super::server::ServerInfo).
///
/// # Examples
///
/// ```
/// use redlock_core::node::LocalAddress;
///
/// assert!(LocalAddress::tcp("localhost", 6379).is_some());
/// assert!(LocalAddress::tcp("redis.example.com", 6379).is_none());
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalAddress(Listener);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Listener {
    Port(u16),
    /// The hash of a Unix socket's path.
    Path(u64),
}

impl LocalAddress {
    /// Returns the address if `host` is `localhost` in any letter case, `127.0.0.1` or `::1`.
    ///
    /// Names are not resolved, and other loopback addresses do not count. A test can therefore use
    /// `127.0.0.2` to stand for another machine.
    #[must_use]
    pub fn tcp(host: &str, port: u16) -> Option<Self> {
        let is_local = match host.trim_matches(['[', ']']).parse::<IpAddr>() {
            Ok(address) => address == Ipv4Addr::LOCALHOST || address == Ipv6Addr::LOCALHOST,
            Err(_) => host.eq_ignore_ascii_case("localhost"),
        };
        is_local.then_some(Self(Listener::Port(port)))
    }

    /// Returns the address of the Unix socket at `path`.
    #[must_use]
    pub fn unix(path: &Path) -> Self {
        // All clients must compute the same value, so this is FNV-1a. The standard hasher can change.
        let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
        Self(Listener::Path(path.as_os_str().as_encoded_bytes().iter().fold(0xcbf2_9ce4_8422_2325, step)))
    }
}

/// Prints the port, or a hash of the Unix socket's path.
impl fmt::Display for LocalAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Listener::Port(port) => write!(f, "{port}"),
            Listener::Path(hash) => write!(f, "{hash:016x}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_localhost_and_its_two_addresses_are_local() {
        for host in ["localhost", "LocalHost", "127.0.0.1", "::1", "[::1]", "0:0:0:0:0:0:0:1"] {
            assert_eq!(LocalAddress::tcp(host, 6379).unwrap().to_string(), "6379", "{host}");
        }
        for host in ["127.0.0.2", "localhost.example.com", "redis", "0.0.0.0", "::2", ""] {
            assert_eq!(LocalAddress::tcp(host, 6379), None, "{host}");
        }
    }

    /// The expected value is a published test vector of FNV-1a.
    #[test]
    fn hash_of_a_path_is_the_same_in_every_build() {
        assert_eq!(LocalAddress::unix(Path::new("foobar")).to_string(), "85944171f73967e8");
    }
}
