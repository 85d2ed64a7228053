//! Tests `redlock run` in normal operation, and when it cannot acquire the lock. The tests run shell scripts
//! under locks on real servers. They check the exit code, the command's environment, the messages on standard
//! error and the keys on the servers.

use std::{fs, time::Duration};

use redlock_tests::harness::{
    proxy::{AfterDrop, Proxy},
    server::{ReservedPort, Server, everywhere},
};
use rustix::process::Signal;

use crate::cli::process::{
    CommandLine, Process, in_parallel, is_extended_for, is_released, is_removed_soon, reports_stall, soon,
};

pub(super) mod tls;

/// A lock token that stands for another client.
const OTHER_TOKEN: &str = "ffffffffffffffffffffffffffffffff";

#[test]
fn exit_code_is_passed_on_and_the_lock_is_released() {
    let servers = Server::start_some(3);
    let mut silent_runs = 0;
    for (script, code) in
        [("true", 0), ("exit 3", 3), ("exit 255", 255), ("kill -9 $$", 137), ("kill -15 $$", 143)]
    {
        let ended = CommandLine::new(&servers, "run x").script(script).finish();
        assert_eq!((ended.code, ended.err.as_str(), ended.out.as_str()), (code, "", ""), "{script}");
        assert!(is_released(&servers, "x"), "{script}");
        silent_runs += usize::from(ended.full_err.is_empty());
    }
    assert!(silent_runs > 0, "every run warned about a slow server");
}

/// A user who may not run scripts can acquire the lock only on servers that support `DELIFEQ` or `DELEX`. In
/// the other cases, every server version grants the lock, and only the extension fails.
#[test]
fn command_is_not_started_if_the_user_may_not_extend_the_lock() {
    let server = Server::start();
    for (denied, options) in
        [("-@scripting", ""), ("-@scripting", "--at-least 1h"), ("-pexpire", ""), ("-pttl", "")]
    {
        server.command::<()>(&["ACL", "SETUSER", "app", "reset", "on", ">secret", "~*", "+@all", denied]);
        let line = format!("run --node redis://app:secret@{} {options} x", server.address());
        let ended = CommandLine::without_nodes(&line).script("echo ran").finish();
        assert_eq!((ended.code, ended.out.as_str()), (78, ""), "{denied} {options}: {}", ended.err);
        assert!(soon(|| server.get("x").is_none()), "{denied} {options}: the lock was not released");
    }
}

#[test]
fn command_runs_under_the_lock_and_sees_only_a_prefix_of_the_lock_token() {
    let servers = Server::start_some(3);
    let script = "env >env; echo end >end; while [ ! -e go ]; do sleep 0.1; done";
    let line = CommandLine::new(&servers, "run --all --ttl 20s").arguments(["x", "a name"]);
    let mut process = line.script(script).start();
    process.wait_for("end");
    assert!(soon(|| servers.iter().all(|server| server.get("x").is_some())));
    let (variables, token) = (process.read("env"), servers[0].get("x").unwrap());
    assert!(["x", "a name"].iter().all(|name| everywhere(&servers, name, Some(&token))));
    assert!(servers[0].ttl("x").unwrap() <= Duration::from_secs(20));
    assert!(variables.contains("REDLOCK_RESOURCES=x\na name\n"), "{variables}");
    assert!(variables.contains("REDLOCK_TTL_MS=20000\n"), "{variables}");
    assert!(variables.contains(&format!("REDLOCK_HOLDER={}\n", &token[..8])), "{variables}");
    assert!(!variables.contains(&token[..9]), "{variables}");
    fs::write(process.path("go"), "").unwrap();
    assert_eq!(process.finish().code, 0);
    assert!(is_released(&servers, "x") && is_released(&servers, "a name"));
}

