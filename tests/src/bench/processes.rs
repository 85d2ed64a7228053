//! Processes that want one resource: how they share it, and how fast one hands over to another.

use std::{
    thread,
    time::{Duration, Instant},
};

use super::{
    Plan,
    contender::micros,
    floor::Floor,
    table::{Line, percentile},
    urls,
    worker::{Order, Turns, Worker},
};
use crate::{adapter::Adapter, server::Server};

/// 16 processes, one resource, a hold of 1 ms.
pub(crate) fn turns(plan: &Plan) -> Vec<Line> {
    let servers = Server::start_some(3);
    let mut workers = [(); PROCESSES].map(|()| Worker::start(&urls(&servers)));
    for worker in &mut workers {
        worker.ask::<Turns>(&Order::Turns { resource: "warm up".to_owned(), turns: 2 });
    }
    let [mut walls, mut waits, mut attempts] = [const { Vec::new() }; 3];
    for round in 0..plan.rounds {
        let begin = Instant::now();
        workers[0].ask::<Turns>(&Order::Turns { resource: format!("alone:{round}"), turns: TURNS });
        let alone = micros(begin.elapsed());

        let begin = Instant::now();
        for worker in &mut workers {
            let turns = TURNS / PROCESSES;
            worker.tell(&Order::Turns { resource: format!("shared:{round}"), turns });
        }
        let turns = workers.each_mut().map(Worker::reply::<Turns>);
        walls.push(micros(begin.elapsed()) / alone);
        // What all others take, once each.
        let fair = alone / TURNS as f64 * (PROCESSES - 1) as f64;
        waits.push(percentile(&turns.each_ref().map(|turns| &turns.waits[..]).concat(), 99.0) / fair);
        attempts.push(f64::from(turns.iter().map(|turns| turns.attempts).sum::<u32>()) / TURNS as f64);
    }
    let who = "16 processes that take turns with one resource";
    vec![
        Line::new(format!("{who}: total time, relative to one alone"), "", walls),
        Line::new(format!("{who}: wait (p99), relative to a turn of each other process"), "", waits),
        Line::new(format!("{who}: attempts for each lock"), "", attempts),
        shares(plan, &mut workers[..2]),
        shares(plan, &mut workers[..4]),
    ]
}

fn shares(plan: &Plan, workers: &mut [Worker]) -> Line {
    let number = workers.len();
    let share = |round| {
        let order = Order::Loop { resource: format!("{number}:{round}"), time: Duration::from_secs(3) };
        workers.iter_mut().for_each(|worker| worker.tell(&order));
        let mut turns: Vec<f64> = workers.iter_mut().map(Worker::reply).collect();
        turns.sort_by(f64::total_cmp);
        turns[0] / turns[number - 1]
    };
    let what = format!("{number} processes in a loop for 3 s: fewest turns of one, relative to most");
    Line::new(what, "", (0..plan.rounds).map(share).collect())
}

pub(crate) fn hand_over(plan: &Plan) -> Vec<Line> {
    vec![handed_over(plan, &urls(&Server::start_some(3)), "hand-over to a waiting process")]
}

/// A hand-over by the library, relative to a lock and its unlock by hand.
pub(crate) fn handed_over(plan: &Plan, urls: &[String], what: &str) -> Line {
    let mut workers = [Worker::start(urls), Worker::start(urls)];
    let ratios = plan.block_on(async {
        let floor = Floor::connect(Adapter::RedisRs, urls).await;
        let mut ratios = Vec::new();
        for _ in 0..plan.rounds {
            let mut trips = Vec::new();
            for _ in 0..100 {
                let start = Instant::now();
                assert!(floor.cycle("trip").await, "all servers work");
                trips.push(micros(start.elapsed()));
            }
            ratios.push(percentile(&hand_overs(&mut workers), 50.0) / percentile(&trips, 50.0));
        }
        ratios
    });
    Line::new(format!("{what}: latency (p50), relative to a hand-written release and acquire"), "", ratios)
}

/// From the call that unlocks in one process to the lock in the other that waits for it, in microseconds.
fn hand_overs(workers: &mut [Worker; 2]) -> Vec<f64> {
    let mut took = Vec::new();
    workers[0].ask::<Duration>(&Order::Lock);
    for number in 0..12 {
        let [holder, waiter] = [number % 2, (number + 1) % 2];
        workers[waiter].tell(&Order::Lock);
        // So long has the waiter waited when the lock is released.
        thread::sleep(Duration::from_millis(30 + 7 * (number as u64 % 5)));
        let from: Duration = workers[holder].ask(&Order::Unlock);
        took.push(micros(workers[waiter].reply::<Duration>().saturating_sub(from)));
    }
    workers[0].ask::<Duration>(&Order::Unlock);
    took
}

const PROCESSES: usize = 16;
/// Of all processes together.
const TURNS: usize = 192;
