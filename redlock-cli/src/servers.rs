//! Creates the Redis backends from the `--node` options or, if there are none, from `REDLOCK_NODES`. The
//! module splits the list into addresses and checks each address for common mistakes. An address may contain
//! a password, so error messages identify it by its position and never quote it.

use std::{env, net::Ipv6Addr};

use redlock_redis_rs::{
    RedisBackend, limits,
    node_url::{InvalidUrl, OpenError},
};

#[cfg(feature = "tls")]
use crate::servers::tls::TlsFiles;
use crate::{
    address::{
        DATABASE, host_and_port, is_bare_number, is_sentinel, is_socket, is_url, scheme_and_address, settings,
    },
    command_line::arguments,
    exit::{Failure, USAGE},
    output::Output,
    servers::sentinel::{FORM_MESSAGE, SentinelUrl, has_foreign_syntax},
};

pub(crate) mod eligibility;
mod sentinel;
#[cfg(feature = "tls")]
mod tls;

/// Creates a backend for each node in the arguments or the environment, using the TLS options if any were
/// given.
#[cfg_attr(not(feature = "tls"), expect(unused_variables, reason = "only TLS files cause warnings"))]
pub(crate) fn open(nodes: &arguments::Nodes, output: &Output) -> Result<Vec<RedisBackend>, Failure> {
    let env_value = match env::var(NODES_VARIABLE) {
        Ok(env_value) => env_value,
        // `--node` overrides the variable, so an invalid value is an error only if there is no `--node`.
        Err(env::VarError::NotUnicode(_)) if nodes.urls.is_empty() => {
            return Err(Failure::new(USAGE, format!("{NODES_VARIABLE} is not valid UTF-8")));
        }
        Err(_) => String::new(),
    };
    #[cfg(feature = "tls")]
    if let Some(files) = TlsFiles::load(nodes, output)? {
        return open_list(&nodes.urls, &env_value, |url| files.open(url));
    }
    open_list(&nodes.urls, &env_value, open_url)
}

/// Creates the backend for one URL, without TLS options.
pub(crate) fn open_url(url: &str) -> Result<RedisBackend, OpenError> {
    if is_sentinel(url) {
        return SentinelUrl::parse(url)?.open(|url| RedisBackend::open(url), |builder| builder);
    }
    RedisBackend::open(url)
}

/// Creates a backend with `open` for each address in the `--node` values. If there are no such values, the
/// addresses come from `env_value`, the value of `REDLOCK_NODES`.
pub(crate) fn open_list(
    node_options: &[String],
    env_value: &str,
    open: impl Fn(&str) -> Result<RedisBackend, OpenError>,
) -> Result<Vec<RedisBackend>, Failure> {
    open_entries(node_options, env_value, open).map_err(|failure| {
        let (source, words): (_, Vec<&str>) = match node_options {
            [] => (NODES_VARIABLE, lines(env_value).flat_map(addresses).collect()),
            options => ("--node", options.iter().flat_map(|value| words(value)).collect()),
        };
        if has_foreign_syntax(&words) {
            Failure::new(USAGE, format!("{source}: {FORM_MESSAGE}"))
        } else {
            failure
        }
    })
}

