//! Parses a server's reply to a probe, which is the command that asks the server about itself.
//!
//! The reply consists of `name:value` lines, as in the output of `INFO`. The probe script adds lines that say
//! which commands the Redis user may call. Parsing never fails: a missing or malformed field is treated as
//! unknown.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use redlock_core::{
    BackendErrorKind,
    node::{Answer, Note, ServerClock, ServerInfo, ServerRole, StartedFrom, Uptime},
};

use crate::{
    command::Removal,
    denial::is_permission_error,
    error::{classify, is_forbidden_in_scripts},
    scripts::INFO_REFUSED_PREFIX,
};

/// The details that a server reported about itself, such as its identity, role and uptime.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Report {
    pub(crate) info: Arc<ServerInfo>,
    /// The server's uptime at the time `answered`.
    uptime: Uptime,
    /// When the probe's reply arrived.
    answered: Instant,
    /// Why the probe's script could not read the sections of `INFO` that a vote needs, if it could not.
    pub(crate) refusal: Option<Refusal>,
    /// Whether the server is a Redis Sentinel, which cannot store locks.
    pub(crate) is_sentinel: bool,
    /// Whether a lock can be acquired without a script: the server supports `SET` with `NX` and `GET`, and
    /// the Redis user may call it.
    pub(crate) has_set: bool,
    /// The native command that releases a lock, if the server has one and the Redis user may call it.
    pub(crate) removal: Option<Removal>,
    /// Whether the Redis user may call `EVALSHA`.
    pub(crate) takes_hashes: bool,
    /// Whether the Redis user lacks permission to write the keys that store notes. The node then does not try
    /// to access notes, because the server would log every refused command.
    pub(crate) denies_notes: bool,
}

/// The reason why a script cannot call `INFO`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The Redis user lacks a permission.
    Permission,
    /// The command has been renamed or removed.
    UnknownCommand,
    /// The server allows `INFO` only outside scripts. Redis Cloud is such a server: its proxy answers a plain
    /// `INFO`, with an uptime of years.
    InScripts,
}

impl Refusal {
    /// Returns the refusal that a script reports in the first line of `reply`, if there is one.
    pub(crate) fn of(reply: &str) -> Option<Self> {
        // Dragonfly keeps the dash that begins an error reply.
        let reason = reply.lines().next()?.strip_prefix(INFO_REFUSED_PREFIX)?.trim_prefix('-');
        Some(if is_permission_error(reason) {
            Self::Permission
        } else if classify(reason).kind == BackendErrorKind::Rejected && !is_forbidden_in_scripts(reason) {
            Self::UnknownCommand
        } else {
            Self::InScripts
        })
    }
}

impl Report {
    /// Parses a server's reply to [`Command::server_info`](crate::Command::server_info).
    ///
    /// `asked` is the time just before the command was sent, and `answered` is the time just after the reply
    /// arrived. A field that is missing from the reply is treated as unknown.
    pub(crate) fn parse(reply: &[u8], asked: Instant, answered: Instant) -> Self {
        let text = String::from_utf8_lossy(reply);
        let field = |name: &str| {
            let mut fields = text.lines().filter_map(|line| line.split_once(':'));
            fields.find_map(|(field, value)| (field == name).then(|| value.trim()))
        };
        let role = field("role").map(parse_role);
        // These values are displayed to users, so escape control characters and limit the length.
        let printable = |name: &str| field(name).map(|value| Note::new(value).to_string());
        let version = |program: &str, name: &str| printable(name).map(|number| format!("{program} {number}"));
        let clock = field("server_time_usec").and_then(|micros| micros.parse().ok());
        let mut info = ServerInfo::default();
        info.id = field("run_id").filter(|id| is_run_id(id)).map(Arc::from);
        info.version = version("valkey", "valkey_version").or_else(|| version("redis", "redis_version"));
        info.role = role;
        info.was_promoted = field("master_replid2").map(|id| {
            // A nonzero `master_replid2` (the previous replication ID) does not prove a promotion. A replica
            // can have such an ID too, and so can a primary that restarted from its own data file. Only a
            // promoted replica is a primary now and has also received replication data.
            let has_replicated = field("total_net_repl_input_bytes") != Some("0");
            role == Some(ServerRole::Primary) && has_replicated && id.chars().any(|digit| digit != '0')
        });
        info.eviction_policy = printable("maxmemory_policy");
        info.max_memory = field("maxmemory").and_then(|bytes| bytes.parse().ok());
        // Redis 8.10's `BACKUP` turns on a temporary file, which the server does not load when it starts.
        let is_backup = field("backup_in_progress") == Some("1") && field("aof_base_size").is_none();
        info.is_persistent = field("aof_enabled").map(|enabled| enabled != "0" && !is_backup);
        info.may_have_late_file = has_rewritten_file(field);
        info.started_from = parse_started_from(field);
        info.clock = clock.map(|micros| ServerClock::new(Duration::from_micros(micros), asked, answered));
        let mode = field("redis_mode").or_else(|| field("server_mode"));
        info.is_in_cluster = mode == Some("cluster");
        info.may_fail_over = field("connected_slaves").is_some_and(|replicas| replicas != "0");
        let report = Self {
            info: Arc::new(info),
            uptime: uptime_from(field("uptime_in_seconds")),
            answered,
            refusal: None,
            is_sentinel: mode == Some("sentinel"),
            has_set: field("set").is_some(),
            removal: field("delifeq").map(|_| Removal::Delifeq).or(field("delex").map(|_| Removal::Delex)),
            takes_hashes: field("evalsha").is_some(),
            denies_notes: field("no_notes").is_some(),
        };
        report.with_refusal(Refusal::of(&text))
    }

