//! Tests which evidence makes a server wait, and for how long.

use std::sync::LazyLock;

use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

use super::{StartedFrom::*, *};

const TTL: Duration = Duration::from_secs(10);

#[allow(clippy::disallowed_methods)]
fn at(seconds: u64) -> Instant {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    *START + Duration::from_secs(seconds)
}

fn server(id: impl ToString, started_from: StartedFrom) -> Arc<ServerInfo> {
    let (id, started_from) = (Some(id.to_string().into()), Some(started_from));
    Arc::new(ServerInfo { id, started_from, ..ServerInfo::default() })
}

/// Records a reply at `now` from a server that started at `started`. Returns its wait for a lock with `TTL`.
fn reply(history: &mut ServerHistory, server: &Arc<ServerInfo>, started: u64, now: u64) -> Option<u64> {
    let lifetime = history.record(server, Some(at(now) - at(started)), at(now), at(now));
    lifetime.votes_in(TTL, at(now)).map(|wait| wait.as_secs())
}

/// Returns the history of a node whose first server started at 0 s and last replied at 100 s.
fn known() -> ServerHistory {
    let mut history = ServerHistory::default();
    let first = server("first", Nothing);
    assert_eq!([50, 100].map(|now| reply(&mut history, &first, 0, now)), [None; 2]);
    history
}

#[test]
fn new_client_waits_only_for_a_server_that_loaded_a_snapshot() {
    for (data, wait) in [(Nothing, None), (AppendOnlyFile, None), (Snapshot, Some(7))] {
        assert_eq!(reply(&mut ServerHistory::default(), &server("a", data), 0, 3), wait, "{data:?}");
    }
}

#[test]
fn restarted_server_waits_from_its_start_unless_it_reloaded_an_append_only_file() {
    for (data, wait) in [(Nothing, Some(7)), (Snapshot, Some(7)), (AppendOnlyFile, None)] {
        assert_eq!(reply(&mut known(), &server("b", data), 200, 203), wait, "{data:?}");
    }
}

#[test]
fn server_that_took_over_waits_from_the_last_reply_of_its_predecessor() {
    for data in [Nothing, AppendOnlyFile] {
        assert_eq!(reply(&mut known(), &server("b", data), 20, 104), Some(6), "{data:?}");
        assert_eq!(reply(&mut known(), &server("b", data), 20, 110), None, "{data:?}");
    }
}

#[test]
fn append_only_file_does_not_end_the_wait_for_an_earlier_restart() {
    let mut history = known();
    assert_eq!(reply(&mut history, &server("b", Nothing), 200, 201), Some(9));
    assert_eq!(reply(&mut history, &server("c", AppendOnlyFile), 202, 203), Some(7));
}

#[test]
fn new_server_without_an_uptime_waits_from_its_first_reply() {
    let wait = |mut history: ServerHistory| {
        history.record(&server("b", Snapshot), None, at(500), at(500)).votes_in(TTL, at(500))
    };
    assert_eq!((wait(known()), wait(ServerHistory::default())), (Some(TTL), None));
}

#[test]
fn every_unidentified_reply_of_a_known_node_counts_as_a_restart() {
    let mut history = known();
    for now in [200, 204, 300].map(at) {
        let lifetime = history.record_unidentified(now);
        assert_eq!(lifetime.votes_in(TTL, now), Some(TTL));
    }
}

#[test]
fn node_that_is_never_identified_does_not_wait() {
    let mut history = ServerHistory::default();
    for now in [0, 100].map(at) {
        let lifetime = history.record_unidentified(now);
        assert_eq!(lifetime.votes_in(TTL, now), None);
    }
}

#[test]
fn wait_lasts_for_at_most_a_minute() {
    let lifetime = known().record(&server("b", Nothing), Some(Duration::ZERO), at(200), at(200));
    assert_eq!(lifetime.votes_in(Duration::from_secs(86_400), at(201)), Some(Duration::from_secs(59)));
}

#[test]
fn connections_that_lead_to_different_shards_cause_only_one_wait() {
    let mut history = ServerHistory::default();
    let promoted = |id| Arc::new(ServerInfo { was_promoted: Some(true), ..(*server(id, Nothing)).clone() });
    let shards = [promoted("a"), promoted("b")];
    let waits = (100..130).map(|now| reply(&mut history, &shards[now as usize % 2], 0, now));
    assert_eq!(waits.collect::<Vec<_>>().iter().rposition(Option::is_some), Some(9));
}

#[test]
fn server_that_returns_after_a_promotion_waits_again() {
    let mut history = known();
    assert_eq!(reply(&mut history, &server("second", Nothing), 0, 200), None);
    let promoted = ServerInfo { was_promoted: Some(true), ..(*server("first", Nothing)).clone() };
    assert_eq!(reply(&mut history, &Arc::new(promoted), 0, 201), Some(9));
}

#[test]
fn history_of_a_server_that_keeps_restarting_stays_small() {
    let mut history = known();
    (200..1_200).for_each(|now| _ = reply(&mut history, &server(now, Nothing), now, now));
    assert_eq!(history.lifetimes.len(), MAX_LIFETIMES);
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    /// Each step may restart the server, and then gets a reply whose uptime is up to 2 s too short.
    #[test]
    fn server_waits_until_forgotten_locks_have_expired_and_at_most_2_s_longer(
        steps in vec((0..8_u64, prop::option::of(any::<bool>()), 0..8_u64, 0..=2_u64), 1..30),
        ttl in 1..=60_u64,
    ) {
        let (mut history, mut now, mut started, mut forgot) = (known(), 100, 0, None);
        let mut current = server("first", Nothing);
        for (step, (before, keeps_data, after, error)) in steps.into_iter().enumerate() {
            now += 1 + before;
            if let Some(keeps_data) = keeps_data {
                (started, current) = (now, server(step, if keeps_data { AppendOnlyFile } else { Nothing }));
                forgot = if keeps_data { forgot } else { Some(now) };
            }
            now += after;
            let uptime = Duration::from_secs((now - started).saturating_sub(error));
            let lifetime = history.record(&current, Some(uptime), at(now), at(now));
            let votes = lifetime.votes_in(Duration::from_secs(ttl), at(now)).is_none();
            let has_passed = |seconds| forgot.is_none_or(|forgot| now >= forgot + seconds);
            prop_assert!(if votes { has_passed(ttl) } else { !has_passed(ttl + 2) }, "step {}", step);
        }
    }
}
