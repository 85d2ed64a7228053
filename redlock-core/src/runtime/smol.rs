use std::time::{Duration, Instant};

use smol::Timer;

#[cfg(any(target_os = "linux", target_os = "android"))]
use super::suspend::suspended_time;
use super::{BoxFuture, Runtime, after_first_step};

/// The [`Runtime`] for smol, which uses smol's timers and its global executor.
///
/// The global executor has its own threads (one by default, or as many as the `SMOL_THREADS` environment
/// variable says). The library's background tasks run on those threads, so you can use and drop locks on any
/// thread and under any executor. Background work continues even while your own thread is blocked.
///
/// # Examples
///
/// ```
/// use redlock_core::{MemoryBackend, Redlock, SmolRuntime};
///
/// let servers = [(); 3].map(|()| MemoryBackend::new(SmolRuntime::new()));
/// let redlock = Redlock::builder(SmolRuntime::new()).nodes(servers).build()?;
/// # Ok::<(), redlock_core::ConfigError>(())
/// ```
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
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct SmolRuntime;

impl SmolRuntime {
    /// Creates a `SmolRuntime`. All instances share smol's global executor.
    #[must_use]
    pub fn new() -> Self {
        Self
    }
}

impl Runtime for SmolRuntime {
    #[allow(clippy::disallowed_methods, reason = "this is where the time comes from")]
    fn now(&self) -> Instant {
        let now = Instant::now();
        #[cfg(any(target_os = "linux", target_os = "android"))]
        let now = now + suspended_time();
        now
    }

    fn unix_time(&self) -> Duration {
        super::unix_time()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<()> {
        // A timer that is too far away for the clock never fires.
        let timer = Timer::after(duration);
        Box::pin(async move {
            timer.await;
        })
    }

    fn spawn(&self, task: BoxFuture<()>) {
        smol::spawn(task).detach();
    }

    fn spawn_eagerly(&self, task: BoxFuture<()>) {
        after_first_step(task).into_iter().for_each(|task| self.spawn(task));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_moves_together_with_sleep_and_tasks_run_without_a_caller_that_waits() {
        let runtime = SmolRuntime::new();
        let (sender, receiver) = std::sync::mpsc::channel();
        let start = runtime.now();
        let slept = runtime.sleep(Duration::from_millis(30));
        let there = runtime.clone();
        runtime.spawn(Box::pin(async move {
            slept.await;
            sender.send(there.now()).unwrap();
        }));
        let passed = receiver.recv().unwrap() - start;
        assert!(passed >= Duration::from_millis(30), "{passed:?}");
    }

    #[cfg(any(target_os = "linux", target_os = "android"))]
    #[test]
    fn suspended_time_is_counted() {
        let runtime = SmolRuntime::new();
        let before = runtime.now();
        crate::runtime::suspend::pretend(Duration::from_secs(3_600));
        let ahead = runtime.now() - before;
        assert!(ahead > Duration::from_secs(3_590), "{ahead:?}");
    }

    #[test]
    fn the_longest_sleep_does_not_panic_and_does_not_end() {
        let runtime = SmolRuntime::new();
        let mut slept = runtime.sleep(Duration::MAX);
        let mut cx = std::task::Context::from_waker(std::task::Waker::noop());
        assert!(slept.as_mut().poll(&mut cx).is_pending());
    }
}
