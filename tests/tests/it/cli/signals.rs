//! `redlock run` and signals.

use std::{fs, time::Duration};

use redlock_tests::server::{Server, everywhere};
use rustix::process::{Signal, kill_process_group};

use crate::cli::process::{CommandLine, at_once, is_extended, runs, soon, state_of};

fn gone(servers: &[Server], key: &str) -> bool {
    servers.iter().all(|server| server.get(key).is_none())
}

#[test]
fn signals_reach_the_command_and_all_that_it_started() {
    let servers = Server::start_some(3);
    let script = r#"
sh -c 'trap "echo child >child; exit" TERM INT HUP QUIT USR1 USR2 WINCH ALRM PWR; echo up >up-too; while [ -e up-too ]; do sleep 0.1; done' &
for name in TERM INT HUP QUIT USR1 USR2 WINCH ALRM PWR; do trap "echo $name >signal; exit 7" $name; done
while [ ! -e up-too ]; do sleep 0.1; done
echo $$ >up
while :; do sleep 0.1; done
"#;
    for (signal, name) in [
        (Signal::TERM, "TERM"),
        (Signal::INT, "INT"),
        (Signal::HUP, "HUP"),
        (Signal::QUIT, "QUIT"),
        (Signal::USR1, "USR1"),
        (Signal::USR2, "USR2"),
        (Signal::WINCH, "WINCH"),
        (Signal::ALARM, "ALRM"),
        (Signal::POWER, "PWR"),
    ] {
        let mut process = CommandLine::new(&servers, "run x").with_default_signals().script(script).start();
        process.wait_for("up");
        process.signal(signal);
        let ended = process.wait();
        assert_eq!(ended.code, 7, "{name}: {}", ended.err);
        assert_eq!(process.read("signal").trim(), name);
        // A background shell ignores these two from the start.
        if name != "INT" && name != "QUIT" {
            assert!(soon(|| process.read("child") == "child\n"), "{name}");
        }
        assert!(gone(&servers, "x"), "{name}");
    }
}

#[test]
fn a_command_ended_by_a_signal_is_reported_as_such_and_its_lock_is_released() {
    let servers = Server::start_some(3);
    let mut process =
        CommandLine::new(&servers, "run --ttl 1m x").script("echo $$ >up; exec sleep 20").start();
    process.wait_for("up");
    process.signal(Signal::TERM);
    let ended = process.wait();
    assert_eq!((ended.signal, ended.err.as_str()), (Some(15), ""), "the caller sees the signal, too");
    assert!(gone(&servers, "x"));
    for script in ["kill $$", "trap 'exit 143' TERM; echo $$ >up; while :; do sleep 0.1; done"] {
        let mut process = CommandLine::new(&servers, "run x").script(script).start();
        if script.contains("trap") {
            process.wait_for("up");
            process.signal(Signal::TERM);
        }
        let ended = process.wait();
        assert_eq!(
            (ended.code, ended.signal),
            (143, None),
            "{script}: the signal did not end it, or not both"
        );
    }
}

#[test]
fn ctrl_c_ends_a_loop_of_a_shell() {
    let servers = Server::start_some(3);
    let held = Server::start_some(3);
    held.iter().for_each(|server| server.command::<()>(&["SET", "x", "another"]));
    let within = r#"
exec env --default-signal=INT setsid bash -c 'for host in a b; do "$@"; echo $? >>next; done' bash "$@"
"#;
    for (servers, options) in [(&servers, ""), (&servers, "--foreground"), (&held, "--verbose")] {
        let line = CommandLine::new(servers, &format!("run {options} x")).within(within);
        let mut process = line.script("echo $$ >up; exec sleep 20").start();
        if options == "--verbose" {
            assert!(soon(|| process.err().contains("acquire: refused")), "{}", process.err());
        } else {
            process.wait_for("up");
        }
        // As a terminal does.
        kill_process_group(process.pid(), Signal::INT).unwrap();
        let ended = process.wait();
        assert_eq!((ended.signal, process.read("next").as_str()), (Some(2), ""), "{options}: {}", ended.err);
    }
    assert!(gone(&servers, "x"));
}

#[test]
fn a_command_may_take_its_time_to_end() {
    let servers = Server::start_some(3);
    let script =
        "trap 'while [ ! -e go ]; do sleep 0.1; done; exit 4' TERM; echo $$ >up; while :; do sleep 0.1; done";
    let mut process = CommandLine::new(&servers, "run --ttl 9s x").script(script).start();
    process.wait_for("up");
    process.signal(Signal::TERM);
    assert!(is_extended(&servers[0]), "the lock is held until the end");
    fs::write(process.path("go"), "").unwrap();
    assert_eq!(process.finish().code, 4);
    assert!(gone(&servers, "x"));
}

