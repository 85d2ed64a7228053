//! Nodes, from the arguments or the environment.

use std::{env, net::Ipv6Addr};

use redlock_redis_rs::{
    RedisBackend,
    node_url::{InvalidUrl, OpenError},
};

#[cfg(feature = "tls")]
use crate::tls;
use crate::{
    arguments,
    exit::{Failure, USAGE},
    output::Output,
};

/// The nodes that the arguments or the environment name.
pub(crate) fn open(nodes: &arguments::Nodes, output: &Output) -> Result<Vec<RedisBackend>, Failure> {
    let listed = match env::var(VARIABLE) {
        Ok(listed) => listed,
        // The arguments take precedence, so it does not matter beside them.
        Err(env::VarError::NotUnicode(_)) if nodes.urls.is_empty() => {
            return Err(Failure::new(USAGE, format!("{VARIABLE} is not valid UTF-8")));
        }
        Err(_) => String::new(),
    };
    if nodes.urls.is_empty()
        && let Some(line) = listed.lines().position(comment_hides_address)
    {
        output.print(format!(
            "warning: {VARIABLE}: a `#` in line {} comments out the rest of the line, including the nodes \
             that follow it; remove the disabled node, or put each node on its own line",
            line + 1
        ));
    }
    #[cfg(feature = "tls")]
    if let Some(certificates) = tls::certificates(nodes)? {
        return open_given(&nodes.urls, &listed, |url| tls::open(url, certificates.clone(), nodes));
    }
    open_given(&nodes.urls, &listed, |url| RedisBackend::open(url))
}

/// The nodes that are given; when there are none, those that are listed.
pub(crate) fn open_given(
    given: &[String],
    listed: &str,
    open: impl Fn(&str) -> Result<RedisBackend, OpenError>,
) -> Result<Vec<RedisBackend>, Failure> {
    let (urls, from, how_to_separate): (Vec<&str>, _, _) = if given.is_empty() {
        (listed.lines().flat_map(addresses).collect(), VARIABLE, "separate nodes with commas or spaces")
    } else {
        let urls = given.iter().flat_map(|value| split_option(value, &open)).collect();
        (urls, "--node", "separate nodes with commas, or repeat --node for each")
    };
    if urls.is_empty() {
        return Err(Failure::new(
            USAGE,
            format!("no servers were given; pass --node URL, or set {VARIABLE}"),
        ));
    }
    let may_be_cut =
        listed.contains('@') || given.iter().any(|value| value.contains('@') && value.contains(','));
    let hint = if may_be_cut { ENCODE } else { "" };
    let open_next = |(position, url): (usize, &&str)| {
        // The URL itself may contain a password, or be a part of one that a separator has cut.
        let wrong =
            |error: &str| Failure::new(USAGE, format!("{from}: entry {}: {error}{hint}", position + 1));
        if url.starts_with(['"', '\'']) {
            return Err(Failure::new(USAGE, format!("{from}: entry {}: {QUOTED}", position + 1)));
        }
        match open_one(url, &open) {
            Err(error @ OpenError::Url(InvalidUrl::Unencoded)) if url.contains('@') => {
                Err(wrong(&error.to_string()))
            }
            _ if !is_host(url) => Err(wrong(&format!("{NO_HOST}; {how_to_separate}"))),
            opened => opened.map_err(|error| wrong(&error.to_string())),
        }
    };
    urls.iter().enumerate().map(open_next).collect()
}

/// Splits the value of a `--node` option at its commas, unless they are part of a single valid URL. A
/// password or the path of a socket may contain commas.
fn split_option(value: &str, open: impl Fn(&str) -> Result<RedisBackend, OpenError>) -> Vec<&str> {
    let value = value.trim_start_matches(BYTE_ORDER_MARK);
    let has_second_url = value.split(',').skip(1).any(is_url);
    if !value.contains(',') || (!has_second_url && is_host(value) && open_one(value, open).is_ok()) {
        return vec![value];
    }
    value.split(',').map(str::trim).collect()
}

