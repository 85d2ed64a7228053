//! The request of a round to one node: what is asked, and what the ledger learns of it.

use std::{
    num::NonZeroU64,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use crate::{
    backend::{
        Acquire, AcquireFenced, AcquireReply, BackendError, BackendErrorKind, Extend, FencedReply, Raise,
        Release, ReleaseReply, Replace, Shorten,
    },
    error::reply::{NodeOutcome, NodeReply},
    round::{
        claim::Claim,
        node::{Asked, Node},
    },
    rules::{drift::Ttl, quorum::quorum},
    telemetry::{Moment, Verb},
};

/// What the nodes of a round are asked.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) claim: Arc<Claim>,
    pub(crate) action: Action,
    /// How long each node may take.
    pub(crate) timeout: Duration,
}

#[derive(Clone, Debug)]
pub(crate) enum Action {
    /// Writes the claim's keys. With a proposal, the nodes count.
    Acquire(Ttl, Option<u64>),
    /// Writes them, and the counters of a lock with a fencing token, on a node that has lost them, unless the
    /// lock has ended.
    PutBack(Ttl, Option<NonZeroU64>),
    /// Extends them, and raises the counters of a lock with a fencing token.
    Extend(Ttl, Option<NonZeroU64>),
    /// Makes the keys expire within this TTL.
    Shorten(Ttl),
    /// Raises the counters.
    Raise(NonZeroU64),
    /// Replaces the token of another claim with the claim's.
    Replace(Arc<Claim>, Ttl),
    Release,
    /// Releases keys whose release is pending.
    ReleaseAgain,
}

impl Request {
    fn verb(&self) -> Verb {
        match self.action {
            Action::Acquire(..) | Action::PutBack(..) => Verb::Acquire,
            Action::Extend(..) => Verb::Extend,
            Action::Shorten(_) => Verb::Shorten,
            Action::Raise(_) => Verb::Raise,
            Action::Replace(..) => Verb::Replace,
            Action::Release | Action::ReleaseAgain => Verb::Release,
        }
    }

    /// Calls the backend, which leaves the timeout to the caller.
    fn call<'a>(&'a self, node: &'a Node) -> InFlight<'a> {
        let Self { claim, action, timeout } = self;
        let (backend, resources, token) = (&*node.backend, &claim.resources, &claim.token);
        let shared = claim.shared;
        let counter_ttl = node.settings.fencing.counter_ttl;
        let caller_enforces_timeout = true;
        let acquire = |ttl: &Ttl, proposal: Option<u64>| {
            let acquire = Acquire::new(resources, token, ttl.get(), *timeout);
            let again = matches!(action, Action::PutBack(..));
            let acquire = Acquire { caller_enforces_timeout, shared, names_holder: !again, again, ..acquire };
            match proposal {
                Some(proposal) => InFlight::Fenced(backend.acquire_fenced(AcquireFenced::new(
                    acquire,
                    proposal,
                    counter_ttl,
                ))),
                None => InFlight::Write(backend.acquire(acquire)),
            }
        };
        match action {
            Action::Acquire(ttl, proposal) => acquire(ttl, *proposal),
            // A node without the key grants it anew; its counter must reach at least this lock's fencing
            // token.
            Action::PutBack(ttl, fence) => acquire(ttl, fence.map(NonZeroU64::get)),
            Action::Extend(ttl, fence) => {
                let extend = Extend::new(resources, token, ttl.get(), *timeout);
                let extend = Extend { caller_enforces_timeout, shared, ..extend };
                match fence {
                    Some(fence) => {
                        InFlight::Fenced(backend.raise(Raise::extending(extend, *fence, counter_ttl)))
                    }
                    None => InFlight::Write(backend.extend(extend)),
                }
            }
            Action::Shorten(ttl) => {
                let shorten = Shorten::new(resources, token, ttl.get(), *timeout);
                InFlight::Write(backend.shorten(Shorten { caller_enforces_timeout, shared, ..shorten }))
            }
            Action::Raise(to) => {
                let raise = Raise::new(resources, token, *to, counter_ttl, *timeout);
                InFlight::Fenced(backend.raise(Raise { caller_enforces_timeout, ..raise }))
            }
            Action::Replace(old, ttl) => {
                let replace = Replace::new(resources, &old.token, token, ttl.get(), *timeout);
                InFlight::Write(backend.replace(Replace { caller_enforces_timeout, shared, ..replace }))
            }
            Action::Release | Action::ReleaseAgain => {
                let release = Release::new(resources, token, *timeout);
                InFlight::Removal(backend.release(Release { caller_enforces_timeout, shared, ..release }))
            }
        }
    }

