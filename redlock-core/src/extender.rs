//! Extending all locks that are kept alive, in the background: which one is next, and how many at a time.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    future::{poll_fn, ready},
    panic::AssertUnwindSafe,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Waker},
    time::Instant,
};

use futures_util::{
    FutureExt as _, StreamExt as _,
    future::{AbortHandle, AbortRegistration, Abortable},
    stream::FuturesUnordered,
};

use crate::{rules::renewal::Renewal, runtime::BoxFuture, settings::Settings};

/// A lock that can be kept alive.
pub(crate) trait Extendable: fmt::Debug + Send + Sync {
    /// Extends the lock once. Returns the next extension; `None` for a lock that is not kept alive any more.
    fn extend_once(self: Arc<Self>, renewal: Renewal) -> BoxFuture<Option<Next>>;
}

/// The next extension of a lock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Next {
    pub(crate) due: Instant,
    /// The end of the lock's validity.
    pub(crate) deadline: Instant,
    pub(crate) load: Load,
}

/// How busy the nodes, or this process, were at the last extension.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Load {
    Light,
    /// It took more than a quarter of the time that the nodes have.
    Heavy,
    /// They did not reply in time.
    TooMuch,
}

/// The locks of one manager that are kept alive on one runtime. One task with one timer extends them, while
/// there are any.
#[derive(Debug)]
pub(crate) struct Extender {
    settings: Arc<Settings>,
    state: Mutex<Schedule>,
}

#[derive(Debug, Default)]
struct Schedule {
    locks: BTreeMap<u64, Kept>,
    last_id: u64,
    /// By the moment when their extension is due.
    later: BTreeSet<(Instant, u64)>,
    /// Those whose extension is due, by deadline. When extensions fall behind, the nearest deadlines go first:
    /// so an overloaded process loses only the locks that it cannot extend, and not all of them.
    waiting: BTreeSet<(Instant, u64)>,
    /// How many extensions may be under way: fewer before replies come too late.
    at_once: usize,
    /// Whether there is a task.
    runs: bool,
    /// Until when the task sleeps, unless an extension ends before; and how to wake it.
    wakes: Option<Instant>,
    waker: Option<Waker>,
}

#[derive(Clone, Debug)]
struct Kept {
    lock: Arc<dyn Extendable>,
    renewal: Renewal,
    next: Next,
    /// Ends the extension that is under way, if one is.
    stop: Option<AbortHandle>,
}

impl Extender {
    pub(crate) fn new(settings: Arc<Settings>) -> Self {
        let state = Schedule { at_once: LEAST_AT_ONCE, ..Schedule::default() };
        Self { settings, state: Mutex::new(state) }
    }

    /// Keeps a lock alive until the entry is dropped.
    pub(crate) fn keep(
        self: &Arc<Self>,
        lock: Arc<dyn Extendable>,
        renewal: Renewal,
        next: Next,
    ) -> ExtenderEntry {
        let (id, starts, waker) = {
            let mut state = self.state();
            state.last_id += 1;
            let id = state.last_id;
            state.later.insert((next.due, id));
            state.locks.insert(id, Kept { lock, renewal, next, stop: None });
            let starts = !std::mem::replace(&mut state.runs, true);
            let is_first = state.wakes.is_none_or(|wakes| next.due < wakes);
            (id, starts, if is_first { state.waker.take() } else { None })
        };
        let entry = ExtenderEntry { extender: self.clone(), id };
        if starts {
            self.settings.runtime.spawn(Box::pin(drive(Driver { extender: self.clone(), has_left: false })));
            self.yield_thread();
        }
        self.wake(waker);
        entry
    }

    fn wake(&self, waker: Option<Waker>) {
        if let Some(waker) = waker {
            waker.wake();
            self.yield_thread();
        }
    }

    /// A runtime may hold a new task, or one that was woken, for the thread of the caller. The caller may
    /// block that thread, and all locks would wait. Another task takes that place.
    fn yield_thread(&self) {
        self.settings.runtime.spawn(Box::pin(ready(())));
    }

