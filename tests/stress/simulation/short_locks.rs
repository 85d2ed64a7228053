//! Tests restarts while a lock with a TTL below a second is being spread.
//!
//! A competitor gets one server's vote, and that server restarts empty. If the holder then spreads its key
//! there shortly before its other keys expire, it can extend the lock on that server, while the competitor's
//! slow request finds a second server free. The main simulation almost never lines up those five events, so
//! each schedule here has all of them, at random times around one of the holder's tries.

use futures_util::future::join3;
use rand::{RngExt, SeedableRng, rngs::ChaCha8Rng};
use redlock_core::{MemoryBackend, Redlock, Runtime};

use super::summary::Violation;
use crate::harness::{ms, sim_runtime::Sim};

/// Runs one schedule, and returns whether the competitor acquired the lock.
///
/// # Errors
///
/// Returns a violation if both clients held the lock at once.
pub fn restart_during_spreading(seed: u64) -> Result<bool, Violation> {
    let (sim, mut rng) = (Sim::new(seed), ChaCha8Rng::seed_from_u64(seed));
    let runtime = sim.runtime();
    let nodes = [(); 3].map(|()| MemoryBackend::new(runtime.clone()));
    let links = [(); 2].map(|()| nodes.each_ref().map(MemoryBackend::connect));
    let [holder, competitor] = links.each_ref().map(|links| {
        let builder = Redlock::builder(runtime.clone()).nodes(links.clone()).entropy(sim.entropy());
        builder.build().unwrap_or_else(|error| panic!("{error}"))
    });

    // All times are in milliseconds since the holder's attempt.
    let try_at = [100, 300, 700][rng.random_range(0..3)];
    let ttl = rng.random_range(try_at + 20..try_at + 250);
    let freed_at = rng.random_range(try_at - 90..try_at);
    let competes_at = rng.random_range(freed_at..try_at);
    let restarts_at = rng.random_range(competes_at..try_at + 10);
    let extends_at = rng.random_range(try_at..ttl);
    let (delay, is_fenced) = (rng.random_range(0..ttl / 4), rng.random_bool(0.2));
    let until = |millis| runtime.sleep(ms(millis).saturating_sub(runtime.elapsed()));

    nodes[0].set(NAME, "leftover", ms(freed_at));
    let holding = async {
        let request = holder.try_lock(NAME, ms(ttl));
        let mut lock = if is_fenced { request.fenced() } else { request }.await.ok()?;
        until(extends_at).await;
        links[0][2].shut_down();
        drop(lock.extend(ms(ttl)).await);
        Some(lock)
    };
    let competing = async {
        until(competes_at).await;
        links[1][2].delay_requests(ms(delay));
        competitor.try_lock(NAME, ms(ttl)).await.ok()
    };
    let restarting = async {
        until(restarts_at).await;
        nodes[0].restart_empty();
    };
    sim.run(async {
        let (first, second, ()) = join3(holding, competing, restarting).await;
        if [&first, &second].iter().all(|lock| lock.as_ref().is_some_and(|lock| lock.is_valid())) {
            let what =
                format!("two clients hold a lock with a TTL of {ttl} ms after a restart during spreading");
            return Err(Violation { seed, at: runtime.elapsed(), what });
        }
        Ok(second.is_some())
    })
}

const NAME: &str = "a";
