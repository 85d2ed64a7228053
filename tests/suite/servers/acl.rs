//! Checks the ACL permissions that redlock-protocol's README lists for a Redis user. The tests create a user
//! named `locker` on real servers and verify that the listed permissions are sufficient, that each of them is
//! necessary, and that a missing permission is reported with the server's error message.

use std::{assert_matches, collections::HashMap, time::Duration};

use redlock_redis_rs::{
    BackendErrorKind, Error, KeyState, LockBackend, RedisBackend, Redlock, Resources, Token, TokioRuntime,
    UnlockOutcome,
    node::{Acquire, AcquireReply, Extend, Inspect, Release, ReleaseReply},
    redis::{self, Client},
};
use redlock_tests::{
    harness::adapter::Adapter,
    harness::cluster::Cluster,
    harness::sentinel::{MASTER, SentinelGroup, fred_url},
    harness::server::{Server, eventually, everywhere},
};
use rstest::rstest;

use crate::manual::sentinel_permissions;

const TTL: Duration = Duration::from_mins(1);
const SOON: Duration = Duration::from_secs(10);
/// The commands that redlock-protocol's README tells operators to grant.
const COMMANDS: [&str; 7] = ["+eval", "+get", "+set", "+del", "+pexpire", "+pttl", "+info"];
const TOKEN: &str = "00112233445566778899aabbccddeeff";

/// Creates or resets the user `locker`, with access to the keys `locks:*` and the given further ACL rules.
fn allow(server: &Server, commands: &[&str]) {
    let user = ["ACL", "SETUSER", "locker", "reset", "on", ">se/cr:t", "~locks:*"];
    server.command::<()>(&[&user, commands].concat());
}

/// Returns a URL that logs in as `locker`. The special characters in the password are percent-encoded.
fn url(server: &Server) -> String {
    format!("redis://locker:se%2Fcr%3At@{}", server.address())
}

fn node(server: &Server) -> RedisBackend {
    RedisBackend::open(url(server)).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documented_permissions_allow_locking_but_no_other_commands_or_keys() {
    let servers = Server::start_some(3);
    servers.iter().for_each(|server| allow(server, &COMMANDS));
    let redlock = Redlock::builder(TokioRuntime::current()).nodes(servers.iter().map(node)).build().unwrap();
    let mut lock = redlock.lock(["locks:a", "locks:b"], TTL).await.unwrap();
    let token = lock.token().as_str().to_owned();
    assert!(eventually(SOON, || everywhere(&servers, "locks:b", Some(&token))).await);
    lock.extend(2 * TTL).await.unwrap();
    let locks = Resources::from(["locks:a", "locks:c"]);
    let seen = node(&servers[0]).inspect(Inspect::new(&locks, SOON)).await.unwrap().reply;
    assert_matches!(&seen[..], [KeyState::Held { .. }, KeyState::Free]);
    assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
    assert!(eventually(SOON, || everywhere(&servers, "locks:b", None)).await);

    let client = Client::open(url(&servers[0])).unwrap();
    let mut connection = client.get_connection().unwrap();
    for words in ["SET others:a value", "GET others:a", "FLUSHALL", "CONFIG GET save", "KEYS *"] {
        let mut words = words.split(' ');
        let mut command = redis::cmd(words.next().unwrap());
        command.arg(words.collect::<Vec<_>>());
        let refused = command.exec(&mut connection).unwrap_err();
        assert_eq!(refused.code(), Some("NOPERM"), "{command:?}");
    }
}

/// Sends an acquire, an extend, an inspect and a release request as `locker`, and returns the four results.
async fn run_all_operations(server: &Server) -> [Result<(), (BackendErrorKind, String)>; 4] {
    let node = node(server);
    let token: Token = TOKEN.parse().unwrap();
    let locks = Resources::from("locks:a");
    let acquired = node.acquire(Acquire::new(&locks, &token, TTL, SOON)).await;
    // Write the key as the admin user, so that the remaining requests find it even if the acquire failed.
    server.command::<()>(&["SET", "locks:a", TOKEN, "PX", "60000"]);
    let extended = node.extend(Extend::new(&locks, &token, 2 * TTL, SOON)).await;
    let inspected = node.inspect(Inspect::new(&locks, SOON)).await;
    let released = node.release(Release::new(&locks, &token, SOON)).await;
    server.command::<()>(&["DEL", "locks:a"]);
    [
        acquired.map(|answer| assert_eq!(answer.reply, AcquireReply::Granted)),
        extended.map(|answer| assert_eq!(answer.reply, AcquireReply::Granted)),
        inspected.map(drop),
        released.map(|answer| assert_eq!(answer.reply, ReleaseReply::Removed)),
    ]
    .map(|reply| reply.map_err(|error| (error.kind(), error.message().to_owned())))
}

/// A missing permission must be reported as `Rejected`, with the server's error message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_documented_permission_is_required() {
    let server = Server::start();
    allow(&server, &COMMANDS);
    assert_eq!(run_all_operations(&server).await, [Ok(()), Ok(()), Ok(()), Ok(())]);
    // The lock manager enforces `+info`, which `info_permission.rs` tests.
    for missing in COMMANDS.into_iter().filter(|command| *command != "+info") {
        let others: Vec<_> = COMMANDS.into_iter().filter(|command| *command != missing).collect();
        allow(&server, &others);
        let replies = run_all_operations(&server).await;
        assert!(replies.iter().any(Result::is_err), "{missing} is not needed");
        for (kind, text) in replies.into_iter().filter_map(Result::err) {
            assert_eq!(kind, BackendErrorKind::Rejected, "{missing}: {text}");
            let known = ["NOPERM", "can't run this command", "no permissions to run"];
            assert!(known.iter().any(|known| text.contains(known)), "{missing}: {text}");
        }
    }
}

