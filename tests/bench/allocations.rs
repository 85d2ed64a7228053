//! The `allocations` row, which counts the heap allocations needed to acquire and release a lock. The count
//! starts after a warm-up, so it excludes one-time costs such as connecting.

use std::time::Duration;

use tokio::runtime::Builder;

use super::{Plan, contender::Contender, table::Line, urls};
use crate::{harness::adapter::Adapter, harness::server::Server};

/// Counts the allocations per lock for each adapter.
///
/// Only allocations on the current thread are counted. The runtime is therefore single-threaded, so that the
/// count includes the background tasks of the Redis client libraries.
pub(crate) fn allocations(plan: &Plan) -> Vec<Line> {
    let count = plan.count.expect("this row runs only with an allocation counter");
    let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
    let servers = Server::start_some(3);
    let line = |(adapter, label_suffix)| {
        let ours = runtime.block_on(async { Contender::ours(adapter, &urls(&servers)) });
        let cycles = |number| {
            runtime.block_on(async {
                for _ in 0..number {
                    assert!(ours.cycle("bench").await, "the lock is free and all servers work");
                }
                // Wait for the slowest node's last replies, so that their allocations are counted too.
                tokio::time::sleep(Duration::from_millis(20)).await;
            });
        };
        cycles(200);
        let round = |_| count(&mut || cycles(CYCLES)) as f64 / f64::from(CYCLES);
        let what = format!("allocations per lock and unlock{label_suffix}, three servers");
        Line::new(what, "", (0..plan.rounds).map(round).collect())
    };
    [(Adapter::RedisRs, ""), (Adapter::Fred, " with fred")].map(line).into()
}

/// How many times the lock is acquired and released in each round.
const CYCLES: u32 = 500;