    /// Returns the report of a server that has told nothing but this `refusal`.
    pub(crate) fn refused(refusal: Refusal, now: Instant) -> Self {
        Self::parse(b"", now, now).with_refusal(Some(refusal))
    }

    /// Parses the reply to a plain `INFO` command, which followed a script that got this `refusal`.
    ///
    /// The server's `run_id` is discarded, because the reply may come from a proxy in front of several
    /// servers, and so may not identify the server that stores the lock.
    pub(crate) fn parse_plain(
        reply: &[u8],
        refusal: Option<Refusal>,
        asked: Instant,
        answered: Instant,
    ) -> Self {
        let mut report = Self::parse(reply, asked, answered).with_refusal(refusal);
        report.info_mut().id = None;
        report
    }

    /// Applies a refusal. Only a server that forbids `INFO` in scripts keeps its vote, but not its uptime.
    fn with_refusal(mut self, refusal: Option<Refusal>) -> Self {
        let Some(refusal) = refusal else { return self };
        self.info_mut().is_denied = refusal != Refusal::InScripts;
        let uptime = Uptime::Unavailable(match refusal {
            Refusal::Permission => "cannot determine the server's uptime; grant +info to the Redis user",
            Refusal::UnknownCommand => "cannot determine the server's uptime, because the server lacks INFO",
            Refusal::InScripts => {
                "cannot determine the server's uptime, because the server forbids INFO in scripts (a plain INFO \
                 could report a proxy's uptime)"
            }
        });
        // A user who may read only the section with the uptime keeps the restart guard.
        let is_known = refusal == Refusal::Permission && self.uptime.at_least().is_some();
        Self { refusal: Some(refusal), uptime: if is_known { self.uptime } else { uptime }, ..self }
    }

    pub(crate) fn info_mut(&mut self) -> &mut ServerInfo {
        Arc::make_mut(&mut self.info)
    }

    /// Returns the server's facts at `now`, by adding the time since the probe's reply to the reported
    /// uptime.
    pub(crate) fn facts(&self, now: Instant) -> Answer<()> {
        let uptime = match self.uptime {
            Uptime::AtLeast(uptime) => {
                Uptime::AtLeast(uptime.saturating_add(now.saturating_duration_since(self.answered)))
            }
            unknown => unknown,
        };
        Answer::new((), Some(self.info.clone()), uptime)
    }
}

/// Returns `true` if `text` is a `run_id` that can identify a server. A single repeated digit is not
/// accepted, because some hosted services report all zeros as a placeholder.
fn is_run_id(text: &str) -> bool {
    let mut digits = text.chars();
    let first = digits.next();
    text.len() == RUN_ID_LEN
        && text.chars().all(|digit| digit.is_ascii_hexdigit())
        && digits.any(|digit| Some(digit) != first)
}

