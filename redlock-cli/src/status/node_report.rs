//! Builds the part of the `redlock status` report that describes one node. From the collected facts, it works
//! out whether the node would vote for a new lock, and which properties of the server put locks at risk. The
//! result can be formatted as text or JSON.

use std::{sync::Arc, time::Duration};

use redlock_redis_rs::{
    BackendError, BackendErrorKind, NodeOutcome,
    admission::Admission,
    node::{ServerClock, ServerInfo, ServerRisk, ServerRole},
};
use serde_json::{Value, json};

use crate::{output::readable, servers::eligibility::Eligibility};

/// The information that `redlock status` has collected about one node.
#[derive(Clone, Debug)]
pub(crate) struct Facts {
    pub(crate) name: String,
    /// The result of checking that the node replies at all.
    pub(crate) answered: Result<(), BackendError>,
    /// The result of the trial write, which shows whether the node would store a lock.
    pub(crate) writes: Result<TrialWrite, BackendError>,
    pub(crate) server: Option<Arc<ServerInfo>>,
    pub(crate) uptime: Option<Duration>,
    /// Whether the admission rules would let the server vote for a run with the `--ttl`.
    pub(crate) eligibility: Eligibility,
    /// Whether the default restart guard protects locks with the `--ttl`, or `None` without that option.
    pub(crate) guards_ttl: Option<bool>,
    pub(crate) skew: Option<Skew>,
    /// The name of an earlier node in the list that points to the same server, if there is one.
    pub(crate) same_as: Option<String>,
}

/// The result of the write with which `redlock status` checks that a server would store a lock.
#[derive(Clone, Debug)]
pub(crate) enum TrialWrite {
    Accepted,
    /// The Redis user is not allowed to write the trial key, so it is unknown whether the server accepts
    /// writes.
    Rejected(BackendError),
}

/// The estimated difference between a server's wall clock and the local wall clock.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Skew {
    /// How far the server's clock is ahead, in milliseconds. The value is negative if the clock is behind.
    ahead: f64,
    /// The maximum error of the estimate in milliseconds, which is half the round-trip time.
    bound: f64,
}

/// The facts about one node, with the conclusions drawn from them.
#[derive(Clone, Debug)]
pub(crate) struct NodeReport {
    facts: Facts,
    pub(crate) vote: VoteStatus,
    pub(crate) warnings: Vec<String>,
}

/// Whether a node would vote for a new lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum VoteStatus {
    Votes,
    /// The server started recently, and the restart guard keeps it from voting for this much longer.
    Later(Duration),
    /// The node cannot vote because of a problem that may go away by itself, such as a network outage.
    Fails(String),
    /// The node cannot vote until its configuration is changed.
    Rejected(String),
}

impl Skew {
    /// Estimates the skew, assuming that the server read its clock halfway through the round trip. `wall` is
    /// the local time since the Unix epoch at which the reply arrived.
    pub(crate) fn new(clock: &ServerClock, wall: Duration) -> Self {
        let half_rtt = clock.answered.saturating_duration_since(clock.asked) / 2;
        let ms = |time: Duration| time.as_secs_f64() * 1_000.0;
        let local = wall.saturating_sub(half_rtt);
        let ahead = match clock.since_epoch.checked_sub(local) {
            Some(ahead) => ms(ahead),
            None => -ms(local - clock.since_epoch),
        };
        Self { ahead, bound: ms(half_rtt) }
    }

    /// Returns whether the skew exceeds `MAX_SKEW_MS` even after allowing for the measurement error.
    fn is_large(self) -> bool {
        self.ahead.abs() - self.bound > MAX_SKEW_MS
    }
}

