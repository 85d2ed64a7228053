//! Tests the watchdog, a second process that stops the command if `redlock run` is killed or hangs. The tests
//! find the watchdog in `/proc`, and kill or suspend either process at awkward moments. The file also covers
//! unusual ways to start `redlock`: as process 1, with blocked or ignored signals, or with closed file
//! descriptors.

use std::{fs, thread, time::Duration};

use redlock_tests::harness::server::{Server, everywhere};
use rustix::process::Signal;

use crate::cli::process::{
    CommandLine, Process, helper_of, in_parallel, is_released, is_running, send_signal, soon, state_of,
};

/// A lock token that stands for another client.
const OTHER_TOKEN: &str = "ffffffffffffffffffffffffffffffff";
/// If `redlock` mistook a zombie for a running process, stopping the command would take the whole
/// `--kill-after`, which is longer than the tests wait.
const RUN_ARGUMENTS: &str = "run --ttl 3m --kill-after 1m x";

fn watchdog_of(process: &Process) -> Option<String> {
    helper_of(process, "watchdog")
}

/// `pkill redlock` matches the name of a process, and `pkill -f redlock` its command line.
#[test]
fn job_is_stopped_if_every_process_of_the_run_that_is_called_redlock_is_killed() {
    let servers = Server::start_some(1);
    let line = CommandLine::new(&servers, RUN_ARGUMENTS);
    let mut process = line.script("echo $$ >up; while :; do sleep 0.1; done").start();
    let (job, watchdog) = (process.wait_for("up"), watchdog_of(&process).unwrap());
    let read = |file| fs::read_to_string(format!("/proc/{watchdog}/{file}")).unwrap();
    let names = read("comm") + &read("cmdline");
    if names.contains("redlock") {
        send_signal(&watchdog, Signal::KILL);
    }
    process.signal(Signal::KILL);
    assert!(soon(|| !is_running(&job)), "{names:?}");
    assert!(names.starts_with("lock-watchdog\n"), "{names:?}");
}