#[test]
fn a_signal_ends_the_wait_for_the_lock_and_leaves_no_key() {
    let servers = Server::start_some(3);
    for server in &servers[..2] {
        server.command::<()>(&["SET", "x", "another"]);
    }
    let sets = || servers[2].calls("set");
    let signals = [
        (Signal::TERM, 143),
        (Signal::INT, 130),
        (Signal::HUP, 129),
        (Signal::QUIT, 131),
        (Signal::ALARM, 142),
    ];
    for (signal, code) in signals {
        let before = sets();
        let line = CommandLine::new(&servers, "run --ttl 1m --retry-delay 1ms x").with_default_signals();
        let process = line.script("echo ran").start();
        assert!(soon(|| sets() > before + 3));
        process.signal(signal);
        let ended = process.finish();
        assert_eq!((ended.code, ended.out.as_str()), (code, ""), "{}", ended.err);
        assert!(ended.err.contains("while waiting for the lock"), "{}", ended.err);
        assert_eq!(servers[2].get("x"), None, "{signal:?}");
    }
    assert!(servers[..2].iter().all(|server| server.get("x").as_deref() == Some("another")));
}

#[test]
fn a_signal_in_mid_round_leaves_no_key() {
    let servers = Server::start_some(3);
    servers[..2].iter().for_each(Server::pause);
    let process = CommandLine::new(&servers, "run --ttl 1m x").script("echo ran").start();
    assert!(soon(|| servers[2].get("x").is_some()), "one has granted, and the others are silent");
    process.signal(Signal::TERM);
    let ended = process.finish();
    assert_eq!((ended.code, ended.out.as_str()), (143, ""), "{}", ended.err);
    assert_eq!(servers[2].get("x"), None);
    servers[..2].iter().for_each(Server::resume);
    assert!(soon(|| everywhere(&servers, "x", None)));
}

