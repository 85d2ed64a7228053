//! `redlock run` when the lock is lost, or `redlock` itself is.

use std::{
    fs,
    time::{Duration, SystemTime},
};

use redlock_tests::server::Server;
use rustix::process::Signal;

use crate::cli::process::{CommandLine, Process, at_once, is_extended, runs, soon};

/// A sixth of it is what a busy machine has to end the command.
const TTL: Duration = Duration::from_secs(9);

/// Leaves a process in the background, ignores SIGTERM, and writes to `beat` for as long as it runs.
const STUBBORN: &str = r#"
sh -c 'trap "" TERM; while :; do sleep 0.1; done' & echo $! >background
trap "echo term >term" TERM
while :; do echo beat >>beat; sleep 0.1; done
"#;
/// Cleans up at SIGTERM.
const TIDY: &str = r#"trap 'echo term >term; exit 0' TERM; echo up >up; while :; do sleep 0.1; done"#;

/// Starts a script, and waits until all servers hold the key.
fn start(servers: &[Server], options: &str, script: &str, file: &str) -> Process {
    let mut process = CommandLine::new(servers, &format!("run {options} x")).script(script).start();
    process.wait_for(file);
    assert!(soon(|| servers.iter().all(|server| server.get("x").is_some())));
    process
}

/// For how long after `since` the command wrote to `beat`. Not at all where a busy machine let it do nothing
/// between then and its end.
fn lived(process: &Process, since: SystemTime) -> Duration {
    let last = fs::metadata(process.path("beat")).unwrap().modified().unwrap();
    last.duration_since(since).unwrap_or_default()
}

#[test]
fn a_lock_that_was_taken_away_stops_the_command() {
    let servers = Server::start_some(3);
    let mut process = start(&servers, "", TIDY, "up");
    for server in &servers[..2] {
        server.command::<()>(&["SET", "x", "another"]);
    }
    let ended = process.wait();
    assert_eq!(ended.code, 79, "{}", ended.err);
    assert_eq!(process.read("term"), "term\n", "{}", process.err());
    assert!(ended.err.contains("the lock on x was lost ("), "{}", ended.err);
    let refused =
        servers[..2].iter().all(|server| ended.err.contains(&format!("{}: refused", server.address())));
    assert!(refused, "{}", ended.err);
    assert!(servers[..2].iter().all(|server| server.get("x").as_deref() == Some("another")));
    assert_eq!(servers[2].get("x"), None);
}

#[test]
fn a_command_that_does_not_stop_is_killed_with_all_that_it_started() {
    let servers = Server::start_some(3);
    let mut process = start(&servers, "--ttl 9s --kill-after 3s", STUBBORN, "beat");
    let background = process.wait_for("background");
    assert!(runs(&background));
    servers.iter().for_each(|server| server.command::<()>(&["DEL", "x"]));
    let ended = process.wait();
    assert_eq!(ended.code, 79, "{}", ended.err);
    assert_eq!(process.read("term"), "term\n", "{}", process.err());
    assert!(soon(|| !runs(&background)), "it goes on in the background");
}

#[test]
fn when_a_majority_falls_silent_the_command_is_gone_before_the_lock_ends() {
    let servers = Server::start_some(3);
    let mut process = start(&servers, "--ttl 9s", STUBBORN, "beat");
    let background = process.wait_for("background");
    servers[..2].iter().for_each(Server::pause);
    let paused = SystemTime::now();
    let ended = process.wait();
    assert_eq!(ended.code, 79, "{}", ended.err);
    let lived = lived(&process, paused);
    // No key lives longer, as the last extension was before this.
    assert!(lived < TTL, "{lived:?}: {}", ended.err);
    assert_eq!(process.read("term"), "term\n", "{}", process.err());
    assert!(soon(|| !runs(&background)));
    assert!(ended.err.contains("cannot extend the lock on x on a quorum"), "{}", ended.err);
    let silent = |server: &Server| ended.err.contains(&format!("{}: indeterminate", server.address()));
    assert!(servers[..2].iter().all(silent), "{}", ended.err);
    servers.iter().for_each(Server::resume);
}

#[test]
fn when_a_majority_dies_the_command_is_stopped() {
    let mut servers = Server::start_some(3);
    let mut process = start(&servers, "--ttl 9s", TIDY, "up");
    servers[0].kill();
    servers[2].kill();
    let ended = process.wait();
    assert_eq!(ended.code, 79, "{}", ended.err);
    assert_eq!(process.read("term"), "term\n", "{}", process.err());
    assert!(soon(|| servers[1].get("x").is_none()));
}

