//! `redlock run` when all goes well, and when the lock cannot be acquired.

use std::{fs, time::Duration};

use redlock_tests::server::{ReservedPort, Server, everywhere};
use rustix::process::Signal;

use crate::cli::process::{CommandLine, at_once, is_extended, soon};

mod tls;

const OTHER: &str = "ffffffffffffffffffffffffffffffff";

fn gone(servers: &[Server], key: &str) -> bool {
    servers.iter().all(|server| server.get(key).is_none())
}

#[test]
fn the_exit_code_of_the_command_is_passed_on_and_the_lock_is_gone_by_then() {
    let servers = Server::start_some(3);
    for (script, code) in
        [("true", 0), ("exit 3", 3), ("exit 255", 255), ("kill -9 $$", 137), ("kill -15 $$", 143)]
    {
        let ended = CommandLine::new(&servers, "run x").script(script).finish();
        assert_eq!((ended.code, ended.err.as_str(), ended.out.as_str()), (code, "", ""), "{script}");
        assert!(gone(&servers, "x"), "{script}");
    }
}

/// Without `EVAL`, only servers with `DELIFEQ` or `DELEX` grant the lock. All servers grant it in the other
/// cases.
#[test]
fn command_is_not_started_if_the_user_may_not_extend_the_lock() {
    let server = Server::start();
    for (denied, options) in
        [("-@scripting", ""), ("-@scripting", "--at-least 1h"), ("-pexpire", ""), ("-pttl", "")]
    {
        server.command::<()>(&["ACL", "SETUSER", "app", "reset", "on", ">secret", "~*", "+@all", denied]);
        let line = format!("run --node redis://app:secret@{} {options} x", server.address());
        let ended = CommandLine::bare(&line).script("echo ran").finish();
        assert_eq!((ended.code, ended.out.as_str()), (78, ""), "{denied} {options}: {}", ended.err);
        assert!(soon(|| server.get("x").is_none()), "{denied} {options}: the lock was not released");
    }
}

#[test]
fn all_nodes_hold_the_lock_while_the_command_runs_which_receives_the_holder_but_not_the_token() {
    let servers = Server::start_some(3);
    let script = "env >env; echo end >end; while [ ! -e go ]; do sleep 0.1; done";
    let line = CommandLine::new(&servers, "run --ttl 5s").arguments(["x", "a name"]);
    let mut process = line.script(script).start();
    process.wait_for("end");
    assert!(soon(|| servers.iter().all(|server| server.get("x").is_some())));
    let (variables, token) = (process.read("env"), servers[0].get("x").unwrap());
    assert!(["x", "a name"].iter().all(|name| everywhere(&servers, name, Some(&token))));
    assert!(servers[0].ttl("x").unwrap() <= Duration::from_secs(5));
    assert!(variables.contains("REDLOCK_RESOURCES=x\na name\n"), "{variables}");
    assert!(variables.contains("REDLOCK_TTL_MS=5000\n"), "{variables}");
    assert!(variables.contains(&format!("REDLOCK_HOLDER={}\n", &token[..8])), "{variables}");
    assert!(!variables.contains(&token[..9]), "{variables}");
    fs::write(process.path("go"), "").unwrap();
    assert_eq!(process.finish().code, 0);
    assert!(gone(&servers, "x") && gone(&servers, "a name"));
}

#[test]
fn the_command_receives_a_fencing_token_that_is_higher_each_time() {
    let servers = Server::start_some(3);
    let fence = |arguments: &str| {
        let line = CommandLine::new(&servers, arguments).variable("REDLOCK_FENCE", "of another lock");
        let ended = line.script("printf %s \"${REDLOCK_FENCE-none}\"").finish();
        assert_eq!((ended.code, ended.err.as_str()), (0, ""));
        ended.out
    };
    let [first, second] = [(); 2].map(|()| fence("run --fenced x y").parse::<u64>().unwrap());
    assert!(first < second, "{first}, {second}");
    assert_eq!(fence("run x"), "none");
    let ended = CommandLine::new(&servers, "run --fenced --verbose x").script("true").finish();
    assert!(ended.err.contains(", with the fencing token "), "{}", ended.err);
}

