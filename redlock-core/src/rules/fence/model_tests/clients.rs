//! The steps that a client can take in the fencing model. A client starts an attempt, and then either
//! finishes with a fencing token or sends a raise. It decides with the library's real functions. To cover
//! lost and delayed replies, the model tries every subset of the replies that the nodes have sent so far.

use std::{iter::repeat_n, num::NonZeroU64};

use super::{
    Fencing,
    explorer::Steps,
    nodes::TICK,
    setup::{Clocks, Deviation},
    state::{Attempt, Node, Phase, State},
};
use crate::rules::{
    fence::{AfterGrants, RaiseDecision, RaiseTally, after_grants},
    quorum::quorum,
};

impl<const N: usize, const A: usize> Fencing<N, A> {
    /// Adds a step to `into` for each action that the attempt can take in `state`.
    pub(super) fn add_client_steps(
        &self,
        state: &State<N, A>,
        attempt: usize,
        into: &mut Steps<State<N, A>>,
    ) {
        let Attempt { phase, token, floor, .. } = state.attempts[attempt];
        if phase == Phase::Idle {
            return self.start(state, attempt, into);
        }
        let new_floor = self.floor(state, attempt);
        if phase == Phase::Acquiring && self.deviates(Deviation::OldGrantsCount) && floor != new_floor {
            let mut next = *state;
            next.attempts[attempt].floor = new_floor;
            into.push((("starts again", new_floor), next));
        }
        if !self.has_time(state, attempt) {
            return;
        }
        let (decisions, skips_raise) = match phase {
            Phase::Acquiring => (self.after_grants(state, attempt), Deviation::RaiseIsLeftOut),
            Phase::Raising => (self.after_raises(state, attempt), Deviation::HigherIsTheToken),
            Phase::Idle | Phase::Done => return,
        };
        for decision in decisions {
            let mut next = *state;
            let (AfterGrants::Done(number) | AfterGrants::Raise(number)) = decision;
            let number = number.get() as u32;
            if matches!(decision, AfterGrants::Done(_)) || self.deviates(skips_raise) {
                self.finish(&mut next, attempt, number);
            } else if next.attempts[attempt].begin_raise(number) {
                next.forget_replies(attempt);
                if phase == Phase::Raising && self.deviates(Deviation::OldAcknowledgementsCount) {
                    for (node, old) in next.nodes.iter_mut().zip(&state.nodes) {
                        if old.exchanges[attempt].replies.iter().any(|reply| reply == token) {
                            node.exchanges[attempt].replies.record(number);
                        }
                    }
                }
            } else {
                continue;
            }
            into.push((("decides", number), next));
        }
    }

    /// Adds a step that starts the attempt for each proposal that the client's clock could produce.
    fn start(&self, state: &State<N, A>, attempt: usize, into: &mut Steps<State<N, A>>) {
        let proposals = match self.setup.clocks {
            // This is a placeholder. In models without time, each node picks the proposal when it grants the
            // lock.
            Clocks::Any(_) => vec![0],
            Clocks::Skewed { skews, .. } => {
                skews.iter().map(|skew| u32::from(state.now.saturating_add_signed(*skew)) * TICK).collect()
            }
        };
        for proposal in proposals {
            let mut next = *state;
            next.attempts[attempt] = Attempt {
                phase: Phase::Acquiring,
                proposal,
                floor: self.floor(state, attempt),
                started: if self.setup.patience.is_some() { state.now } else { 0 },
                round_trips: 1,
                ..state.attempts[attempt]
            };
            into.push((("acquires", proposal), next));
        }
    }

    /// Returns every decision that the client can reach from the grants that the nodes have sent so far.
    fn after_grants(&self, state: &State<N, A>, attempt: usize) -> Vec<AfterGrants> {
        let quorum = self.quorum_unless(Deviation::OneGrantIsAQuorum);
        let votes = if self.deviates(Deviation::OneNodeVotesTwice) { 2 } else { 1 };
        decisions(&state.nodes, attempt, false, |replies| {
            let counters = replies.iter().flatten().flat_map(|counter| repeat_n(*counter, votes));
            after_grants(&counters.collect::<Vec<_>>(), quorum)
        })
    }

