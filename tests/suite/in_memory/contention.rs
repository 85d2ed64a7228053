//! Tests fairness and overhead when several lock managers compete for one resource.
//!
//! Each manager stands for a separate process, so the managers share no wait queue and can only take turns by
//! backing off. The tests check that the backoff costs little without contention, and that no manager starves
//! when turns are short and all managers are equally far from the nodes. A turn is one acquire, hold and
//! release of the lock.

use std::{
    cell::{Cell, RefCell},
    fmt,
    future::{IntoFuture as _, pending},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use redlock_core::{
    BackendError, BackendErrorKind, KeyState, LockBackend, MemoryBackend, Redlock, Runtime as _, async_trait,
    node::{Acquire, AcquireReply, Answer, Extend, HoldBack, Inspect, Release, ReleaseReply, Watch},
};
use redlock_tests::{
    harness::sim_runtime::SimRuntime,
    harness::{Harness, ms, s},
};

const TTL: Duration = Duration::from_mins(1);
/// The one-way network latency between a manager and a node.
const ONE_WAY: Duration = Duration::from_micros(100);

/// A connection to a node that adds a random delay to each request and each release notification. Without
/// this jitter, the same manager would win every race.
struct Jittery {
    node: MemoryBackend,
    runtime: SimRuntime,
    entropy: Mutex<Entropy>,
    /// The time at which the latest request is due to be sent. The next request is sent later, so that jitter
    /// does not reorder requests.
    last_send: Mutex<Instant>,
    /// While this flag is set, the connection rejects watches, so the manager gets no release notifications.
    cannot_watch: Arc<AtomicBool>,
}

type Entropy = Box<dyn FnMut(&mut [u8]) + Send>;

impl Jittery {
    /// Returns a random delay of up to half the one-way latency.
    fn delay(&self) -> Duration {
        let mut bytes = [0; 4];
        (self.entropy.lock().unwrap())(&mut bytes);
        ONE_WAY.mul_f64(f64::from(u32::from_le_bytes(bytes)) / f64::from(u32::MAX) / 2.0)
    }

    /// Waits for a random delay, and at least until the previous request has been sent.
    async fn wait_to_send(&self) {
        let now = self.runtime.now();
        let due = {
            let mut last_send = self.last_send.lock().unwrap();
            *last_send = (now + self.delay()).max(*last_send + Duration::from_nanos(1));
            *last_send
        };
        self.runtime.sleep(due - now).await;
    }
}

impl fmt::Debug for Jittery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.node.fmt(f)
    }
}

#[async_trait]
impl LockBackend for Jittery {
    async fn acquire(&self, request: Acquire<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.wait_to_send().await;
        self.node.acquire(request).await
    }

    async fn extend(&self, request: Extend<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.wait_to_send().await;
        self.node.extend(request).await
    }

    async fn release(&self, request: Release<'_>) -> Result<Answer<ReleaseReply>, BackendError> {
        self.wait_to_send().await;
        self.node.release(request).await
    }

    async fn inspect(&self, request: Inspect<'_>) -> Result<Answer<Vec<KeyState>>, BackendError> {
        self.wait_to_send().await;
        self.node.inspect(request).await
    }

    fn can_share(&self) -> bool {
        true
    }

    async fn hold_back(&self, request: HoldBack<'_>) -> Result<(), BackendError> {
        self.wait_to_send().await;
        self.node.hold_back(request).await
    }

    async fn watch(&self, request: Watch<'_>) -> Result<(), BackendError> {
        if self.cannot_watch.load(Ordering::Relaxed) {
            return Err(BackendError::new(BackendErrorKind::Rejected, "no watches"));
        }
        self.node.watch(request).await?;
        self.runtime.sleep(self.delay()).await;
        Ok(())
    }
}

/// Returns a harness with three nodes, whose requests and replies each take `ONE_WAY`.
pub(crate) fn harness(seed: u64) -> Harness {
    harness_with_nodes(seed, 3)
}

