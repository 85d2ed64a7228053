//! Tests `--orphans`, which decides what `redlock run` does if the command exits by itself while processes
//! that it started are still running.

use std::{
    fs,
    io::ErrorKind,
    net::TcpListener,
    time::{Duration, Instant},
};

use redlock_tests::harness::server::Server;
use rustix::process::Signal;

use crate::cli::{
    process::{
        CommandLine, Process, in_parallel, is_extended, is_released, is_running, send_signal, soon, state_of,
    },
    terminal::Terminal,
};

/// The source of the program `worker NAME [SIGNAL]...`, which writes its PID to the file NAME and runs until
/// that file is removed. The worker survives the listed signals, and logs them in the file NAME.signals.
/// `sleep` runs in the background, so that the shell handles each signal at once.
const WORKER: &str = r#"#!/bin/sh
exec 2>/dev/null
name=$1; shift
for signal; do trap "echo $signal >>$name.signals" $signal; done
echo $$ >$name
while [ -e $name ]; do sleep 0.1 & wait $!; done"#;

/// Creates `worker`, and defines shell functions that start a worker and wait until it is running. Each
/// function's name is also its worker's name. Unlike `daemon`, `other_session` belongs to the job, because it
/// keeps a subshell as its parent. The `true` stops that subshell from calling `exec`.
const PRELUDE: &str = r#"printf %s "$WORKER" >worker; chmod +x worker
started() { until [ -s $1 ]; do sleep 0.01; done; }
same_group() { ./worker same_group "$@" & started same_group; }
other_group() { bash -c "set -m; ./worker other_group $* &"; started other_group; }
other_session() { (setsid ./worker other_session "$@"; true) & started other_session; }
daemon() { setsid ./worker daemon & started daemon; }"#;

const JOB_WORKERS: [&str; 3] = ["same_group", "other_group", "other_session"];
const WAITING: &str = "redlock: the command has exited, but these processes are still running: ";
/// How long `--orphans warn` lets processes run before it names them.
const WARNING_DELAY: Duration = Duration::from_millis(500);

/// A `redlock run` that takes the lock `x` on a server that no other run uses.
struct Run {
    process: Process,
    servers: Vec<Server>,
}

impl Run {
    /// Starts `redlock run` with `options`. The `script` can use the functions of `PRELUDE`.
    fn start(options: &str, script: &str) -> Self {
        let servers = Server::start_some(1);
        let line = CommandLine::new(&servers, &format!("run {options} x")).variable("WORKER", WORKER);
        let process = line.script(&format!("{PRELUDE}\n{script}")).with_default_signals().start();
        Self { process, servers }
    }

    /// Starts `script` with `--orphans wait`, and returns once `redlock` is waiting for the orphans.
    fn start_waiting(options: &str, script: &str) -> Self {
        let mut run = Self::start(&format!("--orphans wait --verbose {options}"), script);
        run.wait_for_message(WAITING);
        run
    }

    fn wait_for_message(&mut self, text: &str) {
        soon(|| self.process.err().contains(text) || self.process.has_ended());
        assert!(self.process.err().contains(text), "{text:?} is missing: {}", self.process.err());
    }

    /// Lets the worker `name` exit, and waits until its parent has reaped it.
    fn finish_worker(&mut self, name: &str) {
        let pid = self.process.wait_for(name);
        assert!(is_running(&pid), "{name} has already exited: {}", self.process.err());
        fs::remove_file(self.process.path(name)).unwrap();
        assert!(soon(|| state_of(&pid).is_empty()), "{name} was not reaped: {}", self.process.err());
    }

    /// Sends the signal of Ctrl-Z, and waits until `redlock` has suspended itself.
    fn suspend(&self) {
        self.process.signal(Signal::TSTP);
        let pid = self.process.pid().as_raw_pid().to_string();
        assert!(soon(|| state_of(&pid) == "T"), "{}", self.process.err());
    }

    fn is_running(&mut self, name: &str) -> bool {
        is_running(&self.process.wait_for(name))
    }

    fn signals_of(&self, name: &str) -> String {
        self.process.read(&format!("{name}.signals"))
    }

    fn assert_lock_is_extended(&mut self) {
        assert!(is_extended(&self.servers[0]) && !self.process.has_ended(), "{}", self.process.err());
    }

    /// Waits for `redlock` to exit with `code` and to release the lock, and returns its messages.
    fn assert_exits_with(&mut self, code: i32) -> String {
        let ended = self.process.wait();
        assert_eq!(ended.code, code, "{ended:?}");
        assert!(is_released(&self.servers, "x"), "{ended:?}");
        ended.err
    }
}

/// Returns what `--orphans warn` prints about the process `pid`, which runs `program`.
fn warning(pid: &str, program: &str) -> String {
    format!(
        "redlock: the command has exited, but these processes may keep running without the lock on x: \
         {pid} ({program})\n\
         redlock: pass --orphans wait and --at-most to wait for them, or --orphans ignore to accept that\n"
    )
}

#[test]
fn warn_names_a_surviving_program_and_keeps_the_exit_code() {
    let cases = [("", "same_group", 0), ("--quiet", "other_group", 3), ("--orphans warn", "same_group", 1)];
    in_parallel(cases, |(options, worker, code)| {
        let mut run = Run::start(options, &format!("daemon; {worker}; exit {code}"));
        assert_eq!(run.assert_exits_with(code), warning(&run.process.wait_for(worker), "worker"));
        assert!(run.is_running(worker), "{options}");
    });
}

#[test]
fn warn_does_not_suggest_wait_with_foreground() {
    let mut run = Run::start("--foreground", "same_group");
    let expected = warning(&run.process.wait_for("same_group"), "worker");
    let expected = expected.replace("--orphans wait and --at-most to wait for them, or ", "");
    assert_eq!(run.assert_exits_with(0), expected);
}

