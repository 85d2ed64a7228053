//! Validates a server's URL, for backends that connect by URL.
//!
//! Call [`check`] before you pass a URL to a client library. It prevents two problems:
//!
//! * Client libraries ignore the parts of a URL that they do not recognize, such as a database number in the
//!   query string. Two programs could then lock in different databases, which breaks mutual exclusion.
//!   `check` rejects every part that the client would ignore.
//! * Client libraries quote malformed URLs in their errors, which can leak part of a password. The errors of
//!   `check` never quote the URL.

use std::fmt;

use url::{ParseError, Url};

/// Checks that a server's URL is valid and contains nothing that the client library would ignore.
///
/// `schemes` describes the URLs that your client library supports. This function parses the URL with the
/// `url` crate, as redis-rs and fred do, so it ignores ASCII spaces and control characters at both ends of
/// the URL.
///
/// # Examples
///
/// ```
/// use redlock_protocol::node_url::{InvalidUrl, Path, Scheme, check};
///
/// const SCHEMES: [Scheme; 1] = [Scheme::new("redis", Path::Database).parameters(&["protocol"])];
/// assert_eq!(check("redis://me:secret@a.example:6379/4?protocol=3", &SCHEMES), Ok(()));
/// assert_eq!(check("redis://a.example?db=4", &SCHEMES), Err(InvalidUrl::UnknownParameter(Some("db"))));
/// assert_eq!(check("redis://me:sec/ret@a.example", &SCHEMES), Err(InvalidUrl::Unencoded));
/// ```
///
/// # Errors
///
/// Returns an [`InvalidUrl`] that describes the first problem found.
pub fn check(url: &str, schemes: &[Scheme]) -> Result<(), InvalidUrl> {
    // The parser ignores the same characters.
    let text = url.trim_matches(|letter| letter <= ' ');
    let (name, rest) = text.split_once("://").ok_or(InvalidUrl::Scheme)?;
    let scheme = find_scheme(name, schemes).ok_or(InvalidUrl::Scheme)?;
    check_spelling(rest, scheme, schemes)?;
    let url = Url::parse(url).map_err(|error| match error {
        ParseError::InvalidPort => InvalidUrl::Port,
        _ => InvalidUrl::Host,
    })?;
    if scheme.path != Path::Socket && url.host().is_none() {
        return Err(InvalidUrl::Host);
    }
    if url.port() == Some(0) {
        return Err(InvalidUrl::Port);
    }
    // The parser resolves `..`, which would let `/4/..` pass for database 0, so check the path as it was
    // typed.
    let before_query = rest.split(['?', '#']).next().unwrap_or_default();
    check_path(before_query.find('/').map_or("", |start| &before_query[start..]), scheme.path)?;
    check_query(&url, scheme)?;
    match url.fragment() {
        Some(fragment) if !scheme.fragments.contains(&fragment) => Err(InvalidUrl::Fragment),
        _ => Ok(()),
    }
}

/// Describes a URL scheme for [`check`]: what its path means, and which parameters and fragments it allows.
///
/// # Examples
///
/// ```
/// use redlock_protocol::node_url::{Path, Scheme, check};
///
/// let cluster = Scheme::new("redis-cluster", Path::None).lists(&["node"]);
/// assert!(check("redis-cluster://a:6379?node=b:6379&node=c:6379", &[cluster]).is_ok());
/// assert!(check("redis-cluster://a:6379/4", &[cluster]).is_err());
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Scheme {
    name: &'static str,
    path: Path,
    parameters: &'static [&'static str],
    lists: &'static [&'static str],
    fragments: &'static [&'static str],
}

impl Scheme {
    /// Creates a scheme that allows no query parameters and no fragment.
    ///
    /// Write `name` in lower case and without `://`, for example `"redis"`.
    #[must_use]
    pub const fn new(name: &'static str, path: Path) -> Self {
        Self { name, path, parameters: &[], lists: &[], fragments: &[] }
    }

    /// Sets the query parameters that may appear at most once in a URL.
    #[must_use]
    pub const fn parameters(self, parameters: &'static [&'static str]) -> Self {
        Self { parameters, ..self }
    }

    /// Sets the query parameters that may appear any number of times in a URL.
    #[must_use]
    pub const fn lists(self, lists: &'static [&'static str]) -> Self {
        Self { lists, ..self }
    }

    /// Sets the fragments that a URL may end with. Write each fragment without the `#`.
    #[must_use]
    pub const fn fragments(self, fragments: &'static [&'static str]) -> Self {
        Self { fragments, ..self }
    }
}

