//! Tests a lock manager's wait queue on real servers. Many tasks share one manager and repeatedly acquire the
//! same lock. The queue should give them roughly equal numbers of turns, and no task should send an attempt
//! that fails.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use redlock_tests::harness::server::{Server, manager};

/// A TTL long enough that no lock expires during the test, even on a busy machine.
const TTL: Duration = Duration::from_mins(1);
const TASKS: u32 = 16;
/// The total number of times that the tasks acquire the lock.
const TURNS: u32 = 200;

/// Uses one thread, because a task on a stalled thread would miss its turns while the other tasks continue.
#[tokio::test]
async fn queued_tasks_take_fair_turns_with_one_attempt_each() {
    let servers = Server::start_some(3);
    let redlock = manager(&servers).node_timeout(TTL / 2).build().unwrap();
    // Establish the connections before the tasks start.
    redlock.lock("a", TTL).await.unwrap().unlock().await.unwrap();
    let turns = Arc::new(AtomicU32::new(0));
    let tasks: Vec<_> = (0..TASKS)
        .map(|_| {
            let (redlock, turns) = (redlock.clone(), turns.clone());
            tokio::spawn(async move {
                let (mut acquired, mut attempts) = (0, 0);
                while turns.fetch_add(1, Ordering::Relaxed) < TURNS {
                    // Use a very long retry delay, so that a task wakes only when its turn comes. A short
                    // delay could elapse on a busy machine and cause an extra attempt.
                    let lock = redlock.lock("a", TTL).retry_forever().retry_delay(TTL).await.unwrap();
                    acquired += 1;
                    attempts += lock.attempts();
                    tokio::time::sleep(Duration::from_millis(1)).await;
                    lock.unlock().await.unwrap();
                }
                (acquired, attempts)
            })
        })
        .collect();
    let mut per_task = Vec::new();
    for task in tasks {
        per_task.push(task.await.unwrap());
    }
    let (least, most) = (per_task.iter().map(|task| task.0).min(), per_task.iter().map(|task| task.0).max());
    assert!(least >= Some(TURNS / TASKS - 1) && most <= Some(TURNS / TASKS + 2), "{per_task:?}");
    assert!(per_task.iter().all(|(acquired, attempts)| acquired == attempts), "{per_task:?}");
}