/// Splits the list into its entries, and opens each entry.
fn open_entries(
    node_options: &[String],
    env_value: &str,
    open: impl Fn(&str) -> Result<RedisBackend, OpenError>,
) -> Result<Vec<RedisBackend>, Failure> {
    let (urls, source, how_to_separate): (Vec<&str>, _, _) = if node_options.is_empty() {
        check_list_is_whole(env_value)?;
        (
            lines(env_value).flat_map(addresses).collect(),
            NODES_VARIABLE,
            "separate nodes with commas or spaces",
        )
    } else {
        let urls = node_options.iter().flat_map(|value| split_option(value, &open)).collect();
        (urls, "--node", "separate nodes with commas, or repeat --node for each")
    };
    if urls.is_empty() {
        return Err(Failure::new(
            USAGE,
            format!("no servers were given; pass --node URL, or set {NODES_VARIABLE}"),
        ));
    }
    limits::check_nodes(urls.len())?;
    let has_password = |text: &str| text.contains('@') || text.contains("sentinelPassword=");
    let may_have_split_password = (node_options.is_empty() && has_password(env_value))
        || node_options.iter().any(|value| has_password(value) && value.contains(','));
    let open_next = |(position, url): (usize, &&str)| {
        let may_continue_socket = !is_url(url) && urls[..position].last().is_some_and(|url| is_socket(url));
        let hint = match (may_have_split_password, may_continue_socket) {
            (true, _) => ENCODING_HINT,
            (false, true) => SOCKET_HINT,
            (false, false) => "",
        };
        // Report only the entry's position. The entry may contain a password, or be a piece of a password
        // that was split at a comma or a space.
        let invalid_entry =
            |error: &str| Failure::new(USAGE, format!("{source}: entry {}: {error}{hint}", position + 1));
        if url.starts_with(['"', '\'']) {
            return Err(Failure::new(USAGE, format!("{source}: entry {}: {QUOTED_MESSAGE}", position + 1)));
        }
        if is_bare_number(url) {
            return Err(invalid_entry(BARE_NUMBER_MESSAGE));
        }
        match open_one(url, &open) {
            Err(OpenError::Url(InvalidUrl::SeveralServers | InvalidUrl::Unencoded)) if is_sentinel(url) => {
                Err(Failure::new(USAGE, format!("{source}: entry {}: {SENTINEL_MESSAGE}", position + 1)))
            }
            Err(OpenError::Url(InvalidUrl::SeveralServers)) => {
                let message = format!("the entry contains several addresses; {how_to_separate}");
                Err(Failure::new(USAGE, format!("{source}: entry {}: {message}", position + 1)))
            }
            Err(OpenError::Url(InvalidUrl::Unencoded)) if is_socket(url) => {
                Err(invalid_entry(&format!("{SPACE_IN_SOCKET_MESSAGE}; {how_to_separate}")))
            }
            Err(error @ OpenError::Url(InvalidUrl::Unencoded)) if url.contains('@') => {
                Err(invalid_entry(&error.to_string()))
            }
            _ if !has_valid_host(url) => {
                Err(invalid_entry(&format!("{INVALID_HOST_MESSAGE}; {how_to_separate}")))
            }
            Err(OpenError::Url(InvalidUrl::Unencoded)) => {
                Err(invalid_entry(&format!("the address contains a space; {how_to_separate}")))
            }
            opened => opened.map_err(|error| invalid_entry(&error.to_string())),
        }
    };
    let nodes = urls.iter().enumerate().map(open_next).collect::<Result<_, _>>()?;
    check_bare_addresses(&urls).map_err(|message| Failure::new(USAGE, format!("{source}: {message}")))?;
    Ok(nodes)
}

/// Refuses a list such as `rediss://a,b,c/2`, whose author expects one entry's settings to apply to all. The
/// run would otherwise connect without TLS, or lock in another database than the other clients.
fn check_bare_addresses(urls: &[&str]) -> Result<(), String> {
    let entries = || (1..).zip(urls).filter(|(_, url)| !is_socket(url));
    for ((position, url), (other_position, other)) in
        entries().flat_map(|it| entries().map(move |other| (it, other)))
    {
        let is_chosen =
            |setting| settings(url).any(|own| own == setting) || setting == DATABASE && url.ends_with("/0");
        let missing = settings(other).find(|setting| !is_chosen(*setting));
        if let Some(setting) = missing.filter(|_| !(url.contains("://") && other.contains("://"))) {
            if is_sentinel(other) {
                return Err(format!(
                    "entry {position} is not a whole URL such as redis://host:port, and entry {other_position} may \
                     have been cut short; {SENTINEL_MESSAGE}"
                ));
            }
            return Err(format!(
                "entry {other_position} has {setting}, but entry {position} does not; write a whole URL for \
                 each server, as in rediss://:password@a/2,rediss://:password@b/2"
            ));
        }
    }
    Ok(())
}

/// Refuses a value of `REDLOCK_NODES` that seems to have lost servers. A client with a shorter list has a
/// different quorum, so it could acquire a lock that another client holds.
fn check_list_is_whole(list: &str) -> Result<(), Failure> {
    let message = if let Some(line) = lines(list).position(comment_hides_address) {
        format!(
            "{NODES_VARIABLE}: a `#` in line {} comments out the rest of the line, including the servers \
             that follow it; remove the comment, or put each server on its own line (in YAML, use `|` \
             instead of `>`)",
            line + 1
        )
    } else if list.trim().strip_suffix(',').is_some_and(|list| !list.contains(['\n', '\r', '#'])) {
        format!(
            "{NODES_VARIABLE} ends with a comma, so the list may have been cut off at a line break; if the \
             list is complete, remove the final comma"
        )
    } else {
        return Ok(());
    };
    Err(Failure::new(USAGE, message))
}

