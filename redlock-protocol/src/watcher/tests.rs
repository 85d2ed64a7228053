//! Tests of the `Watcher` against an in-memory server that imitates `CLIENT TRACKING`. Tokio's clock is
//! paused, so the tests check timeouts and backoffs without really waiting.

use std::{
    collections::BTreeSet,
    future::{pending, ready},
    pin::pin,
    sync::atomic::{AtomicUsize, Ordering},
};

use redlock_core::{Resources, TokioRuntime};

use super::*;

/// A mock server. When a key changes after a client has read it, the server sends one invalidation message.
#[derive(Default)]
struct Server {
    /// The keys that currently exist.
    held: Mutex<BTreeSet<String>>,
    /// The keys that have been read since their last change, and will cause an invalidation at the next
    /// change.
    tracked: Mutex<BTreeSet<String>>,
    connects: AtomicUsize,
    reads: AtomicUsize,
    closed: AtomicUsize,
    /// If set, connection attempts fail with an error of this kind.
    connect_error: Mutex<Option<BackendErrorKind>>,
    /// Whether reads never get a reply.
    hangs: Mutex<bool>,
    /// The handle of each connection attempt, oldest first.
    reports: Mutex<Vec<Reports>>,
}

/// A connection to the mock server. Reading the key `forbidden` or `loading` fails with `NOPERM` or
/// `LOADING`. Reading a key whose name starts with `slow` takes 600 ms.
struct Connection(Arc<Server>);

impl TrackedConnection for Connection {
    fn is_free(&self, name: Arc<str>) -> BoxFuture<Result<bool, BackendError>> {
        self.0.reads.fetch_add(1, Ordering::Relaxed);
        if *self.0.hangs.lock().unwrap() {
            return Box::pin(pending());
        }
        let answer = match &*name {
            "forbidden" => Err(BackendError::new(BackendErrorKind::Rejected, "NOPERM")),
            "loading" => Err(BackendError::new(BackendErrorKind::Transient, "LOADING")),
            name => Ok(!self.0.held.lock().unwrap().contains(name)),
        };
        self.0.tracked.lock().unwrap().insert(name.to_string());
        if name.starts_with("slow") {
            return Box::pin(async {
                sleep(600).await;
                answer
            });
        }
        Box::pin(ready(answer))
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.0.closed.fetch_add(1, Ordering::Relaxed);
    }
}

impl Server {
    fn holding(names: &[&str]) -> Arc<Self> {
        let server = Self::default();
        server.held.lock().unwrap().extend(names.iter().map(ToString::to_string));
        Arc::new(server)
    }

    fn watcher(self: &Arc<Self>, poll_interval: Option<Duration>) -> Arc<Watcher> {
        let server = self.clone();
        let connect = move |reports| -> Connecting {
            server.connects.fetch_add(1, Ordering::Relaxed);
            server.reports.lock().unwrap().push(reports);
            let refused = server.connect_error.lock().unwrap().map(|kind| BackendError::new(kind, "refused"));
            let connection: Arc<dyn TrackedConnection> = Arc::new(Connection(server.clone()));
            Box::pin(ready(refused.map_or(Ok(connection), Err)))
        };
        Arc::new(match poll_interval {
            Some(interval) => Watcher::rereading(interval, connect),
            None => Watcher::new(connect),
        })
    }

    /// Simulates a write that leaves the key in place, such as an extension, by invalidating the key if it is
    /// tracked.
    fn change(&self, name: &str) {
        if self.tracked.lock().unwrap().remove(name) {
            self.reports().changed(name.as_bytes());
        }
    }

    fn release(&self, name: &str) {
        self.held.lock().unwrap().remove(name);
        self.change(name);
    }

    fn reports(&self) -> Reports {
        self.reports.lock().unwrap().last().unwrap().clone()
    }

    fn connects(&self) -> usize {
        self.connects.load(Ordering::Relaxed)
    }

    fn reads(&self) -> usize {
        self.reads.load(Ordering::Relaxed)
    }
}

fn tokio() -> Arc<dyn Runtime> {
    Arc::new(TokioRuntime::current())
}

/// Watches the space-separated keys in `name` for up to 60 s.
async fn watch(watcher: &Arc<Watcher>, name: &str) -> Result<(), BackendErrorKind> {
    let names: Resources = name.split(' ').collect();
    let watched = watcher.watch(&tokio(), Watch::new(&names, Duration::from_mins(1))).await;
    watched.map_err(|error| error.kind())
}

async fn sleep(millis: u64) {
    tokio().sleep(Duration::from_millis(millis)).await;
}

