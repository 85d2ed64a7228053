//! Parses server URLs, and formats server addresses for node names.
//!
//! redis-rs silently ignores the parts of a URL that it does not know, so a mistake could make a node lock in
//! the wrong database. Each URL is therefore checked against a table of supported schemes and parameters
//! before redis-rs parses it.

use redis::{ConnectionAddr, ConnectionInfo, IntoConnectionInfo, RedisError};
use redlock_core::node::without_secrets;
use redlock_protocol::node_url::{OpenError, Path, Scheme, check};

/// Parses the URL of a standalone server.
pub(crate) fn parse_server(url: &str) -> Result<ConnectionInfo, OpenError> {
    parse(url, &SERVER)
}

/// Parses the URLs of the servers through which a node discovers its Cluster.
#[cfg(feature = "cluster")]
pub(crate) fn parse_cluster(
    urls: impl IntoIterator<Item = impl AsRef<str>>,
) -> Result<Vec<ConnectionInfo>, OpenError> {
    urls.into_iter().map(|url| parse(url.as_ref(), &CLUSTER)).collect()
}

/// Parses the URLs of Sentinels.
#[cfg(feature = "sentinel")]
pub(crate) fn parse_sentinels(
    urls: impl IntoIterator<Item = impl AsRef<str>>,
) -> Result<Vec<ConnectionInfo>, OpenError> {
    urls.into_iter().map(|url| parse(url.as_ref(), &SENTINEL)).collect()
}

/// Checks `url` against `schemes`, and then parses it with redis-rs. Errors never quote the URL.
fn parse(url: &str, schemes: &[Scheme]) -> Result<ConnectionInfo, OpenError> {
    check(url, schemes)?;
    url.into_connection_info().map_err(|error| {
        let summary = without_detail(&error);
        if summary.contains("TLS") {
            return OpenError::Client(
                "the URL requires TLS; enable the `tokio-rustls` or `smol-rustls` feature of \
                 redlock-redis-rs, or install the redlock command with its `tls` feature"
                    .to_owned(),
            );
        }
        if summary.contains("wildcard") {
            return OpenError::Client(
                "a server can listen on 0.0.0.0 or ::, but a client cannot connect to that address; use \
                 127.0.0.1 for a server on this machine"
                    .to_owned(),
            );
        }
        OpenError::Client(format!("redis-rs does not accept the URL: {summary}"))
    })
}

/// Returns an error's text without its detail, which may quote a part of a URL and therefore a password.
pub(crate) fn without_detail(error: &RedisError) -> String {
    let message = error.to_string();
    let summary = message.strip_suffix(error.detail().unwrap_or_default()).unwrap_or_default();
    summary.trim_end_matches(": ").to_owned()
}

/// Converts the error that redis-rs returns for invalid client settings into an `OpenError`.
pub(crate) fn to_open_error(error: RedisError) -> OpenError {
    let message = error.to_string();
    OpenError::Client(without_secrets(&message).unwrap_or(message))
}

/// Formats a server's address. An IPv6 address is put in brackets to separate it from the port.
pub(crate) fn address(server: &ConnectionInfo) -> String {
    match server.addr() {
        ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } if host.contains(':') => {
            format!("[{host}]:{port}")
        }
        address => address.to_string(),
    }
}

/// Formats the addresses of `servers` as a comma-separated list.
#[cfg(any(feature = "cluster", feature = "sentinel"))]
pub(crate) fn addresses(servers: &[ConnectionInfo]) -> String {
    servers.iter().map(address).collect::<Vec<_>>().join(",")
}

/// The URL forms that are accepted for a standalone server.
const SERVER: [Scheme; 7] = [
    Scheme::new("redis", Path::Database).parameters(PROTOCOL),
    Scheme::new("valkey", Path::Database).parameters(PROTOCOL),
    Scheme::new("rediss", Path::Database).parameters(PROTOCOL).fragments(INSECURE),
    Scheme::new("valkeys", Path::Database).parameters(PROTOCOL).fragments(INSECURE),
    Scheme::new("redis+unix", Path::Socket).parameters(SOCKET_PARAMETERS),
    Scheme::new("valkey+unix", Path::Socket).parameters(SOCKET_PARAMETERS),
    Scheme::new("unix", Path::Socket).parameters(SOCKET_PARAMETERS),
];
/// The URL forms that are accepted for a Cluster. They have no `protocol` parameter, because this crate
/// always uses RESP3 for a Cluster that it opens from URLs.
#[cfg(feature = "cluster")]
const CLUSTER: [Scheme; 4] = [
    Scheme::new("redis", Path::Database),
    Scheme::new("valkey", Path::Database),
    Scheme::new("rediss", Path::Database).fragments(INSECURE),
    Scheme::new("valkeys", Path::Database).fragments(INSECURE),
];
/// The URL forms that are accepted for a Sentinel. They have no database path, because Sentinels have no
/// databases and the primary's database is configured separately.
#[cfg(feature = "sentinel")]
const SENTINEL: [Scheme; 4] = [
    Scheme::new("redis", Path::None).parameters(PROTOCOL),
    Scheme::new("valkey", Path::None).parameters(PROTOCOL),
    Scheme::new("rediss", Path::None).parameters(PROTOCOL).fragments(INSECURE),
    Scheme::new("valkeys", Path::None).parameters(PROTOCOL).fragments(INSECURE),
];
const PROTOCOL: &[&str] = &["protocol"];
const SOCKET_PARAMETERS: &[&str] = &["db", "user", "pass", "protocol"];
/// With the `tls-rustls-insecure` feature of redis-rs, `#insecure` accepts any certificate. Without that
/// feature, rustls connections to such a URL fail.
const INSECURE: &[&str] = &["insecure"];