    fn state(&self) -> MutexGuard<'_, Schedule> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A lock that is kept alive, until this is dropped.
#[derive(Debug)]
pub(crate) struct ExtenderEntry {
    extender: Arc<Extender>,
    id: u64,
}

impl Drop for ExtenderEntry {
    fn drop(&mut self) {
        let (kept, waker) = {
            let mut state = self.extender.state();
            let Some(kept) = state.locks.remove(&self.id) else { return };
            state.later.remove(&(kept.next.due, self.id));
            state.waiting.remove(&(kept.next.deadline, self.id));
            let waker = if state.locks.is_empty() { state.waker.take() } else { None };
            (kept, waker)
        };
        if let Some(stop) = &kept.stop {
            stop.abort();
        }
        self.extender.wake(waker);
    }
}

/// The task. When its runtime drops it, the next lock starts another one, which takes its locks over.
struct Driver {
    extender: Arc<Extender>,
    has_left: bool,
}

enum Step {
    Extend(u64, Kept, AbortRegistration),
    /// Waits until this moment, or until an extension ends.
    Wait(Option<Instant>),
    Leave,
}

impl Driver {
    fn step(&mut self, under_way: usize, cx: &Context<'_>) -> Step {
        let now = self.extender.settings.now();
        let mut state = self.extender.state();
        if state.locks.is_empty() {
            // Under the lock, so that the next lock starts another task.
            (state.runs, self.has_left) = (false, true);
            return Step::Leave;
        }
        while let Some((due, id)) = state.later.first().copied()
            && due <= now
        {
            state.later.pop_first();
            if let Some(deadline) = state.locks.get(&id).map(|kept| kept.next.deadline) {
                state.waiting.insert((deadline, id));
            }
        }
        if under_way < state.at_once
            && let Some((_, id)) = state.waiting.pop_first()
            && let Some(kept) = state.locks.get_mut(&id)
        {
            // Under the lock, so that a lock that is taken out from now on is not extended.
            let (stop, stopped) = AbortHandle::new_pair();
            kept.stop = Some(stop);
            return Step::Extend(id, kept.clone(), stopped);
        }
        state.wakes = state.later.first().map(|(due, _)| *due);
        let (wakes, old) = (state.wakes, state.waker.replace(cx.waker().clone()));
        // Outside of the lock, because wakers are foreign code, and may own a task.
        drop(state);
        drop(old);
        Step::Wait(wakes)
    }

    /// Begins an extension. One that panics ends its own lock's keep-alive, and no other's.
    fn extend(id: u64, kept: Kept, stopped: AbortRegistration) -> BoxFuture<(u64, Option<Next>)> {
        let extension = AssertUnwindSafe(kept.lock.extend_once(kept.renewal)).catch_unwind();
        let extension = Abortable::new(extension, stopped);
        Box::pin(extension.map(move |next| (id, next.ok().and_then(Result::ok).flatten())))
    }

