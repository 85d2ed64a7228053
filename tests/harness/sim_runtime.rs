//! A deterministic async runtime with simulated time, which makes tests fast and their failures repeatable.
//!
//! All tasks run on one thread, in an order chosen by a seeded random number generator. When no task is
//! ready, time jumps to the next timer. Tasks belong to simulated processes, which a test can pause or kill
//! and whose clocks can drift. "True time" is the simulation's reference time, as opposed to what a process's
//! own clock shows.

use std::{
    collections::VecDeque,
    fmt,
    future::{Future, poll_fn},
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Waker},
    time::{Duration, Instant},
};

use rand::{RngExt, SeedableRng, rngs::ChaCha20Rng};
use redlock_core::{BoxFuture, Runtime};

use self::{
    clock::Clock,
    process::Process,
    timer::{TaskWaker, Timer, Timers},
};

mod clock;
mod process;
mod timer;

/// A simulation. Running the same program with the same seed always polls the same tasks in the same order.
///
/// Time does not advance while any task is ready, and jumps to the next timer when no task is. When several
/// tasks are ready, the seed decides which runs next.
///
/// Every task belongs to a simulated process. Each process has its own clock, and can be stopped or killed.
pub struct Sim {
    runtime: SimRuntime,
    seed: u64,
}

/// A handle that spawns tasks and reads the clock for one process of a [`Sim`]. It is cheap to clone.
#[derive(Clone)]
pub struct SimRuntime {
    shared: Arc<Shared>,
    process: usize,
}

/// The identifier of a simulated process in a [`Sim`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessId(usize);

struct Shared {
    origin: Instant,
    state: Mutex<State>,
}

struct State {
    elapsed: Duration,
    rng: ChaCha20Rng,
    /// All tasks, indexed by task number. An entry is `None` if its task has finished or is being polled. The
    /// entry for [`MAIN_TASK`] is always `None`, because `Sim::run` owns that future.
    tasks: Vec<Option<Task>>,
    processes: Vec<Process>,
    ready: VecDeque<usize>,
    timers: Timers,
    polls: u64,
}

struct Task {
    process: usize,
    future: BoxFuture<()>,
    waker: Waker,
}

impl Sim {
    /// Creates a simulation in which `seed` determines every random choice.
    #[must_use]
    #[allow(clippy::disallowed_methods)]
    pub fn new(seed: u64) -> Self {
        let state = State {
            elapsed: Duration::ZERO,
            rng: ChaCha20Rng::seed_from_u64(seed),
            tasks: vec![None],
            processes: vec![Process::default()],
            ready: VecDeque::new(),
            timers: Timers::default(),
            polls: 0,
        };
        // Reading the real clock does not break determinism, because only differences between instants are
        // used.
        let shared = Shared { origin: Instant::now(), state: Mutex::new(state) };
        Self { runtime: SimRuntime { shared: Arc::new(shared), process: MAIN_PROCESS }, seed }
    }

    /// Returns the runtime of the main process, in which [`Sim::run`] polls its future. This process's clock
    /// shows the true time.
    #[must_use]
    pub fn runtime(&self) -> SimRuntime {
        self.runtime.clone()
    }

    /// Creates a process and returns its runtime. The process's clock runs `drift_ppm` parts per million
    /// faster than true time, or slower if `drift_ppm` is negative.
    #[must_use]
    pub fn process(&self, drift_ppm: i32) -> SimRuntime {
        let mut state = self.runtime.state();
        state.processes.push(Process { clock: Clock::new(drift_ppm), ..Process::default() });
        SimRuntime { shared: self.runtime.shared.clone(), process: state.processes.len() - 1 }
    }

