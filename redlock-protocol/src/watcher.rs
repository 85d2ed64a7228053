//! Notifies waiting calls when a lock's keys become free, using the invalidation messages of Redis
//! client-side caching. Each call registers a watch in the [`Watcher`]'s shared state and waits on a oneshot
//! channel. A background task, the driver, owns a dedicated connection and reads the watched keys, which
//! makes the server report their next change. The client library passes those messages to [`Reports`], which
//! ends eager watches directly and wakes the driver to read the keys again. The first watch starts the
//! driver, and the driver stops when its connection fails or has been idle for a while.
#![cfg_attr(not(fuzzing), allow(unreachable_pub, reason = "only the `fuzzing` module exports these items"))]

use std::{
    fmt,
    future::{Future, poll_fn},
    mem::DropGuard,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    task::{Poll, Waker},
    time::{Duration, Instant},
};

use futures_channel::oneshot::{self, Sender};
use futures_util::future::{Either, join_all, select};
use redlock_core::{
    BackendError, BackendErrorKind, BoxFuture, Resources, Runtime, node::Watch, reconnect::Reconnect,
};

use crate::{futures::within, side_key::SideKey, watched_keys::WatchedKeys};

/// Implements [`LockBackend::watch`](redlock_core::LockBackend::watch), so that waiting calls learn when a
/// lock is released.
///
/// The watcher uses the invalidation messages of client-side caching, which require RESP3 and Redis 6.0 or
/// any version of Valkey. The first watch opens a dedicated connection with `HELLO 3` and
/// `CLIENT TRACKING ON`. The watcher then reads each watched key with `GET`, which makes the server report
/// the key's next change.
///
/// A change can be a release or an expiry, but it can also be an extension. The watcher therefore reads the
/// key again to check that it is free. An [eager](Watch::eager) watch completes on the invalidation message
/// alone, so the watcher skips this check if all watches of the key are eager.
///
/// All watches share the connection and the results of its reads. The watcher closes the connection 10 s
/// after the last watch ends.
///
/// If connecting fails with a [`Rejected`](BackendErrorKind::Rejected) error, for example because the server
/// does not allow tracking, the watcher rejects all watches for 30 s before it tries again. If the server is
/// unreachable, the watcher reconnects with the backoff of [`Reconnect`].
pub struct Watcher {
    connect: Box<dyn Fn(Reports) -> Connecting + Send + Sync>,
    /// The interval at which to read all watched keys again, in case an invalidation message was dropped.
    /// `None` disables polling.
    poll_interval: Option<Duration>,
    state: Mutex<WatcherState>,
}

/// A connection with `CLIENT TRACKING` enabled, which a [`Watcher`] uses to read keys.
pub trait TrackedConnection: Send + Sync + 'static {
    /// Reads the key with `GET`, and returns `true` if the key does not exist.
    ///
    /// Return `false` if `GET` fails with `WRONGTYPE`. The key then exists but is not a string, and such a
    /// key also blocks the lock.
    ///
    /// # Errors
    ///
    /// Return a [`BackendErrorKind::Rejected`] error if the Redis user may not read this key. Only the
    /// watches of this key then fail. After any other error, the watcher drops the connection.
    fn is_free(&self, name: Arc<str>) -> BoxFuture<Result<bool, BackendError>>;
}

/// A future that opens a connection and enables tracking on it.
type Connecting = BoxFuture<Result<Arc<dyn TrackedConnection>, BackendError>>;

/// The handle through which a connection forwards the server's invalidation messages to its node.
///
/// The node creates a new handle for each connection.
#[derive(Clone, Debug)]
pub struct Reports {
    watcher: Weak<Watcher>,
    /// The ID of the connection that this handle belongs to. Once the watcher has started a newer connection,
    /// it ignores calls on this handle.
    connection: u64,
}

/// The state that the watches, the driver task and the [`Reports`] handles share.
#[derive(Default)]
struct WatcherState {
    /// The active watches, each with the channel on which its caller waits for the result.
    keys: WatchedKeys<Sender<Result<(), BackendError>>>,
    reconnect: Reconnect,
    /// Set after the server has rejected a connection: the time until which new watches fail immediately, and
    /// the error that they return.
    rejection: Option<(Instant, BackendError)>,
    /// Whether a driver task is running. If not, the next watch starts one.
    driver_is_running: bool,
    /// The ID of the newest connection, which increases with each connection attempt.
    connection_id: u64,
    /// Whether the client library has reported that the newest connection was lost.
    connection_is_lost: bool,
    /// The time at which the last watch ended. A new watch resets this field to `None`.
    idle_since: Option<Instant>,
    driver_waker: Option<Waker>,
}