#[test]
fn watchdog_starts_even_if_the_binary_was_replaced_or_removed() {
    for replaced in [true, false] {
        let servers = Server::start_some(3);
        servers.iter().for_each(|server| server.command::<()>(&["SET", "x", OTHER_TOKEN]));
        let line = CommandLine::new(&servers, "run --verbose x")
            .wrapped_in(r#"cp "$1" own; shift; exec ./own "$@""#);
        let script = "echo up >up; while [ ! -e go ]; do sleep 0.1; done; exit 6";
        let mut process = line.script(script).start();
        assert!(soon(|| process.err().contains("acquire: held")), "{}", process.err());
        fs::remove_file(process.path("own")).unwrap();
        if replaced {
            fs::write(process.path("own"), "another version").unwrap();
        }
        servers.iter().for_each(|server| server.command::<()>(&["DEL", "x"]));
        process.wait_for("up");
        assert!(watchdog_of(&process).is_some(), "no watchdog");
        fs::write(process.path("go"), "").unwrap();
        let ended = process.wait();
        assert_eq!(ended.code, 6, "replaced: {replaced}: {}", ended.err);
    }
}

/// `redlock` must learn that the watchdog stopped the command even if the watchdog dies without an exit code.
/// This can happen on a busy machine, because `redlock` kills a watchdog that is slow to exit.
#[test]
fn exit_code_is_79_if_the_watchdog_dies_after_stopping_the_command() {
    let servers = Server::start_some(3);
    let script = "trap 'kill -9 $(cat watchdog); exit 0' TERM; echo $$ >up; while :; do sleep 0.1; done";
    let mut process = CommandLine::new(&servers, "run --ttl 9s x").script(script).start();
    let command = process.wait_for("up");
    fs::write(process.path("watchdog"), watchdog_of(&process).unwrap()).unwrap();
    process.signal(Signal::STOP);
    assert!(soon(|| !is_running(&command)), "{}", process.err());
    process.signal(Signal::CONT);
    let ended = process.wait();
    assert_eq!(ended.code, 79, "{ended:?}");
}

/// A script that creates two orphans: a background process that dies together with the script at SIGTERM, and
/// a short-lived process in its own session. Both remain zombies unless some process reaps them.
const ORPHANS_SCRIPT: &str = r#"
sleep 60 & (setsid sh -c 'sleep 0.2' &)
trap "exit 3" TERM
while :; do sleep 0.1; done
"#;

#[test]
fn redlock_as_process_1_reaps_orphans_and_stops_promptly_in_own_pid_namespace() {
    let servers = Server::start_some(3);
    // `--kill-child` ends the namespace's processes when `unshare` is killed, so a failed test leaves none.
    let wrapper = r#"exec unshare --pid --fork --kill-child --mount-proc "$@""#;
    let script = r#"
(sleep 0.1 & echo $! >orphans; sleep 0.1 & echo $! >>orphans)
for orphan in $(cat orphans); do while [ -e /proc/$orphan ]; do sleep 0.1; done; done
sleep 60 &
trap "exit 3" TERM
kill -TERM 1
while :; do sleep 0.1; done
"#;
    let ended = CommandLine::new(&servers, RUN_ARGUMENTS).wrapped_in(wrapper).script(script).finish();
    assert_eq!(ended.code, 3, "this test requires root and unshare from util-linux: {}", ended.err);
    assert!(is_released(&servers, "x"));
}

#[test]
fn unreaped_zombies_do_not_delay_stopping_in_own_pid_namespace() {
    let servers = Server::start_some(3);
    // Process 1 starts as a shell, and then replaces itself with `sleep`, which never reaps its children.
    let wrapper = r#"exec unshare --pid --fork --kill-child --mount-proc sh -c '("$@"; echo $? >code) & echo >start; exec sleep 60' sh "$@""#;
    let process = CommandLine::new(&servers, &RUN_ARGUMENTS.replace("run", "run --at-most 2s"))
        .wrapped_in(wrapper)
        .script(ORPHANS_SCRIPT)
        .start();
    assert!(soon(|| process.read("code").ends_with('\n')), "{}", process.err());
    assert_eq!(
        process.read("code"),
        "124\n",
        "this test requires root and unshare from util-linux: {}",
        process.err()
    );
    assert!(is_released(&servers, "x"));
}

#[test]
fn time_limit_and_sigkill_are_each_reported_once_for_an_overdue_command() {
    let servers = Server::start_some(3);
    // The command inherits SIGTERM as ignored, because it might not set a trap before the time limit.
    let line = CommandLine::new(&servers, "run --at-most 300ms --kill-after 500ms x");
    let ended = line.wrapped_in(r#"trap "" TERM; exec "$@""#).script("exec sleep 60").finish();
    assert_eq!(ended.code, 124, "{}", ended.err);
    assert_eq!(
        ended.err,
        "redlock: the --at-most time limit was reached: stopping the command\n\
         redlock: sent SIGKILL to the job, because it did not exit in time after SIGTERM\n"
    );
}

#[test]
fn exit_code_is_passed_on_with_sigchld_ignored_or_descriptors_closed() {
    let servers = Server::start_some(3);
    for wrapper in [r#"trap "" CHLD; exec env --ignore-signal=CHLD "$@""#, r#"exec "$@" <&- >&-"#] {
        let ended = CommandLine::new(&servers, "run x").wrapped_in(wrapper).script("true; exit 7").finish();
        assert_eq!((ended.code, ended.err.as_str()), (7, ""), "{wrapper}");
        let no_wait = CommandLine::new(&servers, "run -n x")
            .wrapped_in(wrapper)
            .script("sh -c 'exit 5'; exit $?")
            .finish();
        assert_eq!((no_wait.code, no_wait.err.as_str()), (5, ""), "{wrapper}");
    }
}

#[test]
fn signal_blocked_at_startup_still_reaches_the_command() {
    let servers = Server::start_some(3);
    let wrapper = r#"exec env --block-signal=TERM "$@""#;
    let script =
        "trap 'exit 7' TERM; echo $$ >up; i=0; while [ $i -lt 400 ]; do sleep 0.1; i=$((i + 1)); done";
    let mut process =
        CommandLine::new(&servers, "run --kill-after 1s x").wrapped_in(wrapper).script(script).start();
    process.wait_for("up");
    process.signal(Signal::TERM);
    let ended = process.wait();
    assert_eq!(ended.code, 7, "{}", ended.err);
}

#[test]
fn suspended_watchdog_does_not_block_redlock_from_exiting() {
    let servers = Server::start_some(3);
    let script = "echo up >up; while [ ! -e go ]; do sleep 0.1; done; exit 6";
    let mut process = CommandLine::new(&servers, "run x").script(script).start();
    process.wait_for("up");
    let watchdog = watchdog_of(&process).unwrap();
    send_signal(&watchdog, Signal::STOP);
    assert!(soon(|| state_of(&watchdog).starts_with('T')));
    fs::write(process.path("go"), "").unwrap();
    let ended = soon(|| process.has_ended());
    if !ended {
        send_signal(&watchdog, Signal::CONT);
    }
    assert!(ended, "redlock is stuck waiting for its suspended watchdog");
    assert_eq!(process.wait().code, 6);
    assert!(!is_running(&watchdog) && is_released(&servers, "x"));
}

/// The watchdog can stall between its SIGTERM and its SIGKILL if the machine is suspended or overloaded. It
/// must still send SIGKILL when it resumes, even though the deadline has passed.
#[test]
fn watchdog_suspended_past_its_deadline_still_kills_the_command() {
    let servers = Server::start_some(3);
    let script = r#"trap "echo term >term" TERM; echo $$ >up; while :; do sleep 0.1; done"#;
    let mut process = CommandLine::new(&servers, "run --ttl 15s --kill-after 4s x").script(script).start();
    let command = process.wait_for("up");
    let watchdog = watchdog_of(&process).unwrap();
    process.signal(Signal::KILL);
    assert!(soon(|| !process.read("term").is_empty()), "{}", process.err());
    send_signal(&watchdog, Signal::STOP);
    // Keep the watchdog suspended beyond its deadline for SIGKILL (4 s), and beyond the extra second for
    // which it waits for killed processes to disappear.
    thread::sleep(Duration::from_millis(5_500));
    send_signal(&watchdog, Signal::CONT);
    assert!(soon(|| !is_running(&command)), "{}", process.err());
}

#[test]
fn killed_watchdog_is_replaced() {
    let servers = Server::start_some(3);
    let script = r#"trap 'echo term >term; exit 0' TERM; echo $$ >up; while :; do sleep 0.1; done"#;
    let mut process = CommandLine::new(&servers, "run --ttl 9s x").script(script).start();
    let command = process.wait_for("up");
    let first = watchdog_of(&process).unwrap();
    send_signal(&first, Signal::KILL);
    // Wait for this message before killing `redlock`, because the new watchdog may not know which command to
    // stop until then.
    let was_replaced = soon(|| process.err().contains("the watchdog was killed, and has been replaced"));
    process.signal(Signal::KILL);
    process.wait();
    let stopped = was_replaced && soon(|| !is_running(&command));
    if !stopped {
        send_signal(&command, Signal::KILL);
    }
    assert!(was_replaced, "the watchdog was not replaced");
    assert!(stopped, "the new watchdog did not stop the command");
    assert_eq!(process.read("term"), "term\n", "{}", process.err());
}

#[test]
fn command_is_still_watched_after_sigterm_hits_a_starting_watchdog() {
    let servers = Server::start_some(3);
    in_parallel(0..12, |run| {
        // The command ignores SIGTERM, so the watchdog has to stop it with SIGKILL.
        let line = CommandLine::new(&servers, &format!("run --kill-after 300ms x{run}"));
        let mut process = line.script(r#"trap "" TERM; echo $$ >up; while :; do sleep 0.1; done"#).start();
        // Imitate a service manager that sends SIGTERM to all processes of a service. The signal can reach a
        // new watchdog before the watchdog has started to ignore it.
        let watchdog = soon(|| watchdog_of(&process).map(|pid| send_signal(&pid, Signal::TERM)).is_some());
        assert!(watchdog, "run {run}: no watchdog");
        let command = process.wait_for("up");
        process.signal(Signal::KILL);
        process.wait();
        let stopped = soon(|| !is_running(&command));
        if !stopped {
            send_signal(&command, Signal::KILL);
        }
        assert!(stopped, "run {run}: the command is still running without a watchdog");
    });
}

/// `redlock` resumes after the lock has expired and the watchdog has sent SIGTERM, so it must kill the
/// remaining processes itself. The test kills the watchdog to imitate a busy machine, on which the watchdog's
/// SIGKILL would come too late.
#[test]
fn redlock_resumed_after_a_suspension_kills_processes_that_the_watchdog_left_running() {
    let servers = Server::start_some(3);
    let script = r#"sh -c 'trap "" TERM; exec sleep 100' & echo $! >background
        trap 'exit 0' TERM; echo $$ >up; while :; do sleep 0.1; done"#;
    let mut process = CommandLine::new(&servers, "run --ttl 6s x").script(script).start();
    let (command, background) = (process.wait_for("up"), process.wait_for("background"));
    let watchdog = watchdog_of(&process).unwrap();
    process.signal(Signal::STOP);
    assert!(soon(|| !is_running(&command)), "{}", process.err());
    send_signal(&watchdog, Signal::KILL);
    assert!(soon(|| everywhere(&servers, "x", None)));
    process.signal(Signal::CONT);
    let ended = process.wait();
    let survived = is_running(&background);
    if survived {
        send_signal(&background, Signal::KILL);
    }
    assert_eq!((ended.code, survived), (79, false), "{}", ended.err);
}

/// Each command kills `redlock` as soon as it starts, so only the watchdog can stop the command.
#[test]
fn command_starts_only_after_the_watchdog_knows_its_pid() {
    let servers = Server::start_some(3);
    let run = |number| {
        let line = CommandLine::new(&servers, &format!("run --kill-after 100ms x{number}"));
        let process = line.script("echo $$ >up; kill -9 $PPID; exec sleep 60").start();
        assert!(soon(|| process.read("up").ends_with('\n')), "{}", process.err());
        process
    };
    let processes: Vec<_> = (0..20).map(run).collect();
    let mut unwatched: Vec<_> =
        processes.iter().map(|process| process.read("up").trim().to_owned()).collect();
    soon(|| {
        unwatched.retain(|command| is_running(command));
        unwatched.is_empty()
    });
    unwatched.iter().for_each(|command| send_signal(command, Signal::KILL));
    assert!(unwatched.is_empty(), "{} commands are still running without a watchdog", unwatched.len());
}

#[test]
fn script_without_a_shebang_is_run_by_sh() {
    let servers = Server::start_some(3);
    let create_script = "echo 'echo $1; exit 5' >bare-script; chmod +x bare-script; PATH=$PATH:.; exec \"$@\" -- $COMMAND arg";
    for command in ["./bare-script", "bare-script"] {
        let ended = CommandLine::new(&servers, "run x")
            .wrapped_in(create_script)
            .variable("COMMAND", command)
            .finish();
        assert_eq!((ended.code, ended.out.as_str(), ended.err.as_str()), (5, "arg\n", ""), "{command}");
    }
}

#[test]
fn foreground_mode_forwards_sigint_and_sigquit_without_a_terminal() {
    let servers = Server::start_some(3);
    for signal in [Signal::INT, Signal::QUIT] {
        let script = "trap 'exit 7' INT QUIT; echo up >up; while :; do sleep 0.1; done";
        // Restore the default actions for SIGINT and SIGQUIT, because a shell that runs the tests in the
        // background makes the tests ignore both. `setsid` detaches `redlock` from any terminal.
        let wrapper = r#"exec env --default-signal=INT,QUIT setsid "$@""#;
        let line = CommandLine::new(&servers, "run --foreground x").wrapped_in(wrapper).script(script);
        let mut process = line.start();
        process.wait_for("up");
        process.signal(signal);
        assert_eq!(process.wait().code, 7, "{signal:?}: {}", process.err());
    }
}
