//! Runs the conformance suite against every backend, to check that each follows the `LockBackend` contract.
//! Most tests give the suite control of a real server, which it pauses, kills and restarts. To cover another
//! backend, add a test that passes two instances of it to `assert_conforms`.

use std::{
    pin::pin,
    sync::{Mutex, MutexGuard},
    time::Duration,
};

use futures_util::future::{Either, select};
use redlock_core::{
    BackendErrorKind, LockBackend, MemoryBackend, Runtime, SmolRuntime, TokioRuntime, async_trait,
    conformance::{FaultOutcome, NodeControl, Suite},
    node::{Acquire, Extend, Inspect, Release},
};
use redlock_fred::{
    FredBackend,
    fred::prelude::{Builder, ClientLike as _, Config, ReconnectPolicy},
};
use redlock_redis_rs::{
    RedisBackend,
    redis::{
        AsyncConnectionConfig,
        aio::{ConnectionManager, ConnectionManagerConfig, MultiplexedConnection},
    },
};
use redlock_tests::{
    harness::cluster::Cluster,
    harness::server::{Monitor, Server, eventually},
};

mod blocking;
mod late_expiry;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_backend_conforms_on_a_real_clock() {
    let runtime = TokioRuntime::current();
    let backend = MemoryBackend::new(runtime.clone());
    let second = backend.connect();
    let suite = Suite::new(&backend, &runtime).node(&backend).second(&second);
    assert_eq!(suite.check().await.unwrap().skipped(), []);
    backend.stop();
    assert_ends_requests_by_itself(&runtime, &backend).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_rs_backend_from_a_url_conforms() {
    let node = RealNode::start();
    assert_conforms(&node, &opened(&node), &opened(&node)).await;
}

/// Uses a single-threaded runtime, where a task that fails to yield blocks all other tasks.
#[tokio::test]
async fn redis_rs_backend_from_a_client_conforms_on_a_single_thread() {
    let node = RealNode::start();
    let open = || RedisBackend::from_client(node.server().client());
    assert_conforms(&node, &open(), &open()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_rs_backend_over_a_connection_manager_conforms() {
    let node = RealNode::start().caller_managed();
    assert_conforms(&node, &managed(&node), &managed(&node)).await;
}

/// A `MultiplexedConnection` never reconnects, so the suite skips the checks that kill the server.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_rs_backend_over_a_multiplexed_connection_conforms() {
    let node = RealNode::start().without_reconnect().caller_managed();
    assert_conforms(&node, &multiplexed(&node).await, &multiplexed(&node).await).await;
}

/// Checks that the backend also works when the caller is not inside a tokio runtime.
#[test]
fn redis_rs_backend_conforms_under_smol() {
    let node = RealNode::start();
    let (backend, second) = (opened(&node), opened(&node));
    smol::block_on(assert_conforms_on(&SmolRuntime::new(), &node, &backend, &second));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_rs_cluster_backend_conforms() {
    let cluster = Cluster::start_stable(3);
    let open = || RedisBackend::open_cluster(cluster.urls()).unwrap();
    let (runtime, node, backend, second) = (TokioRuntime::current(), Masters(&cluster), open(), open());
    let suite = Suite::new(&backend, &runtime).node(&node).second(&second).slack(SLACK).timeout(TIMEOUT);
    let passed = suite.check().await.unwrap();
    // The suite may skip only the checks that pause, kill or restart a server, which other tests cover, and
    // the checks of watching keys and of the server's ID, which a Cluster node does not support.
    let expected = ["stop", "down", "watch", "can be restarted", "no server ID"];
    let known = |reason: &str| expected.iter().any(|part| reason.contains(part));
    assert!(passed.skipped().iter().all(|(_, reason)| known(reason)), "{passed}");
    for server in &cluster.servers {
        assert_only_counters_are_left(server);
    }
}

/// While the server is paused, a release can time out in the backend's queue, and is then never sent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocking_backend_that_follows_the_readme_conforms() {
    let (node, runtime) = (RealNode::start().without_reconnect(), TokioRuntime::current());
    let [backend, second] = [(); 2].map(|()| blocking::Blocking::open(&node.server().client()));
    let suite = Suite::new(&backend, &runtime).node(&node).second(&second).slack(SLACK).timeout(TIMEOUT);
    let passed = suite.check().await.unwrap();
    assert!(
        passed.passed().contains(&"a_release_behind_an_acquire_that_timed_out_leaves_no_key"),
        "{passed}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fred_backend_from_a_url_conforms() {
    let node = RealNode::start();
    let open = || FredBackend::open(&node.server().url()).unwrap();
    assert_conforms(&node, &open(), &open()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fred_backend_over_a_caller_managed_client_conforms() {
    let node = RealNode::start().caller_managed();
    let config = Config::from_url(&node.server().url()).unwrap();
    let client =
        Builder::from_config(config).set_policy(ReconnectPolicy::new_constant(0, 20)).build().unwrap();
    client.init().await.unwrap();
    let (backend, second) = (FredBackend::over(client.clone()), FredBackend::over(client));
    assert_conforms(&node, &backend, &second).await;
    let clients = || node.server().clients();
    assert!(eventually(SLACK, || clients().len() == 1).await, "extra connections: {:?}", clients());
}

fn opened(node: &RealNode) -> RedisBackend {
    RedisBackend::open(node.server().url()).unwrap()
}

fn managed(node: &RealNode) -> RedisBackend<ConnectionManager> {
    // A caller-managed connection needs these settings to behave like the connection that
    // `RedisBackend::open` creates.
    let config = ConnectionManagerConfig::new()
        .set_number_of_retries(0)
        .set_connection_timeout(None)
        .set_response_timeout(None)
        .set_pipeline_buffer_size(QUEUE);
    let manager = ConnectionManager::new_lazy_with_config(node.server().client(), config);
    RedisBackend::new(manager.expect("a lazy manager does not connect yet"))
}

async fn multiplexed(node: &RealNode) -> RedisBackend<MultiplexedConnection> {
    let client = node.server().client();
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None)
        .set_pipeline_buffer_size(QUEUE);
    RedisBackend::new(client.get_multiplexed_async_connection_with_config(&config).await.unwrap())
}

/// Runs the whole conformance suite on tokio. `backend` and `second` must both connect to `node`.
async fn assert_conforms(node: &RealNode, backend: &dyn LockBackend, second: &dyn LockBackend) {
    assert_conforms_on(&TokioRuntime::current(), node, backend, second).await;
}

/// Runs the whole conformance suite on `runtime`. Also checks that the suite skipped only the checks that
/// this kind of connection cannot support, and that it left no lock keys on the server.
async fn assert_conforms_on(
    runtime: &dyn Runtime,
    node: &RealNode,
    backend: &dyn LockBackend,
    second: &dyn LockBackend,
) {
    let suite = Suite::new(backend, runtime).node(node).second(second).slack(SLACK).timeout(TIMEOUT);
    let passed = suite.check().await.unwrap();
    let skipped: Vec<_> = passed.skipped().iter().map(|(check, _)| *check).collect();
    let (watches, skipped): (Vec<&str>, Vec<&str>) =
        skipped.into_iter().partition(|check| check.contains("watch"));
    let (uptimes, skipped): (Vec<&str>, Vec<&str>) =
        skipped.into_iter().partition(|check| check.contains("uptime") || check.contains("server_id"));
    assert_eq!(watches.is_empty(), node.backend_opens_connections, "{passed}");
    assert_eq!(uptimes.is_empty(), node.backend_opens_connections, "{passed}");
    if node.can_be_killed {
        assert_eq!(skipped, [""; 0], "{passed}");
    } else {
        assert_eq!(
            skipped,
            ["a_node_that_is_down_fails_before_the_deadline", "nothing_is_sent_late"],
            "{passed}"
        );
    }
    assert_only_counters_are_left(&node.server());
    node.server().pause();
    assert_ends_requests_by_itself(runtime, backend).await;
    node.server().resume();
}

/// Checks the timers of a backend whose server is paused. The suite drops requests at their timeout, but our
/// backends must also work for a caller that does not.
async fn assert_ends_requests_by_itself(runtime: &dyn Runtime, backend: &dyn LockBackend) {
    let (keys, token, timeout) =
        ("timer".into(), "0".repeat(40).parse().unwrap(), Duration::from_millis(200));
    let requests = async {
        [
            backend.acquire(Acquire::new(&keys, &token, TIMEOUT, timeout)).await.map(drop),
            backend.extend(Extend::new(&keys, &token, TIMEOUT, timeout)).await.map(drop),
            backend.release(Release::new(&keys, &token, timeout)).await.map(drop),
            backend.inspect(Inspect::new(&keys, timeout)).await.map(drop),
        ]
    };
    let Either::Left((results, _)) = select(pin!(requests), runtime.sleep(TIMEOUT / 2)).await else {
        panic!("a request has ignored its timeout");
    };
    assert_eq!(results.map(|result| result.unwrap_err().kind()), [BackendErrorKind::Indeterminate; 4]);
}

/// Checks that every key on the server is a fencing counter with an expiry.
fn assert_only_counters_are_left(server: &Server) {
    // The suite leaves thousands of counters, so a script examines them.
    let script = "
        local others = {}
        for _, key in ipairs(redis.call('KEYS', '*')) do
            if key:sub(-6) ~= '.fence' or redis.call('PTTL', key) == -1 then table.insert(others, key) end
        end
        return others";
    let any_key: Option<String> = server.command(&["RANDOMKEY"]);
    // In a Cluster, a script may use only the slot of its key. All keys of a run share one slot.
    let others: Option<Vec<String>> = any_key.map(|key| server.command(&["EVAL", script, "1", &key]));
    assert_eq!(others.unwrap_or_default(), [""; 0]);
}

/// A real server that the conformance suite can pause, kill and restart.
#[derive(Debug)]
struct RealNode {
    server: Mutex<Server>,
    /// The `MONITOR` connection and the number of lock requests that it has reported so far. The connection
    /// is opened on first use.
    request_counter: Mutex<Option<(Monitor, u64)>>,
    /// Whether the suite may kill the server. This is `false` if the backend cannot reconnect.
    can_be_killed: bool,
    /// Whether the backend opens its own connections. Only such a backend can watch keys and probe the
    /// server's uptime.
    backend_opens_connections: bool,
}

impl RealNode {
    fn start() -> Self {
        let (server, request_counter) = (Mutex::new(Server::start()), Mutex::new(None));
        Self { server, request_counter, can_be_killed: true, backend_opens_connections: true }
    }

    /// Declares that the backend uses a connection that its caller manages.
    fn caller_managed(self) -> Self {
        Self { backend_opens_connections: false, ..self }
    }

    /// Declares that the backend cannot reconnect, so the suite must not kill the server.
    fn without_reconnect(self) -> Self {
        Self { can_be_killed: false, ..self }
    }

    fn server(&self) -> MutexGuard<'_, Server> {
        self.server.lock().unwrap()
    }
}

#[async_trait]
impl NodeControl for RealNode {
    async fn commands(&self) -> Option<u64> {
        let server = self.server();
        let mut request_counter = self.request_counter.lock().unwrap();
        let (monitor, count) = request_counter.get_or_insert_with(|| (server.monitor(), 0));
        server.command::<()>(&["ECHO", MARK]);
        let requests = |name: &String| REQUESTS.contains(&&**name);
        *count += monitor.until(MARK).iter().filter(|name| requests(name)).count() as u64;
        Some(*count)
    }

    async fn stop(&self) -> FaultOutcome {
        self.server().pause();
        FaultOutcome::Done
    }

    async fn resume(&self) {
        self.server().resume();
    }

    async fn shut_down(&self) -> FaultOutcome {
        if !self.can_be_killed {
            return FaultOutcome::NotPossible;
        }
        *self.request_counter.lock().unwrap() = None;
        self.server().kill();
        FaultOutcome::Done
    }

    async fn start(&self) {
        self.server().restart();
    }

    async fn restart_empty(&self) -> FaultOutcome {
        if self.shut_down().await == FaultOutcome::Done {
            self.server().restart_empty();
            return FaultOutcome::Done;
        }
        FaultOutcome::NotPossible
    }
}

/// The primaries of a Redis Cluster, which the suite treats as a single node.
#[derive(Debug)]
struct Masters<'a>(&'a Cluster);

#[async_trait]
impl NodeControl for Masters<'_> {
    async fn commands(&self) -> Option<u64> {
        Some(self.0.servers.iter().map(|server| server.calls("eval")).sum())
    }
}

/// The extra time that the suite allows in its timing checks. This value and `TIMEOUT` exceed the defaults,
/// so that a busy machine does not make a correct backend fail.
const SLACK: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_mins(1);
/// The Redis commands that count as lock requests in the output of `MONITOR`.
const REQUESTS: [&str; 5] = ["EVAL", "EVALSHA", "SET", "DELIFEQ", "DELEX"];
/// The text that is sent with `ECHO` to mark how far the output of `MONITOR` must be read.
const MARK: &str = "so far";
/// The size of redis-rs's request buffer. It exceeds the number of commands that the suite has in flight,
/// because redis-rs preserves the order of requests only while they fit in the buffer.
const QUEUE: usize = 1000;
