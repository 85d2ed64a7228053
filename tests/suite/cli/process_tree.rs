//! Tests which processes of a job (the command and its descendants) are stopped, for each way in which the
//! job can end. The main test starts a job with one process of every kind, ends it, and compares the
//! survivors with a table that follows `docs/command.md`. The other tests cover special cases of finding and
//! stopping processes.

use std::{fs, iter, path::Path, process::Command, sync::Mutex, time::Instant};

use redlock_tests::harness::server::{Server, everywhere};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::cli::process::{CommandLine, Process, in_parallel, is_released, is_running, send_signal, soon};

/// The kinds of process that [`JOB`] starts. Each process writes its PID to a file named after its kind.
const PROCESS_KINDS: [&str; 6] = ["background", "group", "session", "orphan", "thread", "daemon"];

/// A script that starts one process of each kind in `PROCESS_KINDS`, and then writes its PID to the file
/// `up`. It uses `timeout` because that program moves its command to a new process group.
const JOB: &str = r#"
ulimit -c 0
step='echo $$ >$0; exec sleep 100'
sh -c "$step" background &
timeout 100 sh -c "$step" group &
setsid sh -c "$step" session &
(timeout 100 sh -c "$step" orphan &)
"$THREAD" >thread &
(setsid sh -c "$step" daemon &)
for shape in background group session orphan thread daemon; do until [ -s $shape ]; do sleep 0.2; done; done
echo $$ >up
"#;

/// The C source of a program that moves to its own process group, and keeps running after its main thread has
/// exited. It is written in C because safe Rust cannot end only the main thread.
const THREAD_SOURCE: &str = r#"
#include <pthread.h>
#include <stdio.h>
#include <unistd.h>
static pthread_t first;
static void *work(void *unused) {
    pthread_join(first, NULL);
    dprintf(1, "%d\n", getpid());
    sleep(100);
    _exit(0);
}
int main(void) {
    pthread_t second;
    setpgid(0, 0);
    first = pthread_self();
    pthread_create(&second, NULL, work, NULL);
    pthread_exit(NULL);
}
"#;

/// The signals that `redlock` forwards to the command and treats as a request to stop the job.
const STOP_SIGNALS: [Signal; 9] = [
    Signal::TERM,
    Signal::INT,
    Signal::HUP,
    Signal::QUIT,
    Signal::ALARM,
    Signal::VTALARM,
    Signal::PROF,
    Signal::IO,
    Signal::POWER,
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Ending {
    Exit(i32),
    Crash,
    /// `redlock` forwards the signal, which kills the command.
    Untrapped(Signal),
    /// `redlock` forwards the signal, and the command's trap exits with 0.
    Trapped(Signal),
    TimeLimit,
    LostLock,
    RedlockKilled,
    RedlockStalled,
}

/// A test case: how the job ends, the expected exit code of `redlock`, and the kinds of process that survive.
type Case = (Ending, i32, &'static [&'static str]);

fn cases(is_mixed: bool) -> Vec<Case> {
    let mut cases: Vec<Case> = vec![
        (Ending::Exit(0), 0, &PROCESS_KINDS),
        (Ending::Exit(3), 3, &PROCESS_KINDS),
        // `redlock` learns of a crash only afterwards. By then, a child in its own session has lost its
        // parent and looks exactly like a daemon, so that child survives too.
        (Ending::Crash, 137, &["session", "daemon"]),
        // A start script reports the crash of its service as 128+N. Other signals do not count as a crash.
        (Ending::Exit(137), 137, &["session", "daemon"]),
        (Ending::Exit(139), 139, &["session", "daemon"]),
        (Ending::Exit(143), 143, &PROCESS_KINDS),
        (Ending::Trapped(Signal::WINCH), 0, &PROCESS_KINDS),
        (Ending::TimeLimit, 124, &["daemon"]),
        (Ending::LostLock, 79, &["daemon"]),
        (Ending::RedlockKilled, 137, &["daemon"]),
        (Ending::RedlockStalled, 79, &["daemon"]),
    ];
    for signal in STOP_SIGNALS {
        cases.push((Ending::Untrapped(signal), 128 + signal.as_raw(), &["daemon"]));
        cases.push((Ending::Trapped(signal), 0, &["daemon"]));
    }
    for signal in [Signal::USR1, Signal::USR2] {
        cases.push((Ending::Untrapped(signal), 128 + signal.as_raw(), &["daemon"]));
        // SIGUSR1 and SIGUSR2 do not ask the job to stop, so this counts as a normal exit. Only the
        // `background` process dies, because it is in the process group that receives the forwarded signal.
        // With `--kill-mode mixed`, that process does not receive the signal either.
        cases.push((Ending::Trapped(signal), 0, if is_mixed { &PROCESS_KINDS } else { &PROCESS_KINDS[1..] }));
    }
    cases
}

