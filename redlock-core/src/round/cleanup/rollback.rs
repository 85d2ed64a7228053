//! Ends an attempt that has failed: releases its keys, and finds out why it failed.
//!
//! The replies that decide an attempt do not always explain its failure. For example, two refusals may come
//! from a holder and from a competitor, and only the third reply shows which is which. The attempt sends its
//! release before it waits for such replies, so that its keys never block other clients while it merely
//! learns more.

use std::{
    future::poll_fn,
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    backend::inspect::HolderPrefix,
    error::FailedRound,
    round::{AcquireRound, claim::Claim, fan_out::FanOut, nodes::Nodes},
    rules::{
        quorum::{FailureReason, Patience},
        reply::NodeReply,
    },
    token::Token,
};

/// An attempt that can no longer succeed. If this value is dropped, its keys are released in the background.
#[derive(Debug)]
pub(crate) struct FailedAttempt {
    round: AcquireRound,
    rollback: Rollback,
    was_abandoned: bool,
}

impl FailedAttempt {
    pub(in crate::round) fn new(round: AcquireRound, release: FanOut, was_abandoned: bool) -> Self {
        let rollback = Rollback { claim: round.claim.clone(), fan_out: release, replies: Vec::new() };
        Self { round, rollback, was_abandoned }
    }

    /// Returns how long each node was allowed to take to reply.
    pub(crate) fn timeout(&self) -> Duration {
        self.round.bounds.timeout
    }

    /// Sends the release, and then collects the attempt's remaining replies for as long as `patience` asks.
    /// `start` is the time at which the attempt began.
    pub(crate) async fn explain(mut self, patience: Patience, start: Instant) -> (Rollback, FailedRound) {
        let Self { round: AcquireRound { nodes, claim, votes, fan_out, .. }, rollback, .. } = &mut self;
        votes.ballot.concede(start + nodes.drift().validity(claim.ledger.ttl()));
        {
            let mut collecting = pin!(votes.collect(fan_out, patience));
            poll_fn(|cx| {
                let _ = rollback.fan_out.poll(cx, |new| rollback.replies.append(new));
                collecting.as_mut().poll(cx)
            })
            .await;
        }
        let round_trip =
            votes.last_vote().map_or(Duration::ZERO, |vote| vote.saturating_duration_since(start));
        if votes.tally().failure_reason() == FailureReason::NoQuorum
            && (0..nodes.len()).any(|node| claim.ledger.may_be_written(node))
        {
            nodes.leftover_tokens.insert(HolderPrefix::of(claim.token.as_str().as_bytes()));
        }
        let (rollback, failed) = self.finish();
        (rollback, FailedRound { round_trip, ..failed })
    }

    /// Returns the release of the keys, and the report of the replies so far.
    pub(in crate::round) fn finish(self) -> (Rollback, FailedRound) {
        let Self { mut round, rollback, was_abandoned } = self;
        let failed = round.votes.take_failed_attempt();
        let failed = FailedRound { was_abandoned, was_polled_late: was_abandoned, ..failed };
        let AcquireRound { nodes, claim, verb, votes, .. } = &round;
        nodes.telemetry().round_decided(*verb, &claim.token, Some(failed.reason), votes.tally());
        (rollback, failed)
    }
}

/// The release of a failed attempt's keys. If this value is dropped, the release runs in the background.
#[derive(Debug)]
pub(crate) struct Rollback {
    claim: Arc<Claim>,
    fan_out: FanOut,
    /// The replies that arrived while the attempt was being explained.
    replies: Vec<NodeReply>,
}

impl Rollback {
    pub(crate) fn claim(&self) -> Arc<Claim> {
        self.claim.clone()
    }

    pub(crate) fn token(&self) -> Token {
        self.claim.token.clone()
    }

    /// Sends the release to the nodes without waiting for their replies.
    pub(crate) async fn begin(self) {
        self.fan_out.start().await;
    }

    /// Sends the release, and waits until every node that is known to hold the keys has replied or timed out.
    pub(crate) async fn until_released(mut self, nodes: &Nodes) {
        let has_replied = |node: usize, replies: &[NodeReply]| replies.iter().any(|reply| reply.node == node);
        let is_awaited =
            |node: &usize| self.claim.ledger.is_written(*node) && !has_replied(*node, &self.replies);
        let awaited: Vec<_> = (0..nodes.len()).filter(is_awaited).collect();
        self.fan_out.until(|replies| awaited.iter().all(|node| has_replied(*node, replies))).await;
    }
}
