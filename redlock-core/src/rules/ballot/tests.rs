//! Tests which replies win a round, and where an extension may write keys.

use std::{
    collections::BTreeSet,
    sync::{Arc, LazyLock},
};

use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

use super::*;
use crate::{
    backend::server::ServerInfo,
    rules::{
        guard::{ServerHistory, uptime::UptimeReading},
        quorum::quorum,
        reply::Standing,
        restoring::Restorable,
    },
};

#[allow(clippy::disallowed_methods)]
pub(in crate::rules) fn at(seconds: u64) -> Instant {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    *START + Duration::from_secs(seconds)
}

pub(in crate::rules) fn drift() -> Drift {
    Drift::new(0.01).unwrap()
}

pub(in crate::rules) fn ttl(seconds: u64) -> Ttl {
    Ttl::new(Duration::from_secs(seconds), drift()).unwrap()
}

/// Wins the term that starts at this time, for a TTL of this many `seconds`.
pub(in crate::rules) fn win(start: u64, seconds: u64) -> Won {
    let mut ballot = Ballot::new(Tally::new(1), Some(Term::new(at(start), ttl(seconds), drift())));
    ballot.receive(&mut vec![grant(0).into_reply(0, false)]);
    ballot.count(Some(at(start)));
    ballot.won().unwrap()
}

/// A grant or a refusal.
#[derive(Clone, Copy, Debug)]
struct Sample {
    is_grant: bool,
    server: u8,
    /// The verdict, or `None` if the reply has none.
    is_admitted: Option<bool>,
}

impl Sample {
    fn into_reply(self, node: usize, needed_own_keys: bool) -> NodeReply {
        let server =
            Arc::new(ServerInfo { id: Some(self.server.to_string().into()), ..ServerInfo::default() });
        let lifetime =
            ServerHistory::new(3).record(Some(&server), UptimeReading { uptime: None, sent: at(0) }, at(0));
        let waits = || BackendError::new(BackendErrorKind::Transient, "the server waits");
        let verdict = self.is_admitted.map(|is_admitted| is_admitted.ok_or_else(waits));
        let outcome = if self.is_grant { NodeOutcome::Granted } else { NodeOutcome::Refused };
        NodeReply {
            standing: Standing { lifetime, verdict, needed_own_keys },
            ..NodeReply::new(node, outcome)
        }
    }
}

fn grant(server: u8) -> Sample {
    Sample { is_grant: true, server, is_admitted: Some(true) }
}

fn refusal(server: u8, is_admitted: bool) -> Sample {
    Sample { is_grant: false, server, is_admitted: Some(is_admitted) }
}

/// Returns an empty ballot for a term that ends just before 10 s.
fn ballot(nodes: usize) -> Ballot {
    Ballot::new(Tally::new(nodes), Some(Term::new(at(0), ttl(10), drift())))
}

/// Returns the ballot of three nodes that has counted these replies at `now`.
fn counted(replies: &[Sample], is_extension: bool, now: Option<u64>) -> Ballot {
    let mut ballot = ballot(3);
    ballot.receive(
        &mut replies.iter().enumerate().map(|(node, it)| it.into_reply(node, is_extension)).collect(),
    );
    ballot.count(now.map(at));
    ballot
}

