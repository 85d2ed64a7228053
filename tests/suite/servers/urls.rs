//! Tests how node URLs are parsed. Every part of a URL must either take effect or cause an error, and a
//! password must never appear in a node's name, its `Debug` output or an error. The tests pass the same URLs
//! to the constructors of both adapters. They need no server, because opening a node does not connect.

use std::fmt::{Debug, Display};

use redlock_fred::FredBackend;
use redlock_redis_rs::{
    LockBackend, RedisBackend,
    redis::{TlsCertificates, sentinel::SentinelNodeConnectionInfo},
};

/// All the text that opening a node can produce, on one line. `Ok` holds the node's name and `Debug` output,
/// and `Err` holds the error's `Display` and `Debug` output.
type Printed = Result<String, String>;

fn printed<N: LockBackend + Debug, E: Display + Debug>(opened: Result<N, E>) -> Printed {
    opened
        .map(|node| format!("{} {node:?}", node.name().unwrap()))
        .map_err(|error| format!("{error} {error:?}").replace('\n', "\\n"))
}

/// Opens `url` with every constructor that accepts a URL, adapting the scheme where necessary. Returns a
/// label and the printed result for each constructor.
fn open_all(url: &str) -> [(&'static str, Printed); 5] {
    let certificates = || TlsCertificates { client_tls: None, root_cert: None };
    let (cluster_url, sentinel_url) = (
        url.replacen("redis://", "redis-cluster://", 1),
        url.replacen("redis://", "redis-sentinel://", 1).replace('?', "?sentinelServiceName=main&"),
    );
    let login = SentinelNodeConnectionInfo::default();
    [
        ("open", printed(RedisBackend::open(url))),
        ("open_tls", printed(RedisBackend::open_tls(url.replacen("redis:", "rediss:", 1), certificates()))),
        ("open_cluster", printed(RedisBackend::open_cluster([url, url]))),
        ("open_sentinel", printed(RedisBackend::open_sentinel([url], "main", login))),
        (
            "fred",
            printed(FredBackend::open(url))
                .and(printed(FredBackend::open(&cluster_url)))
                .and(printed(FredBackend::open(&sentinel_url))),
        ),
    ]
}

#[test]
fn unsupported_url_part_is_rejected_and_named_in_the_error() {
    for (rest, part) in [
        ("?db=4", "the parameter `db`"),
        ("?database=4", "the parameter `database`"),
        ("?password=hidden", "the parameter `password`"),
        ("?user=hidden", "the parameter `user`"),
        ("/?hidden=4", "an unknown parameter"),
        ("/?a=1&hidden", "an unknown parameter"),
        ("#hidden", "fragment"),
        ("/hidden", "path"),
    ] {
        for (constructor, outcome) in open_all(&format!("redis://a.example:6379{rest}")) {
            let error = outcome.expect_err(&format!("{constructor}: {rest}"));
            assert!(error.contains(part) && !error.contains("hidden"), "{constructor}: {rest}: {error}");
        }
    }
}

/// Also checks that supported query parameters are accepted, and that repeated or invalid ones are rejected.
#[test]
fn database_number_is_used_where_supported_and_rejected_elsewhere() {
    let url = "redis://a.example/4";
    assert_eq!(RedisBackend::open(url).unwrap().name().unwrap(), "a.example:6379/4");
    assert_eq!(FredBackend::open(url).unwrap().name().unwrap(), "a.example:6379/4");
    for error in [
        printed(RedisBackend::open_sentinel([url], "main", SentinelNodeConnectionInfo::default())),
        printed(FredBackend::open("redis-cluster://a.example:1/4")),
    ] {
        let error = error.expect_err("this URL cannot select a database");
        assert!(error.contains("path"), "{error}");
    }
    for url in ["redis://a.example?protocol=3", "redis+unix:///run/socket?db=4&user=me&pass=secret"] {
        assert!(RedisBackend::open(url).is_ok(), "{url}");
    }
    for url in ["redis+unix:///run/socket?db=4&db=5", "redis://a.example?protocol=2&protocol=3"] {
        let error = printed(RedisBackend::open(url)).expect_err(url);
        assert!(error.contains("more than once"), "{error}");
    }
    let error = printed(RedisBackend::open("redis://a.example?protocol=hidden"))
        .expect_err("the protocol is invalid");
    assert!(error.contains("protocol") && !error.contains("hidden"), "{error}");
    let sentinel =
        "redis-sentinel://a.example:1/4?sentinelServiceName=main&node=b.example:2&node=c.example:3";
    assert_eq!(
        FredBackend::open(sentinel).unwrap().name().unwrap(),
        "main@b.example:2,c.example:3,a.example:1/4"
    );
}

#[test]
fn passwords_with_special_characters_are_never_printed() {
    let characters = (0..=0x7f_u8).map(char::from).chain(['ä', '\u{a0}', '\u{2028}', '𝄞']);
    for special in characters {
        let mut urls = Vec::new();
        for secret in [
            format!("{special}secret"),
            format!("secret{special}"),
            format!("sec{special}secret"),
            format!("12345{special}secret"),
            format!("1{special}secret://secret"),
            format!("1{special}?secret=secret&node=secret"),
            format!("1{special}/secret/?protocol=secret"),
            format!("1{special}#secret"),
        ] {
            for (user, password) in [("app", &*secret), ("", &*secret), (&*secret, "x"), (&*secret, &*secret)]
            {
                urls.push(format!("redis://{user}:{password}@a.example:6379/4"));
                // Skip a user name that starts with a slash. The URL would then contain a socket path rather
                // than credentials, and paths are printed.
                if !user.starts_with('/') {
                    urls.push(format!("redis+unix://{user}:{password}@a.example/run"));
                }
                urls.push(format!("{user}:{password}@a.example"));
            }
        }
        urls.push(format!("redis://a.example?protocol=secret{special}"));
        urls.push(format!("redis://a.example:1?node=secret{special}:secret"));
        for url in urls {
            for (constructor, outcome) in open_all(&url) {
                let printed = outcome.unwrap_or_else(|error| error);
                assert!(!printed.contains("secret"), "{constructor}: {url}: {printed}");
            }
        }
    }
}

#[test]
fn special_characters_in_a_password_must_be_percent_encoded() {
    for special in ['/', '?', '#', ' ', '\t'] {
        for (constructor, outcome) in open_all(&format!("redis://app:12345{special}x@a.example:6379")) {
            let error = outcome.expect_err(constructor);
            assert!(error.contains("percent-encoded"), "{constructor}: {error}");
        }
        let encoded = format!("redis://app:12345%{:02X}x@a.example:6379?", u32::from(special));
        for (constructor, outcome) in open_all(&encoded) {
            assert!(outcome.is_ok(), "{constructor}: {encoded}: {outcome:?}");
        }
    }
}

#[test]
fn ipv6_node_names_keep_their_brackets() {
    let (url, name) = ("redis://[::1]:17005/4", "[::1]:17005/4");
    let login = SentinelNodeConnectionInfo::default;
    assert_eq!(RedisBackend::open(url).unwrap().name().unwrap(), name);
    assert_eq!(RedisBackend::open(format!("redis://{name}")).unwrap().name().unwrap(), name);
    assert_eq!(FredBackend::open(url).unwrap().name().unwrap(), name);
    assert_eq!(RedisBackend::open_cluster([url]).unwrap().name().unwrap(), "[::1]:17005");
    assert_eq!(
        RedisBackend::open_sentinel(["redis://[::1]"], "main", login()).unwrap().name().unwrap(),
        "main@[::1]:6379"
    );
    assert_eq!(FredBackend::open("redis-cluster://[::1]:17005").unwrap().name().unwrap(), "[::1]:17005");
}
