//! Tests the restart guard over a caller's connection and on a Cluster, where each reply can come from
//! another server.

use std::{
    assert_matches, mem,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use redlock_core::{Error, LockBackend, LockRequest, Redlock, RedlockBuilder, TokioRuntime};
use redlock_tests::harness::{
    adapter::Adapter,
    cluster::Cluster,
    proxy::Proxy,
    server::{Server, eventually},
};
use rstest::rstest;
use tokio::runtime::Builder;

const TTL: Duration = Duration::from_mins(1);
const SOON: Duration = Duration::from_secs(20);

fn builder(node: Arc<dyn LockBackend>) -> RedlockBuilder {
    Redlock::builder(TokioRuntime::current()).node(node).node_timeout(SOON)
}

async fn over(adapter: Adapter, url: &str) -> RedlockBuilder {
    builder(adapter.over_callers_connection(url).await)
}

/// Repeats `request` until its server has replied, checks that the server waits, and returns the error.
async fn waits(request: LockRequest) -> String {
    for _ in 0..50 {
        let error = request.clone().await.unwrap_err();
        assert_matches!(error, Error::NoQuorum(_));
        if error.to_string().contains("has just started") {
            return error.to_string();
        }
    }
    panic!("the server did not reply");
}

/// Waits until a new Cluster or a restarted shard accepts requests.
async fn until_serving(cluster: &Cluster) {
    let is_ok = |server: &Server| server.command::<String>(&["CLUSTER", "INFO"]).contains("state:ok");
    assert!(eventually(SOON, || cluster.servers.iter().all(is_ok)).await);
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_connection_gets_no_held_lock_after_a_crash(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
) {
    let mut server = Server::start_elsewhere(&[]);
    let holder = over(adapter, &server.url()).await.trust_restarted_servers().build().unwrap();
    let held = holder.lock("x", TTL).await.unwrap();
    let known = over(adapter, &server.url()).await.build().unwrap();
    known.inspect("x").await.unwrap();
    server.restart_empty();
    for redlock in [known, over(adapter, &server.url()).await.build().unwrap()] {
        let lock = redlock.lock("x", TTL);
        for request in [lock.clone(), lock.clone().fenced(), lock.shared(), redlock.lock(["x", "y"], TTL)] {
            waits(request).await;
        }
        waits(redlock.lock_any(["x"], TTL)).await;
        // The wait of a short lock ends soon.
        drop(redlock.lock("short", Duration::from_secs(1)).acquire_timeout(SOON).await.unwrap());
    }
    assert!(held.is_valid());
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_crashed_shard_of_a_cluster_waits(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
) {
    let mut cluster = Cluster::start_stable(2);
    let (crashing, healthy) = (cluster.owner("a"), cluster.owner("b"));
    assert_ne!(crashing, healthy);
    let seed = Proxy::to(&cluster.servers[healthy]);
    let local = builder(adapter.open_cluster(&cluster.servers[healthy].url())).build().unwrap();
    // The servers are at least 2 s old, because a Cluster refuses requests until then.
    let held = local.lock("a", TTL).await.unwrap();
    cluster.servers[crashing].restart();
    until_serving(&cluster).await;
    assert_eq!(cluster.get("a"), None);

    waits(local.lock("a", TTL)).await;
    local.lock("b", TTL).await.unwrap().unlock().await.unwrap();
    let remote = builder(adapter.open_cluster(&seed.listen_elsewhere())).build().unwrap();
    let error = waits(remote.lock("a", TTL)).await;
    assert!(held.is_valid() && !error.contains("trust_restarted_servers"), "{error}");
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_shard_of_a_cluster_waits_although_it_has_a_file(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
) {
    let cluster = Cluster::start(1, &["--appendonly", "yes", "--cluster-node-timeout", "600000"]);
    let seed = Proxy::to(&cluster.servers[0]);
    let url = seed.listen_elsewhere();
    for node in [adapter.open_cluster(&url), adapter.open(&url)] {
        let error = waits(builder(node).build().unwrap().lock("x", TTL)).await;
        assert!(!error.contains("--appendonly"), "{error}");
    }
}

/// A second round trip would have to fit into the same node timeout, which a distant shard can miss.
#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_lock_on_a_shard_of_a_cluster_takes_one_request(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
) {
    let cluster = Cluster::start_stable(2);
    assert_ne!(cluster.owner("a"), cluster.owner("b"));
    let redlock = builder(adapter.open_cluster(&cluster.servers[0].url())).build().unwrap();
    for name in ["a", "b"] {
        redlock.try_lock(name, TTL).await.unwrap().forget();
    }
    assert_eq!(cluster.servers[cluster.owner("b")].calls("eval"), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_fred_client_can_be_local_until_its_server_restarts() {
    let mut server = Server::start();
    let redlock = over(Adapter::Fred, &server.url()).await.build().unwrap();
    redlock.try_lock("x", TTL).await.unwrap().forget();
    server.restart_empty();
    waits(redlock.lock("x", TTL)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn error_advises_a_test_only_if_the_servers_address_is_unknown() {
    let server = Server::start_elsewhere(&[]);
    for (adapter, is_advised) in [(Adapter::RedisRs, true), (Adapter::Fred, false)] {
        let error = waits(over(adapter, &server.url()).await.build().unwrap().try_lock("x", 60 * TTL)).await;
        assert_eq!(error.contains("by its URL, or set `trust_restarted_servers()`"), is_advised, "{error}");
        assert!(error.contains("docs/restarts.md)"), "the longest message must not be cut off: {error}");
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_server_with_a_file_counts_as_new_until_it_is_replaced(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
) {
    let mut server = Server::start_elsewhere(&["--appendonly", "yes"]);
    let redlock = over(adapter, &server.url()).await.build().unwrap();
    redlock.try_lock("x", TTL).await.unwrap().forget();
    server.restart_empty();
    let error = waits(redlock.lock("x", TTL)).await;
    assert!(!error.contains("--appendonly"), "{error}");
}

/// Calls `check` until the lock manager has asked `server` for a further report, and then once more.
async fn through_the_next_report(server: &Server, mut check: impl AsyncFnMut()) {
    // A request without a report calls `INFO` once, and so does each reading of the statistics.
    let (mut before, start) = (server.calls("info"), Instant::now());
    loop {
        check().await;
        if mem::replace(&mut before, server.calls("info")) + 2 < before {
            return check().await;
        }
        assert!(start.elapsed() < SOON, "the lock manager asked for no report");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

async fn wait_for_rewrite(server: &Server) {
    assert!(eventually(SOON, || server.info("persistence", "aof_last_rewrite_time_sec") >= 0.0).await);
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_keeps_voting_after_a_rewrite_or_a_new_replica(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
) {
    let (server, replica) = (Server::start_elsewhere(&["--appendonly", "yes"]), Server::start());
    let redlock = over(adapter, &server.url()).await.build().unwrap();
    let lock = async || drop(redlock.lock("x", 10 * TTL).await.unwrap().unlock().await);
    lock().await;
    server.command::<String>(&["BGREWRITEAOF"]);
    wait_for_rewrite(&server).await;
    replica.command::<()>(&["REPLICAOF", "127.0.0.2", &server.port().to_string()]);
    assert!(eventually(SOON, || server.info("replication", "connected_slaves") == 1.0).await);
    through_the_next_report(&server, lock).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shard_of_a_cluster_that_has_reloaded_its_file_keeps_voting_after_a_rewrite() {
    let mut cluster = Cluster::start(1, &["--appendonly", "yes", "--cluster-node-timeout", "600000"]);
    until_serving(&cluster).await;
    cluster.servers[0].command::<()>(&["SET", "data", "1"]);
    cluster.servers[0].restart();
    until_serving(&cluster).await;
    let (server, seed) = (&cluster.servers[0], Proxy::to(&cluster.servers[0]));
    let redlock = builder(Adapter::RedisRs.open_cluster(&seed.listen_elsewhere())).build().unwrap();
    let lock = async || drop(redlock.lock("x", 10 * TTL).await.unwrap().unlock().await);
    lock().await;
    server.command::<String>(&["BGREWRITEAOF"]);
    wait_for_rewrite(server).await;
    through_the_next_report(server, lock).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn turning_on_the_append_only_file_does_not_end_a_wait() {
    let server = Server::start_elsewhere(&[]);
    let redlock = over(Adapter::RedisRs, &server.url()).await.build().unwrap();
    let check = async || drop(waits(redlock.try_lock("x", 10 * TTL)).await);
    check().await;
    server.command::<()>(&["CONFIG", "SET", "appendonly", "yes"]);
    wait_for_rewrite(&server).await;
    through_the_next_report(&server, check).await;
}

/// Such a node can fail over unnoticed, and its extensions do not identify their server.
#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strict_options_refuse_a_callers_connection(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
) {
    let (server, ttl) = (Server::start_durable(), Duration::from_secs(1));
    assert!(eventually(SOON, || server.info("server", "uptime_in_seconds") >= 2.0).await);
    let url = server.url();
    for strict in [over(adapter, &url).await.max_ttl(ttl), over(adapter, &url).await.safe_servers_only()] {
        let result = strict.build().unwrap().try_lock("x", ttl).await;
        assert_matches!(result, Err(Error::Rejected(_)));
    }
    let lenient = over(adapter, &url).await.max_ttl(TTL).unknown_uptime_votes().build().unwrap();
    let parts = lenient.lock("y", TTL).await.unwrap().into_parts();
    lenient.from_parts(&parts).await.unwrap().extend(TTL).await.unwrap();
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_wait_applies_where_max_ttl_cannot(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
) {
    let server = Server::start_elsewhere(&[]);
    let lenient = over(adapter, &server.url()).await.max_ttl(TTL).unknown_uptime_votes().build().unwrap();
    waits(lenient.lock("x", TTL)).await;
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_extension_writes_no_key_over_a_callers_connection(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
) {
    // Servers that have reloaded their files vote at once, wherever they are.
    let mut servers = [(); 3].map(|()| Server::start_durable());
    for server in &mut servers {
        server.command::<()>(&["SET", "data", "1"]);
        server.restart();
    }
    let nodes =
        join_all(servers.iter().map(async |it| adapter.over_callers_connection(&it.url()).await)).await;
    let redlock = Redlock::builder(TokioRuntime::current()).nodes(nodes).node_timeout(SOON).build().unwrap();
    // A permit is not spread to the server that refused it.
    servers[2].command::<()>(&["SET", "x", "leftover"]);
    let mut lock = redlock.lock_any(["x"], TTL).await.unwrap();
    redlock.idle().await;
    servers[2].command::<()>(&["DEL", "x"]);
    servers[0].command::<()>(&["ACL", "SETUSER", "default", "-get"]);
    assert!(lock.extend(TTL).await.is_err());
    redlock.idle().await;
    assert_eq!(servers[2].get("x"), None);
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_call_and_call_after_a_pause_send_one_script(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
) {
    let server = Server::start_with(&["--appendonly", "yes"]);
    let proxy = Proxy::to(&server);
    let redlock = over(adapter, &proxy.url()).await.build().unwrap();
    proxy.delay_replies(Duration::from_millis(300));
    for (scripts, pause) in [(1, 0), (2, 5)] {
        // Nothing happens during a pause, so there is no event to wait for.
        tokio::time::sleep(Duration::from_secs(pause)).await;
        redlock.try_lock(scripts.to_string(), TTL).await.unwrap().forget();
        assert_eq!((proxy.sent("EVAL"), proxy.sent("maxmemory_policy")), (scripts, scripts));
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn burst_of_first_calls_computes_few_reports_on_a_callers_connection_or_a_cluster(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
    #[values(false, true)] is_cluster: bool,
) {
    let (cluster, server);
    let (node, servers) = if is_cluster {
        cluster = Cluster::start_stable(3);
        (adapter.open_cluster(&cluster.servers[0].url()), &cluster.servers[..])
    } else {
        server = [Server::start_with(&["--appendonly", "yes"])];
        (adapter.over_callers_connection(&server[0].url()).await, &server[..])
    };
    // A request to a Cluster times out after 2 s. On a busy machine, an unoptimized client cannot read 5,000
    // replies in that time.
    let (redlock, calls) = (builder(node).build().unwrap(), if is_cluster { 300 } else { 5_000 });
    let count = |command| servers.iter().map(|server| server.calls(command)).sum::<u64>();
    let before = count("info");
    let locks = (0..calls)
        .map(|call| tokio::spawn(redlock.lock(call.to_string(), TTL).acquire_timeout(SOON).into_future()));
    join_all(locks).await.into_iter().for_each(|lock| lock.unwrap().unwrap().forget());
    // Each attempt runs `SET` and reads one section of `INFO`, and each report reads five more sections.
    let reports = (count("info") - before - count("set")) / 5;
    assert!((1..50).contains(&reports), "{reports}");
}

#[rstest]
fn call_can_block_its_tokio_thread_if_another_runtime_drives_the_connection(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
) {
    let server = Server::start_with(&["--appendonly", "yes"]);
    let driver = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let redlock = driver.block_on(async { over(adapter, &server.url()).await.build().unwrap() });
    let (sender, result) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
            sender.send(smol::block_on(redlock.try_lock("x", TTL).into_future()).map(|lock| lock.forget()))
        })
    });
    result.recv_timeout(SOON / 2).expect("the call should not hang").unwrap();
}
