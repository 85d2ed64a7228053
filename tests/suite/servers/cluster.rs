//! Tests the redis-rs backend with a whole Redis Cluster as a single node. Each test starts a real Cluster.
//! The tests check that requests reach the primary that owns the key's slot, and that the node recovers when
//! a slot moves or a primary is killed or paused. They also check the errors for common configuration
//! mistakes.

use std::{
    assert_matches,
    future::IntoFuture,
    pin::pin,
    task::Poll,
    time::{Duration, Instant},
};

use redlock_redis_rs::{
    BackendError, BackendErrorKind, Error, KeyState, LockBackend, RedisBackend, Redlock, Resources,
    SmolRuntime, Token, TokioRuntime, UnlockOutcome,
    node::{Acquire, AcquireReply, Answer, Extend, Inspect, Release, ReleaseReply},
    redis::cluster::ClusterClientBuilder,
};
use redlock_tests::{
    harness::adapter::Adapter, harness::cluster::Cluster, harness::server::eventually,
    harness::sim_runtime::poll_once,
};

use crate::{
    cli::process::CommandLine,
    servers::ordering::{Background, use_up_budget},
};

const TTL: Duration = Duration::from_mins(1);
const SOON: Duration = Duration::from_secs(10);
const QUICK: Duration = Duration::from_secs(5);
/// The timeout for requests to a primary that is dead or paused.
const TIMEOUT: Duration = Duration::from_secs(1);
const TOKEN: &str = "00112233445566778899aabbccddeeff";

fn open(cluster: &Cluster) -> RedisBackend {
    RedisBackend::open_cluster(cluster.urls()).unwrap()
}

fn manager_of<B: LockBackend>(node: B) -> Redlock {
    Redlock::builder(TokioRuntime::current()).node(node).node_timeout(SOON).build().unwrap()
}

async fn acquire(
    node: &RedisBackend,
    resources: impl Into<Resources>,
    timeout: Duration,
) -> Result<AcquireReply, BackendError> {
    let token: Token = TOKEN.parse().unwrap();
    node.acquire(Acquire::new(&resources.into(), &token, TTL, timeout)).await.map(|answer| answer.reply)
}

async fn release(node: &RedisBackend, resource: &str) -> Result<ReleaseReply, BackendError> {
    let token: Token = TOKEN.parse().unwrap();
    node.release(Release::new(&resource.into(), &token, SOON)).await.map(|answer| answer.reply)
}

/// Awaits a `request` whose timeout is `TIMEOUT`, and panics if the request outlasts that timeout.
///
/// The first poll starts the request's timer, so that timer fires before this function's timer, however busy
/// the machine is.
async fn ends_by_its_timeout<T>(request: impl IntoFuture<Output = T>) -> T {
    let mut request = pin!(request.into_future());
    match poll_once(&mut request).await {
        Poll::Ready(result) => result,
        Poll::Pending => {
            tokio::time::timeout(TIMEOUT * 3 / 2, request).await.expect("the request outlasted its timeout")
        }
    }
}

