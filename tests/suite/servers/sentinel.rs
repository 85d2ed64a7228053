//! Tests nodes that ask a Redis Sentinel for the address of their master. Each test starts a master
//! (`servers[0]`), a replica (`servers[1]`) and a Sentinel. Most tests then cause a failover, and check that
//! the client switches to the promoted replica. The others cover credentials, permissions and unavailable
//! Sentinels.

use std::{
    assert_matches,
    time::{Duration, Instant},
};

use redlock_redis_rs::{
    BackendError, BackendErrorKind, Error, LockBackend, LossCause, RedisBackend, Redlock, SmolRuntime, Token,
    TokioRuntime, UnlockOutcome,
    node::{Acquire, AcquireReply},
    redis::{
        ConnectionAddr, RedisConnectionInfo,
        sentinel::{SentinelClientBuilder, SentinelNodeConnectionInfo, SentinelServerType},
    },
};
use redlock_tests::{
    harness::loss_cause,
    harness::sentinel::{MASTER, SentinelGroup},
    harness::server::{ReservedPort, eventually},
    harness::sim_runtime::poll_once,
};

const TTL: Duration = Duration::from_mins(1);
const SOON: Duration = Duration::from_secs(10);
/// Longer than a stall of a busy machine, but short enough to wait for when the master hangs.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);
const TOKEN: &str = "00112233445566778899aabbccddeeff";

fn open(watched: &SentinelGroup) -> RedisBackend {
    open_as(watched, MASTER, SentinelNodeConnectionInfo::default())
}

fn open_as(watched: &SentinelGroup, master: &str, login: SentinelNodeConnectionInfo) -> RedisBackend {
    RedisBackend::open_sentinel([watched.sentinel.url()], master, login).unwrap()
}

fn login(user: &str, password: &str) -> SentinelNodeConnectionInfo {
    let info = RedisConnectionInfo::default().set_username(user).set_password(password);
    SentinelNodeConnectionInfo::default().set_redis_connection_info(info)
}

/// Returns a lock manager without the restart guard, so that only reconnecting can delay a lock.
fn manager_of(node: RedisBackend) -> Redlock {
    Redlock::builder(TokioRuntime::current())
        .node(node)
        .node_timeout(NODE_TIMEOUT)
        .trust_restarted_servers()
        .build()
        .unwrap()
}

async fn acquire(node: &RedisBackend, key: &str, timeout: Duration) -> Result<AcquireReply, BackendError> {
    let token: Token = TOKEN.parse().unwrap();
    node.acquire(Acquire::new(&key.into(), &token, TTL, timeout)).await.map(|answer| answer.reply)
}

