//! Tests `redlock run` on a platform that stops a service by sending SIGTERM to every process, as systemd
//! does by default. The command can then exit before `redlock` has seen its own signal.

use std::fs;

use redlock_tests::harness::server::Server;
use rustix::process::Signal;

use crate::{
    cli::process::{
        CommandLine, Process, in_parallel, is_extended, is_released, is_running, send_signal, soon, state_of,
    },
    manual::{inline_code, paragraphs},
};

/// A worker that ignores a repeated SIGTERM, and cleans up until the test removes the file `cleaning`.
const WORKER: &str = r#"#!/bin/sh
trap 'trap "" TERM; echo >cleaning; while [ -e cleaning ]; do sleep 0.1; done; echo clean; exit' TERM
echo $PPID >command; echo $$ >up
while [ -e up ]; do sleep 0.1; done"#;

/// Runs `script`, which must start `./worker`. Returns `redlock`, the command's PID and the worker's PID.
fn start(servers: &[Server], mode: &str, script: &str) -> (Process, String, String) {
    let line = CommandLine::new(servers, &format!("run --verbose --kill-mode {mode} x"))
        .variable("WORKER", WORKER)
        .wrapped_in(r#"echo "$WORKER" >worker; chmod +x worker; exec "$@""#);
    let mut process = line.script(script).start();
    let (command, worker) = (process.wait_for("command"), process.wait_for("up"));
    (process, command, worker)
}

fn script_from_the_manual() -> String {
    let section = paragraphs(include_str!("../../../redlock-cli/README.md"), "Kill modes").concat();
    inline_code(&section).find(|code| code.contains("./worker")).unwrap().to_owned()
}

/// Checks that `redlock` forwards its SIGTERM, and releases the lock only after the worker's cleanup.
fn assert_lock_outlasts_cleanup(servers: &[Server], mut process: Process) {
    assert!(soon(|| process.has_ended() || process.err().contains("forwarding SIGTERM")));
    assert!(servers[0].get("x").is_some(), "the lock was released during the cleanup: {}", process.err());
    fs::remove_file(process.path("cleaning")).unwrap();
    let ended = process.wait();
    assert_eq!((ended.code, ended.out.as_str()), (143, "clean\n"), "{}", ended.err);
    assert!(is_released(servers, "x"));
}

/// `redlock` is suspended while the command exits and the signal is sent, so both events are pending when it
/// resumes. The supervisor's unit test covers a signal that arrives after `redlock` has seen the exit.
#[test]
fn lock_is_held_during_a_cleanup_if_every_process_gets_sigterm() {
    in_parallel(["group", "mixed"], |mode| {
        let servers = Server::start_some(1);
        let (mut process, command, worker) = start(&servers, mode, "trap 'exit 143' TERM; ./worker & wait");
        process.signal(Signal::STOP);
        assert!(soon(|| state_of(&process.pid().as_raw_pid().to_string()) == "T"));
        send_signal(&command, Signal::TERM);
        send_signal(&worker, Signal::TERM);
        process.wait_for("cleaning");
        assert!(soon(|| !is_running(&command)));
        process.signal(Signal::TERM);
        process.signal(Signal::CONT);
        assert_lock_outlasts_cleanup(&servers, process);
    });
}

/// The test signals the worker and `redlock` only after the command has forwarded SIGTERM.
#[test]
fn script_from_the_manual_keeps_the_lock_until_its_worker_has_cleaned_up() {
    in_parallel(["group", "mixed"], |mode| {
        let servers = Server::start_some(1);
        let (mut process, command, worker) = start(&servers, mode, &script_from_the_manual());
        send_signal(&command, Signal::TERM);
        process.wait_for("cleaning");
        send_signal(&worker, Signal::TERM);
        process.signal(Signal::TERM);
        assert!(is_extended(&servers[0]) && is_running(&command), "{mode}: {}", process.err());
        assert_lock_outlasts_cleanup(&servers, process);
    });
}

/// A second SIGTERM interrupts the trap's first `wait` only if it arrives just before the trap ignores that
/// signal. The test cannot aim at that moment, so it interrupts the `wait` with SIGUSR1.
#[test]
fn script_from_the_manual_waits_again_after_an_interruption() {
    in_parallel(["+e", "-e"], |option| {
        let servers = Server::start_some(1);
        let script = format!("set {option}; trap 'echo >interrupted' USR1; {}", script_from_the_manual());
        let in_bash = format!("exec bash -c '{}'", script.replace('\'', r"'\''"));
        let (mut process, command, _) = start(&servers, "group", &in_bash);
        send_signal(&command, Signal::TERM);
        process.wait_for("cleaning");
        assert!(soon(|| state_of(&command) == "S"));
        send_signal(&command, Signal::USR1);
        process.wait_for("interrupted");
        assert!(is_extended(&servers[0]) && is_running(&command), "set {option}: {}", process.err());
        process.signal(Signal::TERM);
        assert_lock_outlasts_cleanup(&servers, process);
    });
}

/// A `wait` without an argument returns 0, which would hide the crash from `redlock`.
#[test]
fn script_from_the_manual_reports_the_crash_of_its_worker() {
    let servers = Server::start_some(1);
    let (process, _, worker) = start(&servers, "group", &script_from_the_manual());
    send_signal(&worker, Signal::KILL);
    assert_eq!(process.finish().code, 137);
}