/// Returns a key whose slot belongs to `cluster.servers[position]`.
fn key_on(cluster: &Cluster, position: usize) -> String {
    (0..).map(|number| format!("key {number}")).find(|key| cluster.owner(key) == position).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_works_across_three_clusters_as_three_nodes() {
    let clusters = [(); 3].map(|()| Cluster::start(1, &[]));
    let redlock = Redlock::builder(TokioRuntime::current()).nodes(clusters.iter().map(open)).build().unwrap();
    let mut lock = redlock.lock("a", TTL).await.unwrap();
    let token = Some(lock.token().as_str().to_owned());
    assert!(eventually(SOON, || clusters.iter().all(|cluster| cluster.get("a") == token)).await);
    assert_matches!(redlock.try_lock("a", TTL).await, Err(Error::Contended(_)));
    lock.extend(2 * TTL).await.unwrap();
    assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
    assert!(eventually(SOON, || clusters.iter().all(|cluster| cluster.get("a").is_none())).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_lock_operations_work_on_keys_in_any_slot() {
    let cluster = Cluster::start_stable(3);
    let client = ClusterClientBuilder::new(cluster.urls())
        .retries(0)
        .connection_timeout(SOON)
        .response_timeout(SOON)
        .build()
        .unwrap();
    let connection = client.get_async_connection().await.unwrap();
    let one_url = RedisBackend::open_cluster([cluster.servers[2].url()]).unwrap();
    assert_eq!(one_url.name().unwrap(), cluster.servers[2].address());
    assert_eq!(open(&cluster).name().unwrap().split(',').count(), 3);
    assert_operations_work_across_slots(&cluster, &open(&cluster)).await;
    assert_operations_work_across_slots(&cluster, &one_url).await;
    assert_operations_work_across_slots(&cluster, &RedisBackend::from_cluster_client(client)).await;
    assert_operations_work_across_slots(&cluster, &RedisBackend::new(connection)).await;
}

/// Before a release, the node checks other idle connections with the script `return 1`. It must not check a
/// Cluster connection, because a check that fails after a failover can leave the release unconfirmed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn release_over_an_idle_cluster_connection_is_one_script() {
    let cluster = Cluster::start_stable(1);
    let client = redis::cluster::ClusterClient::new(cluster.urls()).unwrap();
    let node = RedisBackend::new(client.get_async_connection().await.unwrap());
    for _ in 0..5 {
        // Nothing happens while a connection is idle, so there is no event to wait for.
        tokio::time::sleep(Duration::from_millis(100)).await;
        node.release(Release::new(&"a".into(), &TOKEN.parse().unwrap(), SOON)).await.unwrap();
    }
    assert_eq!(cluster.servers[0].calls("eval"), 5);
}

/// Locks, extends, inspects and releases 20 pairs of keys. Each pair has its own hash tag, so that the pairs
/// are spread over the primaries.
async fn assert_operations_work_across_slots(cluster: &Cluster, node: &(impl LockBackend + Clone)) {
    // A caller's connection hides its address, so its new Cluster does not count as local.
    let builder = Redlock::builder(TokioRuntime::current()).node(node.clone()).trust_restarted_servers();
    let redlock = builder.node_timeout(SOON).build().unwrap();
    for number in 0..20 {
        let names = [format!("{{account:{number}}}:balance"), format!("{{account:{number}}}:history")];
        let mut lock = redlock.lock(&names[..], TTL).await.unwrap();
        let token = Some(lock.token().as_str().to_owned());
        assert!(names.iter().all(|name| cluster.get(name) == token), "{names:?}");
        assert_matches!(redlock.try_lock(&names[0], TTL).await, Err(Error::Contended(_)));
        lock.extend(2 * TTL).await.unwrap();
        let resources = Resources::from(&names[..]);
        let seen = node.inspect(Inspect::new(&resources, SOON)).await.unwrap();
        let long =
            |state: &KeyState| matches!(state, KeyState::Held { remaining: Some(left), .. } if *left > TTL);
        assert!(seen.reply.iter().all(long), "{seen:?}");
        assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
        assert!(names.iter().all(|name| cluster.get(name).is_none()), "{names:?}");
    }
}

#[test]
fn cluster_node_works_under_smol() {
    let cluster = Cluster::start_stable(3);
    let redlock =
        Redlock::builder(SmolRuntime::new()).node(open(&cluster)).node_timeout(SOON).build().unwrap();
    smol::block_on(async {
        for number in 0..10 {
            let name = format!("key {number}");
            let mut lock = redlock.lock(&name, TTL).await.unwrap();
            assert_eq!(cluster.get(&name).as_deref(), Some(lock.token().as_str()));
            lock.extend(TTL).await.unwrap();
            assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
        }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resources_in_different_slots_are_rejected_with_crossslot() {
    let cluster = Cluster::start_stable(3);
    let names = [key_on(&cluster, 0), key_on(&cluster, 1)];
    let rejected = acquire(&open(&cluster), &names[..], SOON).await.unwrap_err();
    assert_eq!(rejected.kind(), BackendErrorKind::Rejected, "{rejected}");
    assert!(
        rejected.message().starts_with("CROSSSLOT Keys in request don't hash to the same slot"),
        "{rejected}"
    );
    assert!(names.iter().all(|name| cluster.get(name).is_none()));
    let failed = manager_of(open(&cluster)).lock(&names[..], TTL).await.unwrap_err();
    assert_matches!(&failed, Error::Rejected(report) if report.attempts == 1);
}

/// The first request after a slot has moved fails with `MOVED` and writes nothing. The next request goes to
/// the slot's new owner, and the lock manager sends it within the same attempt.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moved_slot_fails_one_request_and_the_next_succeeds() {
    let cluster = Cluster::start_stable(3);
    let node = open(&cluster);
    let key = key_on(&cluster, 0);
    assert_eq!(acquire(&node, &*key, SOON).await.unwrap(), AcquireReply::Granted);
    assert_eq!(release(&node, &key).await.unwrap(), ReleaseReply::Removed);

    cluster.move_slot(&key, 1);
    assert_eq!(cluster.owner(&key), 1);
    let moved = acquire(&node, &*key, SOON).await.unwrap_err();
    assert_eq!(moved.kind(), BackendErrorKind::Transient, "{moved}");
    assert!(moved.message().starts_with("MOVED"), "{moved}");
    assert_eq!(cluster.get(&key), None);
    assert_eq!(acquire(&node, &*key, SOON).await.unwrap(), AcquireReply::Granted);
    assert_eq!(release(&node, &key).await.unwrap(), ReleaseReply::Removed);

    cluster.move_slot(&key, 2);
    let lock =
        manager_of(node).lock(&*key, TTL).await.expect("the resent request should reach the new owner");
    assert_eq!(lock.attempts(), 1);
    assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
}

/// Requests for the dead primary's slots must fail promptly, with an error that allows a retry.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_primary_fails_only_its_own_slots_until_it_restarts() {
    let mut cluster = Cluster::start_stable(3);
    let keys = [key_on(&cluster, 0), key_on(&cluster, 1), key_on(&cluster, 2)];
    let node = open(&cluster);
    for key in &keys {
        assert_eq!(acquire(&node, &**key, SOON).await.unwrap(), AcquireReply::Granted);
    }
    cluster.servers[1].kill();
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(4) {
        let failed = ends_by_its_timeout(acquire(&node, &*keys[1], TIMEOUT)).await.unwrap_err();
        let may_heal = matches!(failed.kind(), BackendErrorKind::Indeterminate | BackendErrorKind::Transient);
        assert!(may_heal, "{failed}");
        for key in [&keys[0], &keys[2]] {
            assert_eq!(
                acquire(&node, &**key, SOON).await.unwrap(),
                AcquireReply::Granted,
                "{:?}",
                start.elapsed()
            );
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    cluster.servers[1].restart();
    let start = Instant::now();
    while acquire(&node, &*keys[1], SOON).await.is_err() {
        assert!(start.elapsed() < SOON, "the node did not recover");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_outage_fails_requests_promptly_and_the_node_recovers() {
    let mut cluster = Cluster::start(3, &[]);
    let (used, unused) = (open(&cluster), open(&cluster));
    assert_eq!(acquire(&used, "a", SOON).await.unwrap(), AcquireReply::Granted);
    // Kill a primary that does not own the key. Once the remaining primaries detect the failure, they answer
    // every request with `CLUSTERDOWN`.
    let owner = cluster.owner("a");
    cluster.servers[(owner + 1) % 3].kill();
    let start = Instant::now();
    let down = loop {
        match acquire(&used, "a", SOON).await {
            Ok(_) => assert!(start.elapsed() < SOON, "the Cluster did not detect the failure"),
            Err(error) => break error,
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    };
    assert_eq!(down.kind(), BackendErrorKind::Transient, "{down}");
    assert!(down.message().starts_with("CLUSTERDOWN"), "{down}");

    for server in &mut cluster.servers {
        server.kill();
    }
    for node in [&used, &unused] {
        for _ in 0..5 {
            let down = ends_by_its_timeout(acquire(node, "a", TIMEOUT)).await.unwrap_err();
            assert_eq!(down.kind(), BackendErrorKind::Indeterminate, "{down}");
        }
    }
    for server in &mut cluster.servers {
        server.restart();
    }
    for node in [&used, &unused] {
        let start = Instant::now();
        while let Err(error) = acquire(node, "a", SOON).await {
            assert!(start.elapsed() < SOON, "the node did not recover: {error}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_primary_delays_only_its_own_slots_and_leaves_no_stale_keys() {
    let cluster = Cluster::start_stable(3);
    let keys = [key_on(&cluster, 0), key_on(&cluster, 1), key_on(&cluster, 2)];
    let node = open(&cluster);
    let redlock =
        Redlock::builder(TokioRuntime::current()).node(node.clone()).node_timeout(TIMEOUT).build().unwrap();
    for key in &keys {
        redlock.lock(&**key, TTL).await.unwrap().unlock().await.unwrap();
    }
    cluster.servers[1].pause();
    for _ in 0..5 {
        let failed = ends_by_its_timeout(redlock.try_lock(&*keys[1], TTL)).await.unwrap_err();
        assert_matches!(failed, Error::NoQuorum(_));
        for key in [&keys[0], &keys[2]] {
            redlock.try_lock(&**key, TTL).await.unwrap().unlock().await.unwrap();
        }
    }
    cluster.servers[1].resume();
    let start = Instant::now();
    while acquire(&node, "a", SOON).await.is_err() || redlock.try_lock(&*keys[1], TTL).await.is_err() {
        assert!(start.elapsed() < SOON, "the node did not recover");
    }
    assert!(eventually(SOON, || cluster.get(&keys[1]).is_none()).await, "a stale key");
}

/// Pauses a primary, promotes its replica, and checks that the node can lock that primary's keys again.
///
/// If `other_traffic` is set, the node keeps receiving replies from another primary, so its Cluster
/// connection as a whole never looks dead.
pub(super) async fn recovers_from_a_hung_primary<B: LockBackend>(
    open: impl FnOnce(&Cluster) -> B,
    other_traffic: bool,
) {
    let mut cluster = Cluster::start(3, &["--cluster-require-full-coverage", "no"]);
    let (healthy, hung) = (key_on(&cluster, 0), key_on(&cluster, 1));
    let replica = cluster.add_replica(1);
    let node = open(&cluster);
    let token: Token = TOKEN.parse().unwrap();
    let is_granted = async |key: &str, timeout| {
        let resources = key.into();
        let request = node.acquire(Acquire::new(&resources, &token, TTL, timeout));
        matches!(
            tokio::time::timeout(timeout, request).await,
            Ok(Ok(Answer { reply: AcquireReply::Granted, .. }))
        )
    };
    let wait_for_grant = async |key: &str| {
        while !is_granted(key, QUICK / 5).await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(3 * SOON, wait_for_grant(&hung)).await.expect("the primary grants the lock");

    cluster.servers[1].pause();
    cluster.promote(replica);
    let start = Instant::now();
    let keep_busy = async {
        while start.elapsed() < 3 * SOON {
            if other_traffic {
                is_granted(&healthy, SOON).await;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        () = wait_for_grant(&hung) => {}
        () = keep_busy => panic!("the node does not use the promoted replica"),
    }
    assert_eq!(cluster.servers[replica].get(&hung).as_deref(), Some(TOKEN));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_fails_over_from_a_hung_primary_while_other_primaries_reply() {
    recovers_from_a_hung_primary(open, true).await;
}

/// Opens a Cluster whose servers report no host in `CLUSTER SLOTS`, as they do behind a load balancer.
fn open_with_unknown_endpoints(cluster: &Cluster) -> RedisBackend {
    for server in &cluster.servers {
        server.command::<()>(&["CONFIG", "SET", "cluster-preferred-endpoint-type", "unknown-endpoint"]);
    }
    open(cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_fails_over_from_a_hung_primary_with_unknown_endpoints() {
    recovers_from_a_hung_primary(open_with_unknown_endpoints, true).await;
}

/// A reload of the slot map would delay the requests to all primaries until the hung primary has timed out.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hung_primary_with_unknown_endpoints_does_not_block_other_primaries() {
    let cluster = Cluster::start_stable(3);
    let (healthy, hung) = (key_on(&cluster, 0), key_on(&cluster, 1));
    let node = open_with_unknown_endpoints(&cluster);
    assert_eq!(acquire(&node, &*hung, SOON).await.unwrap(), AcquireReply::Granted);
    let witness = &cluster.servers[0];
    witness.command::<()>(&["CONFIG", "RESETSTAT"]);
    cluster.servers[1].pause();
    // Each check for a failover begins with `CLUSTER SLOTS`, and only after the previous check has ended.
    let start = Instant::now();
    while witness.calls("cluster|slots") < 2 {
        assert!(start.elapsed() < 6 * SOON, "the node does not check for a failover");
        acquire(&node, &*hung, SOON).await.unwrap_err();
        assert_eq!(acquire(&node, &*healthy, QUICK).await.unwrap(), AcquireReply::Granted);
    }
    let errors: String = witness.command(&["INFO", "errorstats"]);
    assert!(!errors.contains("MOVED"), "the node provoked a reload of the slot map: {errors}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn longer_connect_timeout_does_not_remove_the_response_timeout() {
    let (cluster, proxies) = Cluster::start_behind_proxies(1, &["--cluster-announce-ip", "127.0.0.1"]);
    // The first attempt to connect times out, so the node tries again with a longer connection timeout.
    proxies[0].blackhole_first(1);
    let node = RedisBackend::open_cluster([proxies[0].url()]).unwrap();
    let start = Instant::now();
    while let Err(error) = acquire(&node, "a", SOON).await {
        assert!(start.elapsed() < 3 * SOON, "{error}");
    }
    cluster.servers[0].pause();
    let reply = tokio::time::timeout(SOON, acquire(&node, "b", TTL)).await;
    let error = reply.expect("the connection gives up before the request's own timeout").unwrap_err();
    assert_eq!(error.kind(), BackendErrorKind::Indeterminate, "{error}");
}

/// A release that overtook its acquire would leave the key locked until it expires. The test cancels acquires
/// on both established and new connections, from tasks that have used up tokio's cooperative scheduling
/// budget.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn release_never_overtakes_its_cancelled_acquire() {
    let cluster = Cluster::start_stable(3);
    let background = Background::default();
    let manager = || background.manager(TokioRuntime::current(), open(&cluster));
    let shared = manager();
    shared.lock("warm", TTL).await.unwrap().unlock().await.unwrap();
    for number in 0..40 {
        let redlock = if number % 2 == 0 { shared.clone() } else { manager() };
        let task = tokio::spawn(async move {
            let mut request = redlock.lock(format!("key {number}"), TTL).into_future();
            use_up_budget().await;
            drop(poll_once(&mut request).await);
            // Dropping the request here cancels it, which sends a release right after the acquire.
        });
        task.await.unwrap();
        // Let this manager finish before the next one starts. If many managers connected at once, a request
        // could time out while it waits for its connection.
        background.must_end();
    }
    let left: Vec<Vec<String>> =
        cluster.servers.iter().map(|server| server.command(&["KEYS", "*"])).collect();
    assert!(left.iter().all(Vec::is_empty), "{left:?}");
}

#[test]
fn node_reconnects_after_its_tokio_runtime_is_dropped() {
    let cluster = Cluster::start(1, &[]);
    let node = open(&cluster);
    for _ in 0..3 {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        assert_eq!(
            runtime.block_on(acquire(&node, "a", SOON)).expect("the first request on a new runtime"),
            AcquireReply::Granted
        );
        assert_eq!(runtime.block_on(release(&node, "a")).unwrap(), ReleaseReply::Removed);
    }
}

/// Listing each primary of one Cluster as its own node is a configuration mistake. Both the library and the
/// `redlock` command must fail instead of retrying, and the error must explain the remedy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listing_cluster_primaries_as_separate_nodes_is_rejected() {
    let cluster = Cluster::start_stable(3);
    for adapter in [Adapter::RedisRs, Adapter::Fred] {
        let redlock = adapter.manager(&cluster.servers).node_timeout(SOON).build().unwrap();
        for (names, code, remedy) in
            [(&["a"][..], "MOVED ", "`open_cluster`"), (&["a", "b"], "CROSSSLOT ", "hash tag")]
        {
            let lock = redlock.lock(names, TTL).retry_forever().into_future();
            let error = tokio::time::timeout(SOON, lock)
                .await
                .expect("a rejected call should not retry")
                .unwrap_err();
            assert_matches!(error, Error::Rejected(_));
            let text = error.to_string();
            assert!(text.contains(&format!("rejected: {code}")), "{adapter:?}: {text}");
            assert!(text.contains(remedy), "{adapter:?}: {text}");
            assert!(eventually(SOON, || names.iter().all(|name| cluster.get(name).is_none())).await);
        }
    }
    let ended = CommandLine::new(&cluster.servers, "run --wait 3 a").script("true").finish();
    assert_eq!(ended.code, 78, "{ended:?}");
    assert!(ended.err.contains("needs standalone servers"), "{ended:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nonzero_database_number_is_rejected_on_a_cluster() {
    let cluster = Cluster::start(1, &[]);
    for adapter in [Adapter::RedisRs, Adapter::Fred] {
        let redlock = adapter.manager_of([format!("{}/3", cluster.servers[0].url())]).node_timeout(SOON);
        let redlock = redlock.build().unwrap();
        let lock = redlock.lock("a", TTL).retry_forever().into_future();
        let error =
            tokio::time::timeout(SOON, lock).await.expect("a rejected call should not retry").unwrap_err();
        assert_matches!(error, Error::Rejected(_), "{adapter:?}");
        // Valkey 9.0 and later can be configured with several databases in cluster mode, so they report an
        // index out of range instead.
        let reasons = ["not allowed in cluster mode", "DB index is out of range"];
        assert!(reasons.iter().any(|why| error.to_string().contains(why)), "{adapter:?}: {error}");
    }
}

#[tokio::test]
async fn invalid_urls_and_standalone_servers_are_refused_as_a_cluster() {
    assert!(RedisBackend::open_cluster([""; 0]).is_err());
    assert!(RedisBackend::open_cluster(["nonsense"]).is_err());
    assert!(RedisBackend::open_cluster(["redis://:a@127.0.0.1:1", "redis://:b@127.0.0.1:2"]).is_err());
    let no_cluster = redlock_tests::harness::server::Server::start();
    let node = RedisBackend::open_cluster([no_cluster.url()]).unwrap();
    let failed = acquire(&node, "a", SOON).await.unwrap_err();
    assert!(failed.to_string().contains("cluster support disabled"), "{failed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn extending_a_missing_key_is_refused() {
    let cluster = Cluster::start(1, &[]);
    let node = open(&cluster);
    let token: Token = TOKEN.parse().unwrap();
    let refused = node.extend(Extend::new(&"a".into(), &token, TTL, SOON)).await.unwrap().reply;
    assert_eq!(refused, AcquireReply::Refused);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_password_or_missing_permission_is_rejected_with_the_server_error() {
    let cluster = Cluster::start(1, &[]);
    cluster.servers[0].command::<()>(&["ACL", "SETUSER", "locker", "on", ">secret", "~*", "+@all"]);
    let url = |user: &str| format!("redis://{user}@{}", cluster.servers[0].address());
    let node = |user: &str| RedisBackend::open_cluster([url(user)]).unwrap();
    assert!(!format!("{:?}", node("locker:secret")).contains("secret"));
    assert_eq!(acquire(&node("locker:secret"), "a", SOON).await.unwrap(), AcquireReply::Granted);
    let wrong = acquire(&node("locker:wrong"), "a", SOON).await.unwrap_err();
    assert_eq!(wrong.kind(), BackendErrorKind::Rejected, "{wrong}");
    let source = std::error::Error::source(&wrong).map(ToString::to_string);
    assert!(source.as_ref().is_some_and(|text| text.contains("WRONGPASS")), "{source:?}");
    // The permissions for locking are not enough, because the client also needs `CLUSTER SLOTS` and `PING` to
    // discover the Cluster's servers.
    let commands = ["~*", "-@all", "+eval", "+get", "+set", "+del", "+pexpire", "+pttl"];
    cluster.servers[0].command::<()>(&[&["ACL", "SETUSER", "locker"][..], &commands].concat());
    let weak = acquire(&node("locker:secret"), "a", SOON).await.unwrap_err();
    assert_eq!(weak.kind(), BackendErrorKind::Rejected, "{weak}");
    assert!(weak.message().contains("NOPERM"), "{weak}");
    cluster.servers[0].command::<()>(&["ACL", "SETUSER", "locker", "+cluster|slots", "+ping"]);
    assert_eq!(acquire(&node("locker:secret"), "b", SOON).await.unwrap(), AcquireReply::Granted);
}