impl NodeReport {
    /// Evaluates the facts about a node, for clients that apply these `rules`.
    pub(crate) fn new(facts: Facts, rules: Admission) -> Self {
        let vote = vote(&facts);
        let mut warnings = Vec::new();
        if facts.answered.is_ok() {
            let risks = facts.server.iter().flat_map(|server| server.risks());
            warnings.extend(risks.filter_map(|risk| warning(&risk, rules, facts.guards_ttl)));
            if facts.server.as_ref().is_some_and(|server| server.is_in_cluster) {
                warnings.push(CLUSTER_WARNING.to_owned());
            }
            let accepts_no_uptime = rules.unknown_uptime_votes || rules.trusts_restarted_servers;
            // If the server has no vote, the reason for that says more.
            if facts.uptime.is_none() && !accepts_no_uptime && facts.eligibility.no_vote.is_none() {
                warnings.push(NO_UPTIME_WARNING.to_owned());
            }
            if facts.server.as_ref().is_none_or(|server| server.role.is_none()) {
                warnings.push("cannot determine the server's role; grant +info to the Redis user".to_owned());
            }
            if let Ok(TrialWrite::Rejected(error)) = &facts.writes {
                warnings.push(format!(
                    "cannot check whether the server accepts writes ({}); pass a RESOURCE that the Redis \
                     user may lock",
                    error.message()
                ));
            }
            if facts.skew.is_some_and(Skew::is_large) {
                warnings.push(
                    "the server's clock is more than 1s off the local clock; run NTP on both machines"
                        .to_owned(),
                );
            }
        }
        Self { facts, vote, warnings }
    }

    pub(crate) fn name(&self) -> &str {
        &self.facts.name
    }

    /// Returns whether the node can vote and has no warnings.
    pub(crate) fn is_healthy(&self) -> bool {
        self.vote == VoteStatus::Votes && self.warnings.is_empty()
    }

    /// Formats the report as one line for the node, followed by one line for each warning.
    pub(crate) fn text(&self) -> String {
        let mut parts = Vec::new();
        if let (Ok(()), Some(server)) = (&self.facts.answered, &self.facts.server) {
            parts.extend(server.version.clone());
            parts.extend(role(server).map(ToOwned::to_owned));
            parts.extend(self.facts.uptime.map(|uptime| format!("up {}", readable(uptime))));
            let persistent = |is| if is { "append-only file" } else { "no append-only file" };
            parts.extend(server.is_persistent.map(|is| persistent(is).to_owned()));
            parts.extend(server.eviction_policy.clone());
        }
        parts.push(self.vote.text());
        if let Some(Skew { ahead, bound }) = self.facts.skew {
            parts.push(format!("clock {ahead:+.1}ms (within {bound:.1}ms)"));
        }
        let mut text = format!("{}: {}\n", self.facts.name, parts.join(", "));
        for warning in &self.warnings {
            text.push_str(&format!("  warning: {warning}\n"));
        }
        text
    }

    pub(crate) fn json(&self) -> Value {
        let server = self.facts.server.as_deref().cloned().unwrap_or_default();
        let (reason, later) = match &self.vote {
            VoteStatus::Votes => (None, None),
            VoteStatus::Later(left) => (Some(self.vote.text()), Some(left.as_secs_f64())),
            VoteStatus::Fails(reason) | VoteStatus::Rejected(reason) => (Some(reason.clone()), None),
        };
        json!({
            "name": self.facts.name,
            "reachable": self.facts.answered.is_ok(),
            "votes": self.vote == VoteStatus::Votes,
            "no_vote_reason": reason,
            "votes_in_seconds": later,
            "version": server.version,
            "role": role(&server),
            "run_id": server.id.as_deref(),
            "uptime_seconds": self.facts.uptime.map(|uptime| uptime.as_secs()),
            "append_only_file": server.is_persistent,
            "eviction_policy": server.eviction_policy,
            "clock_skew_ms": self.facts.skew.map(|skew| skew.ahead),
            "clock_skew_bound_ms": self.facts.skew.map(|skew| skew.bound),
            "warnings": self.warnings,
        })
    }
}

impl VoteStatus {
    fn text(&self) -> String {
        match self {
            Self::Votes => "votes".to_owned(),
            Self::Later(left) => format!("votes in {}", readable(*left)),
            Self::Fails(reason) | Self::Rejected(reason) => format!("no vote: {reason}"),
        }
    }
}

/// Returns the warning about `risk`, unless a restart guard protects the clients' locks from it.
fn warning(risk: &ServerRisk, rules: Admission, guards_ttl: Option<bool>) -> Option<String> {
    let advice = match risk {
        ServerRisk::ForgetsAtRestart if rules.max_ttl.is_some() || guards_ttl == Some(true) => return None,
        ServerRisk::ForgetsAtRestart if guards_ttl.is_none() => {
            "; if all clients use one TTL, pass it as --ttl, which removes this warning where the restart \
             guard protects the lock"
        }
        ServerRisk::WasPromoted => {
            "; CONFIG RESETSTAT on the server removes this warning (Redis 7.0 or later)"
        }
        _ => "",
    };
    Some(format!("{risk}{advice}"))
}

