//! The `waiting` row, which measures the cost and the effect of the library's backoff. It covers three cases:
//! a single client that locks the same resource in a loop, a waiter that competes with such a loop, and 100
//! clients that all request a resource for the first time.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use redlock_core::Redlock;
use tokio::time::sleep;

use super::{
    Plan, TTL,
    contender::{micros, plain},
    table::Line,
    urls,
    worker::{Order, Turns, Worker},
};
use crate::{harness::adapter::Adapter, harness::server::Server};

pub(crate) fn waiting(plan: &Plan) -> Vec<Line> {
    let servers = Server::start_some(3);
    let mut workers = [(); 2].map(|()| Worker::start(&urls(&servers)));
    let longest_waits =
        (0..plan.rounds).map(|round| longest_wait_against_a_loop(&mut workers, round)).collect();
    let throughput_ratios = plan.block_on(async {
        let redlock = manager(&servers);
        let mut ratios = Vec::new();
        for round in 0..plan.rounds {
            let with_new_names = time_cycles(&redlock, |number| format!("{round}:{number}")).await;
            ratios.push(with_new_names / time_cycles(&redlock, |_| format!("{round}:one")).await);
        }
        ratios
    });
    let total_times = plan.block_on(async {
        let clients: Vec<_> = (0..CLIENTS).map(|_| manager(&servers)).collect();
        let mut times = Vec::new();
        for round in 0..plan.rounds {
            times.push(time_until_all_served(&clients, &format!("crowd:{round}")).await);
        }
        times
    });
    vec![
        Line::new(
            "one client locking the same name in a loop: throughput, relative to a new name each time",
            "",
            throughput_ratios,
        ),
        Line::new(
            "one waiter competing with a process that locks in a loop: longest of 20 waits",
            " ms",
            longest_waits,
        ),
        Line::new(
            "100 new clients that each hold one lock for 10 ms: time until all have finished",
            " s",
            total_times,
        ),
    ]
}

fn manager(servers: &[Server]) -> Redlock {
    Adapter::RedisRs.manager(servers).build().expect("the nodes are valid")
}

/// Returns the total time, in microseconds, needed to acquire and release 5,000 locks.
///
/// A client that keeps locking the same resource pauses periodically to give other clients a chance.
/// The loop runs for long enough to include such a pause.
async fn time_cycles(redlock: &Redlock, name: impl Fn(usize) -> String) -> f64 {
    let start = Instant::now();
    for number in 0..5_000 {
        let lock = plain(redlock, &name(number)).await.expect("the lock is free");
        lock.unlock().await.expect("all servers work");
    }
    micros(start.elapsed())
}

/// Returns the longest time, in milliseconds, that `other` waits for a lock that `busy` acquires in a loop.
fn longest_wait_against_a_loop([busy, other]: &mut [Worker; 2], round: usize) -> f64 {
    let resource = format!("loop:{round}");
    busy.send(&Order::Turns { resource: resource.clone(), turns: 1_000 });
    let turns: Turns = other.call(&Order::Turns { resource, turns: 20 });
    busy.reply::<Turns>();
    turns.waits.into_iter().fold(0.0, f64::max) / 1e3
}

/// Makes all clients request the lock at once, and returns the seconds until each has held and released it.
async fn time_until_all_served(clients: &[Redlock], name: &str) -> f64 {
    // Lock a different name first, so that the clients are connected but have not yet seen contention for
    // `name`.
    join_all(
        clients.iter().map(async |client| drop(client.lock(format!("{name}:first"), TTL).shared().await)),
    )
    .await;
    let start = Instant::now();
    join_all(clients.iter().map(async |client| {
        let lock = plain(client, name).retry_forever().await.expect("all servers work");
        sleep(Duration::from_millis(10)).await;
        lock.unlock().await.expect("all servers work");
    }))
    .await;
    start.elapsed().as_secs_f64()
}

const CLIENTS: usize = 100;