/// Kills the listed processes when it is dropped, so that a test leaves nothing running.
pub(super) struct KillOnDrop(pub(super) Vec<String>);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        for pid in self.0.iter().filter(|pid| is_running(pid)) {
            let _ = kill_process(Pid::from_raw(pid.parse().unwrap()).unwrap(), Signal::KILL);
        }
    }
}

/// Reads the PIDs that the job has written to `files`, and returns a guard that kills those processes.
fn pids(process: &Process, files: &[&str]) -> KillOnDrop {
    KillOnDrop(
        files.iter().map(|file| process.read(file).trim().to_owned()).filter(|pid| !pid.is_empty()).collect(),
    )
}

/// Starts [`JOB`] with `arguments`, and waits until all of its processes are running. The command then waits
/// for a signal, or for an exit code in the file `go`.
fn start_job(servers: &[Server], arguments: &str, ending: Ending, thread: &Path) -> Process {
    let trap = match ending {
        Ending::Trapped(signal) => format!("trap 'exit 0' {}", signal.as_raw()),
        _ => String::new(),
    };
    let wait = match ending {
        // Replace the shell with `sleep`, because `sh` can be bash, which can survive SIGQUIT and SIGINT.
        Ending::Untrapped(_) => "exec sleep 100",
        _ => "until [ -s go ]; do sleep 0.2; done; exit $(cat go)",
    };
    // On a busy machine, the job may reach `--at-most` while it is still starting its processes. In that
    // case, try again with a longer limit.
    for limit in [3, 9, 18] {
        let options = match ending {
            Ending::TimeLimit => format!("--at-most {limit}"),
            Ending::LostLock | Ending::RedlockKilled => "--ttl 9s".to_owned(),
            // The watchdog has a sixth of the TTL for up to three scans of `/proc`, which are slow while the
            // other tests run.
            Ending::RedlockStalled => "--ttl 21s".to_owned(),
            _ => "--ttl 2m".to_owned(),
        };
        let line = CommandLine::new(servers, &format!("run {options} {arguments}")).with_default_signals();
        let line = line.variable("THREAD", thread.to_str().unwrap());
        let start = Instant::now();
        let mut process = line.script(&format!("{trap}{JOB}{wait}")).start();
        assert!(soon(|| process.has_ended() || process.read("up").ends_with('\n')), "{ending:?}");
        let is_in_time = ending != Ending::TimeLimit || start.elapsed().as_secs() < limit;
        if is_in_time && process.read("up").ends_with('\n') {
            return process;
        }
        assert_eq!(ending, Ending::TimeLimit, "{}", process.err());
        process.wait();
        drop(pids(&process, &PROCESS_KINDS));
    }
    panic!("the job did not start within its time limit");
}

#[test]
fn each_way_that_a_run_can_end_stops_exactly_the_documented_processes() {
    check_endings("", cases(false));
}

#[test]
fn each_way_that_a_run_can_end_stops_the_documented_processes_in_mixed_kill_mode() {
    check_endings("--kill-mode mixed", cases(true));
}

