//! A scripted scenario that checks that a *raise* never lowers a fencing counter. A raise is the request that
//! brings a server's counter up to the holder's fencing token. The scenario deletes the holder's keys one at
//! a time, between the requests of another client, until the holder sends a raise to a server whose counter
//! is already higher. Random runs are very unlikely to produce this order.

use std::{
    future::IntoFuture,
    sync::Arc,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use redlock_core::{
    BackendError, Lock, LockBackend, LockRequest, Redlock,
    node::{Acquire, AcquireFenced, AcquireReply, Answer, Extend, FencedReply, Raise, Release, ReleaseReply},
};
use tokio::sync::watch;

use super::{Broken, Judge, Skew, SkewedRuntime, TokioRuntime, Violation, scripts::BuggyNode};
use crate::{
    harness::adapter::Adapter,
    harness::server::{Server, eventually},
};

/// Runs the following scenario with three clients and three real servers, and returns any fencing token
/// violations.
///
/// 1. Client 1 acquires the lock with fencing token 1.
/// 2. Its key is deleted from server 1, which then grants client 2's request. That server's counter is now 2.
/// 3. Client 2's key is deleted too. Client 1 extends its lock, which restores its key on server 1 and
///    increments that server's counter to 3.
/// 4. Client 1's key is deleted from server 2, which then grants client 2's delayed request with counter 2.
///    Client 2 now has two grants, so it also holds the lock, with fencing token 2.
/// 5. Client 1 extends again, which sends a raise to 1. **Server 1 must keep its counter at 3.**
/// 6. Both clients release the lock, and client 3 acquires it from servers 1 and 3. If step 5 lowered the
///    counter, client 3 receives fencing token 2 again.
///
/// # Panics
///
/// Panics if a step does not have the outcome described above.
pub async fn late_raise(adapter: Adapter, broken: Option<Broken>) -> Vec<Violation> {
    let servers = Server::start_some(3);
    let judge = Judge::default();
    let mut clients = Vec::new();
    for number in 0..3 {
        clients.push(Client::new(number, adapter, &servers, broken).await);
    }
    let [one, two, three] = &clients[..] else { panic!("expected exactly three clients") };

    let highest_before = judge.begin(RESOURCE);
    let mut first = one.request().await.expect("the lock should be free");
    one.record_acquired(&judge, highest_before, &first);
    let token = Some(first.token().as_str().to_owned());
    // The call returned as soon as it had a quorum. Wait for the remaining server too, because a request that
    // arrived there later would change the scenario.
    assert!(eventually(TTL, || servers.iter().all(|server| server.get(RESOURCE[0]) == token)).await);
    servers[0].command::<()>(&["DEL", RESOURCE[0]]);
    two.gates[1].close();
    let highest_before = judge.begin(RESOURCE);
    let second = tokio::spawn(two.request().into_future());
    assert!(eventually(TTL, || servers[0].get(RESOURCE[0]).is_some()).await);

    servers[0].command::<()>(&["DEL", RESOURCE[0]]);
    first.extend(TTL).await.expect("client 1 should still have its key on two servers");
    assert!(eventually(TTL, || servers[0].get(RESOURCE[0]) == token && one.has_all_replies()).await);

    servers[1].command::<()>(&["DEL", RESOURCE[0]]);
    two.gates[1].open();
    let second = second
        .await
        .expect("client 2's task panicked")
        .expect("two servers should have granted client 2's request");
    two.record_acquired(&judge, highest_before, &second);

    first.extend(TTL).await.expect("client 1 should still have its key on two servers");
    drop((first.unlock().await, second.unlock().await));
    let free = || servers.iter().all(|server| server.get(RESOURCE[0]).is_none());
    assert!(eventually(TTL, || free() && one.has_all_replies() && two.has_all_replies()).await);
    three.gates[1].close();
    let highest_before = judge.begin(RESOURCE);
    let third = three.request().await.expect("the lock should be free");
    three.record_acquired(&judge, highest_before, &third);
    judge.verdict().2
}

struct Client {
    number: usize,
    redlock: Redlock,
    gates: Vec<Arc<Gate>>,
}

impl Client {
    async fn new(number: usize, adapter: Adapter, servers: &[Server], broken: Option<Broken>) -> Self {
        let mut gates = Vec::new();
        for server in servers {
            let node = BuggyNode::new(adapter.open(&server.url()), server, broken).await;
            gates.push(Arc::new(Gate { node, closed: watch::Sender::new(false), in_flight: Arc::default() }));
        }
        // With its wall clock at 0, the client proposes no counter value, so the fencing tokens count up from
        // 1.
        let runtime = SkewedRuntime { runtime: TokioRuntime::current(), by: Skew::Unset };
        let redlock = Redlock::builder(runtime).nodes(gates.clone()).fenced().node_timeout(TTL / 2);
        Self { number, redlock: redlock.build().expect("valid settings"), gates }
    }

    fn request(&self) -> LockRequest {
        self.redlock.try_lock(RESOURCE, TTL)
    }

    fn record_acquired(&self, judge: &Judge, highest_before: u64, lock: &Lock) {
        let fence = lock.fence().expect("a fenced lock should have a fencing token").get();
        judge.complete(self.number, RESOURCE, highest_before, fence, Instant::now());
    }

    /// Returns `true` if none of this client's requests is in flight.
    fn has_all_replies(&self) -> bool {
        self.gates.iter().all(|gate| Arc::strong_count(&gate.in_flight) == 1)
    }
}

/// Wraps a node so that the test can delay fenced acquire requests: they wait while the gate is closed.
#[derive(Debug)]
struct Gate {
    node: BuggyNode,
    closed: watch::Sender<bool>,
    /// Each request holds a clone of this `Arc` until it finishes, so the reference count shows whether any
    /// request is in flight.
    in_flight: Arc<()>,
}

impl Gate {
    fn close(&self) {
        self.closed.send_replace(true);
    }

    fn open(&self) {
        self.closed.send_replace(false);
    }
}

#[async_trait]
impl LockBackend for Gate {
    async fn acquire(&self, request: Acquire<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        let _in_flight = self.in_flight.clone();
        self.node.acquire(request).await
    }

    async fn extend(&self, request: Extend<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        let _in_flight = self.in_flight.clone();
        self.node.extend(request).await
    }

    async fn release(&self, request: Release<'_>) -> Result<Answer<ReleaseReply>, BackendError> {
        let _in_flight = self.in_flight.clone();
        self.node.release(request).await
    }

    fn can_fence(&self) -> bool {
        self.node.can_fence()
    }

    async fn acquire_fenced(&self, request: AcquireFenced<'_>) -> Result<Answer<FencedReply>, BackendError> {
        let _in_flight = self.in_flight.clone();
        // `wait_for` fails only if the sender is dropped, which cannot happen because `self` owns it.
        let _ = self.closed.subscribe().wait_for(|closed| !closed).await;
        self.node.acquire_fenced(request).await
    }

    async fn raise(&self, request: Raise<'_>) -> Result<Answer<FencedReply>, BackendError> {
        let _in_flight = self.in_flight.clone();
        self.node.raise(request).await
    }
}

const RESOURCE: &[&str] = &["x"];
const TTL: Duration = Duration::from_mins(1);
