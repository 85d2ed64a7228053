//! A network that is cut for seconds: the kernel drops every packet, and no side receives an error.

use std::{
    process::Command,
    sync::Arc,
    time::{Duration, Instant},
};

use redlock_core::{Acquire, BackendErrorKind, Lock, LockBackend, Redlock, Token};
use redlock_tests::{
    adapter::Adapter,
    netns::Namespace,
    server::{Server, eventually},
};

/// From the first lost request on. The kernels give up what they cannot deliver after half of it.
const CUT: Duration = Duration::from_secs(5);
/// Far longer than the test, so that any key that is left behind is still there at its end.
const TTL: Duration = Duration::from_secs(600);
const TIMEOUT: Duration = Duration::from_millis(300);
const PAUSE: Duration = Duration::from_millis(100);
/// How soon a node is used again: the next request makes a new connection.
const SOON: Duration = Duration::from_secs(10);

/// One adapter, during the cut and after it.
struct Client {
    adapter: Adapter,
    redlock: Redlock,
    /// A node of its own, on which nothing is ever released.
    bare: Arc<dyn LockBackend>,
}

impl Client {
    fn new(adapter: Adapter, servers: &[Server]) -> Self {
        let redlock = adapter.manager(servers).node_timeout(TIMEOUT).build().unwrap();
        Self { adapter, redlock, bare: adapter.open(&servers[0].url()) }
    }

    fn name(&self, what: &str) -> String {
        format!("{what}:{:?}", self.adapter)
    }

    async fn acquire(&self, name: &str, token: u32) -> Result<(), BackendErrorKind> {
        let token: Token = format!("{token:032x}").parse().unwrap();
        let acquired = self.bare.acquire(Acquire::new(&name.into(), &token, TTL, TIMEOUT)).await;
        acquired.map(drop).map_err(|error| error.kind())
    }

    /// A busy machine may miss the node timeout, for which this tries again, and an unlock may fail.
    async fn lock(&self, what: &str) -> Lock {
        self.redlock.lock(self.name(what), TTL).acquire_timeout(SOON).await.unwrap()
    }

    /// Makes the connections and uses them.
    async fn warm_up(&self) {
        drop(self.lock("warm").await.unlock().await);
        self.acquire(&self.name("bare-before"), 0).await.unwrap();
    }

    /// Until the cut is over: locks on the reachable nodes, and sends acquires to the node that is cut off.
    async fn go_on(&self) {
        let mut first_lost = None;
        for number in 1.. {
            let lock = self.lock(&format!("cut-{number}")).await;
            let asked = self.acquire(&self.name(&format!("bare-{number}")), number).await;
            assert_eq!(asked, Err(BackendErrorKind::Indeterminate), "{:?}", self.adapter);
            match number % 3 {
                0 => drop(lock),
                _ => drop(lock.unlock().await),
            }
            if first_lost.get_or_insert_with(Instant::now).elapsed() > CUT && number >= 5 {
                return;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Locks until a lock has its key also on the node that was cut off.
    async fn uses_again(&self, server: &Server) -> bool {
        let start = Instant::now();
        while start.elapsed() < SOON {
            let lock = self.lock("after").await;
            let held = || server.get(&self.name("after")).as_deref() == Some(lock.token().as_str());
            let held = eventually(TIMEOUT, held).await;
            drop(lock.unlock().await);
            if held {
                return true;
            }
        }
        false
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_made_while_the_network_was_cut_never_take_effect() {
    let namespace = Arc::new(Namespace::new());
    let mut servers = vec![Server::start_in(&namespace)];
    servers.extend(Server::start_some(2));
    let clients = [Adapter::RedisRs, Adapter::Fred].map(|adapter| Client::new(adapter, &servers));
    for client in &clients {
        client.warm_up().await;
    }
    let before = servers[0].command::<Vec<String>>(&["KEYS", "*"]);

    namespace.cut();
    let [one, other] = &clients;
    tokio::join!(one.go_on(), other.go_on());
    namespace.heal();
    let healed = Instant::now();

    for client in &clients {
        assert!(client.uses_again(&servers[0]).await, "{:?} does not use the node again", client.adapter);
    }
    // A kernel that still had a request would retransmit it 6.2 seconds after its first try. It has none.
    let stale_keys = || -> Vec<String> {
        let keys: Vec<String> = servers[0].command(&["KEYS", "*"]);
        keys.into_iter().filter(|key| !before.contains(key) && !key.starts_with("after")).collect()
    };
    loop {
        assert_eq!(stale_keys(), Vec::<String>::new(), "{:?} after the cut", healed.elapsed());
        if healed.elapsed() > CUT / 2 {
            break;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// How many probes the kernel has sent without an answer over each open connection to a server. The kernel
/// selects them, as other tests leave ten thousand sockets, which a busy machine is slow to list.
fn unanswered(server: &Server) -> Vec<u32> {
    let listed =
        Command::new("ss").args(["-Htno", "state", "established", "dst", &server.address()]).output();
    // A line ends with `timer:(keepalive,900ms,1)`.
    let probes = |line: &str| line.rsplit_once(',')?.1.trim_end().strip_suffix(')')?.parse().ok();
    String::from_utf8(listed.unwrap().stdout).unwrap().lines().map(|line| probes(line).unwrap_or(0)).collect()
}

/// The kernels ask each other about an idle connection now and then.
#[tokio::test(flavor = "multi_thread")]
async fn an_idle_connection_survives_a_lost_packet() {
    let namespace = Arc::new(Namespace::new());
    for adapter in [Adapter::RedisRs, Adapter::Fred] {
        let server = Server::start_in(&namespace);
        let node = adapter.open(&server.url());
        let start = Instant::now();
        loop {
            assert!(start.elapsed() < 10 * SOON, "{adapter:?}: it is closed each time");
            let token = "0".repeat(40).parse().unwrap();
            drop(node.acquire(Acquire::new(&"a".into(), &token, TTL, SOON)).await);
            namespace.cut_way_in();
            let is_lost = eventually(SOON, || unanswered(&server) != [0]).await;
            namespace.heal();
            assert!(is_lost, "{adapter:?}");
            // On a busy machine, more than one may be lost by now, which closes the connection.
            if let [0 | 1] = unanswered(&server)[..] {
                assert!(eventually(SOON, || unanswered(&server) == [0]).await, "{adapter:?}: it is closed");
                break;
            }
        }
    }
}