/// Decides whether the node would vote for a new lock.
fn vote(facts: &Facts) -> VoteStatus {
    let failed = |error: &BackendError| {
        let reason = NodeOutcome::Failed(error.clone()).to_string();
        if error.kind() == BackendErrorKind::Rejected {
            VoteStatus::Rejected(reason)
        } else {
            VoteStatus::Fails(reason)
        }
    };
    let works = facts.answered.as_ref().and(facts.writes.as_ref());
    match (works, &facts.same_as, facts.eligibility.wait, &facts.eligibility.no_vote) {
        (Err(error), ..) => failed(error),
        (_, Some(other), ..) => VoteStatus::Rejected(format!("rejected: the same server as {other}")),
        (_, _, Some(wait), _) => VoteStatus::Later(wait),
        (.., Some(error)) => failed(error),
        _ => VoteStatus::Votes,
    }
}

fn role(server: &ServerInfo) -> Option<&'static str> {
    Some(match (server.role?, server.was_promoted) {
        (ServerRole::Primary, Some(true)) => "promoted replica",
        (ServerRole::Primary, _) => "primary",
        _ => "replica",
    })
}

const CLUSTER_WARNING: &str = "the server is one member of a Cluster, which redlock does not support and cannot \
     check; use standalone servers";
const NO_UPTIME_WARNING: &str = "the server reports no uptime, and clients still count its votes, so a restart can \
     give a lock two holders; to accept that risk and remove this warning, pass --unknown-uptime-votes";