#[test]
fn standard_input_and_output_are_the_commands_own() {
    let servers = Server::start_some(3);
    let ended =
        CommandLine::new(&servers, "run --verbose x").input("in\n").script("cat; echo err >&2").finish();
    assert_eq!((ended.code, ended.out.as_str()), (0, "in\n"));
    let own: Vec<&str> = ended.err.lines().filter(|line| !line.starts_with("redlock: ")).collect();
    assert_eq!(own, ["err"]);
    for server in &servers {
        for verb in ["acquire: granted", "release: removed"] {
            let line = format!("redlock: {}: {verb}", server.address());
            assert!(ended.err.contains(&line), "{line} is not in\n{}", ended.err);
        }
    }
    assert!(ended.err.contains(r#"locked "x" in attempt 1"#), "{}", ended.err);
}

#[test]
fn nodes_are_named_by_options_or_listed_in_the_environment() {
    let servers = Server::start_some(3);
    let [a, b, c] = [0, 1, 2].map(|server: usize| servers[server].address());
    let seen = |line: CommandLine| {
        let mut process = line.script("echo go >go; while [ ! -e end ]; do sleep 0.1; done").start();
        process.wait_for("go");
        assert!(soon(|| servers.iter().all(|server| server.get("x").is_some())));
        fs::write(process.path("end"), "").unwrap();
        assert_eq!(process.finish().code, 0);
    };
    for list in [
        format!("{a},{b},{c}"),
        format!(" redis://{a}  {b}, redis://{c}\n"),
        // As files and templates have them.
        format!("{a}\r\n\r\n# another rack\r\n{b},\r\n{c} # the last, one\r\n"),
    ] {
        seen(CommandLine::bare("run x").variable("REDLOCK_NODES", &list));
    }
    let options = format!("run --node {a} --node={b} --node redis://{c}/0 x");
    seen(CommandLine::bare(&options).variable("REDLOCK_NODES", "127.0.0.1:1"));
}

#[test]
fn commands_under_the_same_lock_exclude_each_other() {
    let servers = Server::start_some(3);
    let shared = tempfile::TempDir::new().unwrap();
    let script = format!(
        "cd {}; mkdir held || {{ echo overlap; exit 9; }}; sleep 0.1; echo turn >>turns; rmdir held",
        shared.path().display()
    );
    let processes: Vec<_> = (0..5)
        .map(|_| CommandLine::new(&servers, "run --retry-delay 50ms x").script(&script).start())
        .collect();
    for process in processes {
        let ended = process.finish();
        assert_eq!(ended.code, 0, "{ended:?}");
    }
    assert_eq!(fs::read_to_string(shared.path().join("turns")).unwrap().lines().count(), 5);
    assert!(gone(&servers, "x"));
}

#[test]
fn a_lock_of_another_owner_is_reported_when_the_wait_is_over() {
    let servers = Server::start_some(3);
    for server in &servers {
        server.command::<()>(&["SET", "x", OTHER]);
    }
    let ms = Duration::from_millis;
    for (options, code, least) in [
        ("--no-wait", 75, ms(0)),
        ("--wait 0", 75, ms(0)),
        ("--wait 700ms", 75, ms(400)),
        ("-n -E 7", 7, ms(0)),
        ("-n -E 0", 0, ms(0)),
    ] {
        let ended = CommandLine::new(&servers, &format!("run {options} x")).script("echo ran").finish();
        assert_eq!((ended.code, ended.out.as_str()), (code, ""), "{options}");
        assert!(ended.err.contains(r#""x" is held by another client"#), "{}", ended.err);
        assert!(ended.took >= least && ended.took < ms(5_000), "{options}: {:?}", ended.took);
    }
    let ended = CommandLine::new(&servers, "run --quiet --no-wait x").script("echo ran").finish();
    assert_eq!((ended.code, ended.err.as_str()), (75, ""));
    assert!(everywhere(&servers, "x", Some(OTHER)));
}

/// As they save their data, or their network is cut, at the instant in which cron starts a job.
#[test]
fn a_run_that_does_not_wait_runs_all_the_same_when_servers_stand_still_for_a_moment() {
    let servers = Server::start_some(3);
    servers.iter().for_each(Server::pause);
    let process = CommandLine::new(&servers, "run --verbose --no-wait x").script("echo ran").start();
    assert!(soon(|| process.err().matches("no answer within").count() >= 2), "{}", process.err());
    servers.iter().for_each(Server::resume);
    let ended = process.finish();
    assert_eq!((ended.code, ended.out.as_str()), (0, "ran\n"), "{}", ended.err);
}

#[test]
fn a_run_within_a_run_of_the_same_name_is_reported() {
    let servers = Server::start_some(3);
    for within in [r#"exec "$@" -- "$@" -- echo ran"#, r#"exec "$@" -- "$1" run z -- "$@" -- echo ran"#] {
        let line = CommandLine::new(&servers, "run x y").within(within);
        waits_for_a_run_around_it(line, r#""x", "y""#);
    }

    // The environment of a run that is over, and a lock of another: later, it says who that is.
    servers.iter().for_each(|server| server.command::<()>(&["SET", "x", OTHER]));
    let line = CommandLine::new(&servers, "run x").variable("REDLOCK_HOLDERS", "00112233");
    let process = line.script("echo ran").start();
    assert!(soon(|| process.err().ends_with('\n')));
    assert!(process.err().starts_with("redlock: waiting: "), "{}", process.err());
}

/// A run within another one says once that this one holds what it waits for, and goes on waiting.
fn waits_for_a_run_around_it(line: CommandLine, held: &str) {
    let process = line.start();
    let line = format!(
        "redlock: deadlock: an enclosing `redlock run` already holds {held}; use another lock name\n"
    );
    assert!(soon(|| process.err().contains(&line)), "{}", process.err());
    process.signal(Signal::TERM);
    let ended = process.finish();
    assert_eq!((ended.code, ended.out.as_str()), (143, ""), "{}", ended.err);
    assert_eq!(ended.err.matches(&line).count(), 1, "{}", ended.err);
}

#[test]
fn a_run_that_waits_for_a_run_around_it_is_reported_whatever_they_lock() {
    let servers = Server::start_some(3);
    for (outer, inner, held) in [
        ("--shared a", "a", r#""a""#),
        ("--permits 1 b", "--permits 1 b", r#""b:permit:1""#),
        ("--any c", "--any c", r#""c""#),
    ] {
        let within = format!("exec \"$@\" run {outer} -- \"$@\" run {inner} -- echo ran");
        waits_for_a_run_around_it(CommandLine::new(&servers, "").within(&within), held);
    }
    // The second permit is free.
    let within = r#""$@" run --permits 2 d -- "$@" run --permits 2 d -- echo ran"#;
    let ended = CommandLine::new(&servers, "").within(within).finish();
    assert_eq!((ended.out.as_str(), ended.err.as_str()), ("ran\n", ""));
}

/// For seconds, as nobody wonders before.
#[test]
fn a_run_that_waits_for_long_says_once_who_holds_the_lock_unless_it_is_quiet() {
    let servers = Server::start_some(3);
    let mut holder =
        CommandLine::new(&servers, "run --note release-7 x").script("echo up >up; sleep 60").start();
    holder.wait_for("up");
    let run = |options: &str| {
        CommandLine::new(&servers, &format!("run {options} --wait 6s x")).script("true").start()
    };
    let (waiting, quiet) = (run(""), run("--quiet"));
    let (waiting, quiet) = (waiting.finish(), quiet.finish());
    let said: Vec<&str> = waiting.err.lines().filter(|line| line.contains("waiting: ")).collect();
    assert!(said.len() == 1 && said[0].starts_with("redlock: waiting: \"x\" is held by "), "{}", waiting.err);
    assert!(said[0].contains("release-7"), "{}", waiting.err);
    assert_eq!((quiet.code, quiet.err.as_str()), (75, ""));
}

#[test]
fn an_unbounded_wait_lasts_until_the_nodes_report_that_the_lock_is_free() {
    let servers = Server::start_some(3);
    servers.iter().for_each(|server| server.command::<()>(&["SET", "x", OTHER]));
    let process = CommandLine::new(&servers, "run --verbose --retry-delay 1h x").script("echo ran").start();
    assert!(soon(|| process.err().matches("acquire: refused").count() >= 2), "{}", process.err());
    servers.iter().for_each(|server| server.command::<()>(&["PEXPIRE", "x", "300"]));
    let ended = process.finish();
    assert_eq!((ended.code, ended.out.as_str()), (0, "ran\n"), "{}", ended.err);
}

#[test]
fn without_a_quorum_the_error_names_each_node() {
    let mut servers = Server::start_some(3);
    servers[1].kill();
    servers[2].kill();
    for options in ["-n", "--wait 500ms"] {
        let ended = CommandLine::new(&servers, &format!("run {options} x")).script("echo ran").finish();
        assert_eq!((ended.code, ended.out.as_str()), (69, ""), "{}", ended.err);
        assert!(servers.iter().all(|server| ended.err.contains(&server.address())), "{}", ended.err);
        assert!(ended.err.contains("Connection refused"), "{}", ended.err);
    }
    assert!(gone(&servers[..1], "x"));
}

#[test]
fn an_unbounded_wait_outlasts_an_outage_and_reports_it() {
    let mut servers = Server::start_some(3);
    servers[1].kill();
    servers[2].kill();
    let mut process = CommandLine::new(&servers, "run x").script("echo ran").start();
    assert!(soon(|| process.err().contains("no quorum of servers is available")));
    assert!(!process.has_ended());
    servers[1].restart();
    let ended = process.finish();
    assert_eq!((ended.code, ended.out.as_str()), (0, "ran\n"), "{}", ended.err);
    assert_eq!(ended.err.matches("no quorum").count(), 1, "{}", ended.err);
}

#[test]
fn servers_that_close_idle_connections_are_well() {
    // With one such server, a minority would not work.
    at_once([3, 1], |closing| {
        let mut servers = Server::start_some_with(closing, &["--timeout", "1"]);
        servers.extend(Server::start_some(3 - closing));
        let script = "while [ ! -e go ]; do sleep 0.1; done";
        let mut process = CommandLine::new(&servers, "run --verbose --ttl 6s x").script(script).start();
        let closed = || process.err().matches("extend: indeterminate: connection failed").count();
        assert!(soon(|| closed() >= 2 * closing), "{}", process.err());
        // Until the server has closed the connection for the release, too.
        assert!(soon(|| servers[0].clients().is_empty()), "{}", process.err());
        fs::write(process.path("go"), "").unwrap();
        let ended = process.wait();
        assert_eq!(ended.code, 0, "{}", ended.err);
        assert!(
            !ended.err.contains(" of servers is available") && !ended.err.contains("minority"),
            "{}",
            ended.err
        );
    });
}

#[test]
fn nodes_that_refuse_writes_are_reported_once_and_once_more_when_they_accept_them() {
    let primary = ReservedPort::new();
    let port = primary.number().to_string();
    let cases = [
        ("OOM", ["CONFIG", "SET", "maxmemory", "1"], ["CONFIG", "SET", "maxmemory", "0"]),
        (
            "NOREPLICAS",
            ["CONFIG", "SET", "min-replicas-to-write", "1"],
            ["CONFIG", "SET", "min-replicas-to-write", "0"],
        ),
        ("READONLY", ["REPLICAOF", "127.0.0.1", &port, ""], ["REPLICAOF", "NO", "ONE", ""]),
    ];
    at_once(cases, |(error, refuse, accept)| {
        let servers = Server::start_some(3);
        let tell = |words: [&str; 4]| {
            let words = words.into_iter().filter(|word| !word.is_empty()).collect::<Vec<_>>();
            servers[1..].iter().for_each(|server| server.command::<()>(&words));
        };
        tell(refuse);
        let mut process = CommandLine::new(&servers, "run x").script("echo ran").start();
        assert!(
            soon(|| process.err().contains("no quorum of servers is available")),
            "{error}: {}",
            process.err()
        );
        let reported = servers[0].calls("set");
        assert!(soon(|| servers[0].calls("set") >= reported + 4), "{error}: it does not try again");
        assert!(!process.has_ended() && process.err().lines().count() == 1, "{}", process.err());
        assert!(process.err().contains(error), "{}", process.err());
        tell(accept);
        let ended = process.wait();
        assert_eq!((ended.code, ended.out.as_str()), (0, "ran\n"), "{}", ended.err);
        // One of the two accepts them first, and the lock may be had before the other does: that is reported,
        // too.
        let again = "\nredlock: a quorum of servers is available again\n";
        assert_eq!(ended.err.matches("no quorum of servers is available").count(), 1, "{}", ended.err);
        assert_eq!(ended.err.matches(again).count(), 1, "{}", ended.err);
    });
}

/// The same for a node that rejects, and for one that does not reply before the command ends.
#[test]
fn an_unhealthy_minority_is_one_warning_per_run_and_none_when_quiet() {
    at_once(["killed", "rejects", "silent", "killed while the command runs"], |fault| {
        let mut servers = Server::start_some(3);
        let name = servers[1].address();
        match fault {
            "killed" => servers[1].kill(),
            "rejects" => servers[1].command::<()>(&["CONFIG", "SET", "requirepass", "open-sesame"]),
            "silent" => servers[1].pause(),
            _ => {}
        }
        // Long enough for an extension.
        let script = "echo up >up; while [ ! -e go ]; do sleep 0.1; done; sleep 4; exit 5";
        let start = |(options, name)| {
            let line = CommandLine::new(&servers, &format!("run --ttl 6s {options} {name}"));
            (options, line.script(script).start())
        };
        let mut runs = [("", "x"), ("--verbose", "y"), ("--quiet", "z")].map(start);
        runs.iter_mut().for_each(|(_, process)| drop(process.wait_for("up")));
        if fault.contains("while") {
            servers[1].kill();
        }
        runs.iter().for_each(|(_, process)| fs::write(process.path("go"), "").unwrap());
        for (options, process) in runs {
            let ended = process.finish();
            let warnings = ended
                .err
                .lines()
                .filter(|line| line.contains("a minority of the servers"))
                .collect::<Vec<_>>();
            let context = format!("{fault}, {options}: {}", ended.err);
            assert_eq!((ended.code, ended.out.as_str()), (5, ""), "{context}");
            assert_eq!(warnings.len(), usize::from(options != "--quiet"), "{context}");
            assert!(
                warnings.iter().all(|line| line.starts_with("redlock: ") && line.contains(&name)),
                "{context}"
            );
            assert!(options == "--verbose" || ended.err.lines().count() == warnings.len(), "{context}");
        }
        if fault == "silent" {
            servers[1].resume();
        }
    });
}

#[test]
fn a_silent_minority_is_reported_although_the_command_ends_at_once() {
    let servers = Server::start_some(3);
    servers[1].pause();
    let ended = CommandLine::new(&servers, "run x").script("exit 5").finish();
    servers[1].resume();
    assert_eq!(ended.code, 5, "{}", ended.err);
    let line =
        format!("redlock: a minority of the servers is failing ({}: no answer yet); ", servers[1].address());
    assert!(ended.err.starts_with(&line) && ended.err.lines().count() == 1, "{}", ended.err);
}

#[test]
fn a_wrong_password_is_rejected_at_once_and_no_password_is_ever_printed() {
    let servers = [(); 3].map(|()| Server::start_with_password("open-sesame"));
    let nodes = |password: &str| {
        let urls = servers.iter().map(|server| format!("redis://:{password}@{}", server.address()));
        urls.collect::<Vec<_>>().join(",")
    };
    let line = |password| {
        CommandLine::bare("run --verbose x").variable("REDLOCK_NODES", &nodes(password)).script("echo ran")
    };
    let ended = line("wrong-guess").finish();
    assert_eq!((ended.code, ended.out.as_str()), (78, ""), "{}", ended.err);
    assert!(!ended.err.contains("wrong-guess"), "{}", ended.err);
    let ended = line("open-sesame").finish();
    assert_eq!((ended.code, ended.out.as_str()), (0, "ran\n"), "{}", ended.err);
    assert!(!ended.err.contains("open-sesame"), "{}", ended.err);
}

#[test]
fn a_command_that_cannot_run_leaves_no_lock() {
    let servers = Server::start_some(3);
    for (command, code) in [("./missing", 127), ("./plain", 126)] {
        let line = CommandLine::new(&servers, "run x").within("echo data >plain; \"$@\" -- $COMMAND");
        let ended = line.variable("COMMAND", command).finish();
        assert_eq!(ended.code, code, "{}", ended.err);
        assert!(ended.err.contains(&format!("cannot run {command}: ")), "{}", ended.err);
        assert!(gone(&servers, "x"));
    }
}

#[test]
fn names_that_are_too_long_for_the_environment_are_left_out_with_a_warning() {
    let servers = Server::start_some(3);
    let names = (0..7_000).map(|number| format!("a-name-that-is-a-little-longer-{number}"));
    let line = CommandLine::new(&servers, "run").variable("REDLOCK_RESOURCES", "inherited").arguments(names);
    let ended = line.script("echo ${REDLOCK_RESOURCES-none} $REDLOCK_TTL_MS").finish();
    assert_eq!((ended.code, ended.out.as_str()), (0, "none 30000\n"), "{}", ended.err);
    assert_eq!(ended.err.matches("REDLOCK_RESOURCES is not set").count(), 1, "{}", ended.err);
}

#[test]
fn a_command_runs_no_longer_than_at_most() {
    let servers = Server::start_some(3);
    let ended = CommandLine::new(&servers, "run --ttl 6s --at-most 500ms x").script("sleep 20").finish();
    assert_eq!(ended.code, 124, "{}", ended.err);
    assert!(ended.err.contains("the --at-most time limit was reached"), "{}", ended.err);
    assert!((500..10_000).contains(&ended.took.as_millis()), "{:?}", ended.took);
    assert!(gone(&servers, "x"));
}

#[test]
fn after_at_most_the_command_has_as_long_to_end_as_kill_after_says() {
    let servers = Server::start_some(3);
    let script = "trap 'while [ ! -e go ]; do sleep 0.1; done; echo stored >state; exit 1' TERM; echo up >up; \
                  while :; do sleep 0.1; done";
    let line = CommandLine::new(&servers, "run --ttl 6s --at-most 3s --kill-after 1m x");
    let mut process = line.script(script).start();
    process.wait_for("up");
    assert!(soon(|| process.err().contains("the --at-most time limit was reached")));
    assert!(is_extended(&servers[0]) && is_extended(&servers[0]), "{}", process.err());
    fs::write(process.path("go"), "").unwrap();
    let ended = process.wait();
    assert_eq!((ended.code, process.read("state").as_str()), (124, "stored\n"), "{}", ended.err);
    assert_eq!(ended.err.matches("--at-most").count(), 1, "{}", ended.err);
    assert!(gone(&servers, "x"));
}

/// As on a host where the jobs of cron pile up.
#[test]
fn a_limit_of_processes_is_one_line_and_leaves_no_lock_in_own_pid_namespace() {
    let servers = Server::start_some(3);
    at_once(1..=12, |limit| {
        let user = 23_400 + limit;
        let within = format!(
            "chmod 777 .; exec unshare --pid --fork --kill-child --mount-proc \
             setpriv --reuid {user} --clear-groups prlimit --nproc={limit} \"$@\""
        );
        let line = CommandLine::new(&servers, &format!("run x{limit}")).within(&within);
        let ended = line.script("true").finish();
        let lines = ended.err.lines().count();
        assert!((ended.code, lines) == (0, 0) || (ended.code, lines) == (71, 1), "{limit}: {ended:?}");
        assert!(soon(|| gone(&servers, &format!("x{limit}"))), "{limit}: {ended:?}");
    });
}
