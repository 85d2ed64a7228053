//! Follows one lock from acquisition to release. The example acquires the lock, shows that a second attempt
//! fails while the lock is held, extends the lock, and releases it.
//!
//! ```text
//! cargo run --example lock
//! cargo run --example lock -- redis://127.0.0.1:7001 redis://127.0.0.1:7002 redis://127.0.0.1:7003
//! ```

use std::{env, error::Error as StdError, time::Duration};

use redlock_redis_rs::{Error, Redlock, UnlockOutcome};

#[tokio::main]
async fn main() -> Result<(), Box<dyn StdError>> {
    let redlock = redlock_examples::connect(env::args().skip(1))?;
    println!("unlocked: {:?}", work(&redlock).await?);
    Ok(())
}

/// Returns the outcome of the release, or `Error::Lost` if the lock was lost during the work.
async fn work(redlock: &Redlock) -> Result<UnlockOutcome, Error> {
    let ttl = Duration::from_secs(10);
    let mut lock = redlock.lock("report", ttl).await?;
    println!("locked after {} attempt(s), valid for another {:.1?}", lock.attempts(), lock.remaining());

    match redlock.try_lock("report", ttl).await {
        Ok(_) => unreachable!("two clients hold the lock"),
        Err(Error::Contended(_)) => println!("a second attempt is refused while the lock is held"),
        Err(error) => return Err(error),
    }

    lock.extend(ttl).await?;
    // A lock expires when its TTL runs out, even if the work is not finished. Check that the lock is still
    // valid right before each step that must not run twice.
    println!("still valid: {}", lock.is_valid());
    lock.unlock().await
}

#[cfg(test)]
#[tokio::test(start_paused = true)]
async fn lock_excludes_other_calls_until_it_is_released() {
    let redlock = redlock_examples::connect([]).unwrap();
    assert_eq!(work(&redlock).await.unwrap(), UnlockOutcome::Released);
    assert!(
        redlock.try_lock("report", Duration::from_secs(10)).await.is_ok(),
        "the lock should be free again"
    );
}
