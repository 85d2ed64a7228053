//! Retries a lock request while the servers have no quorum. `--no-wait` means not waiting for another holder,
//! and a brief outage of the servers should not make the run fail.

use std::{pin::pin, time::Duration};

use redlock_redis_rs::{Error, Lock, LockRequest};
use tokio::time::sleep;

/// Awaits `request`, and retries after each `NoQuorum` until `limit` has passed.
///
/// The first attempt keeps its own timeout. A retry is cancelled at the limit, because a later success could
/// repeat a job whose `--at-least` has just ended on another machine.
pub(super) async fn outlast(request: LockRequest, limit: Duration) -> Result<Lock, Error> {
    let mut deadline = pin!(sleep(limit));
    let mut result = request.clone().await;
    while let Err(Error::NoQuorum(_)) = result {
        let retry = async {
            sleep(RETRY_DELAY).await;
            request.clone().await
        };
        tokio::select! {
            biased;
            () = &mut deadline => break,
            retried = retry => result = retried,
        }
    }
    result
}

const RETRY_DELAY: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use redlock_redis_rs::{MemoryBackend, Redlock, TokioRuntime};
    use tokio::time::Instant;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns a server that takes a second to reply, and a lock manager for it.
    fn slow_server() -> (MemoryBackend, Redlock) {
        let server = MemoryBackend::new(TokioRuntime::current());
        server.delay_replies(SECOND);
        (server.clone(), Redlock::builder(TokioRuntime::current()).node(server).build().unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn first_attempt_may_outlast_the_limit() {
        let (_, redlock) = slow_server();
        assert_matches!(outlast(redlock.try_lock("x", 60 * SECOND), SECOND / 2).await, Ok(_));
    }

    #[tokio::test(start_paused = true)]
    async fn retry_gets_only_the_remaining_time_and_leaves_no_key() {
        for (limit, succeeds) in [(5 * SECOND + SECOND / 2, false), (7 * SECOND, true)] {
            let ((server, redlock), start) = (slow_server(), Instant::now());
            server.shut_down();
            let (result, ()) = tokio::join!(outlast(redlock.try_lock("x", 60 * SECOND), limit), async {
                sleep(5 * SECOND).await;
                server.start();
            });
            assert!(result.is_ok() == succeeds && start.elapsed() <= limit, "{result:?}");
            drop(result);
            redlock.idle().await;
            assert_eq!(server.get("x"), None);
        }
    }
}
