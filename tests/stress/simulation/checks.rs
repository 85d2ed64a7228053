//! Checks the lock's guarantees after every step of a run.
//!
//! Clients record each lock that they acquire. The checker compares these locks with each other to verify
//! mutual exclusion and the semaphore's limit, and with the nodes' keys to verify that a quorum backs every
//! valid lock. It also verifies that a client notices promptly when its lock expires, and that an expired
//! lock never becomes valid again.

use std::time::{Duration, Instant};

use redlock_core::{Lease, MemoryBackend, Resources, Runtime};

use super::clients::PERMITS;
use crate::harness::sim_runtime::SimRuntime;

/// The checker's record of all locks that were acquired in a run.
#[derive(Debug, Default)]
pub(super) struct Checks {
    holds: Vec<Hold>,
    /// The indices of the entries in `holds` that are not yet settled, and so are checked after every step.
    unsettled: Vec<usize>,
    /// Locks that were unlocked before their `min_hold` had passed.
    kept: Vec<Kept>,
    /// For each node that is down after losing its data, the keys that it lost. These keys still count
    /// towards a quorum, because the node cannot grant them to another client while it is down.
    pub(super) lost: Vec<Option<LostKeys>>,
    /// The number of times that two clients held the same resource at once.
    pub(super) overlaps: u64,
}

/// The checker's record of one acquired lock.
#[derive(Debug)]
pub(super) struct Hold {
    client: usize,
    process: SimRuntime,
    resources: Resources,
    /// The lock's lease, or `None` once the owner has finished with the lock. The checker must not keep the
    /// lease for longer, because the library assumes that work may continue while a lease exists.
    lease: Option<Lease>,
    /// Whether this is a shared (read) lock.
    shared: bool,
    /// The remaining validity at the last check.
    last_remaining: Duration,
    /// The value of the lock's keys at the last check.
    token: Option<String>,
    /// The true time until which a quorum of nodes is known to store the lock's keys.
    backed_until: Duration,
    /// The time at which the checker first saw that the lock was no longer valid.
    expired_at: Option<Duration>,
    /// Whether the lock has ended and its client has reacted or was killed. The only remaining check is that
    /// the lock does not become valid again.
    settled: bool,
    /// Whether `Lease::lost` has completed. Always `true` for `using`, where the checker instead verifies
    /// that the closure stops.
    loss_noticed: bool,
    /// Whether a closure passed to `using` is still running under the lock.
    closure_running: bool,
    /// Whether this lock is already counted in [`Checks::overlaps`].
    overlapped: bool,
}

/// A lock that was unlocked before its `min_hold` had passed. No client holds it, but no client may acquire a
/// conflicting lock yet.
#[derive(Debug)]
struct Kept {
    client: usize,
    process: SimRuntime,
    resources: Resources,
    shared: bool,
    /// The end of the minimum hold, by the clock of `process`.
    until: Instant,
}

/// The keys that a node held when it lost its data.
#[derive(Clone, Debug)]
pub(super) struct LostKeys {
    /// Each key's resource name, its value, and the true time at which it would have expired.
    pub(super) keys: Vec<(String, String, Duration)>,
}

/// The settings that adapt the checks to the faults of a run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rules {
    /// Whether the run's faults break an assumption of the lock. If so, two holders at once are counted
    /// rather than treated as a violation, and the nodes' keys are not checked.
    pub(super) assumptions_broken: bool,
    /// Whether nodes may lose the keys of valid locks while the restart guard is enabled. If so, the nodes'
    /// keys are not checked.
    pub(super) relies_on_guard: bool,
    /// The time within which a client must notice that it has lost a lock.
    pub(super) notice_loss_within: Duration,
}

impl Checks {
    pub(super) fn new(nodes: usize) -> Self {
        Self { lost: vec![None; nodes], ..Self::default() }
    }

    /// Records a newly acquired lock, and returns its index.
    pub(super) fn record_hold(&mut self, hold: Hold) -> usize {
        self.unsettled.push(self.holds.len());
        self.holds.push(hold);
        self.holds.len() - 1
    }

    /// Records that a lock was unlocked, but stays on the nodes for `remaining` because of its `min_hold`.
    pub(super) fn record_kept(
        &mut self,
        client: usize,
        process: SimRuntime,
        resources: Resources,
        shared: bool,
        remaining: Duration,
    ) {
        let until = process.now() + remaining;
        self.kept.push(Kept { client, process, resources, shared, until });
    }

    /// Returns the first client that acquired a conflicting lock after the lock with this index.
    pub(super) fn next_holder(&self, hold: usize) -> Option<usize> {
        let earlier = &self.holds[hold];
        let conflicts = |later: &&Hold| {
            !(earlier.shared && later.shared)
                && common_resource(&earlier.resources, &later.resources).is_some()
        };
        self.holds[hold + 1..].iter().find(conflicts).map(|later| later.client)
    }

