//! Tests which processes of a job are stopped, for each way in which the job can end.

use std::{fs, iter, path::Path, process::Command, sync::Mutex};

use redlock_tests::server::{Server, everywhere};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::cli::process::{CommandLine, Process, at_once, runs, send, soon};

/// The shapes of process in [`JOB`]. Each writes its process ID to the file of this name.
const SHAPES: [&str; 6] = ["background", "group", "session", "orphan", "thread", "daemon"];

/// Starts one process of each shape, and then exits with the code in the file `go`. `timeout` moves its
/// command to a new process group.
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
until [ -s go ]; do sleep 0.2; done
exit $(cat go)
"#;

/// A program in its own process group whose first thread exits. Safe Rust cannot do that.
const THREAD: &str = r#"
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

/// The forwarded signals that ask a command to end.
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

/// An ending, the exit code of `redlock`, and the shapes that keep running.
type Row = (Ending, i32, &'static [&'static str]);

fn table() -> Vec<Row> {
    let mut table: Vec<Row> = vec![
        (Ending::Exit(0), 0, &SHAPES),
        (Ending::Exit(3), 3, &SHAPES),
        // A crash comes without warning, and then a child in its own session looks exactly like a daemon.
        (Ending::Crash, 137, &["session", "daemon"]),
        (Ending::Trapped(Signal::WINCH), 0, &SHAPES),
        (Ending::TimeLimit, 124, &["daemon"]),
        (Ending::LostLock, 79, &["daemon"]),
        (Ending::RedlockKilled, 137, &["daemon"]),
        (Ending::RedlockStalled, 79, &["daemon"]),
    ];
    for signal in STOP_SIGNALS {
        table.push((Ending::Untrapped(signal), 128 + signal.as_raw(), &["daemon"]));
        table.push((Ending::Trapped(signal), 0, &["daemon"]));
    }
    for signal in [Signal::USR1, Signal::USR2] {
        table.push((Ending::Untrapped(signal), 128 + signal.as_raw(), &["daemon"]));
        // This is an ordinary exit. Only the background step dies, from the forwarded signal itself.
        table.push((Ending::Trapped(signal), 0, &SHAPES[1..]));
    }
    table
}

/// Kills the listed processes when it is dropped, so that a test leaves nothing running.
struct Cleanup(Vec<String>);

impl Drop for Cleanup {
    fn drop(&mut self) {
        for pid in self.0.iter().filter(|pid| runs(pid)) {
            let _ = kill_process(Pid::from_raw(pid.parse().unwrap()).unwrap(), Signal::KILL);
        }
    }
}

fn pids(process: &Process, files: &[&str]) -> Cleanup {
    Cleanup(
        files.iter().map(|file| process.read(file).trim().to_owned()).filter(|pid| !pid.is_empty()).collect(),
    )
}

/// Starts [`JOB`] under the lock `name`, and waits until all of its processes run.
fn start_job(servers: &[Server], name: &str, ending: Ending, thread: &Path) -> Process {
    let trap = match ending {
        Ending::Trapped(signal) => format!("trap 'exit 0' {}", signal.as_raw()),
        _ => String::new(),
    };
    // On a busy machine, the time limit may pass before the job has started everything. A longer one follows.
    for limit in [3, 9, 27] {
        let options = match ending {
            Ending::TimeLimit => format!("--at-most {limit}"),
            Ending::LostLock | Ending::RedlockKilled | Ending::RedlockStalled => "--ttl 9s".to_owned(),
            _ => "--ttl 2m".to_owned(),
        };
        let line = CommandLine::new(servers, &format!("run {options} {name}")).with_default_signals();
        let line = line.variable("THREAD", thread.to_str().unwrap());
        let mut process = line.script(&format!("{trap}{JOB}")).start();
        assert!(soon(|| process.has_ended() || process.read("up").ends_with('\n')), "{ending:?}");
        if process.read("up").ends_with('\n') {
            return process;
        }
        drop(pids(&process, &SHAPES));
        assert_eq!(ending, Ending::TimeLimit, "{}", process.err());
    }
    panic!("the job does not start within its time limit");
}

