//! Locks several items of a pool without a deadlock.
//!
//! A client that needs every permit, or several names that other clients lock individually, can starve,
//! because the items are rarely all free at the same moment. Acquiring them one at a time can deadlock
//! instead: if four clients each need two of four permits and each holds one, none can continue. An extra
//! lock for the whole pool prevents the deadlock and reduces starvation.
//!
//! **Always take `pool` first, and then lock the items or permits one at a time.** Drop your guards before
//! you call either function again, because waiting for `pool` while you hold any of these locks can deadlock.
//! Keep every lock alive, or it can expire while you wait for the next. Work only while every guard is valid.
//!
//! ```text
//! cargo run --example pool
//! cargo run --example pool -- redis://127.0.0.1:7001 redis://127.0.0.1:7002 ...
//! ```

use std::{env, error::Error as StdError, time::Duration};

use redlock_redis_rs::{Error, KeepAlive, Redlock};

const TTL: Duration = Duration::from_secs(10);

/// Locks one or more items until the guards are dropped.
async fn lock_items(redlock: &Redlock, items: &[&str]) -> Result<Vec<KeepAlive>, Error> {
    let lock = |name| redlock.lock(name, TTL).retry_forever();
    let mut guards = vec![lock("pool").shared().await?.keep_alive()];
    // Only one client at a time collects several items.
    let _turn = if items.len() > 1 { Some(lock("pool:choose").await?.keep_alive()) } else { None };
    for item in items {
        guards.push(lock(item).await?.keep_alive());
    }
    Ok(guards)
}

/// Excludes every other user, for example during maintenance. Do not also lock the items.
async fn lock_pool(redlock: &Redlock) -> Result<KeepAlive, Error> {
    Ok(redlock.lock("pool", TTL).retry_forever().await?.keep_alive())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn StdError>> {
    let redlock = redlock_examples::connect(env::args().skip(1))?;
    let result = train_and_maintain(&redlock).await;
    redlock.idle().await;
    Ok(result?)
}

async fn train_and_maintain(redlock: &Redlock) -> Result<(), Error> {
    let guards = lock_items(redlock, &["gpu:0", "gpu:1"]).await?;
    println!("training on two GPUs");
    for guard in guards {
        guard.unlock().await?;
    }
    let pool = lock_pool(redlock).await?;
    println!("maintaining all GPUs");
    pool.unlock().await?;
    Ok(())
}

#[cfg(test)]
#[tokio::test(start_paused = true)]
async fn maintenance_waits_for_every_item() {
    let redlock = redlock_examples::connect([]).unwrap();
    let guards = lock_items(&redlock, &["gpu:2"]).await.unwrap();
    assert!(tokio::time::timeout(6 * TTL, train_and_maintain(&redlock)).await.is_err());
    drop(guards);
    train_and_maintain(&redlock).await.unwrap();
}
