//! Records which requests were sent and which reached their nodes. At the end of a run, this record shows
//! whether a leftover key is the client's fault or the network's. It also shows when an attempt began and how
//! many round trips it took, which the checks of fencing tokens need.

use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroU64,
    time::Duration,
};

use super::network::{Request, Verb};

/// The history of the requests in one run.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// The history of each lock token.
    logs: BTreeMap<String, TokenLog>,
    /// The state of each link, keyed by client and node.
    links: BTreeMap<(usize, usize), Link>,
    /// Lock tokens whose keys the client deliberately lets expire.
    abandoned: BTreeSet<String>,
    /// How many releases were repeated in such a way that their client cannot account for the missing keys.
    pub(super) repeated_releases: u64,
}

/// The history of the requests that carry one lock token.
#[derive(Debug)]
struct TokenLog {
    client: usize,
    began: Duration,
    /// The values to which the attempt raised the fencing counters. Each value took one more round trip.
    raised: BTreeSet<NonZeroU64>,
    /// The requests' effect on each node, keyed by the node's index.
    entries: BTreeMap<usize, Entry>,
}

/// What one node has received for one lock token.
#[derive(Debug, Default)]
struct Entry {
    /// The time at which the node last answered a request to acquire the lock.
    acquired_at: Duration,
    /// Whether the node has executed a release.
    released: bool,
}

/// The state of the link between one client and one node.
#[derive(Debug, Default)]
struct Link {
    /// The number of requests that were not lost and that the node has not answered yet.
    in_flight: u32,
    /// The last time that the node answered a request more than [`LATE_AFTER`] after it was sent.
    late: Option<Duration>,
}

impl Ledger {
    /// Records that a client has issued a request. The network may still lose it.
    pub(super) fn record_issued(&mut self, now: Duration, request: &Request) {
        let token = request.token.as_str();
        if !self.logs.contains_key(token) {
            let log = TokenLog {
                client: request.client,
                began: now,
                raised: BTreeSet::new(),
                entries: BTreeMap::new(),
            };
            self.logs.insert(token.to_owned(), log);
        }
        if let Verb::Raise { fence, ttl: None, .. } = request.verb
            && let Some(log) = self.logs.get_mut(token)
        {
            log.raised.insert(fence);
        }
    }

    /// Returns the time of the first request with this lock token, and the number of round trips that the
    /// attempt took.
    pub(super) fn round(&self, token: &str) -> Option<(Duration, usize)> {
        self.logs.get(token).map(|log| (log.began, 1 + log.raised.len()))
    }

    /// Records that the network repeats a request without its client's knowledge.
    pub(super) fn record_repeated(&mut self, request: &Request) {
        self.repeated_releases += u64::from(matches!(request.verb, Verb::Release));
    }

    /// Records that a server process that started at `started_at` has executed a request, but that the reply
    /// is lost. If the server has restarted since the lock's attempt, the client resends a release and blames
    /// the restart for the missing keys.
    pub(super) fn record_lost_reply(&mut self, request: &Request, started_at: Duration) {
        if self.logs.get(request.token.as_str()).is_some_and(|log| log.began < started_at) {
            self.record_repeated(request);
        }
    }

    /// Records that the network will deliver a request, although possibly late.
    pub(super) fn record_in_flight(&mut self, request: &Request) {
        self.link(request).in_flight += 1;
    }

    /// Records that a node has answered a request. `took` is the time from the request to the answer.
    /// `executed` is `false` if the answer was an error.
    pub(super) fn record_answered(
        &mut self,
        now: Duration,
        took: Duration,
        request: &Request,
        executed: bool,
    ) {
        let link = self.link(request);
        link.in_flight -= 1;
        if took > LATE_AFTER {
            link.late = Some(now);
        }
        let Some(log) = self.logs.get_mut(request.token.as_str()) else { return };
        match &request.verb {
            Verb::Acquire(_) | Verb::AcquireFenced { .. } | Verb::Replace(..) => {
                log.entries.entry(request.node).or_default().acquired_at = now;
            }
            Verb::Extend(_) | Verb::Shorten(_) | Verb::Raise { .. } | Verb::Annotate(_) => {}
            Verb::Release => log.entries.entry(request.node).or_default().released |= executed,
        }
    }

    /// Records that the client deliberately lets the keys with this lock token expire.
    pub(super) fn abandon(&mut self, token: &str) {
        self.abandoned.insert(token.to_owned());
    }

    /// Returns the client that should have removed the key with this lock token from `node` by `now`. Returns
    /// `None` if the client is not to blame for the key.
    ///
    /// The client is not to blame if it abandoned the key, or if the network delivered the acquire request
    /// late. A late request can recreate a key after its release, or make it outlive the expiry that the
    /// client expects. Nor is the client to blame if its link to the node has requests in flight or was slow
    /// within the last `grace`.
    pub(super) fn owner_of_leftover(
        &self,
        now: Duration,
        grace: Duration,
        token: &str,
        node: usize,
    ) -> Option<usize> {
        let log = self.logs.get(token)?;
        let entry = log.entries.get(&node)?;
        let link = self.links.get(&(log.client, node))?;
        let late = entry.acquired_at > log.began + LATE_AFTER;
        let link_was_bad = link.in_flight > 0 || link.late.is_some_and(|late| late + grace > now);
        let excused = late || entry.released || link_was_bad || self.abandoned.contains(token);
        (!excused).then_some(log.client)
    }

    fn link(&mut self, request: &Request) -> &mut Link {
        self.links.entry((request.client, request.node)).or_default()
    }
}

/// A request counts as late if the node answers it more than this long after it was sent.
const LATE_AFTER: Duration = Duration::from_millis(100);