/// What the driver task has to do next.
enum Step {
    /// Read these keys from the server.
    Read(Vec<Arc<str>>),
    /// Fail all watches and stop, because the connection was lost.
    Lost,
    /// Close the connection and stop, because there has been no watch for [`IDLE_TIMEOUT`].
    Idle,
}

impl Watcher {
    /// Creates a watcher that calls `connect` whenever it needs a connection.
    ///
    /// `connect` must authenticate, enable tracking, and arrange for the server's invalidation messages to
    /// reach the given [`Reports`]. The future that `connect` returns must finish within 2 s. It should
    /// return a [`BackendErrorKind::Rejected`] error if the server does not allow this client to watch keys.
    pub fn new(connect: impl Fn(Reports) -> Connecting + Send + Sync + 'static) -> Self {
        Self::with_poll_interval(Box::new(connect), None)
    }

    /// Creates a watcher that also polls the watched keys at the interval `every`.
    ///
    /// Use this constructor if the client library can drop invalidation messages. `connect` has the same
    /// requirements as in [`Watcher::new`].
    pub fn rereading(
        every: Duration,
        connect: impl Fn(Reports) -> Connecting + Send + Sync + 'static,
    ) -> Self {
        Self::with_poll_interval(Box::new(connect), Some(every))
    }

    fn with_poll_interval(
        connect: Box<dyn Fn(Reports) -> Connecting + Send + Sync>,
        poll_interval: Option<Duration>,
    ) -> Self {
        Self { connect, poll_interval, state: Mutex::default() }
    }

    /// Waits until the requested keys are released or expire, or returns without waiting for a change if they
    /// are already free.
    ///
    /// Success is only a hint to retry. Another client can acquire the keys first, and an
    /// [eager](Watch::eager) watch, which does not read a changed key again, also completes when the lock is
    /// extended. A [reader's watch](Watch::shared) instead waits until no waiting writer blocks new readers
    /// of the keys.
    ///
    /// The watcher runs its connection in a task that it spawns on the async runtime `runtime`.
    ///
    /// # Errors
    ///
    /// Returns an error if the request times out, if the server does not allow watching, or if the connection
    /// fails. A watch also fails if the runtime shuts down and drops the connection's task.
    /// [`LockBackend::watch`](redlock_core::LockBackend::watch) describes the kinds of error.
    pub async fn watch(
        self: &Arc<Self>,
        runtime: &Arc<dyn Runtime>,
        request: Watch<'_>,
    ) -> Result<(), BackendError> {
        let timeout = runtime.sleep(request.timeout);
        let (sender, receiver) = oneshot::channel();
        let (watch_id, new_connection) = {
            let now = runtime.now();
            let mut state = self.state();
            if let Some((until, error)) = &state.rejection
                && now < *until
            {
                return Err(error.clone());
            }
            // A reader waits for a writer's hold-back to end, so it watches the hold-back keys instead of the
            // lock's keys.
            let hold_back_keys = request.shared.then(|| {
                request.resources.iter().map(|name| SideKey::waits(name).to_string()).collect::<Resources>()
            });
            let watch_id =
                state.keys.add(hold_back_keys.as_ref().unwrap_or(request.resources), request.eager, sender);
            state.idle_since = None;
            let new_connection = (!state.driver_is_running).then(|| state.begin_connection(now));
            (watch_id, new_connection)
        };
        // Spawn only after unlocking the mutex. A runtime that is shutting down drops the task immediately,
        // and dropping a `Driver` locks the same mutex, which would deadlock.
        match new_connection {
            Some((delay, connection_id)) => {
                let driver = Driver { watcher: self.clone(), runtime: runtime.clone(), connection_id };
                runtime.spawn(Box::pin(driver.run(delay)));
            }
            None => self.wake_driver(),
        }
        let _guard = DropGuard::new(watch_id, |watch_id| self.unregister(watch_id, &**runtime));
        match select(receiver, timeout).await {
            Either::Left((result, _)) => result.unwrap_or_else(|_| Err(connection_lost_error())),
            Either::Right(_) => Err(BackendError::timed_out(request.timeout)),
        }
    }