/// What the path of a URL means for a [`Scheme`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Path {
    /// The path is an optional database number, as in `redis://host/4`.
    Database,
    /// The path is the location of a Unix socket.
    Socket,
    /// The URL must not have a path, other than a single `/`.
    None,
}

/// The reason why [`check`] rejected a URL.
///
/// The error is safe to log. It never quotes the URL, because any part of a malformed URL could belong to the
/// password.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidUrl {
    /// The URL has no scheme, or its scheme is not supported.
    #[error("the scheme is missing or not supported; use a scheme such as redis://")]
    Scheme,
    /// The text is a list, such as `redis://a,redis://b` or `redis://a:6379,b:6379`, instead of one URL.
    #[error("several servers were given in one string; split the list, and pass one URL for each server")]
    SeveralServers,
    /// The URL contains a character that must be percent-encoded, such as a space, or a `/` in the password.
    #[error(
        "the URL contains a character that must be percent-encoded: a space anywhere (%20), or a `/`, `?` \
         or `#` before the `@` (%2F, %3F, %23)"
    )]
    Unencoded,
    /// The URL has a user name without a password, or a password without a `:` before it.
    ///
    /// With such a URL, client libraries would silently ignore the credentials and connect as the `default`
    /// user.
    #[error("the user name has no password; write user:password@host or :password@host")]
    NoPassword,
    /// The host is missing or invalid.
    #[error("the host is missing or invalid")]
    Host,
    /// The port is not a number from 1 to 65535.
    #[error("the port must be a number from 1 to 65535")]
    Port,
    /// The path is not a database number.
    #[error("the path must be a database number, as in redis://host:port/4")]
    Database,
    /// The URL has a path, but its scheme does not allow a path.
    #[error("this scheme does not support a path; remove it")]
    Path,
    /// The query contains a parameter that the client library would ignore.
    ///
    /// The field holds the parameter's name if that name is well known, such as `db`. For any other name the
    /// field is `None`, because the name could be part of a password.
    #[error("{}", unknown_parameter(*.0))]
    UnknownParameter(Option<&'static str>),
    /// The query repeats this parameter, and the client library would use only one of the values.
    #[error("the query contains the parameter `{0}` more than once")]
    DuplicateParameter(&'static str),
    /// The URL has a fragment (the part after `#`) that the client library would ignore.
    #[error("the fragment (the part after `#`) is not supported; remove it")]
    Fragment,
}

/// The error that an adapter returns when it cannot create a backend from a URL or from its other settings.
///
/// The error never quotes the URL, so it cannot leak a password.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The URL is invalid.
    #[error("invalid URL: {0}")]
    Url(#[from] InvalidUrl),
    /// The client library cannot use the configuration, for the reason in the string.
    ///
    /// For example, the URL requires TLS but the Cargo feature for TLS is disabled, a certificate is invalid,
    /// or the list of URLs is empty.
    #[error("{0}")]
    Client(String),
}

/// Prints the same text as `Display`.
impl fmt::Debug for InvalidUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Prints the same text as `Display`, because Rust uses `Debug` to print an error that `main` returns.
impl fmt::Debug for OpenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

fn find_scheme<'a>(name: &str, schemes: &'a [Scheme]) -> Option<&'a Scheme> {
    schemes.iter().find(|known| known.name.eq_ignore_ascii_case(name))
}

/// Finds the typing mistakes that the parser would silently repair, or would report as another problem.
/// `rest` is the text after `://`.
fn check_spelling(rest: &str, scheme: &Scheme, schemes: &[Scheme]) -> Result<(), InvalidUrl> {
    let is_space = |letter: char| letter.is_whitespace() || letter.is_control();
    let later_words = rest.split(|letter| matches!(letter, ',' | ';') || is_space(letter)).skip(1);
    let mut later_schemes = later_words.filter_map(|word| word.split_once("://"));
    // In `user:password@a,user:password@b`, the parser would take all but the last host for the password.
    let mut later_logins =
        rest.split_once('@').into_iter().flat_map(|(_, rest)| rest.split([',', ';']).skip(1));
    let is_login = |word: &str| word.rsplit_once('@').is_some_and(|(login, _)| login.contains(':'));
    if later_schemes.any(|(name, _)| find_scheme(name, schemes).is_some()) || later_logins.any(is_login) {
        return Err(InvalidUrl::SeveralServers);
    }
    let (authority, after_authority) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    // An `@` after the authority suggests that the password contains an unencoded `/`, `?` or `#`, which
    // ended the authority too early. Only a socket URL without an authority may contain an `@` there.
    let is_bare_socket = scheme.path == Path::Socket && authority.is_empty();
    if rest.contains(is_space) || after_authority.contains('@') && !is_bare_socket {
        return Err(InvalidUrl::Unencoded);
    }
    let (credentials, address) = authority.rsplit_once('@').unwrap_or(("", authority));
    match credentials.split_once(':') {
        None if !credentials.is_empty() => Err(InvalidUrl::NoPassword),
        Some((user, "")) if !["", "default"].contains(&user) => Err(InvalidUrl::NoPassword),
        _ if scheme.path == Path::Socket => Ok(()),
        _ if address.trim_end_matches(',').contains(',') => Err(InvalidUrl::SeveralServers),
        // An empty port typically comes from an environment variable that is not set.
        _ if address.ends_with(':') && !address.starts_with(':') => Err(InvalidUrl::Port),
        _ if address.starts_with('[')
            && address.contains(']')
            && !address.ends_with(']')
            && !address.contains("]:") =>
        {
            Err(InvalidUrl::Port)
        }
        _ => Ok(()),
    }
}