/// Parses the `role` field of `INFO`. Every role other than primary counts as a replica, including hybrids
/// such as `active-replica`, because they can lose writes just as a replica can.
fn parse_role(text: &str) -> ServerRole {
    if matches!(text, "master" | "primary") { ServerRole::Primary } else { ServerRole::Replica }
}

/// Returns whether the server has rewritten its append-only file since it started, or is about to.
///
/// `CONFIG SET appendonly yes` creates the file through a rewrite, and `INFO` cannot tell that rewrite from
/// any other.
fn has_rewritten_file<'a>(field: impl Fn(&str) -> Option<&'a str>) -> bool {
    let at_start = [
        ("aof_last_rewrite_time_sec", "-1"),
        ("aof_rewrite_in_progress", "0"),
        ("aof_rewrite_scheduled", "0"),
    ];
    at_start.into_iter().any(|(name, initial)| field(name).is_some_and(|value| value != initial))
}

/// Works out from the `INFO` fields which data the server loaded when it started.
///
/// `aof_enabled` alone does not show that the server found its append-only file, because a server on a wiped
/// disk reports it too. `aof_base_size` is the size of the file at the start. After a rewrite, the fields
/// show neither that size, nor whether the loaded keys came from the file or from a snapshot.
/// On Valkey 9.1, a new replica's file begins with its primary's data, and looks as if it had been reloaded.
/// Redis 6.2 does not report whether it loaded a snapshot.
fn parse_started_from<'a>(field: impl Fn(&str) -> Option<&'a str>) -> Option<StartedFrom> {
    let is_positive = |name| field(name).and_then(|value| value.parse::<u64>().ok()).map(|value| value > 0);
    if is_positive("aof_base_size") == Some(true) {
        let has_replicated = is_positive("total_net_repl_input_bytes") == Some(true);
        let is_unchanged = field("aof_last_rewrite_time_sec") == Some("-1") && !has_replicated;
        return is_unchanged.then_some(StartedFrom::AppendOnlyFile);
    }
    let had_keys = is_positive("rdb_last_load_keys_loaded")? | is_positive("rdb_last_load_keys_expired")?;
    Some(if had_keys { StartedFrom::Snapshot } else { StartedFrom::Nothing })
}

/// Converts the value of `uptime_in_seconds` into a lower bound on the server's uptime.
///
/// The server subtracts two wall clock times that are truncated to whole seconds, so its result can be up to
/// 1 s too high. This function therefore subtracts 1 s.
pub(crate) fn uptime_from(seconds: Option<&str>) -> Uptime {
    match seconds.and_then(|seconds| seconds.parse::<i64>().ok()).map(u64::try_from) {
        Some(Ok(seconds)) => Uptime::AtLeast(Duration::from_secs(seconds.saturating_sub(1))),
        Some(Err(_)) => {
            Uptime::Unreliable("cannot determine the server's uptime, because its clock has been set back")
        }
        None => Uptime::Unavailable("cannot determine the server's uptime, because INFO does not report it"),
    }
}

