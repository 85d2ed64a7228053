//! Implements `LockBackend` on top of the simulated network, so that the unmodified library can use that
//! network. Most methods send a request and wait for the reply or a timeout. The methods that cannot affect
//! mutual exclusion call the node directly instead, and only simulate the latency or a few faults.

use std::{fmt, future::pending, time::Duration};

use redlock_core::{
    BackendError, BackendErrorKind, KeyState, LockBackend, Resources, Runtime as _, Token, async_trait,
    node::{
        Acquire, AcquireFenced, AcquireReply, Annotate, Answer, Extend, FencedReply, HoldBack, Inspect,
        Raise, Release, ReleaseReply, Replace, Shorten, Watch,
    },
};

use super::{Network, Outcome, Reply, Request, Verb};
use crate::{harness::sim_runtime::SimRuntime, stress::simulation::faults::Fault};

/// The backend through which one client talks to one node.
pub(in crate::stress::simulation) struct Wire {
    pub(super) network: Network,
    pub(super) process: SimRuntime,
    pub(super) client: usize,
    pub(super) node: usize,
    pub(super) name: String,
}

impl Wire {
    /// Sends a request through the network, and waits up to `timeout` for the reply.
    async fn call(
        &self,
        verb: Verb,
        resources: &Resources,
        token: &Token,
        shared: bool,
        timeout: Duration,
    ) -> Outcome {
        let request = Request {
            client: self.client,
            node: self.node,
            verb,
            resources: resources.clone(),
            token: token.clone(),
            shared,
        };
        self.network.0.timeline.request(self.network.0.runtime.elapsed(), &request, "sent");
        let answered = self.network.send(request);
        tokio::select! {
            biased;
            answer = answered => {
                let reset = || BackendError::new(BackendErrorKind::Indeterminate, "connection reset");
                answer.unwrap_or_else(|_| Err(reset().disconnected()))
            }
            () = self.process.sleep(timeout) => Err(BackendError::timed_out(timeout)),
        }
    }
}

#[async_trait]
impl LockBackend for Wire {
    async fn acquire(&self, request: Acquire<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        let verb = Verb::Acquire(request.ttl);
        self.call(verb, request.resources, request.token, request.shared, request.timeout)
            .await?
            .try_map(Reply::acquired)
    }

    async fn extend(&self, request: Extend<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        let verb = Verb::Extend(request.ttl);
        self.call(verb, request.resources, request.token, request.shared, request.timeout)
            .await?
            .try_map(Reply::acquired)
    }

    fn can_shorten(&self) -> bool {
        true
    }

    async fn shorten(&self, request: Shorten<'_>) -> Result<AcquireReply, BackendError> {
        let verb = Verb::Shorten(request.ttl);
        self.call(verb, request.resources, request.token, request.shared, request.timeout)
            .await?
            .reply
            .acquired()
    }

    fn can_fence(&self) -> bool {
        true
    }

    async fn acquire_fenced(&self, request: AcquireFenced<'_>) -> Result<Answer<FencedReply>, BackendError> {
        let AcquireFenced { ttl, proposal, counter_ttl, .. } = request;
        let verb = Verb::AcquireFenced { ttl, proposal, counter_ttl };
        self.call(verb, request.resources, request.token, false, request.timeout)
            .await?
            .try_map(Reply::fenced)
    }

    async fn raise(&self, request: Raise<'_>) -> Result<Answer<FencedReply>, BackendError> {
        let Raise { fence, ttl, counter_ttl, .. } = request;
        let verb = Verb::Raise { fence, ttl, counter_ttl };
        self.call(verb, request.resources, request.token, false, request.timeout)
            .await?
            .try_map(Reply::fenced)
    }

    async fn replace(&self, request: Replace<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        let verb = Verb::Replace(request.old.clone(), request.ttl);
        self.call(verb, request.resources, request.new, request.shared, request.timeout)
            .await?
            .try_map(Reply::acquired)
    }

    async fn release(&self, request: Release<'_>) -> Result<Answer<ReleaseReply>, BackendError> {
        self.call(Verb::Release, request.resources, request.token, request.shared, request.timeout)
            .await?
            .try_map(Reply::released)
    }

    fn can_share(&self) -> bool {
        true
    }

    /// Adds latency but no faults, because mutual exclusion does not depend on holding back readers.
    async fn hold_back(&self, request: HoldBack<'_>) -> Result<(), BackendError> {
        let latency = self.network.state().latency(self.client, self.node);
        self.process.sleep(latency).await;
        self.network.0.nodes[self.node].hold_back(request).await
    }

    fn can_annotate(&self) -> bool {
        true
    }

    async fn annotate(&self, request: Annotate<'_>) -> Result<(), BackendError> {
        let verb = Verb::Annotate(request.note.map(str::to_owned));
        self.call(verb, request.resources, request.token, false, request.timeout).await?.reply.annotated()
    }

    /// Adds latency but no faults, because mutual exclusion does not depend on inspecting keys.
    async fn inspect(&self, request: Inspect<'_>) -> Result<Answer<Vec<KeyState>>, BackendError> {
        let latency = self.network.state().latency(self.client, self.node);
        self.process.sleep(latency).await;
        self.network.0.nodes[self.node].inspect(request).await
    }

    /// Waits for a release notification, which arrives on a separate connection. Faults can lose or delay the
    /// notification, or send one although nothing was released.
    async fn watch(&self, request: Watch<'_>) -> Result<(), BackendError> {
        let shared = &self.network.0;
        let (is_lost, is_spurious, mut latency) = {
            let mut state = self.network.state();
            let is_lost = state.should_inject(Fault::LoseReply, 0.1);
            let is_spurious = state.should_inject(Fault::Duplicate, 0.1);
            (is_lost, is_spurious, state.latency(self.client, self.node))
        };
        if self.network.state().should_inject(Fault::Delay, 0.1) {
            latency *= 100;
        }
        let notification = if is_spurious { Ok(()) } else { shared.nodes[self.node].watch(request).await };
        if is_lost {
            pending::<()>().await;
        }
        self.process.sleep(latency).await;
        notification
    }

    fn name(&self) -> Option<&str> {
        Some(&self.name)
    }
}

impl fmt::Debug for Wire {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "client {} to {}", self.client, self.name)
    }
}

impl Reply {
    fn acquired(self) -> Result<AcquireReply, BackendError> {
        match self {
            Self::Acquired(reply) => Ok(reply),
            _ => Err(mismatched_reply()),
        }
    }

    fn fenced(self) -> Result<FencedReply, BackendError> {
        match self {
            Self::Fenced(reply) => Ok(reply),
            _ => Err(mismatched_reply()),
        }
    }

    fn released(self) -> Result<ReleaseReply, BackendError> {
        match self {
            Self::Released(released) => Ok(released),
            _ => Err(mismatched_reply()),
        }
    }

    fn annotated(self) -> Result<(), BackendError> {
        match self {
            Self::Annotated => Ok(()),
            _ => Err(mismatched_reply()),
        }
    }
}

fn mismatched_reply() -> BackendError {
    BackendError::new(BackendErrorKind::Indeterminate, "the reply to another request")
}
