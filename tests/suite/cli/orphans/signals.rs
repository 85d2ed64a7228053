//! Tests how a job is signalled, suspended and stopped under `--orphans wait`.

use std::{
    fs::{self, File},
    time::Duration,
};

use redlock_tests::harness::server::Server;
use rustix::process::Signal;

use super::run::{JOB_WORKERS, Run, WAITING};
use crate::cli::{
    process::{CommandLine, helper_of, in_parallel, is_released, is_running, send_signal, soon, state_of},
    terminal::Terminal,
};

#[test]
fn at_most_stops_the_orphans_and_names_them() {
    // If `--kill-after` exceeds a third of the TTL, the first SIGTERM comes from `terminate_at_time_limit`
    // instead of `Supervisor::stop`.
    in_parallel(["", "--kill-after 1m"], |options| {
        // The script is minimal, so that it exits before the time limit even on a busy machine.
        let servers = Server::start_some(1);
        let line =
            CommandLine::new(&servers, &format!("run --quiet --orphans wait --at-most 2s {options} x"));
        let process = line.script("sleep 60 & echo $! >program").start();
        let mut run = Run { process, servers };
        let expected = format!(
            "{WAITING}{} (sleep)\nredlock: the --at-most time limit was reached: stopping the command\n",
            run.process.wait_for("program")
        );
        let messages = run.assert_exits_with(124);
        assert!(messages.starts_with(&expected), "{options}: {messages}");
        assert!(!run.is_running("program"), "{options}: {messages}");
    });
}

#[test]
fn lost_lock_stops_the_orphans() {
    let mut run = Run::start_waiting("--ttl 6s", &JOB_WORKERS.join("; "));
    run.servers[0].command::<()>(&["DEL", "x"]);
    let messages = run.assert_exits_with(79);
    for worker in JOB_WORKERS {
        assert!(!run.is_running(worker), "{worker}: {messages}");
    }
}

#[test]
fn watchdog_stops_the_orphans_if_redlock_is_killed() {
    in_parallel(JOB_WORKERS, |worker| {
        let mut run = Run::start_waiting("--ttl 12s", worker);
        run.process.signal(Signal::KILL);
        assert!(soon(|| !run.is_running(worker)), "{worker}: {}", run.process.err());
        assert!(run.servers[0].get("x").is_some(), "the lock expired before {worker} was seen to exit");
        assert!(soon(|| run.process.err().contains("redlock was killed")), "{}", run.process.err());
    });
}