    /// Returns a source of random bytes for one lock manager's lock tokens and jitter. Each call returns a
    /// different stream, and all streams are derived from the seed.
    pub fn entropy(&self) -> impl FnMut(&mut [u8]) + Send + 'static {
        let mut rng = ChaCha20Rng::from_rng(&mut self.runtime.state().rng);
        move |bytes| rng.fill(bytes)
    }

    /// Runs `main` and all spawned tasks until `main` completes. Unfinished tasks continue in the next call.
    ///
    /// # Panics
    ///
    /// Panics if `main` hangs, meaning that no task is ready and no timer is set. Also panics if the
    /// simulation takes more steps than any test should need, which indicates a busy loop.
    pub fn run<T>(&self, main: impl Future<Output = T>) -> T {
        self.run_watched(main, |_| ())
    }

    /// Runs `main` like [`Sim::run`], and calls `watch` after each poll with the process whose task was
    /// polled.
    ///
    /// # Panics
    ///
    /// Panics on a hang or a busy loop, like [`Sim::run`].
    pub fn run_watched<T>(&self, main: impl Future<Output = T>, mut watch: impl FnMut(ProcessId)) -> T {
        let mut main = pin!(main);
        let waker = self.runtime.waker(MAIN_TASK);
        self.runtime.state().ready.push_back(MAIN_TASK);
        loop {
            let Some((number, task)) = self.runtime.next_ready() else {
                assert!(
                    self.runtime.advance(),
                    "nothing can run any more, but the main future has not completed: seed {}",
                    self.seed
                );
                continue;
            };
            if number == MAIN_TASK {
                if let Poll::Ready(output) = main.as_mut().poll(&mut Context::from_waker(&waker)) {
                    return output;
                }
                watch(ProcessId(MAIN_PROCESS));
            } else if let Some(task) = task {
                let process = ProcessId(task.process);
                self.runtime.poll_task(number, task);
                watch(process);
            }
        }
    }
}

impl Drop for Sim {
    /// Drops all tasks to break the reference cycle between the tasks and the runtime.
    ///
    /// A task's destructor may use the runtime, so the tasks are dropped after the state mutex is unlocked. A
    /// destructor may also spawn new tasks, so the loop repeats until no task is left.
    fn drop(&mut self) {
        loop {
            let tasks = std::mem::take(&mut self.runtime.state().tasks);
            if tasks.is_empty() {
                return;
            }
        }
    }
}

impl fmt::Debug for Sim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sim").field("seed", &self.seed).field("runtime", &self.runtime).finish()
    }
}

impl SimRuntime {
    /// Returns the ID of the process that this runtime belongs to.
    #[must_use]
    pub fn process_id(&self) -> ProcessId {
        ProcessId(self.process)
    }

    /// Returns the true time that has passed since the simulation started, ignoring this process's clock.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.state().elapsed
    }

    /// Returns the number of unfinished spawned tasks in all processes.
    #[must_use]
    pub fn tasks(&self) -> usize {
        self.state().tasks.iter().flatten().count()
    }

    /// Returns the number of pending timers in all processes.
    #[must_use]
    pub fn timers(&self) -> usize {
        self.state().timers.count()
    }

    /// Advances the true time by `duration` without running any task, as if the whole program had been
    /// paused.
    pub fn stall(&self, duration: Duration) {
        self.state().elapsed += duration;
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.shared.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn waker(&self, task: usize) -> Waker {
        Waker::from(Arc::new(TaskWaker { runtime: self.clone(), task }))
    }

    /// Picks a ready task at random, removes it from `tasks`, and returns its number and the task. The task
    /// is `None` if the number is [`MAIN_TASK`] or belongs to a finished task.
    ///
    /// A task whose process is paused is parked instead of being returned. Returns `None` if no task can run.
    fn next_ready(&self) -> Option<(usize, Option<Task>)> {
        let mut state = self.state();
        state.polls += 1;
        assert!(
            state.polls < MAX_POLLS,
            "probable busy loop: {MAX_POLLS} steps taken by {:?}",
            state.elapsed
        );
        while !state.ready.is_empty() {
            let choices = state.ready.len();
            let choice = state.rng.random_range(0..choices);
            let number = state.ready.remove(choice)?;
            match &state.tasks[number] {
                Some(Task { process, .. }) if state.processes[*process].is_paused() => {
                    let process = *process;
                    state.processes[process].parked.push(number);
                }
                _ => return Some((number, state.tasks[number].take())),
            }
        }
        None
    }

    /// Polls `task` once, and puts it back into `tasks` if it is still pending. The state mutex must be
    /// unlocked during the poll, because the task calls into the runtime.
    fn poll_task(&self, number: usize, mut task: Task) {
        if task.future.as_mut().poll(&mut Context::from_waker(&task.waker)).is_pending() {
            // The task may have killed its own process during the poll, in which case it must not be put
            // back.
            let mut state = self.state();
            if !state.processes[task.process].killed {
                state.tasks[number] = Some(task);
            }
        }
    }

    /// Advances the true time to the earliest timer and wakes its task. Returns `false` if no timer is set.
    fn advance(&self) -> bool {
        let waker = {
            let mut state = self.state();
            let Some((due, waker)) = state.timers.next() else { return false };
            state.elapsed = state.elapsed.max(due);
            waker
        };
        waker.wake();
        true
    }
}