    /// Removes a watch whose call has completed, timed out or been cancelled. If no other watch remains, the
    /// connection's idle period starts.
    fn unregister(&self, watch_id: u64, runtime: &dyn Runtime) {
        let mut state = self.state();
        let sender = state.keys.remove(watch_id);
        if state.keys.is_empty() {
            state.idle_since = Some(runtime.now());
        }
        drop(state);
        drop(sender);
    }

    fn state(&self) -> MutexGuard<'_, WatcherState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wake_driver(&self) {
        let driver_waker = self.state().driver_waker.take();
        driver_waker.into_iter().for_each(Waker::wake);
    }
}

impl fmt::Debug for Watcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watcher").finish_non_exhaustive()
    }
}

impl Reports {
    /// Tells the watcher that the server has sent an invalidation message for the key `name`.
    pub fn changed(&self, name: &[u8]) {
        // Lock names are always valid UTF-8, so no watch can be waiting for any other key.
        let Ok(name) = std::str::from_utf8(name) else { return };
        self.update_state(|state| state.keys.invalidate(name));
    }

    /// Tells the watcher that any key may have changed.
    ///
    /// Call this method when the server invalidates all keys, as it does after `FLUSHALL`. Also call it if
    /// the client library has dropped messages.
    pub fn all_changed(&self) {
        self.update_state(|state| {
            state.keys.invalidate_all();
            Vec::new()
        });
    }

    /// Tells the watcher that the connection was lost. Later calls on this handle have no effect.
    pub fn lost(&self) {
        self.update_state(|state| {
            state.connection_is_lost = true;
            Vec::new()
        });
    }

    /// Applies `update` to the watcher's state, completes the watches that `update` returns, and wakes the
    /// driver if it has work. Does nothing if the watcher has been dropped or has started a newer connection.
    fn update_state(&self, update: impl FnOnce(&mut WatcherState) -> Vec<Sender<Result<(), BackendError>>>) {
        let Some(watcher) = self.watcher.upgrade() else { return };
        let mut state = watcher.state();
        if state.connection_id == self.connection {
            let ended = update(&mut state);
            // Complete the watches first, and wake the driver only if it has work. If all watches of the key
            // were eager, they have now ended, and the driver does not need to read the key.
            let driver_waker = if state.has_work() { state.driver_waker.take() } else { None };
            drop(state);
            ended.into_iter().for_each(|sender| drop(sender.send(Ok(()))));
            driver_waker.into_iter().for_each(Waker::wake);
        }
    }
}

impl WatcherState {
    /// Records that a new driver is starting. Returns how long the driver must wait before it connects, and
    /// the ID of its connection.
    fn begin_connection(&mut self, now: Instant) -> (Duration, u64) {
        self.driver_is_running = true;
        self.connection_is_lost = false;
        self.connection_id += 1;
        (self.reconnect.begin(now), self.connection_id)
    }

    /// Returns whether the driver must be woken, because the connection was lost or a key has to be read. The
    /// end of the last watch needs no wake-up, because the driver's idle timer detects it.
    fn has_work(&self) -> bool {
        self.connection_is_lost || self.keys.has_unread()
    }
}

/// The background task that owns the connection and reads the watched keys. If the connection fails, or the
/// runtime drops the task, all active watches fail.
struct Driver {
    watcher: Arc<Watcher>,
    runtime: Arc<dyn Runtime>,
    connection_id: u64,
}

impl Driver {
    /// Waits for the reconnect backoff `delay`, and then runs the connection. If the connection fails, passes
    /// the error to all active watches.
    async fn run(self, delay: Duration) {
        if !delay.is_zero() {
            self.runtime.sleep(delay).await;
        }
        let Err(error) = self.drive().await else { return };
        let ended = {
            let mut state = self.watcher.state();
            if error.kind() == BackendErrorKind::Rejected {
                state.rejection = Some((self.runtime.now() + REJECTION_BACKOFF, error.clone()));
            }
            state.driver_is_running = false;
            state.keys.end_all()
        };
        ended.into_iter().for_each(|sender| drop(sender.send(Err(error.clone()))));
    }