#[test]
fn every_ending_stops_the_documented_processes() {
    let (servers, folder) = (Server::start_some(3), TempDir::new().unwrap());
    fs::write(folder.path().join("thread.c"), THREAD).unwrap();
    let compiled =
        Command::new("cc").args(["-pthread", "-o", "thread", "thread.c"]).current_dir(&folder).status();
    assert!(compiled.unwrap().success());
    let check = |(number, (ending, code, survivors)): (usize, Row)| {
        let name = format!("x{number}");
        let mut process = start_job(&servers, &name, ending, &folder.path().join("thread"));
        let job = pids(&process, &SHAPES);
        let running = || SHAPES.into_iter().zip(&job.0).filter(|(_, pid)| runs(pid)).map(|(shape, _)| shape);
        match ending {
            Ending::Exit(code) => fs::write(process.path("go"), code.to_string()).unwrap(),
            Ending::Crash => send(process.read("up").trim(), Signal::KILL),
            Ending::Untrapped(signal) | Ending::Trapped(signal) => process.signal(signal),
            Ending::TimeLimit => {}
            Ending::LostLock => servers.iter().for_each(|server| server.command::<()>(&["DEL", &name])),
            Ending::RedlockKilled => process.signal(Signal::KILL),
            Ending::RedlockStalled => process.signal(Signal::STOP),
        }
        if !matches!(ending, Ending::RedlockKilled | Ending::RedlockStalled) {
            process.wait();
        }
        assert!(soon(|| everywhere(&servers, &name, None)), "{ending:?}: {}", process.err());
        if survivors == &SHAPES[1..] {
            // After an ordinary exit, `redlock` does not wait for the background step to die.
            soon(|| !runs(&job.0[0]));
        }
        assert_eq!(running().collect::<Vec<_>>(), survivors, "{ending:?}: {}", process.err());
        if ending == Ending::RedlockStalled {
            process.signal(Signal::CONT);
        }
        let ended = process.wait();
        assert_eq!(ended.code, code, "{ending:?}: {}", ended.err);
        let is_stopped = survivors.len() <= 2 && ending != Ending::RedlockKilled;
        let named = ended.err.lines().find(|line| line.contains("not stopped"));
        assert_eq!(
            named.is_some_and(|line| line.contains(&job.0[5])),
            is_stopped,
            "{ending:?}: {}",
            ended.err
        );
    };
    // Starting all jobs at the same time would starve the tests that run beside this one.
    let rows = Mutex::new(table().into_iter().enumerate());
    at_once(0..7, |_| iter::from_fn(|| rows.lock().unwrap().next()).for_each(check));
}

/// Starts a script under the lock `x`, and waits for the process ID that it writes to `other`.
fn start(servers: &[Server], options: &str, script: &str) -> (Process, Cleanup) {
    let line = CommandLine::new(servers, &format!("run {options} x")).with_default_signals();
    let mut process = line.script(script).start();
    let other = process.wait_for("other");
    (process, Cleanup(vec![other]))
}

#[test]
fn crash_kills_workers_that_ignore_sigterm() {
    let servers = Server::start_some(3);
    let script = "trap '' TERM; sleep 100 & echo $! >other; kill -KILL $$";
    let (process, worker) = start(&servers, "--kill-after 300ms", script);
    let ended = process.finish();
    let message = "redlock: the command was killed by SIGKILL: stopping its remaining processes\n";
    assert_eq!((ended.code, ended.err.as_str()), (137, message));
    assert!(!runs(&worker.0[0]) && everywhere(&servers, "x", None));
}

#[test]
fn step_that_handles_a_forwarded_signal_gets_sigterm_only_after_kill_after() {
    let script = r#"
sh -c 'trap : HUP; echo $$ >other; until [ -e go ]; do sleep 0.1; done; echo done >done'; true"#;
    at_once([("1m", "done\n"), ("300ms", "")], |(kill_after, done)| {
        let servers = Server::start_some(3);
        let (mut process, step) = start(&servers, &format!("--kill-after {kill_after}"), script);
        process.signal(Signal::HUP);
        if !done.is_empty() {
            assert!(soon(|| process.err().contains("the command has ended, but")), "{}", process.err());
            fs::write(process.path("go"), "").unwrap();
        }
        assert_eq!(process.wait().code, 129, "{}", process.err());
        assert_eq!(process.read("done"), done);
        assert!(!runs(&step.0[0]));
    });
}

