//! Formats the report of `redlock status` as text or as JSON.

use redlock_redis_rs::{BackendError, KeyState, NodeOutcome, admission::quorum};
use serde_json::{Value, json};

use super::{
    node_report::{NodeReport, VoteStatus},
    report::{Report, ResourceReport, Verdict},
};
use crate::output::{describe_holder, readable};

impl Report {
    pub(super) fn text(&self) -> String {
        let mut text: String = self.nodes.iter().map(NodeReport::text).collect();
        for ResourceReport { name, states, verdict, .. } in &self.resources {
            text.push_str(&format!("{name:?}: {}\n", verdict.text(self.nodes.len())));
            for (node, state) in self.nodes.iter().zip(states) {
                text.push_str(&format!("  {}: {}\n", node.name(), describe_key_state(&state.as_ref())));
            }
        }
        text.push_str("(this is a snapshot: it may have changed since the servers replied)\n");
        text
    }

    pub(super) fn json(&self) -> Value {
        json!({
            "exit_code": self.code,
            "quorum": quorum(self.nodes.len()),
            "voting": self.nodes.iter().filter(|node| node.vote == VoteStatus::Votes).count(),
            "nodes": self.nodes.iter().map(NodeReport::json).collect::<Vec<_>>(),
            "resources": self.resources.iter().map(|resource| resource.json(&self.nodes)).collect::<Vec<_>>(),
        })
    }
}

impl ResourceReport {
    fn json(&self, nodes: &[NodeReport]) -> Value {
        let (state, holder, note) = match &self.verdict {
            Verdict::Free => ("free", None, None),
            Verdict::Held { holder, note, .. } => ("held", Some(holder), note.as_ref()),
            Verdict::Undecided { .. } => ("undecided", None, None),
            Verdict::NoQuorum { .. } => ("no_quorum", None, None),
            Verdict::Rejected => ("rejected", None, None),
        };
        let node_json = |(node, key): (&NodeReport, &Result<KeyState, BackendError>)| match key {
            Ok(KeyState::Held { holder, remaining, note, .. }) => {
                let left = remaining.map(|left| u64::try_from(left.as_millis()).unwrap_or(u64::MAX));
                let node = node.name();
                json!({ "node": node, "state": "held", "holder": holder, "remaining_ms": left, "note": note })
            }
            Ok(_) => json!({ "node": node.name(), "state": "free" }),
            Err(_) => {
                json!({ "node": node.name(), "state": "unknown", "error": describe_key_state(&key.as_ref()) })
            }
        };
        let keys: Vec<_> = nodes.iter().zip(&self.states).map(node_json).collect();
        json!({ "name": self.name, "state": state, "holder": holder, "note": note, "nodes": keys })
    }
}

impl Verdict {
    fn text(&self, all: usize) -> String {
        match self {
            Self::Free => "free".to_owned(),
            Self::Held { holder, note, nodes } => {
                format!("held by {} on {nodes} of {all} servers", describe_holder(holder, note.as_deref()))
            }
            Self::Undecided { answered } => {
                format!("undecided: {answered} of {all} servers answered, but no majority agrees")
            }
            Self::NoQuorum { answered } => format!("no quorum: {answered} of {all} servers answered"),
            Self::Rejected => "rejected: fix the configuration (see the errors below)".to_owned(),
        }
    }
}

/// Describes the state of a key on one node, or the error that the node returned.
fn describe_key_state(state: &Result<&KeyState, &BackendError>) -> String {
    match state {
        Ok(KeyState::Held { holder, remaining: Some(left), note, .. }) => {
            format!("held by {} for another {}", describe_holder(holder, note.as_deref()), readable(*left))
        }
        Ok(KeyState::Held { holder, remaining: None, note, .. }) => {
            format!(
                "held by {} without an expiry, so the key is another library's lock or other data",
                describe_holder(holder, note.as_deref())
            )
        }
        Ok(_) => "free".to_owned(),
        Err(error) => NodeOutcome::Failed((*error).clone()).to_string(),
    }
}
