//! The floor: a lock and its unlock written by hand on the clients' own connections, with what is needed for
//! healthy servers and no more. No clean-up, no validity, no retries.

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
use crate::adapter::Adapter;

/// One connection for each node. Each write is sent at once, as over the library's own connections.
#[derive(Clone)]
pub(crate) struct Floor {
    nodes: Arc<Nodes>,
    /// The hash of the script that deletes a key.
    script: Arc<str>,
    /// The number of the last token.
    last: Arc<AtomicU64>,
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
            let address = url.as_str().into_connection_info().expect("the test's own URL");
            let client = redis::Client::open(address.set_tcp_settings(tcp)).expect("the test's own URL");
            script.load(&mut client.get_connection().expect("a server that runs")).expect("it loads scripts");
            if adapter == Adapter::RedisRs {
                let connection = client.get_multiplexed_async_connection().await;
                connections.push(connection.expect("a server that runs"));
                continue;
            }
            let mut builder = Builder::from_config(Config::from_url(url).expect("the test's own URL"));
            builder.with_connection_config(|config| config.tcp.nodelay = Some(true));
            let client = builder.build().expect("a client");
            client.init().await.expect("a server that runs");
            clients.push(client);
        }
        let nodes = match adapter {
            Adapter::RedisRs => Nodes::RedisRs(connections),
            Adapter::Fred => Nodes::Fred(clients),
        };
        Self { nodes: Arc::new(nodes), script: script.get_hash().into(), last: Arc::default() }
    }

    /// Returns whether a majority granted and released it.
    pub(crate) async fn cycle(&self, resource: &str) -> bool {
        // No other floor of this run has it. It is no secret: a random one would only cost time.
        let number = self.last.fetch_add(1, Ordering::Relaxed);
        let token = format!("{:024x}{number:016x}", Arc::as_ptr(&self.last) as usize);
        match &*self.nodes {
            Nodes::RedisRs(nodes) => {
                let ttl = TTL.as_millis().to_string();
                ask(nodes, "SET", &[resource, &token, "NX", "PX", &ttl]).await
                    && ask(nodes, "EVALSHA", &[&self.script, "1", resource, &token]).await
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
async fn ask(nodes: &[MultiplexedConnection], command: &'static str, arguments: &[&str]) -> bool {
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

/// Waits for a majority, and lets the rest finish by themselves.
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

/// As redsync and others delete a key.
const RELEASE: &str =
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) else return 0 end";
