//! A process that locks for a bench: it reads orders from standard input, one a line, and replies to each
//! with a line. It ends with its input, and so with the process that started it.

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
    held::{Grants, hold},
    overload::Scenario,
};
use crate::{adapter::Adapter, chaos::now};

/// What a worker is told.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Order {
    /// Locks and unlocks this often, and holds it for a millisecond each time. The reply is [`Turns`].
    Turns { resource: String, turns: usize },
    /// The same for so long. The reply is the number of turns.
    Loop { resource: String, time: Duration },
    /// Acquires a lock and keeps it. The reply is the instant at which it had the lock.
    Lock,
    /// Releases it. The reply is the instant before that.
    Unlock,
    /// Holds many locks for a while, and keeps them. The reply is [`Held`](super::held::Held).
    Hold { locks: usize, ttl: Duration },
    /// Runs a scenario of the row `overload`. The reply is the list of its figures.
    Overload(Scenario),
}

/// What the turns of a worker were like.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Turns {
    /// How long each lock took, in microseconds.
    pub(crate) waits: Vec<f64>,
    pub(crate) attempts: u32,
}

/// A worker, as seen from the process that started it. Dropping it kills it.
pub(crate) struct Worker {
    process: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Worker {
    /// Starts this program once more. Without servers, it has nodes that only grant.
    pub(crate) fn start(urls: &[String]) -> Self {
        let mut command = Command::new(env::current_exe().expect("the path of this program"));
        command.arg(ARGUMENT).args(urls).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn().expect("a process");
        let input = process.stdin.take().expect("piped");
        let output = BufReader::new(process.stdout.take().expect("piped"));
        Self { process, input, output }
    }

    pub(crate) fn tell(&mut self, order: &Order) {
        let line = serde_json::to_string(order).expect("an order");
        writeln!(self.input, "{line}").expect("a worker that runs");
    }

    pub(crate) fn reply<T: DeserializeOwned>(&mut self) -> T {
        let mut line = String::new();
        self.output.read_line(&mut line).expect("a worker that runs");
        serde_json::from_str(&line).expect("a reply to this order")
    }

    pub(crate) fn ask<T: DeserializeOwned>(&mut self, order: &Order) -> T {
        self.tell(order);
        self.reply()
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Works, if this process has been started as a worker. Does not return then.
pub(crate) fn work_if_told() {
    let mut arguments = env::args().skip(1);
    if arguments.next().as_deref() == Some(ARGUMENT) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(work(arguments.collect()));
        process::exit(0);
    }
}

async fn work(urls: Vec<String>) {
    let redlock = if urls.is_empty() {
        Redlock::builder(TokioRuntime::current()).nodes([Grants, Grants, Grants])
    } else {
        Adapter::RedisRs.manager_of(urls.clone())
    };
    let redlock = redlock.build().expect("nodes");
    let (mut kept, mut held) = (None, Vec::new());
    let mut orders = smol::io::BufReader::new(Unblock::new(io::stdin())).lines();
    while let Some(Ok(order)) = orders.next().await {
        let reply = match serde_json::from_str(&order).expect("an order") {
            Order::Turns { resource, turns } => json(&take_turns(&redlock, &resource, turns).await),
            Order::Loop { resource, time } => {
                let (start, mut turns) = (Instant::now(), 0);
                while start.elapsed() < time {
                    turns += take_turns(&redlock, &resource, 1).await.waits.len();
                }
                json(&turns)
            }
            Order::Lock => {
                kept = plain(&redlock, "handed over").retry_forever().await.ok();
                json(&now())
            }
            Order::Unlock => {
                let before = now();
                if let Some(lock) = kept.take() {
                    let _ = lock.unlock().await;
                }
                // Whoever waits for the lock has it by then: on two cores, the reply would be in its way.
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
    serde_json::to_string(reply).expect("numbers")
}

const ARGUMENT: &str = "--worker";