fn harness_with_nodes(seed: u64, nodes: usize) -> Harness {
    let harness = Harness::seeded(seed, nodes);
    for node in &harness.nodes {
        node.delay_requests(ONE_WAY);
        node.delay_replies(ONE_WAY);
    }
    harness
}

/// Returns a lock manager whose connections have jitter. Setting `cannot_watch` makes them reject watches.
pub(crate) fn jittery_redlock(harness: &Harness, cannot_watch: &Arc<AtomicBool>) -> Redlock {
    harness.redlock_over(|node| jittery_node(harness, node, cannot_watch))
}

fn jittery_node(harness: &Harness, node: MemoryBackend, cannot_watch: &Arc<AtomicBool>) -> Jittery {
    Jittery {
        node,
        runtime: harness.runtime.clone(),
        entropy: Mutex::new(Box::new(harness.sim.entropy())),
        last_send: Mutex::new(harness.now()),
        cannot_watch: cannot_watch.clone(),
    }
}

/// The time for an uncontended lock and unlock without jitter, which is two round trips.
const LOCK_UNLOCK_TIME: Duration = Duration::from_micros(400);

/// Measurements from a run in which every manager locks again immediately after it unlocks.
#[derive(Debug)]
struct Fairness {
    /// The 99th percentile of the time to acquire the lock. A value of 1 is the time that all the other
    /// managers need for one uncontended turn each.
    p99_wait: f64,
    /// The fraction of its turns that the slowest manager had completed when the fastest manager finished.
    min_share: f64,
    /// The average duration of a turn, relative to a turn without contention.
    turn_time: f64,
    /// The average number of attempts per turn.
    attempts: f64,
}

/// Runs `managers` competing managers, each of which acquires the lock `turns` times and holds it for `hold`.
fn measure_fairness(seed: u64, managers: u32, turns: u32, hold: Duration) -> Fairness {
    let harness = harness(seed);
    let redlocks: Vec<Redlock> = (0..managers).map(|_| jittery_redlock(&harness, &Arc::default())).collect();
    let uncontended_turn = (hold + LOCK_UNLOCK_TIME + ONE_WAY / 2).as_secs_f64();
    let held = Cell::new(false);
    let turns_done = RefCell::new(vec![0; redlocks.len()]);
    let min_share = Cell::new(None);
    let take_turns = async |number: usize| {
        let (mut waits, mut attempts) = (Vec::new(), 0);
        for _ in 0..turns {
            let (lock, took) = harness.timed(redlocks[number].lock("x", TTL).retry_forever()).await;
            let lock = lock.unwrap();
            waits.push(took.as_secs_f64() / uncontended_turn / f64::from(managers - 1));
            attempts += lock.attempts();
            assert!(!held.replace(true), "two managers hold the lock at once");
            harness.runtime.sleep(hold).await;
            held.set(false);
            lock.unlock().await.unwrap();
            turns_done.borrow_mut()[number] += 1;
        }
        if min_share.get().is_none() {
            min_share.set(turns_done.borrow().iter().min().copied());
        }
        (waits, attempts)
    };
    let all = harness.timed(join_all((0..redlocks.len()).map(take_turns)));
    let (per_manager, took) = harness.run(all);
    let mut waits: Vec<f64> = per_manager.iter().flat_map(|(waits, _)| waits.clone()).collect();
    waits.sort_by(f64::total_cmp);
    let total_turns = f64::from(managers * turns);
    Fairness {
        p99_wait: waits[waits.len() * 99 / 100],
        min_share: f64::from(min_share.get().unwrap()) / f64::from(turns),
        turn_time: took.as_secs_f64() / uncontended_turn / total_turns,
        attempts: f64::from(per_manager.iter().map(|(_, attempts)| attempts).sum::<u32>()) / total_turns,
    }
}

