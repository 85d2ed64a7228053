//! Simulates the network between clients and nodes, including its faults.
//!
//! Each client has one connection to each node, and a task delivers that connection's requests in order.
//! Random faults delay, lose or duplicate messages, and replace connections, which lets new requests overtake
//! old ones. The nemesis (the tasks that inject the other faults) can also block either direction of a link.

use std::{
    collections::BTreeMap,
    num::NonZeroU64,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    task::Poll,
    time::Duration,
};

use rand::RngExt;
use redlock_core::{
    BackendError, BoxFuture, LockBackend, MemoryBackend, Resources, Runtime, Token,
    node::{
        Acquire, AcquireFenced, AcquireReply, Annotate, Answer, Extend, FencedReply, Raise, Release,
        ReleaseReply, Replace, Shorten, Uptime,
    },
};
use tokio::sync::{Notify, mpsc, oneshot};

use self::wire::Wire;
use super::{
    faults::{Fault, FaultCounts, FaultRngs, Faults},
    ledger::Ledger,
    timeline::Timeline,
};
use crate::harness::sim_runtime::{ProcessId, SimRuntime, poll_once};

mod wire;

/// Carries requests from clients to nodes, and the replies back.
#[derive(Clone)]
pub(super) struct Network(Arc<Shared>);

struct Shared {
    /// The process that runs the network's tasks. It belongs to no client, so messages keep moving while
    /// their sender is paused.
    runtime: SimRuntime,
    nodes: Vec<MemoryBackend>,
    timeline: Timeline,
    /// Whether any node has received a request since the last call to [`Network::take_reached_node`].
    reached_node: AtomicBool,
    state: Mutex<State>,
}

struct State {
    faults: Faults,
    rngs: FaultRngs,
    /// Messages that were lost silently. Keeping them here keeps their reply channels open, so the client
    /// sees a timeout instead of a connection reset.
    silently_lost: Vec<Message>,
    links: BTreeMap<(usize, usize), Link>,
    ledger: Ledger,
    injected: FaultCounts,
    requests: u64,
}

/// The link between one client and one node.
struct Link {
    /// The sending end of the current connection, or `None` if the next request must open a new connection.
    connection: Option<mpsc::UnboundedSender<Message>>,
    /// The gate that blocks requests during a partition.
    request_gate: Arc<Gate>,
    /// The gate that blocks replies during a partition.
    reply_gate: Arc<Gate>,
    /// The one-way latency of every message, before jitter is added.
    distance: Duration,
}

/// Blocks the messages in one direction of a link during a partition.
///
/// This type does not use tokio's `watch` channel, because that channel wakes its receivers in an order that
/// the seed does not determine.
#[derive(Default)]
struct Gate {
    /// The number of partitions that currently block this direction. Partitions can overlap.
    cuts: AtomicU32,
    reopened: Notify,
}

/// A request in transit, together with the channel for its reply.
#[derive(Clone)]
struct Message {
    request: Request,
    sent: Duration,
    /// The earliest time at which the request may reach its node.
    due: Duration,
    answer: Arc<Mutex<Option<oneshot::Sender<Outcome>>>>,
    /// The number of times that the request may still be retransmitted.
    resends_left: u32,
}

#[derive(Clone)]
pub(super) struct Request {
    pub(super) client: usize,
    pub(super) node: usize,
    pub(super) verb: Verb,
    pub(super) resources: Resources,
    pub(super) token: Token,
    /// Whether the request is for a shared (read) lock.
    pub(super) shared: bool,
}

/// The backend operation that a request asks for, with its arguments.
#[derive(Clone, Debug)]
pub(super) enum Verb {
    Acquire(Duration),
    AcquireFenced {
        ttl: Duration,
        proposal: u64,
        counter_ttl: Option<Duration>,
    },
    Extend(Duration),
    Shorten(Duration),
    /// Raises the fencing counter. If `ttl` is set, also extends the lock.
    Raise {
        fence: NonZeroU64,
        ttl: Option<Duration>,
        counter_ttl: Option<Duration>,
    },
    /// Replaces the given old lock token with the request's token, and sets a new TTL.
    Replace(Token, Duration),
    Release,
    /// Sets the lock's note, or removes the note if the text is `None`.
    Annotate(Option<String>),
}

pub(super) type Outcome = Result<Answer<Reply>, BackendError>;

/// A node's reply.
#[derive(Clone, Copy, Debug)]
pub(super) enum Reply {
    Acquired(AcquireReply),
    Fenced(FencedReply),
    Released(ReleaseReply),
    Annotated,
}

