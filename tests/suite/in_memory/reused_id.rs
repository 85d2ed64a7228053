//! Tests the restart guard on a server whose ID survives a restart, so that only its uptime shows it.

use std::{
    assert_matches,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use redlock_core::{
    BackendError, Error, LockBackend, MemoryBackend, Redlock, async_trait,
    node::{Acquire, AcquireReply, Answer, Extend, Release, ReleaseReply, ServerInfo, Uptime},
};
use redlock_tests::harness::{Harness, s};

const TTL: Duration = Duration::from_mins(10);

/// Returns a lock manager whose server has just reported an uptime of 700 s, and the number of seconds by
/// which that server's clock is behind.
async fn known(harness: &Harness) -> (Redlock, Arc<AtomicU64>) {
    let step_back = Arc::<AtomicU64>::default();
    let redlock = harness.redlock_over(|node| FixedId { node, step_back: step_back.clone() });
    harness.nodes[0].restart_empty();
    harness.sleep(700_000).await;
    redlock.try_lock("x", TTL).await.unwrap().forget();
    (redlock, step_back)
}

#[test]
fn server_that_keeps_its_id_waits_after_a_restart() {
    Harness::new(1).test(async |harness| {
        let (redlock, _) = known(harness).await;
        harness.sleep(1).await;
        harness.nodes[0].restart_empty();
        for pause in [0, 599_999] {
            harness.sleep(pause).await;
            assert_matches!(redlock.try_lock("x", TTL).await, Err(Error::NoQuorum(_)));
        }
        harness.sleep(1).await;
        redlock.try_lock("x", TTL).await.unwrap().forget();
    });
}

#[test]
fn clock_that_steps_back_does_not_make_an_old_server_wait() {
    Harness::new(1).test(async |harness| {
        let (redlock, step_back) = known(harness).await;
        step_back.store(690, Relaxed);
        for pause in [5_000, 100_000] {
            harness.sleep(pause).await;
            redlock.try_lock(pause.to_string(), TTL).await.unwrap().forget();
        }
    });
}

/// A server that always reports the same ID.
#[derive(Debug)]
struct FixedId {
    node: MemoryBackend,
    step_back: Arc<AtomicU64>,
}

#[async_trait]
impl LockBackend for FixedId {
    async fn acquire(&self, request: Acquire<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        let (answer, mut server) = (self.node.acquire(request).await?, ServerInfo::default());
        server.id = Some("fixed".into());
        let uptime = answer.uptime.at_least().unwrap() - s(self.step_back.load(Relaxed));
        Ok(Answer::new(answer.reply, Some(server.into()), Uptime::AtLeast(uptime)))
    }

    async fn extend(&self, request: Extend<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.node.extend(request).await
    }

    async fn release(&self, request: Release<'_>) -> Result<Answer<ReleaseReply>, BackendError> {
        self.node.release(request).await
    }
}
