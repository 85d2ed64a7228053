//! Parses server URLs, and derives a node's default name from its configuration.
//!
//! fred accepts any scheme and silently ignores the parts of a URL that it does not know, so a mistake could
//! make a node lock in the wrong database. Each URL is therefore checked against a table of supported schemes
//! and parameters before fred parses it.

use fred::{
    error::Error,
    types::config::{Config, Server, ServerConfig},
};
use redlock_protocol::node_url::{OpenError, Path, Scheme, check};
use url::Url;

/// Parses `url` into a fred configuration.
///
/// Returns an error for a TLS scheme such as `rediss` if TLS support is not compiled in, because fred would
/// silently connect in plaintext.
pub(crate) fn config(url: &str) -> Result<Config, OpenError> {
    check(url, &SCHEMES)?;
    let tls = requires_tls(url);
    #[cfg(feature = "rustls")]
    if tls {
        use fred::rustls::crypto::{CryptoProvider, ring};

        // rustls recommends aws-lc instead of ring, because aws-lc has post-quantum algorithms. A program
        // that wants aws-lc can install it first, and this function then leaves it in place.
        #[allow(deprecated, reason = "rustls deprecates the ring provider since 0.23.48")]
        let provider = ring::default_provider;
        // Without an installed provider, rustls panics unless its Cargo features enable exactly one. Ignore
        // the error, which only means that another thread has just installed a provider.
        if CryptoProvider::get_default().is_none() {
            let _ = provider().install_default();
        }
    }
    let config = Config::from_url(url).map_err(|error| to_open_error(&error))?;
    if tls && !config.uses_tls() {
        return Err(OpenError::Client(
            "the URL requires TLS; enable the `rustls` feature of redlock-fred".to_owned(),
        ));
    }
    Ok(config)
}

/// Returns whether `url` has a TLS scheme.
fn requires_tls(url: &str) -> bool {
    let is_encrypted = |scheme: &str| ["rediss", "valkeys"].iter().any(|name| scheme.starts_with(name));
    Url::parse(url).is_ok_and(|url| is_encrypted(url.scheme()))
}

/// Converts fred's error for an invalid URL into an `OpenError` that does not quote the URL.
fn to_open_error(error: &Error) -> OpenError {
    let message = match error.details() {
        // Replace this message because it quotes a part of the URL, which could contain a password. fred's
        // other messages do not quote the URL.
        message if message.starts_with("Invalid host:port") => {
            "each `node` parameter must have the form host:port"
        }
        "Invalid integer string." => {
            "the database number is above 255, or a `node` parameter has an invalid port"
        }
        message => message,
    };
    // For a TLS URL, fred also reports the errors from parsing the system's certificates.
    let message = redlock_core::node::without_secrets(message).unwrap_or_else(|| message.to_owned());
    OpenError::Client(format!("fred does not accept the URL: {message}"))
}

/// Returns a node's default name for error messages: its addresses and database, without credentials.
pub(crate) fn name(config: &Config) -> String {
    let address = |server: Server| match server.port {
        // Port 0 means a Unix socket, whose path is in `host`.
        0 => server.host.to_string(),
        // Put an IPv6 address in brackets. It can lack them if the configuration was not parsed from a URL.
        port if server.host.contains(':') && !server.host.starts_with('[') => {
            format!("[{}]:{port}", server.host)
        }
        port => format!("{}:{port}", server.host),
    };
    let hosts: Vec<_> = config.server.hosts().into_iter().map(address).collect();
    let mut name = hosts.join(",");
    if let ServerConfig::Sentinel { service_name, .. } = &config.server {
        name = format!("{service_name}@{name}");
    }
    match config.database {
        None | Some(0) => name,
        Some(database) => format!("{name}/{database}"),
    }
}

