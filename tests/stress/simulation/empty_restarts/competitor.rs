//! Simulates a client that keeps trying to acquire the held lock while the servers restart.

use std::time::Duration;

use redlock_core::{Error, Lease, NodeOutcome, NodeReply, Redlock, Runtime as _};

use super::{LockKind, MAX_ROUND_TRIP, Scene};
use crate::{
    harness::{ms, s},
    stress::simulation::Violation,
};

/// Counts the results of the competitors' calls, to show that a run has exercised the guard.
#[derive(Clone, Copy, Debug, Default)]
pub struct GuardCounts {
    /// The calls that acquired a lock.
    pub locks: usize,
    /// The failed calls in which a restarted server had to wait.
    pub waits: usize,
}

impl GuardCounts {
    /// Returns the sum of both counts.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self { locks: self.locks + other.locks, waits: self.waits + other.waits }
    }

    fn count_failure(&mut self, error: &Error) {
        let outcomes =
            || error.report().into_iter().flat_map(|it| &it.replies).map(|it: &NodeReply| &it.outcome);
        let waits =
            |it: &_| matches!(it, NodeOutcome::Failed(error) if error.message().contains("restarted"));
        self.waits += usize::from(outcomes().any(waits));
    }
}

pub(super) struct Competitor<'a> {
    scene: &'a Scene<'a>,
    client: usize,
    redlock: Redlock,
    ttl: Duration,
}

#[allow(clippy::future_not_send, reason = "the simulation runs on one thread")]
impl<'a> Competitor<'a> {
    /// Creates a competitor that has had a grant, a refusal or an inspection from every running server.
    pub(super) async fn new(scene: &'a Scene<'a>, client: usize) -> Self {
        let held_for = scene.plan.ttl;
        let ttl = scene.pick(&[held_for, held_for, s(600)]);
        let (redlock, name) = (scene.manager(client), format!("first call of {client}"));
        if scene.chance(0.5) {
            scene.servers.iter().for_each(|server| server.set(&name, "another client", s(1)));
        }
        // An inspection drops its slowest requests, so it identifies every server only if there is just one.
        if scene.servers.len() == 1 && scene.chance(0.5) {
            drop(redlock.inspect(name).await);
        } else {
            drop(redlock.try_lock(name, ttl).await);
        }
        scene.runtime.sleep(MAX_ROUND_TRIP).await;
        Self { scene, client, redlock, ttl }
    }

    /// Makes calls of every kind, until about the time at which the holder's first TTL has run out.
    pub(super) async fn compete(self, holder: &Lease) -> Result<GuardCounts, Violation> {
        let (scene, client, mut counts) = (self.scene, self.client, GuardCounts::default());
        for _ in 0..CALLS {
            scene.sleep_up_to(scene.plan.ttl * 3 / CALLS).await;
            let kind = scene.pick(&LockKind::ALL);
            let request = kind.request(&self.redlock, self.ttl);
            // A short deadline cuts the wait for a distant server short.
            let request = if scene.chance(0.5) {
                request.acquire_timeout(ms(scene.pick(&[15, 60, 150, 500])))
            } else {
                request.retry_count(0)
            };
            match request.await {
                Ok(lock) if scene.conflicts(kind, &lock.lease(), holder) => {
                    return Err(scene.violation(&format!("client {client} acquires a held lock ({kind:?})")));
                }
                Ok(_) => counts.locks += 1,
                Err(error) => counts.count_failure(&error),
            }
        }
        Ok(counts)
    }
}

/// The number of calls that each competitor makes.
const CALLS: u32 = 8;
