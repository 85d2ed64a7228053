//! Acquires and releases a fixed number of uncontended locks, so that a profiler can count what they cost.
//!
//! `tests/tools/instructions` runs this program under callgrind. All tasks share one thread, and each task
//! locks a name of its own.

use std::{env, error::Error, time::Duration};

use tokio::task::JoinSet;

const TASKS: usize = 64;
const TTL: Duration = Duration::from_mins(10);

/// Takes the number of locks for each task, followed by the URLs of the servers.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = env::args().skip(1);
    let locks_per_task: usize = arguments.next().ok_or("usage: cycles LOCKS_PER_TASK URL...")?.parse()?;
    // A profiler slows the program down, which must not make requests time out.
    let redlock = redlock_redis_rs::builder(arguments)?.node_timeout(Duration::from_mins(1)).build()?;
    let mut tasks = JoinSet::new();
    for task in 0..TASKS {
        let (redlock, name) = (redlock.clone(), format!("task:{task}"));
        tasks.spawn(async move {
            for _ in 0..locks_per_task {
                redlock.lock(&name, TTL).await?.unlock().await?;
            }
            Ok::<(), redlock_core::Error>(())
        });
    }
    for result in tasks.join_all().await {
        result?;
    }
    redlock.idle().await;
    Ok(())
}