/// Measures fairness with five seeds, and returns the median of each measurement.
fn median_fairness(managers: u32, turns: u32) -> Fairness {
    let runs: Vec<Fairness> = (0..5).map(|seed| measure_fairness(seed, managers, turns, ms(2))).collect();
    let median = |figure: fn(&Fairness) -> f64| {
        let mut figures: Vec<f64> = runs.iter().map(figure).collect();
        figures.sort_by(f64::total_cmp);
        figures[figures.len() / 2]
    };
    Fairness {
        p99_wait: median(|run| run.p99_wait),
        min_share: median(|run| run.min_share),
        turn_time: median(|run| run.turn_time),
        attempts: median(|run| run.attempts),
    }
}

#[test]
fn many_managers_that_relock_immediately_take_turns() {
    for managers in [8, 16] {
        let fairness = median_fairness(managers, 16);
        assert!(
            fairness.p99_wait < 4.0 && fairness.turn_time < 1.15 && fairness.attempts < 3.0,
            "{managers}: {fairness:?}"
        );
        assert!(fairness.min_share >= 0.125, "{managers}: {fairness:?}");
    }
}

#[test]
fn three_or_four_managers_that_keep_relocking_get_similar_shares_of_the_lock() {
    for (managers, min_share) in [(3, 0.8), (4, 0.6)] {
        let fairness = median_fairness(managers, 80);
        assert!(fairness.min_share >= min_share && fairness.turn_time < 1.1, "{managers}: {fairness:?}");
    }
}

/// The second manager loses every race until the first manager's loop pauses, so it sees many releases. It
/// must not mistake them for many competing waiters, or it would back off too much afterwards.
#[test]
fn manager_that_starts_later_gets_a_fair_share_against_one_that_keeps_relocking() {
    for hold in [2, 3, 5, 10] {
        harness(1).test(async |harness| {
            let (start, turns_done) = (harness.now(), [Cell::new(0), Cell::new(0)]);
            let take_turns = async |number: usize| {
                let redlock = harness.redlock();
                harness.sleep(100 * number as u64).await;
                while harness.now() - start < s(2) {
                    let lock = redlock.lock("x", TTL).retry_forever().await.unwrap();
                    turns_done[number].update(|count| count + u32::from(harness.now() - start > s(1)));
                    harness.sleep(hold).await;
                    lock.unlock().await.unwrap();
                }
            };
            tokio::join!(take_turns(0), take_turns(1));
            assert!(10 * turns_done[1].get() >= 8 * turns_done[0].get(), "{hold} ms: {turns_done:?}");
        });
    }
}

/// The node with the leftover key refuses every attempt. At first, the manager mistakes that for contention
/// and backs off.
#[test]
fn leftover_key_on_one_node_slows_only_the_first_few_locks() {
    harness(1).test(async |harness| {
        harness.nodes[0].set("x", "left behind", TTL);
        let redlock = harness.redlock();
        for turn in 0..20 {
            let (lock, took) = harness.timed(redlock.lock("x", TTL)).await;
            assert!(turn < 4 || took == 2 * ONE_WAY, "turn {turn}: {took:?}");
            lock.unwrap().unlock().await.unwrap();
        }
    });
}

/// A manager that keeps locking the same name pauses now and then, in case other clients are waiting. These
/// pauses must cost at most 2% of its throughput.
#[test]
fn relocking_one_name_without_contention_is_as_fast_as_locking_new_names() {
    for rtt in [2, 10, 40].map(ms) {
        let turns = |name: fn(u32) -> String| {
            let harness = Harness::new(3);
            harness.nodes.iter().for_each(|node| node.delay_replies(rtt));
            let redlock = harness.redlock();
            harness.run(async {
                let (start, mut turns) = (harness.now(), 0);
                while harness.now() - start < s(15) {
                    redlock.lock(name(turns), TTL).await.unwrap().unlock().await.unwrap();
                    turns += 1;
                }
                f64::from(turns)
            })
        };
        let ratio = turns(|_| "x".to_owned()) / turns(|turn| turn.to_string());
        assert!(ratio >= 0.98, "{rtt:?}: {ratio}");
    }
}

