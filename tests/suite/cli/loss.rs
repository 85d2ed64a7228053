//! Tests that the command is stopped when its lock is lost, so that it does not keep running beside the next
//! holder. The tests delete or overwrite the keys, or pause or kill servers, and expect exit code 79 (lock
//! lost). Other tests kill or suspend `redlock` itself, and then its watchdog process must stop the command.

use std::{
    fs,
    time::{Duration, SystemTime},
};

use redlock_tests::harness::server::Server;
use rustix::process::Signal;

use crate::cli::process::{
    CommandLine, Process, in_parallel, is_extended, is_removed_soon, is_running, reports_stall, soon,
};

/// The TTL that most of these tests pass to `--ttl`. It is this long because the watchdog has only a sixth of
/// the TTL to stop the command, and that must be enough on a busy machine.
const TTL: Duration = Duration::from_secs(9);

/// A script that only SIGKILL can stop. It starts a background process that ignores SIGTERM, records its own
/// SIGTERM in the file `term`, and appends a heartbeat to the file `beat` for as long as it runs.
const SURVIVES_SIGTERM: &str = r#"
sh -c 'trap "" TERM; while :; do sleep 0.1; done' & echo $! >background
trap "echo term >term" TERM
while :; do echo beat >>beat; sleep 0.1; done
"#;
/// A script that records SIGTERM in the file `term`, and then exits with 0.
const EXITS_ON_SIGTERM: &str =
    r#"trap 'echo term >term; exit 0' TERM; echo up >up; while :; do sleep 0.1; done"#;

/// Runs `script` under the lock `x`, and waits until it has written `file` and all servers have the key.
fn start(servers: &[Server], options: &str, script: &str, file: &str) -> Process {
    let mut process = CommandLine::new(servers, &format!("run {options} x")).script(script).start();
    process.wait_for(file);
    assert!(soon(|| servers.iter().all(|server| server.get("x").is_some())));
    process
}

/// Returns how long the command kept running after `since`, judging by its last write to `beat`. The result
/// is zero if a busy machine gave the command no chance to write after `since`.
fn time_alive_since(process: &Process, since: SystemTime) -> Duration {
    let last = fs::metadata(process.path("beat")).unwrap().modified().unwrap();
    last.duration_since(since).unwrap_or_default()
}

/// A third of the TTL would be 200 s. With `--at-most`, the stop has already begun when the lock is lost.
#[test]
fn job_is_killed_20_s_after_a_proven_loss_even_with_a_long_ttl() {
    in_parallel([("--kill-after 1h", 79), ("--at-most 2s", 124)], |(options, code)| {
        let mut servers = Server::start_some(1);
        let mut process =
            start(&servers, &format!("--verbose --ttl 10m {options}"), SURVIVES_SIGTERM, "beat");
        if code == 124 {
            process.wait_for("term");
        }
        let crashed = SystemTime::now();
        servers[0].restart_empty();
        assert!(soon(|| process.err().contains("extend: no longer ours")), "{}", process.err());
        let ended = process.wait();
        assert!(ended.code == code && ended.full_err.contains("sent SIGKILL"), "{ended:?}");
        assert!(time_alive_since(&process, crashed) > Duration::from_secs(10));
    });
}

/// The job ends before the next extension, so only the release can find out what has happened.
#[test]
fn exit_code_is_79_after_an_empty_restart_but_not_while_the_server_is_down() {
    in_parallel([(true, 79), (false, 0)], |(restarts, code)| {
        let mut servers = Server::start_some(1);
        let mut process = start(&servers, "--ttl 10m", "mkfifo go; echo up >up; read go <go", "up");
        if restarts {
            servers[0].restart_empty()
        } else {
            servers[0].kill()
        }
        fs::write(process.path("go"), "\n").unwrap();
        let ended = process.wait();
        assert_eq!(ended.code, code, "{}", ended.err);
        let message = if restarts { "the lock had already been lost" } else { "the lock may have been lost" };
        assert!(ended.err.contains(message), "{}", ended.err);
    });
}

