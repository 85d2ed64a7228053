//! Tests which servers may vote under each option.

use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};

use super::*;
use crate::{
    backend::{
        BackendErrorKind,
        local_address::LocalAddress,
        server::{ServerRole, StartedFrom, Unpinned},
    },
    rules::guard::{ServerHistory, uptime::UptimeReading},
};

const MAX_TTL: Duration = Duration::from_secs(30);

fn with_restart_guard() -> Admission {
    Admission { max_ttl: Some(MAX_TTL), ..Admission::default() }
}

fn with_safe_servers_only() -> Admission {
    Admission { safe_servers_only: true, ..Admission::default() }
}

const UNAVAILABLE: Uptime = Uptime::Unavailable("ask for it");

fn safe() -> ServerInfo {
    ServerInfo {
        role: Some(ServerRole::Primary),
        was_promoted: Some(false),
        eviction_policy: Some("noeviction".to_owned()),
        is_persistent: Some(true),
        ..ServerInfo::default()
    }
}

#[test]
fn uptime_is_checked_only_with_a_strict_option() {
    let all = Admission { unknown_uptime_votes: true, ..Admission::default() };
    for admission in [Admission::default(), all] {
        assert!(!admission.is_strict());
        assert!(admission.check(Uptime::Pending, None).is_ok());
    }
    assert!(with_restart_guard().is_strict() && with_safe_servers_only().is_strict());
}

#[test]
fn server_votes_once_its_uptime_reaches_max_ttl() {
    let check =
        |uptime| with_restart_guard().check(Uptime::AtLeast(uptime), None).map_err(|error| error.to_string());
    let too_recent = |ran: &str| {
        Err(format!(
            "temporary error: the server started only {ran} ago and may have lost earlier locks; it can \
             vote once it has been running for 30 s"
        ))
    };
    assert_eq!(check(Duration::ZERO), too_recent("0 ms"));
    assert_eq!(check(Duration::from_millis(9_999)), too_recent("9999 ms"));
    assert_eq!(check(Duration::from_secs(12)), too_recent("12 s"));
    assert_eq!(check(MAX_TTL - Duration::from_nanos(1)), too_recent("29 s"));
    assert_eq!(check(MAX_TTL), Ok(()));
    assert_eq!(check(Duration::MAX), Ok(()));
}

#[test]
#[allow(clippy::disallowed_methods)]
fn server_under_the_guard_can_only_renew_a_vote_that_has_not_run_out() {
    let now = Instant::now();
    let votes = |admission: Admission, uptime| {
        let answer = Answer::new((), None, Uptime::AtLeast(uptime));
        let sighting = Sighting { answer: &answer, lifetime: None, sent: now, now };
        [None, Some(now), Some(now + Duration::from_nanos(1))]
            .map(|vote_end| admission.check_held(&sighting, vote_end).is_ok())
    };
    assert_eq!(votes(with_restart_guard(), MAX_TTL - Duration::from_nanos(1)), [false, false, true]);
    assert_eq!(votes(with_restart_guard(), MAX_TTL), [true; 3]);
    assert_eq!(votes(with_safe_servers_only(), Duration::ZERO), [false, false, true]);
}

#[test]
#[allow(clippy::disallowed_methods)]
fn server_must_have_reached_max_ttl_before_the_request_was_sent() {
    let (sent, took) = (Instant::now(), Duration::from_secs(1));
    let votes = |uptime_at_reply| {
        let answer = Answer::new((), None, Uptime::AtLeast(uptime_at_reply));
        let sighting = Sighting { answer: &answer, lifetime: None, sent, now: sent + took };
        with_restart_guard().check_held(&sighting, None).is_ok()
    };
    assert_eq!([MAX_TTL, MAX_TTL + took].map(votes), [false, true]);
}

#[test]
fn server_with_unknown_uptime_votes_only_if_explicitly_allowed() {
    let error = with_restart_guard().check(UNAVAILABLE, None).unwrap_err();
    assert_eq!(
        error.to_string(),
        "rejected: ask for it; `unknown_uptime_votes()` or the redlock command's \
         --unknown-uptime-votes lets the server vote anyway"
    );
    let opted_in = Admission { unknown_uptime_votes: true, ..with_restart_guard() };
    assert!(opted_in.check(UNAVAILABLE, None).is_ok());
    // The option covers only an uptime that can never be known. A node still cannot vote if its uptime is
    // temporarily unknown, or is known to be too short.
    assert!(opted_in.check(Uptime::Pending, None).is_err());
    assert!(opted_in.check(Uptime::AtLeast(Duration::ZERO), None).is_err());
}

