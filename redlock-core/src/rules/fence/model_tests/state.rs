//! The state of the fencing model, which consists of the data on each node and the progress of each attempt.
//! The types are small and `Copy`, and use 0 for "none", because a search visits millions of states.
//! [`State::sorted`] maps states that differ only in the order of their nodes or attempts to the same value.

use std::cmp::Ordering;

/// One state of a model with `N` nodes and `A` attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct State<const N: usize, const A: usize> {
    pub(super) nodes: [Node<A>; N],
    pub(super) attempts: [Attempt; A],
    /// The number of times that a node has lost data so far.
    pub(super) losses: u8,
    /// The current time in ticks.
    pub(super) now: u8,
}

/// The data that one node stores, and the replies that it has sent to each attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Node<const A: usize> {
    /// The fencing counter of each resource, or 0 if the counter does not exist.
    pub(super) counters: [u32; RESOURCES],
    /// The tick at which each counter last changed. This stays 0 in models where counters do not expire.
    pub(super) changed: [u8; RESOURCES],
    /// The counters in the node's latest snapshot on disk.
    pub(super) saved: [u32; RESOURCES],
    /// The tick at which the restart guard lets the node vote again, or 0 if the node can vote now.
    pub(super) guarded_until: u8,
    /// The keys and replies that belong to each attempt.
    pub(super) exchanges: [Exchange; A],
}

/// What one node has stored for one attempt, and what it has replied to that attempt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Exchange {
    /// The number of times that the node has granted the attempt's acquire request.
    pub(super) granted: u8,
    /// The number of times that the node has restored the attempt's keys.
    pub(super) restored: u8,
    /// The resources whose keys hold the attempt's lock token, as a bit set.
    pub(super) holds: u8,
    /// The value of `holds` in the node's latest snapshot on disk.
    pub(super) saved: u8,
    /// The node's replies to the attempt's current request.
    pub(super) replies: Replies,
    /// The replies that the node sent while the restart guard excluded it. They move to `replies` when the
    /// guard ends, which models a reply that is delayed until then.
    pub(super) guarded_replies: Replies,
}

/// The distinct counter values that a node has returned, in ascending order. Unused slots are 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Replies([u32; MAX_REPLIES]);

/// One attempt to acquire a lock. The model represents a client that acquires several times as several
/// attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Attempt {
    pub(super) phase: Phase,
    /// The number that the attempt proposes to the nodes as its fencing token.
    pub(super) proposal: u32,
    /// The number that the attempt is raising the counters to, or its fencing token once it has finished.
    pub(super) token: u32,
    /// The highest fencing token among the competing attempts that had finished when this attempt started.
    /// This attempt must get a higher fencing token.
    pub(super) floor: u32,
    /// The tick at which the attempt started. This stays 0 in models where attempts have no deadline.
    pub(super) started: u8,
    /// The number of round trips so far, capped at 3.
    pub(super) round_trips: u8,
    /// Whether the attempt finished with a fencing token that is not above `floor`, which is a violation.
    pub(super) out_of_order: bool,
    /// The number in each raise that the attempt has sent. Unused slots are 0. A node can execute any of
    /// these raises at any later time, and more than once.
    pub(super) raises: [u32; MAX_RAISES],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Phase {
    Idle,
    Acquiring,
    Raising,
    Done,
}

impl<const N: usize, const A: usize> State<N, A> {
    pub(super) fn new(counters: [[u32; RESOURCES]; N], now: u8) -> Self {
        let nodes = counters.map(|counters| Node {
            counters,
            changed: [0; RESOURCES],
            saved: counters,
            guarded_until: 0,
            exchanges: [Exchange::default(); A],
        });
        let attempt = Attempt {
            phase: Phase::Idle,
            proposal: 0,
            token: 0,
            floor: 0,
            started: 0,
            round_trips: 0,
            out_of_order: false,
            raises: [0; MAX_RAISES],
        };
        Self { nodes, attempts: [attempt; A], losses: 0, now }
    }

    /// Discards all replies to the attempt's previous request, so that they do not count for its next
    /// request.
    pub(super) fn forget_replies(&mut self, attempt: usize) {
        for node in &mut self.nodes {
            node.exchanges[attempt].replies = Replies::default();
            node.exchanges[attempt].guarded_replies = Replies::default();
        }
    }

