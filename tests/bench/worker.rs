//! Worker processes, for benchmarks that need several client processes or a process of their own.
//!
//! A worker is the benchmark binary started with `--worker`. It reads one JSON order per line from standard
//! input, and writes one JSON reply per line to standard output. It exits when its input is closed, so it
//! does not outlive its parent.

use std::{
    env,
    io::{self, BufRead, BufReader, Write},
    process::{self, Child, ChildStdin, ChildStdout, Command, Stdio},
    time::{Duration, Instant},
};

use redlock_core::{Redlock, TokioRuntime};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use smol::{Unblock, io::AsyncBufReadExt, stream::StreamExt};
use tokio::time::sleep;

use super::{
    contender::{micros, plain},
    held::{AlwaysGrants, hold},
    overload::Scenario,
};
use crate::{harness::adapter::Adapter, stress::chaos::now};

/// A command that the parent process sends to a worker.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Order {
    /// Acquires and releases the lock `turns` times, holding it for 1 ms each time. The reply is [`Turns`].
    Turns { resource: String, turns: usize },
    /// Acquires the lock, holds it for 1 ms and releases it, repeatedly until `time` has passed. The reply is
    /// the number of repetitions.
    Loop { resource: String, time: Duration },
    /// Acquires a lock and holds it until `Unlock`. The reply is the time of acquisition, on a clock that all
    /// processes share.
    Lock,
    /// Releases the lock that `Lock` acquired. The reply is the time just before the release.
    Unlock,
    /// Acquires many locks and measures the cost of keeping them alive. The locks remain held after the
    /// reply, which is [`Held`](super::held::Held).
    Hold { locks: usize, ttl: Duration },
    /// Runs a scenario of the row `overload`. The reply is the list of its figures.
    Overload(Scenario),
}

/// A worker's measurements for [`Order::Turns`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Turns {
    /// The time that each call took to acquire the lock, in microseconds.
    pub(crate) waits: Vec<f64>,
    /// The total number of attempts over all calls.
    pub(crate) attempts: u32,
}

/// The parent's handle to a worker process. Dropping the handle kills the process.
pub(crate) struct Worker {
    process: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Worker {
    /// Starts a worker that uses the servers at `urls`. If `urls` is empty, the worker uses three stub nodes
    /// that grant every request.
    pub(crate) fn start(urls: &[String]) -> Self {
        let mut command = Command::new(env::current_exe().expect("the path of this program"));
        command.arg(WORKER_FLAG).args(urls).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn().expect("the worker starts");
        let input = process.stdin.take().expect("piped");
        let output = BufReader::new(process.stdout.take().expect("piped"));
        Self { process, input, output }
    }

    /// Sends an order without waiting for its reply.
    pub(crate) fn send(&mut self, order: &Order) {
        let line = serde_json::to_string(order).expect("the order can be serialized");
        writeln!(self.input, "{line}").expect("the worker is running");
    }

    /// Waits for the reply to the oldest unanswered order.
    pub(crate) fn reply<T: DeserializeOwned>(&mut self) -> T {
        let mut line = String::new();
        self.output.read_line(&mut line).expect("the worker is running");
        serde_json::from_str(&line).expect("the reply has the expected type")
    }

    /// Sends an order and waits for its reply.
    pub(crate) fn call<T: DeserializeOwned>(&mut self, order: &Order) -> T {
        self.send(order);
        self.reply()
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Executes orders and then exits the process, if it was started as a worker. Otherwise returns immediately.
pub(crate) fn run_if_worker() {
    let mut arguments = env::args().skip(1);
    if arguments.next().as_deref() == Some(WORKER_FLAG) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(execute_orders(arguments.collect()));
        process::exit(0);
    }
}

async fn execute_orders(urls: Vec<String>) {
    let redlock = if urls.is_empty() {
        Redlock::builder(TokioRuntime::current()).nodes([AlwaysGrants, AlwaysGrants, AlwaysGrants])
    } else {
        Adapter::RedisRs.manager_of(urls.clone())
    };
    let redlock = redlock.build().expect("the nodes are valid");
    let (mut handoff_lock, mut held) = (None, Vec::new());
    let mut orders = smol::io::BufReader::new(Unblock::new(io::stdin())).lines();
    while let Some(Ok(order)) = orders.next().await {
        let reply = match serde_json::from_str(&order).expect("the order is valid") {
            Order::Turns { resource, turns } => json(&take_turns(&redlock, &resource, turns).await),
            Order::Loop { resource, time } => {
                let (start, mut turns) = (Instant::now(), 0);
                while start.elapsed() < time {
                    turns += take_turns(&redlock, &resource, 1).await.waits.len();
                }
                json(&turns)
            }
            Order::Lock => {
                handoff_lock = plain(&redlock, "handed over").retry_forever().await.ok();
                json(&now())
            }
            Order::Unlock => {
                let before = now();
                if let Some(lock) = handoff_lock.take() {
                    let _ = lock.unlock().await;
                }
                // Delay the reply until the waiter has acquired the lock. On a machine with two cores,
                // handling the reply would take CPU time from the handoff that is being measured.
                sleep(Duration::from_millis(5)).await;
                json(&before)
            }
            Order::Hold { locks, ttl } => json(&hold(&redlock, locks, ttl, &mut held).await),
            Order::Overload(scenario) => json(&scenario.run(&urls)),
        };
        println!("{reply}");
    }
}

async fn take_turns(redlock: &Redlock, resource: &str, turns: usize) -> Turns {
    let mut all = Turns { waits: Vec::new(), attempts: 0 };
    for _ in 0..turns {
        let start = Instant::now();
        let lock = plain(redlock, resource).retry_forever().await.expect("all servers work");
        all.waits.push(micros(start.elapsed()));
        all.attempts += lock.attempts();
        sleep(Duration::from_millis(1)).await;
        let _ = lock.unlock().await;
    }
    all
}

fn json(reply: &impl Serialize) -> String {
    serde_json::to_string(reply).expect("the reply can be serialized")
}

const WORKER_FLAG: &str = "--worker";