    pub(super) fn record_loss_noticed(&mut self, hold: usize) {
        self.holds[hold].loss_noticed = true;
    }

    /// Records that the owner has finished with the lock, and that any closure under the lock has stopped.
    pub(super) fn end_hold(&mut self, hold: usize) {
        let hold = &mut self.holds[hold];
        (hold.closure_running, hold.lease) = (false, None);
    }

    /// Records that the owners have finished with all locks.
    pub(super) fn end_all_holds(&mut self) {
        (0..self.holds.len()).for_each(|hold| self.end_hold(hold));
    }

    /// Checks at the end of a run that no settled lock has become valid again.
    pub(super) fn check_none_revived(&self) -> Result<(), String> {
        match self
            .holds
            .iter()
            .find(|hold| hold.settled && !hold.process.is_killed() && !hold.remaining().is_zero())
        {
            Some(hold) => Err(format!("client {} revived a lock that had lapsed", hold.client)),
            None => Ok(()),
        }
    }

    /// Runs all per-step checks, and returns the first violation.
    ///
    /// `keys_changed` tells whether the nodes' keys may have changed since the last call.
    pub(super) fn check_all(
        &mut self,
        now: Duration,
        rules: Rules,
        resumed_at: &[Duration],
        nodes: &[(MemoryBackend, SimRuntime)],
        keys_changed: bool,
    ) -> Result<(), String> {
        for index in &self.unsettled {
            self.holds[*index].check_expiry(now, rules, resumed_at)?;
        }
        self.unsettled.retain(|index| !self.holds[*index].settled);
        // Forget each minimum hold that has passed or whose client was killed. Neither can be undone, because
        // clocks never go back and killed processes never restart.
        self.kept.retain(|kept| !kept.process.is_killed() && kept.process.now() < kept.until);
        let permits =
            self.unsettled.iter().map(|index| &self.holds[*index]).filter(|hold| hold.has_permit()).count();
        if permits > PERMITS as usize && !rules.assumptions_broken {
            return Err(format!("{permits} clients have a permit, of which there are {PERMITS}"));
        }
        for position in 0..self.unsettled.len() {
            let first = self.unsettled[position];
            if self.holds[first].expired_at.is_some() {
                continue;
            }
            for other in position + 1..self.unsettled.len() {
                let second = self.unsettled[other];
                if self.holds[second].expired_at.is_none() {
                    self.check_exclusion(first, second, rules)?;
                }
            }
            if !rules.assumptions_broken {
                self.check_min_holds(first)?;
            }
            let hold = &self.holds[first];
            let remaining = hold.process.in_true_time(hold.last_remaining);
            if rules.assumptions_broken
                || rules.relies_on_guard
                || (!keys_changed && now + remaining <= hold.backed_until)
            {
                continue;
            }
            let token = self.check_quorum(now, hold, remaining, nodes)?;
            let hold = &mut self.holds[first];
            hold.backed_until = now + remaining;
            hold.token = token.or(hold.token.take());
        }
        Ok(())
    }

    /// Checks mutual exclusion between two valid locks. If the run breaks an assumption of the lock, a
    /// conflict is only counted.
    fn check_exclusion(&mut self, first: usize, second: usize, rules: Rules) -> Result<(), String> {
        let (one, other) = (&self.holds[first], &self.holds[second]);
        if one.shared && other.shared {
            return Ok(());
        }
        let Some(name) = common_resource(&one.resources, &other.resources) else { return Ok(()) };
        if rules.assumptions_broken {
            // A frozen client cannot act on its lock, so the overlap only counts once that client resumes.
            if one.process.is_frozen() || other.process.is_frozen() {
                return Ok(());
            }
            if !(one.overlapped && other.overlapped) {
                self.overlaps += 1;
            }
            self.holds[first].overlapped = true;
            self.holds[second].overlapped = true;
            return Ok(());
        }
        let describe = |hold: &Hold| format!("client {} for {:?}", hold.client, hold.remaining());
        Err(format!("{name:?} is held by {} and by {}", describe(one), describe(other)))
    }

    /// Checks that a valid lock does not conflict with an unlocked lock whose `min_hold` has not passed yet.
    fn check_min_holds(&self, hold: usize) -> Result<(), String> {
        let hold = &self.holds[hold];
        for kept in self.kept.iter().filter(|kept| !(kept.shared && hold.shared)) {
            if let Some(name) = common_resource(&kept.resources, &hold.resources) {
                let (client, by) = (hold.client, kept.client);
                return Err(format!("{name:?} is held by client {client}, and kept by client {by}"));
            }
        }
        Ok(())
    }

