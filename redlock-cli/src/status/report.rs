//! Combines the nodes' replies into a majority verdict for each resource, and into the exit code.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use redlock_redis_rs::{
    BackendError, BackendErrorKind, KeyState, LockBackend, RedisBackend, Resources,
    admission::{NewLock, quorum},
};

use super::{
    node_report::{Facts, NodeReport, Skew, VoteStatus},
    query::NodeQuery,
};
use crate::{
    command_line::arguments::Status,
    exit::{NO_QUORUM, REJECTED, SUCCESS, TAKEN, UNDECIDED, WARNED},
    servers::eligibility::{Eligibility, observer},
};

/// The complete output of `redlock status`, including its exit code.
pub(super) struct Report {
    pub(super) nodes: Vec<NodeReport>,
    pub(super) resources: Vec<ResourceReport>,
    pub(super) code: u8,
}

pub(super) struct ResourceReport {
    pub(super) name: String,
    /// The state of the resource's key on each node, in the order of the nodes.
    pub(super) states: Vec<Result<KeyState, BackendError>>,
    pub(super) verdict: Verdict,
    /// The exit code for this resource alone.
    pub(super) code: u8,
}

impl Report {
    pub(super) fn new(
        nodes: &[RedisBackend],
        mut answers: Vec<NodeQuery>,
        resources: &Resources,
        ttl: Duration,
        arguments: &Status,
    ) -> Self {
        let duplicates = count_each_server_once(nodes, &mut answers);
        let facts = nodes.iter().zip(&answers).zip(duplicates).map(|((node, answer), same_as)| {
            let latest = &answer.facts;
            let server = latest.server.clone();
            let skew = server.as_ref().and_then(|server| server.clock.as_ref()).map(|clock| {
                let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
                Skew::new(clock, wall.saturating_sub(Instant::now() - clock.answered))
            });
            let name = node.name().unwrap_or_default().to_owned();
            let (answered, writes) = (answer.reachable.clone(), answer.write.clone());
            let (voter, rules) = (observer(nodes.len()), arguments.admission());
            let eligibility = Eligibility::of(latest, &voter, rules, NewLock::plain(ttl), Instant::now());
            let guards_ttl = arguments.ttl.map(|ttl| rules.guards_restart(latest, ttl));
            let uptime = latest.uptime.at_least();
            Facts { name, answered, writes, server, uptime, eligibility, guards_ttl, skew, same_as }
        });
        let nodes: Vec<_> = facts.map(|facts| NodeReport::new(facts, arguments.admission())).collect();
        let resource_report = |(position, name): (usize, &str)| {
            let states: Vec<_> = answers.iter().map(|answer| answer.keys[position].clone()).collect();
            ResourceReport::new(name, states, &nodes)
        };
        let resources: Vec<_> = resources.iter().enumerate().map(resource_report).collect();
        // A semaphore counts as free if any of its permits is free, so use the lowest exit code among its
        // permits.
        let locks_per_resource = arguments.permits.map_or(1, |permits| permits as usize);
        let lowest_code = |permits: &[ResourceReport]| permits.iter().map(|permit| permit.code).min();
        let verdicts = resources.chunks(locks_per_resource).filter_map(lowest_code);
        let code = verdicts.fold(node_health_code(&nodes, arguments.strict), u8::max);
        Self { nodes, resources, code }
    }
}

impl ResourceReport {
    /// Combines the nodes' states as a new run would. Under the restart guard, a holder on a minority of the
    /// nodes can block that run, and a holder on a majority can be invisible to it.
    fn new(name: &str, states: Vec<Result<KeyState, BackendError>>, nodes: &[NodeReport]) -> Self {
        let replies: Vec<_> = states.iter().map(Result::as_ref).collect();
        let votes = |node: &usize| nodes[*node].vote == VoteStatus::Votes && states[*node].is_ok();
        let is_held = |node: &usize| matches!(states[*node], Ok(KeyState::Held { .. }));
        let is_guarded = |node: &&NodeReport| matches!(node.vote, VoteStatus::Later(_));
        let voters = (0..nodes.len()).filter(votes).count();
        let is_waiting =
            (voters + 1..=voters + nodes.iter().filter(is_guarded).count()).contains(&quorum(nodes.len()));
        let blocker = (0..nodes.len()).find(|node| is_waiting && is_held(node) && votes(node));
        let verdict = match (Verdict::new(&replies), blocker.map(|node| &states[node])) {
            (Verdict::Free | Verdict::Undecided { .. }, Some(Ok(KeyState::Held { holder, .. }))) => {
                Verdict::held_by(holder, &replies)
            }
            (verdict, _) => verdict,
        };
        let code = if is_waiting && blocker.is_none() { NO_QUORUM } else { verdict.code() };
        Self { name: name.to_owned(), states, verdict, code }
    }
}

/// Returns the exit code that reflects the health of the nodes, regardless of who holds the resources.
fn node_health_code(nodes: &[NodeReport], is_strict: bool) -> u8 {
    let quorum = quorum(nodes.len());
    let count = |is: fn(&VoteStatus) -> bool| nodes.iter().filter(|node| is(&node.vote)).count();
    if count(|vote| matches!(vote, VoteStatus::Rejected(_))) > nodes.len() - quorum {
        REJECTED
    } else if count(|vote| *vote == VoteStatus::Votes) < quorum {
        NO_QUORUM
    } else if is_strict && !nodes.iter().all(NodeReport::is_healthy) {
        WARNED
    } else {
        SUCCESS
    }
}

