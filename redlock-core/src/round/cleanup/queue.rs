//! The queue of releases that must be retried on one node.
//!
//! A release becomes *pending* when it fails, or when its reply does not prove that the keys are gone for
//! good (see `ledger.rs`). It stays in the queue until a retry gets a reply or the keys must have expired. A
//! background task, the *reaper* in `reaper.rs`, works through the queue. This module only keeps the records:
//! the pending releases, and which reaper is responsible for them.

use std::{
    collections::{HashMap, VecDeque},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use crate::{resources::Resources, round::claim::Claim};

/// The pending releases of one node, behind a mutex. The queue holds at most [`MAX_PENDING`] releases.
#[derive(Debug, Default)]
pub(crate) struct CleanupQueue {
    queue: Mutex<Queue>,
    /// Whether `Queue::stored` has any entry, so that an ordinary acquire does not have to take the mutex.
    has_stored_keys: AtomicBool,
}

impl CleanupQueue {
    /// Calls `change` with the queue locked. Returns its result, followed by the length of the queue before
    /// and after the call.
    pub(crate) fn with<T>(&self, change: impl FnOnce(&mut Queue) -> T) -> (T, usize, usize) {
        let mut queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
        let before = queue.releases.len();
        let output = change(&mut queue);
        self.has_stored_keys.store(!queue.stored.is_empty(), Ordering::Relaxed);
        (output, before, queue.releases.len())
    }

    /// Returns the claims with a pending release that are known to hold one of these keys on the node, and so
    /// would block a new attempt.
    pub(crate) fn blocking(&self, resources: &Resources) -> Vec<Arc<Claim>> {
        if !self.has_stored_keys.load(Ordering::Relaxed) {
            return Vec::new();
        }
        let queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
        let mut claims: Vec<_> =
            resources.iter().filter_map(|name| queue.stored.get(name)).cloned().collect();
        claims.dedup_by(|one, other| Arc::ptr_eq(one, other));
        claims
    }
}

/// The contents of a `CleanupQueue`.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    /// The pending releases, in the order in which the reaper retries them.
    releases: VecDeque<PendingRelease>,
    /// For each key, the latest claim in `releases` that the node is known to have stored there.
    stored: HashMap<String, Arc<Claim>>,
    /// The reaper that is responsible for the queue, if one is running.
    reaper: Option<ActiveReaper>,
    /// The number of reapers started so far, which is also the ID of the newest reaper.
    reapers_started: u64,
}

/// Identifies the reaper that is responsible for a queue, and says when to replace it.
#[derive(Debug)]
struct ActiveReaper {
    id: u64,
    /// The time by which the reaper must check in again. If it misses this time, its runtime has probably
    /// stalled, and the next pending release starts a new reaper.
    stalled_after: Instant,
}

/// A release that must be retried on a node.
#[derive(Clone, Debug)]
pub(crate) struct PendingRelease {
    pub(crate) claim: Arc<Claim>,
    /// The earliest time for the retry. The delay lets a write that is still in the buffers of a broken
    /// connection reach the server first.
    pub(crate) due: Instant,
    queued_at: Instant,
    /// The node's position in the claim's ledger.
    node: usize,
}

impl PendingRelease {
    pub(crate) fn new(claim: Arc<Claim>, node: usize, now: Instant, due: Instant) -> Self {
        Self { claim, due, queued_at: now, node }
    }

    /// Returns whether the release can be dropped, because the keys were never written or must have expired.
    ///
    /// A release is kept for [`MAX_TTLS`] TTLs while its write is unanswered. A paused server may execute
    /// that write when it resumes, and the keys' TTL only starts then. This method reads the ledger each
    /// time, because the write can finish after the release was queued.
    fn is_obsolete(&self, now: Instant) -> bool {
        let ledger = &self.claim.ledger;
        let ttls = if ledger.is_write_uncertain(self.node) { MAX_TTLS } else { 1 };
        !ledger.may_be_written(self.node) || now - self.queued_at >= ledger.ttl().get() * ttls
    }
}

impl Queue {
    /// Adds a pending release. If the queue is full, a release from the middle is dropped to make room.
    ///
    /// If no reaper is running, or the current reaper has stalled, returns the ID of a new reaper that the
    /// caller must spawn.
    pub(crate) fn add(&mut self, pending: PendingRelease, now: Instant) -> Option<u64> {
        if self.releases.len() >= MAX_PENDING {
            // The entries in the middle matter least. The oldest date from the start of the outage, so their
            // writes reached the server's buffers and may be executed when it resumes. The newest may belong
            // to writes that the server executed after it came back. The writes in between probably never
            // reached it.
            self.remove(MAX_PENDING / 2);
        }
        self.releases.push_back(pending);
        if self.reaper.as_ref().is_some_and(|reaper| now <= reaper.stalled_after) {
            return None;
        }
        self.reapers_started += 1;
        self.reaper = Some(ActiveReaper { id: self.reapers_started, stalled_after: now + STALL_TIMEOUT });
        Some(self.reapers_started)
    }