    /// Connects, and then reads keys whenever the watches need it. Returns `Ok` once the connection has been
    /// idle for [`IDLE_TIMEOUT`], or an error if the connection fails.
    async fn drive(&self) -> Result<(), BackendError> {
        let reports = Reports { watcher: Arc::downgrade(&self.watcher), connection: self.connection_id };
        let connection = self.with_reply_timeout((self.watcher.connect)(reports)).await??;
        self.watcher.state().reconnect.connected();
        // The timer outlives each step, because a busy key would otherwise keep postponing the next poll.
        let mut poll_timer = None;
        loop {
            let names = match self.next_step(&mut poll_timer).await {
                Step::Read(names) => names,
                Step::Lost => return Err(connection_lost_error()),
                Step::Idle => return Ok(()),
            };
            if names.len() == MAX_READS_PER_BATCH {
                // More keys may be unread. A poll would start again with the first keys, and starve the rest.
                poll_timer = None;
            }
            let reads = names.iter().map(|name| connection.is_free(name.clone()));
            let replies = self.with_reply_timeout(join_all(reads)).await?;
            self.watcher.state().reconnect.answered(self.runtime.now());
            for (name, result) in names.iter().zip(replies) {
                let (result, ended) = match result {
                    Ok(is_free) => (Ok(()), self.watcher.state().keys.record_reply(name, is_free)),
                    Err(error) if error.kind() == BackendErrorKind::Rejected => {
                        (Err(error), self.watcher.state().keys.end_watches_of(name))
                    }
                    Err(error) => return Err(error),
                };
                ended.into_iter().for_each(|sender| drop(sender.send(result.clone())));
            }
        }
    }

    /// Waits for `future`, or returns a timeout error after [`REPLY_TIMEOUT`].
    async fn with_reply_timeout<T>(&self, future: impl Future<Output = T>) -> Result<T, BackendError> {
        within(&*self.runtime, REPLY_TIMEOUT, future)
            .await
            .ok_or_else(|| BackendError::timed_out(REPLY_TIMEOUT))
    }

    /// Waits until there are keys to read, the connection is lost, or the idle timeout expires.
    async fn next_step(&self, poll_timer: &mut Option<BoxFuture<()>>) -> Step {
        let mut idle_timer = None;
        if poll_timer.is_none() {
            *poll_timer = self.watcher.poll_interval.map(|interval| self.runtime.sleep(interval));
        }
        poll_fn(|cx| {
            let mut state = self.watcher.state();
            state.driver_waker = Some(cx.waker().clone());
            if state.connection_is_lost {
                return Poll::Ready(Step::Lost);
            }
            if !state.keys.is_empty()
                && let Some(timer) = poll_timer
                && timer.as_mut().poll(cx).is_ready()
            {
                *poll_timer = None;
                state.keys.invalidate_all();
            }
            let names = state.keys.take_unread(MAX_READS_PER_BATCH);
            if !names.is_empty() {
                return Poll::Ready(Step::Read(names));
            }
            // The idle timer keeps running even while there are watches, so that the last watch does not have
            // to wake this task when it ends. Each time the timer fires, check how long the connection has
            // really been idle.
            while idle_timer
                .get_or_insert_with(|| self.runtime.sleep(IDLE_TIMEOUT))
                .as_mut()
                .poll(cx)
                .is_ready()
            {
                let now = self.runtime.now();
                let remaining = match state.idle_since.filter(|_| state.keys.is_empty()) {
                    Some(since) => IDLE_TIMEOUT.saturating_sub(now.saturating_duration_since(since)),
                    None => IDLE_TIMEOUT,
                };
                if remaining.is_zero() {
                    // Clear the flag before unlocking the mutex. Otherwise a new watch could rely on this
                    // driver, which is about to stop, instead of starting a new driver.
                    state.driver_is_running = false;
                    return Poll::Ready(Step::Idle);
                }
                idle_timer = Some(self.runtime.sleep(remaining));
            }
            Poll::Pending
        })
        .await
    }
}

impl Drop for Driver {
    /// Fails the active watches if the task is dropped before it finishes, as when its runtime shuts down. A
    /// driver that has finished must leave the state alone, because a newer driver may already be running.
    fn drop(&mut self) {
        let ended = {
            let mut state = self.watcher.state();
            if !state.driver_is_running || state.connection_id != self.connection_id {
                return;
            }
            state.driver_is_running = false;
            state.keys.end_all()
        };
        drop(ended);
    }
}

fn connection_lost_error() -> BackendError {
    BackendError::new(BackendErrorKind::Indeterminate, "the connection for release notifications was lost")
}

/// How long the driver keeps its connection open after the last watch has ended.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long new watches fail immediately, without connecting, after the server has rejected a connection.
const REJECTION_BACKOFF: Duration = Duration::from_secs(30);
/// The longest time that connecting or a batch of reads may take before the driver abandons the connection.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// The largest number of reads that the driver has in flight at once.
const MAX_READS_PER_BATCH: usize = 256;

#[cfg(test)]
mod tests;
