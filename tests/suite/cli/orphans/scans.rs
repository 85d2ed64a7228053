//! Tests that `--orphans wait` rarely scans `/proc`, and still notices how the job changes during the wait.
//! A *known* orphan is an orphan that was already running when the wait began.

use std::{
    fs,
    path::Path,
    process::{Child, Command},
};

use rustix::process::Signal;

use super::run::{Run, WAITING};
use crate::cli::process::{in_parallel, soon};

/// Idle processes that do not belong to any job. They are killed and reaped on drop.
struct Bystanders(Vec<Child>);

impl Bystanders {
    fn start() -> Self {
        Self((0..BYSTANDERS).map(|_| Command::new("sleep").arg("100").spawn().unwrap()).collect())
    }
}

impl Drop for Bystanders {
    fn drop(&mut self) {
        for process in &mut self.0 {
            let _ = process.kill();
        }
        for process in &mut self.0 {
            let _ = process.wait();
        }
    }
}

/// Returns how many `read` calls `redlock run` has made so far.
fn reads_of(run: &Run) -> usize {
    count_reads(&fs::read_to_string(format!("/proc/{}/io", run.process.pid().as_raw_pid())).unwrap())
}

/// Returns the number of `read` calls in the contents of `/proc/PID/io`.
fn count_reads(counters: &str) -> usize {
    counters.lines().find_map(|line| line.strip_prefix("syscr: ")).unwrap().parse().unwrap()
}

/// Creates the file `go`, which unblocks a script that is waiting in `started go`.
fn let_script_continue(run: &Run) {
    fs::write(run.process.path("go"), "go").unwrap();
}

const BYSTANDERS: usize = 200;

#[test]
fn wait_does_not_rescan_procfs_while_a_known_orphan_runs() {
    let _bystanders = Bystanders::start();
    // With `other_group`, the command's group ends when the command exits.
    in_parallel(["same_group", "other_group"], |worker| {
        let mut run = Run::start_waiting("--ttl 6s", worker);
        let before = reads_of(&run);
        // `redlock` checks the job at least once between two extensions.
        run.assert_lock_is_extended();
        run.assert_lock_is_extended();
        let reads = reads_of(&run) - before;
        // A scan calls `read` at least twice per process: for the contents of `/proc/PID/stat`, and to reach
        // the end of that file.
        assert!(reads < 2 * BYSTANDERS, "{worker}: {reads} reads");
        run.finish_worker(worker);
        run.assert_exits_with(0);
    });
}

/// The wrapper's counter includes the reads of its children once they have been reaped.
#[test]
fn job_without_orphans_causes_no_scan() {
    if !Path::new("/proc/thread-self/children").exists() {
        return eprintln!("skipped: this kernel does not list the children of a process");
    }
    let _bystanders = Bystanders::start();
    let reads = |options| {
        let mut run =
            Run::start_with(options, "true", |line| line.wrapped_in(r#""$@"; cat /proc/$$/io >io"#));
        run.assert_exits_with(0);
        count_reads(&run.process.read("io"))
    };
    let (waiting, ignoring) = (reads("--orphans wait"), reads("--orphans ignore"));
    assert!(waiting < ignoring + BYSTANDERS, "{waiting} reads instead of {ignoring}");
}

#[test]
fn wait_ends_when_the_last_orphan_calls_setsid() {
    // No case runs the script `leave` as a process group leader, because setsid(1) would then fork.
    let leave = "echo 'until [ -s go ]; do sleep 0.01; done; exec setsid ./worker daemon' >leave";
    let cases = [
        "sh leave &",
        // Here the command's group ends before the wait, so only the call of `setsid` can trigger a scan.
        "bash -c 'set -m; (sh leave &) & wait'",
        // The orphan's child stays in the session, but no longer belongs to the job once its parent has
        // called `setsid`.
        "bash -c 'set -m; (sh -c \"./worker child & . ./leave\" &) & wait'; started child",
    ];
    in_parallel(cases, |script| {
        let mut run = Run::start_waiting("--ttl 6s", &format!("{leave}; {script}"));
        let_script_continue(&run);
        let messages = run.assert_exits_with(0);
        assert!(soon(|| run.process.read("daemon").ends_with('\n')), "{script}: {messages}");
        assert!(run.is_running("daemon"), "{script}: {messages}");
    });
}

#[test]
fn wait_holds_the_lock_if_a_known_orphan_starts_another_and_exits() {
    in_parallel(["same_group", "other_group", "other_session"], |successor| {
        let script = format!("(started go; {successor}; exec ./worker known) &");
        let mut run = Run::start_waiting("--ttl 6s", &script);
        let_script_continue(&run);
        run.finish_worker("known");
        // `redlock` checks the job at least once between two extensions.
        run.assert_lock_is_extended();
        run.assert_lock_is_extended();
        run.finish_worker(successor);
        run.assert_exits_with(0);
    });
}

/// Starts a run whose `LATE_WORKERS` begin during the wait, and returns once they are running.
///
/// On a busy machine, the run may reach `--at-most` first. This function then tries again with a longer
/// value for `LIMIT` in `options`.
fn start_with_late_workers(options: &str) -> Run {
    // The known orphan ignores SIGTERM, so it still runs when the other workers must be signalled.
    let script = "(trap '' TERM; exec ./worker known) & started known
        (started go; other_group TERM; other_session TERM) &";
    for limit in ["3s", "9s", "18s"] {
        let options = format!("--orphans wait --verbose --ttl 6s {}", options.replace("LIMIT", limit));
        let mut run = Run::start(&options, script);
        let is_stopping = |run: &Run| run.process.err().contains("stopping the command");
        let has_started = |run: &Run, worker| run.process.read(worker).ends_with('\n');
        assert!(soon(|| run.process.err().contains(WAITING) || is_stopping(&run)), "{}", run.process.err());
        let_script_continue(&run);
        let are_running = || LATE_WORKERS.iter().all(|worker| has_started(&run, worker));
        assert!(soon(|| are_running() || is_stopping(&run)), "{}", run.process.err());
        if !is_stopping(&run) {
            return run;
        }
        // A worker runs until its file is removed.
        assert!(soon(|| {
            for worker in ["known"].iter().chain(&LATE_WORKERS) {
                let _ = fs::remove_file(run.process.path(worker));
            }
            run.process.has_ended()
        }));
        run.assert_exits_with(124);
    }
    panic!("the workers did not start within the time limit");
}

const LATE_WORKERS: [&str; 2] = ["other_group", "other_session"];

#[test]
fn stopping_the_job_reaches_groups_that_started_during_the_wait() {
    let request_stop: fn(&Run) = |run| run.process.signal(Signal::TERM);
    // If `--kill-after` exceeds a third of the TTL, the first SIGTERM for `--at-most` comes from
    // `terminate_at_time_limit` instead of `Supervisor::stop`.
    let cases = [
        ("", request_stop, 143),
        ("--at-most LIMIT", |_| {}, 124),
        ("--at-most LIMIT --kill-after 1m", |_| {}, 124),
        ("", |run| run.servers[0].command(&["DEL", "x"]), 79),
    ];
    in_parallel(cases, |(options, stop, code)| {
        let mut run = start_with_late_workers(options);
        stop(&run);
        for worker in LATE_WORKERS {
            run.process.wait_for(&format!("{worker}.signals"));
            fs::remove_file(run.process.path(worker)).unwrap();
        }
        fs::remove_file(run.process.path("known")).unwrap();
        let messages = run.assert_exits_with(code);
        assert_eq!(LATE_WORKERS.map(|worker| run.signals_of(worker)), ["TERM\n"; 2], "{options}: {messages}");
    });
}