fn check_path(path: &str, meaning: Path) -> Result<(), InvalidUrl> {
    match meaning {
        Path::Socket => Ok(()),
        _ if path.is_empty() || path == "/" => Ok(()),
        Path::Database => parse_digits(&path[1..]).map(drop).ok_or(InvalidUrl::Database),
        Path::None => Err(InvalidUrl::Path),
    }
}

/// Returns the message for [`InvalidUrl::UnknownParameter`].
fn unknown_parameter(name: Option<&str>) -> String {
    let parameter =
        name.map_or_else(|| "an unknown parameter".to_owned(), |name| format!("the parameter `{name}`"));
    let exception = if matches!(name, Some("sentinelUsername" | "sentinelPassword")) {
        " (redlock-fred accepts it in a `redis-sentinel://` URL, with its `sentinel-auth` feature)"
    } else {
        ""
    };
    format!(
        "the query contains {parameter}, which is not supported{exception}; use \
         scheme://user:password@host:port/database"
    )
}

/// Checks that the scheme supports every query parameter, and that only list parameters are repeated.
fn check_query(url: &Url, scheme: &Scheme) -> Result<(), InvalidUrl> {
    let names = || url.query_pairs().map(|(name, _)| name);
    for name in names().filter(|name| !scheme.lists.contains(&&**name)) {
        let well_known = || WELL_KNOWN_PARAMETERS.into_iter().find(|known| *known == name);
        let known = scheme.parameters.iter().find(|known| **known == name);
        let known = known.ok_or_else(|| InvalidUrl::UnknownParameter(well_known()))?;
        if names().filter(|other| other == known).count() > 1 {
            return Err(InvalidUrl::DuplicateParameter(known));
        }
    }
    Ok(())
}

/// Parses a decimal number that fits in a `u32`. Unlike `str::parse`, this function rejects a leading `+`.
fn parse_digits(text: &str) -> Option<u32> {
    text.bytes().all(|digit| digit.is_ascii_digit()).then(|| text.parse().ok()).flatten()
}

/// The parameter names that an error message may quote. These names are common in Redis URLs, so they are
/// safe to print. Any other name could be a fragment of a password.
const WELL_KNOWN_PARAMETERS: [&str; 12] = [
    "db",
    "database",
    "user",
    "username",
    "pass",
    "password",
    "protocol",
    "timeout",
    "node",
    "sentinelServiceName",
    "sentinelUsername",
    "sentinelPassword",
];

#[cfg(test)]
mod tests {
    use super::*;

    const SCHEMES: [Scheme; 4] = [
        Scheme::new("redis", Path::Database).parameters(&["protocol"]),
        Scheme::new("rediss", Path::Database).fragments(&["insecure"]),
        Scheme::new("redis-cluster", Path::None).lists(&["node"]),
        Scheme::new("redis+unix", Path::Socket).parameters(&["db"]),
    ];

    #[test]
    fn valid_urls_are_accepted() {
        for url in [
            "redis://a",
            " redis://a\n",
            "REDIS://a/",
            "redis://a/15",
            "redis://a?",
            "redis://a?protocol=3&",
            "redis://:p@a",
            "redis://default:@a",
            "redis://u:p:@;,[]=+$!%2F@a:1/4",
            "redis://u:p@s@a:1",
            "redis://[::1]",
            "redis://u:p@[::1]:65535/1",
            "rediss://a#insecure",
            "redis-cluster://a:1?node=b:1&node=c:1",
            "redis+unix:///run/a@b.sock?db=4",
            "redis+unix://u:p@a/run/socket",
        ] {
            assert_eq!(check(url, &SCHEMES), Ok(()), "{url}");
        }
    }