    /// Checks that a quorum of nodes will store the lock's keys for at least its `remaining` validity.
    /// Returns the value of those keys if it differs from the value at the last check.
    fn check_quorum(
        &self,
        now: Duration,
        hold: &Hold,
        remaining: Duration,
        nodes: &[(MemoryBackend, SimRuntime)],
    ) -> Result<Option<String>, String> {
        let names = &hold.resources;
        let quorum = nodes.len() / 2 + 1;
        // Tests whether a node stores `token` for all of the lock's resources, with a long enough TTL.
        let stores = |index: usize, node: &(MemoryBackend, SimRuntime), token: &str| {
            names.iter().all(|name| {
                self.with_key(now, index, node, name, |value, ttl| value == token && ttl >= remaining)
                    == Some(true)
            })
        };
        let votes = |token: &str| {
            let nodes = nodes.iter().enumerate();
            nodes.filter(|(index, node)| stores(*index, node, token)).take(quorum).count()
        };
        // Try the value from the last check first, because it rarely changes.
        if hold.token.as_deref().is_some_and(|token| votes(token) == quorum) {
            return Ok(None);
        }
        let mut most_votes = 0;
        let first = names.iter().next().unwrap_or_default();
        for (index, node) in nodes.iter().enumerate() {
            let token = self.with_key(now, index, node, first, |value, _| value.to_owned());
            // Skip values that cannot belong to this lock. The key of a shared lock reads as "(shared)"
            // instead of a lock token, and the key of an exclusive lock never does.
            let Some(token) = token.filter(|token| hold.shared == (token == "(shared)")) else { continue };
            let votes = votes(&token);
            if votes == quorum {
                return Ok(Some(token));
            }
            most_votes = most_votes.max(votes);
        }
        let client = hold.client;
        Err(format!(
            "client {client} holds {names:?} for {remaining:?}, but only {most_votes} of {} nodes do",
            nodes.len()
        ))
    }

    /// Calls `f` with the value of a node's key and the true time until the key expires. Returns `None` if
    /// there is no such key. For a node that is down after losing its data, uses the keys that it lost.
    fn with_key<T>(
        &self,
        now: Duration,
        node: usize,
        (backend, clock): &(MemoryBackend, SimRuntime),
        name: &str,
        f: impl FnOnce(&str, Duration) -> T,
    ) -> Option<T> {
        match &self.lost[node] {
            None => backend.with_key(name, |value, ttl| f(value, clock.in_true_time(ttl))),
            Some(lost) => {
                let (_, value, expires) = lost.keys.iter().find(|key| key.0 == name)?;
                Some(f(value, expires.saturating_sub(now)))
            }
        }
    }
}

impl Hold {
    pub(super) fn new(
        client: usize,
        process: SimRuntime,
        lease: Lease,
        shared: bool,
        closure_running: bool,
    ) -> Self {
        Self {
            client,
            process,
            resources: lease.resources().clone(),
            lease: Some(lease),
            shared,
            last_remaining: Duration::ZERO,
            token: None,
            backed_until: Duration::ZERO,
            expired_at: None,
            settled: false,
            loss_noticed: closure_running,
            closure_running,
            overlapped: false,
        }
    }

    fn remaining(&self) -> Duration {
        self.lease.as_ref().map(Lease::remaining).unwrap_or_default()
    }

    fn has_permit(&self) -> bool {
        self.expired_at.is_none() && self.resources.iter().any(|name| name.starts_with("s:"))
    }

    /// Updates the lock's remaining validity. Once the lock has expired, checks that it does not become valid
    /// again, that the client notices in time, and that any closure under the lock stops.
    fn check_expiry(&mut self, now: Duration, rules: Rules, resumed_at: &[Duration]) -> Result<(), String> {
        if self.process.is_killed() {
            self.settled = true;
            return Ok(());
        }
        self.last_remaining = self.remaining();
        let valid = !self.last_remaining.is_zero();
        let Some(expired_at) = self.expired_at else {
            if !valid {
                self.expired_at = Some(now);
            }
            return Ok(());
        };
        let client = self.client;
        if valid {
            return Err(format!("client {client} revived a lock that lapsed at {expired_at:?}"));
        }
        self.settled = self.loss_noticed && !self.closure_running;
        let since = expired_at.max(resumed_at[client]);
        if self.process.is_stopped() || now <= since + rules.notice_loss_within {
            return Ok(());
        }
        if !self.loss_noticed {
            return Err(format!("client {client} has not noticed a loss since {since:?}"));
        }
        if self.closure_running {
            return Err(format!("client {client} runs a routine whose lock was lost at {since:?}"));
        }
        Ok(())
    }
}

/// Returns a resource that is in both sets, if there is one.
pub(super) fn common_resource<'a>(one: &'a Resources, other: &Resources) -> Option<&'a str> {
    one.iter().find(|name| other.iter().any(|other| other == *name))
}
