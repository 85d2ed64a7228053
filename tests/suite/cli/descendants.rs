//! Tests how `redlock run` stops descendants of the command that have started their own session, and so do
//! not receive signals sent to the command's process group. These descendants must end with the command. The
//! exception is a daemon, whose parent has already exited: `redlock` leaves it running and prints its PID.

use std::fs;

use redlock_tests::harness::server::{Server, everywhere};
use rustix::process::{Pid, Signal, kill_process};

use crate::cli::process::{CommandLine, Process, in_parallel, is_extended, is_released, is_running, soon};

/// Scripts that start a descendant in a new session, each with a description. The descendant writes its PID
/// to the file `other` once it is running. The final `true` stops the shell from calling `exec` on its last
/// command, which would leave the descendant without that shell as its parent.
const SESSION_SCRIPTS: [(&str, &str); 4] = [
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

/// A script that starts a daemon. The daemon's parent has exited by the time the file `up` appears.
const DAEMON_SCRIPT: &str = "
(setsid sh -c 'echo $$ >other; exec sleep 60' &)
while [ ! -s other ]; do sleep 0.1; done
echo up >up
while :; do sleep 0.1; done
";

/// The event that makes the command end: the loss of the lock, or a signal to `redlock`.
#[derive(Clone, Copy, Debug, PartialEq)]
enum StopCause {
    LockLost,
    Signal(Signal),
}

const STOP_CAUSES: [StopCause; 3] =
    [StopCause::LockLost, StopCause::Signal(Signal::TERM), StopCause::Signal(Signal::KILL)];

/// Starts `script` under the lock `name`, and returns `redlock` and the PID of the script's descendant.
fn start(servers: &[Server], name: &str, script: &str) -> (Process, String) {
    let line = CommandLine::new(servers, &format!("run --ttl 6s --kill-after 1s {name}"));
    let mut process = line.script(script).start();
    let descendant = process.wait_for("other");
    (process, descendant)
}

fn stop_command(servers: &[Server], name: &str, process: &Process, cause: StopCause) {
    match cause {
        StopCause::LockLost => servers.iter().for_each(|server| server.command::<()>(&["DEL", name])),
        StopCause::Signal(signal) => process.signal(signal),
    }
}

fn kill(pid: &str) {
    let _ = kill_process(Pid::from_raw(pid.parse().unwrap()).unwrap(), Signal::KILL);
}

#[test]
fn descendants_in_other_sessions_are_stopped_with_the_command() {
    let servers = Server::start_some(3);
    let cases = SESSION_SCRIPTS
        .iter()
        .flat_map(|(description, script)| STOP_CAUSES.map(|cause| (description, script, cause)));
    // Skip the cases that would never finish. After forwarding SIGTERM, `redlock` waits without a time limit
    // for a descendant that ignores the signal.
    let endless = |description: &str, cause| {
        cause == StopCause::Signal(Signal::TERM) && description.contains("ignores")
    };
    let cases = cases.filter(|(description, _, cause)| !endless(description, *cause));
    in_parallel(cases.enumerate(), |(number, (description, script, cause))| {
        let name = format!("x{number}");
        let (mut process, descendant) = start(&servers, &name, script);
        stop_command(&servers, &name, &process, cause);
        let ended = process.wait();
        // If `redlock` was killed, its watchdog may still be stopping the descendant, so wait for that.
        let gone = if cause == StopCause::Signal(Signal::KILL) {
            soon(|| !is_running(&descendant))
        } else {
            !is_running(&descendant)
        };
        kill(&descendant);
        assert!(gone, "{description} is still running, {cause:?}: {}", ended.err);
        assert!(!ended.err.contains("not stopped"), "{description}, {cause:?}: {}", ended.err);
        assert!(
            cause == StopCause::Signal(Signal::KILL) || is_released(&servers, &name),
            "{description}, {cause:?}"
        );
    });
}

#[test]
fn lock_is_held_until_a_descendant_that_ignores_sigterm_exits() {
    let servers = Server::start_some(3);
    let (mut process, descendant) = start(&servers, "x", SESSION_SCRIPTS[2].1);
    process.signal(Signal::TERM);
    let reported = soon(|| process.err().contains("the command has ended, but process group "));
    let held = !everywhere(&servers, "x", None);
    kill(&descendant);
    assert!(reported && held, "{}", process.err());
    assert_eq!(process.wait().code, 143);
    assert!(is_released(&servers, "x"));
}

/// Imitates a service manager, which sends SIGTERM and then SIGKILL if the service does not exit in time. The
/// SIGTERM ends the descendant's parent, but the watchdog must not mistake the orphan for a daemon.
#[test]
fn descendant_orphaned_by_sigterm_is_stopped_when_redlock_is_killed() {
    let servers = Server::start_some(3);
    in_parallel(SESSION_SCRIPTS[2..].iter().zip(["x", "y"]), |((description, script), name)| {
        let (mut process, descendant) = start(&servers, name, script);
        process.signal(Signal::TERM);
        assert!(
            soon(|| process.err().contains("the command has ended, but process group ")),
            "{description}"
        );
        process.signal(Signal::KILL);
        process.wait();
        let gone = soon(|| !is_running(&descendant));
        kill(&descendant);
        assert!(gone, "{description} is still running: {}", process.err());
    });
}

/// `redlock` also reports the daemon's PID, unless `redlock` itself was killed.
#[test]
fn daemon_started_by_the_command_keeps_running_when_the_command_is_stopped() {
    let servers = Server::start_some(3);
    in_parallel(STOP_CAUSES.into_iter().zip(["x", "y", "z"]), |(cause, name)| {
        let (mut process, descendant) = start(&servers, name, DAEMON_SCRIPT);
        process.wait_for("up");
        stop_command(&servers, name, &process, cause);
        let ended = process.wait();
        let watchdog_is_done =
            || cause != StopCause::Signal(Signal::KILL) || everywhere(&servers, name, None);
        assert!(soon(watchdog_is_done));
        let survived = is_running(&descendant);
        kill(&descendant);
        assert!(survived, "{cause:?}: {}", ended.err);
        let line = format!(
            "redlock: these processes were not stopped, and keep running without the lock on \
             {name}: {descendant}\n"
        );
        assert_eq!(
            ended.err.ends_with(&line),
            cause != StopCause::Signal(Signal::KILL),
            "{cause:?}: {}",
            ended.err
        );
    });
}

/// Imitates `su -c`, which starts a session and kills its shell soon after SIGTERM. The shell's cleanup is
/// then an orphan in that session. `timeout` also gives the cleanup its own process group.
#[test]
fn cleanup_that_loses_its_parent_in_another_session_is_stopped() {
    let servers = Server::start_some(3);
    let cases = ["", "timeout 60"].map(|wrapper| STOP_CAUSES.map(|cause| (wrapper, cause))).concat();
    in_parallel(cases.into_iter().enumerate(), |(number, (wrapper, cause))| {
        // After a forwarded SIGTERM, `redlock` waits for the cleanup. In the other cases, the cleanup must
        // outlast the grace period.
        let steps = if cause == StopCause::Signal(Signal::TERM) { 30 } else { 300 };
        let script = format!(
            r#"
echo 'echo $$ >cleanup; for _ in $(seq {steps}); do sleep 0.1; done; echo >finished' >step
setsid -w sh -c 'trap "{wrapper} sh step & until [ -s cleanup ]; do sleep 0.01; done; exit" TERM
    echo $$ >other; sleep 60 & wait'; true"#
        );
        let name = format!("x{number}");
        // The grace period is 4 s, so that the cleanup can start before SIGKILL even on a busy machine.
        let mut process =
            CommandLine::new(&servers, &format!("run --ttl 12s {name}")).script(&script).start();
        process.wait_for("other");
        stop_command(&servers, &name, &process, cause);
        assert!(soon(|| process.read("cleanup").ends_with('\n')), "{cause:?}: {}", process.err());
        let cleanup = process.read("cleanup").trim().to_owned();
        let ended = process.wait();
        if cause == StopCause::Signal(Signal::KILL) {
            let was_killed = soon(|| !is_running(&cleanup)) && !process.path("finished").exists();
            assert!(was_killed, "{wrapper}, {cause:?}: {}", process.err());
        }
        assert!(!is_running(&cleanup), "{wrapper}, {cause:?}: {}", ended.err);
    });
}

/// A scan lists `/proc` before it reads each process, so it misses a cleanup whose parent starts it and exits
/// in between. The test holds a scan at that point by mounting a named pipe in the namespace's private
/// `/proc`.
#[test]
fn cleanup_that_starts_during_a_scan_keeps_the_lock_in_own_pid_namespace() {
    let wrapper = r#"exec unshare --pid --fork --kill-child --mount-proc sh -c '
"$@" & redlock=$!
until [ -s other ]; do sleep 0.1; done
kill -TERM $redlock
until [ -e trapped ]; do sleep 0.1; done
mkfifo pipe && mount --bind pipe /proc/1/stat && exec 3>pipe && umount --lazy /proc/1/stat || exit
touch go
while grep -qs "^State:.[RSD]" /proc/$(cat other)/status; do sleep 0.1; done
exec 3>&-
wait $redlock
cat finished' sh "$@""#;
    let script = r#"
echo 'touch trapped; until [ -e go ]; do sleep 0.1; done; (sleep 2; echo finished >finished) & exit' >trap
setsid -w sh -c 'trap ". ./trap" TERM; echo $$ >other; while :; do sleep 0.1; done'; true"#;
    let servers = Server::start_some(3);
    let ended = CommandLine::new(&servers, "run x").wrapped_in(wrapper).script(script).finish();
    assert_eq!(ended.out, "finished\n", "{}", ended.err);
}

/// The processes are scanned only twice a second by then, so the step can begin after the last periodic scan.
#[test]
fn step_that_starts_a_session_just_before_sigkill_is_killed() {
    let servers = Server::start_some(3);
    in_parallel([3_000, 3_120, 3_240, 3_360], |millis| {
        let script = format!(
            r#"trap 'sleep {}e-3; setsid -w sh -c "echo \$\$ >step; exec sleep 60"' TERM; sleep 60 & wait"#,
            millis - 150
        );
        let line = format!("run --at-most 1s --kill-after {millis}ms x{millis}");
        let mut process = CommandLine::new(&servers, &line).script(&script).start();
        let ended = process.wait();
        // On a busy machine, the step may not have started.
        let step = process.read("step").trim().to_owned();
        let has_escaped = !step.is_empty() && is_running(&step);
        if has_escaped {
            kill(&step);
        }
        assert!(ended.code == 124 && !has_escaped, "{}", ended.err);
    });
}

/// The command leads its process group, so `setsid` has to fork. Only with `-w` does it wait for its child.
#[test]
fn command_under_setsid_keeps_the_lock_only_with_the_wait_option() {
    let script = "exec >/dev/null 2>&1; echo $$ >up; while [ -e up ]; do sleep 0.1; done";
    in_parallel([&["setsid", "-w"][..], &["setsid"]], |setsid| {
        let servers = Server::start_some(1);
        let line = CommandLine::new(&servers, "run x --").arguments(setsid.iter().copied());
        let mut process = line.arguments(["sh", "-c", script]).start();
        assert!(soon(|| process.read("up").ends_with('\n')));
        if setsid.contains(&"-w") {
            assert!(is_extended(&servers[0]) && !process.has_ended(), "{}", process.err());
        } else {
            assert!(soon(|| process.has_ended()) && is_released(&servers, "x"), "{}", process.err());
        }
        assert!(is_running(process.read("up").trim()));
        fs::remove_file(process.path("up")).unwrap();
        assert_eq!(process.wait().code, 0);
        assert!(is_released(&servers, "x"));
    });
}