#[test]
fn command_is_stopped_when_another_client_overwrites_the_keys() {
    let servers = Server::start_some(3);
    let mut process = start(&servers, "", EXITS_ON_SIGTERM, "up");
    for server in &servers[..2] {
        server.command::<()>(&["SET", "x", "another"]);
    }
    let ended = process.wait();
    assert_eq!(ended.code, 79, "{}", ended.err);
    assert_eq!(process.read("term"), "term\n", "{}", process.err());
    assert!(ended.err.contains("the lock on x was lost ("), "{}", ended.err);
    let refused =
        ended.err.contains(&format!("{}, {}: no longer ours", servers[0].address(), servers[1].address()));
    assert!(refused, "{}", ended.err);
    assert!(servers[..2].iter().all(|server| server.get("x").as_deref() == Some("another")));
    assert!(is_removed_soon(&servers[2], "x"));
}

#[test]
fn command_that_ignores_sigterm_is_killed_with_its_children() {
    let servers = Server::start_some(3);
    let mut process = start(&servers, "--ttl 9s --kill-after 3s", SURVIVES_SIGTERM, "beat");
    let background = process.wait_for("background");
    assert!(is_running(&background));
    servers.iter().for_each(|server| server.command::<()>(&["DEL", "x"]));
    let ended = process.wait();
    assert_eq!(ended.code, 79, "{}", ended.err);
    assert_eq!(process.read("term"), "term\n", "{}", process.err());
    assert!(soon(|| !is_running(&background)), "the background process is still running");
}

#[test]
fn command_ends_before_the_lock_expires_when_a_majority_is_unresponsive() {
    let servers = Server::start_some(3);
    let mut process = start(&servers, "--ttl 9s", SURVIVES_SIGTERM, "beat");
    let background = process.wait_for("background");
    servers[..2].iter().for_each(Server::pause);
    let paused = SystemTime::now();
    let ended = process.wait();
    assert_eq!(ended.code, 79, "{}", ended.err);
    let time_alive = time_alive_since(&process, paused);
    // The last successful extension came before the pause, so the lock expires within one TTL of the pause.
    // The command must have ended by then.
    assert!(time_alive < TTL, "{time_alive:?}: {}", ended.err);
    assert_eq!(process.read("term"), "term\n", "{}", process.err());
    assert!(soon(|| !is_running(&background)));
    assert!(ended.err.contains("cannot extend the lock on x on a quorum"), "{}", ended.err);
    let replies = format!("{}, {}: no usable reply", servers[0].address(), servers[1].address());
    assert!(ended.err.contains(&replies), "{}", ended.err);
    servers.iter().for_each(Server::resume);
}

/// Reading `/proc` can be slow on a busy machine, and the job must not keep running in that time. The test
/// blocks every scan by mounting a named pipe over a file in the namespace's private `/proc`.
#[test]
fn slow_procfs_does_not_let_the_command_outlive_the_lock_in_own_pid_namespace() {
    let wrapper = r#"exec unshare --pid --fork --kill-child --mount-proc sh -c '
"$@" & redlock=$!
until [ -s job ]; do sleep 0.1; done
mkfifo pipe && mount --bind pipe /proc/1/stat || exit
kill -$SIGNAL $redlock; echo >blocked
# A shell that waits in vfork is not shown as suspended, so accept any suspended process of the job.
until grep -ls "^State:.T" /proc/[0-9]*/status | grep -qv /$redlock/; do sleep 0.1; done; echo >halted
umount --lazy /proc/1/stat
while grep -qs "^State:.[RSDT]" /proc/$(cat job)/status; do : <>pipe; sleep 0.1; done; echo >killed
exec sleep 60' sh "$@""#;
    // `kill -0` sends no signal, so in the first case `redlock run` keeps running during the outage.
    in_parallel(["0", "KILL", "STOP"], |signal| {
        let servers = Server::start_some(3);
        let line = CommandLine::new(&servers, "run --ttl 9s x").variable("SIGNAL", signal);
        let mut process = line.wrapped_in(wrapper).script(&format!("echo $$ >job{SURVIVES_SIGTERM}")).start();
        process.wait_for("blocked");
        servers[..2].iter().for_each(Server::pause);
        let paused = SystemTime::now();
        process.wait_for("halted");
        process.wait_for("killed");
        servers.iter().for_each(Server::resume);
        // The watchdog acts exactly at the expiry, and a busy machine can delay its thread.
        let time_alive = time_alive_since(&process, paused);
        assert!(time_alive < TTL + Duration::from_secs(1), "{signal}: {time_alive:?}: {}", process.err());
    });
}