/// The largest clock skew that does not cause a warning. Clients propose fencing tokens based on their wall
/// clocks, and a node caps a proposal at one second ahead of its own clock.
const MAX_SKEW_MS: f64 = 1_000.0;

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    const MAX_TTL: Duration = Duration::from_secs(30);

    fn with_max_ttl() -> Admission {
        let mut rules = Admission::default();
        rules.max_ttl = Some(MAX_TTL);
        rules
    }

    fn error(kind: BackendErrorKind) -> BackendError {
        BackendError::new(kind, "no")
    }

    fn facts() -> Facts {
        let mut server = ServerInfo::default();
        server.version = Some("redis 7.0.15".to_owned());
        server.role = Some(ServerRole::Primary);
        server.was_promoted = Some(false);
        server.eviction_policy = Some("noeviction".to_owned());
        server.is_persistent = Some(true);
        Facts {
            name: "a:6379".to_owned(),
            answered: Ok(()),
            writes: Ok(TrialWrite::Accepted),
            server: Some(Arc::new(server)),
            uptime: Some(Duration::from_hours(1)),
            eligibility: Eligibility::default(),
            guards_ttl: None,
            skew: Some(Skew { ahead: -1.25, bound: 0.5 }),
            same_as: None,
        }
    }

    /// Returns the facts of a healthy node after applying `change` to them.
    fn facts_with(change: impl FnOnce(&mut Facts, &mut ServerInfo)) -> Facts {
        let mut facts = facts();
        let mut server = facts.server.take().as_deref().cloned().unwrap_or_default();
        change(&mut facts, &mut server);
        Facts { server: Some(Arc::new(server)), ..facts }
    }

    /// Returns the facts of a node that the restart guard keeps from voting for another 12 s.
    fn guarded_facts() -> Facts {
        facts_with(|facts, _| {
            facts.uptime = Some(MAX_TTL - Duration::from_secs(12));
            facts.eligibility.no_vote = Some(error(BackendErrorKind::Transient));
            facts.eligibility.wait = Some(Duration::from_secs(12));
        })
    }

    #[test]
    fn text_report_has_one_line_per_node_and_per_warning() {
        let report = NodeReport::new(facts(), Admission::default());
        let expected = "a:6379: redis 7.0.15, primary, up 1h, append-only file, noeviction, votes, clock -1.2ms \
                        (within 0.5ms)\n";
        assert_eq!(report.text(), expected);
        assert!(report.is_healthy());
        let promoted = facts_with(|_, server| {
            server.was_promoted = Some(true);
            server.is_persistent = Some(false);
        });
        let report = NodeReport::new(promoted, Admission::default());
        assert_eq!((report.text().lines().count(), report.warnings.len()), (3, 2), "{}", report.text());
        assert!(report.text().contains(", promoted replica, ") && !report.is_healthy());
    }

    #[test]
    fn failing_duplicate_or_recently_restarted_nodes_cannot_vote() {
        use BackendErrorKind::{Indeterminate, Rejected, Transient};

        assert_eq!(vote(&facts()), VoteStatus::Votes);
        assert_eq!(vote(&guarded_facts()), VoteStatus::Later(Duration::from_secs(12)));
        let refused = facts_with(|facts, _| facts.eligibility.no_vote = Some(error(Rejected)));
        assert_eq!(vote(&refused), VoteStatus::Rejected("rejected: no".to_owned()));
        let down = facts_with(|facts, _| facts.answered = Err(error(Indeterminate)));
        assert_eq!(vote(&down), VoteStatus::Fails("no usable reply: no".to_owned()));
        let full = facts_with(|facts, _| facts.writes = Err(error(Transient)));
        assert_eq!(vote(&full), VoteStatus::Fails("temporary error: no".to_owned()));
        let same = facts_with(|facts, _| facts.same_as = Some("b".to_owned()));
        assert_eq!(vote(&same), VoteStatus::Rejected("rejected: the same server as b".to_owned()));
    }

    /// The restart guard makes a server without persistence safe, so `max_ttl` removes that warning.
    #[test]
    fn node_gets_a_warning_if_its_replication_role_is_unknown_or_it_lacks_persistence() {
        let not_persistent = facts_with(|_, server| server.is_persistent = Some(false));
        assert_eq!(NodeReport::new(not_persistent.clone(), Admission::default()).warnings.len(), 1);
        assert!(NodeReport::new(not_persistent, with_max_ttl()).is_healthy());
        let unknown_role = Facts { server: None, ..facts() };
        assert_eq!(NodeReport::new(unknown_role, Admission::default()).warnings.len(), 1);
        let down = Facts { answered: Err(error(BackendErrorKind::Indeterminate)), server: None, ..facts() };
        assert_eq!(
            NodeReport::new(down, Admission::default()).warnings,
            [""; 0],
            "an unreachable node needs no extra warning"
        );
    }

    #[test]
    fn server_without_an_uptime_is_healthy_only_if_an_option_accepts_that() {
        let mut rules = [Admission::default(); 3];
        (rules[1].unknown_uptime_votes, rules[2].trusts_restarted_servers) = (true, true);
        let is_healthy = |rules| NodeReport::new(Facts { uptime: None, ..facts() }, rules).is_healthy();
        assert_eq!(rules.map(is_healthy), [false, true, true]);
    }

    #[test]
    fn clock_skew_is_estimated_within_half_the_round_trip_time() {
        let asked = Instant::now();
        let answered = asked + Duration::from_millis(20);
        let skew = |since_epoch, wall| {
            let clock = ServerClock::new(Duration::from_millis(since_epoch), asked, answered);
            Skew::new(&clock, Duration::from_millis(wall))
        };
        assert_eq!(skew(50_000, 50_010), Skew { ahead: 0.0, bound: 10.0 });
        assert_eq!(skew(50_250, 50_010), Skew { ahead: 250.0, bound: 10.0 });
        assert_eq!(skew(49_000, 50_010), Skew { ahead: -1_000.0, bound: 10.0 });
        assert!(!skew(49_000, 50_010).is_large() && skew(48_989, 50_010).is_large());
        assert!(skew(51_011, 50_010).is_large());
    }

    #[test]
    fn json_report_includes_vote_uptime_role_and_clock_skew() {
        let json = NodeReport::new(guarded_facts(), with_max_ttl()).json();
        assert_eq!(json["votes"], false);
        assert_eq!(json["votes_in_seconds"], 12.0);
        assert_eq!(json["uptime_seconds"], 18);
        assert_eq!((&json["role"], &json["version"]), (&json!("primary"), &json!("redis 7.0.15")));
        assert_eq!((&json["warnings"], &json["clock_skew_ms"]), (&json!([]), &json!(-1.25)));
    }
}
