//! Transfers a lock from the process that acquired it to another process, which releases it. A request
//! handler locks an account and sends the lock's parts to a worker as a message. The worker replaces the lock
//! token on the servers with a new token, which makes the message useless. So at most one worker gets the
//! lock, even if the message is delivered several times.
//!
//! ```text
//! cargo run --example hand_over
//! cargo run --example hand_over -- redis://127.0.0.1:7001 redis://127.0.0.1:7002 redis://127.0.0.1:7003
//! ```

use std::{env, error::Error as StdError, time::Duration};

use redlock_redis_rs::{Error, LockParts, Redlock};

#[tokio::main]
async fn main() -> Result<(), Box<dyn StdError>> {
    let redlock = redlock_examples::connect(env::args().skip(1))?;
    let message = handle_request(&redlock).await?;
    // In this example, the handler and the workers share one process. To send the parts to another process,
    // enable the `serde` feature and serialize them, for example as JSON. The parts contain the secret lock
    // token, so send them only to processes that you trust to release the lock.
    println!("worker 1: {}", work(&redlock, &message).await?);
    // A message queue may deliver the same message twice. The second delivery must not yield a lock.
    match work(&redlock, &message).await {
        Err(Error::Lost(_)) => {
            println!("worker 2: rejected, because worker 1 has already taken over the lock")
        }
        other => println!("worker 2: {other:?}"),
    }
    Ok(())
}

/// Locks the account, and returns the message for the worker. The lock stays held on the servers.
async fn handle_request(redlock: &Redlock) -> Result<LockParts, Error> {
    let lock = redlock.lock("account:7", Duration::from_secs(30)).await?;
    Ok(lock.into_parts())
}

/// Takes over the lock that `message` describes, and releases it when the work is done.
async fn work(redlock: &Redlock, message: &LockParts) -> Result<String, Error> {
    let lock = redlock.from_parts(message).await?;
    let done = format!("took over the lock, which is valid for another {:.1?}", lock.remaining());
    lock.unlock().await?;
    Ok(done)
}

#[cfg(test)]
#[tokio::test(start_paused = true)]
async fn lock_handed_over_in_a_message_cannot_be_taken_over_twice() {
    let redlock = redlock_examples::connect([]).unwrap();
    let message = handle_request(&redlock).await.unwrap();
    let while_in_transit = redlock.try_lock("account:7", Duration::from_secs(30)).await;
    std::assert_matches!(while_in_transit, Err(Error::Contended(_)), "the account stays locked");
    assert!(work(&redlock, &message).await.is_ok());
    std::assert_matches!(work(&redlock, &message).await, Err(Error::Lost(_)));
}

#[cfg(test)]
#[tokio::test(start_paused = true)]
async fn worker_keeps_its_result_if_the_release_fails() {
    let runtime = redlock_redis_rs::TokioRuntime::current();
    let server = redlock_redis_rs::MemoryBackend::new(runtime.clone());
    let redlock = Redlock::builder(runtime).node(server.clone()).build().unwrap();
    let message = handle_request(&redlock).await.unwrap();

    // The server fails after the takeover, and before the release arrives.
    server.delay_requests(Duration::from_millis(10));
    let outage = async {
        tokio::time::sleep(Duration::from_millis(15)).await;
        server.shut_down();
    };
    let (result, ()) = tokio::join!(work(&redlock, &message), outage);
    assert!(result.is_ok(), "{result:?}");
    assert!(server.get("account:7").is_some(), "the release should have failed");
}