    #[test]
    fn invalid_urls_are_rejected_with_the_matching_error() {
        for (url, error) in [
            ("", InvalidUrl::Scheme),
            ("a:6379", InvalidUrl::Scheme),
            ("u:p@a", InvalidUrl::Scheme),
            ("ftp://a", InvalidUrl::Scheme),
            ("redis://a,redis://b", InvalidUrl::SeveralServers),
            ("redis://:p@a:1, rediss://:p@b:1", InvalidUrl::SeveralServers),
            ("redis://a/1 redis://b/1", InvalidUrl::SeveralServers),
            ("redis://a\r\nredis://b\r\n", InvalidUrl::SeveralServers),
            ("redis://a;REDIS://b", InvalidUrl::SeveralServers),
            ("redis://a:1,b:1", InvalidUrl::SeveralServers),
            ("redis://default:pw@a,default:pw@b", InvalidUrl::SeveralServers),
            ("redis://:pw@a:1/2;:pw@b:1/2", InvalidUrl::SeveralServers),
            ("redis+unix:///a,redis+unix:///b", InvalidUrl::SeveralServers),
            ("redis://u:p/w@a", InvalidUrl::Unencoded),
            ("redis://u:p?w@a", InvalidUrl::Unencoded),
            ("redis://u:p#w@a", InvalidUrl::Unencoded),
            ("redis://u:1/w@a?db=4", InvalidUrl::Unencoded),
            ("redis://u:p w@a", InvalidUrl::Unencoded),
            ("redis://u:p\tw@a", InvalidUrl::Unencoded),
            ("redis+unix://u:p/w@a/run/socket", InvalidUrl::Unencoded),
            ("redis://u@a", InvalidUrl::NoPassword),
            // An empty password typically comes from an environment variable that is not set.
            ("redis://u:@a", InvalidUrl::NoPassword),
            ("redis+unix://u@a/run/socket", InvalidUrl::NoPassword),
            ("redis://", InvalidUrl::Host),
            ("redis://u:p@", InvalidUrl::Host),
            ("redis://:6379", InvalidUrl::Host),
            ("redis://a:", InvalidUrl::Port),
            ("redis://a:0", InvalidUrl::Port),
            ("redis://a:65536", InvalidUrl::Port),
            ("redis://a:+1", InvalidUrl::Port),
            ("redis://a:1:2", InvalidUrl::Port),
            ("redis://::1:6379", InvalidUrl::Host),
            ("redis://[::1]6379", InvalidUrl::Port),
            ("redis://a/db4", InvalidUrl::Database),
            ("redis://a/-1", InvalidUrl::Database),
            ("redis://a/4/5", InvalidUrl::Database),
            ("redis://a//4", InvalidUrl::Database),
            ("redis://a/4/../5", InvalidUrl::Database),
            ("redis://a/4/%2e%2e", InvalidUrl::Database),
            ("redis-cluster://a/4/..", InvalidUrl::Path),
            ("redis-cluster://a/4", InvalidUrl::Path),
            ("redis://a?db=4", InvalidUrl::UnknownParameter(Some("db"))),
            ("redis://a/?protocol=3&password=x", InvalidUrl::UnknownParameter(Some("password"))),
            ("redis://a?d%62=4", InvalidUrl::UnknownParameter(Some("db"))),
            ("redis://a?DB", InvalidUrl::UnknownParameter(None)),
            ("redis-cluster://a?db=1", InvalidUrl::UnknownParameter(Some("db"))),
            ("redis+unix:///run/socket?db=1&db=2", InvalidUrl::DuplicateParameter("db")),
            ("redis://a#", InvalidUrl::Fragment),
            ("redis://a#4", InvalidUrl::Fragment),
            ("rediss://a#x", InvalidUrl::Fragment),
            ("redis+unix:///run/socket#x", InvalidUrl::Fragment),
        ] {
            assert_eq!(check(url, &SCHEMES), Err(error), "{url}");
        }
    }

    #[test]
    fn url_error_messages_name_the_invalid_part() {
        let text = |error: InvalidUrl| OpenError::from(error).to_string();
        let named = text(InvalidUrl::UnknownParameter(Some("db")));
        assert!(named.starts_with("invalid URL: the query contains the parameter `db`, which"), "{named}");
        assert!(
            text(InvalidUrl::UnknownParameter(Some("sentinelPassword"))).contains("`sentinel-auth` feature")
        );
        let other = text(InvalidUrl::UnknownParameter(None));
        assert!(other.starts_with("invalid URL: the query contains an unknown parameter, which"), "{other}");
        assert_eq!(text(InvalidUrl::Port), "invalid URL: the port must be a number from 1 to 65535");
    }
}