#[test]
#[allow(clippy::disallowed_methods)]
fn evicting_server_cannot_vote_on_a_new_lock_unless_eviction_is_allowed() {
    let evicts = ServerInfo { eviction_policy: Some("volatile-lru".to_owned()), ..safe() };
    let check = |admission: Admission| {
        let (answer, now) =
            (Answer::new((), Some(evicts.clone().into()), Uptime::AtLeast(MAX_TTL)), Instant::now());
        let sighting = Sighting { answer: &answer, lifetime: None, sent: now, now };
        let checked = admission.check_new(&sighting, NewLock::plain(MAX_TTL), Location::Remote);
        checked.map_err(|error| error.kind())
    };
    let rejected = Err(BackendErrorKind::Rejected);
    let options = [Admission::default(), with_restart_guard(), with_safe_servers_only()];
    assert_eq!(options.map(check), [rejected; 3]);
    assert_eq!(
        options.map(|it| check(Admission { allows_eviction: true, ..it })),
        [Ok(()), Ok(()), rejected]
    );
}

#[test]
fn safe_servers_only_rejects_replicas_and_unknown_roles() {
    let check = |server| {
        let checked = with_safe_servers_only().check(UNAVAILABLE, server);
        checked.map_err(|error| (error.kind(), error.message().to_owned()))
    };
    let safe = safe();
    assert_eq!(check(Some(&safe)), Ok(()));
    let replica = ServerInfo { role: Some(ServerRole::Replica), ..safe.clone() };
    let (kind, message) = check(Some(&replica)).unwrap_err();
    assert_eq!((kind, message), (BackendErrorKind::Rejected, ServerRisk::IsReplica.to_string()));
    for unknown in [None, Some(&ServerInfo::default())] {
        assert!(check(unknown).unwrap_err().1.contains("role is unknown"), "{unknown:?}");
    }
}

#[test]
fn safe_servers_only_reports_an_unanswered_probe_as_temporary() {
    use BackendErrorKind::{Rejected, Transient};

    let check = |uptime, server| with_safe_servers_only().check(uptime, server).map_err(|error| error.kind());
    let (safe, without_role) = (safe(), ServerInfo::default());
    assert_eq!(check(Uptime::Pending, None), Err(Transient));
    assert_eq!(check(UNAVAILABLE, None), Err(Rejected));
    assert_eq!(check(UNAVAILABLE, Some(&without_role)), Err(Rejected));
    assert_eq!(check(UNAVAILABLE, Some(&safe)), Ok(()));
}

#[test]
fn strict_options_distrust_an_unpinned_node_whatever_it_reports() {
    let unpinned = ServerInfo { unpinned: Some(Unpinned::default()), ..safe() };
    for uptime in [Uptime::AtLeast(Duration::MAX), Uptime::AtLeast(Duration::ZERO), Uptime::Pending] {
        let check = |admission: Admission| admission.check(uptime, Some(&unpinned)).map_err(|it| it.kind());
        let lenient = Admission { unknown_uptime_votes: true, ..with_restart_guard() };
        let (options, rejected) =
            ([with_restart_guard(), with_safe_servers_only(), lenient], Err(BackendErrorKind::Rejected));
        assert_eq!(options.map(check), [rejected, rejected, Ok(())], "{uptime:?}");
    }
}

#[test]
fn server_without_persistence_counts_as_safe_if_recently_restarted_servers_cannot_vote() {
    let forgets = ServerInfo { is_persistent: Some(false), ..safe() };
    assert!(with_safe_servers_only().check(Uptime::AtLeast(MAX_TTL), Some(&forgets)).is_err());
    let both = Admission { safe_servers_only: true, ..with_restart_guard() };
    assert!(both.check(Uptime::AtLeast(MAX_TTL), Some(&forgets)).is_ok());
    assert!(both.check(Uptime::AtLeast(Duration::ZERO), Some(&forgets)).is_err());
}