/// A user who may not run scripts can still lock a single resource with `SET`, provided that the server has
/// `DELIFEQ` or `DELEX` to release it. On other servers, the call must be rejected without writing a key.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_without_scripts_can_lock_if_the_server_has_native_commands() {
    let servers = Server::start_some(3);
    let removal = servers[0].native_release_command();
    let allowed = removal.map(|removal| format!("+{removal}"));
    let allowed: Vec<_> = allowed.iter().map(String::as_str).chain(["+set", "+info"]).collect();
    servers.iter().for_each(|server| allow(server, &allowed));
    let redlock = Redlock::builder(TokioRuntime::current()).nodes(servers.iter().map(node)).build().unwrap();
    for _ in 0..2 {
        let locked = redlock.lock("locks:a", TTL).await;
        if removal.is_none() {
            let error = locked.unwrap_err();
            assert_matches!(error, Error::Rejected(_));
            assert!(error.to_string().contains("NOPERM") && error.to_string().contains("DELIFEQ"), "{error}");
            assert!(everywhere(&servers, "locks:a", None), "the user could not release this key");
            continue;
        }
        let mut lock = locked.unwrap();
        assert!(eventually(SOON, || everywhere(&servers, "locks:a", Some(lock.token().as_str()))).await);
        assert_matches!(lock.extend(TTL).await, Err(Error::Rejected(_)), "extending needs a script");
        assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
        assert!(eventually(SOON, || everywhere(&servers, "locks:a", None)).await);
    }
}

