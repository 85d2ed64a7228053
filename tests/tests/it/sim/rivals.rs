//! Managers of several processes that want the same resource: how they share it, and what that costs.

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
    Acquire, AcquireReply, BackendError, BackendErrorKind, Extend, HoldBack, Inspect, KeyState, LockBackend,
    MemoryBackend, Redlock, Release, ReleaseReply, Runtime as _, Watch, async_trait,
};
use redlock_tests::{
    harness::{Harness, ms, s},
    sim_runtime::SimRuntime,
};

const TTL: Duration = Duration::from_secs(60);
/// Between a manager and a node.
const ONE_WAY: Duration = Duration::from_micros(100);

/// A connection to a node on which each request and each report takes another time: else the same manager
/// wins every race.
struct Uneven {
    node: MemoryBackend,
    runtime: SimRuntime,
    entropy: Mutex<Entropy>,
    /// When the last request has been sent: they keep their order.
    last: Mutex<Instant>,
    cannot_watch: Arc<AtomicBool>,
}

type Entropy = Box<dyn FnMut(&mut [u8]) + Send>;

impl Uneven {
    /// Up to half of the time between a manager and a node.
    fn delay(&self) -> Duration {
        let mut bytes = [0; 4];
        (self.entropy.lock().unwrap())(&mut bytes);
        ONE_WAY.mul_f64(f64::from(u32::from_le_bytes(bytes)) / f64::from(u32::MAX) / 2.0)
    }

    async fn sent(&self) {
        let now = self.runtime.now();
        let due = {
            let mut last = self.last.lock().unwrap();
            *last = (now + self.delay()).max(*last + Duration::from_nanos(1));
            *last
        };
        self.runtime.sleep(due - now).await;
    }
}

impl fmt::Debug for Uneven {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.node.fmt(f)
    }
}

#[async_trait]
impl LockBackend for Uneven {
    async fn acquire(&self, request: Acquire<'_>) -> Result<AcquireReply, BackendError> {
        self.sent().await;
        self.node.acquire(request).await
    }

    async fn extend(&self, request: Extend<'_>) -> Result<AcquireReply, BackendError> {
        self.sent().await;
        self.node.extend(request).await
    }

    async fn release(&self, request: Release<'_>) -> Result<ReleaseReply, BackendError> {
        self.sent().await;
        self.node.release(request).await
    }

    async fn inspect(&self, request: Inspect<'_>) -> Result<Vec<KeyState>, BackendError> {
        self.sent().await;
        self.node.inspect(request).await
    }

    fn can_share(&self) -> bool {
        true
    }

