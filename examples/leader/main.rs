//! Implements leader election, in which the process that holds a lock is the leader. If the leader crashes,
//! is paused or cannot reach the servers, another process takes over.
//!
//! ```text
//! cargo run --example leader
//! cargo run --example leader -- redis://127.0.0.1:7001 redis://127.0.0.1:7002 redis://127.0.0.1:7003
//! ```
//!
//! The first command runs three candidates on in-memory nodes, and pauses two of the three nodes for a while.
//! The second command runs a single candidate. Start it in several terminals, and kill the process that
//! leads.
//!
//! **A leader stops before its lock expires.** The lock is extended for as long as the leader's future runs.
//! If the extensions fail, that future is dropped at an `await` before the lock expires. No other candidate
//! can acquire the lock until then.
//!
//! **A leader that hangs at an `await` keeps the lock**, because the extensions continue. Put a timeout on
//! each step of the leader's work.
//!
//! **Failover usually takes up to one TTL.** If a leader resigns, a waiting candidate takes over after a
//! round trip. If a leader crashes, the other candidates have to wait until its lock expires. A shorter TTL
//! shortens that wait, but it needs more extensions, and a shorter outage is then enough to end the
//! leadership. Redis reports an expiry late if it has many expiring keys. Failover can then take about 5 s
//! longer, unless you set a short `retry_delay`.
//!
//! **Candidates are elected in no guaranteed order.** Candidates that keep resigning can take turns and
//! starve another candidate, especially if they are closer to the servers. To prevent this, make the sleep
//! after resigning long enough for all other candidates to lead once. However, there is no leader while all
//! candidates sleep.
//!
//! **Each leader has a higher term number than the previous leader.** The term is the lock's fencing token.
//! The leader should attach its term to every command that it sends, and each receiver should reject a
//! command whose term is lower than the highest term it has seen. This protects against delayed commands, and
//! against a leader that was paused and does not know yet that it has been replaced.
//!
//! In a Kubernetes Deployment, a readiness probe that depends on leadership deadlocks a rolling update:
//! Kubernetes stops the old pod only once the new pod is ready, and the new pod cannot lead until the old pod
//! stops. `strategy: {type: Recreate}` stops the old pod first.

use std::{env, error::Error as StdError, future::Future, num::NonZeroU64, time::Duration};

use redlock_redis_rs::{Error, Lease, MemoryBackend, Redlock, TokioRuntime};
use tokio::time::{sleep, timeout};

#[cfg(test)]
mod tests;

/// The lock's TTL, which largely determines the failover time after a crash.
const TTL: Duration = Duration::from_secs(3);
/// How long the example runs when it uses real servers.
const RUN_TIME: Duration = Duration::from_mins(1);

/// Competes for leadership, and calls `lead` with the new term each time this candidate is elected. The
/// leader resigns by returning from `lead`. After resigning or losing the lock, the candidate competes again.
/// This function returns only on an error that retrying cannot fix.
async fn campaign<F, Fut>(redlock: &Redlock, election: &str, lead: F) -> Error
where
    F: Fn(NonZeroU64, Lease) -> Fut + Send + Sync,
    Fut: Future<Output = ()> + Send,
{
    loop {
        let elected = async |lease: Lease| {
            // The request below is `fenced()`, so the lease always has a fencing token.
            if let Some(term) = lease.fence() {
                lead(term, lease).await;
            }
        };
        match redlock.using(election, TTL, elected).fenced().retry_forever().await {
            // The leader resigned. Wait before competing again, so that another candidate can take over.
            Ok(()) => sleep(TTL).await,
            // The leader lost its lock. Compete again at once: the next request keeps retrying until the
            // servers are reachable.
            Err(Error::Lost(_)) => {}
            // The builder's `acquire_timeout` or `max_attempts` ended the wait. Sleep only briefly, because
            // the sleep can delay a failover.
            Err(Error::Contended(_) | Error::NoQuorum(_)) => sleep(TTL / 50).await,
            // A rejected login can be temporary, for example while the servers restart.
            Err(error @ Error::Rejected(_)) => {
                eprintln!("cannot campaign: {error}");
                sleep(TTL).await;
            }
            Err(error) => return error,
        }
    }
}

/// Prints a line when a leadership begins and when it ends. The second line is printed on drop, so that it
/// appears even if the leader's future is cancelled.
struct Leadership {
    candidate: String,
    term: NonZeroU64,
}

impl Leadership {
    fn begin(candidate: String, term: NonZeroU64) -> Self {
        println!("{candidate} leads, term {term}");
        Self { candidate, term }
    }
}

impl Drop for Leadership {
    fn drop(&mut self) {
        println!("{} no longer leads, term {}", self.candidate, self.term);
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn StdError>> {
    let urls: Vec<String> = env::args().skip(1).collect();
    if urls.is_empty() { run_in_memory().await } else { run_candidate(&urls).await }
}

/// Runs this process as one candidate on the servers at `urls`.
async fn run_candidate(urls: &[String]) -> Result<(), Box<dyn StdError>> {
    let redlock = redlock_redis_rs::open(urls)?;
    let process = format!("process {}", std::process::id());
    let lead = async |term, _| {
        let _leadership = Leadership::begin(process.clone(), term);
        sleep(RUN_TIME).await;
    };
    match timeout(RUN_TIME, campaign(&redlock, "leader", lead)).await {
        Ok(error) => Err(error.into()),
        Err(_) => Ok(()),
    }
}

/// Runs three candidates on in-memory nodes, and pauses a majority of the nodes for four seconds.
async fn run_in_memory() -> Result<(), Box<dyn StdError>> {
    let runtime = TokioRuntime::current();
    let nodes = [(); 3].map(|()| MemoryBackend::new(runtime.clone()));
    // Give each candidate its own lock manager, as if the candidates were separate processes.
    let manager = || Redlock::builder(runtime.clone()).nodes(nodes.clone()).build();
    let managers = [manager()?, manager()?, manager()?];
    let candidate = async |number: usize| {
        let lead = async |term, _| {
            let _leadership = Leadership::begin(format!("candidate {number}"), term);
            sleep(Duration::from_secs(4)).await;
            println!("candidate {number} resigns");
        };
        campaign(&managers[number], "leader", lead).await
    };
    let faults = async {
        sleep(Duration::from_secs(6)).await;
        println!("two of the three servers stop replying");
        nodes[1..].iter().for_each(MemoryBackend::stop);
        sleep(Duration::from_secs(4)).await;
        println!("the two servers reply again");
        nodes[1..].iter().for_each(MemoryBackend::resume);
        sleep(Duration::from_secs(5)).await;
    };
    tokio::select! {
        error = candidate(0) => Err(error.into()),
        error = candidate(1) => Err(error.into()),
        error = candidate(2) => Err(error.into()),
        () = faults => Ok(()),
    }
}