    /// Returns every decision that the client can reach from the replies to its current raise. A failed raise
    /// produces no decision, because the client simply stops. The nodes can still execute the requests that
    /// it has sent.
    fn after_raises(&self, state: &State<N, A>, attempt: usize) -> Vec<AfterGrants> {
        let Some(to) = number(state.attempts[attempt].token) else { return Vec::new() };
        let quorum = self.quorum_unless(Deviation::OneRaiseIsAQuorum);
        let acknowledges = self.deviates(Deviation::HigherIsAcknowledged);
        decisions(&state.nodes, attempt, true, |replies| {
            let mut tally = RaiseTally::new(to, N, quorum);
            replies
                .iter()
                .for_each(|reply| tally.count(if acknowledges { reply.and(Some(to)) } else { *reply }));
            match tally.decision() {
                RaiseDecision::Done(token) => Some(AfterGrants::Done(token)),
                RaiseDecision::Again(higher) => Some(AfterGrants::Raise(higher)),
                RaiseDecision::Open | RaiseDecision::Failed => None,
            }
        })
    }

    /// Completes the attempt with the fencing token `token`, and records whether that token is out of order.
    fn finish(&self, state: &mut State<N, A>, attempt: usize, token: u32) {
        let done = &mut state.attempts[attempt];
        let out_of_order = token <= done.floor;
        *done = Attempt { phase: Phase::Done, token, floor: 0, started: 0, out_of_order, ..*done };
        if self.setup.extends {
            done.send_raise(token);
        }
        state.forget_replies(attempt);
    }

    /// Returns the highest fencing token among the finished attempts that share a resource with `attempt`, or
    /// 0 if there is none.
    fn floor(&self, state: &State<N, A>, attempt: usize) -> u32 {
        let done = (0..A).filter(|other| state.attempts[*other].phase == Phase::Done);
        let competing = done.filter(|other| self.share_a_resource(attempt, *other));
        competing.map(|other| state.attempts[other].token).max().unwrap_or(0)
    }

    /// Returns whether the attempt's deadline still allows it to act on replies.
    fn has_time(&self, state: &State<N, A>, attempt: usize) -> bool {
        let took = state.now - state.attempts[attempt].started;
        let in_time = self.setup.patience.is_none_or(|patience| took <= patience);
        in_time || self.deviates(Deviation::DeadlineIsIgnored)
    }

    /// Returns the configured quorum, or 1 if the bug `one_is_enough` is injected.
    fn quorum_unless(&self, one_is_enough: Deviation) -> usize {
        if self.deviates(one_is_enough) { 1 } else { self.setup.quorum.unwrap_or_else(|| quorum(N)) }
    }
}

/// Returns the distinct results of `decide` over all combinations of replies that the client could have
/// received. Each node contributes one of its replies or no reply. If `may_fail` is set, a node can also
/// contribute a failure, which is passed as `None`.
fn decisions<const A: usize>(
    nodes: &[Node<A>],
    attempt: usize,
    may_fail: bool,
    decide: impl Fn(&[Option<NonZeroU64>]) -> Option<AfterGrants>,
) -> Vec<AfterGrants> {
    let mut decisions = Vec::new();
    for_each_reply_combination(
        nodes,
        attempt,
        may_fail,
        &mut Vec::with_capacity(nodes.len()),
        &mut |replies| {
            decisions.extend(decide(replies).filter(|decision| !decisions.contains(decision)));
        },
    );
    decisions
}

/// Calls `decide` with every way of extending `chosen` by at most one reply from each of the `nodes`.
fn for_each_reply_combination<const A: usize>(
    nodes: &[Node<A>],
    attempt: usize,
    may_fail: bool,
    chosen: &mut Vec<Option<NonZeroU64>>,
    decide: &mut impl FnMut(&[Option<NonZeroU64>]),
) {
    let [node, others @ ..] = nodes else { return decide(chosen) };
    for_each_reply_combination(others, attempt, may_fail, chosen, decide);
    for reply in node.exchanges[attempt].replies.iter().map(number).chain(may_fail.then_some(None)) {
        chosen.push(reply);
        for_each_reply_combination(others, attempt, may_fail, chosen, decide);
        chosen.pop();
    }
}

fn number(counter: u32) -> Option<NonZeroU64> {
    NonZeroU64::new(u64::from(counter))
}
