//! Takes a server's URL or `host:port` address apart, without validating it.
//!
//! The command uses these functions to recognize words that look like servers, so that it can explain
//! mistakes in a list of servers. The adapter validates each URL later, when it opens the server.

/// Returns whether `word` begins with the scheme of a Redis URL.
pub(crate) fn is_url(word: &str) -> bool {
    let is_redis = |scheme: &str| ["redis", "valkey", "unix"].iter().any(|known| scheme.starts_with(known));
    word.trim_start().split_once("://").is_some_and(|(scheme, _)| is_redis(scheme))
}

/// Returns whether `word` is the URL of a Unix socket, with the path directly after the scheme.
pub(crate) fn is_socket(word: &str) -> bool {
    word.split_once("://").is_some_and(|(scheme, path)| scheme.ends_with("unix") && path.starts_with('/'))
}

/// Returns whether `word` is a URL that leads to a primary through Sentinels.
pub(crate) fn is_sentinel(word: &str) -> bool {
    scheme_and_address(word).0.to_ascii_lowercase().ends_with("-sentinel")
}

/// Returns whether `word` has a number in place of a `host:port` address. The system would take that number
/// for an IPv4 address.
pub(crate) fn is_bare_number(word: &str) -> bool {
    let number = word.trim().split('/').next().unwrap_or_default();
    !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit())
}

/// Splits a URL or a `host:port` address into its host and its port, without validating it.
pub(crate) fn host_and_port(url: &str) -> (&str, Option<u16>) {
    let (_, address) = scheme_and_address(url);
    let split = address.rsplit_once(':').and_then(|(host, port)| Some((host, Some(port.parse().ok()?))));
    split.unwrap_or((address, None))
}

/// Returns the URL's scheme, which is empty if there is none, and its `host:port` part.
pub(crate) fn scheme_and_address(url: &str) -> (&str, &str) {
    let (scheme, rest) = url.trim().split_once("://").unwrap_or(("", url.trim()));
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    (scheme, authority.rsplit('@').next().unwrap_or_default())
}

/// Names the settings in which a valid URL or address differs from a plain `host:port`.
pub(crate) fn settings(url: &str) -> impl Iterator<Item = &'static str> {
    let (scheme, rest) = url.trim().split_once("://").unwrap_or(("", url.trim()));
    let uses_tls = ["rediss", "valkeys"].iter().any(|tls| scheme.eq_ignore_ascii_case(tls));
    let path = rest.split(['?', '#']).next().and_then(|rest| rest.split_once('/'));
    let has_database = path.is_some_and(|(_, database)| !database.trim_start_matches('0').is_empty());
    let settings = [
        (is_sentinel(url), "Sentinels"),
        (uses_tls, "TLS"),
        (rest.contains('@'), "a login"),
        (has_database, DATABASE),
    ];
    settings.into_iter().filter_map(|(is_set, name)| is_set.then_some(name))
}

/// The name that [`settings`] gives to a database other than 0.
pub(crate) const DATABASE: &str = "a database";