/// Ensures that a server counts only once if several nodes point to it, as it does when acquiring a lock.
///
/// The first such node keeps its key states, and the states of the later nodes are replaced by errors.
/// Returns, for each node, the name of the earlier node that it duplicates, if any.
fn count_each_server_once(nodes: &[RedisBackend], answers: &mut [NodeQuery]) -> Vec<Option<String>> {
    let mut servers: BTreeMap<Arc<str>, String> = BTreeMap::new();
    let duplicates = nodes.iter().zip(answers).map(|(node, answer)| {
        let server = answer.facts.server.as_ref().and_then(|server| server.id.clone());
        let server = server.filter(|_| answer.reachable.is_ok())?;
        let other = servers.get(&server).cloned();
        match &other {
            Some(other) => {
                let message = format!("the same server as {other}");
                answer.keys.fill(Err(BackendError::new(BackendErrorKind::Rejected, message)));
            }
            None => drop(servers.insert(server, node.name().unwrap_or_default().to_owned())),
        }
        other
    });
    duplicates.collect()
}

/// The state of a resource according to the majority of the nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Free,
    /// A quorum of the nodes reports the same holder, or fewer nodes do and the restart guard lets them block
    /// a new lock. `note` comes from the first node that has a note for this holder.
    Held {
        holder: String,
        note: Option<String>,
        nodes: usize,
    },
    /// A quorum of the nodes replied, but no quorum agrees on the state.
    Undecided {
        answered: usize,
    },
    /// Fewer than a quorum of the nodes replied.
    NoQuorum {
        answered: usize,
    },
    /// So many nodes rejected the request that no quorum is possible.
    Rejected,
}

impl Verdict {
    fn new(states: &[Result<&KeyState, &BackendError>]) -> Self {
        let quorum = quorum(states.len());
        let answered = states.iter().filter(|state| state.is_ok()).count();
        let rejected = |state: &&Result<_, &BackendError>| matches!(state, Err(error) if error.kind() == BackendErrorKind::Rejected);
        if states.iter().filter(rejected).count() > states.len() - quorum {
            return Self::Rejected;
        }
        if answered < quorum {
            return Self::NoQuorum { answered };
        }
        let mut holders: BTreeMap<Option<&str>, usize> = BTreeMap::new();
        for state in states.iter().flatten() {
            let holder = match state {
                KeyState::Held { holder, .. } => Some(holder.as_str()),
                _ => None,
            };
            *holders.entry(holder).or_default() += 1;
        }
        match holders.into_iter().find(|(_, nodes)| *nodes >= quorum) {
            Some((Some(holder), _)) => Self::held_by(holder, states),
            Some((None, _)) => Self::Free,
            None => Self::Undecided { answered },
        }
    }

    fn held_by(wanted: &str, states: &[Result<&KeyState, &BackendError>]) -> Self {
        let notes = || {
            states.iter().flatten().filter_map(|state| match state {
                KeyState::Held { holder, note, .. } if holder == wanted => Some(note),
                _ => None,
            })
        };
        Self::Held { holder: wanted.to_owned(), note: notes().find_map(Clone::clone), nodes: notes().count() }
    }

    fn code(&self) -> u8 {
        match self {
            Self::Free => SUCCESS,
            Self::Held { .. } => TAKEN,
            Self::Undecided { .. } => UNDECIDED,
            Self::NoQuorum { .. } => NO_QUORUM,
            Self::Rejected => REJECTED,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_is_free_or_held_only_if_a_majority_agrees() {
        let (free, a, b) = (KeyState::Free, KeyState::held(b"aaaaaaaaaa", None), KeyState::held(b"bb", None));
        let down = BackendError::timed_out(Duration::from_secs(1));
        let rejects = BackendError::new(BackendErrorKind::Rejected, "no");
        let noted = |note: Option<&str>, nodes| Verdict::Held {
            holder: "aaaaaaaa".to_owned(),
            note: note.map(str::to_owned),
            nodes,
        };
        let held = |nodes| noted(None, nodes);
        let (with_note, other) = (a.clone().with_note(b"who"), b.clone().with_note(b"other"));
        for (states, expected) in [
            (vec![Ok(&free), Ok(&free), Ok(&a)], Verdict::Free),
            (vec![Ok(&a), Err(&down), Ok(&a)], held(2)),
            (vec![Ok(&a), Ok(&a), Ok(&a)], held(3)),
            (vec![Ok(&other), Ok(&a), Ok(&with_note)], noted(Some("who"), 2)),
            (vec![Ok(&a), Ok(&b), Ok(&free)], Verdict::Undecided { answered: 3 }),
            (vec![Ok(&a), Err(&down), Ok(&free)], Verdict::Undecided { answered: 2 }),
            (vec![Ok(&a), Ok(&a), Ok(&b), Ok(&b)], Verdict::Undecided { answered: 4 }),
            (vec![Ok(&a), Err(&down), Err(&rejects)], Verdict::NoQuorum { answered: 1 }),
            (vec![Ok(&a), Err(&rejects), Err(&rejects)], Verdict::Rejected),
        ] {
            assert_eq!(Verdict::new(&states), expected, "{states:?}");
        }
    }
}