#[test]
fn daemon_started_after_a_reload_signal_keeps_running() {
    let servers = Server::start_some(3);
    let script = r#"
trap 'reloaded=yes' HUP; echo $$ >other
until [ "$reloaded" ]; do sleep 0.1; done
(setsid sh -c 'echo $$ >daemon; exec sleep 100' &)
until [ -s daemon ]; do sleep 0.1; done"#;
    let (mut process, _command) = start(&servers, "", script);
    process.signal(Signal::HUP);
    assert_eq!(process.wait().code, 0, "{}", process.err());
    assert!(runs(&pids(&process, &["daemon"]).0[0]), "{}", process.err());
}

#[test]
fn watchdog_stops_the_job_when_standard_error_is_a_full_pipe() {
    let servers = Server::start_some(3);
    // `dd` fills the pipe, and fails once it is full. `redlock` opens it anew, in blocking mode.
    let within =
        r#"mkfifo pipe; exec 3<>pipe; dd if=/dev/zero of=pipe bs=4096 oflag=nonblock; exec "$@" 2>pipe"#;
    let line = CommandLine::new(&servers, "run --kill-after 300ms x").within(within);
    let mut process = line.script("trap '' TERM; echo $$ >up; exec sleep 100").start();
    let command = Cleanup(vec![process.wait_for("up")]);
    process.signal(Signal::KILL);
    assert!(soon(|| !runs(&command.0[0])));
}

#[test]
fn watchdog_kills_the_session_that_it_orphaned_even_if_redlock_resumes() {
    let servers = Server::start_some(3);
    let script = r#"echo $$ >up; setsid sh -c 'trap "" TERM; echo $$ >other; exec sleep 100' & wait"#;
    let (mut process, session) = start(&servers, "--ttl 9s", script);
    process.signal(Signal::STOP);
    assert!(soon(|| !runs(process.read("up").trim())), "{}", process.err());
    process.signal(Signal::CONT);
    assert_eq!(process.wait().code, 79, "{}", process.err());
    assert!(!runs(&session.0[0]), "{}", process.err());
}

/// This counts read calls instead of measuring time. The namespace keeps other tests' processes out of the
/// count.
#[test]
fn watchdog_does_not_scan_once_for_each_group_in_own_pid_namespace() {
    let servers = Server::start_some(3);
    let within =
        r#"exec unshare --pid --fork --kill-child --mount-proc sh -c '"$@" & exec sleep 60' sh "$@""#;
    let script = r#"
watchdog=$(pgrep -P $PPID -x redlock)
for i in $(seq 100); do setsid sleep 60 & done
trap 'terms=x$terms' TERM
kill -TERM $PPID; until [ "$terms" = x ]; do sleep 0.1; done
kill -KILL $PPID; until [ "$terms" = xx ]; do sleep 0.1; done
grep syscr /proc/$watchdog/io >reads"#;
    let mut process = CommandLine::new(&servers, "run --ttl 1m x").within(within).script(script).start();
    let reads: u32 = process.wait_for("reads").strip_prefix("syscr: ").unwrap().parse().unwrap();
    // A hundred scans of a hundred processes would need at least this many.
    assert!(reads < 100 * 100, "{reads}");
}

#[test]
fn foreign_proc_is_ignored_in_own_pid_namespace() {
    let servers = Server::start_some(3);
    let line = CommandLine::new(&servers, "run x").within(r#"exec unshare --pid --fork --kill-child "$@""#);
    let ended = line.script("sleep 100 & kill -TERM $PPID; wait").finish();
    assert_eq!(ended.code, 143, "{}", ended.err);
    assert!(everywhere(&servers, "x", None));
}
