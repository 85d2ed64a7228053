//! The `fencing` and `sharing` rows, which measure the extra cost of fencing tokens, `lock_any` and shared
//! locks. Most figures are relative to a plain exclusive lock from this library, not to the hand-written
//! baseline.

use std::time::{Duration, Instant};

use redlock_core::{LockRequest, Redlock};
use tokio::{task::JoinSet, time::sleep};

use super::{
    MANY_TASKS, Plan, TTL,
    contender::{Contender, MakeRequest, Sample, micros, plain, ratio, rounds},
    cycles::cpu_costs,
    table::Line,
};
use crate::{harness::adapter::Adapter, harness::server::Server};

pub(crate) fn fencing(plan: &Plan) -> Vec<Line> {
    let requests: [MakeRequest; 2] = [plain, |redlock, name| plain(redlock, name).fenced()];
    let [one, many] = [1, MANY_TASKS].map(|tasks| compare_requests(plan, requests, tasks));
    let line = |what: &str, [plain, fenced]: &[Vec<Sample>; 2], figure| {
        let what = format!("{what}, relative to a plain lock");
        Line::new(what, "", ratio(fenced, plain, figure))
    };
    vec![
        line("one task, with a fencing token: latency (p50)", &one, Sample::p50),
        line("64 tasks, with a fencing token: throughput", &many, Sample::per_second),
    ]
}

pub(crate) fn sharing(plan: &Plan) -> Vec<Line> {
    let [plain, sixteen, reader] = compare_requests(plan, [plain, one_of_sixteen, shared], 1);
    let line = |label: &str, samples: &[Sample]| {
        let what = format!("one task, {label}: latency (p50), relative to a plain lock");
        Line::new(what, "", ratio(samples, &plain, Sample::p50))
    };
    vec![
        line("`lock_any` of 16 names with 15 held", &sixteen),
        line("a shared lock", &reader),
        plan.block_on(writer_wait_time(plan)),
        plan.block_on(reader_cpu_cost(plan)),
    ]
}

/// Measures each kind of lock request on new servers, and returns one sample per round for each kind. The
/// resources in `held_names` stay locked throughout, so `lock_any` has to skip them.
fn compare_requests<const N: usize>(
    plan: &Plan,
    requests: [MakeRequest; N],
    tasks: usize,
) -> [Vec<Sample>; N] {
    plan.block_on(async {
        let servers = Server::start_some(3);
        let redlock = || Adapter::RedisRs.manager(&servers).build().expect("the nodes are valid");
        let _held = redlock().lock(held_names(), LONG).await.expect("the names are free");
        rounds(plan, &requests.map(|make_request| Contender::Ours(redlock(), make_request)), tasks).await
    })
}

fn one_of_sixteen(redlock: &Redlock, name: &str) -> LockRequest {
    let mut names = held_names();
    names.push(name.to_owned());
    redlock.lock_any(names, TTL)
}

fn held_names() -> Vec<String> {
    (0..15).map(|number| format!("h{number}")).collect()
}

fn shared(redlock: &Redlock, name: &str) -> LockRequest {
    plain(redlock, name).shared()
}

/// Measures how long a writer waits for the lock while 100 readers keep acquiring and releasing it.
async fn writer_wait_time(plan: &Plan) -> Line {
    let servers = Server::start_some(3);
    let redlock = Adapter::RedisRs.manager(&servers).build().expect("the nodes are valid");
    // Dropping the `JoinSet` at the end of this function aborts the readers.
    let mut readers = JoinSet::new();
    for _ in 0..100 {
        let redlock = redlock.clone();
        readers.spawn(async move {
            loop {
                let lock = shared(&redlock, "index")
                    .retry_forever()
                    .await
                    .expect("the call retries until it succeeds");
                sleep(READER_HOLD_TIME).await;
                lock.unlock().await.expect("all servers work");
            }
        });
    }
    let mut waits = Vec::new();
    for _ in 0..plan.rounds {
        sleep(10 * READER_HOLD_TIME).await;
        let start = Instant::now();
        let writer =
            plain(&redlock, "index").retry_forever().await.expect("the call retries until it succeeds");
        waits.push(micros(start.elapsed()) / 1e3);
        writer.unlock().await.expect("all servers work");
    }
    assert!(readers.try_join_next().is_none(), "no reader task has ended");
    Line::new(
        "one writer, 100 readers locking in a loop: time until the writer acquires the lock",
        " ms",
        waits,
    )
}

/// Measures a server's CPU time for acquiring and releasing a shared lock that 1,000 other readers hold.
async fn reader_cpu_cost(plan: &Plan) -> Line {
    let servers = Server::start_some(3);
    let redlock = Adapter::RedisRs.manager(&servers).build().expect("the nodes are valid");
    let mut held = Vec::new();
    for _ in 0..1_000 {
        held.push(redlock.lock("index", LONG).shared().await.expect("no writer holds the lock"));
    }
    let reader = Contender::Ours(redlock, |redlock, _| shared(redlock, "index"));
    let [node_cpu, _] = cpu_costs(plan, &servers[0], &reader).await;
    let what = "1,000 readers hold a lock: server CPU time per additional shared lock and unlock";
    Line::new(what, " µs", node_cpu)
}

/// How long a reader holds its lock.
const READER_HOLD_TIME: Duration = Duration::from_millis(10);
/// The TTL of locks that must remain held for a whole measurement.
const LONG: Duration = Duration::from_hours(1);
