//! Shows three ways to let several clients work at the same time. `lock_any` acquires any one name from a
//! list, such as a free GPU. A semaphore limits how many clients do something at once. A shared (read-write)
//! lock admits either many readers or one writer.
//!
//! ```text
//! cargo run --example sharing
//! cargo run --example sharing -- redis://127.0.0.1:7001 redis://127.0.0.1:7002 redis://127.0.0.1:7003
//! ```

use std::{env, error::Error as StdError, time::Duration};

use redlock_redis_rs::{Error, Lock};

const TTL: Duration = Duration::from_secs(10);

#[tokio::main]
async fn main() -> Result<(), Box<dyn StdError>> {
    let redlock = redlock_examples::connect(env::args().skip(1))?;

    // Each call locks one GPU that is still free.
    let gpus = ["gpu:0", "gpu:1", "gpu:2"];
    let (one, other) = (redlock.lock_any(gpus, TTL).await?, redlock.lock_any(gpus, TTL).await?);
    println!("lock_any: two jobs each locked a free GPU, {} and {}", one.resources(), other.resources());

    // The semaphore has two permits, so at most two exports run at once.
    let exports = redlock.semaphore("exports", 2);
    let running = [exports.try_lock(TTL).await?, exports.try_lock(TTL).await?];
    println!("semaphore: with both permits in use, a third export {}", outcome(&exports.try_lock(TTL).await));

    // Readers can hold the lock together. A writer is refused until all of them have released it.
    let readers = [redlock.lock("index", TTL).shared().await?, redlock.lock("index", TTL).shared().await?];
    let writer = outcome(&redlock.try_lock("index", TTL).await);
    println!("read-write lock: while {} readers hold it, a writer {writer}", readers.len());

    for lock in [one, other].into_iter().chain(running).chain(readers) {
        lock.unlock().await?;
    }
    let writer = outcome(&redlock.try_lock("index", TTL).await);
    println!("read-write lock: after the readers release it, a writer {writer}");
    // The writer's lock was dropped, so it is released in the background. Wait for that before exiting.
    redlock.idle().await;
    Ok(())
}

/// Describes the result of an attempt, as the end of a sentence.
fn outcome(result: &Result<Lock, Error>) -> String {
    match result {
        Ok(_) => "acquires the lock".to_owned(),
        Err(error) => format!("is refused: {error}"),
    }
}

#[cfg(test)]
#[tokio::test(start_paused = true)]
async fn readers_share_the_lock_and_exclude_a_writer() {
    let redlock = redlock_examples::connect([]).unwrap();
    let first_reader = redlock.lock("index", TTL).shared().await.unwrap();
    let second_reader = redlock.lock("index", TTL).shared().await.unwrap();
    assert!(outcome(&redlock.try_lock("index", TTL).await).starts_with("is refused: \"index\" is held"));
    first_reader.unlock().await.unwrap();
    second_reader.unlock().await.unwrap();
    assert_eq!(outcome(&redlock.try_lock("index", TTL).await), "acquires the lock");
}