/// The URL forms that are accepted.
const SCHEMES: [Scheme; 16] = [
    Scheme::new("redis", Path::Database),
    Scheme::new("rediss", Path::Database),
    Scheme::new("valkey", Path::Database),
    Scheme::new("valkeys", Path::Database),
    Scheme::new("redis-cluster", Path::None).lists(NODE),
    Scheme::new("rediss-cluster", Path::None).lists(NODE),
    Scheme::new("valkey-cluster", Path::None).lists(NODE),
    Scheme::new("valkeys-cluster", Path::None).lists(NODE),
    Scheme::new("redis-sentinel", Path::Database).lists(NODE).parameters(SENTINEL_PARAMETERS),
    Scheme::new("rediss-sentinel", Path::Database).lists(NODE).parameters(SENTINEL_PARAMETERS),
    Scheme::new("valkey-sentinel", Path::Database).lists(NODE).parameters(SENTINEL_PARAMETERS),
    Scheme::new("valkeys-sentinel", Path::Database).lists(NODE).parameters(SENTINEL_PARAMETERS),
    Scheme::new("redis+unix", Path::Socket),
    Scheme::new("rediss+unix", Path::Socket),
    Scheme::new("valkey+unix", Path::Socket),
    Scheme::new("valkeys+unix", Path::Socket),
];
const NODE: &[&str] = &["node"];
/// The query parameters of a Sentinel URL. The Sentinels' user name and password are accepted only with the
/// `sentinel-auth` feature, because fred ignores them otherwise.
const SENTINEL_PARAMETERS: &[&str] = cfg_select! {
    feature = "sentinel-auth" => &["sentinelServiceName", "sentinelUsername", "sentinelPassword"],
    _ => &["sentinelServiceName"],
};

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use redlock_core::LockBackend as _;
    use redlock_protocol::node_url::InvalidUrl;

    use super::*;
    use crate::FredBackend;

    #[test]
    fn default_node_name_is_the_address_without_credentials() {
        for (url, name) in [
            ("redis://me:secret@a.example", "a.example:6379"),
            ("valkey://:secret@a.example:1/3", "a.example:1/3"),
            ("redis://:secret@[::1]:1", "[::1]:1"),
            ("redis-cluster://me:secret@a.example:1?node=b.example:2", "b.example:2,a.example:1"),
            ("redis-sentinel://:secret@a.example:1?sentinelServiceName=main", "main@a.example:1"),
        ] {
            let node = FredBackend::open(url).expect(url);
            assert_eq!(node.name().unwrap(), name);
            assert!(!format!("{node:?}").contains("secret"), "{node:?}");
        }
        assert_eq!(FredBackend::open("redis://a").expect("a valid URL").with_name("a").name().unwrap(), "a");
        let config = Config { server: ServerConfig::new_centralized("::1", 1), ..Config::default() };
        assert_eq!(name(&config), "[::1]:1");
    }

    #[test]
    fn invalid_url_error_does_not_leak_the_password() {
        for url in [
            "",
            "a.example:6379",
            "http://:secret@a",
            "redisx://:secret@a",
            "redis://:secret@a:x",
            "redis://:secret@a/x",
            "redis://:secret@a/256",
            "redis-cluster://a:1?node=secret:secret:1",
            "redis-cluster://a:1?node=secret:1&node=secret%3A2%3A3",
            "redis-sentinel://:secret@a:1",
        ] {
            let error = FredBackend::open(url).expect_err(url);
            assert!(!format!("{error} {error:?}").contains("secret"), "{error:?}");
        }
        let error = FredBackend::open("redis://a/256").expect_err("fred supports no database above 255");
        assert!(error.to_string().contains("database"), "{error}");
    }

    #[test]
    fn sentinel_credentials_require_the_sentinel_auth_feature() {
        let url = "redis-sentinel://a:1?sentinelServiceName=main&sentinelUsername=me&sentinelPassword=secret";
        let expected = InvalidUrl::UnknownParameter(Some("sentinelUsername"));
        let expected_error = (!cfg!(feature = "sentinel-auth")).then_some(OpenError::Url(expected));
        assert_eq!(config(url).err(), expected_error);
    }

    #[test]
    fn tls_url_never_falls_back_to_plaintext() {
        let urls = ["rediss://a", "valkeys://a", "REDISS://a", "rediss-cluster://a:1"];
        for url in urls.into_iter().chain([" rediss://a", "\x16rediss://a", " \0 VALKEYS://a"]) {
            // Check the decision itself, because a build of the whole workspace always enables `rustls`.
            assert!(requires_tls(url), "{url:?}");
            let config = config(url);
            if cfg!(feature = "rustls") {
                assert!(config.expect(url).uses_tls(), "{url}");
            } else {
                assert_matches!(config, Err(OpenError::Client(_)), "{url}");
            }
        }
    }
}