    /// Drops obsolete releases from the front of the queue, and returns the next release to retry.
    ///
    /// Returns `None` if the reaper should exit, because the queue is empty or another reaper has replaced
    /// it.
    pub(crate) fn next_release(&mut self, reaper_id: u64, now: Instant) -> Option<PendingRelease> {
        self.reaper.as_ref().filter(|current| current.id == reaper_id)?;
        while self.releases.front().is_some_and(|pending| pending.is_obsolete(now)) {
            self.remove(0);
        }
        let first = self.releases.front().cloned();
        if first.is_none() {
            self.reaper = None;
        }
        first
    }

    /// Returns the releases that are due and still needed, among the first `limit` in the queue.
    pub(crate) fn due_releases(&self, limit: usize, now: Instant) -> Vec<PendingRelease> {
        let is_due = |pending: &&PendingRelease| pending.due <= now && !pending.is_obsolete(now);
        self.releases.iter().take(limit).filter(is_due).cloned().collect()
    }

    /// Records that the reaper is still running, and is about to wait for a reply until `reply_deadline`. The
    /// call is ignored if the reaper has been replaced.
    pub(crate) fn check_in(&mut self, reaper_id: u64, reply_deadline: Instant) {
        if let Some(reaper) = self.reaper.as_mut().filter(|current| current.id == reaper_id) {
            reaper.stalled_after = reply_deadline + STALL_TIMEOUT;
        }
    }

    /// Records that the reaper has exited. The call is ignored if the reaper has been replaced.
    pub(crate) fn reaper_exited(&mut self, reaper_id: u64) {
        self.reaper.take_if(|current| current.id == reaper_id);
    }

    /// Records that the node is known to hold the keys of a claim whose release is being added to the queue.
    pub(crate) fn mark_stored(&mut self, claim: &Arc<Claim>) {
        self.stored.extend(claim.resources.iter().map(|name| (name.to_owned(), claim.clone())));
    }

    /// Removes a release whose retry succeeded, if it is still in the queue.
    pub(crate) fn complete(&mut self, completed: &PendingRelease) {
        if let Some(position) = self.position(completed) {
            self.remove(position);
        }
    }

    /// Moves a release whose retry failed further back, so that other releases get their turn. A release that
    /// was dropped from a full queue during the retry is not added again.
    pub(crate) fn postpone(&mut self, failed: PendingRelease) {
        if let Some(position) = self.position(&failed) {
            self.releases.remove(position);
            // Stay in the first half of a long queue. Entries in the second half move towards the middle,
            // where a full queue drops them.
            self.releases.insert(self.releases.len().min(MAX_PENDING / 2 - 1), failed);
        }
    }

    /// Finds a pending release. The search is quick, because the reaper works on the first releases in the
    /// queue.
    fn position(&self, wanted: &PendingRelease) -> Option<usize> {
        self.releases.iter().position(|pending| Arc::ptr_eq(&pending.claim, &wanted.claim))
    }

    /// Removes the release at `position`, along with its entries in `stored`.
    fn remove(&mut self, position: usize) {
        let Some(PendingRelease { claim, .. }) = self.releases.remove(position) else { return };
        for name in &claim.resources {
            if self.stored.get(name).is_some_and(|stored| Arc::ptr_eq(stored, &claim)) {
                self.stored.remove(name);
            }
        }
    }
}