/// One direction of a link. The variant names appear in the output of `simulate --trace`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    Requests,
    Replies,
}

impl Network {
    pub(super) fn new(
        runtime: SimRuntime,
        seed: u64,
        nodes: Vec<MemoryBackend>,
        faults: Faults,
        timeline: Timeline,
    ) -> Self {
        let state = State {
            faults,
            rngs: FaultRngs::new(seed),
            silently_lost: Vec::new(),
            links: BTreeMap::new(),
            ledger: Ledger::default(),
            injected: FaultCounts::default(),
            requests: 0,
        };
        let reached_node = AtomicBool::new(false);
        Self(Arc::new(Shared { runtime, nodes, timeline, reached_node, state: Mutex::new(state) }))
    }

    /// Creates the backend through which `client` talks to `node`.
    pub(super) fn wire(&self, process: SimRuntime, client: usize, node: usize) -> Wire {
        let name = format!("node {node}");
        Wire { network: self.clone(), process, client, node, name }
    }

    /// Sets the one-way latency between a client and a node.
    pub(super) fn set_distance(&self, client: usize, node: usize, one_way: Duration) {
        self.state().link(client, node).distance = one_way;
    }

    /// Blocks or unblocks one direction of a link. Messages pass again only when every block has been lifted.
    pub(super) fn cut(&self, client: usize, node: usize, direction: Direction, cut: bool) {
        let mut state = self.state();
        let link = state.link(client, node);
        let gate = match direction {
            Direction::Requests => &link.request_gate,
            Direction::Replies => &link.reply_gate,
        };
        if cut {
            gate.cuts.fetch_add(1, Ordering::Relaxed);
        } else if gate.cuts.fetch_sub(1, Ordering::Relaxed) == 1 {
            gate.reopened.notify_waiters();
        }
    }

    /// Makes the next request open a new connection. Requests on the old connection are still delivered, so
    /// newer requests can overtake them.
    pub(super) fn break_connection(&self, client: usize, node: usize) {
        let mut state = self.state();
        state.link(client, node).connection = None;
    }

    /// Returns the ID of the process that delivers messages.
    pub(super) fn process(&self) -> ProcessId {
        self.0.runtime.process_id()
    }

    /// Returns whether any node has received a request since the previous call.
    pub(super) fn take_reached_node(&self) -> bool {
        self.0.reached_node.swap(false, Ordering::Relaxed)
    }

    /// Stops injecting faults into messages.
    pub(super) fn end_faults(&self) {
        self.state().faults = Faults::NONE;
    }

    /// Closes all connections, so that their tasks end. Messages in flight still arrive.
    pub(super) fn close(&self) {
        let mut state = self.state();
        let gone = (std::mem::take(&mut state.links), std::mem::take(&mut state.silently_lost));
        drop(state);
        drop(gone);
    }

    pub(super) fn injected(&self) -> FaultCounts {
        self.state().injected
    }

    pub(super) fn count_fault(&self, fault: Fault) {
        self.state().injected.count(fault);
    }

    /// Calls `f` with the ledger, which records the requests that were sent and answered.
    pub(super) fn ledger<T>(&self, f: impl FnOnce(&mut Ledger) -> T) -> T {
        f(&mut self.state().ledger)
    }