    /// Takes the tokens out of an error, whatever the backend has put into it.
    fn redact(&self, error: &mut BackendError) {
        error.cut_out(&self.claim.token);
        if let Action::Replace(old, _) = &self.action {
            error.cut_out(&old.token);
        }
    }

    /// Tells the ledger that the request goes to one of the nodes. When it does not, returns what stands for
    /// the reply: [`Pending`](NodeOutcome::Pending) when the lock has ended.
    fn begin(&self, node: &Node, nodes: &[Arc<Node>]) -> Result<(), NodeOutcome> {
        let (ledger, position) = (&self.claim.ledger, node.position);
        match &self.action {
            Action::Acquire(_, proposal) => {
                let quorum = match proposal {
                    Some(_) => node.settings.fencing.quorum(nodes.len()),
                    None => quorum(nodes.len()),
                };
                if node.is_left_behind(nodes, quorum) {
                    ledger.leave_out(position);
                    let message =
                        "request not sent: too many earlier requests to this server are still unanswered";
                    return Err(NodeOutcome::Failed(BackendError::new(BackendErrorKind::Transient, message)));
                }
                ledger.begin_write(position);
            }
            Action::Replace(..) => ledger.begin_write(position),
            Action::PutBack(..) if !ledger.begin_rewrite(position) => return Err(NodeOutcome::Pending),
            Action::Release if !ledger.begin_removal(position) => return Err(NodeOutcome::NotHeld),
            Action::PutBack(..) | Action::Release => {}
            Action::Extend(..) | Action::Shorten(_) | Action::Raise(_) | Action::ReleaseAgain => {}
        }
        Ok(())
    }

    /// Whether it may be sent once more, after its connection has ended. The first one may have been
    /// executed: each is idempotent in the token, but keys must not be written behind their release.
    fn may_repeat(&self, node: usize) -> bool {
        match self.action {
            Action::Acquire(..) | Action::PutBack(..) | Action::Replace(..) => {
                self.claim.ledger.repeat_write(node)
            }
            Action::Extend(..)
            | Action::Shorten(_)
            | Action::Raise(_)
            | Action::Release
            | Action::ReleaseAgain => true,
        }
    }

    /// Tells the ledger what came of it. Returns whether another release is needed.
    fn end(&self, node: usize, outcome: &NodeOutcome) -> bool {
        let ledger = &self.claim.ledger;
        match &self.action {
            Action::Acquire(..) | Action::PutBack(..) => ledger.finish_write(node, outcome),
            Action::Replace(old, _) => {
                if let NodeOutcome::Granted = outcome {
                    old.ledger.replaced(node);
                }
                ledger.finish_write(node, outcome)
            }
            Action::Extend(..) | Action::Raise(_) => {
                ledger.finish_extension(node, outcome);
                false
            }
            Action::Release => ledger.finish_removal(node, outcome),
            Action::Shorten(_) | Action::ReleaseAgain => false,
        }
    }
}

/// A request to one node, of those that a round asks.
pub(crate) struct Sent<'a> {
    node: &'a Arc<Node>,
    nodes: &'a [Arc<Node>],
    request: &'a Request,
    /// Since the first poll.
    begun: Option<Begun<'a>>,
}

/// The result of a request to one node.
pub(crate) struct Finished {
    pub(crate) reply: NodeReply,
    /// Whether unwanted keys may remain on the node, so that the caller has to schedule another release.
    pub(crate) needs_release: bool,
}

struct Begun<'a> {
    call: Option<InFlight<'a>>,
    /// Why it was sent once more, if it was.
    disconnected: Option<BackendError>,
    start: Moment,
    asked: Asked,
}

impl<'a> Sent<'a> {
    pub(crate) fn new(node: &'a Arc<Node>, nodes: &'a [Arc<Node>], request: &'a Request) -> Self {
        Self { node, nodes, request, begun: None }
    }