    fn finish(&self, id: u64, next: Option<Next>) {
        let over = {
            let mut state = self.extender.state();
            if let Some(next) = next {
                let at_once = match next.load {
                    Load::Light => state.at_once + 1,
                    Load::Heavy => state.at_once - 1,
                    Load::TooMuch => state.at_once / 8 * 7,
                };
                state.at_once = at_once.clamp(LEAST_AT_ONCE, MOST_AT_ONCE);
            }
            match (state.locks.get_mut(&id), next) {
                (Some(kept), Some(next)) => {
                    (kept.next, kept.stop) = (next, None);
                    state.later.insert((next.due, id));
                    None
                }
                _ => state.locks.remove(&id),
            }
        };
        drop(over);
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        if self.has_left {
            return;
        }
        let old = {
            let mut state = self.extender.state();
            state.runs = false;
            let Schedule { locks, later, .. } = &mut *state;
            // Nobody drives the extensions that are under way any more.
            let stuck =
                locks.iter_mut().filter_map(|(id, kept)| kept.stop.take().map(|_| (kept.next.due, *id)));
            later.extend(stuck);
            state.waker.take()
        };
        drop(old);
    }
}

async fn drive(mut driver: Driver) {
    let mut under_way = FuturesUnordered::new();
    let mut timer = Timer::default();
    poll_fn(|cx| {
        for _ in 0..STEPS_AT_ONCE {
            while let Poll::Ready(Some((id, next))) = under_way.poll_next_unpin(cx) {
                driver.finish(id, next);
            }
            match driver.step(under_way.len(), cx) {
                Step::Extend(id, kept, stopped) => under_way.push(Driver::extend(id, kept, stopped)),
                Step::Wait(until) => {
                    if timer.poll(until, &driver.extender.settings, cx).is_pending() {
                        return Poll::Pending;
                    }
                }
                Step::Leave => return Poll::Ready(()),
            }
        }
        // Others have their turn.
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// The task's timer, while it waits for a moment.
#[derive(Default)]
struct Timer(Option<(Instant, BoxFuture<()>)>);

impl Timer {
    fn poll(&mut self, until: Option<Instant>, settings: &Settings, cx: &mut Context<'_>) -> Poll<()> {
        if self.0.as_ref().map(|(set, _)| *set) != until {
            self.0 = until.map(|until| (until, settings.sleep_until(until)));
        }
        let Some((_, sleep)) = &mut self.0 else { return Poll::Pending };
        let poll = sleep.as_mut().poll(cx);
        if poll.is_ready() {
            self.0 = None;
        }
        poll
    }
}

/// Far more than a process that keeps up ever has under way at a time.
const MOST_AT_ONCE: usize = 512;
/// How many extensions may be under way at the start, and while nodes do not reply.
const LEAST_AT_ONCE: usize = 16;
/// How many extensions begin before other tasks have their turn.
const STEPS_AT_ONCE: usize = 32;

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicUsize, Ordering},
        time::Duration,
    };

    use tokio::{
        runtime::Handle,
        time::{Instant as TokioInstant, sleep},
    };

    use super::*;
    use crate::{
        rules::drift::{Drift, Ttl},
        runtime::TokioRuntime,
    };

    const TTL: Duration = Duration::from_secs(30);

    #[derive(Debug)]
    enum Kind {
        Healthy,
        Failing,
        Panicking,
        /// Its extension takes forever.
        Hanging,
    }

    #[derive(Debug)]
    struct TestLock {
        kind: Kind,
        begun: AtomicUsize,
        ended: AtomicUsize,
    }

    impl Extendable for TestLock {
        fn extend_once(self: Arc<Self>, renewal: Renewal) -> BoxFuture<Option<Next>> {
            self.begun.fetch_add(1, Ordering::Relaxed);
            Box::pin(async move {
                let _ended = Ended(&self.ended);
                match self.kind {
                    Kind::Healthy | Kind::Failing => sleep(Duration::from_millis(1)).await,
                    Kind::Panicking => panic!("in an extension"),
                    Kind::Hanging => std::future::pending().await,
                }
                let now = TokioInstant::now().into_std();
                let failed = matches!(self.kind, Kind::Failing);
                let due = if failed { renewal.retry(now) } else { renewal.next(now, |_| 0) };
                Some(Next {
                    due,
                    deadline: now + TTL,
                    load: if failed { Load::TooMuch } else { Load::Light },
                })
            })
        }
    }

    struct Ended<'a>(&'a AtomicUsize);

    impl Drop for Ended<'_> {
        fn drop(&mut self) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    impl TestLock {
        fn new(kind: Kind) -> Arc<Self> {
            Arc::new(Self { kind, begun: AtomicUsize::new(0), ended: AtomicUsize::new(0) })
        }

        fn kept(extender: &Arc<Extender>, kind: Kind) -> (Arc<Self>, ExtenderEntry) {
            let lock = Self::new(kind);
            let now = extender.settings.now();
            let first = Next { due: now + TTL / 3, deadline: now + TTL, load: Load::Light };
            let entry = extender.keep(lock.clone(), renewal(), first);
            (lock, entry)
        }

        fn count(&self) -> (usize, usize) {
            (self.begun.load(Ordering::Relaxed), self.ended.load(Ordering::Relaxed))
        }
    }

    fn renewal() -> Renewal {
        let drift = Drift::new(0.01).unwrap();
        Renewal::new(Ttl::new(TTL, drift).unwrap(), drift, None)
    }

    fn extender() -> Arc<Extender> {
        let (runtime, drift) = (Arc::new(TokioRuntime::current()), Drift::new(0.01).unwrap());
        Arc::new(Extender::new(Arc::new(Settings::new(runtime, drift))))
    }

    fn tasks() -> usize {
        Handle::current().metrics().num_alive_tasks()
    }

