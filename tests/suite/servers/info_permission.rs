//! Tests that a server cannot vote on new locks if the client cannot read its `INFO`.

use std::time::{Duration, Instant};

use redlock_core::{Error, Redlock, RedlockBuilder, TokioRuntime};
use redlock_tests::harness::{
    adapter::Adapter,
    fake::{Fake, Reply},
    server::Server,
};
use rstest::rstest;

const TTL: Duration = Duration::from_mins(1);
const SOON: Duration = Duration::from_secs(10);

/// Starts a server with a user whose common ACL rule forbids `INFO`, and returns that user's URL too.
pub(crate) fn server_without_info() -> (Server, String) {
    let server = Server::start();
    server.command::<()>(&["ACL", "SETUSER", "locker", "on", ">secret", "~*", "+@all", "-@dangerous"]);
    let url = format!("redis://locker:secret@{}", server.address());
    (server, url)
}

async fn is_rejected(redlock: &Redlock) -> bool {
    match redlock.lock("x", TTL).await {
        Ok(lock) => lock.unlock().await.map(|_| false).unwrap(),
        Err(error @ Error::Rejected(_)) if error.to_string().contains("add +info") => true,
        Err(error) => panic!("{error}"),
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connected_client_follows_the_permission(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
) {
    let (server, url) = server_without_info();
    let redlock = adapter.manager_of([url]).node_timeout(SOON).build().unwrap();
    assert!(is_rejected(&redlock).await);
    for (rule, expected) in [("+info", false), ("-info", true)] {
        server.command::<()>(&["ACL", "SETUSER", "locker", rule]);
        let changed = Instant::now();
        while is_rejected(&redlock).await != expected {
            assert!(changed.elapsed() < 2 * SOON, "{rule} had no effect");
            tokio::time::sleep(SOON / 100).await;
        }
    }
}

#[rstest]
#[case::override_(RedlockBuilder::unknown_uptime_votes, false)]
#[case::no_checks(|builder: RedlockBuilder| builder.trust_restarted_servers().allow_eviction(), false)]
#[case::no_restart_guard(RedlockBuilder::trust_restarted_servers, true)]
#[case::no_check_for_eviction(RedlockBuilder::allow_eviction, true)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_needs_no_permission_only_if_no_check_needs_it(
    #[case] option: fn(RedlockBuilder) -> RedlockBuilder,
    #[case] expected: bool,
) {
    let (_server, url) = server_without_info();
    let redlock = option(Adapter::RedisRs.manager_of([url])).node_timeout(SOON).build().unwrap();
    assert_eq!(is_rejected(&redlock).await, expected);
}

/// Returns a builder for a node that is opened by its URL, or that uses a caller's connection.
async fn builder(adapter: Adapter, is_callers: bool, url: &str) -> RedlockBuilder {
    let node = if is_callers { adapter.over_callers_connection(url).await } else { adapter.open(url) };
    Redlock::builder(TokioRuntime::current()).node(node).node_timeout(SOON)
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_that_lacks_or_denies_a_needed_part_of_info_is_rejected_unless_unknown_uptimes_vote(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
    #[values(false, true)] is_callers: bool,
) {
    let (renamed, server) = (Server::start_without_info(), Server::start());
    let mut urls = vec![renamed.url()];
    for (user, rule) in [("none", "-info"), ("server", "+info|server"), ("memory", "+info|memory")] {
        server.command::<()>(&["ACL", "SETUSER", user, "on", ">secret", "~*", "+@all", "-info", rule]);
        urls.push(format!("redis://{user}:secret@{}", server.address()));
    }
    for url in urls {
        assert!(is_rejected(&builder(adapter, is_callers, &url).await.build().unwrap()).await, "{url}");
        let lenient =
            builder(adapter, is_callers, &url).await.unknown_uptime_votes().trust_restarted_servers();
        assert!(!is_rejected(&lenient.build().unwrap()).await, "{url}");
    }
}

/// Starts a server that grants every lock. Its scripts get `refusal` from `INFO`, and `plain` is its reaction
/// to a plain `INFO` after the handshake.
fn refusing_in_scripts(refusal: &'static str, plain: Reply) -> Fake {
    let refused = format!("${}\r\nrefused:{refusal}", refusal.len() + "refused:".len());
    Fake::start(move |command| match &*command.words[0] {
        "INFO" if command.words.len() == 1 => plain.clone(),
        "EVAL" if command.is_stamped() => Reply::say(format!("*2\r\n:1\r\n{refused}")),
        "EVAL" if !command.is_lock_request() => Reply::say(&refused),
        _ => Reply::usual(command),
    })
}

#[rstest]
#[case::dragonfly("-NOPERM u has no ACL permissions", Reply::say("-NOPERM no"), [true; 2])]
#[case::redis_cloud(IN_SCRIPTS, Reply::say("$11\r\nrole:master"), [false; 2])]
#[case::behind_twemproxy(IN_SCRIPTS, Reply::Close, [false; 2])]
#[case::denied_outside_scripts_too(IN_SCRIPTS, Reply::say("-NOPERM no"), [true, false])]
#[case::renamed_behind_twemproxy("ERR Unknown Redis command called from script", Reply::Close, [true; 2])]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_keeps_its_vote_only_if_it_forbids_info_just_in_scripts(
    #[case] refusal: &'static str,
    #[case] plain: Reply,
    #[case] expected: [bool; 2],
) {
    for (is_callers, expected) in [false, true].into_iter().zip(expected) {
        let server = refusing_in_scripts(refusal, plain.clone());
        let redlock = builder(Adapter::RedisRs, is_callers, &server.url()).await.build().unwrap();
        for _ in 0..10 {
            assert_eq!(is_rejected(&redlock).await, expected, "caller's connection: {is_callers}");
        }
        assert!(server.connections() <= if is_callers { 1 } else { 2 }, "{}", server.connections());
    }
}

const IN_SCRIPTS: &str = "ERR This Redis command is not allowed from script";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_that_never_answers_a_probe_never_votes() {
    let server = Fake::start(|command| match &*command.words[0] {
        "EVAL" if !command.is_lock_request() => Reply::say("-BUSY not now"),
        _ => Reply::usual(command),
    });
    let redlock = builder(Adapter::RedisRs, false, &server.url()).await.build().unwrap();
    for _ in 0..10 {
        let error = redlock.try_lock("x", TTL).await.unwrap_err();
        assert!(matches!(error, Error::NoQuorum(_)) && error.to_string().contains("uptime yet"), "{error}");
    }
}