/// Splits the value of a `--node` option at its commas, unless they are part of a single valid URL. A
/// password or the path of a socket may contain commas.
fn split_option(value: &str, open: impl Fn(&str) -> Result<RedisBackend, OpenError>) -> Vec<&str> {
    let value = value.trim_start_matches(BYTE_ORDER_MARK);
    let has_second_url = value.split(',').skip(1).any(is_url);
    if !value.contains(',') || (!has_second_url && has_valid_host(value) && open_one(value, open).is_ok()) {
        return vec![value];
    }
    value.split(',').map(str::trim).collect()
}

/// Splits `REDLOCK_NODES` into lines, which may end in LF, CRLF or CR.
fn lines(list: &str) -> impl Iterator<Item = &str> {
    list.lines().flat_map(|line| line.split('\r'))
}

/// Returns the addresses in one line of `REDLOCK_NODES`. A word that begins with `#` starts a comment.
fn addresses(line: &str) -> impl Iterator<Item = &str> {
    words(line).take_while(|word| !word.starts_with('#'))
}

/// Splits one line of `REDLOCK_NODES` at commas and whitespace.
fn words(line: &str) -> impl Iterator<Item = &str> {
    let line = line.trim_start_matches(BYTE_ORDER_MARK);
    line.split(|letter: char| letter == ',' || letter.is_whitespace()).filter(|word| !word.is_empty())
}

/// Returns whether a `#` in the middle of a line hides a later node by mistake. The `#` may disable one node,
/// as in `a,#b,c`, or lines with comments may have been joined, as in `a:1 # eu b:1 # us`.
fn comment_hides_address(line: &str) -> bool {
    // A bare host name looks like any word of an ordinary comment. So if the line contains spaces, only words
    // with a port or a scheme count as addresses.
    let has_spaces = line.trim().contains(char::is_whitespace);
    let is_address = |word: &str| !has_spaces || is_url(word) || host_and_port(word).1.is_some();
    let before = addresses(line).count();
    let mut comment = words(line).skip(before).filter(|word| *word != "#");
    let follows_disabled_node = comment.next().is_some_and(|word| is_address(word.trim_start_matches('#')))
        && comment.any(|word| !word.starts_with('#') && is_address(word));
    let rest: Vec<_> = words(line).skip(before).collect();
    let has_own_comment =
        |[word, next]: &[&str; 2]| !word.starts_with('#') && is_address(word) && next.starts_with('#');
    before > 0 && (follows_disabled_node || rest.array_windows().any(has_own_comment))
}

/// Opens a single entry, which is either a URL or a `host:port` address.
fn open_one(
    url: &str,
    open: impl Fn(&str) -> Result<RedisBackend, OpenError>,
) -> Result<RedisBackend, OpenError> {
    if url.contains("://") {
        open(url)
    } else if url.contains('@') {
        // Require a scheme if the address has credentials. Otherwise, when a URL is split at a comma in its
        // password, the second half would be accepted as a node.
        Err(InvalidUrl::Scheme.into())
    } else {
        open(&format!("redis://{url}"))
    }
}

/// Returns whether the URL's scheme and address contain only valid characters and brackets.
///
/// Without this check, a stray quote, an unsupported list separator or an option after the URL would become
/// part of the host name, and the mistake would only show up as a failed DNS lookup.
fn has_valid_host(url: &str) -> bool {
    let (scheme, address) = scheme_and_address(url);
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "+-._:[]%".contains(letter);
    let is_well_formed = match address.strip_prefix('[').map(|rest| rest.split_once(']')) {
        // An IPv6 address may end with a zone ID, as in `fe80::1%eth0`.
        Some(Some((host, _))) => host.split('%').next().is_some_and(|host| host.parse::<Ipv6Addr>().is_ok()),
        Some(None) => false,
        None => !address.contains(']') && !address.starts_with('-'),
    };
    is_well_formed && scheme.chars().chain(address.chars()).all(is_allowed)
}

