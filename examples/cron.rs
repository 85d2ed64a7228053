//! Runs a scheduled job at most once per tick, even though every replica of the service has the same timer.
//!
//! ```text
//! cargo run --example cron
//! cargo run --example cron -- redis://127.0.0.1:7001 redis://127.0.0.1:7002 redis://127.0.0.1:7003
//! ```
//!
//! At each tick, all replicas wake up and try to acquire the same lock. One replica succeeds and runs the
//! job, and the other replicas skip the tick. If you start the second command in several terminals, each tick
//! runs in only one of the processes.
//!
//! **The lock remains held after the job finishes**, because the replicas' clocks differ. If a replica
//! released the lock after a 10 ms job, a replica whose clock is 50 ms behind would find the lock free and
//! run the same tick again. [`min_hold`](redlock_redis_rs::LockRequest::min_hold) prevents this by keeping
//! the lock for a minimum time, which must be longer than the clock skew plus `max_delay`. The replica does
//! not have to wait for that time to pass: the keys stay on the servers even if the replica exits. A
//! `min_hold` of over a minute needs servers with persistence, or a crash can repeat a tick.
//!
//! **A replica skips a tick if it is too late.** A pause can outlast any `min_hold`, and the replica would
//! then find the lock free and repeat the tick. It therefore reads the clock before and after it acquires the
//! lock. If the replica that acquired the lock is late, no replica runs that tick.
//!
//! If a replica crashes during the job, its lock expires once `min_hold` and the TTL of the last extension
//! have passed. Another replica can run the next tick if `max_delay + job_timeout + ttl < period`, and if
//! `min_hold` has passed by then. No replica repeats the unfinished job, so a job that must be completed has
//! to store its progress for the next tick.

use std::{env, error::Error as StdError, future::Future, time::Duration, time::SystemTime};

use redlock_redis_rs::{Error, KeepAlive, Lease, MemoryBackend, RedisBackend, Redlock, TokioRuntime};
use tokio::time::{sleep, timeout};

/// The lock name and the timing of a periodic job.
#[derive(Clone, Copy)]
struct Schedule {
    name: &'static str,
    period: Duration,
    /// The minimum time for which the lock stays held, even if the job finishes sooner.
    min_hold: Duration,
    /// How long a replica keeps trying to acquire the lock. One attempt is not enough, because replicas that
    /// start at the same moment can split the vote, so that none of them gets a majority.
    acquire_timeout: Duration,
    /// How long after the start of a tick the job may still start. It must be longer than `acquire_timeout`.
    max_delay: Duration,
    /// How long a job may run before it is cancelled. Without this limit, a hung job would keep the lock, and
    /// every replica would skip all later ticks. Keep `max_delay + job_timeout + ttl` below the period.
    job_timeout: Duration,
    /// The lock's TTL, which limits how long a crashed replica blocks the other replicas. It does not limit
    /// the job, because the lock is extended automatically.
    ttl: Duration,
}

const EVERY_THREE_SECONDS: Schedule = Schedule {
    name: "cron:report",
    period: Duration::from_secs(3),
    min_hold: Duration::from_millis(1_000),
    acquire_timeout: Duration::from_millis(300),
    max_delay: Duration::from_millis(500),
    job_timeout: Duration::from_millis(800),
    ttl: Duration::from_millis(1_500),
};

impl Schedule {
    /// Runs `job` at every tick for which this replica acquires the lock, and never returns. `wall_clock`
    /// must return the time since the Unix epoch.
    async fn run<Fut>(
        &self,
        redlock: &Redlock,
        wall_clock: impl Fn() -> Duration + Send + Sync,
        job: impl Fn(u64, Lease) -> Fut + Send,
    ) where
        Fut: Future<Output = ()> + Send,
    {
        let mut last_tick = 0;
        loop {
            // Pick the next tick. It must come after `last_tick`, so that no tick runs twice if a timer fires
            // early or the clock is set back.
            let tick = (wall_clock().as_millis() / self.period.as_millis()) as u64 + 1;
            let tick = tick.max(last_tick + 1);
            last_tick = tick;
            sleep(self.start_of(tick).saturating_sub(wall_clock())).await;
            let is_on_time = || {
                let delay = wall_clock().saturating_sub(self.start_of(tick));
                if delay > self.max_delay {
                    eprintln!("{}: tick skipped: this replica is {delay:?} late", self.name);
                }
                delay <= self.max_delay
            };
            // A late replica must not acquire the lock, because its `min_hold` could block the next tick.
            if is_on_time()
                && let Some(guard) = self.claim(redlock).await
            {
                // Check again, because the replica may have been paused while it was acquiring the lock.
                if is_on_time() && timeout(self.job_timeout, job(tick, guard.lease())).await.is_err() {
                    eprintln!("{}: job cancelled after {:?}", self.name, self.job_timeout);
                }
                // Unlocking leaves the keys on the servers until `min_hold` has passed.
                if let Err(lost) = guard.unlock().await {
                    eprintln!("{}: another replica may have run this tick too: {lost}", self.name);
                }
            }
        }
    }

