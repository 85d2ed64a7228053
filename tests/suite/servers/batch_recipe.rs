//! Tests the sample in the section "Batches" of docs/options.md. It needs real servers, because whether a
//! batch yields depends on how the client library delivers replies.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

use futures_util::{StreamExt, TryStreamExt, stream};
use redlock_core::{Error, Lease, Redlock, SmolRuntime};
use redlock_tests::harness::{
    adapter::Adapter,
    server::{Server, wait_until},
};
use rstest::rstest;

use crate::{
    connections::requests::{SOON, TTL, manager_of},
    manual::assert_recipe_is_printed,
};

// The recipe begins here.
async fn run_batch<F: Future<Output = ()>>(
    redlock: &Redlock,
    lease: Lease,
    names: Vec<String>,
    work: impl Fn(String) -> F,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let run_item = async |name: String| {
        let lock = match redlock.try_lock(&name, Duration::from_secs(60)).await {
            Err(Error::Contended(_)) => return Ok(()), // Skip an item that another client holds.
            result => result?,
        };
        if !lease.is_valid() {
            return Err("the batch has lost its lock".into());
        }
        work(name).await; // The work should not block the thread, and must finish within the item's TTL.
        let _ = lock.unlock().await; // A failed release should not cancel the other items.
        Ok(())
    };
    stream::iter(names).map(Ok).try_for_each_concurrent(256, run_item).await
}
// The recipe ends here.

#[test]
fn batch_recipe_matches_the_page() {
    assert_recipe_is_printed(include_str!("batch_recipe.rs"), include_str!("../../../docs/options.md"));
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_item_begins_under_the_next_holder_on_tokio(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
) {
    let server = Server::start();
    assert_no_item_begins_under_the_next_holder(&manager_of([adapter.open(&server.url())]), &server).await;
}

#[test]
fn no_item_begins_under_the_next_holder_on_smol() {
    let server = Server::start();
    smol::block_on(assert_no_item_begins_under_the_next_holder(&smol_manager(&server), &server));
}

/// The batch runs in a spawned task, which also checks that the sample's future is `Send`.
#[rstest]
#[tokio::test]
async fn batch_skips_a_held_item_and_runs_the_others(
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
        let batch = redlock.using("batch", TTL, |lease| run_batch(&redlock, lease, names(600), work));
        batch.await.unwrap().unwrap();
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

    let result = redlock.using("batch", TTL, |lease| run_batch(&redlock, lease, names(1), work)).await;

    assert!(matches!(result, Ok(Ok(()))), "{result:?}");
}

/// Runs a batch that outlasts its `max_hold`, while a second client waits for the outer lock. The test counts
/// items instead of measuring time, so a slow machine passes too.
async fn assert_no_item_begins_under_the_next_holder(redlock: &Redlock, server: &Server) {
    // Connect first, so that connecting does not use up the outer lock's time.
    redlock.lock("connect", TTL).await.unwrap().unlock().await.unwrap();
    let is_taken_over = Arc::new(AtomicBool::new(false));
    let (in_time, late) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let work = |_| async {
        if is_taken_over.load(SeqCst) { &late } else { &in_time }.fetch_add(1, SeqCst);
        // This stands for synchronous work. The whole batch would take at least 20 s.
        thread::sleep(Duration::from_millis(10));
    };

    let batch = redlock.using("batch", OUTER_TTL, |lease| {
        take_over(smol_manager(server), Arc::clone(&is_taken_over));
        run_batch(redlock, lease, names(2000), work)
    });
    let result = batch.max_hold(OUTER_TTL).await;

    let (in_time, late) = (in_time.into_inner(), late.into_inner());
    assert!(in_time > 0 && late == 0, "{in_time} items began in time, and {late} under the next holder");
    // Either `using` or an item notices the loss first.
    match result {
        Err(Error::Lost(_)) => {}
        Ok(Err(error)) => assert_eq!(error.to_string(), "the batch has lost its lock"),
        other => panic!("the caller did not learn of the loss: {other:?}"),
    }
    wait_until("the second client has acquired the outer lock", || is_taken_over.load(SeqCst));
}

/// Waits for the outer lock on a new thread, which the batch cannot block, and then sets `is_taken_over`.
fn take_over(redlock: Redlock, is_taken_over: Arc<AtomicBool>) {
    thread::spawn(move || {
        let lock = smol::block_on(redlock.lock("batch", TTL).acquire_timeout(TTL).into_future());
        is_taken_over.store(lock.is_ok(), SeqCst);
    });
}

fn smol_manager(server: &Server) -> Redlock {
    let node = Adapter::RedisRs.open(&server.url());
    Redlock::builder(SmolRuntime::new()).node(node).node_timeout(SOON).build().unwrap()
}

fn names(count: usize) -> Vec<String> {
    (0..count).map(|item| format!("item:{item:04}")).collect()
}

const OUTER_TTL: Duration = Duration::from_secs(3);
