//! Tests the advice on making a batch yield on tokio, from the docs of `Redlock`. The test needs real
//! servers, because whether a batch yields depends on how the client library delivers replies.

use std::{
    assert_matches,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    thread,
    time::Duration,
};

use futures_util::{StreamExt, stream};
use redlock_core::{Error, Lease};
use redlock_tests::harness::{adapter::Adapter, server::Server};

use crate::{
    connections::requests::{TTL, manager_of},
    manual::paragraphs,
};

/// The test counts the items that run after the loss instead of measuring time, so a slow machine passes too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn using_stops_a_busy_batch_over_redis_rs() {
    let page = include_str!("../../../redlock-core/src/redlock/many_calls.md");
    let advice = ["Batches", "Cancelling a batch"].map(|it| paragraphs(page, it).concat()).concat();
    assert!(advice.contains(&format!("at most {WIDTH} calls at once")));
    assert!(advice.contains("begin each future with `tokio::task::coop::consume_budget().await`"));
    let server = Server::start();
    let redlock = manager_of([Adapter::RedisRs.open(&server.url())]);
    let (in_time, late) = (AtomicUsize::new(0), AtomicUsize::new(0));

    let batch = async |lease: Lease| {
        // The next extension notices this loss.
        server.command::<()>(&["DEL", "batch"]);
        let items = stream::iter((0..100_000).take_while(|_| late.load(Relaxed) < 10 * MAX_LATE_ITEMS));
        let run_item = async |item: u32| {
            // Without this line, thousands of items run after the loss.
            tokio::task::coop::consume_budget().await;
            if let Ok(lock) = redlock.try_lock(format!("item:{item}"), TTL).await {
                if lease.is_valid() { &in_time } else { &late }.fetch_add(1, Relaxed);
                // This stands for synchronous work.
                thread::sleep(Duration::from_millis(1));
                let _ = lock.unlock().await;
            }
        };
        items.for_each_concurrent(WIDTH, run_item).await;
    };
    let result = redlock.using("batch", Duration::from_secs(9), batch).await;

    let (in_time, late) = (in_time.into_inner(), late.into_inner());
    assert!(in_time > 0 && late <= MAX_LATE_ITEMS, "{in_time} items ran in time, and {late} after the loss");
    assert_matches!(result, Err(Error::Lost(_)));
}

const WIDTH: usize = 256;
/// The items in flight can finish, and tokio's budget lets at most 128 more begin before the batch yields.
const MAX_LATE_ITEMS: usize = WIDTH + 128;