const NODES_VARIABLE: &str = "REDLOCK_NODES";
/// Some editors write this character at the start of a UTF-8 file.
const BYTE_ORDER_MARK: char = '\u{feff}';
const INVALID_HOST_MESSAGE: &str = "the address contains invalid characters or brackets";
const BARE_NUMBER_MESSAGE: &str =
    "the entry is only a number; write the host before each port, as in a:7001,a:7002";
const SPACE_IN_SOCKET_MESSAGE: &str =
    "the URL contains a space, which must be written as %20 in a socket path";
/// The hint that is appended to an error if the entry may be the second half of a socket path.
const SOCKET_HINT: &str = "; in a socket path, commas and spaces must be percent-encoded (%2C, %20)";
const QUOTED_MESSAGE: &str = "the address begins with a quotation mark; remove the quotes \
     (`docker --env-file` keeps them as part of the value)";
const SENTINEL_MESSAGE: &str = "in a Sentinel URL, write each further Sentinel as &node=host:port, and \
     percent-encode commas, spaces and any of /?#@:%&+ in a password (%2C, %20, ...)";
/// The hint that is appended to an error if the node list appears to contain credentials.
const ENCODING_HINT: &str =
    "; in a user name or password, commas, spaces and any of /?#@:% must be percent-encoded (%2C, %20, ...)";

#[cfg(test)]
mod tests {
    use redlock_redis_rs::LockBackend as _;

    use super::*;

    /// Returns the error message for a `--node` value and a `REDLOCK_NODES` value. Opening does not connect.
    fn error(option: Option<&str>, env_value: &str) -> Option<String> {
        let options = Vec::from_iter(option.map(str::to_owned));
        open_list(&options, env_value, open_url).err().map(|failure| failure.message)
    }

    #[test]
    fn space_in_a_socket_path_gets_a_hint_to_percent_encode_it() {
        for url in ["redis+unix:///my dir/redis.sock", "unix:///my dir/a,b.sock"] {
            for message in [error(Some(url), ""), error(Some(url), "redis://:secret@a"), error(None, url)] {
                let message = message.unwrap_or_default();
                assert!(
                    message.contains(" socket path") && !message.contains("password"),
                    "{url}: {message}"
                );
            }
            assert_eq!(error(Some(&url.replace(' ', "%20")), ""), None);
        }
        let message = error(Some("unix:///my dir/a@b.sock"), "").unwrap_or_default();
        assert!(message.contains(" socket path") && !message.contains("password"), "{message}");
    }

    #[test]
    fn bare_address_must_not_lack_the_settings_of_another_entry() {
        for (list, expected) in [
            ("redis://a,b,c/2", "entry 3 has a database, but entry 1 does not"),
            ("a,b,c/2", "entry 3 has a database, but entry 1 does not"),
            ("redis://a,b/2", "entry 2 has a database, but entry 1 does not"),
            ("redis://a/2,b", "entry 1 has a database, but entry 2 does not"),
            ("redis://:secret@a,b:6380", "entry 1 has a login, but entry 2 does not"),
            #[cfg(feature = "tls")]
            ("rediss://a,b,c", "entry 1 has TLS, but entry 2 does not"),
        ] {
            for message in [error(Some(list), ""), error(None, list)].map(Option::unwrap_or_default) {
                assert!(message.contains(expected) && !message.contains("secret"), "{list}: {message}");
            }
        }
        for list in [
            "redis://a,b,c",
            "a/2,b/2",
            "a/2,b/0",
            "redis://a/0,b",
            "redis://a/1,redis://:secret@b",
            "unix:///1,b",
        ] {
            assert_eq!(error(None, list), None, "{list}");
        }
    }

    #[test]
    fn sentinel_url_is_one_node_whose_name_has_no_password() {
        for (url, name) in [
            ("redis-sentinel://a?sentinelServiceName=main", "main@a:26379"),
            ("Valkey-Sentinel://[::1]:1/?sentinelServiceName=m&sentinelPassword=", "m@[::1]:1"),
            (
                "redis-sentinel://u:secret@a:1/2?node=b:2&node=[::1]:3&sentinelServiceName=m&sentinelPassword=secret",
                "m@a:1,b:2,[::1]:3/2",
            ),
        ] {
            for (options, list) in [(vec![url.to_owned()], ""), (Vec::new(), url)] {
                let nodes = open_list(&options, list, open_url).unwrap();
                assert_eq!(nodes.iter().map(|node| node.name().unwrap()).collect::<Vec<_>>(), [name]);
            }
        }
    }