#[test]
fn a_signal_that_is_ignored_stays_ignored() {
    let servers = Server::start_some(3);
    let line = CommandLine::new(&servers, "run x").script("echo up >up; sleep 2; exit 6");
    let mut process = line.within(r#"trap "" HUP; exec "$@""#).start();
    process.wait_for("up");
    process.signal(Signal::HUP);
    let ended = process.finish();
    assert_eq!((ended.code, ended.err.as_str()), (6, ""));
}

#[test]
fn stopping_redlock_from_the_terminal_stops_the_command_until_both_go_on() {
    let servers = Server::start_some(3);
    // The script starts nothing once it is up: a shell whose child is stopped between fork and exec waits for
    // it, and does not appear as stopped itself.
    let script = "mkfifo go; echo $$ >up; read go <>go; exit 6";
    let mut process = CommandLine::new(&servers, "run --ttl 1m x").script(script).start();
    let pid = process.wait_for("up");
    process.signal(Signal::TSTP);
    let own = process.pid().as_raw_pid().to_string();
    assert!(soon(|| state_of(&pid).starts_with('T') && state_of(&own).starts_with('T')));
    process.signal(Signal::CONT);
    assert!(soon(|| !state_of(&pid).starts_with('T')));
    assert!(runs(&pid), "nobody reads what is written");
    fs::write(process.path("go"), "\n").unwrap();
    assert_eq!(process.finish().code, 6);
}

#[test]
fn who_was_stopped_for_longer_than_the_lock_lives_learns_that_it_was_lost() {
    let servers = Server::start_some(3);
    let mut process = CommandLine::new(&servers, "run --ttl 6s x").script("echo up >up; sleep 60").start();
    process.wait_for("up");
    process.signal(Signal::TSTP);
    assert!(soon(|| process.err().contains("redlock is not responding")), "{}", process.err());
    assert!(soon(|| servers.iter().all(|server| server.get("x").is_none())));
    process.signal(Signal::CONT);
    let ended = process.finish();
    // It may notice first that the lock is lost, or that its command has been stopped.
    let is_told =
        ["x was lost (", "x was lost before the command ended"].map(|said| ended.err.contains(said));
    assert!(ended.code == 79 && is_told.contains(&true), "{}", ended.err);
    assert!(!ended.err.contains("watchdog"), "{}", ended.err);
}

#[test]
fn the_command_has_a_process_group_of_its_own_unless_it_is_in_the_foreground() {
    let servers = Server::start_some(3);
    for (options, own) in [("", true), ("--foreground", false)] {
        let line = CommandLine::new(&servers, &format!("run {options} x"));
        let mut process = line.script("echo $$ $(ps -o pgid= -p $$) >ids; sleep 20").start();
        let ids = process.wait_for("ids");
        let (pid, group) = ids.split_once(' ').unwrap();
        assert_eq!(pid == group.trim(), own, "{ids}");
        process.signal(Signal::TERM);
        assert_eq!(process.finish().code, 143);
        assert!(gone(&servers, "x"));
    }
}

/// Runs `redlock` as a user who can start processes of another user, as with sudo, but not signal them.
const AS_USER: &str = r#"
chmod 777 .
caps=+setuid
exec unshare --pid --fork --kill-child --mount-proc \
    setpriv --reuid 65534 --inh-caps $caps --ambient-caps $caps "$@"
"#;

#[test]
fn the_lock_stays_while_a_process_of_another_user_runs_in_own_pid_namespace() {
    let servers = Server::start_some(3);
    let run = "run --ttl 9s --kill-after 300ms --at-most 4s x";
    let script = "echo up >up; setpriv --reuid 65533 sh -c 'while [ ! -e go ]; do sleep 0.1; done'; true";
    let mut process = CommandLine::new(&servers, run).within(AS_USER).script(script).start();
    process.wait_for("up");
    let reported = soon(|| process.err().contains("holding the lock on x until it exits"));
    assert!(reported, "it needs root, unshare and setpriv of util-linux: {}", process.err());
    assert!(is_extended(&servers[0]), "{}", process.err());
    fs::write(process.path("go"), "").unwrap();
    let ended = process.wait();
    assert!(ended.code == 124 && !ended.err.contains("without the lock"), "{}", ended.err);
    assert!(gone(&servers, "x"));
}

#[test]
fn a_process_of_another_user_that_outlives_the_lock_is_reported_in_own_pid_namespace() {
    let servers = Server::start_some(3);
    let script = "echo up >up; exec setpriv --reuid 65533 sleep 20";
    let line = CommandLine::new(&servers, "run --ttl 6s --kill-after 300ms x").within(AS_USER);
    let mut process = line.script(script).start();
    process.wait_for("up");
    servers.iter().for_each(|server| server.command::<()>(&["SET", "x", "another"]));
    let ended = process.wait();
    assert_eq!(ended.code, 79, "{}", ended.err);
    assert!(ended.err.contains("is still running without the lock on x"), "{}", ended.err);
    assert!(ended.took < Duration::from_secs(20), "{:?}", ended.took);
}

#[test]
fn a_signal_that_does_not_reach_the_command_is_reported_in_own_pid_namespace() {
    let servers = Server::start_some(3);
    let within = r#""$@" & while [ ! -e up ]; do sleep 0.1; done; kill $!; wait $!"#;
    let script = "exec setpriv --reuid 65533 sh -c 'echo up >up; while [ ! -e go ]; do sleep 0.1; done'";
    let process = CommandLine::new(&servers, "run x").within(within).within(AS_USER).script(script).start();
    assert!(soon(|| process.err().ends_with('\n')));
    fs::write(process.path("go"), "").unwrap();
    let ended = process.finish();
    let expected = "redlock: cannot forward SIGTERM to the command: Operation not permitted (os error 1)\n";
    assert_eq!(ended.err, expected);
    assert!(gone(&servers, "x"));
}

#[test]
fn the_lock_stays_until_what_the_command_waited_for_has_ended_too() {
    let wait = "while [ ! -e go ]; do sleep 0.1; done";
    let slow = format!(r#"sh -c 'trap "{wait}; exit" TERM; echo up >up; while :; do sleep 0.1; done'"#);
    let cases =
        [(format!("{slow}; true"), 143), (format!("trap 'exit 7' TERM; {slow} & while :; do wait; done"), 7)];
    at_once(cases, |(script, code)| {
        let servers = Server::start_some(3);
        let mut process = CommandLine::new(&servers, "run --ttl 9s x").script(&script).start();
        process.wait_for("up");
        process.signal(Signal::TERM);
        assert!(soon(|| process.err().contains("the command has ended, but process group ")));
        assert!(is_extended(&servers[0]), "{}", process.err());
        fs::write(process.path("go"), "").unwrap();
        let ended = process.wait();
        assert_eq!(ended.code, code, "{}", ended.err);
        assert!(gone(&servers, "x"));
    });
}

/// As timeout(1) does, which gives what it runs a group of its own.
#[test]
fn what_a_job_of_the_command_runs_is_stopped_with_it() {
    let servers = Server::start_some(3);
    let script = "timeout 60 sh -c 'echo $$ >other; while :; do sleep 0.1; done'; true";
    let mut process = CommandLine::new(&servers, "run --at-most 4s x").script(script).start();
    let other = process.wait_for("other");
    let ended = process.wait();
    assert_eq!(ended.code, 124, "{}", ended.err);
    assert!(!runs(&other) && !ended.err.contains("not stopped"), "{}", ended.err);

    let mut process = CommandLine::new(&servers, "run x").script(script).start();
    let other = process.wait_for("other");
    process.signal(Signal::KILL);
    assert!(soon(|| !runs(&other)), "its watchdog stops it");
}
