use std::time::{Duration, Instant};

use tokio::runtime::{Handle, RuntimeFlavor};

#[cfg(any(target_os = "linux", target_os = "android"))]
use super::suspend::suspended_time;
use super::{BoxFuture, Runtime, after_first_step};

mod own;
mod timer;
mod values;

pub(crate) use self::own::Origin;
pub(super) use self::values::Own;

/// The [`Runtime`] for tokio.
///
/// The tokio runtime must have its time driver enabled with `enable_time` or `enable_all`, as
/// `#[tokio::main]` does. Otherwise [`RedlockBuilder::build`](crate::RedlockBuilder::build) fails.
///
/// # Examples
///
/// ```
/// use redlock_core::{MemoryBackend, Redlock, TokioRuntime};
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), redlock_core::ConfigError> {
/// let runtime = TokioRuntime::current();
/// let servers = [(); 3].map(|()| MemoryBackend::new(runtime.clone()));
/// let redlock = Redlock::builder(runtime).nodes(servers).build()?;
/// # Ok(())
/// # }
/// ```
///
/// # Which runtime does the work
///
/// Each call runs on the tokio runtime of its caller, whichever runtime this `TokioRuntime` was created for.
/// A lock manager therefore keeps working after the tokio runtime that created it has shut down, and a
/// `static` manager can serve every `#[tokio::test]`. Pausing tokio's clock also pauses the manager, which is
/// useful for tests with [in-memory servers](crate::MemoryBackend#a-paused-clock).
///
/// A lock is extended on the runtime that called `keep_alive` or `using`, and only while that runtime makes
/// progress. The lock can expire while all worker threads are blocked, or while no `block_on` call drives a
/// current-thread runtime.
///
/// Other background work, such as releasing a dropped lock, also runs on the caller's runtime. A
/// current-thread runtime runs tasks only inside `block_on`. If you drop a lock just before `block_on`
/// returns, the release can be left unfinished. It then continues when you next call `block_on`, or when the
/// runtime shuts down.
///
/// # The library's own thread
///
/// The library starts a thread named `redlock` when it first needs one. This thread has three jobs:
///
/// * It finishes the background work of a runtime that has shut down.
/// * It runs background work that starts outside any runtime, for example when a plain thread drops a lock.
///   The exception is a `TokioRuntime` that was created for a multi-thread tokio runtime, which sends such
///   work to that tokio runtime instead.
/// * It wakes the task that extends locks on a multi-thread runtime. Tokio's own timers are not reliable
///   enough for extensions, because one blocking task can delay all of them.
///
/// # Suspended machines
///
/// On Linux and Android, the clock includes any time for which the machine was suspended. After a resume,
/// `is_valid` and `remaining` are therefore correct immediately. On macOS and the BSDs, the clock stops
/// during a suspension, so an expired lock can look valid afterwards. No clock includes the time for which a
/// host has paused a virtual machine.
///
/// Timers stop during a suspension on every system. Even with a correct clock, an extension or a wait for
/// `lost()` may therefore be late after a resume. The extra delay is at most `max(wait / 10, 1 s)`, where
/// `wait` is the full length of the interrupted wait. For example, a wait of 60 s ends at most 6 s late.
#[derive(Clone, Debug)]
pub struct TokioRuntime {
    handle: Handle,
    is_bound: bool,
}

impl TokioRuntime {
    /// Creates a `TokioRuntime` from the handle of a tokio runtime.
    ///
    /// Use this function to build a lock manager in code that is not running on a tokio runtime. `handle` is
    /// only a fallback for calls from threads that are outside every tokio runtime. A call from inside a
    /// tokio runtime runs on that runtime, even if `handle` belongs to a different one.
    ///
    /// # Examples
    ///
    /// ```
    /// let tokio_runtime = tokio::runtime::Runtime::new()?;
    /// let runtime = redlock_core::TokioRuntime::new(tokio_runtime.handle().clone());
    /// # Ok::<(), std::io::Error>(())
    /// ```
    #[must_use]
    pub fn new(handle: Handle) -> Self {
        Self { handle, is_bound: false }
    }

    /// Returns a `TokioRuntime` for the tokio runtime that the caller is running on.
    ///
    /// Outside any tokio runtime, this function falls back to a runtime on [a thread that the library
    /// starts](TokioRuntime#the-librarys-own-thread). You can therefore create a lock manager anywhere,
    /// including in a `static`, and then use it from any runtime. The documentation of [`TokioRuntime`] has
    /// an example.
    ///
    /// # Panics
    ///
    /// Panics if it is called outside a runtime and the operating system cannot start the library's thread.
    /// [`TokioRuntime::try_current`] never panics.
    #[must_use]
    #[track_caller]
    pub fn current() -> Self {
        match Handle::try_current().ok().or_else(own::own_runtime) {
            Some(handle) => Self::new(handle),
            None => panic!("called outside a tokio runtime, and could not start a thread to run one"),
        }
    }

    /// Returns a `TokioRuntime` for the caller's tokio runtime, without falling back to [a thread that the
    /// library starts](TokioRuntime#the-librarys-own-thread).
    ///
    /// # Errors
    ///
    /// Returns [`NoRuntime`] if it is called outside a tokio runtime.
    pub fn try_current() -> Result<Self, NoRuntime> {
        Handle::try_current().map(Self::new).map_err(|_| NoRuntime)
    }

    /// Returns a `TokioRuntime` whose background tasks run only on the tokio runtime that `self` was created
    /// for, and end when that runtime shuts down.
    ///
    /// By default, unfinished tasks move to a thread of the library when their tokio runtime shuts down.
    /// Backend authors use `bound` for the tasks that drive a connection. Moving such a task would not help,
    /// because its socket stops working when the runtime shuts down.
    #[must_use]
    pub fn bound(self) -> Self {
        Self { is_bound: true, ..self }
    }
}

impl Runtime for TokioRuntime {
    fn now(&self) -> Instant {
        let now = timer::now(&self.handle).into_std();
        #[cfg(any(target_os = "linux", target_os = "android"))]
        let now = now + suspended_time();
        now
    }

    fn unix_time(&self) -> Duration {
        super::unix_time()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<()> {
        timer::sleep(&self.handle, duration)
    }

    fn alarm(&self, duration: Duration) -> BoxFuture<()> {
        // One of a runtime's threads waits for all of its timers, and a task that it finds may block it.
        let own = Handle::try_current().is_ok_and(|here| has_threads(&here)).then(own::own_runtime).flatten();
        own.map_or_else(|| self.sleep(duration), |own| Box::pin(timer::arm(&own, duration)))
    }

    fn spawn(&self, task: BoxFuture<()>) {
        if self.is_bound {
            drop(self.handle.spawn(task));
        } else {
            own::spawn(&self.handle, task);
        }
    }

    fn spawn_eagerly(&self, task: BoxFuture<()>) {
        // Outside of every runtime, clients cannot send.
        let is_inside = Handle::try_current().is_ok();
        let task = if is_inside { after_first_step(task) } else { Some(task) };
        task.into_iter().for_each(|task| self.spawn(task));
    }
}

/// Whether a runtime has threads of its own. A current-thread one stands still unless a `block_on` drives it.
fn has_threads(runtime: &Handle) -> bool {
    runtime.runtime_flavor() == RuntimeFlavor::MultiThread
}

/// The error from calling [`TokioRuntime::try_current`] outside a tokio runtime.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not called from within a tokio runtime")]
pub struct NoRuntime;

#[cfg(test)]
mod tests {
    use std::{
        sync::{Arc, LazyLock, mpsc::channel},
        task::{Context, Wake, Waker},
        thread::{self, Thread},
    };

    use tokio::runtime::Builder;

    use super::*;
    use crate::{ConfigError, MemoryBackend, Redlock};

    /// Wakes a thread that has no runtime.
    struct Unpark(Thread);

    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }

    fn block_on_outside(mut future: BoxFuture<()>) {
        let waker = Waker::from(Arc::new(Unpark(thread::current())));
        while future.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {
            thread::park();
        }
    }

    #[test]
    fn a_paused_clock_is_followed_from_any_thread() {
        let tokio = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let runtime = TokioRuntime::new(tokio.handle().clone());
        let start = runtime.now();
        tokio.block_on(runtime.sleep(Duration::from_secs(3600)));
        let there = {
            let runtime = runtime.clone();
            thread::spawn(move || runtime.now()).join().unwrap()
        };
        let passed = there - start;
        assert!((Duration::from_secs(3600)..Duration::from_secs(3601)).contains(&passed), "{passed:?}");
    }

    #[cfg(any(target_os = "linux", target_os = "android"))]
    #[test]
    fn suspended_time_is_counted() {
        let tokio = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let runtime = TokioRuntime::new(tokio.handle().clone());
        let before = runtime.now();
        crate::runtime::suspend::pretend(Duration::from_secs(30));
        let ahead = runtime.now() - before;
        assert!((Duration::from_secs(29)..Duration::from_secs(31)).contains(&ahead), "{ahead:?}");
    }

    #[test]
    fn a_task_that_its_runtime_does_not_run_to_its_end_moves_and_one_that_panics_does_not() {
        assert_eq!(TokioRuntime::try_current().err(), Some(NoRuntime));
        let tokio = Builder::new_multi_thread().worker_threads(1).enable_time().build().unwrap();
        let runtime = TokioRuntime::new(tokio.handle().clone());
        let (sender, receiver) = channel();
        let spawn = |task: &'static str| {
            let (sender, there) = (sender.clone(), runtime.clone());
            runtime.spawn(Box::pin(async move {
                sender.send(("begins", task)).unwrap();
                there.sleep(Duration::from_millis(30)).await;
                assert_ne!(task, "panics", "in the background");
                sender.send(("ends", task)).unwrap();
            }));
            assert_eq!(receiver.recv().unwrap(), ("begins", task));
        };
        spawn("panics");
        assert!(receiver.recv_timeout(Duration::from_millis(100)).is_err());
        spawn("a");
        drop(tokio);
        assert_eq!(receiver.recv().unwrap(), ("ends", "a"), "half-way");
        spawn("b");
        assert_eq!(receiver.recv().unwrap(), ("ends", "b"), "not begun");
    }

    #[test]
    fn a_timer_moves_to_the_runtime_that_waits_for_it() {
        let runtime = |time| {
            let mut builder = Builder::new_current_thread();
            if time { builder.enable_time().build().unwrap() } else { builder.build().unwrap() }
        };
        let ms = Duration::from_millis;
        let (home, other, no_timer) = (runtime(true), runtime(true), runtime(false));
        let clock = TokioRuntime::new(home.handle().clone());
        let slept = || {
            let mut slept = clock.sleep(ms(30));
            let _inside = home.enter();
            assert!(slept.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
            slept
        };
        let start = clock.now();
        other.block_on(slept());
        no_timer.block_on(slept());
        no_timer.block_on(async { clock.sleep(ms(10)).await });
        block_on_outside(slept());
        let (first, second) = (slept(), slept());
        drop(home);
        other.block_on(first);
        block_on_outside(second);
        {
            // As a blocking task does that continues after the end of its runtime.
            let _inside = clock.handle.enter();
            block_on_outside(clock.sleep(ms(10)));
        }
        let passed = clock.now() - start;
        assert!((ms(140)..ms(2_000)).contains(&passed), "{passed:?}");
        let (mut longest, mut cx) = (clock.sleep(Duration::MAX), Context::from_waker(Waker::noop()));
        assert!(longest.as_mut().poll(&mut cx).is_pending());
    }

    #[test]
    fn a_manager_is_not_built_on_a_runtime_without_a_timer() {
        let build = |tokio: &tokio::runtime::Runtime| {
            let runtime = TokioRuntime::new(tokio.handle().clone());
            Redlock::builder(runtime.clone()).node(MemoryBackend::new(runtime)).build()
        };
        let error = build(&Builder::new_current_thread().build().unwrap()).unwrap_err();
        assert!(matches!(error, ConfigError::Timer { .. }), "{error}");
        assert!(error.to_string().contains("enable_time"), "{error}");
        build(&Builder::new_current_thread().enable_time().build().unwrap()).unwrap();
    }

    #[test]
    fn current_is_the_runtime_one_is_in() {
        let tokio = Builder::new_current_thread().enable_time().build().unwrap();
        let id = tokio.block_on(async { TokioRuntime::current().handle.id() });
        assert_eq!(id, tokio.handle().id());
    }

    #[test]
    fn a_static_manager_needs_no_runtime_until_it_is_used() {
        static REDLOCK: LazyLock<Redlock> = LazyLock::new(|| {
            let runtime = TokioRuntime::current();
            Redlock::builder(runtime.clone()).node(MemoryBackend::new(runtime)).build().unwrap()
        });
        let ttl = Duration::from_secs(10);
        LazyLock::force(&REDLOCK);
        for paused in [false, true] {
            let tokio = Builder::new_current_thread().enable_time().start_paused(paused).build().unwrap();
            // The last one is released on another thread, which a paused clock does not wait for.
            let name = format!("paused: {paused}");
            let lock = tokio.block_on(async {
                let guard = REDLOCK.lock(&name, ttl).await.unwrap().keep_alive();
                if paused {
                    tokio::time::sleep(3 * ttl).await;
                }
                assert!(guard.is_valid(), "{name}");
                guard.unlock().await.unwrap();
                REDLOCK.lock(&name, ttl).await.unwrap()
            });
            drop(tokio);
            drop(lock);
        }
    }
}