    /// Returns the number of requests that the clients have sent.
    pub(super) fn requests(&self) -> u64 {
        self.state().requests
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a new request, and returns the channel on which the reply will arrive.
    fn send(&self, request: Request) -> oneshot::Receiver<Outcome> {
        let (sender, receiver) = oneshot::channel();
        let now = self.0.runtime.elapsed();
        let mut state = self.state();
        state.requests += 1;
        state.ledger.record_issued(now, &request);
        drop(state);
        self.transmit(Message {
            request,
            sent: Duration::ZERO,
            due: Duration::ZERO,
            answer: Arc::new(Mutex::new(Some(sender))),
            resends_left: MAX_RESENDS,
        });
        receiver
    }

    /// Puts a new or retransmitted message on its connection, after randomly delaying, losing or duplicating
    /// it.
    fn transmit(&self, mut message: Message) {
        let now = self.0.runtime.elapsed();
        let (client, node) = (message.request.client, message.request.node);
        let mut state = self.state();
        message.sent = now;
        message.due = now + state.latency(client, node);
        if state.should_inject(Fault::Delay, 0.01) {
            message.due +=
                state.rngs.for_fault(Fault::Delay).random_range(Duration::from_millis(10)..MAX_DELAY);
        }
        if state.should_inject(Fault::Reconnect, 0.005) {
            state.link(client, node).connection = None;
        }
        if state.should_inject(Fault::Lose, 0.01) {
            state.link(client, node).connection = None;
            self.0.timeline.request(now, &message.request, "is lost");
            if state.rngs.for_fault(Fault::Lose).random_bool(0.5) {
                state.silently_lost.push(message);
            }
            return;
        }
        if state.should_inject(Fault::Duplicate, 0.01) {
            state.ledger.record_repeated(&message.request);
            state.ledger.record_in_flight(&message.request);
            let copy = Message {
                due: message.due
                    + state.rngs.for_fault(Fault::Duplicate).random_range(Duration::ZERO..MAX_DELAY),
                answer: Arc::default(),
                ..message.clone()
            };
            let network = self.clone();
            self.0.runtime.spawn(Box::pin(async move {
                network.deliver_when_due(copy).await;
            }));
        }
        state.ledger.record_in_flight(&message.request);
        let connected = state.link(client, node).connection.clone();
        let connection = connected.unwrap_or_else(|| {
            let (sender, receiver) = mpsc::unbounded_channel();
            state.link(client, node).connection = Some(sender.clone());
            self.0.runtime.spawn(Box::pin(self.clone().run_connection(receiver)));
            sender
        });
        drop(state);
        // Sending cannot fail, because the delivery task keeps the receiver until all senders are dropped.
        let _ = connection.send(message);
    }

    /// Delivers the messages of one connection in order, until the connection is closed.
    async fn run_connection(self, mut messages: mpsc::UnboundedReceiver<Message>) {
        while let Some(message) = messages.recv().await {
            self.deliver_when_due(message).await;
        }
    }

    /// Waits until the message is due and the link is open, then passes the request to its node. A separate
    /// task handles the reply, so the next request on the connection does not have to wait for that reply.
    async fn deliver_when_due(&self, message: Message) {
        let runtime = &self.0.runtime;
        let until_due = message.due.saturating_sub(runtime.elapsed());
        runtime.sleep(until_due).await;
        let (client, node) = (message.request.client, message.request.node);
        let gate = self.state().link(client, node).request_gate.clone();
        gate.until_open().await;
        self.0.timeline.request(runtime.elapsed(), &message.request, "arrives");
        let request = message.request.clone();
        let backend = self.0.nodes[node].clone();
        let mut running: BoxFuture<Outcome> = Box::pin(async move { execute(&backend, &request).await });
        self.0.reached_node.store(true, Ordering::Relaxed);
        // Poll once here, because the first poll queues the request at the node. This keeps the requests of a
        // connection in order.
        if let Poll::Ready(answer) = poll_once(&mut running).await {
            running = Box::pin(async { answer });
        }
        let network = self.clone();
        runtime.spawn(Box::pin(async move {
            let answer = running.await;
            let now = network.0.runtime.elapsed();
            let took = now - message.sent;
            network.ledger(|ledger| ledger.record_answered(now, took, &message.request, answer.is_ok()));
            network.reply(message, answer).await;
        }));
    }

    /// Carries a reply back to the client. If the reply is lost, the request may be retransmitted.
    async fn reply(&self, message: Message, mut answer: Outcome) {
        let (runtime, answered_at) = (&self.0.runtime, self.0.runtime.elapsed());
        let uptime = answer.as_ref().ok().and_then(|answer| answer.uptime.at_least());
        let (client, node) = (message.request.client, message.request.node);
        let (latency, lost, resend, gate) = {
            let mut state = self.state();
            let lost = state.should_inject(Fault::LoseReply, 0.02);
            let resend = lost && message.resends_left > 0 && state.should_inject(Fault::Resend, 0.5);
            if lost {
                state.link(client, node).connection = None;
            }
            (state.latency(client, node), lost, resend, state.link(client, node).reply_gate.clone())
        };
        runtime.sleep(latency).await;
        if resend {
            self.ledger(|ledger| ledger.record_repeated(&message.request));
            self.transmit(Message { resends_left: message.resends_left - 1, ..message });
            return;
        }
        if lost {
            let started_at = answered_at.saturating_sub(uptime.unwrap_or_default());
            self.ledger(|ledger| ledger.record_lost_reply(&message.request, started_at));
            return;
        }
        gate.until_open().await;
        let waiting = message.answer.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(waiting) = waiting {
            // Like a real backend, extrapolate the uptime, even if the server has restarted since its reply.
            if let (Ok(answer), Some(uptime)) = (&mut answer, uptime) {
                answer.uptime = Uptime::AtLeast(uptime.saturating_add(runtime.elapsed() - answered_at));
            }
            self.0.timeline.answer(runtime.elapsed(), &message.request, &answer);
            // Sending fails if the client has stopped waiting. The late reply is then discarded.
            let _ = waiting.send(answer);
        }
    }
}

impl Gate {
    /// Waits until no partition blocks this direction.
    async fn until_open(&self) {
        loop {
            let reopened = self.reopened.notified();
            if self.cuts.load(Ordering::Relaxed) == 0 {
                return;
            }
            reopened.await;
        }
    }
}

impl State {
    fn link(&mut self, client: usize, node: usize) -> &mut Link {
        self.links.entry((client, node)).or_insert_with(|| Link {
            connection: None,
            request_gate: Arc::default(),
            reply_gate: Arc::default(),
            distance: Duration::ZERO,
        })
    }