fn check_endings(options: &str, cases: Vec<Case>) {
    let (servers, folder) = (Server::start_some(3), TempDir::new().unwrap());
    fs::write(folder.path().join("thread.c"), THREAD_SOURCE).unwrap();
    let compiled =
        Command::new("cc").args(["-pthread", "-o", "thread", "thread.c"]).current_dir(&folder).status();
    assert!(compiled.unwrap().success());
    let check = |(number, (ending, code, survivors)): (usize, Case)| {
        let name = format!("x{number}");
        // After a normal exit, the default would wait for the processes that are expected to survive.
        let orphans = if survivors.ends_with(&PROCESS_KINDS[1..]) { "--orphans warn" } else { "" };
        let mut process = start_job(
            &servers,
            &format!("{options} {orphans} {name}"),
            ending,
            &folder.path().join("thread"),
        );
        let job = pids(&process, &PROCESS_KINDS);
        let running =
            || PROCESS_KINDS.into_iter().zip(&job.0).filter(|(_, pid)| is_running(pid)).map(|(kind, _)| kind);
        match ending {
            Ending::Exit(code) => fs::write(process.path("go"), code.to_string()).unwrap(),
            Ending::Crash => send_signal(process.read("up").trim(), Signal::KILL),
            Ending::Untrapped(signal) => {
                let program = format!("/proc/{}/comm", process.read("up").trim());
                assert!(soon(|| fs::read_to_string(&program).unwrap() == "sleep\n"));
                process.signal(signal);
            }
            Ending::Trapped(signal) => process.signal(signal),
            Ending::TimeLimit => {}
            Ending::LostLock => servers.iter().for_each(|server| server.command::<()>(&["DEL", &name])),
            Ending::RedlockKilled => process.signal(Signal::KILL),
            Ending::RedlockStalled => process.signal(Signal::STOP),
        }
        if !matches!(ending, Ending::RedlockKilled | Ending::RedlockStalled) {
            process.wait();
        }
        assert!(soon(|| everywhere(&servers, &name, None)), "{ending:?}: {}", process.err());
        if survivors == &PROCESS_KINDS[1..] {
            // After a normal exit, `redlock` does not wait for the `background` process to die from the
            // forwarded signal, so the test has to wait.
            soon(|| !is_running(&job.0[0]));
        }
        assert_eq!(running().collect::<Vec<_>>(), survivors, "{ending:?}: {}", process.err());
        if ending == Ending::RedlockStalled {
            process.signal(Signal::CONT);
        }
        let ended = process.wait();
        assert_eq!(ended.code, code, "{ending:?}: {}", ended.err);
        let expects_warning = survivors.len() <= 2 && ending != Ending::RedlockKilled;
        let warning = ended.err.lines().find(|line| line.contains("not stopped"));
        assert_eq!(
            warning.is_some_and(|line| line.contains(&job.0[5])),
            expects_warning,
            "{ending:?}: {}",
            ended.err
        );
    };
    // Run only seven cases at a time. Starting all jobs at once would starve concurrent tests of CPU time.
    let queue = Mutex::new(cases.into_iter().enumerate());
    in_parallel(0..7, |_| iter::from_fn(|| queue.lock().unwrap().next()).for_each(check));
}

/// Runs `script` under the lock `x`, and waits until it writes a PID to the file `other`. Returns `redlock`
/// and a guard that kills the process with that PID.
pub(super) fn start(servers: &[Server], options: &str, script: &str) -> (Process, KillOnDrop) {
    let line = CommandLine::new(servers, &format!("run {options} x")).with_default_signals();
    let mut process = line.script(script).start();
    let other = process.wait_for("other");
    (process, KillOnDrop(vec![other]))
}

#[test]
fn command_crash_kills_children_that_ignore_sigterm() {
    let servers = Server::start_some(3);
    let script = "trap '' TERM; sleep 100 & echo $! >other; kill -KILL $$";
    let (process, worker) = start(&servers, "--kill-after 300ms", script);
    let ended = process.finish();
    let message = "redlock: the command was killed by SIGKILL: stopping its remaining processes\n\
                   redlock: sent SIGKILL to the job, because it did not exit in time after SIGTERM\n";
    assert_eq!((ended.code, ended.err.as_str()), (137, message));
    assert!(!is_running(&worker.0[0]) && is_released(&servers, "x"));
}

/// `/proc` reports the start of a process in ticks of 10 ms. The wrapper starts its process just after a tick
/// has begun, so that even a debug build of `redlock` could start the job within the same tick. To speed
/// up that start, the test unsets Cargo's library path, and passes `--no-note` and `--no-wait`.
#[test]
fn process_that_the_caller_started_just_before_the_run_is_not_stopped() {
    let wrapper = r#"
unset LD_LIBRARY_PATH
read before rest </proc/uptime
while read now rest </proc/uptime && [ "$now" = "$before" ]; do :; done
sleep 100 & echo $! >other
exec "$@""#;
    let servers = Server::start_some(1);
    for run in 0..20 {
        let line = CommandLine::new(&servers, &format!("run --no-note --no-wait x{run}")).wrapped_in(wrapper);
        let mut process = line.script("kill -KILL $$").start();
        let ended = process.wait();
        let other = pids(&process, &["other"]);
        assert!(is_running(&other.0[0]), "run {run}: {}", ended.err);
        assert_eq!((ended.code, ended.err.as_str()), (137, ""), "run {run}");
    }
}

#[test]
fn child_that_handles_a_forwarded_signal_gets_a_grace_period_to_finish() {
    let script = r#"
sh -c 'trap : HUP; echo $$ >other; until [ -e go ]; do sleep 0.1; done; echo done >done'; true"#;
    in_parallel([("1m", "done\n"), ("300ms", "")], |(kill_after, done)| {
        let servers = Server::start_some(3);
        let (mut process, child) = start(&servers, &format!("--kill-after {kill_after}"), script);
        process.signal(Signal::HUP);
        if !done.is_empty() {
            assert!(soon(|| process.err().contains("the command has ended, but")), "{}", process.err());
            fs::write(process.path("go"), "").unwrap();
        }
        assert_eq!(process.wait().code, 129, "{}", process.err());
        assert_eq!(process.read("done"), done);
        assert!(!is_running(&child.0[0]));
    });
}