#[test]
fn relocking_is_not_delayed_when_the_previous_long_hold_ended_long_ago() {
    let harness = harness(1);
    harness.run(async {
        let redlock = harness.redlock();
        for single in [false, true] {
            let lock = redlock.lock("x", TTL).await.unwrap();
            harness.sleep(2_000).await;
            lock.unlock().await.unwrap();
            harness.sleep(60_000).await;
            let request = redlock.lock("x", TTL);
            let request = if single { request.retry_count(0) } else { request };
            let (lock, took) = harness.timed(request).await;
            assert_eq!(took, 2 * ONE_WAY, "single: {single}");
            lock.unwrap().unlock().await.unwrap();
        }
    });
}

/// A server that accepts connections but never replies.
#[derive(Debug)]
struct Unresponsive;

#[async_trait]
impl LockBackend for Unresponsive {
    async fn acquire(&self, _: Acquire<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        pending().await
    }

    async fn extend(&self, _: Extend<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        pending().await
    }

    async fn release(&self, _: Release<'_>) -> Result<Answer<ReleaseReply>, BackendError> {
        pending().await
    }

    fn has_connected(&self) -> bool {
        false
    }
}

/// Two managers can split the votes of the two working nodes. New managers have not yet seen the third node
/// time out, but they must not block each other for a whole node timeout while they wait for its vote.
#[test]
fn new_managers_do_not_wait_for_a_node_that_has_never_replied() {
    let harness = harness(1);
    harness.run(async {
        let (_, took) = harness
            .timed(join_all((0..60).map(async |_| {
                let redlock = harness.redlock_over(|node| -> Arc<dyn LockBackend> {
                    if node.name() == Some("node 2") {
                        Arc::new(Unresponsive)
                    } else {
                        Arc::new(jittery_node(&harness, node, &Arc::default()))
                    }
                });
                let lock = redlock.lock("x", TTL).retry_forever().await.unwrap();
                harness.runtime.sleep(ms(10)).await;
                lock.unlock().await.unwrap();
            })))
            .await;
        assert!(took < s(2), "{took:?}");
    });
}

/// The manager that wins first never has to wait. It learns of the other manager only when a node refuses one
/// of its attempts.
#[test]
fn two_managers_that_keep_relocking_share_the_lock_evenly() {
    let fairness = median_fairness(2, 30);
    assert!(fairness.min_share > 0.8 && fairness.turn_time < 1.2 && fairness.attempts < 1.3, "{fairness:?}");
}

#[test]
fn backoff_starts_with_contention_and_stops_soon_after_it_ends() {
    let harness = harness(1);
    let (one, other) = (harness.redlock(), harness.redlock());
    let cycle = async |redlock: &Redlock| {
        let cycle = async { redlock.lock("x", TTL).await.unwrap().unlock().await.unwrap() };
        harness.timed(cycle).await.1
    };
    harness.run(async {
        for _ in 0..5 {
            assert_eq!(cycle(&one).await, LOCK_UNLOCK_TIME);
        }
        for _ in 0..5 {
            let lock = other.lock("x", TTL).await.unwrap();
            let waiting = async {
                let lock = one.lock("x", TTL).await.unwrap();
                lock.unlock().await.unwrap();
            };
            let unlocked = async {
                harness.sleep(50).await;
                lock.unlock().await.unwrap();
            };
            tokio::join!(waiting, unlocked);
            // After this sleep, the backoff that follows the last release is over, so locking is not delayed.
            harness.sleep(50).await;
            assert_eq!(cycle(&one).await, LOCK_UNLOCK_TIME);
        }
        let backs_off = async || cycle(&one).await > LOCK_UNLOCK_TIME;
        assert!(backs_off().await);
        let mut cycles = 1;
        while cycles < 10 && backs_off().await {
            cycles += 1;
        }
        assert!(cycles < 10, "the manager still backs off although the contention has ended");
        for _ in 0..5 {
            assert_eq!(cycle(&one).await, LOCK_UNLOCK_TIME);
        }
    });
}

