//! Tests which servers wait, and for how long.

use std::sync::LazyLock;

use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

use super::{StartedFrom::*, *};
use crate::backend::local_address::LocalAddress;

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

/// Returns a new report from a promoted server, which has replied over this `connection`.
fn promoted(id: impl ToString, connection: u64) -> Arc<ServerInfo> {
    let (was_promoted, connection) = (Some(true), Some(connection));
    Arc::new(ServerInfo { was_promoted, connection, ..(*server(id, Nothing)).clone() })
}

fn reading(uptime: Option<Duration>, sent: Instant) -> UptimeReading {
    UptimeReading { uptime, sent }
}

/// Records a reply at `now` from a server that started at `started`. Returns its wait for a lock with `TTL`.
fn reply(history: &mut ServerHistory, server: &Arc<ServerInfo>, started: u64, now: u64) -> Option<u64> {
    wait(history, server, Some(at(now) - at(started)), TTL, now).map(|wait| wait.as_secs())
}

/// Records a reply at `now` from a remote server, and returns its wait for a lock with this `ttl`.
fn wait(
    history: &mut ServerHistory,
    server: &Arc<ServerInfo>,
    uptime: Option<Duration>,
    ttl: Duration,
    now: u64,
) -> Option<Duration> {
    let lifetime = history.record(Some(server), reading(uptime, at(now)), at(now))?;
    lifetime.gap.as_ref()?.wait(lifetime.length_of_wait(NewLock::plain(ttl)), at(now), Location::Remote)
}

/// Returns the history of a node whose first server started at 0 s and last replied at 100 s.
fn known() -> ServerHistory {
    let mut history = ServerHistory::new(3);
    let first = server("first", Nothing);
    assert_eq!([50, 100].map(|now| reply(&mut history, &first, 0, now)), [None; 2]);
    history
}

#[test]
fn new_client_waits_unless_the_server_has_reloaded_an_append_only_file() {
    for (data, wait) in [(Nothing, Some(7)), (AppendOnlyFile, None), (Snapshot, Some(7))] {
        assert_eq!(reply(&mut ServerHistory::new(3), &server("a", data), 0, 3), wait, "{data:?}");
    }
}

#[test]
fn server_without_an_id_is_judged_by_its_uptime_at_each_reply() {
    let (mut history, anonymous) = (ServerHistory::new(3), Arc::default());
    let waits =
        [(0, 3), (0, 100), (200, 204)].map(|(started, now)| reply(&mut history, &anonymous, started, now));
    assert_eq!(waits, [Some(7), None, Some(6)]);
}

