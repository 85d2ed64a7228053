//! Tests the sample in the section "Batches" of the docs of `Redlock`. It needs real servers, because whether
//! a batch yields depends on how the client library delivers replies.

use std::{assert_matches, cell::Cell, future::pending, sync::Mutex, thread, time::Duration};

use futures_util::{StreamExt, TryStreamExt, stream};
use redlock_core::{Error, Redlock, SmolRuntime};
use redlock_tests::harness::{adapter::Adapter, server::Server};
use rstest::rstest;
use tokio::{sync::Barrier, time::timeout};

use crate::{
    connections::requests::{SOON, TTL, manager_of},
    manual::assert_recipe_is_printed,
};

// The recipe begins here.
/// Works on each item that no other client holds, and returns the names of the skipped items.
async fn run_batch<F: Future<Output = ()>>(
    redlock: &Redlock,
    names: Vec<String>,
    work: impl Fn(String) -> F,
) -> Result<Vec<String>, Error> {
    let run_item = async |name: String| {
        let item = redlock.try_lock(&name, Duration::from_secs(30)).using(|_| work(name.clone()));
        match item.await {
            Ok(()) => Ok(None),
            Err(Error::Contended(_)) => Ok(Some(name)),
            Err(error) => Err(error),
        }
    };
    let skipped: Vec<_> = stream::iter(names).map(run_item).buffer_unordered(256).try_collect().await?;
    Ok(skipped.into_iter().flatten().collect())
}
// The recipe ends here.

#[test]
fn batch_recipe_matches_the_page() {
    assert_recipe_is_printed(
        include_str!("batch_recipe.rs"),
        include_str!("../../../redlock-core/src/redlock/many_calls.md"),
    );
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_stops_when_the_outer_lock_is_lost_on_tokio(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
) {
    let server = Server::start();
    assert_batch_stops_at_the_loss(&manager_of([adapter.open(&server.url())])).await;
}

#[test]
fn batch_stops_when_the_outer_lock_is_lost_on_smol() {
    let server = Server::start();
    let node = Adapter::RedisRs.open(&server.url());
    let redlock = Redlock::builder(SmolRuntime::new()).node(node).node_timeout(SOON).build().unwrap();
    smol::block_on(assert_batch_stops_at_the_loss(&redlock));
}

/// The batch runs in a spawned task, which also checks that the sample's future is `Send`.
#[rstest]
#[tokio::test]
async fn batch_returns_the_name_of_a_held_item_and_runs_the_others(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
) {
    let server = Server::start();
    server.command::<()>(&["SET", "item:0000", "another client"]);
    let redlock = manager_of([adapter.open(&server.url())]);

    let task = tokio::spawn(async move {
        let done = Mutex::new(Vec::new());
        let work = |name: String| async {
            tokio::time::sleep(Duration::from_millis(50)).await;
            done.lock().unwrap().push(name);
        };
        let batch = redlock.using("batch", TTL, |_| run_batch(&redlock, names(600), work));
        assert_eq!(batch.await.unwrap().unwrap(), ["item:0000"]);
        done.into_inner().unwrap()
    });

    let mut done = task.await.unwrap();
    done.sort();
    assert_eq!(done, names(600)[1..]);
    assert_eq!(server.command::<Vec<String>>(&["KEYS", "*"]), ["item:0000"]);
}

#[tokio::test]
async fn failed_release_of_an_item_does_not_fail_the_batch() {
    let server = Server::start();
    let redlock = manager_of([Adapter::RedisRs.open(&server.url())]);
    let server = Mutex::new(server);
    let work = |_| async { server.lock().unwrap().kill() };

    let result = redlock.using("batch", TTL, |_| run_batch(&redlock, names(1), work)).await;

    assert_matches!(&result, Ok(Ok(skipped)) if skipped.is_empty());
}

#[tokio::test]
async fn error_of_one_item_ends_the_batch_and_cancels_the_items_in_progress() {
    let server = Server::start();
    let redlock = manager_of([Adapter::RedisRs.open(&server.url())]);
    // The empty name is invalid. Its call starts when the first item ends, and the other items never end.
    let (names, began) = ([names(256), vec![String::new()]].concat(), &Barrier::new(256));
    let work = |name: String| async move {
        began.wait().await;
        if name != "item:0000" {
            pending().await
        }
    };

    let result = timeout(SOON, run_batch(&redlock, names, work)).await.expect("the batch should end");

    assert_matches!(result, Err(Error::InvalidRequest(_)));
    redlock.idle().await;
    assert_eq!(server.command::<usize>(&["DBSIZE"]), 0);
}

/// Runs a batch that outlasts its `max_hold`. The test counts items instead of measuring time, so a slow
/// machine passes too.
async fn assert_batch_stops_at_the_loss(redlock: &Redlock) {
    // Connect first, so that connecting does not use up the outer lock's time.
    redlock.lock("connect", TTL).await.unwrap().unlock().await.unwrap();
    let (in_time, late) = (Cell::new(0), Cell::new(0));

    let batch = redlock.using("batch", OUTER_TTL, async |lease| {
        let work = |_| async {
            if lease.is_valid() { &in_time } else { &late }.update(|count| count + 1);
            // This stands for synchronous work. The whole batch would take at least 20 s.
            thread::sleep(Duration::from_millis(10));
        };
        run_batch(redlock, names(2000), work).await
    });
    let result = batch.max_hold(OUTER_TTL).await;

    // The outer lock can expire between the library's check and the start of one item.
    let (in_time, late) = (in_time.get(), late.get());
    assert!(in_time > 0 && late <= 1, "{in_time} items began before the loss, and {late} after it");
    assert_matches!(&result, Err(Error::Lost(_)));
}

fn names(count: usize) -> Vec<String> {
    (0..count).map(|item| format!("item:{item:04}")).collect()
}

const OUTER_TTL: Duration = Duration::from_secs(3);