#[tokio::test(start_paused = true)]
async fn watches_share_one_connection_and_their_reads() {
    let server = Server::holding(&["a", "b"]);
    let watcher = server.watcher(None);
    let later = async {
        sleep(1_000).await;
        assert_eq!(server.reads(), 2);
        server.change("a");
        sleep(1_000).await;
        assert_eq!(server.reads(), 3, "a key that changes but stays held must be read once more");
        server.release("a");
        sleep(1_000).await;
        server.release("b");
    };
    let (one, two, both, ()) =
        tokio::join!(watch(&watcher, "a"), watch(&watcher, "a"), watch(&watcher, "a b"), later);
    assert_eq!([one, two, both], [Ok(()); 3]);
    assert_eq!(watch(&watcher, "free").await, Ok(()));
    assert_eq!((server.connects(), server.reads()), (1, 6));
    assert!(watcher.state().keys.is_empty());
}

#[tokio::test(start_paused = true)]
async fn connection_closes_ten_seconds_after_the_last_watch_is_dropped() {
    let server = Server::holding(&["a"]);
    let watcher = server.watcher(None);
    for _ in 0..3 {
        assert!(tokio::time::timeout(Duration::from_secs(5), watch(&watcher, "a")).await.is_err());
        assert!(watcher.state().keys.is_empty());
        sleep(9_000).await;
    }
    assert_eq!((server.connects(), server.closed.load(Ordering::Relaxed)), (1, 0));
    sleep(2_000).await;
    assert_eq!(server.closed.load(Ordering::Relaxed), 1);
    server.release("a");
    assert_eq!(watch(&watcher, "a").await, Ok(()));
    assert_eq!(server.connects(), 2);
}

#[tokio::test(start_paused = true)]
async fn watch_times_out_if_the_key_stays_held() {
    let watcher = Server::holding(&["a"]).watcher(None);
    let start = tokio::time::Instant::now();
    assert_eq!(watch(&watcher, "a").await, Err(BackendErrorKind::Indeterminate));
    assert_eq!(start.elapsed().as_secs(), 60);
}

#[tokio::test(start_paused = true)]
async fn rejected_connection_is_retried_only_after_thirty_seconds() {
    let server = Server::holding(&[]);
    *server.connect_error.lock().unwrap() = Some(BackendErrorKind::Rejected);
    let watcher = server.watcher(None);
    for _ in 0..29 {
        assert_eq!(watch(&watcher, "a").await, Err(BackendErrorKind::Rejected));
        sleep(1_000).await;
    }
    assert_eq!(server.connects(), 1);
    *server.connect_error.lock().unwrap() = None;
    sleep(1_000).await;
    assert_eq!(watch(&watcher, "a").await, Ok(()));
    assert_eq!(server.connects(), 2);
}

#[tokio::test(start_paused = true)]
async fn reconnects_to_an_unreachable_server_back_off() {
    let server = Server::holding(&[]);
    *server.connect_error.lock().unwrap() = Some(BackendErrorKind::Indeterminate);
    let watcher = server.watcher(None);
    let start = tokio::time::Instant::now();
    for _ in 0..20 {
        assert_eq!(watch(&watcher, "a").await, Err(BackendErrorKind::Indeterminate));
    }
    assert!(start.elapsed() > Duration::from_secs(7), "{:?}", start.elapsed());
    assert_eq!(server.connects(), 20);
}

#[tokio::test(start_paused = true)]
async fn lost_connection_fails_its_watches_and_the_next_watch_reconnects() {
    let server = Server::holding(&["a"]);
    let watcher = server.watcher(None);
    let later = async {
        sleep(1_000).await;
        server.reports().lost();
    };
    let (one, two, ()) = tokio::join!(watch(&watcher, "a"), watch(&watcher, "a"), later);
    assert_eq!([one, two], [Err(BackendErrorKind::Indeterminate); 2]);
    let later = async {
        sleep(1_000).await;
        // A late message from the first connection must not affect the watch on the second connection.
        server.reports.lock().unwrap()[0].lost();
        sleep(1_000).await;
        server.release("a");
    };
    let (again, ()) = tokio::join!(watch(&watcher, "a"), later);
    assert_eq!((again, server.connects()), (Ok(()), 2));
}

#[tokio::test(start_paused = true)]
async fn read_timeout_or_transient_error_closes_the_connection() {
    let server = Server::holding(&["a"]);
    let watcher = server.watcher(None);
    assert_eq!(watch(&watcher, "loading").await, Err(BackendErrorKind::Transient));
    *server.hangs.lock().unwrap() = true;
    assert_eq!(watch(&watcher, "a").await, Err(BackendErrorKind::Indeterminate));
    assert_eq!((server.connects(), server.closed.load(Ordering::Relaxed)), (2, 2));
}

#[tokio::test(start_paused = true)]
async fn denied_read_fails_only_the_watches_of_that_key() {
    let server = Server::holding(&["a"]);
    let watcher = server.watcher(None);
    let later = async {
        assert_eq!(watch(&watcher, "forbidden").await, Err(BackendErrorKind::Rejected));
        assert_eq!(watch(&watcher, "forbidden").await, Err(BackendErrorKind::Rejected));
        server.release("a");
    };
    let (watched, ()) = tokio::join!(watch(&watcher, "a"), later);
    assert_eq!((watched, server.connects()), (Ok(()), 1));
}