    /// Returns a canonical form of this state that does not depend on the order of the nodes. If
    /// `attempts_alike` is set, the result does not depend on the order of the attempts either.
    pub(super) fn sorted(&self, attempts_alike: bool) -> Self {
        let mut sorted = *self;
        sorted.nodes.sort_unstable();
        if attempts_alike {
            let mut order = [0; A];
            order.iter_mut().enumerate().for_each(|(place, attempt)| *attempt = place);
            order.sort_unstable_by(|a, b| self.attempts[*a].cmp(&self.attempts[*b]));
            let mut best = None;
            self.permute_equals(&mut order, 0, &mut best);
            sorted = best.unwrap_or(sorted);
        }
        sorted
    }

    /// Stores the smallest equivalent state in `best`. Sorting cannot order attempts whose own fields are
    /// equal, although the nodes may hold different data for them, so this method tries each permutation of
    /// those attempts. The first `fixed` entries of `order` are already chosen.
    fn permute_equals(&self, order: &mut [usize; A], fixed: usize, best: &mut Option<Self>) {
        if fixed == A {
            let candidate = self.in_order(order);
            if best.as_ref().is_none_or(|best| candidate < *best) {
                *best = Some(candidate);
            }
            return;
        }
        for other in fixed..A {
            let equal = self.attempts[order[fixed]].cmp(&self.attempts[order[other]]) == Ordering::Equal;
            if equal {
                order.swap(fixed, other);
                self.permute_equals(order, fixed + 1, best);
                order.swap(fixed, other);
            }
        }
    }

    /// Returns this state with its attempts rearranged into `order` and its nodes sorted.
    fn in_order(&self, order: &[usize; A]) -> Self {
        let mut state = *self;
        for (place, attempt) in order.iter().enumerate() {
            state.attempts[place] = self.attempts[*attempt];
            for (node, old) in state.nodes.iter_mut().zip(&self.nodes) {
                node.exchanges[place] = old.exchanges[*attempt];
            }
        }
        state.nodes.sort_unstable();
        state
    }
}

impl Replies {
    pub(super) fn record(&mut self, reply: u32) {
        if !self.0.contains(&reply) {
            assert_eq!(self.0[0], 0, "more different replies than the model has room for");
            self.0[0] = reply;
            self.0.sort_unstable();
        }
    }

    pub(super) fn iter(self) -> impl Iterator<Item = u32> {
        self.0.into_iter().filter(|reply| *reply != 0)
    }
}

impl Attempt {
    pub(super) fn raises(&self) -> impl Iterator<Item = u32> {
        self.raises.into_iter().filter(|number| *number != 0)
    }

    /// Starts a round trip that raises the counters to `to`. Returns `false` if the attempt must give up
    /// because it has reached `MAX_RAISES`.
    pub(super) fn begin_raise(&mut self, to: u32) -> bool {
        *self =
            Self { phase: Phase::Raising, token: to, round_trips: (self.round_trips + 1).min(3), ..*self };
        self.send_raise(to)
    }

    /// Records a raise to `number` so that the nodes can execute it. Returns `false` if the raise is new and
    /// `raises` is full.
    pub(super) fn send_raise(&mut self, number: u32) -> bool {
        let is_new = !self.raises.contains(&number);
        if is_new && self.raises[0] == 0 {
            self.raises[0] = number;
            self.raises.sort_unstable();
            return true;
        }
        !is_new
    }
}

/// The number of resources in the model.
pub(super) const RESOURCES: usize = 2;
/// The number of distinct replies to one request that the model can store for each node.
const MAX_REPLIES: usize = 3;
/// The number of distinct raises that an attempt can send. An attempt that would need more gives up.
const MAX_RAISES: usize = 3;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn canonical_state_ignores_the_order_of_nodes_and_equal_attempts() {
        let state = State::<3, 2>::new([[0, 0], [1, 0], [2, 0]], 0);
        let mut one = state;
        one.nodes[0].exchanges[1].holds = 1;
        let mut other = state.sorted(false);
        other.nodes.swap(0, 2);
        other.nodes[2].exchanges[0].holds = 1;
        assert_eq!(one.sorted(true), other.sorted(true));
        assert_ne!(one.sorted(false), other.sorted(false));
        other.attempts[0].phase = Phase::Acquiring;
        assert_ne!(one.sorted(true), other.sorted(true));
        one.attempts[1].phase = Phase::Acquiring;
        assert_eq!(one.sorted(true), other.sorted(true));
    }
}
