//! Measures how many locks one process can keep alive. The example acquires the given number of locks as fast
//! as it can, and keeps extending them for the given number of seconds. Every five seconds, it prints how
//! many locks are still valid and how many extensions each server handles per second.
//!
//! ```text
//! cargo run --release --example many_locks -- 100000 60 redis://127.0.0.1:7001 redis://127.0.0.1:7002 ...
//! ```

use std::{
    env,
    error::Error,
    process::ExitCode,
    time::{Duration, Instant},
};

use redlock_redis_rs::{
    KeepAlive, Redlock,
    redis::{self, AsyncConnectionConfig},
};
use tokio::{task::JoinSet, time::sleep};

const TTL: Duration = Duration::from_secs(10);
/// The time between two progress reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The number of tasks that acquire locks concurrently. Each task acquires its locks one at a time.
const TASKS: usize = 256;

#[tokio::main]
async fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    match run(&arguments).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            println!("{error}. Usage: many_locks LOCKS SECONDS URL...");
            ExitCode::FAILURE
        }
    }
}

async fn run(arguments: &[String]) -> Result<(), Box<dyn Error>> {
    let [locks, seconds, urls @ ..] = arguments else { return Err("arguments are missing".into()) };
    let (locks, seconds): (usize, u64) = (locks.parse()?, seconds.parse()?);
    let redlock = redlock_redis_rs::open(urls)?;

    let start = Instant::now();
    let held = acquire_locks(&redlock, locks).await;
    let took = start.elapsed();
    println!("acquired {} of {locks} locks in {took:.1?}", held.len());

    let mut before = count_script_calls(urls).await?;
    for _ in 0..seconds.div_ceil(REPORT_INTERVAL.as_secs()) {
        let start = Instant::now();
        sleep(REPORT_INTERVAL).await;
        let (after, took) = (count_script_calls(urls).await?, start.elapsed());
        let rate = (after - before) as f64 / urls.len() as f64 / took.as_secs_f64();
        let valid = held.iter().filter(|held| held.is_valid()).count();
        println!("{valid} locks held; {rate:.0} extensions per second on each server");
        before = after;
    }
    Ok(())
}

/// Tries to acquire `locks` different locks, and returns a keep-alive guard for each lock that it acquired.
async fn acquire_locks(redlock: &Redlock, locks: usize) -> Vec<KeepAlive> {
    let mut tasks = JoinSet::new();
    for task in 0..TASKS {
        let redlock = redlock.clone();
        tasks.spawn(async move {
            let mut held = Vec::new();
            for number in (task..locks).step_by(TASKS) {
                if let Ok(lock) = redlock.lock(format!("many:{number}"), TTL).await {
                    held.push(lock.keep_alive());
                }
            }
            held
        });
    }
    tasks.join_all().await.into_iter().flatten().collect()
}

/// Returns the total number of `EVAL` commands that the servers have run. Each extension is one `EVAL` on
/// each server, so the growth of this number counts the extensions.
async fn count_script_calls(urls: &[String]) -> Result<u64, Box<dyn Error>> {
    let mut scripts = 0;
    for url in urls {
        let client = redis::Client::open(url.as_str())?;
        // Turn off the timeouts, because the servers reply slowly under this load.
        let no_timeouts =
            AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
        let mut connection = client.get_multiplexed_async_connection_with_config(&no_timeouts).await?;
        let stats: String = redis::cmd("INFO").arg("commandstats").query_async(&mut connection).await?;
        let calls = stats.lines().find_map(|line| line.strip_prefix("cmdstat_eval:calls="));
        let calls = calls.and_then(|line| line.split(',').next()).ok_or("INFO reports no script calls")?;
        scripts += calls.parse::<u64>()?;
    }
    Ok(scripts)
}

#[cfg(test)]
#[tokio::test(start_paused = true)]
async fn all_locks_stay_valid_for_longer_than_their_ttl() {
    let redlock = redlock_examples::connect([]).unwrap();
    let held = acquire_locks(&redlock, 2 * TASKS + 1).await;
    assert_eq!(held.len(), 2 * TASKS + 1);
    sleep(TTL * 3).await;
    assert!(held.iter().all(KeepAlive::is_valid));
}