/// Makes `redlock` wait for another manager's lock, then acquire and release it. Afterwards, `redlock`
/// expects contention and backs off before its next attempt.
async fn experience_contention(harness: &Harness, redlock: &Redlock) {
    let rival = harness.redlock().lock("x", TTL).await.unwrap();
    let waiting = async { redlock.lock("x", TTL).retry_forever().await.unwrap() };
    let unlocked = async {
        harness.sleep(50).await;
        rival.unlock().await.unwrap();
    };
    let (lock, ()) = tokio::join!(waiting, unlocked);
    lock.unlock().await.unwrap();
}

#[test]
fn try_lock_skips_the_backoff_after_contention() {
    let harness = harness(1);
    let redlock = harness.redlock();
    harness.run(async {
        experience_contention(&harness, &redlock).await;
        let (lock, took) = harness.timed(redlock.try_lock("x", TTL)).await;
        assert_eq!(took, 2 * ONE_WAY);
        lock.unwrap().unlock().await.unwrap();
        let (lock, took) = harness.timed(redlock.lock("x", TTL).retry_count(1)).await;
        assert!((4 * ONE_WAY..ms(2)).contains(&took), "{took:?}");
        lock.unwrap().unlock().await.unwrap();
    });
    harness.assert_idle();
}

#[test]
fn backoff_stays_short_when_nodes_cannot_send_notifications() {
    let harness = harness(1);
    let cannot_watch = Arc::default();
    let redlock = jittery_redlock(&harness, &cannot_watch);
    harness.run(async {
        experience_contention(&harness, &redlock).await;
        cannot_watch.store(true, Ordering::Relaxed);
        let (lock, took) = harness.timed(redlock.lock("x", TTL).retry_delay(s(10))).await;
        assert!(took < ms(2), "{took:?}");
        lock.unwrap().unlock().await.unwrap();
    });
}

#[test]
fn handoff_between_managers_takes_two_round_trips() {
    let harness = harness(1);
    let (one, other) = (harness.redlock(), harness.redlock());
    harness.run(async {
        let mut held = one.lock("x", TTL).await.unwrap();
        for turn in 0..6 {
            let next = if turn % 2 == 0 { &other } else { &one };
            let waiting = async { (next.lock("x", TTL).retry_forever().await.unwrap(), harness.now()) };
            let unlocked = async {
                harness.sleep(50).await;
                let begun = harness.now();
                held.unlock().await.unwrap();
                begun
            };
            let ((lock, acquired_at), unlock_started) = tokio::join!(waiting, unlocked);
            assert_eq!(acquired_at - unlock_started, 4 * ONE_WAY, "turn {turn}");
            assert!(lock.attempts() <= 2, "turn {turn}");
            held = lock;
        }
        held.unlock().await.unwrap();
    });
}

/// A node sends the same notification for an extension as for a release. After one false alarm, the waiter
/// verifies each notification before it makes another attempt.
#[test]
fn waiter_mistakes_only_the_first_extension_by_the_holder_for_a_release() {
    let harness = harness(1);
    let (holder, waiter) = (harness.redlock(), harness.redlock());
    harness.run(async {
        let mut held = holder.lock("x", TTL).await.unwrap();
        let waiting = async {
            let lock = waiter.lock("x", TTL).retry_forever().retry_delay(s(1_000)).await.unwrap();
            (lock, harness.now())
        };
        let unlocked = async {
            for _ in 0..20 {
                harness.sleep(1_000).await;
                held.extend(TTL).await.unwrap();
            }
            harness.sleep(1_000).await;
            let unlock_started = harness.now();
            held.unlock().await.unwrap();
            unlock_started
        };
        let ((lock, acquired_at), unlock_started) = tokio::join!(waiting, unlocked);
        assert_eq!(lock.attempts(), 3);
        // After the false alarm, the waiter adds a little jitter before its next attempt.
        assert!(acquired_at - unlock_started < ms(2), "{:?}", acquired_at - unlock_started);
        lock.unlock().await.unwrap();
        waiter.idle().await;
    });
    harness.assert_idle();
}