    async fn hold_back(&self, request: HoldBack<'_>) -> Result<(), BackendError> {
        self.sent().await;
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

pub(crate) fn harness(seed: u64) -> Harness {
    harness_of(seed, 3)
}

fn harness_of(seed: u64, nodes: usize) -> Harness {
    let harness = Harness::seeded(seed, nodes);
    for node in &harness.nodes {
        node.delay_requests(ONE_WAY);
        node.delay_replies(ONE_WAY);
    }
    harness
}

pub(crate) fn uneven(harness: &Harness, cannot_watch: &Arc<AtomicBool>) -> Redlock {
    harness.redlock_over(|node| uneven_node(harness, node, cannot_watch))
}

fn uneven_node(harness: &Harness, node: MemoryBackend, cannot_watch: &Arc<AtomicBool>) -> Uneven {
    Uneven {
        node,
        runtime: harness.runtime.clone(),
        entropy: Mutex::new(Box::new(harness.sim.entropy())),
        last: Mutex::new(harness.now()),
        cannot_watch: cannot_watch.clone(),
    }
}

/// How long a lock and its unlock take, without any delay of the [`Uneven`].
const CYCLE: Duration = Duration::from_micros(400);

/// What it was like when managers locked again as soon as they had unlocked.
#[derive(Debug)]
struct Shared {
    /// The wait that only one of a hundred exceeds, in turns of all others, once each.
    p99: f64,
    /// The turns of the one that had fewest, over those of the one that had most, when the first was done.
    least: f64,
    /// How long a turn took, over that of a manager alone.
    turn: f64,
    /// Rounds for each turn.
    attempts: f64,
}

fn shared(seed: u64, managers: u32, turns: u32, hold: Duration) -> Shared {
    let harness = harness(seed);
    let redlocks: Vec<Redlock> = (0..managers).map(|_| uneven(&harness, &Arc::default())).collect();
    let alone = (hold + CYCLE + ONE_WAY / 2).as_secs_f64();
    let held = Cell::new(false);
    let had = RefCell::new(vec![0; redlocks.len()]);
    let least = Cell::new(None);
    let take_turns = async |number: usize| {
        let (mut waits, mut attempts) = (Vec::new(), 0);
        for _ in 0..turns {
            let (lock, took) = harness.timed(redlocks[number].lock("x", TTL).retry_forever()).await;
            let lock = lock.unwrap();
            waits.push(took.as_secs_f64() / alone / f64::from(managers - 1));
            attempts += lock.attempts();
            assert!(!held.replace(true), "two have it");
            harness.runtime.sleep(hold).await;
            held.set(false);
            lock.unlock().await.unwrap();
            had.borrow_mut()[number] += 1;
        }
        if least.get().is_none() {
            least.set(had.borrow().iter().min().copied());
        }
        (waits, attempts)
    };
    let all = harness.timed(join_all((0..redlocks.len()).map(take_turns)));
    let (each, took) = harness.run(all);
    let mut waits: Vec<f64> = each.iter().flat_map(|(waits, _)| waits.clone()).collect();
    waits.sort_by(f64::total_cmp);
    let all = f64::from(managers * turns);
    Shared {
        p99: waits[waits.len() * 99 / 100],
        least: f64::from(least.get().unwrap()) / f64::from(turns),
        turn: took.as_secs_f64() / alone / all,
        attempts: f64::from(each.iter().map(|(_, attempts)| attempts).sum::<u32>()) / all,
    }
}

/// The middle one of several runs, each figure by itself.
fn usual(managers: u32, turns: u32) -> Shared {
    let runs: Vec<Shared> = (0..5).map(|seed| shared(seed, managers, turns, ms(2))).collect();
    let middle = |figure: fn(&Shared) -> f64| {
        let mut figures: Vec<f64> = runs.iter().map(figure).collect();
        figures.sort_by(f64::total_cmp);
        figures[figures.len() / 2]
    };
    Shared {
        p99: middle(|run| run.p99),
        least: middle(|run| run.least),
        turn: middle(|run| run.turn),
        attempts: middle(|run| run.attempts),
    }
}

#[test]
fn many_managers_that_come_back_at_once_take_turns() {
    for managers in [8, 16] {
        let shared = usual(managers, 16);
        assert!(shared.p99 < 4.0 && shared.turn < 1.15 && shared.attempts < 3.0, "{managers}: {shared:?}");
        assert!(shared.least >= 0.125, "{managers}: {shared:?}");
    }
}

#[test]
fn a_few_managers_in_a_loop_have_similar_shares() {
    for (managers, least) in [(3, 0.8), (4, 0.6)] {
        let shared = usual(managers, 80);
        assert!(shared.least >= least && shared.turn < 1.1, "{managers}: {shared:?}");
    }
}

/// The newcomer loses each race until the loop pauses, and so sees as many releases as in a crowd.
#[test]
fn who_has_waited_long_for_a_loop_has_its_share_afterwards() {
    for hold in [2, 3, 5, 10] {
        harness(1).test(async |harness| {
            let (start, had) = (harness.now(), [Cell::new(0), Cell::new(0)]);
            let take_turns = async |number: usize| {
                let redlock = harness.redlock();
                harness.sleep(100 * number as u64).await;
                while harness.now() - start < s(2) {
                    let lock = redlock.lock("x", TTL).retry_forever().await.unwrap();
                    had[number].update(|had| had + u32::from(harness.now() - start > s(1)));
                    harness.sleep(hold).await;
                    lock.unlock().await.unwrap();
                }
            };
            tokio::join!(take_turns(0), take_turns(1));
            assert!(10 * had[1].get() >= 8 * had[0].get(), "{hold} ms: {had:?}");
        });
    }
}

/// Its refusal looks like that for a rival.
#[test]
fn a_key_that_was_left_on_one_node_slows_only_the_first_locks() {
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

/// Rivals that do not exist cost next to nothing.
#[test]
fn a_manager_alone_locks_one_name_as_often_as_new_ones() {
    for trip in [2, 10, 40].map(ms) {
        let turns = |name: fn(u32) -> String| {
            let harness = Harness::new(3);
            harness.nodes.iter().for_each(|node| node.delay_replies(trip));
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
        let share = turns(|_| "x".to_owned()) / turns(|turn| turn.to_string());
        assert!(share >= 0.98, "{trip:?}: {share}");
    }
}

#[test]
fn who_comes_back_long_after_a_long_hold_does_not_pause() {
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

/// A server that accepts connections, and answers nothing.
#[derive(Debug)]
struct Mute;

#[async_trait]
impl LockBackend for Mute {
    async fn acquire(&self, _: Acquire<'_>) -> Result<AcquireReply, BackendError> {
        pending().await
    }

    async fn extend(&self, _: Extend<'_>) -> Result<AcquireReply, BackendError> {
        pending().await
    }

    async fn release(&self, _: Release<'_>) -> Result<ReleaseReply, BackendError> {
        pending().await
    }

    fn has_connected(&self) -> bool {
        false
    }
}

/// Two of them may keep each other from a majority, and do not know yet that the third node is silent.
#[test]
fn new_managers_do_not_wait_for_a_node_that_has_never_answered() {
    let harness = harness(1);
    harness.run(async {
        let (_, took) = harness
            .timed(join_all((0..60).map(async |_| {
                let redlock = harness.redlock_over(|node| -> Arc<dyn LockBackend> {
                    if node.name() == Some("node 2") {
                        Arc::new(Mute)
                    } else {
                        Arc::new(uneven_node(&harness, node, &Arc::default()))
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

/// The first of them never waits, and so learns of the other only from a node that refuses.
#[test]
fn a_manager_that_never_waits_lets_the_only_other_one_have_its_turns() {
    let shared = usual(2, 30);
    assert!(shared.least > 0.8 && shared.turn < 1.2 && shared.attempts < 1.3, "{shared:?}");
}

#[test]
fn a_manager_without_rivals_never_waits_and_one_whose_rivals_have_gone_soon_does_not() {
    let harness = harness(1);
    let (one, other) = (harness.redlock(), harness.redlock());
    let cycle = async |redlock: &Redlock| {
        let cycle = async { redlock.lock("x", TTL).await.unwrap().unlock().await.unwrap() };
        harness.timed(cycle).await.1
    };
    harness.run(async {
        for _ in 0..5 {
            assert_eq!(cycle(&one).await, CYCLE);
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
            // Others have come first by now.
            harness.sleep(50).await;
            assert_eq!(cycle(&one).await, CYCLE);
        }
        let lets_others_go_first = async || cycle(&one).await > CYCLE;
        assert!(lets_others_go_first().await);
        let mut cycles = 1;
        while cycles < 10 && lets_others_go_first().await {
            cycles += 1;
        }
        assert!(cycles < 10, "it does not forget");
        for _ in 0..5 {
            assert_eq!(cycle(&one).await, CYCLE);
        }
    });
}

/// Lets the manager wait for another one once, so that it knows of rivals, and has just released the lock.
async fn after_a_rival(harness: &Harness, redlock: &Redlock) {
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
fn a_single_attempt_waits_for_nobody() {
    let harness = harness(1);
    let redlock = harness.redlock();
    harness.run(async {
        after_a_rival(&harness, &redlock).await;
        let (lock, took) = harness.timed(redlock.try_lock("x", TTL)).await;
        assert_eq!(took, 2 * ONE_WAY);
        lock.unwrap().unlock().await.unwrap();
        let (lock, took) = harness.timed(redlock.lock("x", TTL).retry_count(1)).await;
        assert!((4 * ONE_WAY..ms(2)).contains(&took), "{took:?}");
        lock.unwrap().unlock().await.unwrap();
    });
    harness.assert_at_rest();
}

#[test]
fn who_lets_others_go_first_does_not_wait_for_nodes_that_cannot_tell() {
    let harness = harness(1);
    let cannot_watch = Arc::default();
    let redlock = uneven(&harness, &cannot_watch);
    harness.run(async {
        after_a_rival(&harness, &redlock).await;
        cannot_watch.store(true, Ordering::Relaxed);
        let (lock, took) = harness.timed(redlock.lock("x", TTL).retry_delay(s(10))).await;
        assert!(took < ms(2), "{took:?}");
        lock.unwrap().unlock().await.unwrap();
    });
}

#[test]
fn a_hand_over_takes_a_release_and_an_acquire() {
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
            let ((lock, had), begun) = tokio::join!(waiting, unlocked);
            assert_eq!(had - begun, 4 * ONE_WAY, "turn {turn}");
            assert!(lock.attempts() <= 2, "turn {turn}");
            held = lock;
        }
        held.unlock().await.unwrap();
    });
}

/// The nodes report an extension as they report a release.
#[test]
fn an_extension_costs_who_waits_one_attempt_and_those_after_it_none() {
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
            let begun = harness.now();
            held.unlock().await.unwrap();
            begun
        };
        let ((lock, had), begun) = tokio::join!(waiting, unlocked);
        assert_eq!(lock.attempts(), 3);
        // It has seen others get the lock, as it believes.
        assert!(had - begun < ms(2), "{:?}", had - begun);
        lock.unlock().await.unwrap();
        waiter.idle().await;
    });
    harness.assert_at_rest();
}

/// As replicas of a service do that run a job once a period.
#[test]
fn of_many_single_attempts_at_one_instant_one_gets_the_lock() {
    for managers in [2, 3, 5, 10] {
        for nodes in [3, 5] {
            let harness = harness_of(managers, nodes);
            let redlocks: Vec<Redlock> = (0..managers).map(|_| uneven(&harness, &Arc::default())).collect();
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

/// With the same times for all requests the loop would win each race, and so would two tasks of one manager.
#[test]
fn a_loop_under_a_lock_lets_others_have_it_within_a_second() {
    // A bit for each choice.
    for case in 0..32 {
        let [single, unlocks, is_even, is_long, has_two] = [1, 2, 4, 8, 16].map(|bit| case & bit != 0);
        let harness = harness(case);
        let manager = || if is_even { harness.redlock() } else { uneven(&harness, &Arc::default()) };
        let (redlock, other) = (manager(), manager());
        for _ in 0..=u8::from(has_two && !single) {
            let (request, runtime) = (redlock.lock("x", TTL), harness.runtime.clone());
            let request = if single { request.retry_count(0) } else { request.retry_forever() };
            harness.runtime.spawn(Box::pin(async move {
                loop {
                    let Ok(lock) = request.clone().await else { continue };
                    runtime.sleep(ms(if is_long { 50 } else { 5 })).await;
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

#[test]
fn a_single_attempt_waits_for_a_release_within_its_bound_and_counts_from_its_end() {
    for (silent, expected) in [(false, 30), (true, 100)] {
        harness(1).test(async |harness| {
            let redlock = harness.redlock();
            drop(redlock.lock("x", TTL).await.unwrap());
            if silent {
                harness.nodes.iter().for_each(MemoryBackend::stop);
            }
            harness.nodes.iter().for_each(|node| node.delay_replies(ms(10)));
            let (lock, took) = harness.timed(redlock.try_lock("x", TTL).acquire_timeout(ms(100))).await;
            assert_eq!(lock.is_err(), silent, "{lock:?}");
            assert!(took <= ms(expected), "{took:?}");
            if let Ok(lock) = lock {
                assert!(lock.took() <= ms(11), "{:?}", lock.took());
            }
        });
    }
}