    #[tokio::test(start_paused = true)]
    async fn an_extension_that_fails_or_panics_or_hangs_harms_no_other_lock() {
        let extender = extender();
        let kinds = [Kind::Healthy, Kind::Failing, Kind::Panicking, Kind::Hanging];
        let (locks, entries): (Vec<_>, Vec<_>) =
            kinds.into_iter().map(|kind| TestLock::kept(&extender, kind)).unzip();
        sleep(TTL * 10).await;
        let [healthy, failing, panicking, hanging] = [0, 1, 2, 3].map(|lock| locks[lock].count());
        assert_eq!((healthy, panicking, hanging), ((29, 29), (1, 1), (1, 0)));
        // Every tenth of the TTL after the first third.
        assert!((96..=97).contains(&failing.0), "{failing:?}");
        assert_eq!(tasks(), 1);
        drop(entries);
        sleep(Duration::from_millis(1)).await;
        assert_eq!((tasks(), locks[3].count()), (0, (1, 1)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_lock_that_is_taken_out_is_not_extended_and_what_is_under_way_is_dropped() {
        let extender = extender();
        let (kept, _entry) = TestLock::kept(&extender, Kind::Healthy);
        let (gone, entry) = TestLock::kept(&extender, Kind::Healthy);
        let (hanging, hanging_entry) = TestLock::kept(&extender, Kind::Hanging);
        drop(entry);
        sleep(TTL / 2).await;
        assert_eq!((gone.count(), hanging.count()), ((0, 0), (1, 0)));
        drop(hanging_entry);
        sleep(Duration::from_millis(1)).await;
        assert_eq!(hanging.count(), (1, 1));
        sleep(TTL).await;
        assert_eq!((kept.count(), hanging.count(), tasks()), ((4, 4), (1, 1), 1));
    }

    #[tokio::test(start_paused = true)]
    async fn a_lock_that_is_taken_out_as_its_extension_begins_is_not_extended() {
        let extender = extender();
        extender.state().runs = true;
        let mut driver = Driver { extender: extender.clone(), has_left: false };
        let (lock, entry) = TestLock::kept(&extender, Kind::Healthy);
        sleep(TTL / 2).await;
        let step = driver.step(0, &Context::from_waker(Waker::noop()));
        let Step::Extend(id, kept, stopped) = step else { panic!("it is due") };
        drop(entry);
        Driver::extend(id, kept, stopped).await;
        assert_eq!(lock.count().1, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn the_locks_of_a_task_that_is_dropped_are_taken_over_by_the_next() {
        let extender = extender();
        let driver = Driver { extender: extender.clone(), has_left: false };
        extender.state().runs = true;
        let (first, _first) = TestLock::kept(&extender, Kind::Healthy);
        sleep(TTL / 2).await;
        // As the end of a runtime does.
        drop(driver);
        assert_eq!((first.count(), tasks()), ((0, 0), 0), "nobody extends it");
        let (_, _second) = TestLock::kept(&extender, Kind::Healthy);
        sleep(TTL).await;
        assert_eq!((first.count(), tasks()), ((3, 3), 1), "at once, and every third of the TTL");
    }

    #[tokio::test(start_paused = true)]
    async fn when_extensions_fall_behind_the_nearest_deadlines_go_first() {
        let extender = extender();
        let keep = |kind, deadline| {
            let lock = TestLock::new(kind);
            let now = extender.settings.now();
            (
                lock.clone(),
                extender.keep(
                    lock,
                    renewal(),
                    Next { due: now, deadline: now + deadline, load: Load::Light },
                ),
            )
        };
        let mut hanging: Vec<_> = (0..LEAST_AT_ONCE).map(|_| keep(Kind::Hanging, TTL)).collect();
        sleep(Duration::from_millis(1)).await;
        let waiting = [3, 1, 2].map(|share| keep(Kind::Hanging, share * TTL));
        let begun = || waiting.each_ref().map(|(lock, _)| lock.count().0);
        for expected in [[0, 0, 0], [0, 1, 0], [0, 1, 1], [1, 1, 1]] {
            sleep(Duration::from_millis(1)).await;
            assert_eq!(begun(), expected);
            drop(hanging.pop());
        }
    }
}
