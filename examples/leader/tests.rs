//! Tests leader election on in-memory nodes with a paused clock. Each candidate runs `campaign` in its own
//! task and records when its terms start and end. A candidate panics if it is elected while another candidate
//! still leads.

use std::{
    assert_matches,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

use redlock_redis_rs::BackendErrorKind;
use tokio::time::Instant;

use super::*;

/// Creates three in-memory nodes, and a lock manager on those nodes for each candidate.
fn nodes_and_managers(candidates: usize) -> ([MemoryBackend; 3], Vec<Redlock>) {
    let runtime = TokioRuntime::current();
    let nodes = [(); 3].map(|()| MemoryBackend::new(runtime.clone()));
    nodes.iter().for_each(|node| node.delay_requests(Duration::from_millis(1)));
    let manager = || Redlock::builder(runtime.clone()).nodes(nodes.clone()).build().unwrap();
    let managers = (0..candidates).map(|_| manager()).collect();
    (nodes, managers)
}

/// A record of all leaderships, which the candidates share.
#[derive(Clone, Default)]
struct Record {
    /// The number of candidates that are leading right now.
    leading: Arc<AtomicUsize>,
    /// The term number and start time of each leadership.
    terms: Arc<Mutex<Vec<(NonZeroU64, Instant)>>>,
    /// The candidates, in the order in which they led.
    leaders: Arc<Mutex<Vec<usize>>>,
    /// The end time of each leadership.
    ended: Arc<Mutex<Vec<Instant>>>,
}

impl Record {
    /// Acts as the leader for `lead_time`, and records the start and the end of the leadership.
    async fn lead(self, term: NonZeroU64, lead_time: Duration) {
        assert_eq!(self.leading.fetch_add(1, Ordering::SeqCst), 0, "two candidates lead at once");
        self.terms.lock().unwrap().push((term, Instant::now()));
        let _end = RecordEndOnDrop(self);
        sleep(lead_time).await;
    }

    fn terms(&self) -> Vec<(NonZeroU64, Instant)> {
        self.terms.lock().unwrap().clone()
    }
}

/// Records the end of a leadership when it is dropped, whether the leader resigned or was cancelled.
struct RecordEndOnDrop(Record);

impl Drop for RecordEndOnDrop {
    fn drop(&mut self) {
        self.0.leading.fetch_sub(1, Ordering::SeqCst);
        self.0.ended.lock().unwrap().push(Instant::now());
    }
}

/// Spawns a candidate for each lock manager. Each leader resigns after `lead_time`.
fn spawn_candidates(managers: Vec<Redlock>, record: &Record, lead_time: Duration) {
    for (candidate, redlock) in managers.into_iter().enumerate() {
        let record = record.clone();
        tokio::spawn(async move {
            let lead = |term, _| {
                record.leaders.lock().unwrap().push(candidate);
                record.clone().lead(term, lead_time)
            };
            panic!("{}", campaign(&redlock, "leader", lead).await);
        });
    }
}

#[tokio::test(start_paused = true)]
async fn candidates_campaign_again_after_the_servers_have_rejected_them() {
    let (nodes, managers) = nodes_and_managers(2);
    nodes.iter().for_each(|node| node.fail_next(usize::MAX, BackendErrorKind::Rejected));
    let record = Record::default();
    spawn_candidates(managers, &record, TTL * 100);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(record.terms(), []);
    nodes.iter().for_each(|node| node.fail_next(0, BackendErrorKind::Rejected));
    sleep(TTL * 2).await;
    assert_eq!(record.terms().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn candidates_campaign_again_after_the_acquire_timeout_of_their_builder() {
    let (nodes, _) = nodes_and_managers(0);
    let builder = || Redlock::builder(TokioRuntime::current()).nodes(nodes.clone()).acquire_timeout(TTL);
    let record = Record::default();
    // The first calls end with `NoQuorum`. Once there is a leader, the other calls end with `Contended`.
    nodes[1..].iter().for_each(MemoryBackend::shut_down);
    spawn_candidates((0..3).map(|_| builder().build().unwrap()).collect(), &record, TTL * 3);
    sleep(TTL * 2).await;
    nodes[1].start();
    sleep(TTL * 5).await;
    let leaders = record.leaders.lock().unwrap();
    assert_matches!(leaders[..], [first, second] if first != second);
}

#[tokio::test(start_paused = true)]
async fn resigning_leader_is_replaced_at_once_with_a_higher_term() {
    let (_nodes, managers) = nodes_and_managers(3);
    let record = Record::default();
    spawn_candidates(managers, &record, TTL * 3);
    sleep(TTL * 20).await;
    let terms = record.terms();
    assert!(terms.len() >= 6, "{terms:?}");
    assert!(terms.is_sorted_by(|(one, _), (next, _)| one < next), "{terms:?}");
    assert!(record.leaders.lock().unwrap().windows(2).all(|two| two[0] != two[1]));
    for (end, (_, start)) in record.ended.lock().unwrap().iter().zip(&terms[1..]) {
        assert!(*start - *end < TTL / 4, "{:?} without a leader", *start - *end);
    }
}

#[tokio::test(start_paused = true)]
async fn crashed_leader_is_replaced_when_its_lock_expires() {
    let (_nodes, mut managers) = nodes_and_managers(3);
    let dead = managers.pop().unwrap();
    // Simulate a crashed leader, which neither extends nor releases its lock.
    let lock = dead.lock("leader", TTL).fenced().await.unwrap();
    let (old_term, died) = (lock.fence().unwrap(), Instant::now());
    lock.forget();
    let record = Record::default();
    spawn_candidates(managers, &record, TTL * 3);
    sleep(TTL * 2).await;
    let (term, start) = record.terms()[0];
    assert!(term > old_term);
    assert!(start >= died + TTL - Duration::from_millis(10) && start < died + TTL + TTL / 4);
}

#[tokio::test(start_paused = true)]
async fn leader_without_a_quorum_steps_down_within_the_ttl() {
    let (nodes, managers) = nodes_and_managers(2);
    let record = Record::default();
    spawn_candidates(managers, &record, Duration::MAX);
    sleep(TTL * 3).await;
    assert_eq!(record.terms().len(), 1, "the first leader should still be leading");
    let stopped = Instant::now();
    nodes[1..].iter().for_each(MemoryBackend::stop);
    sleep(TTL).await;
    assert_eq!(record.leading.load(Ordering::SeqCst), 0);
    assert!(record.ended.lock().unwrap()[0] <= stopped + TTL);
    nodes[1..].iter().for_each(MemoryBackend::resume);
    sleep(TTL).await;
    let terms = record.terms();
    assert_eq!(terms.len(), 2, "{terms:?}");
    assert!(terms[1].0 > terms[0].0);
}