#[test]
fn a_minority_that_stops_or_dies_does_not_matter() {
    at_once([true, false], |stop| {
        let mut servers = Server::start_some(3);
        let script = "echo up >up; while [ ! -e go ]; do sleep 0.1; done; exit 5";
        let mut process = start(&servers, "--ttl 9s", script, "up");
        if stop {
            servers[1].pause();
        } else {
            servers[1].kill();
        }
        assert!(is_extended(&servers[0]), "{}", process.err());
        assert!(soon(|| process.err().ends_with("; the lock still has a quorum\n")), "{}", process.err());
        fs::write(process.path("go"), "").unwrap();
        let ended = process.wait();
        assert_eq!(ended.code, 5, "stopped: {stop}: {}", ended.err);
        assert_eq!(ended.err.lines().count(), 1, "stopped: {stop}: {}", ended.err);
        assert!(servers[0].get("x").is_none() && servers[2].get("x").is_none());
        if stop {
            servers[1].resume();
            assert!(soon(|| servers[1].get("x").is_none()));
        }
    });
}

#[test]
fn success_means_that_the_lock_was_held_to_the_end() {
    let servers = Server::start_some(3);
    let script = "echo up >up; while [ ! -e go ]; do sleep 0.1; done; exit 0";
    let mut process = start(&servers, "--ttl 1m", script, "up");
    servers.iter().for_each(|server| server.command::<()>(&["DEL", "x"]));
    fs::write(process.path("go"), "").unwrap();
    let ended = process.wait();
    assert_eq!(ended.code, 79, "{}", ended.err);
    assert!(ended.err.contains("code 0, but the lock had already been lost"), "{}", ended.err);
}

#[test]
fn when_redlock_is_killed_its_watchdog_stops_the_command_and_the_lock_ends_with_its_ttl() {
    let servers = Server::start_some(3);
    let mut process = start(&servers, "--ttl 9s --kill-after 3s", STUBBORN, "beat");
    let background = process.wait_for("background");
    let killed = SystemTime::now();
    process.signal(Signal::KILL);
    assert_eq!(process.wait().code, 137);
    assert!(soon(|| !runs(&background)), "it goes on in the background");
    assert_eq!(process.read("term"), "term\n", "{}", process.err());
    assert!(process.err().contains("redlock was killed: stopping the command"), "{}", process.err());
    let lived = lived(&process, killed);
    assert!(lived < TTL, "{lived:?}");
    assert!(soon(|| servers.iter().all(|server| server.get("x").is_none())), "the lock stays");
}

#[test]
fn when_redlock_is_stopped_its_watchdog_stops_the_command_before_the_lock_ends() {
    let servers = Server::start_some(3);
    let mut process = start(&servers, "--ttl 9s", STUBBORN, "beat");
    let background = process.wait_for("background");
    let stopped = SystemTime::now();
    process.signal(Signal::STOP);
    assert!(soon(|| !runs(&background)), "it goes on in the background");
    let lived = lived(&process, stopped);
    assert!(lived < TTL, "{lived:?}");
    assert_eq!(process.read("term"), "term\n", "{}", process.err());
    process.signal(Signal::CONT);
    let ended = process.wait();
    assert_eq!(ended.code, 79, "{}", ended.err);
}

#[test]
fn a_command_that_the_watchdog_has_stopped_did_not_end_by_itself() {
    let tidy = "trap 'exit 0' TERM; echo $$ >up; while :; do sleep 0.1; done";
    let stubborn = r#"sh -c 'trap "" TERM; while :; do sleep 0.1; done' & echo $! >background;"#;
    at_once(["echo $$ >up; exec sleep 30", tidy, &format!("{stubborn} {tidy}")], |script| {
        let servers = Server::start_some(3);
        let mut process = start(&servers, "--ttl 5s", script, "up");
        let command = process.wait_for("up");
        process.signal(Signal::STOP);
        // A sixth of the TTL before the lock ends.
        assert!(soon(|| !runs(&command)), "{}", process.err());
        process.signal(Signal::CONT);
        let ended = process.wait();
        assert_eq!(ended.code, 79, "{script}: {ended:?}");
        let background = process.read("background");
        assert!(background.is_empty() || !runs(background.trim()), "it goes on: {}", ended.err);
    });
}
