//! A backend whose requests queue up, because it answers them in order at a fixed rate.

use std::{
    future::pending,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use futures_util::future::BoxFuture;
use redlock_core::{
    BackendError, LockBackend, MemoryBackend, Resources, Runtime as _,
    node::{
        Acquire, AcquireFenced, AcquireReply, Answer, Extend, FencedReply, Raise, Release, ReleaseReply,
        Replace, Shorten,
    },
};
use redlock_tests::harness::{Harness, sim_runtime::SimRuntime};

/// A connection to an in-memory node. Clones share the connection.
#[derive(Clone, Debug)]
pub(super) struct FixedRate {
    node: MemoryBackend,
    runtime: SimRuntime,
    state: Arc<Mutex<State>>,
}

#[derive(Debug)]
struct State {
    time_per_request: Duration,
    /// When the last request in the queue will have been answered.
    busy_until: Instant,
    /// The method, first key and timeout of each request, in the order in which they were sent.
    sent: Vec<(&'static str, String, Duration)>,
    timed_out: usize,
}

impl FixedRate {
    /// Opens a connection to each node of `harness`.
    pub(super) fn to_all(harness: &Harness, time_per_request: Duration) -> Vec<Self> {
        let connect = |node: &MemoryBackend| {
            let state = State { time_per_request, busy_until: harness.now(), sent: Vec::new(), timed_out: 0 };
            Self { node: node.clone(), runtime: harness.runtime.clone(), state: Arc::new(Mutex::new(state)) }
        };
        harness.nodes.iter().map(connect).collect()
    }

    /// Changes the rate for the requests that are sent from now on.
    pub(super) fn set_time_per_request(&self, time: Duration) {
        self.state.lock().unwrap().time_per_request = time;
    }

    /// Returns the timeout of the latest request that called `method` for `key`.
    pub(super) fn latest_timeout(&self, method: &str, key: &str) -> Option<Duration> {
        let state = self.state.lock().unwrap();
        state.sent.iter().rfind(|sent| sent.0 == method && sent.1 == key).map(|sent| sent.2)
    }

    /// Returns the number of requests that have timed out.
    pub(super) fn timeouts(&self) -> usize {
        self.state.lock().unwrap().timed_out
    }

    /// Adds a request to the queue, and waits until its turn has come. A key that begins with `dead` stands
    /// for a failed server of a Cluster: its requests get no reply, but delay no other request.
    async fn wait_for_turn(&self, method: &'static str, keys: &Resources, timeout: Duration) {
        let (key, now) = (keys.iter().next().unwrap(), self.runtime.now());
        self.state.lock().unwrap().sent.push((method, key.to_owned(), timeout));
        if key.starts_with("dead") {
            return pending().await;
        }
        let turn = {
            let mut state = self.state.lock().unwrap();
            state.busy_until = now.max(state.busy_until) + state.time_per_request;
            state.busy_until
        };
        self.runtime.sleep(turn - now).await;
    }
}

/// Implements the `LockBackend` methods that wait in the queue.
macro_rules! queued_methods {
    ($($method:ident: $Request:ident => $Reply:ty,)*) => {$(
        fn $method<'s, 'r, 'a>(&'s self, request: $Request<'r>) -> BoxFuture<'a, Result<$Reply, BackendError>>
        where
            's: 'a,
            'r: 'a,
            Self: 'a,
        {
            Box::pin(async move {
                self.wait_for_turn(stringify!($method), request.resources, request.timeout).await;
                self.node.$method(request).await
            })
        }
    )*};
}

impl LockBackend for FixedRate {
    queued_methods! {
        acquire: Acquire => Answer<AcquireReply>,
        acquire_fenced: AcquireFenced => Answer<FencedReply>,
        extend: Extend => Answer<AcquireReply>,
        raise: Raise => Answer<FencedReply>,
        release: Release => Answer<ReleaseReply>,
        replace: Replace => Answer<AcquireReply>,
        shorten: Shorten => AcquireReply,
    }

    fn can_fence(&self) -> bool {
        true
    }

    fn can_shorten(&self) -> bool {
        true
    }

    fn has_connected(&self) -> bool {
        self.node.requests() > 0
    }

    fn timed_out(&self, timeout: Duration) -> BackendError {
        self.state.lock().unwrap().timed_out += 1;
        BackendError::timed_out(timeout)
    }
}
