//! Tests how `redlock run` handles signals. While the command runs, `redlock` forwards signals to the
//! command's process group, and holds the lock until the processes have exited. While `redlock` is still
//! waiting for the lock, a signal such as SIGTERM ends the wait, and no key may remain on the servers.

use std::{fs, time::Duration};

use redlock_tests::harness::server::{Server, everywhere};
use rustix::process::{Signal, kill_process_group};

use crate::cli::process::{
    CommandLine, in_parallel, is_extended_for, is_released, is_removed_soon, is_running, soon, state_of,
};

/// The longest grace period at a TTL of 9 s. Extensions must continue beyond it while the job is running.
const GRACE: Duration = Duration::from_secs(3);

#[test]
fn signals_are_forwarded_to_the_command_and_its_children() {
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
        // A shell starts its background commands with SIGINT and SIGQUIT ignored, so the child cannot trap
        // these two signals.
        if name != "INT" && name != "QUIT" {
            assert!(soon(|| process.read("child") == "child\n"), "{name}");
        }
        assert!(is_released(&servers, "x"), "{name}");
    }
}

#[test]
fn redlock_dies_of_the_forwarded_signal_that_killed_the_command() {
    let servers = Server::start_some(3);
    let mut process =
        CommandLine::new(&servers, "run --ttl 1m x").script("echo $$ >up; exec sleep 100").start();
    process.wait_for("up");
    process.signal(Signal::TERM);
    let ended = process.wait();
    assert_eq!(
        (ended.signal, ended.err.as_str()),
        (Some(15), ""),
        "redlock must die of the same signal as the command"
    );
    assert!(is_released(&servers, "x"));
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
            "{script}: redlock must exit normally unless a forwarded signal killed the command"
        );
    }
}

#[test]
fn ctrl_c_ends_a_shell_loop_around_redlock() {
    let servers = Server::start_some(3);
    let locked_servers = Server::start_some(3);
    locked_servers.iter().for_each(|server| server.command::<()>(&["SET", "x", "another"]));
    let wrapper = r#"
exec env --default-signal=INT setsid bash -c 'for host in a b; do "$@"; echo $? >>next; done' bash "$@"
"#;
    for (servers, options) in [(&servers, ""), (&servers, "--foreground"), (&locked_servers, "--verbose")] {
        let line = CommandLine::new(servers, &format!("run {options} x")).wrapped_in(wrapper);
        let mut process = line.script("echo $$ >up; exec sleep 100").start();
        if options == "--verbose" {
            assert!(soon(|| process.err().contains("acquire: held")), "{}", process.err());
        } else {
            process.wait_for("up");
        }
        // Signal the whole process group, as a terminal does on Ctrl-C.
        kill_process_group(process.pid(), Signal::INT).unwrap();
        let ended = process.wait();
        assert_eq!((ended.signal, process.read("next").as_str()), (Some(2), ""), "{options}: {}", ended.err);
    }
    assert!(is_released(&servers, "x"));
}

#[test]
fn lock_is_extended_while_the_command_handles_sigterm() {
    let servers = Server::start_some(3);
    let script =
        "trap 'while [ ! -e go ]; do sleep 0.1; done; exit 4' TERM; echo $$ >up; while :; do sleep 0.1; done";
    let mut process = CommandLine::new(&servers, "run --ttl 9s x").script(script).start();
    process.wait_for("up");
    process.signal(Signal::TERM);
    assert!(is_extended_for(&servers[0], GRACE), "the lock must be extended while the command shuts down");
    fs::write(process.path("go"), "").unwrap();
    assert_eq!(process.finish().code, 4);
    assert!(is_released(&servers, "x"));
}

#[test]
fn signal_ends_the_wait_for_the_lock_without_leaving_keys_behind() {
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
        assert!(is_removed_soon(&servers[2], "x"), "{signal:?}");
    }
    assert!(servers[..2].iter().all(|server| server.get("x").as_deref() == Some("another")));
}

#[test]
fn signal_during_unanswered_lock_requests_does_not_leave_keys_behind() {
    let servers = Server::start_some(3);
    servers[..2].iter().for_each(Server::pause);
    let process = CommandLine::new(&servers, "run --ttl 1m x").script("echo ran").start();
    assert!(soon(|| servers[2].get("x").is_some()), "the server that is not paused must grant the lock");
    process.signal(Signal::TERM);
    let ended = process.finish();
    assert_eq!((ended.code, ended.out.as_str()), (143, ""), "{}", ended.err);
    assert!(is_removed_soon(&servers[2], "x"));
    servers[..2].iter().for_each(Server::resume);
    assert!(soon(|| everywhere(&servers, "x", None)));
}

