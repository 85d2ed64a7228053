//! Tracks the health of the nodes during `redlock run`. Each backend is wrapped in a `MonitoredNode`, which
//! reports the replies to lock requests to a shared `NodeMonitor`. The monitor prints changed replies with
//! `--verbose`, and warns when a minority of the nodes fails or no quorum is available.
//!
//! After its first message that no quorum is available, a run that waits without a time limit prints another
//! message when the cause changes or the quorum returns. With `--any` or `--permits`, it does not report the
//! quorum's return until a name is free.
//!
//! A run with `--wait` reports a missing quorum too if the default restart guard is the cause, unless the run
//! has `--quiet`.

use std::{
    collections::BTreeMap,
    future::Future,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use futures_util::TryFutureExt as _;
use redlock_redis_rs::{
    BackendError, BackendErrorKind, KeyState, LockBackend, NodeOutcome, NodeReply, RedisBackend, Redlock,
    RedlockBuilder, Token, TokioRuntime,
    admission::{Admission, NewLock, Voter, group_replies},
    async_trait,
    node::{
        Acquire, AcquireFenced, AcquireReply, Annotate, Answer, Extend, FencedReply, HoldBack, Inspect,
        Raise, Release, ReleaseReply, Replace, Shorten, Watch,
    },
};

use crate::{
    command_line::arguments::Run,
    exit::Failure,
    output::{Output, readable},
    run::node_health::{FAILURE_THRESHOLD, NodeHealth, Operation, Quorum, failing_minority},
    servers::eligibility::{Eligibility, observer},
};

/// Builds a lock manager for `nodes`, together with the monitor that observes their replies.
pub(crate) fn monitored(
    nodes: Vec<RedisBackend>,
    output: &Output,
    arguments: &Run,
) -> Result<(Redlock, Arc<NodeMonitor>), Failure> {
    let (ttl, admission) = (arguments.ttl(), arguments.admission());
    let monitor = Arc::new(NodeMonitor {
        output: output.clone(),
        admission,
        lock: NewLock { ttl, key_ttl: ttl.max(arguments.at_least.unwrap_or_default()) },
        reports_guard: arguments.waits() && !arguments.quiet && admission.has_default_guard(),
        reports_quorum: AtomicBool::new(false),
        state: Mutex::new(State {
            nodes: nodes.iter().map(|node| NodeHealth::new(node.name().unwrap_or_default(), ttl)).collect(),
            printed: BTreeMap::new(),
            reported_quorum: Quorum::Available,
            removals: 0,
            is_acquired: false,
            reports_minority: !arguments.quiet,
        }),
    });
    let (node_count, nodes) = (nodes.len(), nodes.into_iter().enumerate());
    let nodes = nodes.map(|(position, node)| MonitoredNode {
        node,
        position,
        voter: observer(node_count),
        monitor: monitor.clone(),
    });
    let builder = Redlock::builder(TokioRuntime::current()).nodes(nodes);
    let builder =
        if admission.trusts_restarted_servers { builder.trust_restarted_servers() } else { builder };
    let builder = if admission.allows_eviction { builder.allow_eviction() } else { builder };
    let builder = if admission.unknown_uptime_votes { builder.unknown_uptime_votes() } else { builder };
    let redlock = admission.max_ttl.into_iter().fold(builder, RedlockBuilder::max_ttl).build()?;
    Ok((redlock, monitor))
}

/// Records the last reply from each node, and prints warnings about failing nodes.
#[derive(Debug)]
pub(crate) struct NodeMonitor {
    output: Output,
    /// The rules that decide which servers may vote.
    admission: Admission,
    /// The run's lock as the restart guard sees it.
    lock: NewLock,
    /// Whether to report a wait for restarted servers even if `reports_quorum` is off. A user who has not
    /// asked for `--max-ttl` does not expect such a wait.
    reports_guard: bool,
    /// Whether to print a message when the quorum is lost or restored. This is enabled while the run waits
    /// without a time limit or holds the lock, because no error would tell the user about the outage soon.
    reports_quorum: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    nodes: Vec<NodeHealth>,
    /// The last reply to each kind of request, such as "extend", by the node's position, and whether the
    /// node was under the restart guard. `--verbose` prints a reply only if it differs from the previous one.
    printed: BTreeMap<(usize, Operation), (String, bool)>,
    /// What the last message about the quorum said.
    reported_quorum: Quorum,
    /// The number of releases to which a node has replied that it removed the keys.
    removals: usize,
    is_acquired: bool,
    /// Whether to print a warning if a minority of the nodes fails. The warning is printed at most once, only
    /// after the lock has been acquired, and never with `--quiet`.
    reports_minority: bool,
}

impl NodeMonitor {
    /// Turns the messages about a lost or restored quorum on or off.
    pub(crate) fn set_quorum_reporting(&self, reports_quorum: bool) {
        self.reports_quorum.store(reports_quorum, Ordering::SeqCst);
    }

    /// Returns one line that lists the last reply from every node.
    pub(crate) fn summary(&self) -> String {
        let reply = |node: &NodeHealth| node.last_reply.as_deref().unwrap_or(NO_ANSWER).to_owned();
        group_replies(self.state().nodes.iter().map(|node| (node.name.clone(), reply(node))))
    }

    /// Returns how many times a node has replied to a release that it removed the keys.
    pub(crate) fn removals(&self) -> usize {
        self.state().removals
    }

    /// Records that the lock was acquired with these replies, which enables the warning about a failing
    /// minority.
    pub(crate) fn acquired(&self, replies: &[NodeReply]) {
        let mut state = self.state();
        state.is_acquired = true;
        for reply in replies {
            if matches!(reply.outcome, NodeOutcome::Failed(_))
                && let Some(node) = state.nodes.get_mut(reply.node)
            {
                node.record_missing_vote(reply.outcome.to_string());
            }
        }
    }

    /// Warns if a minority of the nodes is failing, unless that warning has already been printed.
    pub(crate) fn check_minority(&self) {
        self.report_minority(|node| node.fault(FAILURE_THRESHOLD));
    }

    /// Checks for a failing minority one last time before `redlock run` exits. No more replies are expected,
    /// so a node counts as failing after a single failure, or if it has never replied.
    pub(crate) fn finish(&self) {
        self.report_minority(|node| {
            node.fault(1).or_else(|| node.last_reply.is_none().then(|| NO_ANSWER.to_owned()))
        });
        // A run prints only one warning, so report a late rejection only if no node has failed.
        self.report_minority(|node| node.late_rejection.clone());
    }

    fn report_minority(&self, fault: impl Fn(&NodeHealth) -> Option<String>) {
        let mut state = self.state();
        if state.is_acquired
            && state.reports_minority
            && let Some(faults) = failing_minority(&state.nodes, fault)
        {
            state.reports_minority = false;
            drop(state);
            self.output.print(format!(
                "a minority of the servers is failing ({faults}); the lock still has a quorum"
            ));
        }
    }

    /// Records whether the node at `position`, which has just replied, may vote on a new lock.
    /// `is_acquire_reply` is true if the reply is to an acquire request.
    fn record_standing(&self, position: usize, eligibility: &Eligibility, is_acquire_reply: bool) {
        let mut state = self.state();
        let (is_acquired, now) = (state.is_acquired, Instant::now());
        let node = &mut state.nodes[position];
        let Some(error) = &eligibility.no_vote else { return node.clear_guard() };
        let is_rejected = error.kind() == BackendErrorKind::Rejected;
        match (eligibility.wait, eligibility.unmet_max_ttl) {
            (Some(wait), Some(max_ttl)) => {
                let reason =
                    format!("under the restart guard until the server has run for {}", readable(max_ttl));
                node.record_guard(now + wait, reason);
            }
            // A slow node can reply to the acquire request after a quorum has granted the lock.
            _ if is_acquired && is_acquire_reply && is_rejected => {
                node.late_rejection = Some(error.to_string());
            }
            // The default guard does not apply to a held lock.
            _ if is_acquired => {}
            (Some(wait), None) => node.record_guard(now + wait, format!("but {}", error.message())),
            (None, _) if is_rejected => node.record_missing_vote(error.to_string()),
            (None, _) => {}
        }
    }

    /// Records a node's reply to a request, and prints a message if the reply or the state of the quorum has
    /// changed.
    fn record_reply(&self, position: usize, operation: Operation, took: Duration, answer: &NodeOutcome) {
        let mut state = self.state();
        let now = Instant::now();
        let error = if let NodeOutcome::Failed(error) = answer { Some(error.kind()) } else { None };
        state.removals += usize::from(matches!(answer, NodeOutcome::Removed));
        let node = &mut state.nodes[position];
        let mut reply = answer.describe(operation != Operation::Acquire);
        let guard_reason = node.guard_reason(now).filter(|_| error.is_none());
        // The reason for a wait contains a countdown, which must not make `--verbose` repeat the reply.
        let gist = (reply.clone(), guard_reason.is_some());
        if let Some(reason) = guard_reason {
            reply += &format!(", {reason}");
        }
        node.record_reply(operation, &reply, error, now);
        let name = node.name.clone();
        let has_changed = state.printed.insert((position, operation), gist.clone()) != Some(gist);

        let quorum = state.reported_quorum.next(&state.nodes, state.is_acquired, now);
        let concerns_guard = [quorum, state.reported_quorum].contains(&Quorum::Guarded);
        let is_reported = self.reports_quorum.load(Ordering::SeqCst) || self.reports_guard && concerns_guard;
        let quorum_changed = is_reported && quorum != state.reported_quorum;
        if quorum_changed {
            state.reported_quorum = quorum;
        }
        drop(state);

        if has_changed {
            self.output.verbose(|| format!("{name}: {operation}: {reply} ({})", readable(took)));
        }
        if quorum_changed {
            self.report_quorum(quorum);
        }
    }

    fn report_quorum(&self, quorum: Quorum) {
        match quorum {
            Quorum::Available => self.output.print("a quorum of servers is available again"),
            // Both causes share one message, because the replies in the summary name the cause.
            Quorum::Outage | Quorum::Guarded => {
                self.output.print(format!("no quorum of servers is available ({})", self.summary()));
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A backend that forwards every request to a node, and reports the replies to the monitor.
#[derive(Debug)]
struct MonitoredNode {
    node: RedisBackend,
    position: usize,
    voter: Voter,
    monitor: Arc<NodeMonitor>,
}

impl MonitoredNode {
    /// Awaits `request` and reports the result to the monitor. `outcome` classifies a successful reply. The
    /// lock's token is redacted from errors, because the monitor may print them.
    async fn observe<T>(
        &self,
        operation: Operation,
        token: &Token,
        request: impl Future<Output = Result<Answer<T>, BackendError>>,
        outcome: impl FnOnce(&T) -> NodeOutcome,
    ) -> Result<Answer<T>, BackendError> {
        let start = Instant::now();
        let pending = PendingRequest::new(self, operation, start);
        let answer = request.await.map_err(|error| error.redact(token));
        let outcome = match &answer {
            Ok(answer) => {
                self.observe_server(answer, start, operation == Operation::Acquire);
                outcome(&answer.reply)
            }
            Err(error) => NodeOutcome::Failed(error.clone()),
        };
        pending.complete(&outcome);
        answer
    }

    /// Tells the monitor whether the server may vote. It has just answered a request that was `sent` then.
    /// An answer without facts, such as that to a release, shows nothing.
    fn observe_server<T>(&self, answer: &Answer<T>, sent: Instant, is_acquire_reply: bool) {
        if answer.server.is_some() {
            let NodeMonitor { admission, lock, .. } = *self.monitor;
            let eligibility = Eligibility::of(answer, &self.voter, admission, lock, sent);
            self.monitor.record_standing(self.position, &eligibility, is_acquire_reply);
        }
    }
}

#[deny(clippy::missing_trait_methods, reason = "a default method would hide what the node supports")]
#[async_trait]
impl LockBackend for MonitoredNode {
    async fn acquire(&self, request: Acquire<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.observe(Operation::Acquire, request.token, self.node.acquire(request), acquire_outcome).await
    }

    async fn extend(&self, request: Extend<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.observe(Operation::Extend, request.token, self.node.extend(request), acquire_outcome).await
    }

    async fn release(&self, request: Release<'_>) -> Result<Answer<ReleaseReply>, BackendError> {
        let removed = |released: &ReleaseReply| match released {
            ReleaseReply::Removed => NodeOutcome::Removed,
            _ => NodeOutcome::NotHeld,
        };
        self.observe(Operation::Release, request.token, self.node.release(request), removed).await
    }

    async fn replace(&self, request: Replace<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.observe(Operation::Replace, request.new, self.node.replace(request), acquire_outcome).await
    }

    fn can_shorten(&self) -> bool {
        self.node.can_shorten()
    }

    async fn shorten(&self, request: Shorten<'_>) -> Result<AcquireReply, BackendError> {
        let shortened = self.node.shorten(request).ok_into();
        Ok(self.observe(Operation::Shorten, request.token, shortened, acquire_outcome).await?.reply)
    }

    fn can_fence(&self) -> bool {
        self.node.can_fence()
    }

    async fn acquire_fenced(&self, request: AcquireFenced<'_>) -> Result<Answer<FencedReply>, BackendError> {
        self.observe(Operation::Acquire, request.token, self.node.acquire_fenced(request), fenced_outcome)
            .await
    }

    async fn raise(&self, request: Raise<'_>) -> Result<Answer<FencedReply>, BackendError> {
        let operation = if request.ttl.is_some() { Operation::Extend } else { Operation::Raise };
        self.observe(operation, request.token, self.node.raise(request), fenced_outcome).await
    }

    fn can_share(&self) -> bool {
        self.node.can_share()
    }

    async fn hold_back(&self, request: HoldBack<'_>) -> Result<(), BackendError> {
        self.node.hold_back(request).await
    }

    fn can_annotate(&self) -> bool {
        self.node.can_annotate()
    }

    /// Stores a note without reporting the result to the monitor. Notes are optional, so a node that refuses
    /// them is still healthy.
    async fn annotate(&self, request: Annotate<'_>) -> Result<(), BackendError> {
        self.node.annotate(request).await
    }

    async fn inspect(&self, request: Inspect<'_>) -> Result<Answer<Vec<KeyState>>, BackendError> {
        let sent = Instant::now();
        self.node.inspect(request).await.inspect(|answer| self.observe_server(answer, sent, false))
    }

    async fn watch(&self, request: Watch<'_>) -> Result<(), BackendError> {
        self.node.watch(request).await
    }

    fn timed_out(&self, timeout: Duration) -> BackendError {
        self.node.timed_out(timeout)
    }

    fn has_connected(&self) -> bool {
        self.node.has_connected()
    }

    fn name(&self) -> Option<&str> {
        self.node.name()
    }
}

/// A guard for a request in flight. The lock manager drops a request's future when it times out, so dropping
/// this guard without a reply records a timeout.
struct PendingRequest<'a> {
    node: &'a MonitoredNode,
    operation: Operation,
    start: Instant,
    answered: bool,
}

impl<'a> PendingRequest<'a> {
    fn new(node: &'a MonitoredNode, operation: Operation, start: Instant) -> Self {
        Self { node, operation, start, answered: false }
    }

    fn complete(mut self, answer: &NodeOutcome) {
        self.answered = true;
        self.node.monitor.record_reply(self.node.position, self.operation, self.start.elapsed(), answer);
    }
}

impl Drop for PendingRequest<'_> {
    fn drop(&mut self) {
        if !self.answered {
            let took = self.start.elapsed();
            let answer = NodeOutcome::Failed(self.node.timed_out(took));
            self.node.monitor.record_reply(self.node.position, self.operation, took, &answer);
        }
    }
}

fn acquire_outcome(reply: &AcquireReply) -> NodeOutcome {
    match reply {
        AcquireReply::Granted => NodeOutcome::Granted,
        _ => NodeOutcome::Refused,
    }
}

fn fenced_outcome(reply: &FencedReply) -> NodeOutcome {
    match reply {
        FencedReply::Granted { .. } => NodeOutcome::Granted,
        _ => NodeOutcome::Refused,
    }
}

const NO_ANSWER: &str = "no answer yet";
