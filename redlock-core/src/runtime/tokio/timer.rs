//! A clock and a timer that work on any thread and any tokio runtime. A plain tokio timer is tied to the
//! runtime that created it, but the library's futures can move between runtimes. The timer in this module
//! keeps a fixed deadline, and creates a new tokio timer whenever a different runtime polls it.

use std::{
    future::poll_fn,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::pin,
    task::Poll,
    time::Duration,
};

use tokio::{
    runtime::Handle,
    time::{self, Instant, Sleep},
};

use super::library_runtime::library_runtime;
use crate::runtime::BoxFuture;

/// Returns the time on the clock of the caller's runtime, or on the clock of `home` if the caller is outside
/// tokio.
#[allow(clippy::disallowed_methods, reason = "the rest of the library reads the clock through this function")]
pub(super) fn now(home: &Handle) -> Instant {
    match Handle::try_current() {
        Ok(_) => Instant::now(),
        // The thread is exiting and tokio's thread-local state is gone. Fall back to the system clock, even
        // though it ignores a paused tokio clock.
        Err(error) if error.is_thread_local_destroyed() => Instant::from_std(std::time::Instant::now()),
        Err(_) => {
            // Enter `home`, so that a thread outside tokio also sees that runtime's clock if a test has
            // paused it.
            let _entered = home.enter();
            Instant::now()
        }
    }
}

/// Returns a future that completes `duration` after this call, measured on the clock of [`now`].
///
/// A tokio timer fires only while its runtime is driven, and panics after that runtime has shut down. This
/// function therefore fixes only the deadline, and the future waits on a timer of whichever runtime polls it.
/// If that runtime has no working timer, the future uses the library's runtime.
///
/// # Panics
///
/// Panics if `home` has no time driver and the caller is either on `home` or outside tokio.
pub(super) fn sleep(home: &Handle, duration: Duration) -> BoxFuture<()> {
    let (mut timer_runtime, timer) = match Handle::try_current() {
        Ok(current) if current.id() == home.id() => (Some(current.id()), Some(time::sleep(duration))),
        Ok(current) => (Some(current.id()), catch_panic(|| time::sleep(duration))),
        Err(error) if error.is_thread_local_destroyed() => (None, None),
        Err(_) => (Some(home.id()), Some(sleep_on(home, duration))),
    };
    let deadline = timer.as_ref().map_or_else(
        || {
            let start = now(home);
            start.checked_add(duration).unwrap_or(start + FAR_FUTURE)
        },
        Sleep::deadline,
    );
    let home = home.clone();
    Box::pin(async move {
        let mut timer = pin!(timer);
        // Set once the caller's runtime turns out to have no time driver or to have shut down. From then on,
        // the future uses the library's runtime.
        let mut use_fallback = false;
        poll_fn(|cx| {
            loop {
                let current = if use_fallback { None } else { Handle::try_current().ok() };
                if let Some(current) = current.or_else(library_runtime) {
                    if timer_runtime != Some(current.id()) {
                        timer_runtime = Some(current.id());
                        let left = deadline.saturating_duration_since(now(&home));
                        timer.set(catch_panic(|| sleep_on(&current, left)));
                    }
                    let poll = timer.as_mut().as_pin_mut().and_then(|timer| catch_panic(|| timer.poll(cx)));
                    if let Some(poll) = poll {
                        return poll;
                    }
                    timer.set(None);
                    if !use_fallback {
                        use_fallback = true;
                        continue;
                    }
                }
                // No runtime can provide a timer, so poll the clock in a busy loop. This wastes CPU time, but
                // the sleep still completes.
                if now(&home) >= deadline {
                    return Poll::Ready(());
                }
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
        })
        .await;
    })
}

/// Creates a timer that is driven by `runtime`. A task on any runtime can await the timer.
pub(super) fn sleep_on(runtime: &Handle, duration: Duration) -> Sleep {
    let _entered = runtime.enter();
    time::sleep(duration)
}

/// Runs `work`, and returns `None` if it panics. Tokio reports a missing time driver or a stopped runtime
/// only by panicking when a timer is created or polled.
fn catch_panic<T>(work: impl FnOnce() -> T) -> Option<T> {
    catch_unwind(AssertUnwindSafe(work)).ok()
}

/// The duration to use when a deadline would overflow the clock. Tokio uses the same 30 years for this
/// purpose.
const FAR_FUTURE: Duration = Duration::from_secs(30 * 365 * 24 * 3600);