/// Returns a server whose settings are safe in most cases, so that the strict options often admit it.
fn any_server() -> impl Strategy<Value = ServerInfo> {
    use StartedFrom::{AppendOnlyFile, Nothing, Snapshot};

    let data = prop::option::of(select(&[Nothing, Snapshot, AppendOnlyFile]));
    (prop::option::of(0..3_u8), data, prop::array::uniform(prop::bool::weighted(0.15))).prop_map(
        |(id, started_from, [is_promoted, evicts, has_no_file, is_denied, is_local, is_unpinned])| {
            ServerInfo {
                id: id.filter(|_| !is_unpinned).map(|id| id.to_string().into()),
                was_promoted: Some(is_promoted),
                eviction_policy: Some(if evicts { "volatile-lru" } else { "noeviction" }.to_owned()),
                is_persistent: Some(!has_no_file),
                started_from,
                local_address: LocalAddress::tcp("localhost", 6379).filter(|_| is_local),
                is_denied,
                unpinned: is_unpinned.then(Unpinned::default),
                ..safe()
            }
        },
    )
}

/// Returns a node's answers, each with the seconds since the previous answer.
fn any_answers() -> impl Strategy<Value = Vec<(u64, Answer<()>)>> {
    let uptime = prop_oneof![
        6 => (0..900_u64).prop_map(|seconds| Uptime::AtLeast(Duration::from_secs(seconds))),
        1 => select(&[Uptime::Pending, Uptime::Unreliable(""), UNAVAILABLE]),
    ];
    let answer =
        (any_server(), uptime).prop_map(|(server, uptime)| Answer::new((), Some(server.into()), uptime));
    vec((0..200_u64, answer), 1..6)
}

/// Returns for each answer whether it is admitted, and whether the restart guard would make its server wait.
#[allow(clippy::disallowed_methods)]
fn verdicts(
    admission: Admission,
    answers: &[(u64, Answer<()>)],
    nodes: usize,
    ttl: Duration,
) -> Vec<(bool, bool)> {
    let (mut history, mut now, lock) = (ServerHistory::new(nodes), Instant::now(), NewLock::plain(ttl));
    let judge = |(pause, answer): &(u64, Answer<()>)| {
        now += Duration::from_secs(*pause);
        let reading = UptimeReading { uptime: answer.uptime.at_least(), sent: now };
        let lifetime = history.record(answer.server.as_ref(), reading, now);
        let waits = lifetime
            .as_ref()
            .is_some_and(|it| Admission::default().wait(it, lock, now, Location::Local).is_some());
        let sighting = Sighting { answer, lifetime: lifetime.as_deref(), sent: now, now };
        (admission.check_new(&sighting, lock, Location::Local).is_ok(), waits)
    };
    answers.iter().map(judge).collect()
}

/// Returns the three ways to set strict options that allow this `ttl`.
fn strict_options(base: Admission, ttl: Duration) -> [Admission; 3] {
    [(Some(ttl), false), (None, true), (Some(ttl), true)].map(|(max_ttl, safe_servers_only)| Admission {
        max_ttl,
        safe_servers_only,
        ..base
    })
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 1_000, ..ProptestConfig::default() })]

    #[test]
    fn strict_options_admit_no_grant_that_the_default_options_refuse(
        answers in any_answers(),
        nodes in 1..=3_usize,
        ttl in (1..600_u64).prop_map(Duration::from_secs),
    ) {
        let by_default = verdicts(Admission::default(), &answers, nodes, ttl);
        for strict in strict_options(Admission::default(), ttl) {
            for (strictly, by_default) in verdicts(strict, &answers, nodes, ttl).iter().zip(&by_default) {
                prop_assert!(by_default.0 || !strictly.0, "{:?}", strict);
            }
        }
    }

    #[test]
    fn unknown_uptime_votes_never_ends_a_wait(
        answers in any_answers(),
        nodes in 1..=3_usize,
        ttl in (1..600_u64).prop_map(Duration::from_secs),
    ) {
        let lenient = Admission { unknown_uptime_votes: true, ..Admission::default() };
        for admission in strict_options(lenient, ttl).into_iter().chain([lenient]) {
            prop_assert!(!verdicts(admission, &answers, nodes, ttl).contains(&(true, true)), "{:?}", admission);
        }
    }
}
