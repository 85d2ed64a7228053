//! Tests the recipe of examples/pool.rs, with one server down. Each client has its own lock manager, as
//! separate processes do.

use std::{cell::RefCell, collections::BTreeSet, time::Duration};

use futures_util::future::join_all;
use redlock_core::{Error, KeepAlive, Redlock};
use redlock_tests::harness::{Harness, ms, s};

use crate::manual::assert_recipe_is_printed;

// The recipe begins here.
const TTL: Duration = Duration::from_secs(10);

/// Locks one or more items until the guards are dropped.
async fn lock_items(redlock: &Redlock, items: &[&str]) -> Result<Vec<KeepAlive>, Error> {
    let lock = |name| redlock.lock(name, TTL).retry_forever();
    let mut guards = vec![lock("pool").shared().await?.keep_alive()];
    // Only one client at a time collects several items.
    let _turn = if items.len() > 1 { Some(lock("pool:choose").await?.keep_alive()) } else { None };
    for item in items {
        guards.push(lock(item).await?.keep_alive());
    }
    Ok(guards)
}

/// Excludes every other user, for example during maintenance. Do not also lock the items.
async fn lock_pool(redlock: &Redlock) -> Result<KeepAlive, Error> {
    Ok(redlock.lock("pool", TTL).retry_forever().await?.keep_alive())
}
// The recipe ends here.

#[test]
fn pool_recipe_matches_the_page() {
    assert_recipe_is_printed(include_str!("pool_recipe.rs"), include_str!("../../../examples/pool.rs"));
}

/// The collector waits for `a` for longer than the TTL, and maintenance blocks new readers of `pool`
/// meanwhile. If the last client took `b` before `pool`, the three would wait for each other.
#[test]
fn collector_and_maintenance_do_not_deadlock_with_a_later_client() {
    let jobs: [(u64, &[&str]); 4] = [(0, &["a"]), (1_000, &["a", "b"]), (2_000, ALL), (3_000, &["b"])];
    for seed in 0..10 {
        Harness::seeded(seed, 3).test(async |harness| {
            let pool = &Pool::new(harness);
            let clients = jobs.map(|(start, items)| async move {
                harness.sleep(start).await;
                pool.work(&harness.redlock(), items, 25_000).await;
            });
            assert!(harness.cancel_after(s(120), join_all(clients)).await.is_some(), "seed {seed}: deadlock");
        });
    }
}

/// The time limit is generous, because separate managers acquire each item in no guaranteed order.
#[test]
fn collectors_and_maintenance_are_not_starved_by_users_of_single_items() {
    for seed in 0..5 {
        Harness::seeded(seed, 3).test(async |harness| {
            let pool = &Pool::new(harness);
            let users = [("a", 701), ("a", 709), ("b", 997), ("b", 1_009)].map(|(item, millis)| async move {
                let redlock = harness.redlock();
                loop {
                    pool.work(&redlock, &[item], millis).await;
                }
            });
            let jobs = async {
                harness.sleep(2_000).await;
                let job = async |items: &[&'static str]| pool.work(&harness.redlock(), items, 500).await;
                tokio::join!(job(&["a", "b"]), job(&["b", "a"]));
                job(ALL).await;
            };
            tokio::select! {
                biased;
                _ = join_all(users) => unreachable!("the users never stop"),
                ended = harness.cancel_after(s(300), jobs) => assert!(ended.is_some(), "seed {seed}: starved"),
            }
        });
    }
}

/// Records which items are in use.
struct Pool<'a> {
    harness: &'a Harness,
    in_use: RefCell<BTreeSet<&'static str>>,
}

impl<'a> Pool<'a> {
    fn new(harness: &'a Harness) -> Self {
        harness.nodes.iter().for_each(|node| node.delay_requests(ms(1)));
        harness.nodes[2].shut_down();
        Self { harness, in_use: RefCell::default() }
    }

    /// Locks and uses `items` for `millis` milliseconds. Panics if another client is using one of them.
    async fn work(&self, redlock: &Redlock, items: &[&'static str], millis: u64) {
        let guards = match items {
            ALL => vec![lock_pool(redlock).await.unwrap()],
            _ => lock_items(redlock, items).await.unwrap(),
        };
        assert!(items.iter().all(|item| self.in_use.borrow_mut().insert(item)), "{items:?} has two users");
        self.harness.sleep(millis).await;
        assert!(guards.iter().all(KeepAlive::is_valid));
        self.in_use.borrow_mut().retain(|item| !items.contains(item));
    }
}

/// The items that maintenance uses.
const ALL: &[&str] = &["a", "b", "c"];