/// Operators monitor `INFO errorstats` and `ACL LOG`, so normal use of the library must not add entries to
/// either. The test runs both as the default user and as a user with only the documented permissions.
#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn normal_use_causes_no_server_errors_or_acl_log_entries(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
    #[values(false, true)] restricted_user: bool,
) {
    let servers = Server::start_some(3);
    // fred sends `CLIENT ID` on every connection.
    let more: &[&str] = if adapter == Adapter::Fred { &["+client|id"] } else { &[] };
    servers.iter().for_each(|server| allow(server, &[&COMMANDS, more].concat()));
    // Connect before resetting the statistics. redis-rs sends `CLIENT SETINFO` on each new connection, and
    // Redis 7.0 counts that unknown command as an error.
    let mut connections: Vec<_> = servers.iter().map(|server| server.connection().unwrap()).collect();
    for connection in &mut connections {
        redis::cmd("CONFIG").arg("RESETSTAT").exec(connection).unwrap();
    }
    let url = |server: &Server| if restricted_user { url(server) } else { server.url() };
    let nodes = servers.iter().map(|server| adapter.open(&url(server)));
    let redlock = Redlock::builder(TokioRuntime::current()).nodes(nodes).build().unwrap();
    for _ in 0..2 {
        let mut lock = redlock.lock(["locks:a", "locks:b"], TTL).await.unwrap();
        assert_matches!(redlock.try_lock("locks:b", TTL).await, Err(Error::Contended(_)));
        lock.extend(2 * TTL).await.unwrap();
        assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
        for request in [redlock.lock("locks:a", TTL).fenced(), redlock.lock("locks:a", TTL).shared()] {
            if !restricted_user {
                assert_eq!(request.await.unwrap().unlock().await.unwrap(), UnlockOutcome::Released);
            }
        }
        let lock = redlock.lock("locks:a", TTL).await.unwrap();
        assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
    }
    for connection in &mut connections {
        let errors: String = redis::cmd("INFO").arg("errorstats").query(connection).unwrap();
        let refused: Vec<redis::Value> = redis::cmd("ACL").arg("LOG").query(connection).unwrap();
        assert!(!errors.contains("errorstat_") && refused.is_empty(), "{errors}, {refused:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn evalsha_is_never_sent_if_the_user_may_not_call_it() {
    let server = Server::start();
    allow(&server, &[&COMMANDS[..], &["+info", "+time", "~{locks:*"]].concat());
    let redlock = Redlock::builder(TokioRuntime::current()).nodes([node(&server)]).build().unwrap();
    for _ in 0..3 {
        let lock = redlock.lock("locks:a", TTL).await.unwrap();
        assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
        let lock = redlock.lock("locks:a", TTL).fenced().await.unwrap();
        assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
    }
    let refused = format!("{:?}", server.command::<redis::Value>(&["ACL", "LOG"]));
    assert!(!refused.contains("evalsha"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_outside_the_acl_pattern_is_rejected_with_noperm() {
    let server = Server::start();
    allow(&server, &COMMANDS);
    let token: Token = TOKEN.parse().unwrap();
    let request = Resources::from(["locks:a", "others:a"]);
    let refused = node(&server).acquire(Acquire::new(&request, &token, TTL, SOON)).await.unwrap_err();
    assert_eq!(refused.kind(), BackendErrorKind::Rejected);
    assert!(refused.message().contains("NOPERM"), "{refused}");
    assert_eq!(server.get("locks:a"), None);
}

/// Checks that locking through `url` works with the `needed` permissions in addition to `COMMANDS`, and that
/// it fails with `NOPERM` if any one of the `needed` permissions is missing.
async fn assert_needs_permissions(adapter: Adapter, servers: &[Server], url: &str, needed: &[&str]) {
    for missing in [None].into_iter().chain(needed.iter().map(Some)) {
        let others = needed.iter().copied().filter(|permission| Some(permission) != missing);
        let allowed: Vec<_> = COMMANDS.into_iter().chain(others).collect();
        servers.iter().for_each(|server| allow(server, &allowed));
        let redlock = adapter.manager_of([url.to_owned()]).node_timeout(SOON).build().unwrap();
        let locked = redlock.try_lock("locks:a", TTL).await;
        match missing {
            None => drop(locked.unwrap().unlock().await.unwrap()),
            Some(missing) => {
                let error = locked.expect_err(missing).to_string();
                assert!(error.contains("NOPERM"), "{adapter:?} without {missing}: {error}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn urls_for_a_database_or_cluster_or_sentinel_need_the_documented_permissions() {
    let servers = [Server::start()];
    for adapter in [Adapter::RedisRs, Adapter::Fred] {
        assert_needs_permissions(adapter, &servers, &format!("{}/3", url(&servers[0])), &["+select"]).await;
    }
    // The rest of this test uses fred only. `cluster.rs` and `sentinel.rs` cover redis-rs.
    let cluster = Cluster::start_stable(3);
    let to_cluster = url(&cluster.servers[0]).replace("redis:", "redis-cluster:");
    assert_needs_permissions(
        Adapter::Fred,
        &cluster.servers,
        &to_cluster,
        &["+cluster|info", "+cluster|slots"],
    )
    .await;
    let watched = SentinelGroup::start_stable();
    // Without its `sentinel-auth` feature, fred uses the same credentials for the Sentinel as for the
    // primary, so the user must exist on the Sentinel too.
    allow(&watched.sentinel, &sentinel_permissions("fred").split(' ').collect::<Vec<_>>());
    let to_sentinel = url(&watched.sentinel).replace("redis:", "redis-sentinel:");
    let to_sentinel = format!("{to_sentinel}?sentinelServiceName={MASTER}");
    assert_needs_permissions(Adapter::Fred, &watched.servers, &to_sentinel, &["+role"]).await;
}

#[rstest]
#[case::redis_rs(Adapter::RedisRs, "redis-rs and the command")]
#[case::fred(Adapter::Fred, "fred")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documented_permissions_on_a_sentinel_are_minimal(#[case] adapter: Adapter, #[case] client: &str) {
    let watched = SentinelGroup::start_stable();
    let sentinel = &watched.sentinel;
    let lock = async || {
        let builder = Redlock::builder(TokioRuntime::current()).node_timeout(SOON);
        let builder = match adapter {
            Adapter::RedisRs => {
                builder.node(RedisBackend::open_sentinel([url(sentinel)], MASTER, <_>::default()).unwrap())
            }
            Adapter::Fred => {
                let login = "&sentinelUsername=locker&sentinelPassword=se%2Fcr%3At";
                builder.node(adapter.open(&(fred_url([sentinel]) + login)))
            }
        };
        builder.build().unwrap().try_lock("a", TTL).await
    };
    let rules = sentinel_permissions(client);
    let rules: Vec<&str> = rules.split(' ').collect();
    for missing in &rules {
        allow(sentinel, &rules.iter().copied().filter(|rule| rule != missing).collect::<Vec<_>>());
        lock().await.expect_err(missing);
    }

    allow(sentinel, &rules);
    sentinel.command::<()>(&["ACL", "LOG", "RESET"]);
    drop(lock().await.unwrap());
    // redis-rs sends `CLIENT SETINFO` to a Sentinel, and ignores a denial. Redis 6.2 logs it as `client`.
    let harmless: &[&str] = if adapter == Adapter::RedisRs { &["client|setinfo", "client"] } else { &[] };
    for entry in sentinel.command::<Vec<HashMap<String, String>>>(&["ACL", "LOG"]) {
        assert!(harmless.contains(&entry["object"].as_str()), "{entry:?}");
    }
    let mut connection = Client::open(url(sentinel)).unwrap().get_connection().unwrap();
    let removal = redis::cmd("SENTINEL").arg(&["REMOVE", MASTER]).exec(&mut connection);
    assert_eq!(removal.unwrap_err().code(), Some("NOPERM"));
}
