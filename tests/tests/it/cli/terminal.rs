//! `redlock run` at a terminal, and a command that is stopped because it wants to read from it.

use std::{fs::File, io::Write};

use redlock_tests::server::{Server, everywhere};
use rustix::{
    process::Signal,
    pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt},
};

use crate::cli::process::{CommandLine, Process, is_extended, send, soon, state_of};

/// A terminal, and `redlock run` in front of it, whose command is in the background.
struct Terminal {
    keyboard: File,
    process: Process,
}

impl Terminal {
    fn start(line: CommandLine) -> Self {
        let keyboard = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
        grantpt(&keyboard).unwrap();
        unlockpt(&keyboard).unwrap();
        let path = ptsname(&keyboard, Vec::new()).unwrap();
        let line = line.within(r#"exec setsid --ctty --wait "$@" <"$TERMINAL""#);
        let process = line.variable("TERMINAL", path.to_str().unwrap()).start();
        Self { keyboard: keyboard.into(), process }
    }

    fn wait_until_it_is_stopped(&self) {
        let reported = soon(|| self.process.err().contains("tried to use the terminal"));
        assert!(reported, "it needs setsid of util-linux: {}", self.process.err());
    }
}

fn gone(servers: &[Server]) -> bool {
    everywhere(servers, "x", None)
}

#[test]
fn keys_end_a_command_that_is_stopped_because_it_wants_the_terminal() {
    let servers = Server::start_some(3);
    let keys = [(b"\x03", Signal::INT, 130), (b"\x1c", Signal::QUIT, 131)];
    for (key, signal, code) in keys {
        let line = CommandLine::new(&servers, "run --ttl 1m x").arguments(["--", "cat"]);
        let mut terminal = Terminal::start(line.with_default_signals());
        terminal.wait_until_it_is_stopped();
        terminal.keyboard.write_all(key).unwrap();
        let ended = terminal.process.wait();
        assert_eq!(ended.code, code, "{signal:?}: {}", ended.err);
        assert!(gone(&servers));
    }
}

#[test]
fn a_command_that_is_stopped_because_it_wants_the_terminal_does_not_hold_the_lock_forever() {
    let servers = Server::start_some(3);
    let line = CommandLine::new(&servers, "run --ttl 4s x").arguments(["--", "cat"]);
    let mut terminal = Terminal::start(line);
    terminal.wait_until_it_is_stopped();
    let ended = terminal.process.wait();
    assert_eq!(ended.code, 149, "{}", ended.err);
    assert!(ended.err.contains("waited for the terminal for a whole TTL"), "{}", ended.err);
    assert!(gone(&servers));
}

#[test]
fn a_command_that_is_stopped_on_purpose_keeps_the_lock() {
    let servers = Server::start_some(3);
    let script = "echo $$ >up; kill -STOP $$; exit 6";
    let mut terminal = Terminal::start(CommandLine::new(&servers, "run --ttl 9s x").script(script));
    let command = terminal.process.wait_for("up");
    assert!(soon(|| state_of(&command).starts_with('T')));
    assert!(is_extended(&servers[0]), "{}", terminal.process.err());
    send(&command, Signal::CONT);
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