#[test]
fn daemon_that_the_command_starts_after_handling_sighup_keeps_running() {
    let servers = Server::start_some(3);
    let script = r#"
trap 'reloaded=yes' HUP; echo $$ >other
until [ "$reloaded" ]; do sleep 0.1; done
(setsid sh -c 'echo $$ >daemon; exec sleep 100' &)
until [ -s daemon ]; do sleep 0.1; done"#;
    let (mut process, _command) = start(&servers, "", script);
    process.signal(Signal::HUP);
    assert_eq!(process.wait().code, 0, "{}", process.err());
    assert!(is_running(&pids(&process, &["daemon"]).0[0]), "{}", process.err());
}

#[test]
fn watchdog_stops_the_job_when_standard_error_is_a_full_pipe() {
    let servers = Server::start_some(3);
    // `dd` writes to the pipe in non-blocking mode, so it exits as soon as the pipe is full. The shell then
    // reopens the pipe in blocking mode as the standard error of `redlock`, where any write would hang.
    let wrapper =
        r#"mkfifo pipe; exec 3<>pipe; dd if=/dev/zero of=pipe bs=4096 oflag=nonblock; exec "$@" 2>pipe"#;
    let line = CommandLine::new(&servers, "run --kill-after 300ms x").wrapped_in(wrapper);
    let mut process = line.script("trap '' TERM; echo $$ >up; exec sleep 100").start();
    let command = KillOnDrop(vec![process.wait_for("up")]);
    process.signal(Signal::KILL);
    assert!(soon(|| !is_running(&command.0[0])));
}

/// The watchdog's SIGTERM ends the command, which orphans a child in another session. `redlock` would take
/// that child for a daemon, so it must let the watchdog finish instead of dismissing it.
#[test]
fn watchdog_finishes_killing_orphans_when_a_suspended_redlock_process_is_resumed() {
    let servers = Server::start_some(3);
    let script = r#"echo $$ >up; setsid sh -c 'trap "" TERM; echo $$ >other; exec sleep 100' & wait"#;
    let (mut process, session) = start(&servers, "--ttl 9s", script);
    process.signal(Signal::STOP);
    assert!(soon(|| !is_running(process.read("up").trim())), "{}", process.err());
    process.signal(Signal::CONT);
    assert_eq!(process.wait().code, 79, "{}", process.err());
    assert!(!is_running(&session.0[0]), "{}", process.err());
}

/// The watchdog must not rescan `/proc` for each of the job's process groups, which would take quadratic
/// time. The test counts the watchdog's `read` calls instead of measuring time. It runs in a PID namespace so
/// that the processes of other tests do not add to the count.
#[test]
fn watchdog_does_not_rescan_procfs_for_each_process_group_in_own_pid_namespace() {
    let servers = Server::start_some(3);
    let wrapper =
        r#"exec unshare --pid --fork --kill-child --mount-proc sh -c '"$@" & exec sleep 60' sh "$@""#;
    let script = r#"
for pid in $(cat /proc/$PPID/task/*/children); do grep -qx lock-watchdog /proc/$pid/comm && watchdog=$pid; done
for i in $(seq 100); do setsid sleep 60 & done
trap 'terms=x$terms' TERM
kill -TERM $PPID; until [ "$terms" = x ]; do sleep 0.1; done
kill -KILL $PPID; until [ "$terms" = xx ]; do sleep 0.1; done
grep syscr /proc/$watchdog/io >reads"#;
    let mut process = CommandLine::new(&servers, "run --ttl 1m x").wrapped_in(wrapper).script(script).start();
    let reads: u32 = process.wait_for("reads").strip_prefix("syscr: ").unwrap().parse().unwrap();
    // Scanning all 100 processes once for each of the 100 groups would need at least this many reads.
    assert!(reads < 100 * 100, "{reads}");
}

/// Without `--mount-proc`, `/proc` still shows the outer PID namespace, whose PIDs `redlock` must not use.
#[test]
fn procfs_of_the_parent_namespace_is_ignored_in_own_pid_namespace() {
    let servers = Server::start_some(3);
    let line =
        CommandLine::new(&servers, "run x").wrapped_in(r#"exec unshare --pid --fork --kill-child "$@""#);
    let ended = line.script("sleep 100 & kill -TERM $PPID; wait").finish();
    assert_eq!(ended.code, 143, "{}", ended.err);
    assert!(is_released(&servers, "x"));
}
