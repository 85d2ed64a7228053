//! The *floor*: the hand-written baseline that the benchmarks compare the library with. It acquires and
//! releases a lock directly with redis-rs or fred, and does only what is necessary when all servers are
//! healthy. It does not clean up after a failure, track the lock's validity, or retry.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use redis::{Cmd, IntoConnectionInfo, Script, Value, aio::MultiplexedConnection, io::tcp::TcpSettings};
use redlock_fred::fred::{
    bytes_utils::Str,
    clients::Client,
    interfaces::{ClientLike, KeysInterface, LuaInterface},
    types::{Builder, Expiration, SetOptions, Value as FredValue, config::Config},
};

use super::TTL;
use crate::harness::adapter::Adapter;

/// The baseline's client, with one connection per node. The connections set `TCP_NODELAY`, like the library's
/// connections.
#[derive(Clone)]
pub(crate) struct Floor {
    nodes: Arc<Nodes>,
    /// The SHA-1 hash of the release script, for `EVALSHA`.
    script: Arc<str>,
    /// A counter that makes each lock token unique.
    token_counter: Arc<AtomicU64>,
}

enum Nodes {
    RedisRs(Vec<MultiplexedConnection>),
    Fred(Vec<Client>),
}

impl Floor {
    pub(crate) async fn connect(adapter: Adapter, urls: &[String]) -> Self {
        let (mut connections, mut clients, script) = (Vec::new(), Vec::new(), Script::new(RELEASE));
        for url in urls {
            let tcp = TcpSettings::default().set_nodelay(true);
            let address = url.as_str().into_connection_info().expect("the URL is valid");
            let client = redis::Client::open(address.set_tcp_settings(tcp)).expect("the URL is valid");
            script
                .load(&mut client.get_connection().expect("the server is running"))
                .expect("the script loads");
            if adapter == Adapter::RedisRs {
                let connection = client.get_multiplexed_async_connection().await;
                connections.push(connection.expect("the server is running"));
                continue;
            }
            let mut builder = Builder::from_config(Config::from_url(url).expect("the URL is valid"));
            builder.with_connection_config(|config| config.tcp.nodelay = Some(true));
            let client = builder.build().expect("a client");
            client.init().await.expect("the server is running");
            clients.push(client);
        }
        let nodes = match adapter {
            Adapter::RedisRs => Nodes::RedisRs(connections),
            Adapter::Fred => Nodes::Fred(clients),
        };
        Self { nodes: Arc::new(nodes), script: script.get_hash().into(), token_counter: Arc::default() }
    }

    /// Acquires and releases a lock on `resource`, and returns whether both steps succeeded on a majority of
    /// the nodes.
    pub(crate) async fn cycle(&self, resource: &str) -> bool {
        // The counter's address and value make the lock token unique within this process. The lock token need
        // not be secret here, so generating a random one would only slow down the baseline.
        let number = self.token_counter.fetch_add(1, Ordering::Relaxed);
        let token = format!("{:024x}{number:016x}", Arc::as_ptr(&self.token_counter) as usize);
        match &*self.nodes {
            Nodes::RedisRs(nodes) => {
                let ttl = TTL.as_millis().to_string();
                send_to_all(nodes, "SET", &[resource, &token, "NX", "PX", &ttl]).await
                    && send_to_all(nodes, "EVALSHA", &[&self.script, "1", resource, &token]).await
            }
            Nodes::Fred(nodes) => self.cycle_with_fred(nodes, resource, &token).await,
        }
    }

    /// Locks and unlocks with fred's typed commands, which make a faster baseline than its `custom` command.
    async fn cycle_with_fred(&self, nodes: &[Client], resource: &str, token: &str) -> bool {
        // Clones of a `Str` share its text, so the requests to all nodes need only one copy.
        let [resource, token, script] = [resource, token, &*self.script].map(Str::from);
        let set = |node: &Client| {
            let (node, resource, token) = (node.clone(), resource.clone(), token.clone());
            async move {
                let ttl = Some(Expiration::PX(TTL.as_millis() as i64));
                let reply: Result<FredValue, _> =
                    node.set(resource, token, ttl, Some(SetOptions::NX), false).await;
                reply.is_ok_and(|reply| reply.is_ok())
            }
        };
        let release = |node: &Client| {
            let (node, script, resource, token) =
                (node.clone(), script.clone(), resource.clone(), token.clone());
            async move { matches!(node.evalsha(script, resource, token).await, Ok(1_i64)) }
        };
        majority(nodes.iter().map(set).collect()).await && majority(nodes.iter().map(release).collect()).await
    }
}

/// Sends a command with redis-rs, and returns whether it succeeded on a majority of the nodes.
async fn send_to_all(nodes: &[MultiplexedConnection], command: &'static str, arguments: &[&str]) -> bool {
    let bytes = arguments.iter().map(|argument| argument.len()).sum::<usize>();
    let mut packed = Cmd::with_capacity(1 + arguments.len(), command.len() + bytes);
    packed.arg(command).arg(arguments);
    let packed = Arc::new(packed);
    let request = |node: &MultiplexedConnection| {
        let (mut node, packed) = (node.clone(), packed.clone());
        async move { matches!(node.send_packed_command(&packed).await, Ok(Value::Okay | Value::Int(1))) }
    };
    majority(nodes.iter().map(request).collect()).await
}

/// Returns `true` once a majority of the requests have succeeded, or `false` once a majority is impossible.
/// The remaining requests finish in a background task.
async fn majority<F>(mut requests: FuturesUnordered<F>) -> bool
where
    F: Future<Output = bool> + Send + 'static,
{
    let nodes = requests.len();
    let quorum = nodes / 2 + 1;
    let (mut granted, mut refused) = (0, 0);
    while granted < quorum && refused <= nodes - quorum {
        match requests.next().await {
            Some(true) => granted += 1,
            Some(false) => refused += 1,
            None => break,
        }
    }
    if !requests.is_empty() {
        tokio::spawn(async move { while requests.next().await.is_some() {} });
    }
    granted >= quorum
}

/// The usual release script, as used by redsync and other Redlock libraries. It deletes the key only if the
/// key still contains the lock token.
const RELEASE: &str =
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) else return 0 end";
