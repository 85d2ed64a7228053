//! Serves the waiters for a lock in FIFO order, even if they are separate processes.
//!
//! Each place in the queue is itself a lock. A caller starts at the last place, and releases each place only
//! once it holds the next one, so later callers cannot overtake it.
//!
//! **Use this for occasional long jobs, such as deployments, and not for tight loops.** With 16 places, each
//! call acquires and releases 17 locks instead of one. Callers that arrive almost together compete for the
//! last place, and any of them can win. In a tight loop, you therefore get the cost without the order.
//!
//! **Every caller must use the queue,** with the same number of places. A client that locks the name directly
//! skips the queue, although mutual exclusion still holds.
//!
//! **Arrival order is not commit order.** The deployment of an older commit can arrive last, for example
//! because its build was slower. Once you hold the lock, check whether a newer version is already deployed.
//!
//! Choose at least as many places as there can be waiters. If all places are taken, further waiters enter the
//! queue in no particular order. A cancelled waiter frees its place at once, but a crashed waiter blocks the
//! queue, usually for at most `PLACE_TTL`. The order survives the failure of a minority of the servers.
//! Waiters can lose their order if a majority is unavailable, or if several waiters crash together.
//!
//! ```text
//! cargo run --example fifo
//! cargo run --example fifo -- redis://127.0.0.1:7001 redis://127.0.0.1:7002 ...
//! ```

use std::{env, error::Error as StdError, time::Duration};

use redlock_redis_rs::{Error, KeepAlive, Lock, Redlock};

const PLACE_TTL: Duration = Duration::from_secs(5);

/// Waits behind earlier callers, and returns the first place in the queue.
async fn queue_up(redlock: &Redlock, name: &str, places: u32) -> Result<KeepAlive, Error> {
    let take = |number| redlock.lock(format!("{name}:place:{number}"), PLACE_TTL).retry_forever();
    let mut place = take(places).await?.keep_alive();
    for number in (1..places).rev() {
        // The assignment releases the previous place only after the next place is held.
        place = take(number).await?.keep_alive();
    }
    Ok(place)
}

/// Acquires the lock in FIFO order, as long as no more than 16 callers wait.
async fn lock_in_order(redlock: &Redlock, name: &str, ttl: Duration) -> Result<Lock, Error> {
    let _first_place = queue_up(redlock, name, 16).await?;
    redlock.lock(name, ttl).retry_forever().await
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn StdError>> {
    let redlock = redlock_examples::connect(env::args().skip(1))?;
    let result = deploy(&redlock).await;
    redlock.idle().await;
    Ok(result?)
}

async fn deploy(redlock: &Redlock) -> Result<(), Error> {
    let lock = lock_in_order(redlock, "deploy", Duration::from_secs(10)).await?;
    println!("deploying for at most {:.1?}", lock.remaining());
    lock.unlock().await?;
    Ok(())
}

#[cfg(test)]
#[tokio::test(start_paused = true)]
async fn later_caller_waits_behind_an_earlier_one() {
    let redlock = redlock_examples::connect([]).unwrap();
    let first_place = queue_up(&redlock, "deploy", 16).await.unwrap();
    assert!(tokio::time::timeout(Duration::from_mins(1), deploy(&redlock)).await.is_err());
    drop(first_place);
    deploy(&redlock).await.unwrap();
}
