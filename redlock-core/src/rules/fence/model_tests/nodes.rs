//! The steps that a node can take in the fencing model. A node executes requests as the contract of the
//! backend's `acquire_fenced` and `raise` methods requires, unless the configuration injects a bug. It can
//! also lose keys, let counters expire, and restart with data missing.

use super::{
    Fencing,
    explorer::Steps,
    setup::{Clocks, Deviation, Loss},
    state::{Attempt, Phase, RESOURCES, Replies, State},
};
use crate::rules::fence::{cap_proposal, next_counter};

impl<const N: usize, const A: usize> Fencing<N, A> {
    /// Adds a step to `into` for each way in which `node` can execute one of the attempt's requests.
    pub(super) fn add_node_steps(
        &self,
        state: &State<N, A>,
        node: usize,
        attempt: usize,
        into: &mut Steps<State<N, A>>,
    ) {
        let Attempt { phase, proposal, token, .. } = state.attempts[attempt];
        let exchange = state.nodes[node].exchanges[attempt];
        let is_guarded = state.nodes[node].guarded_until > 0;
        if phase == Phase::Idle {
            return;
        }
        let record = |next: &mut State<N, A>, counts_now: bool, reply| {
            let exchange = &mut next.nodes[node].exchanges[attempt];
            if counts_now { exchange.replies.record(reply) } else { exchange.guarded_replies.record(reply) }
        };
        if exchange.granted < self.setup.executions {
            for proposal in self.proposals(proposal) {
                let Some((mut next, reply)) = self.grant(state, node, attempt, proposal) else { continue };
                next.nodes[node].exchanges[attempt].granted += 1;
                if phase == Phase::Acquiring {
                    record(&mut next, !is_guarded, reply);
                }
                into.push((("grants", reply), next));
            }
        }
        if phase == Phase::Acquiring && self.holds_all(state, node, attempt) {
            let mut next = *state;
            let reply = self.highest(state, node, attempt);
            record(&mut next, !is_guarded, reply);
            into.push((("has granted before", reply), next));
        }
        if phase == Phase::Done && exchange.restored < self.setup.put_backs {
            for proposal in self.proposals(token) {
                let Some((mut next, reply)) = self.grant(state, node, attempt, proposal) else { continue };
                next.nodes[node].exchanges[attempt].restored += 1;
                into.push((("puts back", reply), next));
            }
        }
        for to in state.attempts[attempt].raises() {
            let Some((mut next, reply)) = self.raise(state, node, attempt, to) else { continue };
            if phase == Phase::Raising && token == to {
                let bypasses_guard = self.deviates(Deviation::GuardLetsRaisesPass);
                record(&mut next, !is_guarded || bypasses_guard, reply);
            }
            let extends = phase == Phase::Done && reply > to;
            if extends && self.deviates(Deviation::ExtensionChangesTheToken) {
                next.attempts[attempt].token = reply;
            }
            into.push((("raises", to), next));
        }
    }

    /// Adds a step to `into` for each event that can happen to `node` without a request: a key vanishes, a
    /// counter expires, the node saves a snapshot, or the node restarts and loses data.
    pub(super) fn add_fault_steps(&self, state: &State<N, A>, node: usize, into: &mut Steps<State<N, A>>) {
        let ends_counters = self.deviates(Deviation::CountersEndWithKeys);
        if self.setup.keys_vanish_in_steps || ends_counters {
            for (attempt, resource) in (0..A).flat_map(|a| (0..RESOURCES).map(move |r| (a, r))) {
                if state.nodes[node].exchanges[attempt].holds & 1 << resource != 0 {
                    let mut next = *state;
                    next.nodes[node].exchanges[attempt].holds &= !(1 << resource);
                    if ends_counters {
                        next.nodes[node].counters[resource] = 0;
                    }
                    into.push((("a key vanishes", 0), next));
                }
            }
        }
        if let Some(ttl) = self.setup.counter_ttl {
            for resource in 0..RESOURCES {
                let has_counter = state.nodes[node].counters[resource] != 0;
                if has_counter && state.now >= state.nodes[node].changed[resource] + ttl {
                    let mut next = *state;
                    next.nodes[node].counters[resource] = 0;
                    into.push((("a counter expires", 0), next));
                }
            }
        }
        if self.setup.losses > 0 && self.setup.loss == Loss::Rollback {
            let mut next = *state;
            next.nodes[node].saved = next.nodes[node].counters;
            next.nodes[node].exchanges.iter_mut().for_each(|exchange| exchange.saved = exchange.holds);
            into.push((("saves its data", 0), next));
        }
        if state.losses < self.setup.losses {
            let mut next = *state;
            next.losses += 1;
            let restarted = &mut next.nodes[node];
            // With `Loss::All`, `saved` still holds the initial counters. The node must lose those too, so it
            // restarts from zero instead of from `saved`.
            let has_snapshot = self.setup.loss == Loss::Rollback;
            restarted.counters = if has_snapshot { restarted.saved } else { [0; RESOURCES] };
            for exchange in &mut restarted.exchanges {
                exchange.holds = if has_snapshot { exchange.saved } else { 0 };
                // The restart closes the node's connections, so replies that are still in flight are lost.
                exchange.guarded_replies = Replies::default();
            }
            if self.setup.guard > 0 {
                restarted.guarded_until = state.now + self.setup.guard;
            }
            into.push((("restarts without data", 0), next));
        }
    }