/// The number of hexadecimal digits in a `run_id`.
const RUN_ID_LEN: usize = 40;

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const ID: &str = "0123456789abcdef0123456789abcdef01234567";

    fn now() -> Instant {
        Instant::now()
    }

    fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn parse(reply: &str) -> Report {
        let now = now();
        Report::parse(reply.as_bytes(), now, now)
    }

    #[test]
    fn every_field_of_the_server_details_reply_is_parsed() {
        let (asked, answered) = (now(), now() + s(1));
        let reply = format!(
            "\nrun_id:{ID}\nuptime_in_seconds:61\nredis_version:7.0.15\nserver_time_usec:1700000000000001\n\
             role:master\nmaster_replid2:{}\r\nmaxmemory:7\nmaxmemory_policy:volatile-lru\naof_enabled:0",
            "0".repeat(40)
        );
        let answer = Report::parse(reply.as_bytes(), asked, answered);
        let since_epoch = Duration::from_micros(1_700_000_000_000_001);
        let mut expected = ServerInfo::default();
        expected.id = Some(ID.into());
        expected.version = Some("redis 7.0.15".to_owned());
        expected.role = Some(ServerRole::Primary);
        expected.was_promoted = Some(false);
        expected.eviction_policy = Some("volatile-lru".to_owned());
        expected.max_memory = Some(7);
        expected.is_persistent = Some(false);
        expected.clock = Some(ServerClock::new(since_epoch, asked, answered));
        assert_eq!(*answer.info, expected);
        assert_eq!(answer.facts(answered).uptime, Uptime::AtLeast(s(60)));
        let plain = Report::parse_plain(reply.as_bytes(), None, asked, answered);
        expected.id = None;
        assert_eq!((&*plain.info, plain.uptime), (&expected, answer.uptime));
    }

    #[test]
    fn append_only_file_counts_as_reloaded_only_if_it_had_data_at_the_start() {
        use StartedFrom::{AppendOnlyFile, Nothing, Snapshot};

        for (case, base_size, rewrite_time, loaded, expired, expected) in [
            ("an empty start, or a wiped disk", "0", "-1", "0", "0", Some(Nothing)),
            ("a wiped disk, and then a rewrite", "89", "0", "0", "0", None),
            ("a reloaded file, and then a rewrite", "89", "0", "3", "0", None),
            ("a reloaded file", "89", "-1", "0", "0", Some(AppendOnlyFile)),
            ("a reloaded file that begins with a snapshot", "89", "-1", "3", "0", Some(AppendOnlyFile)),
            ("a snapshot", "", "-1", "3", "0", Some(Snapshot)),
            ("a snapshot whose keys had expired", "", "-1", "0", "1", Some(Snapshot)),
            ("Redis 6.2 without an append-only file", "", "-1", "", "", None),
        ] {
            let reply = format!(
                "aof_base_size:{base_size}\naof_last_rewrite_time_sec:{rewrite_time}\n\
                 rdb_last_load_keys_loaded:{loaded}\nrdb_last_load_keys_expired:{expired}"
            );
            assert_eq!(parse(&reply).info.started_from, expected, "{case}");
        }
    }

    #[test]
    fn file_may_be_late_once_a_rewrite_is_scheduled_running_or_finished() {
        let is_late = |[scheduled, running, time]: [i8; 3]| {
            let reply = format!(
                "aof_rewrite_scheduled:{scheduled}\naof_rewrite_in_progress:{running}\n\
                 aof_last_rewrite_time_sec:{time}"
            );
            parse(&reply).info.may_have_late_file
        };
        assert_eq!([[0, 0, -1], [1, 0, -1], [0, 1, -1], [0, 0, 0]].map(is_late), [false, true, true, true]);
    }

    #[test]
    fn temporary_file_of_a_backup_is_not_an_append_only_file() {
        let replies =
            ["backup_in_progress:1", "backup_in_progress:1\naof_base_size:89", "backup_in_progress:0"];
        let is_persistent = |reply| parse(&format!("aof_enabled:1\n{reply}")).info.is_persistent;
        assert_eq!(replies.map(is_persistent), [false, true, true].map(Some));
    }

    #[test]
    fn cluster_mode_and_replicas_are_recognized() {
        let replies =
            ["redis_mode:standalone\nconnected_slaves:0", "server_mode:cluster", "connected_slaves:2"];
        let found =
            replies.map(|reply| parse(reply).info).map(|info| (info.is_in_cluster, info.may_fail_over));
        assert_eq!(found, [(false, false), (true, false), (false, true)]);
    }

    #[test]
    fn file_of_a_new_replica_does_not_count_as_reloaded() {
        let started_from = |bytes: u32| {
            let reply = "aof_base_size:89\naof_last_rewrite_time_sec:-1\ntotal_net_repl_input_bytes:";
            parse(&format!("{reply}{bytes}")).info.started_from
        };
        assert_eq!([0, 200].map(started_from), [Some(StartedFrom::AppendOnlyFile), None]);
    }

    #[test]
    fn missing_or_malformed_fields_are_unknown() {
        for reply in ["", "no field", "run_id:0\nuptime_in_seconds:soon\nserver_time_usec:-1"] {
            let answer = parse(reply);
            assert_eq!((&*answer.info, answer.uptime.at_least()), (&ServerInfo::default(), None), "{reply}");
        }
        let answer = Report::parse(&[0xff; 40], now(), now());
        assert_eq!(*answer.info, ServerInfo::default());
    }

    /// Any program could be listening on the port, so its reply must not be able to send control sequences to
    /// the user's terminal.
    #[test]
    fn version_and_eviction_policy_are_escaped_and_truncated() {
        let long = "7".repeat(1000);
        let answer = parse(&format!("redis_version:7\u{1b}[2J\rx\nmaxmemory_policy:\u{202e}{long}"));
        assert_eq!(answer.info.version.as_deref(), Some("redis 7\\u{1b}[2J\\rx"));
        let policy = answer.info.eviction_policy.clone().unwrap();
        assert!(policy.starts_with("\\u{202e}777") && policy.len() < 1000, "{policy}");
    }

    #[test]
    fn every_refusal_denies_the_vote_unless_only_scripts_may_not_call_info() {
        use Refusal::{InScripts, Permission, UnknownCommand};

        for (reason, refusal, advice) in [
            ("NOPERM INFO\nset:1", Permission, "grant +info"),
            ("-NOPERM u has no ACL permissions", Permission, "grant +info"),
            (
                "@user_script: 9: The user executing the script can't run this command",
                Permission,
                "grant +info",
            ),
            ("ERR unknown command INFO", UnknownCommand, "lacks INFO"),
            ("@user_script: 9: Unknown Redis command called from Lua script", UnknownCommand, "lacks INFO"),
            ("ERR This Redis command is not allowed from script", InScripts, "forbids INFO in scripts"),
        ] {
            let report = parse(&format!("refused:{reason}"));
            assert_eq!(
                (report.refusal, report.info.is_denied),
                (Some(refusal), refusal != InScripts),
                "{reason}"
            );
            assert_matches!(report.uptime, Uptime::Unavailable(text) if text.contains(advice), "{report:?}");
        }
    }

    #[test]
    fn malformed_or_placeholder_run_ids_are_rejected() {
        assert!(is_run_id(ID));
        for text in
            ["", "0", &ID[1..], &format!("{ID}0"), &"0".repeat(40), &"f".repeat(40), &ID.replace('0', "x")]
        {
            assert!(!is_run_id(text), "{text}");
        }
    }

    #[test]
    fn uptime_is_never_overestimated() {
        for (seconds, lower_bound) in [(0, 0), (1, 0), (2, 1), (100, 99)] {
            assert_eq!(uptime_from(Some(&seconds.to_string())), Uptime::AtLeast(s(lower_bound)), "{seconds}");
        }
        let set_back = parse("uptime_in_seconds:-5");
        assert_matches!(set_back.uptime, Uptime::Unreliable(_));
        let answer = parse("uptime_in_seconds:11");
        assert_eq!(answer.facts(answer.answered + s(5)).uptime, Uptime::AtLeast(s(15)));
        let longest = parse(&format!("uptime_in_seconds:{}", i64::MAX));
        assert!(longest.facts(longest.answered + s(5)).uptime.at_least() >= Some(s(u64::MAX / 2 - 1)));
    }

    #[test]
    fn server_version_role_and_sentinel_mode_are_recognized() {
        let valkey = parse("redis_version:7.2.4\nvalkey_version:9.1.2\nrole:slave\nmaster_replid2:12ab");
        assert_eq!(valkey.info.version.as_deref(), Some("valkey 9.1.2"));
        assert_eq!(valkey.info.role, Some(ServerRole::Replica));
        assert_eq!(valkey.info.was_promoted, Some(false), "a current replica has not been promoted");
        assert_eq!(parse("role:active-replica").info.role, Some(ServerRole::Replica));
        let promoted = parse("role:master\nmaster_replid2:12ab");
        assert_eq!(promoted.info.was_promoted, Some(true));
        let restarted = parse("role:master\nmaster_replid2:12ab\ntotal_net_repl_input_bytes:0");
        assert_eq!(
            restarted.info.was_promoted,
            Some(false),
            "restarting from a data file is not a promotion"
        );
        assert_eq!(parse("aof_enabled:1").info.is_persistent, Some(true));
        for (mode, expected) in
            [("redis_mode:sentinel", true), ("server_mode:sentinel", true), ("redis_mode:x", false)]
        {
            assert_eq!(parse(&format!("{mode}\r\nos:x")).is_sentinel, expected, "{mode}");
        }
    }
}
