//! The nemesis injects faults into the servers, the network and the worker processes of a chaos run. It
//! repeatedly picks a fault and random targets, keeps the fault active for a random time, and then removes
//! it. The soak test uses the same nemesis.

use std::{
    fmt,
    io::{self, Write},
    net::TcpStream,
    str::FromStr,
    sync::MutexGuard,
    thread,
    time::{Duration, Instant},
};

use rand::{RngExt, rngs::ChaCha8Rng, seq::SliceRandom};

use super::{Fleet, Node, history::now, worker::MAX_TTL};
use crate::{
    harness::proxy::AfterDrop,
    harness::server::{ReservedPort, Server},
};

/// A kind of failure that the nemesis can inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A server is killed with SIGKILL, and later restarts with its data.
    KillNode,
    /// A server is paused with SIGSTOP, and later resumed. The kernel buffers requests in the meantime.
    StopNode,
    /// A server stops processing commands for a while (`CLIENT PAUSE`).
    Pause,
    /// The proxy delays a server's replies.
    Delay,
    /// The proxy closes all connections to a server. Clients can reconnect at once.
    Cut,
    /// The proxy closes all connections to a server, and refuses new connections for a while.
    Refuse,
    /// The proxy buffers all traffic in both directions for a while, and then delivers it.
    Hold,
    /// A server executes a few requests, but the proxy drops the replies and closes the connection.
    Eat,
    /// A server rejects writes because it is out of memory.
    Memory,
    /// A server becomes a read-only replica.
    ReadOnly,
    /// A server starts to require a password that the clients do not have.
    Password,
    /// A server runs an endless script, and replies to other requests with BUSY.
    Busy,
    /// A worker is killed with SIGKILL and started again.
    KillWorker,
    /// A worker is paused with SIGSTOP, and later resumed.
    StopWorker,
    /// Servers restart without their data, usually a majority, so that only the default restart guard
    /// prevents two holders. Meanwhile some workers are paused, and one worker restarts.
    Forget,
    /// All servers lose their data (`FLUSHALL`). Redlock cannot guarantee mutual exclusion under this fault.
    Flush,
}

impl Fault {
    /// Every kind of fault, including the one that can break mutual exclusion.
    pub const ALL: [Self; 16] = [
        Self::KillNode,
        Self::StopNode,
        Self::Pause,
        Self::Delay,
        Self::Cut,
        Self::Refuse,
        Self::Hold,
        Self::Eat,
        Self::Memory,
        Self::ReadOnly,
        Self::Password,
        Self::Busy,
        Self::KillWorker,
        Self::StopWorker,
        Self::Forget,
        Self::Flush,
    ];

    /// Returns the faults under which the lock must still guarantee mutual exclusion.
    #[must_use]
    pub fn survivable() -> Vec<Self> {
        Self::ALL.into_iter().filter(|fault| !fault.breaks_assumptions()).collect()
    }

    /// Returns `true` if the fault violates Redlock's assumptions, so that two workers may hold the same
    /// lock.
    #[must_use]
    pub fn breaks_assumptions(self) -> bool {
        self == Self::Flush
    }

    /// Returns the name that selects this fault in the `--faults` option.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::KillNode => "kill-node",
            Self::StopNode => "stop-node",
            Self::Pause => "pause",
            Self::Delay => "delay",
            Self::Cut => "cut",
            Self::Refuse => "refuse",
            Self::Hold => "hold",
            Self::Eat => "eat",
            Self::Memory => "memory",
            Self::ReadOnly => "read-only",
            Self::Password => "password",
            Self::Busy => "busy",
            Self::KillWorker => "kill-worker",
            Self::StopWorker => "stop-worker",
            Self::Forget => "forget",
            Self::Flush => "flush",
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// The value of the `--faults` option, parsed from a comma-separated list of fault names. In the list, `all`
/// selects every survivable fault, `none` clears the selection, and `-name` removes one fault.
#[derive(Clone, Debug)]
pub struct Faults(pub Vec<Fault>);

impl FromStr for Faults {
    type Err = String;