#[test]
fn fenced_command_receives_increasing_fencing_tokens() {
    let servers = Server::start_some(3);
    let fencing_token = |arguments: &str| {
        let line = CommandLine::new(&servers, arguments).variable("REDLOCK_FENCE", "of another lock");
        let ended = line.script("printf %s \"${REDLOCK_FENCE-none}\"").finish();
        assert_eq!((ended.code, ended.err.as_str()), (0, ""));
        ended.out
    };
    let [first, second] = [(); 2].map(|()| fencing_token("run --all --fenced x y").parse::<u64>().unwrap());
    assert!(first < second, "{first}, {second}");
    assert_eq!(fencing_token("run x"), "none");
    let ended = CommandLine::new(&servers, "run --fenced --verbose x").script("true").finish();
    assert!(ended.err.contains(", with the fencing token "), "{}", ended.err);
}

#[test]
fn command_inherits_standard_input_output_and_error() {
    let servers = Server::start_some(3);
    let ended = CommandLine::new(&servers, "run --verbose --ttl 1m x")
        .input("in\n")
        .script("cat; echo err >&2")
        .finish();
    assert_eq!((ended.code, ended.out.as_str()), (0, "in\n"));
    let command_stderr: Vec<&str> = ended.err.lines().filter(|line| !line.starts_with("redlock: ")).collect();
    assert_eq!(command_stderr, ["err"]);
    // `redlock` may exit before the slowest server has replied.
    for verb in ["acquire: granted", "release: removed"] {
        let lines = servers.iter().map(|server| format!("redlock: {}: {verb}", server.address()));
        assert!(lines.filter(|line| ended.err.contains(line)).count() >= 2, "{verb}: {}", ended.err);
    }
    assert!(ended.err.contains(r#"locked "x" in attempt 1"#), "{}", ended.err);
}

#[test]
fn nodes_come_from_options_or_the_environment() {
    let servers = Server::start_some(3);
    let [a, b, c] = [0, 1, 2].map(|server: usize| servers[server].address());
    let assert_locks_all_servers = |line: CommandLine| {
        let mut process = line.script("echo go >go; while [ ! -e end ]; do sleep 0.1; done").start();
        process.wait_for("go");
        assert!(soon(|| servers.iter().all(|server| server.get("x").is_some())));
        fs::write(process.path("end"), "").unwrap();
        assert_eq!(process.finish().code, 0);
    };
    for list in [
        format!("{a},{b},{c}"),
        format!(" redis://{a}  {b}, redis://{c}\n"),
        // A list from a configuration file may contain CRLF line endings, blank lines and comments.
        format!("{a}\r\n\r\n# another rack\r\n{b},\r\n{c} # the last, one\r\n"),
    ] {
        assert_locks_all_servers(CommandLine::without_nodes("run x").variable("REDLOCK_NODES", &list));
    }
    let options = format!("run --node {a} --node={b} --node redis://{c}/0 x");
    assert_locks_all_servers(CommandLine::without_nodes(&options).variable("REDLOCK_NODES", "127.0.0.1:1"));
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
    assert!(is_released(&servers, "x"));
}

#[test]
fn run_exits_with_75_by_default_if_another_client_keeps_holding_the_lock() {
    let cases = [
        ("--no-wait", 75),
        ("--wait 0", 75),
        ("--wait 700ms --retry-delay 200ms", 75),
        ("-n -E 7", 7),
        ("-n -E 0", 0),
        ("--quiet --no-wait", 75),
    ];
    in_parallel(cases, |(options, code)| {
        let servers = Server::start_some(3);
        for server in &servers {
            server.command::<()>(&["PSETEX", "x", "600000", OTHER_TOKEN]);
        }
        // The long TTL gives a long node timeout, so a busy machine causes no retry.
        let line = CommandLine::new(&servers, &format!("run --ttl 10m {options} x"));
        let ended = line.script("echo ran").finish();
        assert_eq!((ended.code, ended.out.as_str()), (code, ""), "{options}");
        if options.contains("--quiet") {
            assert_eq!(ended.err, "");
        } else {
            assert!(ended.err.contains(r#""x" is held by another client"#), "{}", ended.err);
        }
        let attempts = servers.iter().map(|server| server.calls("set")).max().unwrap();
        if options.contains("700ms") {
            assert!(ended.took >= Duration::from_millis(400), "{:?}", ended.took);
            // The shortest delay between two attempts is 100 ms, so the wait has room for about eight.
            assert!(attempts <= 10, "{attempts} attempts");
        } else {
            assert_eq!(attempts, 1, "{options}");
        }
        assert!(everywhere(&servers, "x", Some(OTHER_TOKEN)));
    });
}

/// Servers may stall briefly just when cron starts a job, for example while they save their data or during a
/// network partition. `--no-wait` only means not to wait for another holder, so the job must still run.
#[test]
fn no_wait_option_tolerates_briefly_unresponsive_servers() {
    let servers = Server::start_some(3);
    servers.iter().for_each(Server::pause);
    let process = CommandLine::new(&servers, "run --verbose --no-wait x").script("echo ran").start();
    assert!(soon(|| process.err().matches("no answer within").count() >= 2), "{}", process.err());
    servers.iter().for_each(Server::resume);
    let ended = process.finish();
    assert_eq!((ended.code, ended.out.as_str()), (0, "ran\n"), "{}", ended.err);
}

/// The server executes an attempt whose reply is lost. An ACL forbids deletion at first, so the leftover key
/// blocks the next attempts. Exit code 75 would tell cron that another machine runs the job.
#[test]
fn no_wait_option_runs_the_job_after_a_lost_reply() {
    let server = Server::start();
    server.command::<()>(&["ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all", "-del"]);
    if let Some(command) = server.native_release_command() {
        server.command::<()>(&["ACL", "SETUSER", "app", &format!("-{command}")]);
    }
    let proxy = Proxy::to(&server);
    proxy.drop_replies("nightly", usize::MAX, AfterDrop::Cut);
    let line =
        format!("run --verbose --no-wait --node redis://app:secret@127.0.0.1:{} nightly", proxy.port());
    let process = CommandLine::without_nodes(&line).script("echo ran").start();
    assert!(
        soon(|| server.get("nightly").is_some() && process.err().contains("release: ")),
        "{}",
        process.err()
    );
    proxy.drop_replies("nightly", 0, AfterDrop::Cut);
    assert!(soon(|| process.err().contains("acquire: held")), "{}", process.err());
    server.command::<()>(&["ACL", "SETUSER", "app", "+@all"]);
    server.command::<()>(&["DEL", "nightly"]);
    let ended = process.finish();
    assert_eq!((ended.code, ended.out.as_str()), (0, "ran\n"), "{}", ended.err);
}

#[test]
fn nested_run_that_needs_the_locks_of_the_outer_run_reports_a_deadlock() {
    let servers = Server::start_some(1);
    for wrapper in [r#"exec "$@" -- "$@" -- echo ran"#, r#"exec "$@" -- "$1" run z -- "$@" -- echo ran"#] {
        let line = CommandLine::new(&servers, "run --all x y").wrapped_in(wrapper);
        assert_reports_deadlock(line.start(), r#""x", "y""#);
    }

    // Here `REDLOCK_HOLDERS` names a run that has ended, and an unrelated client holds the lock. That is not
    // a deadlock, so `redlock` prints only its usual message about waiting.
    servers.iter().for_each(|server| server.command::<()>(&["SET", "x", OTHER_TOKEN]));
    let line = CommandLine::new(&servers, "run x").variable("REDLOCK_HOLDERS", "00112233");
    let process = line.script("echo ran").start();
    assert!(soon(|| process.err().ends_with('\n')));
    assert!(process.err().starts_with("redlock: waiting: "), "{}", process.err());
}

#[test]
fn nested_run_reports_a_deadlock_on_three_servers_even_if_the_first_is_down() {
    for down in [0, 1] {
        let mut servers = Server::start_some(3);
        servers[..down].iter_mut().for_each(Server::kill);
        let wrapper =
            r#"exec "$@" -- sh -c 'while [ ! -e go ]; do sleep 0.1; done; exec "$@" -- echo ran' sh "$@""#;
        let process = CommandLine::new(&servers, "run x").wrapped_in(wrapper).start();
        // The outer run starts its command as soon as a quorum has replied, so wait for the last server.
        assert!(soon(|| servers[down..].iter().all(|server| server.get("x").is_some())), "{}", process.err());
        fs::write(process.path("go"), "").unwrap();
        assert_reports_deadlock(process, r#""x""#);
    }
}

#[test]
fn quiet_nested_run_that_does_not_wait_reports_only_a_deadlock() {
    let servers = Server::start_some(1);
    servers[0].command::<()>(&["SET", "other", OTHER_TOKEN, "PX", "600000"]);
    let deadlock = "redlock: deadlock: an enclosing `redlock run` already holds ";
    for (outer, inner, is_deadlock) in [
        ("a", "a", true),
        ("--shared b", "b", true),
        ("--permits 1 c", "--permits 1 c", true),
        ("d", "other", false),
    ] {
        let options = "--no-wait --quiet --conflict-exit-code 0";
        let wrapper = format!(r#""$@" run {outer} -- "$@" run {options} {inner} -- echo ran"#);
        let ended = CommandLine::new(&servers, "").wrapped_in(&wrapper).finish();
        assert_eq!((ended.code, ended.out.as_str()), (0, ""), "{}", ended.err);
        assert_eq!(ended.err.contains(deadlock), is_deadlock, "{inner}: {}", ended.err);
    }
}

/// Asserts that the inner run in `process` reports exactly once that an enclosing run holds the locks `held`.
/// The inner run must keep waiting until it receives SIGTERM.
fn assert_reports_deadlock(process: Process, held: &str) {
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
fn nested_run_reports_a_deadlock_on_read_locks_semaphores_and_resource_pools() {
    let servers = Server::start_some(1);
    for (outer, inner, held) in [
        ("--shared a", "a", r#""a""#),
        ("--permits 1 b", "--permits 1 b", r#""b:permit:1""#),
        ("--any c", "--any c", r#""c""#),
    ] {
        let wrapper = format!("exec \"$@\" run {outer} -- \"$@\" run {inner} -- echo ran");
        assert_reports_deadlock(CommandLine::new(&servers, "").wrapped_in(&wrapper).start(), held);
    }
    // With two permits there is no deadlock, because the inner run can acquire the second permit.
    let wrapper = r#""$@" run --permits 2 d -- "$@" run --permits 2 d -- echo ran"#;
    let ended = CommandLine::new(&servers, "").wrapped_in(wrapper).finish();
    assert_eq!((ended.out.as_str(), ended.err.as_str()), ("ran\n", ""));
}

/// `redlock` names the holder only after waiting for 5 s, because a shorter wait needs no explanation.
#[test]
fn lock_holder_is_printed_once_during_a_long_wait_except_in_quiet_mode() {
    let servers = Server::start_some(1);
    let mut holder =
        CommandLine::new(&servers, "run --note release-7 x").script("echo up >up; sleep 60").start();
    holder.wait_for("up");
    let run = |options: &str| CommandLine::new(&servers, &format!("run {options} x")).script("true").start();
    let (waiting, quiet) = (run(""), run("--quiet --wait 6s").finish());
    assert!(soon(|| waiting.err().contains("waiting: ")), "{}", waiting.err());
    waiting.signal(Signal::TERM);
    let waiting = waiting.finish();
    let messages: Vec<&str> = waiting.err.lines().filter(|line| line.contains("waiting: ")).collect();
    assert!(
        messages.len() == 1 && messages[0].starts_with("redlock: waiting: \"x\" is held by "),
        "{}",
        waiting.err
    );
    assert!(messages[0].contains("release-7"), "{}", waiting.err);
    assert_eq!((quiet.code, quiet.err.as_str()), (75, ""));
}

#[test]
fn waiting_run_starts_when_the_lock_expires_despite_a_long_retry_delay() {
    let servers = Server::start_some(3);
    servers.iter().for_each(|server| server.command::<()>(&["SET", "x", OTHER_TOKEN]));
    let process = CommandLine::new(&servers, "run --verbose --retry-delay 1h x").script("echo ran").start();
    assert!(soon(|| process.err().matches("acquire: held").count() >= 2), "{}", process.err());
    servers.iter().for_each(|server| server.command::<()>(&["PEXPIRE", "x", "300"]));
    let ended = process.finish();
    assert_eq!((ended.code, ended.out.as_str()), (0, "ran\n"), "{}", ended.err);
}

#[test]
fn no_quorum_error_names_each_node() {
    let mut servers = Server::start_some(3);
    servers[1].kill();
    servers[2].kill();
    for options in ["-n", "--wait 500ms"] {
        let ended = CommandLine::new(&servers, &format!("run {options} x")).script("echo ran").finish();
        assert_eq!((ended.code, ended.out.as_str()), (69, ""), "{}", ended.err);
        assert!(servers.iter().all(|server| ended.err.contains(&server.address())), "{}", ended.err);
        assert!(ended.err.contains("Connection refused"), "{}", ended.err);
    }
    assert!(is_removed_soon(&servers[0], "x"));
}

#[test]
fn waiting_run_survives_an_outage_and_reports_it_once() {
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
fn closed_idle_connections_are_not_reported_as_failures() {
    // Try three such servers and one. If `redlock` took a closed connection for a failure, it would report a
    // lost quorum in the first case, and a failing minority in the second.
    in_parallel([3, 1], |closing| {
        let mut servers = Server::start_some_with(closing, &["--timeout", "1"]);
        servers.extend(Server::start_some(3 - closing));
        let script = "while [ ! -e go ]; do sleep 0.1; done";
        // With this TTL, a connection is idle for 2 to 3 s between extensions.
        let line = CommandLine::new(&servers, "run --verbose --ttl 30s x");
        let mut process = line.script(script).start();
        let closed = || process.err().matches("extend: no usable reply: connection failed").count();
        assert!(soon(|| closed() >= 2 * closing), "{}", process.err());
        // Wait until the server has closed the connection again, so that the release must reconnect too.
        assert!(soon(|| servers[0].clients().is_empty()), "{}", process.err());
        fs::write(process.path("go"), "").unwrap();
        let ended = process.wait();
        assert_eq!(ended.code, 0, "{}", ended.full_err);
        let mut removals = 0;
        // A timeout is a real failure, so it justifies the warnings that follow it.
        for line in ended.full_err.lines().take_while(|line| !line.contains("no answer")) {
            removals += usize::from(line.contains("release: removed"));
            // After a quorum has released the lock, `redlock` waits only briefly for the last server. It is
            // right to warn if that server has not replied by then.
            let is_last_release_pending = removals == 2;
            let is_warning = line.contains(" of servers is available")
                || line.contains("minority") && !is_last_release_pending;
            assert!(!is_warning, "{}", ended.full_err);
        }
    });
}

#[test]
fn nodes_that_refuse_writes_are_reported_once_and_again_on_recovery() {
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
    in_parallel(cases, |(error, refuse, accept)| {
        let servers = Server::start_some(3);
        let send_to_majority = |words: [&str; 4]| {
            let words = words.into_iter().filter(|word| !word.is_empty()).collect::<Vec<_>>();
            servers[1..].iter().for_each(|server| server.command::<()>(&words));
        };
        send_to_majority(refuse);
        let mut process = CommandLine::new(&servers, "run x").script("echo ran").start();
        assert!(
            soon(|| process.err().contains("no quorum of servers is available")),
            "{error}: {}",
            process.err()
        );
        let attempts_before = servers[0].calls("set");
        assert!(soon(|| servers[0].calls("set") >= attempts_before + 4), "{error}: redlock did not retry");
        assert!(!process.has_ended() && process.err().lines().count() == 1, "{}", process.err());
        assert!(process.err().contains(error), "{}", process.err());
        send_to_majority(accept);
        let ended = process.wait();
        assert_eq!((ended.code, ended.out.as_str()), (0, "ran\n"), "{}", ended.err);
        // One server accepts writes before the other, so `redlock` may also warn about a failing minority.
        // The test therefore counts these two messages instead of comparing the whole output.
        let recovery_message = "\nredlock: a quorum of servers is available again\n";
        assert_eq!(ended.err.matches("no quorum of servers is available").count(), 1, "{}", ended.err);
        assert_eq!(ended.err.matches(recovery_message).count(), 1, "{}", ended.err);
    });
}

/// The warning is the same whether the server is down, rejects requests, or never replies. `--quiet`
/// suppresses the warning.
#[test]
fn failing_minority_causes_one_warning_per_run() {
    in_parallel(["killed", "rejects", "silent", "killed while the command runs"], |fault| {
        let mut servers = Server::start_some(3);
        let name = servers[1].address();
        match fault {
            "killed" => servers[1].kill(),
            "rejects" => servers[1].command::<()>(&["CONFIG", "SET", "requirepass", "open-sesame"]),
            "silent" => servers[1].pause(),
            _ => {}
        }
        let script = "echo up >up; while [ ! -e go ]; do sleep 0.1; done; exit 5";
        let start = |(options, name)| {
            let line =
                CommandLine::new(&servers, &format!("run --ttl 6s --kill-after 100ms {options} {name}"));
            (options, line.script(script).start())
        };
        let mut runs = [("", "x"), ("--verbose", "y"), ("--quiet", "z")].map(start);
        runs.iter_mut().for_each(|(_, process)| drop(process.wait_for("up")));
        if fault.contains("while") {
            servers[1].kill();
        }
        for (_, process) in &runs[..2] {
            assert!(soon(|| process.err().contains("a minority of")), "{fault}: {}", process.err());
        }
        runs.iter().for_each(|(_, process)| fs::write(process.path("go"), "").unwrap());
        for (options, process) in runs {
            let ended = process.finish();
            let warnings = ended
                .full_err
                .lines()
                .filter(|line| line.contains("a minority of the servers"))
                .collect::<Vec<_>>();
            let context = format!("{fault}, {options}: {}", ended.full_err);
            assert_eq!((ended.code, ended.out.as_str()), (5, ""), "{context}");
            assert_eq!(warnings.len(), usize::from(options != "--quiet"), "{context}");
            if reports_stall(&ended.full_err, [&servers[0], &servers[2]]) {
                continue;
            }
            assert!(
                warnings.iter().all(|line| line.starts_with("redlock: ") && line.contains(&name)),
                "{context}"
            );
            assert!(options == "--verbose" || ended.full_err.lines().count() == warnings.len(), "{context}");
        }
        if fault == "silent" {
            servers[1].resume();
        }
    });
}

#[test]
fn unresponsive_minority_is_reported_even_if_the_command_exits_at_once() {
    let servers = Server::start_some(3);
    servers[1].pause();
    let ended = CommandLine::new(&servers, "run --ttl 1m x").script("exit 5").finish();
    servers[1].resume();
    assert_eq!(ended.code, 5, "{}", ended.full_err);
    let line = format!("redlock: a minority of the servers is failing ({}: ", servers[1].address());
    // The reason is "no answer yet", or "no answer within" if the run took longer than the node timeout.
    assert!(ended.full_err.contains("no answer"), "{}", ended.full_err);
    assert!(ended.full_err.starts_with(&line) && ended.full_err.lines().count() == 1, "{}", ended.full_err);
}

#[test]
fn wrong_password_fails_at_once_and_passwords_are_never_printed() {
    let servers = [(); 3].map(|()| Server::start_with_password("open-sesame"));
    let nodes = |password: &str| {
        let urls = servers.iter().map(|server| format!("redis://:{password}@{}", server.address()));
        urls.collect::<Vec<_>>().join(",")
    };
    let line = |password| {
        CommandLine::without_nodes("run --verbose x")
            .variable("REDLOCK_NODES", &nodes(password))
            .script("echo ran")
    };
    let ended = line("wrong-guess").finish();
    assert_eq!((ended.code, ended.out.as_str()), (78, ""), "{}", ended.err);
    assert!(!ended.err.contains("wrong-guess"), "{}", ended.err);
    let ended = line("open-sesame").finish();
    assert_eq!((ended.code, ended.out.as_str()), (0, "ran\n"), "{}", ended.err);
    assert!(!ended.err.contains("open-sesame"), "{}", ended.err);
}

#[test]
fn lock_is_released_if_the_command_cannot_start() {
    let servers = Server::start_some(3);
    for (command, code) in [("./missing", 127), ("./plain", 126)] {
        let line = CommandLine::new(&servers, "run x").wrapped_in("echo data >plain; \"$@\" -- $COMMAND");
        let ended = line.variable("COMMAND", command).finish();
        assert_eq!(ended.code, code, "{}", ended.err);
        assert!(ended.err.contains(&format!("cannot run {command}: ")), "{}", ended.err);
        assert!(is_released(&servers, "x"));
    }
}

/// `redlock` warns once that `REDLOCK_RESOURCES` is not set.
#[test]
fn environment_variable_with_the_lock_names_is_omitted_if_it_is_too_long() {
    let servers = Server::start_some(3);
    let names = (0..7_000).map(|number| format!("a-name-that-is-a-little-longer-{number}"));
    let line =
        CommandLine::new(&servers, "run --all").variable("REDLOCK_RESOURCES", "inherited").arguments(names);
    let ended = line.script("echo ${REDLOCK_RESOURCES-none} $REDLOCK_TTL_MS").finish();
    assert_eq!((ended.code, ended.out.as_str()), (0, "none 30000\n"), "{}", ended.err);
    assert_eq!(ended.err.matches("REDLOCK_RESOURCES is not set").count(), 1, "{}", ended.err);
}

#[test]
fn command_that_exceeds_its_time_limit_is_stopped_with_exit_code_124() {
    let servers = Server::start_some(3);
    let ended = CommandLine::new(&servers, "run --at-most 500ms x").script("sleep 60 && echo ran").finish();
    assert_eq!((ended.code, ended.out.as_str()), (124, ""), "{}", ended.err);
    assert!(ended.err.contains("the --at-most time limit was reached"), "{}", ended.err);
    assert!(ended.took.as_millis() >= 500, "{:?}", ended.took);
    assert!(is_released(&servers, "x"));
}

#[test]
fn command_that_exceeds_its_time_limit_gets_the_full_grace_period_before_sigkill() {
    let servers = Server::start_some(3);
    let script = "trap 'while [ ! -e go ]; do sleep 0.1; done; echo stored >state; exit 1' TERM; echo up >up; \
                  while :; do sleep 0.1; done";
    let line = CommandLine::new(&servers, "run --ttl 6s --at-most 3s --kill-after 1m x");
    let mut process = line.script(script).start();
    process.wait_for("up");
    assert!(soon(|| process.err().contains("the --at-most time limit was reached")));
    // A lost lock caps the grace period at 2 s. Wait longer, to show that no cap applies here.
    assert!(is_extended_for(&servers[0], Duration::from_secs(4)), "{}", process.err());
    fs::write(process.path("go"), "").unwrap();
    let ended = process.wait();
    assert_eq!((ended.code, process.read("state").as_str()), (124, "stored\n"), "{}", ended.err);
    assert_eq!(ended.err.matches("--at-most").count(), 1, "{}", ended.err);
    assert!(is_released(&servers, "x"));
}

/// A host can reach its process limit when cron jobs pile up. Whichever process or thread fails to start,
/// `redlock` must print a single line, exit with 71 and leave no lock behind.
#[test]
fn process_limit_causes_a_clean_failure_in_own_pid_namespace() {
    let servers = Server::start_some(3);
    in_parallel(1..=12, |limit| {
        let user = 23_400 + limit;
        // `dac_override` lets that user run a binary in a private directory, such as `/root`.
        let wrapper = format!(
            "exec unshare --pid --fork --kill-child --mount-proc setpriv --reuid {user} --clear-groups \
             --inh-caps +dac_override --ambient-caps +dac_override prlimit --nproc={limit} \"$@\""
        );
        let line = CommandLine::new(&servers, &format!("run x{limit}")).wrapped_in(&wrapper);
        let ended = line.script("true").finish();
        let lines = ended.err.lines().count();
        assert!((ended.code, lines) == (0, 0) || (ended.code, lines) == (71, 1), "{limit}: {ended:?}");
        assert!(soon(|| everywhere(&servers, &format!("x{limit}"), None)), "{limit}: {ended:?}");
    });
}