#[test]
fn warn_names_an_orphan_of_a_shell_that_timeout_started() {
    in_parallel([0, 1], |code| {
        let servers = Server::start_some(3);
        let script = format!("trap 'exit {code}' USR1; echo $$ >shell; sleep 60 & echo $! >program; wait");
        let line = CommandLine::new(&servers, "run --quiet x -- timeout 60 sh -c");
        let mut process = line.arguments([script]).start();
        let (program, shell) = (process.wait_for("program"), process.wait_for("shell"));
        assert!(soon(|| fs::read_to_string(format!("/proc/{program}/comm")).unwrap() == "sleep\n"));
        let start = Instant::now();
        send_signal(&shell, Signal::USR1);
        let ended = process.wait();
        assert!(is_running(&program) && start.elapsed() >= WARNING_DELAY, "{ended:?}");
        send_signal(&program, Signal::KILL);
        assert_eq!((ended.code, ended.err), (code, warning(&program, "sleep")));
        assert!(is_released(&servers, "x"));
    });
}

#[test]
fn warn_holds_the_lock_for_a_program_that_exits_soon() {
    // The worker starts about 0.2 s after the command has exited, and the test then ends it at once.
    let mut run = Run::start("", "echo up >up; started go; (sleep 0.2; exec ./worker late) &");
    run.process.wait_for("up");
    let start = Instant::now();
    fs::write(run.process.path("go"), "go").unwrap();
    assert!(soon(|| run.process.read("late").ends_with('\n')));
    let worker = run.process.wait_for("late");
    let was_held = run.servers[0].get("x").is_some();
    fs::remove_file(run.process.path("late")).unwrap();
    assert!(soon(|| !is_running(&worker)));
    // On a busy machine, the test can be too slow, and `redlock` is then right to warn.
    let was_late = start.elapsed() >= WARNING_DELAY;
    let messages = run.assert_exits_with(0);
    assert!(was_late || was_held && messages.is_empty(), "{messages}");
}

#[test]
fn job_that_leaves_nothing_or_only_a_daemon_ends_silently() {
    in_parallel(["", "--orphans wait"], |options| {
        let mut run = Run::start(options, "sleep 0 & wait; exit 3");
        assert_eq!(run.assert_exits_with(3), "", "{options}");
        let mut run = Run::start(options, "daemon; exit 3");
        assert_eq!(run.assert_exits_with(3), "", "{options}");
        assert!(run.is_running("daemon"), "{options}");
    });
}

/// timeout(1) exits with 124 when its time limit is reached.
#[test]
fn warn_and_wait_name_a_daemon_if_the_command_exits_with_124() {
    in_parallel(["--orphans warn", "--orphans wait"], |options| {
        let mut run = Run::start(options, "daemon; exit 124");
        let expected = format!(
            "redlock: these processes have not exited, and may keep running without the lock on x: {}\n",
            run.process.wait_for("daemon")
        );
        assert_eq!(run.assert_exits_with(124), expected, "{options}");
    });
}

#[test]
fn ignore_prints_nothing_even_if_the_command_exits_with_124() {
    in_parallel([0, 124], |code| {
        let mut run = Run::start("--orphans ignore", &format!("same_group; daemon; exit {code}"));
        assert_eq!(run.assert_exits_with(code), "");
        assert!(run.is_running("same_group") && run.is_running("daemon"), "{code}");
    });
}

#[test]
fn wait_holds_the_lock_until_the_last_worker_has_exited() {
    let cases = [
        ("other_group", "same_group", 0),
        ("same_group", "other_group", 3),
        ("same_group", "other_session", 124),
    ];
    in_parallel(cases, |(first, last, code)| {
        let mut run = Run::start_waiting("--ttl 6s", &format!("daemon; {first}; {last}; exit {code}"));
        let named = format!("{} (worker)", run.process.wait_for(first));
        run.wait_for_message(&named);
        run.finish_worker(first);
        run.assert_lock_is_extended();
        run.finish_worker(last);
        let messages = run.assert_exits_with(code);
        assert_eq!(messages.matches(WAITING).count(), 1, "{messages}");
        assert!(run.is_running("daemon"), "{messages}");
    });
}

#[test]
fn wait_holds_the_lock_if_the_command_ignores_sigterm_and_succeeds() {
    let mut run = Run::start("--orphans wait --verbose --ttl 6s", "trap '' TERM; same_group; started go");
    run.process.wait_for("same_group");
    run.process.signal(Signal::TERM);
    run.wait_for_message("forwarding SIGTERM");
    fs::write(run.process.path("go"), "go").unwrap();
    run.wait_for_message(WAITING);
    run.finish_worker("same_group");
    run.assert_exits_with(0);
}

#[test]
fn wait_with_foreground_is_refused_before_any_connection() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let node = listener.local_addr().unwrap();
    let line = format!("run --node {node} --no-wait --orphans wait --foreground x");
    let ended = CommandLine::without_nodes(&line).script("echo ran").finish();
    assert_eq!((ended.code, ended.out.as_str()), (64, ""), "{ended:?}");
    assert!(ended.err.contains("--orphans wait cannot be used with --foreground"), "{ended:?}");
    listener.set_nonblocking(true).unwrap();
    assert_eq!(listener.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
}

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
    let cases = [("other_session", WAITING), ("other_session; wait", "started the command")];
    in_parallel(cases, |(script, message)| {
        let mut run = Run::start("--orphans wait --verbose --ttl 12s", script);
        run.process.wait_for("other_session");
        run.wait_for_message(message);
        run.suspend();
        run.process.signal(Signal::KILL);
        assert!(soon(|| !run.is_running("other_session")), "{script}: {}", run.process.err());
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
