//! Adds the requests and assertions for fencing tokens to the conformance suite's test client.
//!
//! A server issues fencing tokens from a counter that it keeps for each key. The client advances that counter
//! with `acquire_fenced` and `raise`, and the assertions examine the counter in the reply.

use std::{num::NonZeroU64, time::Duration};

use super::{Exchange, Holder};
use crate::{
    backend::{AcquireFenced, AcquireReply, BackendErrorKind, FencedReply, Raise},
    conformance::{constants::LONG_TTL, verdict::Violation},
    resources::Resources,
};

impl<'k> Holder<'k> {
    /// Sends an `acquire_fenced` request whose fencing counters do not expire during the check.
    pub(in super::super) async fn acquire_fenced(
        &self,
        names: impl Into<Resources> + Send,
        ttl: Duration,
        proposal: u64,
    ) -> Exchange<'k, FencedReply> {
        self.acquire_with_counter_ttl(names, ttl, proposal, LONG_TTL).await
    }

    /// Sends an `acquire_fenced` request whose fencing counters expire after `counter_ttl`.
    pub(in super::super) async fn acquire_with_counter_ttl(
        &self,
        names: impl Into<Resources> + Send,
        ttl: Duration,
        proposal: u64,
        counter_ttl: Duration,
    ) -> Exchange<'k, FencedReply> {
        let resources = names.into();
        self.case.track_for_cleanup(&resources, &self.token, false);
        let request = AcquireFenced::new(self.acquire_request(&resources, ttl), proposal, Some(counter_ttl));
        let verb =
            format!("sends acquire_fenced ({}TTL {ttl:?}, proposal {proposal}) for", self.restoring_label());
        self.send(&verb, &resources, self.backend.acquire_fenced(request)).await.map(|reply| match reply {
            FencedReply::HeldBy(_) if request.names_holder => FencedReply::Refused,
            reply => reply,
        })
    }

    /// Sends a `raise` request whose fencing counters do not expire during the check.
    pub(in super::super) async fn raise(
        &self,
        names: impl Into<Resources> + Send,
        fence: u64,
        ttl: Option<Duration>,
    ) -> Exchange<'k, FencedReply> {
        self.raise_with_counter_ttl(names, fence, ttl, LONG_TTL).await
    }

    /// Sends a `raise` request whose fencing counters expire after `counter_ttl`.
    pub(in super::super) async fn raise_with_counter_ttl(
        &self,
        names: impl Into<Resources> + Send,
        fence: u64,
        ttl: Option<Duration>,
        counter_ttl: Duration,
    ) -> Exchange<'k, FencedReply> {
        let resources = names.into();
        let number = NonZeroU64::new(fence).unwrap_or(NonZeroU64::MIN);
        let raise = Raise::new(&resources, &self.token, number, Some(counter_ttl), self.timeout);
        let verb = match ttl {
            None => format!("sends raise (to {fence}) for"),
            Some(ttl) => format!("sends raise (to {fence}, TTL {ttl:?}) for"),
        };
        self.send(
            &verb,
            &resources,
            self.backend.raise(Raise { ttl, caller_enforces_timeout: true, ..raise }),
        )
        .await
    }
}

impl<'k> Exchange<'k, FencedReply> {
    /// Drops the fencing counter from the reply, for a check that applies to every kind of lock.
    pub(super) fn into_vote(self) -> Exchange<'k, AcquireReply> {
        self.map(|reply| match reply {
            FencedReply::Granted { .. } => AcquireReply::Granted,
            FencedReply::Refused => AcquireReply::Refused,
            FencedReply::HeldBy(holder) => AcquireReply::HeldBy(holder),
        })
    }

    /// Checks that the server granted the request and returned `counter` as the fencing counter.
    ///
    /// A grant never has a counter of 0, so passing 0 checks that the server refused the request.
    pub(in super::super) fn must_have_counter(&self, counter: u64) -> Result<(), Violation> {
        match NonZeroU64::new(counter) {
            Some(counter) => self.must(FencedReply::Granted { counter }),
            None => self.must(FencedReply::Refused),
        }
    }

    /// Returns the fencing counter in the reply, or a violation if the server did not grant the request.
    pub(in super::super) fn counter(&self) -> Result<u64, Violation> {
        match self.ended_in_time()? {
            Ok(FencedReply::Granted { counter }) => Ok(counter.get()),
            _ => Err(self.case.violation("Granted", self.describe())),
        }
    }

    /// Checks that the request failed with a `Rejected` error.
    pub(in super::super) fn must_be_rejected(&self) -> Result<(), Violation> {
        match self.ended_in_time()? {
            Err(error) if error.kind() == BackendErrorKind::Rejected => Ok(()),
            _ => Err(self.case.violation("a Rejected error", self.describe())),
        }
    }
}
