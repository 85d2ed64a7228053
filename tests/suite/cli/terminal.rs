//! Tests `redlock run` on a terminal. The command runs in a background process group, so the system suspends
//! it if it reads from the terminal. Such a command must still respond to Ctrl-C, and must not hold the lock
//! forever. After `stty tostop`, writing also suspends a background process, but `redlock` must be able to
//! write its messages. The tests give `redlock` a pseudo-terminal as its controlling terminal.

use std::{
    fs::File,
    io::{Read, Write},
    time::Duration,
};

use redlock_tests::harness::server::Server;
use rustix::{
    io::ioctl_fionbio,
    process::Signal,
    pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt},
};

use crate::cli::process::{
    CommandLine, Process, is_extended_for, is_released, is_running, send_signal, soon, state_of,
};

/// A wrapper script that runs `redlock` in a background process group, as an interactive shell does for `&`.
const IN_BACKGROUND: &str = r#"set -m; "$@" & wait $!"#;

/// A pseudo-terminal with `redlock run` in the foreground and its command in a background process group.
pub(crate) struct Terminal {
    /// The master side of the pseudo-terminal. Bytes written here act as key presses, and reading returns
    /// what the terminal displays.
    keyboard: File,
    pub(crate) process: Process,
}

impl Terminal {
    pub(crate) fn start(line: CommandLine) -> Self {
        let keyboard = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
        grantpt(&keyboard).unwrap();
        unlockpt(&keyboard).unwrap();
        let path = ptsname(&keyboard, Vec::new()).unwrap();
        let line = line.wrapped_in(r#"exec setsid --ctty --wait "$@" <"$TERMINAL""#);
        let process = line.variable("TERMINAL", path.to_str().unwrap()).start();
        Self { keyboard: keyboard.into(), process }
    }

    /// Starts `redlock` after `stty tostop`, with its standard error on the terminal.
    fn start_with_tostop(line: CommandLine) -> Self {
        Self::start(line.wrapped_in(r#"stty tostop && exec "$@" 2>"$TERMINAL""#).with_default_signals())
    }

    /// Reads the terminal's output until `text` appears.
    fn wait_until_displayed(&mut self, text: &str) {
        ioctl_fionbio(&self.keyboard, true).unwrap();
        let mut screen = Vec::new();
        let is_displayed = soon(|| {
            // Reading ends with an error when no more output is available.
            let _ = self.keyboard.read_to_end(&mut screen);
            String::from_utf8_lossy(&screen).contains(text)
        });
        let screen = String::from_utf8_lossy(&screen);
        assert!(is_displayed, "the terminal does not display {text:?}: {screen}{}", self.process.err());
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
    assert!(is_extended_for(&servers[0], Duration::from_secs(3)), "{}", terminal.process.err());
    send_signal(&command, Signal::CONT);
    assert_eq!(terminal.process.wait().code, 6);
}

#[test]
fn watchdog_kills_the_command_after_ctrl_z_with_tostop() {
    let servers = Server::start_some(3);
    let script = "trap '' TERM; echo $$ >up; exec sleep 100";
    let line = CommandLine::new(&servers, "run --ttl 6s x").script(script);
    let mut terminal = Terminal::start_with_tostop(line);
    let command = terminal.process.wait_for("up");
    terminal.keyboard.write_all(b"\x1a").unwrap();
    assert!(soon(|| !is_running(&command)), "the command is still running without the lock");
    terminal.wait_until_displayed("redlock is not responding: stopping the command");
    terminal.process.signal(Signal::CONT);
    assert_eq!(terminal.process.wait().code, 79);
}

#[test]
fn messages_do_not_suspend_a_background_run_with_tostop() {
    let servers = Server::start_some(3);
    let line = CommandLine::new(&servers, "run --verbose x").script("exit 6");
    let mut terminal = Terminal::start_with_tostop(line.wrapped_in(IN_BACKGROUND));
    terminal.wait_until_displayed("the command ended");
    assert_eq!(terminal.process.wait().code, 6);
    assert!(is_released(&servers, "x"));
}

#[test]
fn message_without_a_printing_thread_does_not_suspend_redlock_with_tostop() {
    let servers = Server::start_some(1);
    // No thread can start, because its stack would not fit into the address space.
    let line = CommandLine::new(&servers, "run x").variable("RUST_MIN_STACK", &isize::MAX.to_string());
    let mut terminal = Terminal::start_with_tostop(line.script("true").wrapped_in(IN_BACKGROUND));
    terminal.wait_until_displayed("cannot start the worker threads");
    assert_eq!(terminal.process.wait().code, 71);
}

/// This message comes from the command's own process, which is in a background process group.
#[test]
fn missing_program_is_reported_with_tostop() {
    let servers = Server::start_some(3);
    let mut terminal = Terminal::start_with_tostop(CommandLine::new(&servers, "run x -- ./missing"));
    terminal.wait_until_displayed("cannot run ./missing");
    assert_eq!(terminal.process.wait().code, 127);
}

#[test]
fn command_that_writes_with_tostop_is_suspended_and_reported() {
    let servers = Server::start_some(3);
    // `cat` writes an error to the terminal. A shell is unsuitable, because it may clear its signal mask.
    let line = CommandLine::new(&servers, "run --verbose --ttl 4s --kill-after 100ms x -- cat missing");
    let mut terminal = Terminal::start_with_tostop(line);
    terminal.wait_until_displayed("the command is suspended because it tried to use the terminal");
    assert_eq!(terminal.process.wait().code, 150);
    assert!(is_released(&servers, "x"));
}

#[test]
fn command_starts_with_an_empty_signal_mask_after_a_message() {
    let servers = Server::start_some(3);
    let ended = CommandLine::new(&servers, "run --verbose x -- grep SigBlk /proc/self/status").finish();
    assert_eq!(ended.out, "SigBlk:\t0000000000000000\n", "{}", ended.err);
}

#[test]
fn messages_name_signals_without_quotes() {
    let servers = Server::start_some(1);
    servers[0].command::<()>(&["SET", "x", "another"]);
    let process = CommandLine::new(&servers, "run --verbose x").script("true").start();
    assert!(soon(|| process.err().contains("acquire: held")));
    process.signal(Signal::TERM);
    let ended = process.finish();
    assert!(ended.err.contains("redlock: received SIGTERM while waiting"), "{}", ended.err);
}
