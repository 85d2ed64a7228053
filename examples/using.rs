//! Runs a closure under a lock. `using` acquires the lock, extends it while the closure's future runs, and
//! releases it afterwards. If the lock is lost, `using` cancels the work by dropping the future at the
//! `await` where it is waiting.
//!
//! ```text
//! cargo run --example using
//! cargo run --example using -- redis://127.0.0.1:7001 redis://127.0.0.1:7002 redis://127.0.0.1:7003
//! ```

use std::{env, error::Error, time::Duration};

use redlock_redis_rs::Lease;
use tokio::time::sleep;

/// The lock's TTL. It is deliberately shorter than the report takes, so that the lock has to be extended.
const TTL: Duration = Duration::from_secs(1);
const ROWS: u32 = 20;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let redlock = redlock_examples::connect(env::args().skip(1))?;
    println!("the report is complete, with {} rows", redlock.using("nightly-report", TTL, report).await?);
    Ok(())
}

async fn report(lease: Lease) -> u32 {
    let mut rows = 0;
    while rows < ROWS {
        sleep(Duration::from_millis(100)).await;
        rows += 1;
        println!("row {rows}: the lock is valid for another {:.1?}", lease.remaining());
    }
    rows
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use redlock_redis_rs::{Error, MemoryBackend, Redlock, TokioRuntime};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn job_passed_to_the_using_method_can_run_for_longer_than_the_ttl() {
        let redlock = redlock_examples::connect([]).unwrap();
        assert_eq!(redlock.using("nightly-report", TTL, report).await.unwrap(), ROWS);
    }

    #[tokio::test(start_paused = true)]
    async fn job_passed_to_the_using_method_is_cancelled_when_its_lock_is_lost() {
        let runtime = TokioRuntime::current();
        let nodes = [(); 3].map(|()| MemoryBackend::new(runtime.clone()));
        let redlock = Redlock::builder(runtime).nodes(nodes.clone()).build().unwrap();
        let shut_down_nodes = async {
            sleep(TTL / 2).await;
            nodes.iter().for_each(MemoryBackend::shut_down);
        };
        let (report, ()) = tokio::join!(redlock.using("nightly-report", TTL, report), shut_down_nodes);
        assert_matches!(report, Err(Error::Lost(_)));
    }
}