/// When `redlock` dies, the kernel sends SIGHUP to the suspended group, which kills the worker's parent. The
/// watchdog must not mistake the worker for a daemon.
#[test]
fn watchdog_stops_a_worker_in_another_session_if_redlock_is_killed_after_ctrl_z() {
    // Start `redlock` in a new session. If its children were reparented within their own session, the
    // suspended group would not become an orphaned process group, and the kernel would send no SIGHUP.
    let in_new_session = |line: CommandLine| line.wrapped_in(r#"exec setsid "$@""#);
    in_parallel([("exit", WAITING), ("wait", "started the command")], |(ending, message)| {
        let script = format!("other_session; echo $! >parent; {ending}");
        let mut run = Run::start_with("--orphans wait --verbose --ttl 12s", &script, in_new_session);
        let parent = run.process.wait_for("parent");
        run.wait_for_message(message);
        // The watchdog acts when its input closes. Keep that pipe open until the worker's parent has died.
        // Otherwise, the watchdog could find the worker through that parent.
        let watchdog = helper_of(&run.process, "watchdog").unwrap();
        let pipe = File::options().write(true).open(format!("/proc/{watchdog}/fd/0")).unwrap();
        run.suspend();
        assert!(soon(|| state_of(&parent) == "T"), "{ending}: the parent was not suspended");
        run.process.signal(Signal::KILL);
        assert!(soon(|| !is_running(&parent)), "{ending}: the parent did not die");
        assert!(run.is_running("other_session"), "{ending}: {}", run.process.err());
        drop(pipe);
        assert!(soon(|| !run.is_running("other_session")), "{ending}: {}", run.process.err());
        assert!(run.servers[0].get("x").is_some(), "the lock expired before the worker was seen to exit");
    });
}

#[test]
fn wait_does_not_wait_for_a_daemon_that_still_had_its_parent_at_ctrl_z() {
    let mut run = Run::start("--orphans wait", "daemon; started go");
    run.process.wait_for("daemon");
    run.suspend();
    run.process.signal(Signal::CONT);
    fs::write(run.process.path("go"), "go").unwrap();
    assert_eq!(run.assert_exits_with(0), "");
    assert!(run.is_running("daemon"));
}

#[test]
fn request_to_stop_signals_each_orphan_once_and_waits_for_its_cleanup() {
    // Each case is (kill mode, signal to `redlock`, signal that the command's group must get).
    let cases = [
        ("group", Signal::TERM, "TERM\n"),
        ("group", Signal::HUP, "HUP\n"),
        ("mixed", Signal::TERM, "TERM\n"),
        ("mixed", Signal::HUP, "TERM\n"),
    ];
    in_parallel(cases, |(mode, signal, in_group)| {
        let script = JOB_WORKERS.map(|worker| format!("{worker} TERM HUP")).join("; ");
        let mut run = Run::start_waiting(&format!("--ttl 6s --kill-mode {mode} --kill-after 1m"), &script);
        run.process.signal(signal);
        // To imitate a slow cleanup, each worker survives the signal until the test lets it exit.
        for worker in JOB_WORKERS {
            run.process.wait_for(&format!("{worker}.signals"));
            run.assert_lock_is_extended();
            run.finish_worker(worker);
        }
        let messages = run.assert_exits_with(128 + signal.as_raw());
        assert_eq!(run.process.wait().signal, Some(signal.as_raw()), "{mode}: {messages}");
        let received = JOB_WORKERS.map(|worker| run.signals_of(worker));
        assert_eq!(received, [in_group, "TERM\n", "TERM\n"], "{mode}: {messages}");
    });
}

#[test]
fn sigusr1_and_ctrl_z_reach_no_orphan_outside_the_commands_group() {
    in_parallel([("group", "USR1\nUSR2\n"), ("mixed", "USR2\n")], |(mode, in_group)| {
        // The subshell that is the parent of `other_session` must survive SIGUSR1 too.
        let script = "same_group USR1 USR2; other_group USR1 USR2
            (trap : USR1; setsid ./worker other_session USR1 USR2; true) & started other_session";
        let mut run = Run::start_waiting(&format!("--ttl 12s --kill-mode {mode}"), script);
        // A worker that logs SIGUSR2 is not suspended, and has already logged any earlier SIGUSR1.
        let probe = |run: &mut Run, worker| {
            send_signal(&run.process.wait_for(worker), Signal::USR2);
            assert!(soon(|| run.signals_of(worker).contains("USR2")), "{mode}: {worker} did not log SIGUSR2");
            run.signals_of(worker)
        };
        run.process.signal(Signal::USR1);
        run.wait_for_message("forwarding SIGUSR1");
        run.suspend();
        assert!(soon(|| state_of(&run.process.wait_for("same_group")) == "T"), "{mode}");
        for worker in ["other_group", "other_session"] {
            assert_eq!(probe(&mut run, worker), "USR2\n", "{mode}: {worker}");
        }
        run.process.signal(Signal::CONT);
        assert_eq!(probe(&mut run, "same_group"), in_group, "{mode}");
        for worker in JOB_WORKERS {
            run.finish_worker(worker);
        }
        run.assert_exits_with(0);
    });
}

#[test]
fn ctrl_z_and_sigcont_suspend_and_resume_the_commands_group() {
    in_parallel(["group", "mixed"], |mode| {
        let mut run = Run::start_waiting(&format!("--ttl 12s --kill-mode {mode}"), "same_group");
        let worker = run.process.wait_for("same_group");
        // The second Ctrl-Z shows that the wait still forwards signals after it has been resumed.
        for _ in 0..2 {
            run.suspend();
            assert!(soon(|| state_of(&worker) == "T"), "{mode}: {}", run.process.err());
            run.process.signal(Signal::CONT);
            assert!(soon(|| state_of(&worker) != "T"), "{mode}: {}", run.process.err());
        }
        run.finish_worker("same_group");
        run.assert_exits_with(0);
    });
}

#[test]
fn sigcont_resumes_no_orphan_outside_the_commands_group() {
    let mut run = Run::start_waiting("--ttl 6s", "other_group");
    let worker = run.process.wait_for("other_group");
    send_signal(&worker, Signal::STOP);
    assert!(soon(|| state_of(&worker) == "T"));
    run.process.signal(Signal::CONT);
    run.wait_for_message("forwarding SIGCONT");
    // `redlock` prints "forwarding" before it sends the signal, so send SIGWINCH too. The message for
    // SIGWINCH shows that SIGCONT has been handled.
    run.process.signal(Signal::WINCH);
    run.wait_for_message("forwarding SIGWINCH");
    assert_eq!(state_of(&worker), "T");
    send_signal(&worker, Signal::CONT);
    run.finish_worker("other_group");
    run.assert_exits_with(0);
}

#[test]
fn orphan_suspended_on_terminal_input_is_stopped_after_one_ttl() {
    let servers = Server::start_some(3);
    // Reading from the terminal suspends the whole group, so the orphan first waits for the command to exit.
    let script = "(while kill -0 $$ 2>/dev/null; do sleep 0.1; done; exec cat /dev/tty) & echo $! >program";
    let line = CommandLine::new(&servers, "run --orphans wait --ttl 4s --kill-after 100ms x").script(script);
    let mut terminal = Terminal::start(line);
    let ended = terminal.process.wait();
    assert!(ended.code == 149 && ended.took >= Duration::from_secs(4), "{ended:?}");
    assert!(!is_running(&terminal.process.wait_for("program")), "{}", ended.err);
    assert!(is_released(&servers, "x"));
}
