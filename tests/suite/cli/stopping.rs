//! Tests that `redlock run` lets a job stop gracefully: which processes get the first signal with each
//! `--kill-mode`, what a cleanup may start or wait for, and that SIGKILL is always reported.

use std::fs;

use redlock_tests::harness::server::{Server, everywhere};
use rustix::process::Signal;

use crate::cli::{
    process::{CommandLine, helper_of, in_parallel, is_running, soon},
    process_tree::{KillOnDrop, start},
};

/// A stand-in for a server such as gunicorn. The main process handles signals and waits for its worker, which
/// any signal would kill. The worker answers its request once the file `go` exists.
const SERVICE: &str = r#"
trap 'echo >>signalled' TERM HUP USR1
sh -c 'echo $$ >other; until [ -e go ]; do sleep 0.1; done; echo answered' &
while kill -0 $! 2>/dev/null; do wait; done"#;

fn delete_lock(servers: &[Server]) {
    servers.iter().for_each(|server| server.command::<()>(&["DEL", "x"]));
}

#[test]
fn mixed_kill_mode_lets_a_worker_finish_its_request() {
    // `None` stands for a lost lock. After SIGKILL, the watchdog sends the SIGTERM.
    let signals = [Some(Signal::TERM), Some(Signal::HUP), Some(Signal::USR1), Some(Signal::KILL), None];
    in_parallel(signals, |signal| {
        let servers = Server::start_some(3);
        let (mut process, _worker) = start(&servers, "--kill-mode mixed --ttl 18s", SERVICE);
        signal.map_or_else(|| delete_lock(&servers), |signal| process.signal(signal));
        assert!(soon(|| process.path("signalled").exists()), "{signal:?}: {}", process.err());
        fs::write(process.path("go"), "").unwrap();
        assert!(soon(|| process.read("out") == "answered\n"), "{signal:?}: {}", process.err());
        assert!(!process.wait().err.contains("SIGKILL"), "{signal:?}: {}", process.err());
    });
}

#[test]
fn sigkill_reaches_the_whole_job_and_is_reported() {
    let script = "trap '' TERM; sleep 100 & echo $! >other; wait";
    let cases = ["group", "mixed"].map(|mode| [(mode, false), (mode, true)]).concat();
    in_parallel(cases, |(mode, by_watchdog)| {
        let servers = Server::start_some(3);
        let options = format!("--kill-mode {mode} --ttl 9s --kill-after 1s");
        let (process, worker) = start(&servers, &options, script);
        if by_watchdog {
            process.signal(Signal::KILL)
        } else {
            delete_lock(&servers)
        }
        let reports = || process.err().matches("redlock: sent SIGKILL").count();
        assert!(soon(|| !is_running(&worker.0[0]) && reports() == 1), "{mode}: {}", process.err());
    });
}

#[test]
fn sigkill_that_replaces_sigterm_after_the_expiry_is_reported() {
    let servers = Server::start_some(3);
    let (mut process, _command) = start(&servers, "--ttl 6s", "echo $$ >other; exec sleep 100");
    let watchdog = KillOnDrop(vec![helper_of(&process, "watchdog").unwrap()]);
    // Suspend `redlock` first, so that it cannot replace the watchdog.
    process.signal(Signal::STOP);
    drop(watchdog);
    assert!(soon(|| everywhere(&servers, "x", None)));
    process.signal(Signal::CONT);
    let ended = process.wait();
    assert_eq!(ended.code, 79, "{}", ended.err);
    assert!(ended.err.contains("sent SIGKILL to the job, because the lock has expired"), "{}", ended.err);
}

/// Like `pg_ctl start`, the daemon's parent waits for a while, so `redlock` sees the daemon as a descendant.
#[test]
fn daemon_that_a_cleanup_starts_keeps_running() {
    let script = r#"
sh -c 'restart() { setsid sh -c "echo \$\$ >daemon; exec sleep 100" & until [ -e go ]; do sleep 0.1; done; }
    trap "restart; exit" TERM; echo $$ >other; while :; do sleep 0.1; done'; true"#;
    let servers = Server::start_some(3);
    let (mut process, _cleanup) = start(&servers, "", script);
    process.signal(Signal::TERM);
    let daemon = KillOnDrop(vec![process.wait_for("daemon")]);
    assert!(soon(|| process.err().contains("the command has ended, but")), "{}", process.err());
    fs::write(process.path("go"), "").unwrap();
    let ended = process.wait();
    assert!(is_running(&daemon.0[0]) && ended.err.contains("were not stopped"), "{}", ended.err);
}

#[test]
fn cleanup_can_wait_for_a_daemon_to_exit() {
    let script = r#"
trap 'kill $(cat other); while kill -0 $(cat other); do sleep 0.1; done; echo clean; exit' TERM
(setsid sh -c 'echo $$ >other; exec sleep 100' &)
echo up >up
while :; do sleep 0.1; done"#;
    let servers = Server::start_some(3);
    let (mut process, _daemon) = start(&servers, "--ttl 15s", script);
    process.wait_for("up");
    delete_lock(&servers);
    let ended = process.wait();
    assert_eq!(ended.out, "clean\n", "{}", ended.err);
}

#[test]
fn signal_that_the_command_ignores_does_not_stop_its_background_processes() {
    let script = "trap '' HUP; sleep 100 & echo $! >other; until [ -e go ]; do sleep 0.1; done";
    let servers = Server::start_some(3);
    let (mut process, server) = start(&servers, "--verbose --orphans warn", script);
    process.signal(Signal::HUP);
    assert!(soon(|| process.err().contains("forwarding SIGHUP")), "{}", process.err());
    fs::write(process.path("go"), "").unwrap();
    assert_eq!(process.wait().code, 0, "{}", process.err());
    assert!(is_running(&server.0[0]), "{}", process.err());
}