/// Retries until a lock is acquired and released on the new master. Panics if that takes longer than `bound`.
async fn wait_until_new_master_is_used(redlock: &Redlock, watched: &SentinelGroup, bound: Duration) {
    let start = Instant::now();
    loop {
        let why = match redlock.try_lock("new", TTL).await {
            Ok(lock) => {
                let is_on_new_master =
                    watched.servers[1].get("new").as_deref() == Some(lock.token().as_str());
                let unlocked = lock.unlock().await;
                if is_on_new_master {
                    assert_eq!(unlocked.unwrap(), UnlockOutcome::Released);
                    return;
                }
                // The old master still grants locks until the Sentinel demotes it. The demotion can happen
                // between `lock` and `unlock`, so the unlock is allowed to fail here.
                format!("on the old master, and unlocked: {unlocked:?}")
            }
            Err(error) => error.to_string(),
        };
        assert!(start.elapsed() < bound, "not after {bound:?}: {why}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Acquires a lock on the original master, and waits until it has been replicated.
async fn acquire_replicated_lock(redlock: &Redlock, watched: &SentinelGroup) -> redlock_redis_rs::Lock {
    let lock = redlock.lock("old", TTL).await.unwrap();
    let token = Some(lock.token().as_str().to_owned());
    assert_eq!(watched.servers[0].get("old"), token);
    assert!(eventually(SOON, || watched.servers[1].get("old") == token).await, "not replicated");
    lock
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_switches_to_the_new_master_after_a_crash() {
    let mut watched = SentinelGroup::start_stable();
    let node = open(&watched);
    assert_eq!(node.name().unwrap(), format!("{MASTER}@{}", watched.sentinel.address()));
    let redlock = manager_of(node);
    let mut lock = acquire_replicated_lock(&redlock, &watched).await;
    lock.extend(TTL).await.unwrap();

    watched.servers[0].kill();
    let failed = redlock.try_lock("new", TTL).await.unwrap_err();
    assert_matches!(failed, Error::NoQuorum(_));
    watched.detect_failure();
    wait_until_new_master_is_used(&redlock, &watched, SOON).await;
    lock.extend(TTL).await.expect("the lock was replicated to the new master");
    assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
    assert_eq!(watched.servers[1].get("old"), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_master_grants_no_lock_for_a_ttl_under_the_default_guard() {
    let (mut watched, ttl) = (SentinelGroup::start_stable(), Duration::from_secs(5));
    let redlock = Redlock::builder(TokioRuntime::current()).node(open(&watched)).build().unwrap();
    let before = Instant::now();
    let held = acquire_replicated_lock(&redlock, &watched).await;
    watched.servers[0].kill();
    watched.detect_failure();
    drop(redlock.lock("new", ttl).acquire_timeout(6 * SOON).await.unwrap());
    assert!(before.elapsed() >= ttl && held.is_valid(), "{:?}", before.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_switches_to_the_new_master_after_a_planned_failover() {
    let watched = SentinelGroup::start_stable();
    let redlock = manager_of(open(&watched));
    let lock = acquire_replicated_lock(&redlock, &watched).await;
    watched.fail_over();
    // Demote the old master and disconnect its clients. The Sentinel would do the same, but only after about
    // ten seconds.
    let port = watched.servers[1].port().to_string();
    watched.servers[0].command::<()>(&["REPLICAOF", "127.0.0.1", &port]);
    watched.servers[0].command::<()>(&["CLIENT", "KILL", "TYPE", "normal"]);
    wait_until_new_master_is_used(&redlock, &watched, SOON).await;
    assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_switches_to_the_new_master_when_the_old_one_hangs() {
    let watched = SentinelGroup::start_stable();
    let redlock = manager_of(open(&watched));
    let lock = acquire_replicated_lock(&redlock, &watched).await;
    watched.servers[0].pause();
    // The kernel keeps the paused server's connection open, so the client sees only a timeout.
    let failed = redlock.try_lock("new", TTL).await.unwrap_err();
    assert_matches!(failed, Error::NoQuorum(_));
    watched.detect_failure();
    wait_until_new_master_is_used(&redlock, &watched, SOON).await;
    assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
    watched.servers[0].resume();
    wait_until_new_master_is_used(&redlock, &watched, SOON).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unlock_reports_the_loss_if_a_failover_lost_the_lock() {
    let mut watched = SentinelGroup::start_stable();
    let redlock = manager_of(open(&watched));
    let lock = acquire_replicated_lock(&redlock, &watched).await;
    watched.servers[1].command::<()>(&["CONFIG", "SET", "replica-read-only", "no"]);
    watched.servers[1].command::<()>(&["DEL", "old"]);
    watched.servers[0].kill();
    watched.detect_failure();
    wait_until_new_master_is_used(&redlock, &watched, SOON).await;
    assert_matches!(lock.unlock().await, Err(Error::Lost(_)));
}

/// No request has noticed the crash, so the release is sent twice, and the second try reaches the new master.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unlock_reports_the_loss_if_it_is_the_first_request_after_the_failover() {
    let mut watched = SentinelGroup::start_stable();
    let lock = acquire_replicated_lock(&manager_of(open(&watched)), &watched).await;
    watched.servers[1].command::<()>(&["CONFIG", "SET", "replica-read-only", "no"]);
    watched.servers[1].command::<()>(&["DEL", "old"]);
    watched.servers[0].kill();
    watched.detect_failure();
    watched.wait_for_failover();
    assert_eq!(loss_cause(lock.unlock().await), LossCause::KeysGone);
}

#[test]
fn stalled_runtime_does_not_block_sentinel_lookups_on_other_runtimes() {
    let watched = SentinelGroup::start_stable();
    let node = open(&watched);
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let ask = async |key: &str| acquire(&node, key, SOON / 2).await.unwrap();
    let (earlier, stalled) = (runtime(), runtime());
    assert_eq!(earlier.block_on(ask("a")), AcquireReply::Granted);
    let mut request = Box::pin(ask("b"));
    stalled.block_on(async {
        assert!(poll_once(&mut request).await.is_pending());
        // The connection is made by a background task. Yield so that this task starts its Sentinel lookup.
        tokio::task::yield_now().await;
    });
    // The `stalled` runtime is now stuck in the middle of its lookup. A request on a new runtime must succeed
    // without waiting for that lookup.
    assert_eq!(runtime().block_on(ask("c")), AcquireReply::Granted);
    assert_eq!(stalled.block_on(request), AcquireReply::Granted);
}

#[test]
fn sentinel_failover_works_on_smol() {
    let mut watched = SentinelGroup::start_stable();
    let node = open(&watched);
    let redlock = Redlock::builder(SmolRuntime::new())
        .node(node)
        .node_timeout(NODE_TIMEOUT)
        .trust_restarted_servers()
        .build()
        .unwrap();
    smol::block_on(async {
        redlock.lock("a", TTL).await.unwrap().unlock().await.unwrap();
        watched.servers[0].kill();
        watched.detect_failure();
        let lock = redlock.lock("a", TTL).retry_count(20).await.unwrap();
        assert_eq!(watched.servers[1].get("a").as_deref(), Some(lock.token().as_str()));
        assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn credentials_and_database_number_apply_to_the_master() {
    let watched = SentinelGroup::start_stable();
    let user = ["ACL", "SETUSER", "locker", "on", ">secret", "~*", "+@all"];
    watched.servers[0].command::<()>(&user);
    let right = open_as(&watched, MASTER, login("locker", "secret"));
    assert_eq!(acquire(&right, "a", SOON).await.unwrap(), AcquireReply::Granted);
    assert!(!format!("{right:?}").contains("secret"));
    let wrong = open_as(&watched, MASTER, login("locker", "wrong"));
    let refused = acquire(&wrong, "a", SOON).await.unwrap_err();
    assert_eq!(refused.kind(), BackendErrorKind::Rejected, "{refused}");

    let sentinel = ConnectionAddr::Tcp("127.0.0.1".to_owned(), watched.sentinel.port());
    let client = SentinelClientBuilder::new([sentinel], MASTER, SentinelServerType::Master).unwrap();
    let client = client.set_client_to_redis_username("locker").set_client_to_redis_password("secret");
    let node = RedisBackend::from_sentinel_client(client.set_client_to_redis_db(3).build().unwrap());
    assert_eq!(acquire(&node, "b", SOON).await.unwrap(), AcquireReply::Granted);
    assert_eq!(watched.servers[0].get("b"), None);
    assert!(watched.servers[0].command::<String>(&["INFO", "keyspace"]).contains("db3:keys=1"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn master_user_needs_permission_for_the_role_command() {
    let watched = SentinelGroup::start_stable();
    let commands = ["~locks:*", "+eval", "+get", "+set", "+del", "+pexpire", "+pttl"];
    let user = ["ACL", "SETUSER", "locker", "on", ">secret"];
    watched.servers[0].command::<()>(&[&user[..], &commands].concat());
    let node = open_as(&watched, MASTER, login("locker", "secret"));
    let refused = acquire(&node, "locks:a", SOON).await.unwrap_err();
    assert_eq!(refused.kind(), BackendErrorKind::Rejected, "{refused}");
    assert!(refused.message().contains("NOPERM"), "{refused}");
    watched.servers[0].command::<()>(&[&user[..], &["+role"]].concat());
    assert_eq!(acquire(&node, "locks:a", SOON).await.unwrap(), AcquireReply::Granted);
}

/// Covers an unknown master name, a server that is not a Sentinel, and a Sentinel that is down or paused. The
/// last two cases must fail before the request's timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_sentinel_lookups_return_the_right_error_kind() {
    let mut watched = SentinelGroup::start_stable();
    let unknown = open_as(&watched, "unknown", SentinelNodeConnectionInfo::default());
    let failed = acquire(&unknown, "a", SOON).await.unwrap_err();
    assert_eq!(failed.kind(), BackendErrorKind::Transient, "{failed}");

    let no_sentinel = [watched.servers[0].url()];
    let wrong =
        RedisBackend::open_sentinel(no_sentinel, MASTER, SentinelNodeConnectionInfo::default()).unwrap();
    let failed = acquire(&wrong, "a", SOON).await.unwrap_err();
    assert_eq!(failed.kind(), BackendErrorKind::Rejected, "{failed}");

    // The lookup succeeds as long as one of the listed addresses is a working Sentinel.
    let closed = ReservedPort::new();
    let urls =
        [format!("redis://127.0.0.1:{}", closed.number()), watched.servers[0].url(), watched.sentinel.url()];
    let node = RedisBackend::open_sentinel(urls, MASTER, SentinelNodeConnectionInfo::default()).unwrap();
    assert_eq!(acquire(&node, "a", SOON).await.unwrap(), AcquireReply::Granted);

    watched.sentinel.kill();
    let node = open(&watched);
    let start = Instant::now();
    let failed = acquire(&node, "a", SOON).await.unwrap_err();
    assert_eq!(failed.kind(), BackendErrorKind::Indeterminate, "{failed}");
    watched.sentinel.restart();
    watched.sentinel.pause();
    let failed = acquire(&node, "a", SOON).await.unwrap_err();
    assert_eq!(failed.kind(), BackendErrorKind::Indeterminate, "{failed}");
    assert!(start.elapsed() < SOON, "{:?}", start.elapsed());
    watched.sentinel.resume();
    assert!(RedisBackend::open_sentinel([""; 0], MASTER, SentinelNodeConnectionInfo::default()).is_err());
}
