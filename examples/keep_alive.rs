//! Extends a lock in the background for as long as its guard exists. Use `keep_alive` when one function
//! acquires the lock and another function releases it. If all of the work fits into one closure, the `using`
//! example is simpler.
//!
//! ```text
//! cargo run --example keep_alive
//! cargo run --example keep_alive -- redis://127.0.0.1:7001 redis://127.0.0.1:7002 redis://127.0.0.1:7003
//! ```

use std::{env, error::Error as StdError, time::Duration};

use redlock_redis_rs::{Error, KeepAlive, Redlock};
use tokio::time::sleep;

const TTL: Duration = Duration::from_secs(1);

#[tokio::main]
async fn main() -> Result<(), Box<dyn StdError>> {
    let redlock = redlock_examples::connect(env::args().skip(1))?;
    let import = begin_import(&redlock).await?;
    println!("acquired the lock, and started the import");
    // The sleep stands in for the import. An extension can fail, so watch for the loss of the lock as well.
    tokio::select! {
        // Check for the loss first. After a pause both branches can be ready, and without `biased`, tokio
        // picks one at random, so the import could continue under an expired lock.
        biased;
        () = import.lost() => println!("lost the lock, so the import must stop"),
        () = sleep(TTL * 3) => println!("finished after 3 TTLs; lock still valid: {}", import.is_valid()),
    }
    println!("{:?}", import.unlock().await?);
    Ok(())
}

/// Waits until no other import is running, and returns a guard that keeps extending the import's lock.
async fn begin_import(redlock: &Redlock) -> Result<KeepAlive, Error> {
    Ok(redlock.lock("import", TTL).retry_forever().await?.keep_alive())
}

#[cfg(test)]
#[tokio::test(start_paused = true)]
async fn second_job_waits_until_the_first_drops_its_automatically_extended_lock() {
    let redlock = redlock_examples::connect([]).unwrap();
    let import = begin_import(&redlock).await.unwrap();
    let next = begin_import(&redlock);
    tokio::pin!(next);
    let waited = tokio::time::timeout(TTL * 10, &mut next).await;
    assert!(waited.is_err() && import.is_valid(), "the guard should keep extending the first lock");
    drop(import);
    assert!(next.await.unwrap().is_valid());
}