/// time(1) behaves like this script: it ignores SIGINT, and exits with the code of the interrupted program.
#[test]
fn command_that_ignores_a_signal_and_then_fails_has_its_workers_stopped() {
    let script = "trap '' INT; sleep 100 & echo $! >other; until [ -e go ]; do sleep 0.1; done; exit 130";
    let servers = Server::start_some(3);
    let (mut process, worker) = start(&servers, "--verbose", script);
    process.signal(Signal::INT);
    assert!(soon(|| process.err().contains("forwarding SIGINT")), "{}", process.err());
    fs::write(process.path("go"), "").unwrap();
    assert_eq!(process.wait().code, 130, "{}", process.err());
    assert!(!is_running(&worker.0[0]), "{}", process.err());
}

#[test]
fn lock_is_held_during_a_cleanup_if_the_command_ignores_sigterm_or_exits_with_137() {
    let worker = r#"
sh -c 'trap "until [ -e go ]; do sleep 0.1; done; echo clean; exit" TERM
    echo $$ >other; while :; do sleep 0.1; done' &
sh -c 'echo up >child; exec sleep 100' &"#;
    in_parallel([("''", 143), ("'exit 137'", 137)], |(action, code)| {
        let script = format!("{worker} trap {action} TERM; echo up >up; wait $!");
        let servers = Server::start_some(3);
        let (mut process, _worker) = start(&servers, "", &script);
        process.wait_for("child");
        process.wait_for("up");
        process.signal(Signal::TERM);
        assert!(soon(|| process.err().contains("holding the lock until")), "{action}: {}", process.err());
        fs::write(process.path("go"), "").unwrap();
        let ended = process.wait();
        assert_eq!((ended.code, ended.out.as_str()), (code, "clean\n"), "{action}: {}", ended.err);
    });
}

/// The service's own `sleep` guarantees that it outlives the SIGHUP by more than `--kill-after`.
#[test]
fn crash_long_after_a_reload_kills_a_stuck_worker() {
    let script = r#"
trap 'sleep 2; exit 139' HUP
sh -c 'trap "" TERM HUP; echo $$ >other; exec sleep 100' & wait"#;
    let servers = Server::start_some(3);
    let (mut process, worker) = start(&servers, "--kill-after 1s", script);
    process.signal(Signal::HUP);
    let ended = process.wait();
    assert!(ended.code == 139 && !is_running(&worker.0[0]), "{}", ended.err);
}

#[test]
fn slow_exit_after_sighup_stops_the_workers_without_sigkill() {
    let endings = [("exit 0", 0), ("exit 1", 1), ("exit 129", 129), ("trap - HUP; kill -HUP $$", 129)];
    in_parallel(endings, |(ending, code)| {
        let script = format!(
            r#"
trap 'sleep 2; {ending}' HUP
sh -c 'trap "" HUP; trap "sleep 2; echo clean; exit" TERM; echo $$ >other; while :; do sleep 0.1; done' & wait"#
        );
        let servers = Server::start_some(3);
        let (mut process, _worker) = start(&servers, "--kill-after 1s", &script);
        process.signal(Signal::HUP);
        let ended = process.wait();
        assert_eq!((ended.code, ended.out.as_str()), (code, "clean\n"), "{ending}: {}", ended.err);
    });
}

/// Each step of the script starts its successor and exits, so a scan of `/proc` usually sees only zombies.
/// `timeout` gives the steps another process group. `cat` exits once no step is left.
#[test]
fn script_that_keeps_replacing_itself_is_killed() {
    let wrapper = r#"
cat >step <<'END'
trap '' TERM
[ $1 = 20 ] && echo >up
if [ -e released ] || [ $1 = 9000 ]; then echo "step $1 survived"; else sh step $(($1 + 1)) & fi
END
{ "$@"; echo $? >released; } | cat"#;
    let servers = Server::start_some(1);
    for (mode, launcher) in [("group", ""), ("mixed", ""), ("group", "timeout 60")] {
        let line = CommandLine::new(&servers, &format!("run --kill-after 100ms --kill-mode {mode} x"));
        let script = format!("mkfifo up; {launcher} sh step 0; read line <up; kill -KILL $$");
        let mut process = line.wrapped_in(wrapper).script(&script).start();
        let ended = process.wait();
        assert_eq!(ended.out, "", "{mode} {launcher}: {}", ended.err);
        assert_eq!(process.read("released"), "137\n", "{mode} {launcher}: {}", ended.err);
    }
}

#[test]
fn job_is_killed_even_if_standard_error_has_reached_the_file_size_limit() {
    let wrapper = r#"printf %4096s '' >full; ulimit -c 0; ulimit -f 1; exec "$@" 2>>full"#;
    in_parallel([(false, 79), (true, 137)], |(by_watchdog, code)| {
        let servers = Server::start_some(1);
        let line = CommandLine::new(&servers, "run --kill-after 1s x").with_default_signals();
        let mut process =
            line.wrapped_in(wrapper).script("trap '' TERM; echo $$ >up; exec sleep 100").start();
        let command = KillOnDrop(vec![process.wait_for("up")]);
        if by_watchdog {
            process.signal(Signal::KILL);
        } else {
            delete_lock(&servers);
        }
        assert_eq!(process.wait().code, code);
        assert!(soon(|| !is_running(&command.0[0])), "by the watchdog: {by_watchdog}");
        assert_eq!(process.read("full").trim(), "");
    });
}