#[test]
fn signal_ignored_at_startup_stays_ignored() {
    let servers = Server::start_some(3);
    let line = CommandLine::new(&servers, "run x").script("echo up >up; sleep 2; exit 6");
    let mut process = line.wrapped_in(r#"trap "" HUP; exec "$@""#).start();
    process.wait_for("up");
    process.signal(Signal::HUP);
    let ended = process.finish();
    assert_eq!((ended.code, ended.err.as_str()), (6, ""));
}

#[test]
fn sigtstp_suspends_redlock_and_the_command_until_sigcont() {
    let servers = Server::start_some(3);
    // The script uses only shell builtins after writing `up`. If the signal suspended a child between `fork`
    // and `exec`, the shell would block waiting for that child, and would never show as suspended itself.
    let script = "mkfifo go; echo $$ >up; read go <>go; exit 6";
    let mut process = CommandLine::new(&servers, "run --ttl 1m x").script(script).start();
    let pid = process.wait_for("up");
    process.signal(Signal::TSTP);
    let redlock_pid = process.pid().as_raw_pid().to_string();
    assert!(soon(|| state_of(&pid).starts_with('T') && state_of(&redlock_pid).starts_with('T')));
    process.signal(Signal::CONT);
    assert!(soon(|| !state_of(&pid).starts_with('T')));
    assert!(is_running(&pid), "the command has exited, so writing to its FIFO would block");
    fs::write(process.path("go"), "\n").unwrap();
    assert_eq!(process.finish().code, 6);
}

#[test]
fn run_suspended_past_its_ttl_reports_the_lost_lock() {
    let servers = Server::start_some(3);
    let mut process = CommandLine::new(&servers, "run --ttl 6s x").script("echo up >up; sleep 60").start();
    process.wait_for("up");
    process.signal(Signal::TSTP);
    assert!(soon(|| process.err().contains("redlock is not responding")), "{}", process.err());
    assert!(soon(|| servers.iter().all(|server| server.get("x").is_none())));
    process.signal(Signal::CONT);
    let ended = process.finish();
    // The message depends on what `redlock` notices first after it resumes: that the lock has expired, or
    // that the watchdog has stopped the command.
    let reports_loss =
        ["x was lost (", "x was lost before the command ended"].map(|message| ended.err.contains(message));
    assert!(ended.code == 79 && reports_loss.contains(&true), "{}", ended.err);
    assert!(!ended.err.contains("watchdog"), "{}", ended.err);
}

#[test]
fn command_gets_its_own_process_group_unless_in_foreground_mode() {
    let servers = Server::start_some(3);
    for (options, has_own_group) in [("", true), ("--foreground", false)] {
        let line = CommandLine::new(&servers, &format!("run {options} x"));
        // The fifth field of `stat` is the process group.
        let mut process = line.script("echo $$ $(cut -d ' ' -f 5 /proc/$$/stat) >ids; sleep 100").start();
        let ids = process.wait_for("ids");
        let (pid, group) = ids.split_once(' ').unwrap();
        assert_eq!(pid == group.trim(), has_own_group, "{ids}");
        process.signal(Signal::TERM);
        assert_eq!(process.finish().code, 143);
        assert!(is_released(&servers, "x"));
    }
}

/// A wrapper script that runs `redlock` as an unprivileged user. That user can start processes as another
/// user, as with sudo, but cannot send signals to those processes. `dac_override` lets the user reach the
/// test's directory, and a binary in a private directory such as `/root`.
const AS_UNPRIVILEGED_USER: &str = r#"
caps=+setuid,+dac_override
exec unshare --pid --fork --kill-child --mount-proc \
    setpriv --reuid 65534 --inh-caps $caps --ambient-caps $caps "$@"
"#;

#[test]
fn lock_is_held_until_an_unkillable_process_exits_in_own_pid_namespace() {
    let servers = Server::start_some(3);
    let run = "run --ttl 9s --kill-after 300ms --at-most 4s x";
    let script = "echo up >up; setpriv --reuid 65533 sh -c 'while [ ! -e go ]; do sleep 0.1; done'; true";
    let mut process = CommandLine::new(&servers, run).wrapped_in(AS_UNPRIVILEGED_USER).script(script).start();
    process.wait_for("up");
    let reported = soon(|| process.err().contains("holding the lock on x until it exits"));
    assert!(reported, "this test requires root, and unshare and setpriv from util-linux: {}", process.err());
    assert!(is_extended_for(&servers[0], GRACE), "{}", process.err());
    fs::write(process.path("go"), "").unwrap();
    let ended = process.wait();
    assert!(ended.code == 124 && !ended.err.contains("without the lock"), "{}", ended.err);
    assert!(is_released(&servers, "x"));
}

#[test]
fn unkillable_process_that_outlives_the_lock_is_reported_in_own_pid_namespace() {
    let servers = Server::start_some(3);
    // Write `up` only after changing the user, because `redlock` can kill the command before that change.
    let script = "exec setpriv --reuid 65533 sh -c 'echo up >up; exec sleep 100'";
    let line =
        CommandLine::new(&servers, "run --ttl 6s --kill-after 300ms x").wrapped_in(AS_UNPRIVILEGED_USER);
    let mut process = line.script(script).start();
    process.wait_for("up");
    servers.iter().for_each(|server| server.command::<()>(&["SET", "x", "another"]));
    let ended = process.wait();
    assert_eq!(ended.code, 79, "{}", ended.err);
    assert!(ended.err.contains("is still running without the lock on x"), "{}", ended.err);
}

#[test]
fn failure_to_forward_a_signal_is_reported_in_own_pid_namespace() {
    let servers = Server::start_some(3);
    let wrapper = r#""$@" & while [ ! -e up ]; do sleep 0.1; done; kill $!; wait $!"#;
    let script = "exec setpriv --reuid 65533 sh -c 'echo up >up; while [ ! -e go ]; do sleep 0.1; done'";
    let process = CommandLine::new(&servers, "run x")
        .wrapped_in(wrapper)
        .wrapped_in(AS_UNPRIVILEGED_USER)
        .script(script)
        .start();
    assert!(soon(|| process.err().ends_with('\n')));
    fs::write(process.path("go"), "").unwrap();
    let ended = process.finish();
    let expected = "redlock: cannot forward SIGTERM to the command: Operation not permitted (os error 1)\n";
    assert_eq!(ended.err, expected);
    assert!(is_released(&servers, "x"));
}

#[test]
fn lock_is_held_after_sigterm_until_child_processes_exit() {
    let wait = "while [ ! -e go ]; do sleep 0.1; done";
    let slow = format!(r#"sh -c 'trap "{wait}; exit" TERM; echo up >up; while :; do sleep 0.1; done'"#);
    let cases =
        [(format!("{slow}; true"), 143), (format!("trap 'exit 7' TERM; {slow} & while :; do wait; done"), 7)];
    in_parallel(cases, |(script, code)| {
        let servers = Server::start_some(3);
        let mut process = CommandLine::new(&servers, "run --ttl 9s x").script(&script).start();
        process.wait_for("up");
        process.signal(Signal::TERM);
        assert!(soon(|| process.err().contains("the command has ended, but process group ")));
        assert!(is_extended_for(&servers[0], GRACE), "{}", process.err());
        fs::write(process.path("go"), "").unwrap();
        let ended = process.wait();
        assert_eq!(ended.code, code, "{}", ended.err);
        assert!(is_released(&servers, "x"));
    });
}

/// timeout(1) runs its child in a new process group, so signaling the command's group does not reach the
/// child. Both `redlock` and its watchdog must find that child and stop it.
#[test]
fn descendant_in_another_process_group_is_stopped_with_the_command() {
    let servers = Server::start_some(3);
    let script = "timeout 60 sh -c 'echo $$ >other; while :; do sleep 0.1; done'; true";
    let mut process = CommandLine::new(&servers, "run --at-most 4s x").script(script).start();
    let descendant = process.wait_for("other");
    let ended = process.wait();
    assert_eq!(ended.code, 124, "{}", ended.err);
    assert!(!is_running(&descendant) && !ended.err.contains("not stopped"), "{}", ended.err);

    let mut process = CommandLine::new(&servers, "run x").script(script).start();
    let descendant = process.wait_for("other");
    process.signal(Signal::KILL);
    assert!(soon(|| !is_running(&descendant)), "the watchdog must stop the child of timeout(1)");
}
