//! Checks how the error replies of real servers reach the caller, with both redis-rs and fred. A permanent
//! problem, such as a wrong password, must fail with `Error::Rejected` and without retries. A temporary
//! problem, such as a server that is out of memory, must be retried and end in `Error::NoQuorum`. In both
//! cases the error must include the server's message.

use std::{assert_matches, error::Error as _, fs, thread, time::Duration};

use redlock_core::{BackendErrorKind, Error, NodeOutcome, Redlock, TokioRuntime, UnlockOutcome};
use redlock_tests::{
    harness::adapter::Adapter::{self, Fred, RedisRs},
    harness::server::{ReservedPort, Server, eventually, everywhere},
};
use rstest::rstest;

const TTL: Duration = Duration::from_mins(1);
/// The longest time that a test waits for background work, such as a release.
const SOON: Duration = Duration::from_secs(10);

fn url(server: &Server, credentials: &str) -> String {
    format!("redis://{credentials}@{}", server.address())
}

/// Returns whether the error's message contains `words`. The comparison ignores case, because redis-rs
/// changes the spelling of some error codes, for example `READONLY` to `ReadOnly`.
fn mentions(error: &Error, words: &str) -> bool {
    error.to_string().to_lowercase().contains(&words.to_lowercase())
}

/// Checks that a call with unlimited retries fails with `Error::Rejected` after its first attempt, and that
/// the error's message contains one of `words`.
async fn assert_rejected_without_retry(redlock: &Redlock, words: &[&str]) {
    let endless = redlock.lock("a", TTL).retry_forever().into_future();
    let failed = tokio::time::timeout(SOON, endless)
        .await
        .expect("a rejected call should not retry")
        .expect_err("rejected");
    let Error::Rejected(report) = &failed else { panic!("{failed}") };
    assert_eq!(report.attempts, 1);
    assert!(words.iter().any(|words| mentions(&failed, words)), "{failed}");
    let rejected = |reply: &&_| matches!(reply, NodeOutcome::Failed(error) if error.kind() == BackendErrorKind::Rejected);
    assert!(report.replies.iter().map(|reply| &reply.outcome).filter(rejected).count() >= 2, "{failed}");
}