#[test]
fn append_only_file_is_advised_only_if_it_ends_the_wait_and_erases_no_data() {
    let is_advised = |mut history: ServerHistory, started_from| {
        let server =
            ServerInfo { is_persistent: Some(false), started_from, ..(*server("b", Nothing)).clone() };
        let lifetime = history.record(Some(&server.into()), reading(Some(TTL), at(200)), at(200));
        lifetime.unwrap().needs_append_only_file()
    };
    let data = [Some(Nothing), Some(Snapshot), None];
    assert_eq!(data.map(|data| is_advised(ServerHistory::new(1), data)), [true, false, false]);
    assert!(!is_advised(ServerHistory::new(3), Some(Nothing)));
    assert!(!is_advised(ServerHistory { is_only_server: true, ..known() }, Some(Nothing)));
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
fn server_without_an_uptime_waits_only_if_it_has_replaced_a_known_server() {
    let waits =
        [known(), ServerHistory::new(3)].map(|mut it| wait(&mut it, &server("b", Snapshot), None, TTL, 500));
    assert_eq!(waits, [Some(TTL), None]);
}

#[test]
fn long_lock_waits_for_only_a_minute_if_the_server_was_promoted() {
    let (uptime, day) = (Some(Duration::from_secs(1)), Duration::from_hours(24));
    let unknown = (*server("b", Nothing)).clone();
    for (server, seconds) in [
        (ServerInfo { is_persistent: Some(false), was_promoted: Some(false), ..unknown.clone() }, 3_599),
        (ServerInfo { is_persistent: Some(true), ..unknown.clone() }, 3_599),
        (ServerInfo { was_promoted: Some(true), ..unknown.clone() }, 59),
        (unknown, 3_599),
    ] {
        let wait = wait(&mut known(), &server.into(), uptime, day, 201);
        assert_eq!(wait, Some(Duration::from_secs(seconds)));
    }
}

#[test]
fn only_server_counts_as_new_only_if_it_stands_alone_and_has_had_its_file_since_it_started() {
    let new = || ServerInfo { is_persistent: Some(true), ..(*server("a", Nothing)).clone() };
    let wait = |server: ServerInfo| reply(&mut ServerHistory::new(1), &server.into(), 0, 3);
    assert_eq!(wait(new()), None);
    let others = [
        ServerInfo { may_have_late_file: true, ..new() },
        ServerInfo { is_in_cluster: true, ..new() },
        ServerInfo { may_fail_over: true, ..new() },
        ServerInfo { was_promoted: Some(true), ..new() },
    ];
    assert_eq!(others.map(wait), [Some(7); 4]);
}

#[test]
fn server_that_restarts_with_the_same_id_is_a_new_process() {
    let (mut history, first) = (known(), server("first", Nothing));
    assert_eq!([203, 205, 210].map(|now| reply(&mut history, &first, 200, now)), [Some(7), Some(5), None]);
    assert_eq!(history.processes, 2);
}

/// On some systems, the earliest `Instant` is the time at which the client's machine booted.
#[test]
fn server_that_started_before_the_clients_clock_still_waits() {
    let steps = (0..u64::BITS).rev().map(|bit| Duration::from_secs(1 << bit));
    let now = steps.fold(at(0), |time, step| time.checked_sub(step).unwrap_or(time));
    let uptime = Duration::from_secs(3);
    assert_eq!(now.checked_sub(uptime), None);
    for server in [server("a", Nothing), Arc::default()] {
        let lifetime = ServerHistory::new(3).record(Some(&server), reading(Some(uptime), now), now);
        assert_eq!(
            lifetime.unwrap().gap.as_ref().unwrap().wait(TTL, now, Location::Remote),
            Some(TTL - uptime)
        );
    }
}

#[test]
fn new_local_server_waits_unless_its_location_shows_that_it_is_new() {
    let local_address = LocalAddress::tcp("localhost", 6379);
    let server = Arc::new(ServerInfo { local_address, ..(*server("a", Nothing)).clone() });
    let lifetime = ServerHistory::new(3).record(Some(&server), reading(Some(TTL), at(10)), at(10)).unwrap();
    let wait = |location| lifetime.gap.as_ref().unwrap().wait(2 * TTL, at(10), location);
    let locations = [Location::Local, Location::LocalReplacement, Location::Remote];
    assert_eq!(locations.map(wait), [None, Some(TTL), Some(TTL)]);
}

#[test]
fn connections_that_lead_to_different_shards_cause_only_one_wait() {
    let mut history = ServerHistory::new(3);
    let waits = (100..130).map(|now| reply(&mut history, &promoted(now % 2, now % 2), 0, now));
    assert_eq!(waits.collect::<Vec<_>>().iter().rposition(Option::is_some), Some(9));
}

#[test]
fn server_that_returns_after_a_promotion_waits_again() {
    let mut history = known();
    assert_eq!(reply(&mut history, &server("second", Nothing), 0, 200), None);
    assert_eq!(reply(&mut history, &promoted("first", 1), 0, 201), Some(9));
}

#[test]
fn promoted_server_waits_again_only_if_it_returns_over_a_newer_connection() {
    let (mut history, old) = (known(), server("first", Nothing));
    let mut return_over = |connection, now| {
        reply(&mut history, &old, 0, now);
        reply(&mut history, &promoted("second", connection), 0, now)
    };
    assert_eq!([return_over(1, 200), return_over(2, 300)], [Some(10); 2]);
    assert_eq!([return_over(1, 400), return_over(2, 500), return_over(3, 600)], [None, None, Some(10)]);
}

#[test]
fn history_of_a_server_that_keeps_restarting_stays_small() {
    let mut history = known();
    (200..1_200).for_each(|now| _ = reply(&mut history, &server(now, Nothing), now, now));
    assert_eq!(history.known.len(), MAX_LIFETIMES);
}

fn any_facts() -> impl Strategy<Value = Facts> {
    let data = prop::option::of(prop::sample::select(&[Nothing, Snapshot, AppendOnlyFile]));
    (any::<[bool; 5]>(), data).prop_map(|(flags, started_from)| {
        let [has_taken_over, is_replacement, is_local, is_only_server, has_append_only_file] = flags;
        Facts { has_taken_over, is_replacement, started_from, is_local, is_only_server, has_append_only_file }
    })
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn server_votes_at_once_only_if_it_has_kept_its_locks_or_counts_as_new(facts in any_facts()) {
        let has_kept_locks = facts.started_from == Some(AppendOnlyFile);
        let has_run_before = facts.is_replacement || facts.started_from == Some(Snapshot);
        let may_be_new = facts.is_local || facts.is_only_server && facts.has_append_only_file;
        let votes = !facts.has_taken_over && (has_kept_locks || may_be_new && !has_run_before);
        prop_assert_eq!(facts.cause_of_wait().is_none(), votes);
        prop_assert_eq!(facts.cause_of_wait() == Some(Cause::Failover), facts.has_taken_over);
    }

    #[test]
    fn evidence_of_a_restart_or_a_further_server_never_ends_a_wait(facts in any_facts()) {
        let with_more_reason_to_wait = [
            Facts { has_taken_over: true, ..facts },
            Facts { is_replacement: true, ..facts },
            Facts { started_from: Some(Snapshot), ..facts },
            Facts { is_local: false, ..facts },
            Facts { is_only_server: false, ..facts },
        ];
        for other in with_more_reason_to_wait {
            prop_assert!(facts.cause_of_wait().is_none() || other.cause_of_wait().is_some(), "{:?}", other);
        }
    }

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
            let votes = wait(&mut history, &current, Some(uptime), Duration::from_secs(ttl), now).is_none();
            let has_passed = |seconds| forgot.is_none_or(|forgot| now >= forgot + seconds);
            prop_assert!(if votes { has_passed(ttl) } else { !has_passed(ttl + 2) }, "step {}", step);
        }
    }
}