/// The test deletes two keys without sending their invalidation messages. Without polling, a call to
/// `all_changed` (as after `FLUSHALL`) ends their watches. With polling, the next poll ends them.
#[tokio::test(start_paused = true)]
async fn flush_notification_or_polling_detects_deleted_keys() {
    for poll_interval in [None, Some(Duration::from_secs(3))] {
        let server = Server::holding(&["a", "b", "c"]);
        let watcher = server.watcher(poll_interval);
        let later = async {
            sleep(1_000).await;
            server.held.lock().unwrap().retain(|name| name == "c");
            if poll_interval.is_none() {
                server.reports().all_changed();
            }
            sleep(5_000).await;
            server.reports().changed(b"\xff");
            server.release("c");
        };
        let watches = async {
            let start = tokio::time::Instant::now();
            let (one, two) = tokio::join!(watch(&watcher, "a"), watch(&watcher, "b"));
            (one, two, start.elapsed().as_secs())
        };
        let (watches, other, ()) = tokio::join!(watches, watch(&watcher, "c"), later);
        assert_eq!(watches, (Ok(()), Ok(()), if poll_interval.is_none() { 1 } else { 3 }));
        assert_eq!(other, Ok(()));
    }
}

#[tokio::test(start_paused = true)]
async fn busy_key_does_not_stop_the_polling_of_other_keys() {
    let server = Server::holding(&["busy", "flushed"]);
    let (watcher, start) = (server.watcher(Some(Duration::from_secs(1))), tokio::time::Instant::now());
    let changes = async {
        loop {
            sleep(300).await;
            server.held.lock().unwrap().remove("flushed");
            server.change("busy");
        }
    };
    tokio::select! {
        watched = watch(&watcher, "flushed") => assert_eq!((watched, start.elapsed().as_secs()), (Ok(()), 1)),
        _ = async { tokio::join!(watch(&watcher, "busy"), changes) } => unreachable!(),
    }
}

#[tokio::test(start_paused = true)]
async fn polling_reaches_the_last_key_even_if_reading_all_keys_outlasts_the_interval() {
    let names: Vec<_> = (0..4 * MAX_READS_PER_BATCH).map(|number| format!("slow:{number}")).collect();
    let server = Server::holding(&names.iter().map(String::as_str).collect::<Vec<_>>());
    let (watcher, names) = (server.watcher(Some(Duration::from_secs(1))), names.join(" "));
    let (_, last) = tokio::join!(watch(&watcher, &names), watch(&watcher, "the-last"));
    assert_eq!(last, Ok(()));
}

/// A runtime that shuts down drops the driver task. All watches must then fail, including those of other
/// runtimes, and the next watch must start a new driver.
#[tokio::test(start_paused = true)]
async fn watches_fail_when_the_runtime_drops_the_connection_task() {
    let server = Server::holding(&["a"]);
    let watcher = server.watcher(None);
    let idle_runtime = Arc::new(IdleRuntime::default());
    let names = Resources::from("a");
    let request = Watch::new(&names, Duration::from_mins(1));
    let stalled_runtime: Arc<dyn Runtime> = idle_runtime.clone();
    let mut first = pin!(watcher.watch(&stalled_runtime, request));
    let is_pending = poll_fn(|cx| Poll::Ready(first.as_mut().poll(cx).is_pending())).await;
    assert!(is_pending);
    let later = async {
        sleep(1_000).await;
        idle_runtime.0.lock().unwrap().clear();
    };
    let first = tokio::time::timeout(Duration::from_secs(100), first);
    let (first, other, ()) = tokio::join!(first, watch(&watcher, "a"), later);
    assert_eq!(
        first.expect("the watch should end when the driver task is dropped").unwrap_err().kind(),
        BackendErrorKind::Indeterminate
    );
    assert_eq!(other, Err(BackendErrorKind::Indeterminate));
    server.release("a");
    assert_eq!(watch(&watcher, "a").await, Ok(()));
}

/// A runtime that stores spawned tasks without running them, and whose timers never fire.
#[derive(Default)]
struct IdleRuntime(Mutex<Vec<BoxFuture<()>>>);

impl fmt::Debug for IdleRuntime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("IdleRuntime")
    }
}

impl Runtime for IdleRuntime {
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn unix_time(&self) -> Duration {
        Duration::ZERO
    }

    fn sleep(&self, _: Duration) -> BoxFuture<()> {
        Box::pin(pending())
    }

    fn spawn(&self, task: BoxFuture<()>) {
        self.0.lock().unwrap().push(task);
    }
}