    /// Executes `acquire_fenced`, and returns the new state and the counter in the node's reply. Returns
    /// `None` if the node cannot grant the keys.
    ///
    /// Unless keys vanish in separate steps, the node treats any existing keys as having just vanished,
    /// whichever attempt holds them.
    fn grant(
        &self,
        state: &State<N, A>,
        node: usize,
        attempt: usize,
        proposal: u32,
    ) -> Option<(State<N, A>, u32)> {
        let wants = self.setup.wants[attempt];
        let others = (0..A).filter(|other| *other != attempt);
        let is_taken = others.clone().any(|other| state.nodes[node].exchanges[other].holds & wants != 0);
        if self.setup.keys_vanish_in_steps && (is_taken || self.holds_all(state, node, attempt)) {
            return None;
        }
        let mut next = *state;
        for other in others {
            next.nodes[node].exchanges[other].holds &= !wants;
        }
        let partly_held =
            state.nodes[node].exchanges[attempt].holds != 0 && !self.holds_all(state, node, attempt);
        next.nodes[node].exchanges[attempt].holds = wants;
        let highest = self.highest(state, node, attempt);
        if partly_held && self.deviates(Deviation::PartlyHeldDoesNotCount) {
            return Some((next, highest));
        }
        let proposal = match self.setup.clocks {
            Clocks::Skewed { .. } if !self.deviates(Deviation::ProposalIsNotLimited) => {
                cap_proposal(u64::from(proposal), u64::from(state.now) * u64::from(TICK))
            }
            _ => u64::from(proposal),
        };
        let counter_after = |highest: u32| {
            if self.deviates(Deviation::GrantDoesNotCount) {
                return Some(highest.max(proposal as u32).max(1));
            }
            if self.deviates(Deviation::ProposalReplaces) && proposal > 0 {
                return Some(proposal as u32);
            }
            next_counter(u64::from(highest), proposal).map(|counter| counter.get() as u32)
        };
        let counters = state.nodes[node].counters;
        let mut reply = 0;
        for resource in resources(wants) {
            let counter = match self.setup.deviation {
                Some(Deviation::EachCountsForItself) => counter_after(counters[resource])?,
                Some(Deviation::OneCounterCounts) => counter_after(counters[resources(wants).next()?])?,
                _ => counter_after(highest)?,
            };
            reply = reply.max(counter);
            let least = if self.deviates(Deviation::OneCounterCounts) { counters[resource] } else { 0 };
            self.set_counter(&mut next, node, resource, counter.max(least));
        }
        Some((next, reply))
    }

    /// Executes a raise, and returns the new state and the counter in the node's reply. Returns `None` if the
    /// node refuses because it does not hold the attempt's keys.
    fn raise(&self, state: &State<N, A>, node: usize, attempt: usize, to: u32) -> Option<(State<N, A>, u32)> {
        let wants = self.setup.wants[attempt];
        let has_keys = match self.setup.deviation {
            Some(Deviation::RaiseNeedsNoKey) => true,
            Some(Deviation::RaiseNeedsOneKey) => {
                resources(wants & state.nodes[node].exchanges[attempt].holds).next()
                    == resources(wants).next()
            }
            _ => self.holds_all(state, node, attempt),
        };
        if !has_keys {
            return None;
        }
        let mut next = *state;
        let all = if self.deviates(Deviation::RaiseChangesOneCounter) { 1 } else { RESOURCES };
        for resource in resources(wants).take(all) {
            let counter = state.nodes[node].counters[resource];
            let lowers = self.deviates(Deviation::RaiseLowers);
            self.set_counter(&mut next, node, resource, if lowers { to } else { counter.max(to) });
        }
        let acknowledges = self.deviates(Deviation::RaiseAcknowledgesHigher);
        let reply = if acknowledges { to } else { self.highest(&next, node, attempt) };
        Some((next, reply))
    }

    fn set_counter(&self, state: &mut State<N, A>, node: usize, resource: usize, counter: u32) {
        let now = state.now;
        let node = &mut state.nodes[node];
        if node.counters[resource] != counter {
            node.counters[resource] = counter;
            if self.setup.counter_ttl.is_some() {
                node.changed[resource] = now;
            }
        }
    }

    fn holds_all(&self, state: &State<N, A>, node: usize, attempt: usize) -> bool {
        let wants = self.setup.wants[attempt];
        state.nodes[node].exchanges[attempt].holds & wants == wants
    }

    /// Returns the node's highest counter among the resources that the attempt wants.
    fn highest(&self, state: &State<N, A>, node: usize, attempt: usize) -> u32 {
        let counters = resources(self.setup.wants[attempt]).map(|which| state.nodes[node].counters[which]);
        counters.max().unwrap_or(0)
    }

    /// Returns the proposals that a node may see in a request for which the client proposed `own`.
    fn proposals(&self, own: u32) -> Vec<u32> {
        match self.setup.clocks {
            Clocks::Any(proposals) => proposals.to_vec(),
            Clocks::Skewed { .. } => vec![own],
        }
    }
}

/// Returns the indices of the resources in a bit set.
pub(super) fn resources(set: u8) -> impl Iterator<Item = usize> {
    (0..RESOURCES).filter(move |resource| set & 1 << resource != 0)
}

/// The length of a tick in microseconds. It equals the time by which a node lets a proposal be ahead of its
/// own clock.
pub(super) const TICK: u32 = 1_000_000;
