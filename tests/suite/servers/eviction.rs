//! Tests that a server which evicts keys cannot vote on new locks, unless eviction is allowed.

use std::{
    assert_matches,
    sync::Arc,
    time::{Duration, Instant},
};

use fred::prelude::{Builder, ClientLike as _, Config};
use futures_util::future::join_all;
use redlock_fred::FredBackend;
use redlock_redis_rs::{Error, LockBackend, RedisBackend, Redlock, TokioRuntime};
use redlock_tests::harness::{
    adapter::Adapter,
    cluster::Cluster,
    server::{Server, eventually},
};

const TTL: Duration = Duration::from_mins(1);
const SOON: Duration = Duration::from_secs(10);
const ADAPTERS: [Adapter; 2] = [Adapter::RedisRs, Adapter::Fred];
pub(crate) const EVICTS: [&str; 4] = ["--maxmemory", "100mb", "--maxmemory-policy", "volatile-lru"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn evicting_server_is_rejected_until_its_policy_is_corrected() {
    let server = Server::start_with(&EVICTS);
    let managers = ADAPTERS.map(|adapter| adapter.manager([&server]).node_timeout(SOON).build().unwrap());
    let reason = "the server's eviction policy volatile-lru can evict locks; set maxmemory-policy to noeviction \
                  (on Dragonfly, pass --cache_mode=false), or accept that risk with `allow_eviction()` or the \
                  redlock command's --allow-eviction";
    for redlock in &managers {
        let lock = redlock.lock("x", TTL);
        for request in [lock.clone(), lock.clone().fenced(), lock.shared(), redlock.lock_any(["x", "y"], TTL)]
        {
            let error = request.await.unwrap_err();
            assert!(matches!(error, Error::Rejected(_)) && error.to_string().contains(reason), "{error}");
        }
        assert!(eventually(SOON, || server.get("x").is_none()).await);
    }
    server.command::<()>(&["CONFIG", "SET", "maxmemory-policy", "noeviction"]);
    let corrected = Instant::now();
    for redlock in &managers {
        while let Err(error) = redlock.lock("x", TTL).await {
            assert!(corrected.elapsed() < 2 * SOON, "{error}");
            tokio::time::sleep(SOON / 100).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_on_an_evicting_server_do_not_hide_its_rejection() {
    let server = Server::start_with(&EVICTS);
    server.command::<()>(&["SET", "x", "competitor", "EX", "600"]);
    let redlock = Adapter::RedisRs.manager([&server]).node_timeout(SOON).build().unwrap();
    for request in [redlock.lock("x", TTL), redlock.lock_any(["x"], TTL).max_attempts(1)] {
        let error = request.await.unwrap_err();
        assert_matches!(error, Error::Rejected(_));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn allowed_eviction_lets_the_server_vote_and_held_locks_need_no_permission() {
    let server = Server::start_with(&EVICTS);
    for adapter in ADAPTERS {
        let builder = || adapter.manager([&server]).node_timeout(SOON);
        let parts = builder().allow_eviction().build().unwrap().lock("x", TTL).await.unwrap().into_parts();
        let mut lock = builder().build().unwrap().from_parts(&parts).await.unwrap();
        lock.extend(TTL).await.unwrap();
        lock.unlock().await.unwrap();

        let error = builder().allow_eviction().safe_servers_only().build().unwrap().lock("x", TTL).await;
        assert!(
            error.is_err_and(|it| matches!(it, Error::Rejected(_)) && !it.to_string().contains("allow_"))
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locking_continues_if_a_minority_evicts() {
    let servers = [Server::start_with(&EVICTS), Server::start(), Server::start()];
    for adapter in ADAPTERS {
        let redlock = adapter.manager(&servers).node_timeout(SOON).build().unwrap();
        redlock.lock("x", TTL).await.unwrap().unlock().await.unwrap();
    }
}

/// Returns a lock manager for each kind of connection to `server`, and to `cluster`.
async fn all_kinds(server: &Server, cluster: &Cluster) -> Vec<Redlock> {
    let client = Builder::from_config(Config::from_url(&server.url()).unwrap()).build().unwrap();
    client.init().await.unwrap();
    let member = &cluster.servers[0];
    let nodes: [Arc<dyn LockBackend>; 6] = [
        Adapter::RedisRs.open(&server.url()),
        Adapter::Fred.open(&server.url()),
        Arc::new(RedisBackend::new(server.client().get_connection_manager().await.unwrap())),
        Arc::new(FredBackend::over(client)),
        Arc::new(RedisBackend::open_cluster([member.url()]).unwrap()),
        Adapter::Fred.open(&format!("redis-cluster://{}", member.address())),
    ];
    let manager = |node| {
        Redlock::builder(TokioRuntime::current())
            .node(node)
            .trust_restarted_servers()
            .node_timeout(SOON)
            .build()
    };
    nodes.into_iter().map(|node| manager(node).unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_attempt_after_a_pause_notices_eviction_on_a_server_a_cluster_or_a_callers_connection() {
    let (server, cluster) = (Server::start(), Cluster::start_stable(1));
    let (servers, connected) =
        (|| cluster.servers.iter().chain([&server]), all_kinds(&server, &cluster).await);
    for redlock in &connected {
        redlock.lock("x", TTL).await.unwrap().unlock().await.unwrap();
    }
    for server in servers() {
        server.command::<()>(&["CONFIG", "SET", "maxmemory", "100mb"]);
        server.command::<()>(&["CONFIG", "SET", "maxmemory-policy", "volatile-lru"]);
    }
    let scripts = || servers().map(|server| server.calls("eval") + server.calls("evalsha")).sum::<u64>();
    let before_the_pause = scripts();
    // Nothing happens during a pause, so there is no event to wait for.
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(scripts(), before_the_pause, "an idle lock manager must send nothing");
    for (kind, redlock) in connected.iter().chain(&all_kinds(&server, &cluster).await).enumerate() {
        // On a Cluster and on a caller's connection, only 16 concurrent calls ask for a new report. Further
        // calls may use a stale report, so managers 2 to 5 make 16 calls. Managers 8 to 11 have no cached
        // report, so their further calls wait for a shared probe.
        let calls = match kind {
            0 | 1 | 6 | 7 => 1,
            2..6 => 16,
            _ => 20,
        };
        let calls = (0..calls).map(|call| format!("{kind} {call}"));
        for result in join_all(calls.map(|name| redlock.try_lock(name, TTL).into_future())).await {
            let error = result.unwrap_err();
            assert!(
                matches!(error, Error::Rejected(_)) && error.to_string().contains("evict"),
                "{kind}: {error}"
            );
        }
    }
}