impl Runtime for SimRuntime {
    fn now(&self) -> Instant {
        let state = self.state();
        self.shared.origin + state.processes[self.process].clock.read(state.elapsed)
    }

    fn unix_time(&self) -> Duration {
        let state = self.state();
        let Process { clock, wall_clock_skew, .. } = &state.processes[self.process];
        let true_time = WALL_CLOCK_START + clock.read(state.elapsed);
        let skew = Duration::from_millis(wall_clock_skew.unsigned_abs());
        if *wall_clock_skew < 0 { true_time.saturating_sub(skew) } else { true_time + skew }
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<()> {
        let until = {
            let state = self.state();
            state.processes[self.process].clock.read(state.elapsed).saturating_add(duration)
        };
        Box::pin(Timer::new(self.clone(), until))
    }

    fn spawn_eagerly(&self, mut task: BoxFuture<()>) {
        let is_killed = self.state().processes[self.process].killed;
        if !is_killed && task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
            self.spawn(task);
        }
    }

    fn spawn(&self, task: BoxFuture<()>) {
        let mut state = self.state();
        let Process { killed, spawn_delay, .. } = state.processes[self.process];
        if killed {
            drop(state);
            drop(task);
            return;
        }
        let delay = if spawn_delay.is_zero() {
            Duration::ZERO
        } else {
            state.rng.random_range(Duration::ZERO..spawn_delay)
        };
        let future = if delay.is_zero() {
            task
        } else {
            // The delay is in true time, so measure it on the main process's clock, which does not drift.
            let start_timer =
                Timer::new(SimRuntime { process: MAIN_PROCESS, ..self.clone() }, state.elapsed + delay);
            Box::pin(async move {
                start_timer.await;
                task.await;
            })
        };
        let number = state.tasks.len();
        state.tasks.push(Some(Task { process: self.process, future, waker: self.waker(number) }));
        state.ready.push_back(number);
    }
}

impl fmt::Debug for SimRuntime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SimRuntime").field(&self.process).field(&self.elapsed()).finish()
    }
}

/// Polls `future` exactly once and returns the result. Tests use this to cancel a future after a chosen
/// number of polls.
pub async fn poll_once<F: Future + Unpin>(future: &mut F) -> Poll<F::Output> {
    poll_fn(|cx| Poll::Ready(pin!(&mut *future).poll(cx))).await
}

/// The task number reserved for the future that is passed to `Sim::run`.
const MAIN_TASK: usize = 0;
/// The Unix time that a wall clock without skew shows when the simulation starts.
const WALL_CLOCK_START: Duration = Duration::from_secs(1_700_000_000);
const MAIN_PROCESS: usize = 0;
const MAX_POLLS: u64 = 5_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs three tasks that repeatedly sleep for one second, and returns which task woke up when, in order.
    fn wake_log(seed: u64) -> Vec<(u64, Duration)> {
        let sim = Sim::new(seed);
        let runtime = sim.runtime();
        let wake_log = Arc::new(Mutex::new(Vec::new()));
        sim.run(async {
            for task in 0..3 {
                let (sleeper, wake_log) = (runtime.clone(), wake_log.clone());
                runtime.spawn(Box::pin(async move {
                    for _ in 0..5 {
                        sleeper.sleep(Duration::from_secs(1)).await;
                        wake_log.lock().unwrap().push((task, sleeper.elapsed()));
                    }
                }));
            }
            runtime.sleep(Duration::from_mins(1)).await;
        });
        assert_eq!((runtime.tasks(), runtime.timers()), (0, 0));
        std::mem::take(&mut *wake_log.lock().unwrap())
    }

    #[test]
    fn seed_determines_the_order_in_which_tasks_run() {
        assert_eq!(wake_log(7), wake_log(7));
        let other_orders = (0..20).filter(|seed| wake_log(*seed) != wake_log(7)).count();
        assert!(other_orders > 10, "{other_orders}");
        assert!(wake_log(7).iter().all(|(_, at)| at.subsec_nanos() == 0));
    }

    #[test]
    #[should_panic(expected = "nothing can run any more")]
    fn simulation_panics_when_the_main_future_hangs() {
        Sim::new(1).run(std::future::pending::<()>());
    }

    #[test]
    fn dropping_a_sleep_cancels_its_timer() {
        let sim = Sim::new(1);
        let runtime = sim.runtime();
        sim.run(async {
            let mut sleep = runtime.sleep(Duration::from_secs(1));
            assert!(poll_once(&mut sleep).await.is_pending());
            assert_eq!(runtime.timers(), 1);
        });
        assert_eq!(runtime.timers(), 0);
    }
}
