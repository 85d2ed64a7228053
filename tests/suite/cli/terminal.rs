//! Tests `redlock run` on a terminal. The command runs in a background process group, so the system suspends
//! it if it reads from the terminal. Such a command must still respond to Ctrl-C, and must not hold the lock
//! forever. The tests give `redlock` a pseudo-terminal as its controlling terminal.

use std::{fs::File, io::Write};

use redlock_tests::harness::server::Server;
use rustix::{
    process::Signal,
    pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt},
};

use crate::cli::process::{CommandLine, Process, is_extended, is_released, send_signal, soon, state_of};

/// A pseudo-terminal with `redlock run` in the foreground and its command in a background process group.
struct Terminal {
    /// The master side of the pseudo-terminal. Bytes written here act as key presses.
    keyboard: File,
    process: Process,
}

impl Terminal {
    fn start(line: CommandLine) -> Self {
        let keyboard = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
        grantpt(&keyboard).unwrap();
        unlockpt(&keyboard).unwrap();
        let path = ptsname(&keyboard, Vec::new()).unwrap();
        let line = line.wrapped_in(r#"exec setsid --ctty --wait "$@" <"$TERMINAL""#);
        let process = line.variable("TERMINAL", path.to_str().unwrap()).start();
        Self { keyboard: keyboard.into(), process }
    }

    fn wait_until_command_is_suspended(&self) {
        let reported = soon(|| self.process.err().contains("tried to use the terminal"));
        assert!(reported, "this test requires setsid from util-linux: {}", self.process.err());
    }
}

#[test]
fn ctrl_c_and_ctrl_backslash_end_a_command_suspended_on_terminal_input() {
    let servers = Server::start_some(3);
    let keys = [(b"\x03", Signal::INT, 130), (b"\x1c", Signal::QUIT, 131)];
    for (key, signal, code) in keys {
        let line = CommandLine::new(&servers, "run --ttl 1m x").arguments(["--", "cat"]);
        let mut terminal = Terminal::start(line.with_default_signals());
        terminal.wait_until_command_is_suspended();
        terminal.keyboard.write_all(key).unwrap();
        let ended = terminal.process.wait();
        assert_eq!(ended.code, code, "{signal:?}: {}", ended.err);
        assert!(is_released(&servers, "x"));
    }
}

#[test]
fn command_suspended_on_terminal_input_is_stopped_after_one_ttl() {
    let servers = Server::start_some(3);
    let line = CommandLine::new(&servers, "run --ttl 4s --kill-after 100ms x").arguments(["--", "cat"]);
    let mut terminal = Terminal::start(line);
    terminal.wait_until_command_is_suspended();
    let ended = terminal.process.wait();
    assert_eq!(ended.code, 149, "{}", ended.err);
    assert!(ended.err.contains("waited for the terminal for a whole TTL"), "{}", ended.err);
    assert!(is_released(&servers, "x"));
}

#[test]
fn command_suspended_by_sigstop_keeps_the_lock() {
    let servers = Server::start_some(3);
    let script = "echo $$ >up; kill -STOP $$; exit 6";
    let mut terminal = Terminal::start(CommandLine::new(&servers, "run --ttl 9s x").script(script));
    let command = terminal.process.wait_for("up");
    assert!(soon(|| state_of(&command).starts_with('T')));
    assert!(is_extended(&servers[0]), "{}", terminal.process.err());
    send_signal(&command, Signal::CONT);
    assert_eq!(terminal.process.wait().code, 6);
}

#[test]
fn messages_name_signals_without_quotes() {
    let servers = Server::start_some(1);
    servers[0].command::<()>(&["SET", "x", "another"]);
    let process = CommandLine::new(&servers, "run --verbose x").script("true").start();
    assert!(soon(|| process.err().contains("acquire: refused")));
    process.signal(Signal::TERM);
    let ended = process.finish();
    assert!(ended.err.contains("redlock: received SIGTERM while waiting"), "{}", ended.err);
}