/// The maximum number of pending releases for one node, which limits memory use. The first half of the queue
/// is large enough to cover all requests that fit into the network buffers of a paused server.
const MAX_PENDING: usize = 16_384;
/// The longest time that a release stays queued, as a multiple of its TTL. If a delayed write is executed
/// after that, its key stays for one TTL, which is short compared with the outage that delayed it.
const MAX_TTLS: u32 = 10;
/// How long after its reply deadline a reaper may take to check in before it counts as stalled. The value
/// leaves time for the reaper's backoff and for delays on a busy machine.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        backend::BackendError,
        rules::{
            drift::{Drift, Ttl},
            reply::NodeOutcome,
        },
    };

    /// Returns an endless series of releases with a TTL of 60 s, for the keys "0", "1", "2" and so on.
    #[allow(clippy::disallowed_methods)]
    fn pending_releases() -> impl Iterator<Item = PendingRelease> {
        let (now, second) = (Instant::now(), Duration::from_secs(1));
        (0..).filter_map(move |number| {
            let ttl = Ttl::new(60 * second, Drift::new(0.01).ok()?).ok()?;
            let name = format!("{number}");
            let claim =
                Arc::new(Claim::handed_over(name.as_str().into(), "0".repeat(40).parse().ok()?, ttl, 1));
            Some(PendingRelease::new(claim, 0, now, now))
        })
    }

    fn add(queue: &mut Queue, pending: PendingRelease) -> Option<u64> {
        let now = pending.due;
        queue.add(pending, now)
    }

    fn names(queue: &Queue) -> Vec<&str> {
        queue.releases.iter().map(|pending| pending.claim.resources.as_slice()[0].as_str()).collect()
    }

    #[test]
    fn full_release_queue_drops_entries_from_the_middle() {
        let (mut queue, mut pending_releases) = (Queue::default(), pending_releases());
        for pending in pending_releases.by_ref().take(3 * MAX_PENDING) {
            add(&mut queue, pending);
        }
        let numbers: Vec<usize> = names(&queue).into_iter().map(|name| name.parse().unwrap()).collect();
        let half = MAX_PENDING / 2;
        assert!(numbers.iter().copied().eq((0..half).chain(3 * MAX_PENDING - half..3 * MAX_PENDING)));
    }

    #[test]
    fn full_release_queue_keeps_oldest_entries_despite_failed_retries() {
        let (mut queue, mut pending_releases) = (Queue::default(), pending_releases());
        for pending in pending_releases.by_ref().take(MAX_PENDING) {
            add(&mut queue, pending);
        }
        for (number, new) in pending_releases.take(3 * MAX_PENDING).enumerate() {
            if number % 4 == 0 {
                let retried = queue.next_release(1, new.due).unwrap();
                queue.postpone(retried);
            }
            add(&mut queue, new);
        }
        let mut first = names(&queue)[..MAX_PENDING / 2].to_vec();
        first.sort_by_key(|name| name.parse::<usize>().ok());
        assert!(
            first.iter().map(ToString::to_string).eq((0..MAX_PENDING / 2).map(|number| number.to_string()))
        );
    }

    #[test]
    fn pending_release_is_kept_for_as_long_as_its_write_requires() {
        let timed_out = BackendError::timed_out(Duration::ZERO);
        for (write, ttls) in [
            (NodeOutcome::Failed(timed_out.clone().unsent()), 0),
            (NodeOutcome::Granted, 1),
            (NodeOutcome::Failed(timed_out), 10),
        ] {
            let pending = pending_releases().next().unwrap();
            let ledger = &pending.claim.ledger;
            ledger.begin_write(0);
            let _ = ledger.finish_write(0, &write);
            let kept = (0..20).find(|ttls| pending.is_obsolete(pending.due + ledger.ttl().get() * *ttls));
            assert_eq!(kept, Some(ttls), "{write:?}");
        }
    }

    #[test]
    fn postponing_a_release_never_overfills_the_queue() {
        let (mut queue, mut pending_releases) = (Queue::default(), pending_releases());
        for pending in pending_releases.by_ref().take(MAX_PENDING) {
            add(&mut queue, pending);
        }
        for new in pending_releases.take(MAX_PENDING) {
            let now = new.due;
            let retried = queue.next_release(1, now).unwrap();
            add(&mut queue, new);
            queue.postpone(retried);
            assert!(queue.releases.len() <= MAX_PENDING, "{}", queue.releases.len());
        }
        let retried = queue.next_release(1, queue.releases[0].due).unwrap();
        queue.postpone(retried.clone());
        let half = MAX_PENDING / 2;
        assert!(
            Arc::ptr_eq(&queue.releases[half - 1].claim, &retried.claim),
            "a failed release must move back"
        );
    }

    /// The test also checks that the stalled task gets no more work when it resumes.
    #[test]
    fn stalled_task_that_retries_releases_is_replaced_by_a_new_task() {
        let (mut queue, mut pending_releases) = (Queue::default(), pending_releases());
        let mut next = || pending_releases.next().unwrap();
        let start = next().due;
        let s = Duration::from_secs;
        assert_eq!(queue.add(next(), start), Some(1));
        assert_eq!(queue.add(next(), start + s(2)), None, "reaper 1 is still running");
        queue.check_in(1, start + s(2));
        assert_eq!(queue.add(next(), start + s(5)), None, "reaper 1 checked in recently");
        assert_eq!(queue.add(next(), start + s(6)), Some(2), "reaper 1 has stalled");
        assert!(queue.next_release(1, start).is_none(), "reaper 2 has replaced reaper 1");
        queue.check_in(1, start + s(60));
        queue.reaper_exited(1);
        assert!(queue.next_release(2, start).is_some());
        queue.reaper_exited(2);
        assert_eq!(queue.add(next(), start + s(7)), Some(3), "no reaper is running");
        assert!(queue.next_release(3, start + s(60)).is_none(), "all releases have expired");
        assert_eq!(queue.add(next(), start + s(60)), Some(4));
    }

    #[test]
    fn exiting_cleanup_task_does_not_unregister_its_successor() {
        let (mut queue, mut pending_releases) = (Queue::default(), pending_releases());
        let (served, next) = (pending_releases.next().unwrap(), pending_releases.next().unwrap());
        let replied = served.due + Duration::from_secs(1);
        let first = queue.add(served.clone(), served.due).unwrap();
        // The reply arrives exactly at the reaper's reply deadline.
        queue.check_in(first, replied);
        queue.complete(&served);
        assert!(queue.next_release(first, replied).is_none());
        let second = queue.add(next, replied).unwrap();
        queue.reaper_exited(first);
        assert!(queue.next_release(second, replied).is_some());
    }
}