    /// The first poll calls the backend. One that panics has failed, like one without a reply, because its
    /// panic must not end a round halfway.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Finished> {
        let Self { node, nodes, request, begun } = self;
        if begun.is_none()
            && let Err(outcome) = request.begin(node, nodes)
        {
            return Poll::Ready(Finished { reply: node.reply(outcome), needs_release: false });
        }
        let begun = begun.get_or_insert_with(|| Begun {
            call: None,
            disconnected: None,
            start: Moment::now(&*node.settings.runtime),
            asked: node.ask(),
        });
        let polled = catch_unwind(AssertUnwindSafe(|| {
            let polled = begun.call.get_or_insert_with(|| request.call(node)).poll(node, cx);
            if polled.is_ready() {
                begun.call = None;
            }
            polled
        }));
        let mut reply = match polled {
            Ok(Poll::Pending) => return Poll::Pending,
            Ok(Poll::Ready(reply)) => reply,
            Err(panic) => node.failed(BackendError::panicked(&*panic)),
        };
        match (&reply.outcome, begun.disconnected.take()) {
            (NodeOutcome::Failed(error), None)
                if error.is_disconnected() && request.may_repeat(node.position) =>
            {
                begun.disconnected = Some(error.clone());
                return self.poll(cx);
            }
            // The first release may have removed the keys.
            (NodeOutcome::NotHeld, Some(error)) if !error.is_unsent() => reply = node.failed(error),
            _ => {}
        }
        Poll::Ready(self.finish(reply))
    }

    /// Ends a request that has used up its timeout.
    pub(crate) fn cut_off(&mut self) -> Finished {
        let cut = catch_unwind(AssertUnwindSafe(|| {
            if let Some(begun) = &mut self.begun {
                begun.call = None;
            }
            self.node.backend.timed_out(self.request.timeout)
        }));
        self.finish(self.node.failed(cut.unwrap_or_else(|panic| BackendError::panicked(&*panic))))
    }

    /// Records the reply in the node's health, in the telemetry and in the ledger.
    fn finish(&self, mut reply: NodeReply) -> Finished {
        let Self { node, request, begun, .. } = self;
        let outcome = &mut reply.outcome;
        if let NodeOutcome::Failed(error) = outcome {
            request.redact(error);
        }
        if let Some(begun) = begun {
            let informative = node.record(outcome, request.timeout, &begun.asked);
            let (asked, now) =
                ((node.position, request.verb(), &request.claim.token), Moment::now(&*node.settings.runtime));
            node.telemetry.answered(asked, [begun.start, now], outcome, informative);
        }
        let needs_release = request.end(node.position, outcome);
        Finished { reply, needs_release }
    }
}

/// The future of a method of the backend.
enum InFlight<'a> {
    Write(Replying<'a, AcquireReply>),
    Fenced(Replying<'a, FencedReply>),
    Removal(Replying<'a, ReleaseReply>),
}

type Replying<'a, T> = Pin<Box<dyn Future<Output = Result<T, BackendError>> + Send + 'a>>;

impl InFlight<'_> {
    fn poll(&mut self, node: &Node, cx: &mut Context<'_>) -> Poll<NodeReply> {
        let (mut fence, mut holder) = (None, None);
        let outcome = match self {
            Self::Write(reply) => ready!(reply.as_mut().poll(cx)).map(|reply| {
                if let AcquireReply::HeldBy(who) = reply {
                    holder = Some(who);
                }
                reply.into()
            }),
            Self::Fenced(reply) => ready!(reply.as_mut().poll(cx)).map(|reply| {
                match reply {
                    FencedReply::Granted { counter } => fence = Some(counter),
                    FencedReply::HeldBy(who) => holder = Some(who),
                    FencedReply::Refused => {}
                }
                if fence.is_some() { NodeOutcome::Granted } else { NodeOutcome::Refused }
            }),
            Self::Removal(reply) => ready!(reply.as_mut().poll(cx)).map(Into::into),
        };
        Poll::Ready(NodeReply { fence, holder, ..node.reply(outcome.unwrap_or_else(NodeOutcome::Failed)) })
    }
}