/// Models the replicas of a service, which all try to start the same periodic job at the same instant.
#[test]
fn exactly_one_of_many_simultaneous_try_locks_succeeds() {
    for managers in [2, 3, 5, 10] {
        for nodes in [3, 5] {
            let harness = harness_with_nodes(managers, nodes);
            let redlocks: Vec<Redlock> =
                (0..managers).map(|_| jittery_redlock(&harness, &Arc::default())).collect();
            harness.run(async {
                for tick in 0..40 {
                    let name = format!("{tick}");
                    let calls = redlocks.iter().map(|redlock| redlock.try_lock(&name, TTL).into_future());
                    let (won, took) = harness.timed(join_all(calls)).await;
                    let won = won.iter().filter(|lock| lock.is_ok()).count();
                    assert_eq!(won, 1, "{managers} managers, {nodes} nodes, tick {tick}");
                    assert!(took < ms(20), "{managers} managers, {nodes} nodes: {took:?}");
                }
            });
        }
    }
}

/// Without jitter, a loop that relocks immediately would win every race, and so would two tasks that share a
/// manager. The other manager must still acquire the lock within a second.
#[test]
fn holder_that_keeps_relocking_does_not_starve_another_manager() {
    // Each bit of `case` selects one of the five options below.
    for case in 0..32 {
        let [single_attempt, unlocks, no_jitter, long_hold, two_tasks] =
            [1, 2, 4, 8, 16].map(|bit| case & bit != 0);
        let harness = harness(case);
        let manager =
            || if no_jitter { harness.redlock() } else { jittery_redlock(&harness, &Arc::default()) };
        let (redlock, other) = (manager(), manager());
        for _ in 0..=u8::from(two_tasks && !single_attempt) {
            let (request, runtime) = (redlock.lock("x", TTL), harness.runtime.clone());
            let request = if single_attempt { request.retry_count(0) } else { request.retry_forever() };
            harness.runtime.spawn(Box::pin(async move {
                loop {
                    let Ok(lock) = request.clone().await else { continue };
                    runtime.sleep(ms(if long_hold { 50 } else { 5 })).await;
                    if unlocks {
                        lock.unlock().await.unwrap();
                    }
                }
            }));
        }
        harness.run(async {
            for turn in 0..4 {
                harness.sleep(130).await;
                let lock = harness.cancel_after(s(1), other.lock("x", TTL).retry_forever()).await;
                drop(lock.unwrap_or_else(|| panic!("case {case:05b}, turn {turn}")).unwrap());
            }
        });
    }
}

/// Also checks that `Lock::took` does not include the time spent waiting for the release.
#[test]
fn try_lock_waits_within_its_timeout_for_a_pending_release_by_the_same_manager() {
    for (nodes_paused, expected) in [(false, 30), (true, 100)] {
        harness(1).test(async |harness| {
            let redlock = harness.redlock();
            drop(redlock.lock("x", TTL).await.unwrap());
            if nodes_paused {
                harness.nodes.iter().for_each(MemoryBackend::stop);
            }
            harness.nodes.iter().for_each(|node| node.delay_replies(ms(10)));
            let (lock, took) = harness.timed(redlock.try_lock("x", TTL).acquire_timeout(ms(100))).await;
            assert_eq!(lock.is_err(), nodes_paused, "{lock:?}");
            assert!(took <= ms(expected), "{took:?}");
            if let Ok(lock) = lock {
                assert!(lock.took() <= ms(11), "{:?}", lock.took());
            }
        });
    }
}