    /// Decides at random whether `fault` occurs now, and counts the fault if it does.
    fn should_inject(&mut self, fault: Fault, probability: f64) -> bool {
        // Draw the random number even if the fault is disabled. Runs with and without the fault then stay
        // identical until the fault first occurs.
        let inject = self.rngs.for_fault(fault).random_bool(probability) && self.faults.has(fault);
        if inject {
            self.injected.count(fault);
        }
        inject
    }

    fn latency(&mut self, client: usize, node: usize) -> Duration {
        self.link(client, node).distance + Duration::from_micros(self.rngs.latency.random_range(50..2_000))
    }
}

/// Executes a request on a node. The node gets no timeout, because the client's [`Wire`] enforces it.
async fn execute(node: &MemoryBackend, request: &Request) -> Outcome {
    let Request { resources, token, shared, .. } = request;
    let shared = *shared;
    match &request.verb {
        Verb::Acquire(ttl) => {
            let mut acquire = Acquire::new(resources, token, *ttl, Duration::MAX);
            (acquire.shared, acquire.names_holder) = (shared, true);
            Ok(node.acquire(acquire).await?.map(Reply::Acquired))
        }
        Verb::AcquireFenced { ttl, proposal, counter_ttl } => {
            let mut acquire = Acquire::new(resources, token, *ttl, Duration::MAX);
            acquire.names_holder = true;
            let request = AcquireFenced::new(acquire, *proposal, *counter_ttl);
            Ok(node.acquire_fenced(request).await?.map(Reply::Fenced))
        }
        Verb::Raise { fence, ttl, counter_ttl } => {
            let request = match ttl {
                Some(ttl) => {
                    let extend = Extend::new(resources, token, *ttl, Duration::MAX);
                    Raise::extending(extend, *fence, *counter_ttl)
                }
                None => Raise::new(resources, token, *fence, *counter_ttl, Duration::MAX),
            };
            Ok(node.raise(request).await?.map(Reply::Fenced))
        }
        Verb::Extend(ttl) => {
            let mut extend = Extend::new(resources, token, *ttl, Duration::MAX);
            extend.shared = shared;
            Ok(node.extend(extend).await?.map(Reply::Acquired))
        }
        Verb::Shorten(ttl) => {
            let mut shorten = Shorten::new(resources, token, *ttl, Duration::MAX);
            shorten.shared = shared;
            Ok(Reply::Acquired(node.shorten(shorten).await?).into())
        }
        Verb::Replace(old, ttl) => {
            let mut replace = Replace::new(resources, old, token, *ttl, Duration::MAX);
            replace.shared = shared;
            Ok(node.replace(replace).await?.map(Reply::Acquired))
        }
        Verb::Release => {
            let mut release = Release::new(resources, token, Duration::MAX);
            release.shared = shared;
            Ok(node.release(release).await?.map(Reply::Released))
        }
        Verb::Annotate(note) => {
            let request = Annotate::new(resources, token, note.as_deref(), Duration::MAX);
            node.annotate(request).await.map(|()| Reply::Annotated.into())
        }
    }
}

/// The maximum number of times that the simulated Redis client retransmits a request.
const MAX_RESENDS: u32 = 3;
/// The longest delay that a fault adds to a message. It is far longer than the TTLs of most runs.
const MAX_DELAY: Duration = Duration::from_secs(15);
