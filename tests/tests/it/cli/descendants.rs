//! What the command has started, and that has a session of its own: it ends with the command, unless it is a
//! daemon.

use redlock_tests::server::{Server, everywhere};
use rustix::process::{Pid, Signal, kill_process};

use crate::cli::process::{CommandLine, Process, at_once, runs, soon};

/// Each writes its process id to `other` when it is up. `true` keeps a shell from becoming what it runs.
const WITH_SESSIONS: [(&str, &str); 4] = [
    ("a session", "setsid -w sh -c 'echo $$ >other; exec sleep 60'; true"),
    (
        "a session within a session",
        r#"setsid -w sh -c 'setsid -w sh -c "echo \$\$ >other; exec sleep 60"; true'; true"#,
    ),
    (
        "a session that ignores SIGTERM",
        r#"setsid -w sh -c 'trap "" TERM; echo $$ >other; while :; do sleep 0.1; done'; true"#,
    ),
    (
        "a process that ignores SIGTERM, and whose parent ends by it",
        r#"setsid -w sh -c 'setsid -w sh -c "trap \"\" TERM; echo \$\$ >other; while :; do sleep 0.1; done"; true'; true"#,
    ),
];

/// It has lost its parent before `up` is there.
const WITH_DAEMON: &str = "
(setsid sh -c 'echo $$ >other; exec sleep 60' &)
while [ ! -s other ]; do sleep 0.1; done
echo up >up
while :; do sleep 0.1; done
";

/// How the command is made to end.
#[derive(Clone, Copy, Debug, PartialEq)]
enum End {
    LockLost,
    Signal(Signal),
}

const ENDS: [End; 3] = [End::LockLost, End::Signal(Signal::TERM), End::Signal(Signal::KILL)];

/// A command that runs under the lock `name`, and the process id in `other`.
fn start(servers: &[Server], name: &str, script: &str) -> (Process, String) {
    let line = CommandLine::new(servers, &format!("run --ttl 6s --kill-after 1s {name}"));
    let mut process = line.script(script).start();
    let other = process.wait_for("other");
    (process, other)
}

fn end(servers: &[Server], name: &str, process: &Process, how: End) {
    match how {
        End::LockLost => servers.iter().for_each(|server| server.command::<()>(&["DEL", name])),
        End::Signal(signal) => process.signal(signal),
    }
}

fn kill(pid: &str) {
    let _ = kill_process(Pid::from_raw(pid.parse().unwrap()).unwrap(), Signal::KILL);
}

#[test]
fn all_that_descends_from_the_command_ends_with_it_whatever_its_session() {
    let servers = Server::start_some(3);
    let cases = WITH_SESSIONS.iter().flat_map(|(what, script)| ENDS.map(|how| (what, script, how)));
    // Nothing but its end releases the lock then, however long that takes.
    let endless = |what: &str, how| how == End::Signal(Signal::TERM) && what.contains("ignores");
    let cases = cases.filter(|(what, _, how)| !endless(what, *how));
    at_once(cases.enumerate(), |(number, (what, script, how))| {
        let name = format!("x{number}");
        let (mut process, other) = start(&servers, &name, script);
        end(&servers, &name, &process, how);
        let ended = process.wait();
        // The watchdog of a `redlock run` that was killed needs its time.
        let gone = if how == End::Signal(Signal::KILL) { soon(|| !runs(&other)) } else { !runs(&other) };
        kill(&other);
        assert!(gone, "{what} goes on, {how:?}: {}", ended.err);
        assert!(!ended.err.contains("not stopped"), "{what}, {how:?}: {}", ended.err);
        assert!(how == End::Signal(Signal::KILL) || everywhere(&servers, &name, None), "{what}, {how:?}");
    });
}

#[test]
fn the_lock_stays_until_what_ignores_sigterm_in_a_session_of_its_own_has_ended() {
    let servers = Server::start_some(3);
    let (mut process, other) = start(&servers, "x", WITH_SESSIONS[2].1);
    process.signal(Signal::TERM);
    let reported = soon(|| process.err().contains("the command has ended, but process group "));
    let held = !everywhere(&servers, "x", None);
    kill(&other);
    assert!(reported && held, "{}", process.err());
    assert_eq!(process.wait().code, 143);
    assert!(everywhere(&servers, "x", None));
}

/// As a service manager does with what has not ended in time.
#[test]
fn what_has_lost_its_parent_by_sigterm_ends_when_redlock_is_killed_afterwards() {
    let servers = Server::start_some(3);
    at_once(WITH_SESSIONS[2..].iter().zip(["x", "y"]), |((what, script), name)| {
        let (mut process, other) = start(&servers, name, script);
        process.signal(Signal::TERM);
        assert!(soon(|| process.err().contains("the command has ended, but process group ")), "{what}");
        process.signal(Signal::KILL);
        process.wait();
        let gone = soon(|| !runs(&other));
        kill(&other);
        assert!(gone, "{what} goes on: {}", process.err());
    });
}

#[test]
fn a_daemon_goes_on_and_is_named() {
    let servers = Server::start_some(3);
    at_once(ENDS.into_iter().zip(["x", "y", "z"]), |(how, name)| {
        let (mut process, other) = start(&servers, name, WITH_DAEMON);
        process.wait_for("up");
        end(&servers, name, &process, how);
        let ended = process.wait();
        let watchdog_is_done = || how != End::Signal(Signal::KILL) || everywhere(&servers, name, None);
        assert!(soon(watchdog_is_done));
        let goes_on = runs(&other);
        kill(&other);
        assert!(goes_on, "{how:?}: {}", ended.err);
        let line = format!(
            "redlock: these processes were not stopped, and keep running without the lock on \
             {name}: {other}\n"
        );
        assert_eq!(ended.err.ends_with(&line), how != End::Signal(Signal::KILL), "{how:?}: {}", ended.err);
    });
}