    fn from_str(list: &str) -> Result<Self, String> {
        let known = |name: &str| {
            let names = || Fault::ALL.map(Fault::name).join(", ");
            let found = Fault::ALL.into_iter().find(|fault| fault.name() == name);
            found.ok_or_else(|| format!("no fault {name:?}; there are {}", names()))
        };
        let mut faults = Vec::new();
        for name in list.split(',').map(str::trim).filter(|name| !name.is_empty()) {
            match (name, name.strip_prefix('-')) {
                ("all", _) => faults = Fault::survivable(),
                ("none", _) => faults.clear(),
                (_, Some(name)) => {
                    let excluded = known(name)?;
                    faults.retain(|fault| *fault != excluded);
                }
                (name, None) => faults.push(known(name)?),
            }
        }
        Ok(Self(faults))
    }
}

/// Describes when and where the nemesis injected one fault.
#[derive(Clone, Debug)]
pub struct InjectedFault {
    /// The kind of fault.
    pub fault: Fault,
    /// When the fault began, on the same clock as the workers' histories.
    pub from: Duration,
    /// When the fault was removed.
    pub to: Duration,
    /// The indices of the affected nodes. Empty if the target was a worker.
    pub nodes: Vec<usize>,
    /// The index of the affected worker, if the target was a worker.
    pub worker: Option<usize>,
}

/// Injects faults one at a time until `end`, and calls `on_injected` after removing each one. The faults are
/// taken from a shuffled list, so every kind occurs once before any kind repeats. A fault that is active at
/// `end` runs its full length, so no fault is active when this function returns.
pub(crate) fn inject(
    fleet: &Fleet,
    mut rng: ChaCha8Rng,
    faults: &[Fault],
    end: Instant,
    mut on_injected: impl FnMut(InjectedFault),
) {
    let mut remaining: Vec<Fault> = Vec::new();
    while Instant::now() < end && !faults.is_empty() {
        if remaining.is_empty() {
            remaining = faults.to_vec();
            remaining.shuffle(&mut rng);
        }
        let Some(fault) = remaining.pop() else { continue };
        on_injected(inject_one(fleet, &mut rng, fault));
        thread::sleep(Duration::from_millis(rng.random_range(0..600)));
    }
}

/// Injects [`Fault::Forget`] until `end`. The pauses let the restarted servers vote again most of the time.
pub(super) fn inject_empty_restarts(fleet: &Fleet, mut rng: ChaCha8Rng, end: Instant) -> Vec<InjectedFault> {
    let mut injected = Vec::new();
    loop {
        let pause = Duration::from_millis(rng.random_range(1_000..5_000));
        if Instant::now() + pause >= end {
            return injected;
        }
        thread::sleep(pause);
        injected.push(restart_empty(fleet, &mut rng));
    }
}

fn restart_empty(fleet: &Fleet, rng: &mut ChaCha8Rng) -> InjectedFault {
    let number = fleet.nodes.len();
    let target_count = if rng.random_bool(0.8) { rng.random_range(number / 2 + 1..=number) } else { 1 };
    let (nodes, mut held) = pick_nodes(fleet, rng, target_count);
    let mut workers: Vec<_> = fleet.workers.iter().filter_map(|worker| worker.try_lock().ok()).collect();
    workers.shuffle(rng);
    let newcomer = workers.pop();
    // Most holds are shorter than a restart. A paused worker still holds its lock afterwards.
    workers.truncate(fleet.workers.len() / 2);
    workers.retain(|worker| worker.stop());
    let from = now();
    thread::scope(|scope| {
        for node in held.iter_mut().map(|node| &mut **node) {
            scope.spawn(|| node.begin(Fault::Forget, Duration::ZERO));
        }
    });
    drop(held);
    // A new worker has no evidence of the restart.
    if let Some(mut worker) = newcomer {
        worker.kill();
        worker.start();
    }
    thread::sleep(Duration::from_millis(rng.random_range(200..700)));
    workers.iter().for_each(|worker| worker.resume());
    InjectedFault { fault: Fault::Forget, from, to: now(), nodes, worker: None }
}

/// Picks `count` random nodes, and waits until no other nemesis thread uses them.
fn pick_nodes<'a>(
    fleet: &'a Fleet,
    rng: &mut ChaCha8Rng,
    count: usize,
) -> (Vec<usize>, Vec<MutexGuard<'a, Node>>) {
    let mut nodes: Vec<usize> = (0..fleet.nodes.len()).collect();
    nodes.shuffle(rng);
    nodes.truncate(count);
    // Every nemesis thread locks the nodes' mutexes in ascending order, which prevents deadlocks.
    nodes.sort_unstable();
    let held = nodes.iter().map(|node| fleet.node(*node)).collect();
    (nodes, held)
}

/// Applies `fault` to random targets, waits for a random time, and removes the fault again.
fn inject_one(fleet: &Fleet, rng: &mut ChaCha8Rng, fault: Fault) -> InjectedFault {
    let mut injection =
        InjectedFault { fault, from: Duration::ZERO, to: Duration::ZERO, nodes: Vec::new(), worker: None };
    let length = Duration::from_millis(match fault {
        Fault::Busy => rng.random_range(50..400),
        _ if rng.random_bool(0.2) => rng.random_range(1_000..5_000),
        _ => rng.random_range(50..1_000),
    });
    match fault {
        Fault::KillWorker | Fault::StopWorker => {
            let number = rng.random_range(0..fleet.workers.len());
            injection.worker = Some(number);
            let mut worker = fleet.worker(number);
            injection.from = now();
            if fault == Fault::KillWorker {
                worker.kill();
                thread::sleep(length / 10);
                worker.start();
            } else if worker.stop() {
                thread::sleep(length);
                worker.resume();
            }
        }
        _ => {
            let number = fleet.nodes.len();
            let minority = (number - 1) / 2;
            let target_count = match rng.random_range(0..100) {
                _ if fault == Fault::Flush => number,
                0..60 => 1,
                60..80 => minority,
                _ => number - minority,
            };
            let (nodes, mut held) = pick_nodes(fleet, rng, target_count);
            injection.from = now();
            let undo: Vec<_> = held.iter_mut().map(|node| node.begin(fault, length)).collect();
            thread::sleep(length);
            for (node, undo) in held.iter_mut().zip(undo) {
                node.end(fault, undo);
            }
            injection.nodes = nodes;
        }
    }
    injection.to = now();
    injection
}