    #[test]
    fn mistake_in_a_sentinel_url_is_named_without_a_password() {
        for (rest, expected) in [
            ("a:1?node=b:2", "a shell needs quotes around `&`"),
            ("a:1?sentinelServiceName=", "lacks the service's name"),
            ("a:1,b:2?sentinelServiceName=m", "&sentinelServiceName=NAME"),
            ("a:1?sentinelServiceName=m&node=b:2,c:3", "&node=host:port"),
            ("a:1?sentinelServiceName=m&node=b", "host:port"),
            ("a:1?sentinelServiceName=m?sentinelPassword=secret", "parameters with `&`"),
            ("a:1?sentinelServiceName=m;sentinelPassword=secret", "parameters with `&`"),
            ("a:1?sentinelServiceName=m,b:2", "whole URL"),
            ("a:1?sentinelServiceName=m&node=b:2/secret", "host:port"),
            ("a:1?sentinelServiceName=m&sentinelUsername=u", "no sentinelPassword"),
            ("a:1?sentinelServiceName=m&sentinelPassword=secret@x", "percent-encode"),
            ("a:1?sentinelServiceName=m&sentinelPassword=x&secret", "unknown parameter"),
            ("0.0.0.0:1?sentinelServiceName=m", "use 127.0.0.1"),
        ] {
            let url = format!("redis-sentinel://:secret@{rest}");
            for message in [error(Some(&url), ""), error(None, &url)].map(Option::unwrap_or_default) {
                assert!(message.contains(expected) && !message.contains("secret"), "{rest}: {message}");
            }
        }
        let message =
            error(None, "redis-sentinel://a?sentinelServiceName=m&sentinelPassword=x,secret").unwrap();
        assert!(message.contains("percent-encode commas") && !message.contains("secret"), "{message}");
    }

    #[test]
    fn sentinels_in_another_clients_syntax_get_our_form() {
        for list in [
            "sentinel://localhost:26379",
            "redis+sentinel://:secret@localhost:26379/main/1",
            "Redis+Sentinel://a:26379,b:26379/main",
            "redis://localhost:26379/2?master_name=main",
            "redis://a:26379?sentinelServiceName=main",
            "redis-sentinel://:secret@a:26379,b:26379/0#main",
            "redis-sentinel://a:26379?sentinelMasterId=main",
            "a:26379,b:26379,SERVICENAME=main,password=secret",
            "redis:?host[a:26379]&redis_sentinel=main",
            "redis-sentinel://a?sentinelServiceName=main,sentinel://b",
        ] {
            for message in [error(Some(list), ""), error(None, list)].map(Option::unwrap_or_default) {
                assert!(message.ends_with(FORM_MESSAGE) && !message.contains("secret"), "{list}: {message}");
            }
        }
        for list in [
            "'redis-sentinel://a?sentinelServiceName=main'",
            "redis://sentinel:port",
            "sentinel-1:7001,7002",
            "a:1,2 # no sentinel=here",
        ] {
            assert!(!error(None, list).unwrap().contains(FORM_MESSAGE), "{list}");
        }
    }

    #[test]
    fn bare_number_is_not_taken_for_a_host() {
        for (list, entry) in
            [("a:7001,7002", 2), ("redis://a:7001,7002,7003", 2), ("6379", 1), ("a/2,7002/2", 2)]
        {
            for message in [error(Some(list), ""), error(None, list)].map(Option::unwrap_or_default) {
                assert!(
                    message.contains(&format!("entry {entry}: {BARE_NUMBER_MESSAGE}")),
                    "{list}: {message}"
                );
            }
        }
        assert_eq!(error(None, "10.0.0.1,1a,7001a:7002"), None);
    }

    #[test]
    fn wildcard_address_gets_a_hint_at_the_loopback_address() {
        for list in ["redis://0.0.0.0", "0.0.0.0:6379", "redis://:secret@[::]:6379"] {
            let message = error(Some(list), "").unwrap_or_default();
            assert!(message.contains("use 127.0.0.1") && !message.contains("secret"), "{list}: {message}");
        }
    }

    #[test]
    fn space_in_a_url_without_credentials_is_not_blamed_on_a_password() {
        let message = error(Some("redis://a/0 redis://b/0"), "").unwrap_or_default();
        assert!(message.contains("repeat --node") && !message.contains("password"), "{message}");
    }
}
