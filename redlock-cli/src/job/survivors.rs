//! Tells the user about the processes that outlive the command.
//!
//! With `--orphans warn` or `--orphans ignore`, the supervisor first waits up to 50 ms for a request to stop,
//! but only if the command leaves a running process in its group. If such a request arrives, the lock is held
//! until the rest of the job has exited. `--orphans warn` then waits up to 0.5 s more, even beyond
//! `--at-most`. Signals are ignored during that time, and a lost lock gives the exit code 79.
//!
//! If a process in the command's group reads or configures the terminal during these short waits, the whole
//! group is suspended, and normally gets SIGHUP when `redlock` exits.

use std::time::Duration;

use tokio::time::sleep;

use crate::{
    command_line::arguments::{Orphans, Run},
    job::{
        child::ChildProcess,
        processes::{describe, has_children, now},
    },
    output::Output,
};

/// Names the processes that are about to run without the lock. Call this after the watchdog has exited.
pub(crate) async fn report(running: &ChildProcess, arguments: &Run, output: &Output) {
    if running.was_stopped() || running.has_timed_out() && arguments.orphans() != Orphans::Ignore {
        report_unstopped(running, arguments, output).await;
    } else if arguments.orphans() == Orphans::Warn {
        report_orphans(running, arguments, output).await;
    }
}

/// Returns a message that names the processes for which `--orphans wait` is waiting, if there are any.
pub(crate) fn explain_wait(running: &ChildProcess) -> Option<String> {
    let remaining = running.tree.remaining().filter(|_| running.only_orphans_run())?;
    // Without `/proc`, only the command's group is known.
    let orphans = list_orphans(running).unwrap_or_else(|| remaining.to_string());
    Some(format!("the command has exited, but these processes are still running: {orphans}"))
}

/// Tells the user why the run has not ended, if it has been waiting for orphans for a while or is verbose.
/// Returns whether it printed a message.
pub(crate) fn explain_long_wait(running: &ChildProcess, arguments: &Run, output: &Output) -> bool {
    let is_due = arguments.verbose || running.time_since_exit() >= Some(EXPLAIN_WAIT_AFTER);
    let Some(message) = is_due.then(|| explain_wait(running)).flatten() else { return false };
    output.print(format!(
        "{message}\nholding the lock on {} until they exit; if they need no lock, pass --orphans ignore",
        arguments.resources.join(", ")
    ));
    true
}

/// Prints the PIDs of any processes, such as daemons, that are still running after the command was stopped or
/// has timed out.
async fn report_unstopped(running: &ChildProcess, arguments: &Run, output: &Output) {
    if running.left_behind().next().is_none() {
        return;
    }
    // Wait briefly, so that processes that are already exiting are not reported.
    sleep(UNSTOPPED_EXIT_WAIT).await;
    let pids: Vec<_> = running.left_behind().map(|process| process.id.pid.to_string()).collect();
    if !pids.is_empty() {
        // The processes that timeout(1) has signalled may be about to exit.
        let state = if running.was_stopped() { "were not stopped, and" } else { "have not exited, and may" };
        output.print(format!(
            "these processes {state} keep running without the lock on {}: {}",
            arguments.resources.join(", "),
            pids.join(", ")
        ));
    }
}

/// Names the job's processes that are still running shortly after the command has exited by itself.
async fn report_orphans(running: &ChildProcess, arguments: &Run, output: &Output) {
    let deadline = now() + ORPHAN_EXIT_WAIT;
    while has_children() {
        // One scan can miss both a process that exits and the child that it leaves, so confirm an empty one.
        let Some(orphans) = list_orphans(running).or_else(|| list_orphans(running)) else { return };
        if now() >= deadline {
            let wait = if arguments.foreground { "" } else { "omit --orphans warn to wait for them, or " };
            return output.print(format!(
                "the command has exited, but these processes may keep running without the lock on {}: \
                 {orphans}\n\
                 {wait}pass --orphans ignore to accept that",
                arguments.resources.join(", ")
            ));
        }
        sleep(ORPHAN_SCAN_INTERVAL).await;
    }
}

/// Lists the command's running orphans other than daemons, or returns `None` if there are none.
fn list_orphans(running: &ChildProcess) -> Option<String> {
    let in_job = running.left_behind().filter(|orphan| running.tree.is_in_session(orphan));
    let orphans: Vec<_> = in_job.map(|orphan| describe(orphan.id.pid)).collect();
    (!orphans.is_empty()).then(|| orphans.join(", "))
}

/// How long a run waits for orphans before it names them.
const EXPLAIN_WAIT_AFTER: Duration = Duration::from_secs(3);
/// How long the processes that survive a stopped command get to exit before they are reported.
const UNSTOPPED_EXIT_WAIT: Duration = Duration::from_millis(100);
/// How long orphans get to exit before they are reported. Many helpers, such as the `tee` in
/// `exec > >(tee log)`, exit just after the command.
const ORPHAN_EXIT_WAIT: Duration = Duration::from_millis(500);
const ORPHAN_SCAN_INTERVAL: Duration = Duration::from_millis(20);