/// Returns each node's reply, with the seconds since the previous reply, and whether the ballot counts the
/// reply only together with the next one.
fn any_replies() -> impl Strategy<Value = Vec<(Sample, u64, bool)>> {
    let verdict = prop::option::weighted(0.9, prop::bool::weighted(0.85));
    let sample = (prop::bool::weighted(0.8), 0..8_u8, verdict)
        .prop_map(|(is_grant, server, is_admitted)| Sample { is_grant, server, is_admitted });
    vec((sample, 0..5_u64, any::<bool>()), 1..=7)
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 2_000, ..ProptestConfig::default() })]

    #[test]
    fn round_wins_exactly_when_a_quorum_of_distinct_admitted_servers_has_granted_in_time(
        replies in any_replies(),
        is_extension: bool,
        deadline in 1..20_u64,
    ) {
        let (mut ballot, mut now) = (ballot(replies.len()), 0);
        let (mut uncounted, mut voters) = (Vec::new(), BTreeSet::new());
        ballot.close_by(at(deadline));
        for (node, (sample, pause, is_batched)) in replies.iter().enumerate() {
            now += pause;
            ballot.receive(&mut vec![sample.into_reply(node, is_extension)]);
            uncounted.extend((sample.is_grant && sample.is_admitted == Some(true)).then_some(sample.server));
            if !is_batched {
                ballot.count(Some(at(now)));
                voters.extend(uncounted.drain(..).filter(|_| now < deadline.min(10)));
            }
            prop_assert_eq!(ballot.won().is_some(), voters.len() >= quorum(replies.len()));
        }
    }

    #[test]
    fn conceded_ballot_never_wins(replies in any_replies(), concedes_at in 0..7_usize) {
        let mut ballot = ballot(replies.len());
        for (node, (sample, ..)) in replies.iter().enumerate() {
            if node == concedes_at {
                ballot.concede(at(10));
            }
            ballot.receive(&mut vec![sample.into_reply(node, false)]);
            ballot.count(Some(at(0)));
            prop_assert!(node < concedes_at || ballot.won().is_none());
        }
    }
}

#[test]
fn grants_that_are_counted_at_an_unknown_time_do_not_win() {
    assert_eq!(
        [Some(9), None].map(|now| counted(&[grant(0), grant(1)], false, now).won().is_some()),
        [true, false]
    );
}

#[test]
fn second_reply_from_one_node_is_ignored() {
    let mut ballot = ballot(3);
    ballot.receive(&mut vec![grant(0).into_reply(0, false), grant(1).into_reply(0, false)]);
    ballot.count(Some(at(0)));
    assert!(ballot.won().is_none() && ballot.replies().len() == 1);
}

#[test]
fn refusals_of_waiting_servers_show_no_holder_but_prove_a_loss() {
    let ballot = |is_extension| counted(&[refusal(0, false), refusal(1, false)], is_extension, Some(0));
    assert_eq!(ballot(false).tally().count_of(Vote::No), 0);
    assert!(ballot(true).tally().no_quorum_holds());
}

#[test]
fn failed_extension_writes_keys_only_to_a_voting_server_that_never_had_them() {
    let (a, b) = (grant(1), grant(2));
    for (case, replies, now, expected) in [
        ("a success", &[refusal(0, false), a, b][..], 9, [true, true]),
        ("a failure", &[refusal(0, true), a], 9, [true, false]),
        ("a waiting server", &[refusal(0, false), a], 9, [false; 2]),
        ("a loss", &[refusal(0, true), refusal(2, true), a], 9, [false; 2]),
        ("late", &[refusal(0, true), a], 10, [false; 2]),
    ] {
        let ballot = counted(replies, true, Some(now));
        assert_eq!(
            [false, true].map(|had| Restorable::after_round(&ballot, |_| had).is_some()),
            expected,
            "{case}"
        );
    }
}

#[test]
fn every_outcome_except_pending_maps_to_a_vote() {
    let failed = |kind| NodeOutcome::Failed(BackendError::new(kind, "test"));
    for (outcome, vote) in [
        (NodeOutcome::Granted, Some(Vote::Yes)),
        (NodeOutcome::Removed, Some(Vote::Yes)),
        (NodeOutcome::Refused, Some(Vote::No)),
        (NodeOutcome::NotHeld, Some(Vote::No)),
        (failed(BackendErrorKind::Indeterminate), Some(Vote::Failed)),
        (failed(BackendErrorKind::Transient), Some(Vote::Failed)),
        (NodeOutcome::Late, Some(Vote::Failed)),
        (failed(BackendErrorKind::Rejected), Some(Vote::Rejected)),
        (NodeOutcome::Pending, None),
    ] {
        assert_eq!(outcome.vote(), vote, "{outcome}");
    }
}
