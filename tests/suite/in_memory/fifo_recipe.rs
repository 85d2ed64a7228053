//! Tests the recipe of examples/fifo.rs. This file contains a copy of the recipe's code. The tests check that
//! the copy matches the page, that 15 waiters acquire the lock in the order in which they arrived, and that a
//! distant worker does not starve.

use std::{cell::RefCell, time::Duration};

use futures_util::future::{join, join_all};
use redlock_core::{Error, KeepAlive, Lock, Redlock};
use redlock_tests::{
    harness::{Harness, ms, s},
    stress::promises::Distant,
};
use rstest::rstest;

use crate::manual::assert_recipe_is_printed;

// The recipe begins here.
const PLACE_TTL: Duration = Duration::from_secs(5);

/// Waits behind earlier callers, and returns the first place in the queue.
async fn queue_up(redlock: &Redlock, name: &str, places: u32) -> Result<KeepAlive, Error> {
    let take = |number| redlock.lock(format!("{name}:place:{number}"), PLACE_TTL).retry_forever();
    let mut place = take(places).await?.keep_alive();
    for number in (1..places).rev() {
        // The assignment releases the previous place only after the next place is held.
        place = take(number).await?.keep_alive();
    }
    Ok(place)
}

/// Acquires the lock in FIFO order, as long as no more than 16 callers wait.
async fn lock_in_order(redlock: &Redlock, name: &str, ttl: Duration) -> Result<Lock, Error> {
    let _first_place = queue_up(redlock, name, 16).await?;
    redlock.lock(name, ttl).retry_forever().await
}

// The recipe ends here.

#[test]
fn fifo_recipe_serves_separate_managers_in_order_of_arrival() {
    assert_recipe_is_printed(include_str!("fifo_recipe.rs"), include_str!("../../../examples/fifo.rs"));

    Harness::new(3).test(async |harness| {
        for node in &harness.nodes {
            node.delay_requests(ms(1) / 10);
            node.delay_replies(ms(1) / 10);
        }
        let (holder, order) = (harness.redlock(), &RefCell::new(Vec::new()));
        let held = lock_in_order(&holder, "deploy", s(30)).await.unwrap();

        // Each waiter has its own manager, because calls that share a manager are in FIFO order anyway.
        let waiters = (1..=15_u64).map(|number| async move {
            let redlock = harness.redlock();
            harness.sleep(50 * number).await;
            let lock = lock_in_order(&redlock, "deploy", s(30)).await.unwrap();
            order.borrow_mut().push(number);
            harness.sleep(100).await;
            lock.unlock().await.unwrap();
        });
        // The holder keeps the lock for longer than `PLACE_TTL`, so the waiters stay in order only if their
        // places in the queue are kept alive.
        let release = async {
            harness.sleep(8_000).await;
            assert!(order.borrow().is_empty());
            held.unlock().await.unwrap();
        };
        join(join_all(waiters), release).await;
        assert_eq!(*order.borrow(), (1..=15).collect::<Vec<u64>>());
    });
}

#[rstest]
fn fifo_recipe_gives_a_distant_worker_equal_turns(
    #[values(1, 2, 3)] seed: u64,
    #[values(0, 1)] servers_down: usize,
) {
    Harness::seeded(seed, 3).test(async |harness| {
        harness.nodes[..servers_down].iter().for_each(|node| node.shut_down());
        let round_trips = [ms(1), ms(1), ms(21)];
        let turns = RefCell::new([0_u32; 3]);
        let work = async |worker: usize| {
            let redlock = harness
                .redlock_over(|node| Distant::standalone(node, harness.runtime.clone(), round_trips[worker]));
            loop {
                let lock = lock_in_order(&redlock, "deploy", s(10)).await.unwrap();
                turns.borrow_mut()[worker] += 1;
                harness.sleep(1_000).await;
                lock.unlock().await.unwrap();
            }
        };
        harness.cancel_after(s(60), join_all((0..3).map(work))).await;

        // A minute has room for 60 jobs, less the time that the handoffs take.
        let turns = turns.into_inner();
        assert!(turns.iter().all(|count| (19..=20).contains(count)), "turns of each worker: {turns:?}");
    });
}