/// A wrong password for only a minority of the servers must not prevent locking.
#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_or_missing_password_on_a_majority_is_rejected_without_retry(
    #[values(RedisRs, Fred)] adapter: Adapter,
) {
    let servers = [(); 3].map(|()| Server::start_with_password("right"));
    let manager = |logins: [&str; 3]| {
        let urls =
            servers.iter().zip(logins).map(|(server, login)| format!("redis://{login}{}", server.address()));
        adapter.manager_of(urls).build().unwrap()
    };
    for (login, word) in [(":wrong@", "WRONGPASS"), ("", "NOAUTH")] {
        let redlock = manager([":right@", login, login]);
        assert_rejected_without_retry(&redlock, &[word]).await;
        // A server refuses to parse a command with this many arguments from an unauthenticated client, and
        // replies with a protocol error. That error must count as a rejection too.
        let long = redlock.lock(["a", "b", "c", "d", "e", "f"], TTL).retry_forever().into_future();
        let failed = tokio::time::timeout(SOON, long)
            .await
            .expect("a rejected call should not retry")
            .expect_err("rejected");
        assert_matches!(failed, Error::Rejected(_));
        let is_free = || everywhere(&servers, "a", None);
        assert!(eventually(SOON, is_free).await, "the key remains on the node that granted it");
    }
    let mut lock = manager([":wrong@", ":right@", ":right@"]).try_lock("a", TTL).await.unwrap();
    lock.extend(TTL).await.unwrap();
    assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_permissions_are_rejected_without_retry(#[values(RedisRs, Fred)] adapter: Adapter) {
    let servers = Server::start_some(3);
    for rules in [["~*", "-@all", "+set"], ["~other:*", "+@all", "+eval"], ["~*", "+eval", "-set"]] {
        for server in &servers {
            server.command::<()>(&[
                "ACL", "SETUSER", "weak", "reset", "on", ">secret", rules[0], rules[1], rules[2],
            ]);
        }
        let weak =
            adapter.manager_of(servers.iter().map(|server| url(server, "weak:secret"))).build().unwrap();
        // A command that is denied inside a script does not produce `NOPERM`. Redis uses the first of these
        // messages, and Valkey uses the second.
        let in_script: &[&str] = &["can't run this command", "no permissions to run"];
        let words: &[&str] = if rules[2] == "-set" { in_script } else { &["NOPERM"] };
        assert_rejected_without_retry(&weak, words).await;
        assert!(everywhere(&servers, "a", None));
    }
}

/// Both a Sentinel and a server without `EVAL` reply "unknown command", but only the Sentinel's error may say
/// that the server is a Sentinel. The test tries a single resource, several resources and a fenced lock,
/// because each sends a different request.
#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_that_a_script_cannot_call_is_rejected_and_named(
    #[values(RedisRs, Fred)] adapter: Adapter,
    #[values("rename-command TIME \"\"", "user default on >pw ~* +@all -time")] restriction: &str,
) {
    let config =
        format!("{}{restriction}\n", if restriction.starts_with("user") { "" } else { "requirepass pw\n" });
    let server = Server::start_with_config(&config, "default", "pw");
    let url = url(&server, "default:pw");
    for node in [adapter.open(&url), adapter.over_callers_connection(&url).await] {
        let builder = Redlock::builder(TokioRuntime::current()).node(node).node_timeout(SOON);
        let redlock = builder.trust_restarted_servers().build().unwrap();
        let error = redlock.lock("a", TTL).fenced().await.unwrap_err();
        assert_matches!(error, Error::Rejected(_));
        assert!(mentions(&error, "'time'") && !mentions(&error, "user_script"), "{error}");
        redlock.idle().await;
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readonly_error_advises_replacing_only_a_callers_connection(
    #[values(RedisRs, Fred)] adapter: Adapter,
) {
    let (server, nowhere) = (Server::start(), ReservedPort::new());
    let nodes = [adapter.open(&server.url()), adapter.over_callers_connection(&server.url()).await];
    server.command::<()>(&["REPLICAOF", "127.0.0.1", &nowhere.number().to_string()]);
    for (node, is_advised) in nodes.into_iter().zip([false, true]) {
        let redlock =
            Redlock::builder(TokioRuntime::current()).node(node).node_timeout(SOON).build().unwrap();
        let error = redlock.try_lock("a", TTL).await.unwrap_err();
        assert!(mentions(&error, "READONLY"), "{error}");
        assert_eq!(
            mentions(&error, "may have to be replaced") && mentions(&error, "from_client"),
            is_advised
        );
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sentinel_is_distinguished_from_a_server_without_scripts(#[values(RedisRs, Fred)] adapter: Adapter) {
    let sentinel = Server::start_sentinel("");
    let server = Server::start_with(&["--rename-command", "EVAL", ""]);
    for (server, is_sentinel) in [(&sentinel, true), (&server, false)] {
        for request in 0..3 {
            let redlock = adapter.manager([server]).build().unwrap();
            let failed = match request {
                0 => redlock.try_lock("a", TTL).await,
                1 => redlock.try_lock(["a", "b"], TTL).await,
                _ => redlock.lock("a", TTL).fenced().retry_count(0).await,
            };
            let failed = failed.unwrap_err();
            // If the server has `DELIFEQ` or `DELEX`, a lock on a single resource can fall back to native
            // commands on its next attempt, so the error need not be `Rejected`.
            let can_fall_back = request == 0 && !is_sentinel && server.native_release_command().is_some();
            assert!(can_fall_back || matches!(failed, Error::Rejected(_)), "{failed}");
            assert!(mentions(&failed, "unknown command"), "{failed}");
            assert_eq!(mentions(&failed, "is a Sentinel: "), is_sentinel, "{request}: {failed}");
            assert!(!mentions(&failed, "redis.call"), "{failed}");
        }
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn error_says_which_key_has_no_expiry_if_it_blocks_a_majority_of_servers(
    #[values(RedisRs, Fred)] adapter: Adapter,
) {
    let servers = Server::start_some(3);
    let redlock = adapter.manager(&servers).build().unwrap();
    let words = "key \"b\" has no expiry";
    servers[0].command::<()>(&["SET", "b", "x"]);
    let lock = redlock.lock("b", TTL).await.expect("a majority is free");
    // Allow one retry, because a call inspects the keys that block it only after it has waited for them.
    let lock_both = async || redlock.lock(["a", "b"], TTL).retry_count(1).await.unwrap_err();
    let failed = lock_both().await;
    assert!(matches!(failed, Error::Contended(_)) && !mentions(&failed, words), "{failed}");
    lock.unlock().await.unwrap();
    assert!(eventually(SOON, || servers[1].get("b").is_none()).await);
    servers[1].command::<()>(&["SET", "b", "x"]);
    let failed = lock_both().await;
    assert!(matches!(failed, Error::Contended(_)) && mentions(&failed, words), "{failed}");
    let advice = "another library's lock or other data; if it is data, use a different name or, in a Rust program, a `key_prefix`";
    assert!(mentions(&failed, advice), "{failed}");
}

/// Returns whether `key` still holds the list that `make_list` wrote, without an expiry.
fn is_list(server: &Server, key: &str) -> bool {
    server.command::<String>(&["TYPE", key]) == "list"
        && server.command::<Vec<String>>(&["LRANGE", key, "0", "-1"]) == ["x", "y"]
        && server.command::<i64>(&["PTTL", key]) == -1
}

fn make_list(server: &Server, key: &str) {
    server.command::<()>(&["DEL", key]);
    server.command::<()>(&["RPUSH", key, "x", "y"]);
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_of_another_type_is_rejected_and_left_unchanged(#[values(RedisRs, Fred)] adapter: Adapter) {
    let servers = Server::start_some(3);
    let redlock = adapter.manager(&servers).build().unwrap();
    servers.iter().for_each(|server| make_list(server, "a"));
    assert_rejected_without_retry(&redlock, &["WRONGTYPE"]).await;
    let failed = redlock.try_lock(["b", "a"], TTL).await.unwrap_err();
    assert_matches!(failed, Error::Rejected(_));
    assert!(servers.iter().all(|server| is_list(server, "a")));
    assert!(eventually(SOON, || everywhere(&servers, "b", None)).await);
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn release_skips_a_key_that_changed_type_and_removes_the_other_keys(
    #[values(RedisRs, Fred)] adapter: Adapter,
) {
    let servers = Server::start_some(3);
    let redlock = adapter.manager(&servers).build().unwrap();
    for released_by_drop in [false, true] {
        let mut lock = redlock.lock(["a", "b", "c"], TTL).await.unwrap();
        for server in &servers {
            assert!(eventually(SOON, || server.get("c").is_some()).await);
            make_list(server, "b");
        }
        let failed = lock.extend(2 * TTL).await.unwrap_err();
        assert!(matches!(failed, Error::Rejected(_)) && mentions(&failed, "WRONGTYPE"), "{failed}");
        assert!(
            servers.iter().all(|server| server.ttl("a").unwrap() <= TTL),
            "a rejected extension changed another key"
        );
        if released_by_drop {
            drop(lock);
        } else {
            let failed = lock.unlock().await.unwrap_err();
            assert_matches!(failed, Error::Lost(_));
        }
        for name in ["a", "c"] {
            assert!(eventually(SOON, || everywhere(&servers, name, None)).await, "{name}");
        }
        for server in &servers {
            assert!(is_list(server, "b"));
            server.command::<()>(&["DEL", "b"]);
        }
    }
}

/// Covers a lock on a single resource, whose release uses a different request than a lock on several.
#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unlock_reports_the_loss_if_the_only_key_changed_type(#[values(RedisRs, Fred)] adapter: Adapter) {
    let servers = Server::start_some(3);
    let redlock = adapter.manager(&servers).build().unwrap();
    // Lock and unlock once, so that the release under test is not the first on its connection. The first
    // release sends the full script, and later releases may call it by its hash.
    redlock.lock("a", TTL).await.unwrap().unlock().await.unwrap();
    assert!(eventually(SOON, || everywhere(&servers, "a", None)).await);
    let lock = redlock.lock("a", TTL).await.unwrap();
    for server in &servers {
        assert!(eventually(SOON, || server.get("a").is_some()).await);
        make_list(server, "a");
    }
    let failed = lock.unlock().await.unwrap_err();
    assert_matches!(failed, Error::Lost(_));
    assert!(servers.iter().all(|server| is_list(server, "a")));
}

/// Checks that a temporary server problem makes locking fail with `Error::NoQuorum`, and that the same
/// manager works again once the problem is fixed.
///
/// `break_server` causes the problem on one server, and `repair_server` fixes it. The error's message must
/// contain `word`, in which `|` separates alternatives. If `can_release` is set, a lock that was acquired
/// earlier must be releasable while the problem lasts.
async fn assert_fails_transiently(
    adapter: Adapter,
    servers: &[Server],
    word: &str,
    can_release: bool,
    break_server: impl Fn(&Server),
    repair_server: impl Fn(&Server),
) {
    let redlock = adapter.manager(servers).node_timeout(SOON).build().expect("nodes");
    let held = redlock.lock("held", TTL).await.expect("healthy nodes");
    assert!(eventually(SOON, || servers.iter().all(|server| server.get("held").is_some())).await);

    servers.iter().for_each(break_server);
    let failed = redlock.lock("a", TTL).retry_count(1).await.expect_err(word);
    let Error::NoQuorum(report) = &failed else { panic!("{word}: {failed}") };
    assert_eq!(report.attempts, 2, "a transient error should be retried");
    for reply in &report.replies {
        match &reply.outcome {
            NodeOutcome::Failed(error) => assert_eq!(error.kind(), BackendErrorKind::Transient, "{failed}"),
            NodeOutcome::Pending => {}
            other => panic!("{other}: {failed}"),
        }
    }
    assert!(word.split('|').any(|word| mentions(&failed, word)), "{failed}");
    if can_release {
        assert_eq!(held.unlock().await.expect(word), UnlockOutcome::Released);
        assert!(eventually(SOON, || everywhere(servers, "held", None)).await, "{word}");
    } else {
        drop(held);
    }

    servers.iter().for_each(repair_server);
    let mut lock = redlock.lock("a", TTL).await.expect(word);
    lock.extend(TTL).await.expect(word);
    assert_eq!(lock.unlock().await.expect(word), UnlockOutcome::Released);
    assert!(
        eventually(SOON, || everywhere(servers, "a", None) && everywhere(servers, "held", None)).await,
        "{word}"
    );
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn error_message_does_not_repeat_its_cause(#[values(RedisRs, Fred)] adapter: Adapter) {
    let mut servers = [Server::start()];
    let redlock = adapter.manager(&servers).build().unwrap();
    config_set("maxmemory", "1")(&servers[0]);
    let failed = redlock.try_lock("a", TTL).await.unwrap_err().to_string();
    assert_eq!(failed.matches("'maxmemory'").count(), 1, "{failed}");
    servers[0].kill();
    let redlock = adapter.manager(&servers).build().unwrap();
    let failed = redlock.try_lock("a", TTL).await.unwrap_err().to_string();
    assert_eq!(failed.matches("Connection refused").count(), 1, "{failed}");
}

/// Returns a closure that sets a configuration parameter on a server.
fn config_set(parameter: &'static str, value: &'static str) -> impl Fn(&Server) {
    move |server| server.command(&["CONFIG", "SET", parameter, value])
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fenced_locks_can_be_extended_when_servers_are_out_of_memory(
    #[values(RedisRs, Fred)] adapter: Adapter,
) {
    let servers = Server::start_some(3);
    let redlock = adapter.manager(&servers).fenced().build().unwrap();
    let mut one = redlock.lock("one", TTL).await.unwrap();
    let mut two = redlock.lock(["two", "three"], TTL).await.unwrap();
    servers.iter().for_each(config_set("maxmemory", "1"));
    one.extend(TTL).await.unwrap();
    two.extend(TTL).await.unwrap();
}

#[rstest]
#[case::out_of_memory("OOM", true, &["CONFIG SET maxmemory 1"], "CONFIG SET maxmemory 0")]
#[case::without_replicas(
    "NOREPLICAS",
    false,
    &["CONFIG SET min-replicas-to-write 1"],
    "CONFIG SET min-replicas-to-write 0"
)]
#[case::replicas("READONLY", false, &["REPLICAOF 127.0.0.1 PORT"], "REPLICAOF NO ONE")]
#[case::replicas_without_their_primary(
    "MASTERDOWN|READONLY",
    false,
    &["CONFIG SET replica-serve-stale-data no", "REPLICAOF 127.0.0.1 PORT"],
    "REPLICAOF NO ONE"
)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_that_refuse_writes_fail_transiently(
    #[values(RedisRs, Fred)] adapter: Adapter,
    #[case] word: &str,
    #[case] can_release: bool,
    #[case] break_commands: &[&str],
    #[case] repair_command: &str,
) {
    let (primary, servers) = (ReservedPort::new(), Server::start_some(3));
    let port = primary.number().to_string();
    let run_command = |server: &Server, command: &str| {
        let words = command.split(' ').map(|word| if word == "PORT" { &port } else { word });
        server.command::<()>(&words.collect::<Vec<_>>());
    };
    let break_server =
        |server: &Server| break_commands.iter().for_each(|command| run_command(server, command));
    assert_fails_transiently(adapter, &servers, word, can_release, break_server, |server| {
        run_command(server, repair_command)
    })
    .await;
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_that_cannot_write_their_snapshot_fail_transiently(
    #[values(RedisRs, Fred)] adapter: Adapter,
) {
    let servers = Server::start_some(3);
    let snapshot = |server: &Server, outcome: &str| {
        server.command::<()>(&["BGSAVE"]);
        let done = format!("rdb_last_bgsave_status:{outcome}\r\n");
        block_until(|| server.command::<String>(&["INFO", "persistence"]).contains(&done));
    };
    let break_server = |server: &Server| {
        // Make `BGSAVE` fail: the server cannot rename its snapshot to `dump.rdb` if that is a directory.
        fs::create_dir(server.folder().join("dump.rdb")).expect("a new folder");
        config_set("save", "3600 1")(server);
        snapshot(server, "err");
    };
    let repair_server = |server: &Server| {
        fs::remove_dir(server.folder().join("dump.rdb")).expect("an empty folder");
        snapshot(server, "ok");
    };
    assert_fails_transiently(adapter, &servers, "MISCONF", false, break_server, repair_server).await;
}

/// Uses only one server, because each server that runs the endless script occupies a whole CPU core.
#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_busy_with_a_script_fails_transiently(#[values(RedisRs, Fred)] adapter: Adapter) {
    let servers = [Server::start_with(&["--lua-time-limit", "1"])];
    let word = "BUSY";
    let break_server = |server: &Server| {
        let mut connection = server.connection().expect("a connection");
        thread::spawn(move || {
            let endless = redis::cmd("EVAL").arg("while true do end").arg(0).exec(&mut connection);
            assert!(endless.is_err(), "`SCRIPT KILL` should abort the script");
        });
        block_until(|| server.try_command::<()>(&["PING"]).is_err());
    };
    let repair_server = |server: &Server| server.command(&["SCRIPT", "KILL"]);
    assert_fails_transiently(adapter, &servers, word, false, break_server, repair_server).await;
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_still_loads_its_data_fails_transiently(#[values(RedisRs, Fred)] adapter: Adapter) {
    let mut server = Server::start_with(&[
        "--key-load-delay",
        "20000",
        "--loading-process-events-interval-bytes",
        "1024",
        "--rdbcompression",
        "no",
    ]);
    let fill = "for key = 1, 1000 do redis.call('SET', key, string.rep('v', 1024)) end";
    server.command::<()>(&["EVAL", fill, "0"]);
    let redlock = adapter.manager([&server]).trust_restarted_servers().build().unwrap();
    redlock.lock("warm up", TTL).await.unwrap().forget();
    server.command::<()>(&["SAVE"]);

    server.restart_without_waiting();
    let loads = || server.try_command::<()>(&["PING"]).is_err_and(|error| error.code() == Some("LOADING"));
    assert!(eventually(SOON, loads).await, "the server never replied LOADING");
    let failed = redlock.lock("a", TTL).retry_count(1).await.unwrap_err();
    assert_matches!(&failed, Error::NoQuorum(report) if report.attempts == 2);
    assert!(mentions(&failed, "LOADING"), "{failed}");

    server.command::<()>(&["CONFIG", "SET", "key-load-delay", "0"]);
    let lock = redlock.lock("a", TTL).retry_count(50).await.unwrap();
    assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
    assert!(server.get("warm up").is_some());
}

/// Blocks until `condition` returns `true`, and panics if that takes more than about ten seconds.
fn block_until(condition: impl Fn() -> bool) {
    for _ in 0..1_000 {
        if condition() {
            return;
        }
        thread::sleep(Duration::from_millis(10));
    }
    panic!("the server did not reach the expected state");
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn debug_output_and_errors_never_reveal_a_password_or_full_lock_token(
    #[values(RedisRs, Fred)] adapter: Adapter,
) {
    let mut server = Server::start_with_password("right");
    server.command::<()>(&["ACL", "SETUSER", "someone", "on", ">s3cret", "~*", "+@all"]);
    let url = |user: &str| format!("redis://{user}:s3cret@{}", server.address());
    let node = adapter.open(&url("someone"));
    assert_eq!(node.name().unwrap(), server.address());

    let mut printed = vec![format!("{node:?}")];
    let redlock = adapter.manager_of([url("someone")]).build().unwrap();
    let lock = redlock.lock("a", TTL).await.unwrap();
    let token = lock.token().as_str().to_owned();
    let contended = redlock.try_lock("a", TTL).await.unwrap_err();
    let nobody = adapter.manager_of([url("nobody")]).build().unwrap();
    let rejected = nobody.try_lock("a", TTL).await.unwrap_err();
    printed.push(format!("{redlock:?} {lock:?} {:?} {:?}", lock.token(), lock.replies()));
    printed.push(format!("{:?}", lock.keep_alive().stop().into_parts()));
    server.kill();
    let unavailable = redlock.try_lock("a", TTL).await.unwrap_err();
    for error in [contended, rejected, unavailable] {
        assert!(error.to_string().contains(&server.address()), "{error}");
        printed.push(format!("{error} {error:?} {:?}", error.source()));
    }
    for text in printed {
        assert!(!text.contains("s3cret") && !text.contains(&token), "{text}");
    }
}
