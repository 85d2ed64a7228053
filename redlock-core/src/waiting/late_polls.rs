//! Recognizes attempts that failed because their call was polled too late, so that the call's error blames
//! neither the nodes nor another client.

use std::time::Duration;

use crate::{
    backend::inspect::HolderPrefix,
    error::{
        FailedRound,
        reply::{NodeOutcome, NodeReply},
    },
    rules::quorum::{FailureReason, quorum},
    settings::MIN_TIMEOUT,
    token::Token,
};

/// The lock tokens of a call's latest attempts that were polled too late, newest first. In a busy process,
/// the keys of those attempts can still be on the nodes when the next attempt arrives.
#[derive(Default)]
pub(super) struct LatePolls(Vec<HolderPrefix>);

impl LatePolls {
    /// Decides whether late polling caused the attempt with this lock `token` to fail, and corrects `failed`
    /// accordingly.
    pub(super) fn review(&mut self, failed: &mut FailedRound, token: &Token, node_timeout: Duration) {
        let count =
            |matches: &dyn Fn(&NodeReply) -> bool| failed.replies.iter().filter(|it| matches(it)).count();
        let refusals = count(&|reply| matches!(reply.outcome, NodeOutcome::Refused));
        let own_keys = count(&|reply| reply.holder.is_some_and(|holder| self.0.contains(&holder)));
        // A call that is polled promptly reads no reply long after the timeout.
        let has_expired_unread = failed.round_trip > node_timeout + MIN_TIMEOUT
            && count(&|reply| matches!(reply.outcome, NodeOutcome::Late)) > 0;
        let is_late = failed.was_abandoned || has_expired_unread;
        if is_late {
            self.0.truncate(MAX_TOKENS - 1);
            self.0.insert(0, HolderPrefix::of(token.as_str().as_bytes()));
        }
        let has_other_cause =
            failed.reason == FailureReason::Rejected || refusals >= own_keys + quorum(failed.replies.len());
        failed.was_polled_late = (is_late || own_keys > 0) && !has_other_cause;
        if failed.was_polled_late {
            failed.reason = FailureReason::NoQuorum;
        }
    }
}

/// How many lock tokens a call remembers. The limit bounds the memory of a call that retries forever.
const MAX_TOKENS: usize = 16;