    /// Tries to acquire the lock for the current tick, and returns a guard that keeps extending it. Returns
    /// `None` if another replica holds the lock or if the request fails.
    async fn claim(&self, redlock: &Redlock) -> Option<KeepAlive> {
        let request = redlock.lock(self.name, self.ttl).min_hold(self.min_hold);
        match request.retry_forever().acquire_timeout(self.acquire_timeout).await {
            Ok(lock) => Some(lock.keep_alive()),
            Err(Error::Contended(_)) => None,
            Err(error) => {
                // Without the lock, another replica may be running this tick. Skipping the tick is safer than
                // running it twice.
                eprintln!("{}: tick skipped: {error}", self.name);
                None
            }
        }
    }

    /// Returns the time at which `tick` starts, measured from the Unix epoch.
    fn start_of(&self, tick: u64) -> Duration {
        self.period * u32::try_from(tick).unwrap_or(u32::MAX)
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn StdError>> {
    let urls: Vec<String> = env::args().skip(1).collect();
    let runtime = TokioRuntime::current();
    let mut builder = Redlock::builder(runtime.clone());
    for url in &urls {
        builder = builder.node(RedisBackend::open(url.as_str())?);
    }
    if urls.is_empty() {
        builder = builder.nodes((0..3).map(|_| MemoryBackend::new(runtime.clone())));
    }
    let redlock = builder.build()?;

    let wall_clock = || SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let process = std::process::id();
    let replica = async |number: u32| {
        let report = |tick, lease: Lease| async move {
            sleep(Duration::from_millis(10)).await;
            // Check that the lock is still valid before each step that must not run twice.
            if lease.is_valid() {
                println!("tick {tick}: replica {number} of process {process}");
            }
        };
        EVERY_THREE_SECONDS.run(&redlock, wall_clock, report).await;
    };
    let replicas = async { tokio::join!(replica(1), replica(2), replica(3)) };
    // The replicas would run forever, so end the demo after five ticks.
    let _ = timeout(EVERY_THREE_SECONDS.period * 5, replicas).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use tokio::time::Instant;

    use super::*;

    const HOURLY: Schedule = Schedule {
        name: "cron:hourly",
        period: Duration::from_hours(1),
        min_hold: Duration::from_mins(1),
        acquire_timeout: Duration::from_secs(5),
        max_delay: Duration::from_secs(10),
        job_timeout: Duration::from_mins(30),
        ttl: Duration::from_secs(30),
    };

    fn managers<const N: usize>() -> [Redlock; N] {
        let runtime = TokioRuntime::current();
        let nodes = [(); 3].map(|()| MemoryBackend::new(runtime.clone()));
        nodes.iter().for_each(|node| node.delay_requests(Duration::from_millis(1)));
        [(); N].map(|()| Redlock::builder(runtime.clone()).nodes(nodes.clone()).build().unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn scheduled_job_runs_exactly_once_per_period_despite_clock_skew() {
        let start = Instant::now();
        let runs = Arc::new(Mutex::new(Vec::new()));
        for (replica, redlock) in (0..5).zip(managers::<5>()) {
            // Each replica's clock is 10 s ahead of the previous replica's, which is far longer than the job.
            let wall_clock = move || Duration::from_secs(1_000 + 10 * replica) + start.elapsed();
            let runs = runs.clone();
            tokio::spawn(async move {
                let job = |tick, _| {
                    runs.lock().unwrap().push(tick);
                    sleep(Duration::from_millis(10))
                };
                HOURLY.run(&redlock, wall_clock, job).await;
            });
        }
        sleep(HOURLY.period * 24).await;
        assert_eq!(*runs.lock().unwrap(), (1..=24).collect::<Vec<u64>>());
    }

    #[tokio::test(start_paused = true)]
    async fn paused_replica_neither_repeats_a_tick_nor_blocks_the_next_tick() {
        let second = Duration::from_secs(1);
        for pause in [HOURLY.min_hold * 2, HOURLY.period - HOURLY.min_hold / 2] {
            let (start, [one, other]) = (Instant::now(), managers::<2>());
            let (wall_clock, runs) = (|| start.elapsed(), Mutex::new(Vec::new()));
            let job = |tick, _| {
                runs.lock().unwrap().push(tick);
                sleep(Duration::from_millis(10))
            };
            // The replica is paused just before the first tick: its future is not polled during the sleep.
            let paused = async {
                let mut replica = Box::pin(HOURLY.run(&one, wall_clock, job));
                let _ = timeout(HOURLY.period - second, &mut replica).await;
                sleep(pause).await;
                replica.await;
            };
            let replicas = async { tokio::join!(paused, HOURLY.run(&other, wall_clock, job)) };
            let _ = timeout(HOURLY.period * 5 / 2, replicas).await;
            assert_eq!(*runs.lock().unwrap(), [1, 2], "{pause:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn replica_skips_the_tick_after_a_pause_while_acquiring_the_lock() {
        let (start, [redlock], runs) = (Instant::now(), managers::<1>(), Mutex::new(Vec::new()));
        // The wall clock jumps ahead while the requests for the first tick are in flight.
        let pause = || if start.elapsed() > HOURLY.period { HOURLY.min_hold * 2 } else { Duration::ZERO };
        let job = |tick, _| {
            runs.lock().unwrap().push(tick);
            sleep(Duration::from_millis(10))
        };
        let _ = timeout(HOURLY.period * 5 / 2, HOURLY.run(&redlock, || start.elapsed() + pause(), job)).await;
        assert_eq!(*runs.lock().unwrap(), [2]);
    }

    #[tokio::test(start_paused = true)]
    async fn job_keeps_its_lock_for_longer_than_the_ttl() {
        let (start, [one, other]) = (Instant::now(), managers::<2>());
        let wall_clock = || start.elapsed();
        let long_job = |_, lease: Lease| async move {
            sleep(HOURLY.ttl * 10).await;
            assert!(lease.is_valid());
        };
        let check_still_locked = async {
            sleep(HOURLY.period + HOURLY.ttl * 9).await;
            assert!(HOURLY.claim(&other).await.is_none());
        };
        tokio::select! {
            () = HOURLY.run(&one, wall_clock, long_job) => {}
            () = check_still_locked => {}
        }
    }

    #[tokio::test(start_paused = true)]
    async fn hung_job_does_not_block_later_ticks() {
        let (start, [one, other], runs) = (Instant::now(), managers::<2>(), Mutex::new(Vec::new()));
        let hung_job = |tick, _| {
            runs.lock().unwrap().push(tick);
            std::future::pending()
        };
        let replica = |redlock| HOURLY.run(redlock, || start.elapsed(), hung_job);
        let _ = timeout(HOURLY.period * 7 / 2, async { tokio::join!(replica(&one), replica(&other)) }).await;
        assert_eq!(*runs.lock().unwrap(), [1, 2, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn late_job_that_crashes_after_an_extension_does_not_block_the_next_tick() {
        for schedule in [EVERY_THREE_SECONDS, HOURLY] {
            let (start, [one, other]) = (Instant::now(), managers::<2>());
            sleep(schedule.max_delay).await;
            let guard = schedule.claim(&one).await.unwrap();
            sleep(schedule.job_timeout).await;
            // In the worst case, the last extension comes just before the crash.
            let mut lock = guard.stop();
            lock.extend(schedule.ttl).await.unwrap();
            lock.forget();
            tokio::time::sleep_until(start + schedule.period).await;
            assert!(other.try_lock(schedule.name, schedule.ttl).await.is_ok(), "{}", schedule.name);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn lock_of_crashed_replica_expires_before_the_next_tick() {
        let [one, other] = managers::<2>();
        // Simulate a crash: stop extending the lock, and never release it.
        HOURLY.claim(&one).await.unwrap().stop().forget();
        assert!(HOURLY.claim(&other).await.is_none());
        // The keys last slightly longer than `min_hold`, because of the allowance for clock drift.
        sleep(HOURLY.min_hold * 102 / 100).await;
        assert!(HOURLY.claim(&other).await.is_some());
    }
}
