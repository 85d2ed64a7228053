//! The nodes of one lock manager, and requests to all of them at once. The ledger of the claim records their
//! replies.

use std::{
    fmt,
    future::Future,
    num::NonZeroU64,
    panic::AssertUnwindSafe,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::FutureExt as _;
use rand::RngExt as _;

use crate::{
    backend::{LockBackend, note::Note},
    extender::Extender,
    formatting::Excerpt,
    resources::Resources,
    round::{
        claim::Claim,
        fan_out::FanOut,
        node::Node,
        request::{Action, Request},
    },
    rules::{
        admission::Admission,
        drift::{Drift, Ttl},
        quorum::quorum,
    },
    runtime::{PerRuntime, Runtime},
    settings::Settings,
    telemetry::Telemetry,
    token::{
        Token,
        entropy::{Draw, Entropy},
    },
    validation_error::InvalidRequest,
};

/// Everything that the locks of one manager share.
pub(crate) struct Nodes {
    settings: Arc<Settings>,
    telemetry: Arc<Telemetry>,
    entropy: Entropy,
    nodes: Arc<[Arc<Node>]>,
    pub(crate) extenders: PerRuntime<Extender>,
}

impl Nodes {
    /// `label`: the manager's, for operators.
    pub(crate) fn new(
        settings: Settings,
        backends: Vec<Box<dyn LockBackend>>,
        entropy: Entropy,
        label: Option<&str>,
    ) -> Self {
        let settings = Arc::new(settings);
        let telemetry = Arc::new(Telemetry::new(label, backends.iter().map(|backend| backend.name())));
        let node =
            |(position, backend)| Arc::new(Node::new(position, backend, settings.clone(), telemetry.clone()));
        let nodes = backends.into_iter().enumerate().map(node).collect();
        let extenders = {
            let settings = settings.clone();
            PerRuntime::new(move || Extender::new(settings.clone()))
        };
        Self { settings, telemetry, entropy, nodes, extenders }
    }

    pub(crate) fn len(&self) -> usize {
        self.nodes.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes.iter()
    }

    pub(crate) fn get(&self, node: usize) -> &Node {
        &self.nodes[node]
    }

    pub(crate) fn runtime(&self) -> &Arc<dyn Runtime> {
        &self.settings.runtime
    }

    pub(crate) fn now(&self) -> Instant {
        self.settings.now()
    }

    pub(crate) fn drift(&self) -> Drift {
        self.settings.drift
    }

    pub(crate) fn timeout(&self, ttl: Ttl) -> Duration {
        self.settings.timeout(ttl)
    }

    /// As [`Nodes::timeout`], for a call that locks: its first request may have to connect.
    pub(crate) fn locking_timeout(&self, ttl: Ttl) -> Duration {
        let timeout = self.timeout(ttl);
        let connected = self.nodes.iter().filter(|node| node.has_connected()).count();
        if connected >= quorum(self.len()) { timeout } else { (4 * timeout).min(self.drift().validity(ttl)) }
    }

    pub(crate) fn telemetry(&self) -> &Telemetry {
        &self.telemetry
    }

    pub(crate) fn with_entropy<T>(&self, draw: impl FnOnce(&mut Draw<'_>) -> T) -> T {
        self.entropy.draw(draw)
    }

    /// A random number from 0 to `width`.
    pub(crate) fn draw(&self, width: u64) -> u64 {
        self.with_entropy(|rng| rng.random_range(0..=width))
    }

    /// A random time up to `most`.
    pub(crate) fn draw_time(&self, most: Duration) -> Duration {
        Duration::from_nanos(self.draw(u64::try_from(most.as_nanos()).unwrap_or(u64::MAX)))
    }

    pub(crate) fn ttl(&self, ttl: Duration) -> Result<Ttl, InvalidRequest> {
        self.settings.ttl(ttl)
    }

    pub(crate) fn works_in_the_background(&self) -> bool {
        Arc::strong_count(&self.settings.background) > 1
    }

    pub(crate) fn settings(&self) -> &Settings {
        &self.settings
    }

    pub(crate) fn admission(&self) -> &Admission {
        &self.settings.admission
    }

    /// A new claim with a token of its own.
    pub(crate) fn claim(
        &self,
        resources: Resources,
        ttl: Ttl,
        note: Option<Note>,
        shared: bool,
    ) -> Arc<Claim> {
        let token = self.with_entropy(|draw| Token::random(draw, || self.runtime().unix_time()));
        Arc::new(Claim::new(resources, token, ttl, self.len()).with_note(note).sharing(shared))
    }

    /// Whether each lock has a fencing token.
    pub(crate) fn always_fences(&self) -> bool {
        self.settings.fencing.always
    }

    /// How many nodes have to have a fencing token.
    pub(crate) fn fence_quorum(&self) -> usize {
        self.settings.fencing.quorum(self.len())
    }

    /// A node without counters makes no fencing tokens.
    pub(crate) fn check_fencing(&self) -> Result<(), InvalidRequest> {
        match self.nodes.iter().find(|node| !node.backend.can_fence()) {
            Some(node) => Err(InvalidRequest::FencingUnsupported { node: node.label() }),
            None => Ok(()),
        }
    }

    /// A node that knows no readers would keep them from each other.
    pub(crate) fn check_sharing(&self) -> Result<(), InvalidRequest> {
        match self.nodes.iter().find(|node| !node.backend.can_share()) {
            Some(node) => Err(InvalidRequest::SharingUnsupported { node: node.label() }),
            None => Ok(()),
        }
    }

    /// A node that cannot store notes has no place for one.
    pub(crate) fn check_notes(&self) -> Result<(), InvalidRequest> {
        match self.nodes.iter().find(|node| !node.backend.can_annotate()) {
            Some(node) => Err(InvalidRequest::NotesUnsupported { node: node.label() }),
            None => Ok(()),
        }
    }

    /// Writes the claim's keys on all nodes. With a proposal for the fencing token, they count.
    pub(crate) fn acquire_all(&self, claim: &Arc<Claim>, proposal: Option<u64>, timeout: Duration) -> FanOut {
        self.ask(None, claim, Action::Acquire(claim.ledger.ttl(), proposal), timeout)
    }

    /// Raises the counters of the claim's resources on all nodes.
    pub(crate) fn raise_all(&self, claim: &Arc<Claim>, to: NonZeroU64, timeout: Duration) -> FanOut {
        self.ask(None, claim, Action::Raise(to), timeout)
    }

    /// Writes the keys of a lock that is held on nodes that have lost them, unless it is being released.
    pub(crate) fn put_back(
        &self,
        nodes: Vec<usize>,
        claim: &Arc<Claim>,
        fence: Option<NonZeroU64>,
        ttl: Ttl,
        timeout: Duration,
    ) -> FanOut {
        self.ask(Some(nodes), claim, Action::PutBack(ttl, fence), timeout)
    }

    /// Extends the claim's keys on all nodes.
    pub(crate) fn extend_all(
        &self,
        claim: &Arc<Claim>,
        fence: Option<NonZeroU64>,
        ttl: Ttl,
        timeout: Duration,
    ) -> FanOut {
        claim.ledger.raise_ttl(ttl);
        self.ask(None, claim, Action::Extend(ttl, fence), timeout)
    }

    /// Returns whether every node can make a key expire sooner.
    pub(crate) fn can_shorten(&self) -> bool {
        self.nodes.iter().all(|node| node.backend.can_shorten())
    }

    /// Makes the claim's keys expire within `ttl` on all nodes.
    pub(crate) fn shorten_all(&self, claim: &Arc<Claim>, ttl: Ttl) -> FanOut {
        self.ask(None, claim, Action::Shorten(ttl), self.timeout(claim.ledger.ttl())).run_on_drop()
    }

    /// Replaces the token of `old` with the claim's on all nodes.
    pub(crate) fn replace_all(
        &self,
        claim: &Arc<Claim>,
        old: &Arc<Claim>,
        ttl: Ttl,
        timeout: Duration,
    ) -> FanOut {
        self.ask(None, claim, Action::Replace(old.clone(), ttl), timeout)
    }

    /// Removes the claim's keys on all nodes. It is retried in the background on nodes that fail.
    pub(crate) fn release_all(&self, claim: &Arc<Claim>) -> FanOut {
        self.ask(None, claim, Action::Release, self.timeout(claim.ledger.ttl())).run_on_drop()
    }

    /// As [`Nodes::release_all`], but on some nodes only.
    pub(crate) fn release_from(&self, claim: &Arc<Claim>, nodes: Vec<usize>) -> FanOut {
        self.ask(Some(nodes), claim, Action::Release, self.timeout(claim.ledger.ttl())).run_on_drop()
    }

    /// Returns the pending releases that must be sent ahead of an acquire of these resources.
    ///
    /// After a failed unlock, this manager's own keys are still on the nodes. They would refuse the acquire
    /// until the reaper retries the release.
    pub(crate) fn releases_ahead_of(&self, resources: &Resources) -> Vec<FanOut> {
        let mut releases = Vec::new();
        for node in self.iter() {
            for claim in node.cleanup.blocking(resources) {
                let timeout = self.timeout(claim.ledger.ttl());
                releases.push(self.ask(Some(vec![node.position]), &claim, Action::ReleaseAgain, timeout));
            }
        }
        releases
    }

    /// A proposal for the nodes' counters: it has no say in what is a fencing token, but spares the second
    /// trip in most rounds.
    pub(crate) fn fence_proposal(&self) -> u64 {
        u64::try_from(self.runtime().unix_time().as_micros()).unwrap_or(u64::MAX)
    }

    /// Runs a task that [`Redlock::idle`](crate::Redlock::idle) waits for. It takes its first step here,
    /// where the runtime can do that.
    pub(crate) fn run_in_background(&self, task: impl Future<Output = ()> + Send + 'static) {
        let background = self.settings.background.clone();
        self.runtime().spawn_eagerly(Box::pin(async move {
            // It may run in a destructor, at the end of a thread, where a panic would end the process.
            drop(AssertUnwindSafe(task).catch_unwind().await);
            drop(background);
        }));
    }

    fn ask(&self, only: Option<Vec<usize>>, claim: &Arc<Claim>, action: Action, timeout: Duration) -> FanOut {
        let request = Request { claim: claim.clone(), action, timeout };
        FanOut::new(self.settings.clone(), self.nodes.clone(), only, request)
    }
}

/// Their names.
impl fmt::Debug for Nodes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut names = f.debug_list();
        for node in &*self.nodes {
            names.entry(&Excerpt(&node.label()));
        }
        names.finish()
    }
}