/// A port or connection that must be kept open for as long as a fault is active.
enum FaultResources {
    Nothing,
    Master { _port: ReservedPort },
    Script { _connection: io::Result<TcpStream> },
}

impl Node {
    fn begin(&mut self, fault: Fault, length: Duration) -> FaultResources {
        let Self { server, proxy, .. } = self;
        match fault {
            Fault::KillNode => server.kill(),
            Fault::StopNode => server.pause(),
            Fault::Pause => {
                server.command::<()>(&["CLIENT", "PAUSE", &length.as_millis().to_string(), "ALL"]);
            }
            Fault::Delay => proxy.delay_replies(length / 4),
            Fault::Cut => proxy.cut(),
            Fault::Refuse => proxy.refuse(),
            Fault::Hold => proxy.hold(),
            Fault::Eat => proxy.drop_replies(LOCK_TOKEN_PREFIX, 8, AfterDrop::Cut),
            Fault::Memory => server.command::<()>(&["CONFIG", "SET", "maxmemory", "1"]),
            Fault::ReadOnly => {
                // Replicate from a port where no master replies. The server becomes read-only but never
                // synchronizes, so it keeps its data.
                let port = ReservedPort::new();
                server.command::<()>(&["REPLICAOF", "127.0.0.1", &port.number().to_string()]);
                return FaultResources::Master { _port: port };
            }
            Fault::Password => {
                server.set_password("secret");
                // Setting a password does not affect open connections, so force the clients to reconnect.
                proxy.cut();
            }
            Fault::Busy => return FaultResources::Script { _connection: endless_script(server) },
            Fault::Flush => server.command::<()>(&["FLUSHALL"]),
            Fault::Forget => self.forget(),
            Fault::KillWorker | Fault::StopWorker => {}
        }
        FaultResources::Nothing
    }

    fn forget(&mut self) {
        self.server.restart_empty();
        self.forgot_at = Some(Instant::now());
    }

    fn end(&mut self, fault: Fault, resources: FaultResources) {
        let Self { server, proxy, forgot_at } = self;
        match fault {
            // Reloading the append-only file would hide a recent loss from new workers, which the default
            // restart guard does not cover.
            Fault::KillNode if forgot_at.is_some_and(|at| at.elapsed() < MAX_TTL) => self.forget(),
            Fault::KillNode => server.restart(),
            Fault::StopNode => server.resume(),
            Fault::Delay => proxy.delay_replies(Duration::ZERO),
            Fault::Refuse => proxy.accept(),
            Fault::Hold => proxy.release(),
            Fault::Eat => proxy.drop_replies(LOCK_TOKEN_PREFIX, 0, AfterDrop::Cut),
            Fault::Memory => server.command::<()>(&["CONFIG", "SET", "maxmemory", "0"]),
            Fault::ReadOnly => server.command::<()>(&["REPLICAOF", "NO", "ONE"]),
            Fault::Password => server.set_password(""),
            Fault::Busy => {
                // `SCRIPT KILL` fails if the server has not started the script yet, so retry.
                let killed = (0..100).any(|_| {
                    let killed = server.try_command::<String>(&["SCRIPT", "KILL"]);
                    thread::sleep(Duration::from_millis(10));
                    killed.is_ok()
                });
                assert!(killed, "the server never started the endless script");
            }
            Fault::Pause
            | Fault::Cut
            | Fault::Forget
            | Fault::Flush
            | Fault::KillWorker
            | Fault::StopWorker => {}
        }
        drop(resources);
    }
}

/// The RESP length prefix of a 40-character lock token. The proxy looks for this text to distinguish lock
/// requests from other commands.
const LOCK_TOKEN_PREFIX: &str = "$40\r\n";

/// Starts an infinite Lua loop on `server`, which blocks the server until it receives `SCRIPT KILL`.
fn endless_script(server: &Server) -> io::Result<TcpStream> {
    let mut connection = TcpStream::connect(server.address())?;
    connection.write_all(b"EVAL \"while true do end\" 0\r\n")?;
    Ok(connection)
}
