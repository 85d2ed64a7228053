//! What a client does: with any part of the replies that there are until now, it decides as the lock does.

use std::{iter::repeat_n, num::NonZeroU64};

use super::{
    Fencing,
    explorer::Steps,
    nodes::TICK,
    setup::{Clocks, Deviation},
    state::{Attempt, Node, Phase, State},
};
use crate::rules::{
    fence::{AfterGrants, RaiseTally, Raised, after_grants},
    quorum::quorum,
};

impl<const N: usize, const A: usize> Fencing<N, A> {
    /// Everything that an attempt may do.
    pub(super) fn act(&self, state: &State<N, A>, attempt: usize, into: &mut Steps<State<N, A>>) {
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
        let (decisions, error) = match phase {
            Phase::Acquiring => (self.after_grants(state, attempt), Deviation::RaiseIsLeftOut),
            Phase::Raising => (self.after_raises(state, attempt), Deviation::HigherIsTheToken),
            Phase::Idle | Phase::Done => return,
        };
        for decision in decisions {
            let mut next = *state;
            let (AfterGrants::Done(number) | AfterGrants::Raise(number)) = decision;
            let number = number.get() as u32;
            if matches!(decision, AfterGrants::Done(_)) || self.deviates(error) {
                self.finish(&mut next, attempt, number);
            } else if next.attempts[attempt].begin_raise(number) {
                next.forget_replies(attempt);
                if phase == Phase::Raising && self.deviates(Deviation::OldAcknowledgementsCount) {
                    for (node, old) in next.nodes.iter_mut().zip(&state.nodes) {
                        if old.with[attempt].replies.iter().any(|reply| reply == token) {
                            node.with[attempt].replies.note(number);
                        }
                    }
                }
            } else {
                continue;
            }
            into.push((("decides", number), next));
        }
    }

    fn start(&self, state: &State<N, A>, attempt: usize, into: &mut Steps<State<N, A>>) {
        let proposals = match self.setup.clocks {
            // Chosen at each node.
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
                trips: 1,
                ..state.attempts[attempt]
            };
            into.push((("acquires", proposal), next));
        }
    }

    fn after_grants(&self, state: &State<N, A>, attempt: usize) -> Vec<AfterGrants> {
        let quorum = self.quorum_unless(Deviation::OneGrantIsAQuorum);
        let votes = if self.deviates(Deviation::OneNodeVotesTwice) { 2 } else { 1 };
        decisions(&state.nodes, attempt, false, |replies| {
            let counters = replies.iter().flatten().flat_map(|counter| repeat_n(*counter, votes));
            after_grants(&counters.collect::<Vec<_>>(), quorum)
        })
    }

    /// An attempt whose raise has failed can do nothing more, but what it has sent may still arrive.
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
                Raised::Done(token) => Some(AfterGrants::Done(token)),
                Raised::Again(higher) => Some(AfterGrants::Raise(higher)),
                Raised::Open | Raised::Failed => None,
            }
        })
    }

    fn finish(&self, state: &mut State<N, A>, attempt: usize, token: u32) {
        let done = &mut state.attempts[attempt];
        let out_of_order = token <= done.floor;
        *done = Attempt { phase: Phase::Done, token, floor: 0, started: 0, out_of_order, ..*done };
        if self.setup.extends {
            done.send_raise(token);
        }
        state.forget_replies(attempt);
    }

    /// The highest token that is complete, of attempts that share a resource.
    fn floor(&self, state: &State<N, A>, attempt: usize) -> u32 {
        let done = (0..A).filter(|other| state.attempts[*other].phase == Phase::Done);
        let rivals = done.filter(|other| self.are_rivals(attempt, *other));
        rivals.map(|other| state.attempts[other].token).max().unwrap_or(0)
    }

    fn has_time(&self, state: &State<N, A>, attempt: usize) -> bool {
        let took = state.now - state.attempts[attempt].started;
        let in_time = self.setup.patience.is_none_or(|patience| took <= patience);
        in_time || self.deviates(Deviation::DeadlineIsIgnored)
    }

    fn quorum_unless(&self, one_is_enough: Deviation) -> usize {
        if self.deviates(one_is_enough) { 1 } else { self.setup.quorum.unwrap_or_else(|| quorum(N)) }
    }
}

/// What a client may decide, as it has one of the replies of each node, or none yet, or the node `may_fail`.
fn decisions<const A: usize>(
    nodes: &[Node<A>],
    attempt: usize,
    may_fail: bool,
    decide: impl Fn(&[Option<NonZeroU64>]) -> Option<AfterGrants>,
) -> Vec<AfterGrants> {
    let mut decisions = Vec::new();
    choose(nodes, attempt, may_fail, &mut Vec::with_capacity(nodes.len()), &mut |replies| {
        decisions.extend(decide(replies).filter(|decision| !decisions.contains(decision)));
    });
    decisions
}

fn choose<const A: usize>(
    nodes: &[Node<A>],
    attempt: usize,
    may_fail: bool,
    chosen: &mut Vec<Option<NonZeroU64>>,
    decide: &mut impl FnMut(&[Option<NonZeroU64>]),
) {
    let [node, others @ ..] = nodes else { return decide(chosen) };
    choose(others, attempt, may_fail, chosen, decide);
    for reply in node.with[attempt].replies.iter().map(number).chain(may_fail.then_some(None)) {
        chosen.push(reply);
        choose(others, attempt, may_fail, chosen, decide);
        chosen.pop();
    }
}

fn number(counter: u32) -> Option<NonZeroU64> {
    NonZeroU64::new(u64::from(counter))
}