/// Returns the addresses in one line of the variable. A word that begins with `#` starts a comment.
fn addresses(line: &str) -> impl Iterator<Item = &str> {
    words(line).take_while(|word| !word.starts_with('#'))
}

fn words(line: &str) -> impl Iterator<Item = &str> {
    let line = line.trim_start_matches(BYTE_ORDER_MARK);
    line.split(|letter: char| letter == ',' || letter.is_whitespace()).filter(|word| !word.is_empty())
}

/// Returns whether a `#` that disables one node in the middle of a line also hides a later node, as in
/// `a,#b,c`.
fn comment_hides_address(line: &str) -> bool {
    // Without a port or a scheme, a host name can only be told from prose if the line has no spaces.
    let has_spaces = line.trim().contains(char::is_whitespace);
    let is_address = |word: &str| !has_spaces || is_url(word) || host_and_port(word).1.is_some();
    let before = addresses(line).count();
    let mut comment = words(line).skip(before).filter(|word| *word != "#");
    before > 0
        && comment.next().is_some_and(|word| is_address(word.trim_start_matches('#')))
        && comment.any(|word| !word.starts_with('#') && is_address(word))
}

/// Returns whether `word` begins with the scheme of a Redis URL.
pub(crate) fn is_url(word: &str) -> bool {
    let is_redis = |scheme: &str| ["redis", "valkey", "unix"].iter().any(|known| scheme.starts_with(known));
    word.trim_start().split_once("://").is_some_and(|(scheme, _)| is_redis(scheme))
}

/// Splits a URL or a `host:port` address into its host and its port, without validating it.
pub(crate) fn host_and_port(url: &str) -> (&str, Option<u16>) {
    let (_, address) = scheme_and_address(url);
    let split = address.rsplit_once(':').and_then(|(host, port)| Some((host, Some(port.parse().ok()?))));
    split.unwrap_or((address, None))
}

fn scheme_and_address(url: &str) -> (&str, &str) {
    let (scheme, rest) = url.trim().split_once("://").unwrap_or(("", url.trim()));
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    (scheme, authority.rsplit('@').next().unwrap_or_default())
}

fn open_one(
    url: &str,
    open: impl Fn(&str) -> Result<RedisBackend, OpenError>,
) -> Result<RedisBackend, OpenError> {
    if url.contains("://") {
        open(url)
    } else if url.contains('@') {
        // An address with a user has to be a URL. So the rest of a password after a comma is not mistaken for
        // a node.
        Err(InvalidUrl::Scheme.into())
    } else {
        open(&format!("redis://{url}"))
    }
}

/// Whether the address has only characters of hosts and ports. Quotes and other separators that a list may
/// have would be looked up as a part of a name, and so would an option behind an URL.
fn is_host(url: &str) -> bool {
    let (scheme, address) = scheme_and_address(url);
    let is_known = |letter: char| letter.is_ascii_alphanumeric() || "+-._:[]%".contains(letter);
    let is_whole = match address.strip_prefix('[').map(|rest| rest.split_once(']')) {
        // With the interface behind a `%`, if it has one.
        Some(Some((host, _))) => host.split('%').next().is_some_and(|host| host.parse::<Ipv6Addr>().is_ok()),
        Some(None) => false,
        None => !address.contains(']') && !address.starts_with('-'),
    };
    is_whole && scheme.chars().chain(address.chars()).all(is_known)
}

const VARIABLE: &str = "REDLOCK_NODES";
/// Some editors write this character at the start of a UTF-8 file.
const BYTE_ORDER_MARK: char = '\u{feff}';
const NO_HOST: &str = "the address contains invalid characters or brackets";
const QUOTED: &str = "the address begins with a quotation mark; remove the quotes \
     (`docker --env-file` keeps them as part of the value)";
/// For a list that contains a user or a password.
const ENCODE: &str =
    "; in a user name or password, commas, spaces and any of /?#@:% must be percent-encoded (%2C, %20, ...)";