/// SIGKILL is due a thirtieth of the TTL before the expiry. That margin must not shorten `--kill-after`.
/// The test checks when `redlock run` begins to stop the command. It does not require the command's trap to
/// run, because a busy machine can take longer than the grace period for that. The PID namespace keeps the
/// processes of other tests from slowing down the scan of `/proc`.
#[test]
fn short_kill_after_is_honored_in_an_outage_in_own_pid_namespace() {
    in_parallel([0, 300], |millis| {
        let servers = Server::start_some(3);
        let mut process = CommandLine::new(&servers, &format!("run --ttl 18s --kill-after {millis}ms x"))
            .wrapped_in(r#"exec unshare --pid --fork --kill-child --mount-proc "$@""#)
            .script(SURVIVES_SIGTERM)
            .start();
        process.wait_for("beat");
        servers[..2].iter().for_each(Server::pause);
        let ended = process.wait();
        servers.iter().for_each(Server::resume);
        assert!(ended.code == 79 && !ended.err.contains("not responding"), "{}", ended.err);
        let validity =
            ended.err.split_once("and it expires in ").and_then(|(_, rest)| rest.split_once("ms "));
        let validity = validity.and_then(|(number, _)| number.parse::<u32>().ok());
        assert!(validity.is_some_and(|validity| validity > millis), "{}", ended.err);
    });
}

#[test]
fn command_is_stopped_when_a_majority_of_servers_dies() {
    let mut servers = Server::start_some(3);
    let mut process = start(&servers, "--ttl 9s", EXITS_ON_SIGTERM, "up");
    servers[0].kill();
    servers[2].kill();
    let ended = process.wait();
    assert_eq!(ended.code, 79, "{}", ended.err);
    assert_eq!(process.read("term"), "term\n", "{}", process.err());
    assert!(soon(|| servers[1].get("x").is_none()));
}

#[test]
fn command_keeps_running_when_a_minority_is_paused_or_killed() {
    in_parallel([true, false], |pause| {
        let mut servers = Server::start_some(3);
        let script = "echo up >up; while [ ! -e go ]; do sleep 0.1; done; exit 5";
        let mut process = start(&servers, "--ttl 6s --kill-after 100ms", script, "up");
        if pause {
            servers[1].pause();
        } else {
            servers[1].kill();
        }
        assert!(is_extended(&servers[0]), "{}", process.err());
        assert!(soon(|| process.err().contains("; the lock still has a quorum\n")), "{}", process.err());
        fs::write(process.path("go"), "").unwrap();
        let ended = process.wait();
        assert_eq!(ended.code, 5, "paused: {pause}: {}", ended.full_err);
        let has_stalled = reports_stall(&ended.full_err, [&servers[0], &servers[2]]);
        assert!(ended.full_err.lines().count() == 1 || has_stalled, "paused: {pause}: {}", ended.full_err);
        assert!(servers[0].get("x").is_none() && servers[2].get("x").is_none());
        if pause {
            servers[1].resume();
            assert!(soon(|| servers[1].get("x").is_none()));
        }
    });
}

#[test]
fn successful_command_exits_with_79_if_the_lock_was_lost() {
    let servers = Server::start_some(3);
    let script = "echo up >up; while [ ! -e go ]; do sleep 0.1; done; exit 0";
    // The TTL is so long that the release notices the loss before an extension does.
    let mut process = start(&servers, "--ttl 1h", script, "up");
    servers.iter().for_each(|server| server.command::<()>(&["DEL", "x"]));
    fs::write(process.path("go"), "").unwrap();
    let ended = process.wait();
    assert_eq!(ended.code, 79, "{}", ended.err);
    assert!(ended.err.contains("code 0, but the lock had already been lost"), "{}", ended.err);
}

#[test]
fn watchdog_stops_the_command_when_redlock_is_killed() {
    let servers = Server::start_some(3);
    let mut process = start(&servers, "--ttl 9s --kill-after 3s", SURVIVES_SIGTERM, "beat");
    let background = process.wait_for("background");
    let killed = SystemTime::now();
    process.signal(Signal::KILL);
    assert_eq!(process.wait().code, 137);
    assert!(soon(|| !is_running(&background)), "the background process is still running");
    assert_eq!(process.read("term"), "term\n", "{}", process.err());
    assert!(process.err().contains("redlock was killed: stopping the command"), "{}", process.err());
    let time_alive = time_alive_since(&process, killed);
    assert!(time_alive < TTL, "{time_alive:?}");
    assert!(soon(|| servers.iter().all(|server| server.get("x").is_none())), "the lock did not expire");
}

/// A trap would need CPU time between SIGTERM and SIGKILL. This command has none, so the kernel records the
/// first signal as its exit status, which the suspended `redlock` leaves in `/proc`. The watchdog skips
/// SIGTERM if its scan of `/proc` takes a sixth of the TTL, so the TTL is long.
#[test]
fn watchdog_stops_the_command_before_expiry_when_redlock_is_suspended() {
    let servers = Server::start_some(3);
    let script = r#"sh -c 'trap "" TERM; while :; do echo beat >>beat; sleep 0.1; done' & echo $! >background
        echo $$ >up; exec sleep 100"#;
    let mut process = start(&servers, "--ttl 45s", script, "beat");
    let (command, background) = (process.wait_for("up"), process.wait_for("background"));
    let stopped = SystemTime::now();
    process.signal(Signal::STOP);
    assert!((0..3).any(|_| soon(|| !is_running(&background))), "the background process is still running");
    let time_alive = time_alive_since(&process, stopped);
    assert!(time_alive < 5 * TTL, "{time_alive:?}");
    assert!(soon(|| !is_running(&command)));
    let stat = fs::read_to_string(format!("/proc/{command}/stat")).unwrap();
    assert_eq!(stat.split_whitespace().nth(51), Some("15"), "SIGTERM should come first: {}", process.err());
    process.signal(Signal::CONT);
    let ended = process.wait();
    assert_eq!(ended.code, 79, "{}", ended.err);
}

/// The run must not look like a success, even if the command handles the watchdog's SIGTERM and exits with 0.
#[test]
fn exit_code_is_79_whenever_the_watchdog_stopped_the_command() {
    let exits_on_sigterm = "trap 'exit 0' TERM; echo $$ >up; while :; do sleep 0.1; done";
    let starts_background = r#"sh -c 'trap "" TERM; while :; do sleep 0.1; done' & echo $! >background;"#;
    in_parallel(
        ["echo $$ >up; exec sleep 30", exits_on_sigterm, &format!("{starts_background} {exits_on_sigterm}")],
        |script| {
            let servers = Server::start_some(3);
            let mut process = start(&servers, "--ttl 5s", script, "up");
            let command = process.wait_for("up");
            process.signal(Signal::STOP);
            // The watchdog sends SIGTERM a sixth of the TTL before the lock expires.
            assert!(soon(|| !is_running(&command)), "{}", process.err());
            process.signal(Signal::CONT);
            let ended = process.wait();
            assert_eq!(ended.code, 79, "{script}: {ended:?}");
            let background = process.read("background");
            assert!(
                background.is_empty() || !is_running(background.trim()),
                "the background process is still running: {}",
                ended.err
            );
        },
    );
}
