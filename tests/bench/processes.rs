//! The rows in which several processes compete for one resource. The `processes` row measures throughput and
//! fairness under contention, and the `hand-over` row measures how quickly a lock passes from its holder to a
//! waiter. In a *turn*, a process acquires the lock, holds it for 1 ms and releases it.

use std::{
    thread,
    time::{Duration, Instant},
};

use super::{
    Plan,
    baseline::Floor,
    contender::micros,
    table::{Line, percentile},
    urls,
    worker::{Order, Turns, Worker},
};
use crate::{harness::adapter::Adapter, harness::server::Server};

/// Measures 16 processes that compete for one resource, relative to one process that takes all the turns
/// alone. Also measures how evenly two or four processes share a lock.
pub(crate) fn turns(plan: &Plan) -> Vec<Line> {
    let servers = Server::start_some(3);
    let mut workers = [(); PROCESSES].map(|()| Worker::start(&urls(&servers)));
    for worker in &mut workers {
        worker.call::<Turns>(&Order::Turns { resource: "warm up".to_owned(), turns: 2 });
    }
    let [mut total_times, mut waits, mut attempts] = [const { Vec::new() }; 3];
    for round in 0..plan.rounds {
        let begin = Instant::now();
        workers[0].call::<Turns>(&Order::Turns { resource: format!("alone:{round}"), turns: TOTAL_TURNS });
        let time_alone = micros(begin.elapsed());

        let begin = Instant::now();
        for worker in &mut workers {
            let turns = TOTAL_TURNS / PROCESSES;
            worker.send(&Order::Turns { resource: format!("shared:{round}"), turns });
        }
        let turns = workers.each_mut().map(Worker::reply::<Turns>);
        total_times.push(micros(begin.elapsed()) / time_alone);
        // With a perfectly fair lock, a process would wait while each other process takes one turn.
        let fair_wait = time_alone / TOTAL_TURNS as f64 * (PROCESSES - 1) as f64;
        waits.push(percentile(&turns.each_ref().map(|turns| &turns.waits[..]).concat(), 99.0) / fair_wait);
        attempts.push(f64::from(turns.iter().map(|turns| turns.attempts).sum::<u32>()) / TOTAL_TURNS as f64);
    }
    let label = "16 processes competing for one lock";
    vec![
        Line::new(format!("{label}: total time, relative to one process taking all turns"), "", total_times),
        Line::new(format!("{label}: wait (p99), relative to a FIFO queue"), "", waits),
        Line::new(format!("{label}: attempts per acquisition"), "", attempts),
        fairness(plan, &mut workers[..2]),
        fairness(plan, &mut workers[..4]),
    ]
}

/// Measures fairness. The workers lock one resource in a loop, and the result is the number of turns of the
/// least successful worker divided by the number of turns of the most successful worker.
fn fairness(plan: &Plan, workers: &mut [Worker]) -> Line {
    let number = workers.len();
    let fairness_in_round = |round| {
        let order = Order::Loop { resource: format!("{number}:{round}"), time: Duration::from_secs(3) };
        workers.iter_mut().for_each(|worker| worker.send(&order));
        let mut turns: Vec<f64> = workers.iter_mut().map(Worker::reply).collect();
        turns.sort_by(f64::total_cmp);
        turns[0] / turns[number - 1]
    };
    let what = format!("{number} processes locking in a loop for 3 s: fairness (fewest turns / most turns)");
    Line::new(what, "", (0..plan.rounds).map(fairness_in_round).collect())
}

pub(crate) fn hand_over(plan: &Plan) -> Vec<Line> {
    vec![handoff_latency(plan, &urls(&Server::start_some(3)), "handoff to a waiting process")]
}

/// Measures the median time that a lock takes to pass from its holder to a waiting process, relative to the
/// time that the hand-written baseline takes to acquire and release a lock.
pub(crate) fn handoff_latency(plan: &Plan, urls: &[String], what: &str) -> Line {
    let mut workers = [Worker::start(urls), Worker::start(urls)];
    let ratios = plan.block_on(async {
        let floor = Floor::connect(Adapter::RedisRs, urls).await;
        let mut ratios = Vec::new();
        for _ in 0..plan.rounds {
            let mut baseline_latencies = Vec::new();
            for _ in 0..100 {
                let start = Instant::now();
                assert!(floor.cycle("trip").await, "all servers work");
                baseline_latencies.push(micros(start.elapsed()));
            }
            ratios.push(
                percentile(&measure_handoffs(&mut workers), 50.0) / percentile(&baseline_latencies, 50.0),
            );
        }
        ratios
    });
    Line::new(format!("{what}: latency (p50), relative to a hand-written release and acquire"), "", ratios)
}

/// Passes a lock back and forth between two workers, and returns the latency of each handoff in microseconds.
/// A handoff lasts from the holder's call to `unlock` until the waiter has acquired the lock.
fn measure_handoffs(workers: &mut [Worker; 2]) -> Vec<f64> {
    let mut latencies = Vec::new();
    workers[0].call::<Duration>(&Order::Lock);
    for number in 0..12 {
        let [holder, waiter] = [number % 2, (number + 1) % 2];
        workers[waiter].send(&Order::Lock);
        // Give the waiter time to start waiting before the holder releases the lock.
        thread::sleep(Duration::from_millis(30 + 7 * (number as u64 % 5)));
        let unlock_started: Duration = workers[holder].call(&Order::Unlock);
        latencies.push(micros(workers[waiter].reply::<Duration>().saturating_sub(unlock_started)));
    }
    workers[0].call::<Duration>(&Order::Unlock);
    latencies
}

const PROCESSES: usize = 16;
/// The total number of turns per round, which is divided among the processes.
const TOTAL_TURNS: usize = 192;
