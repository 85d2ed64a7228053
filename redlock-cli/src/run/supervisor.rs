//! Supervises the user's command from the moment the lock is acquired until the lock is released. The
//! supervisor starts the command and a watchdog process, and keeps the lock alive in the background. It then
//! checks both the command and the lock in a loop, forwards signals, and stops the command before the lock
//! can expire. The command and the processes that it starts are together called the job.
//!
//! The loop replaces a killed watchdog within `min(TTL / 20, 1 s)`. It ends once SIGKILL is due within
//! `min(--kill-after, TTL / 3)`, so from then on signals are not forwarded and the watchdog is not replaced.

use std::{env, mem, os::unix::process::ExitStatusExt, process::ExitStatus, time::Duration};

use redlock_redis_rs::{Error, Lease, Lock, RedisBackend, Redlock};
use rustix::process::Signal;
use tokio::time::sleep;

use crate::{
    command_line::arguments::{Orphans, Run},
    exit::{Exit, Failure, LOST, OS_ERROR, REJECTED},
    job::{
        child::{self, ChildProcess},
        process_tree::HOLDERS_VARIABLE,
        processes,
        signals::{self, Signals, requests_termination},
        survivors,
        watchdog::Watchdog,
    },
    output::Output,
    run::{
        monitor::NodeMonitor,
        stop_reason::{Snapshot, StopReason},
    },
};

mod final_requests;

/// Runs a command under a lock that has already been acquired, and stops the command if the lock is lost.
pub(crate) struct Supervisor<'a> {
    pub(crate) arguments: &'a Run,
    pub(crate) output: &'a Output,
    pub(crate) monitor: &'a NodeMonitor,
    pub(crate) redlock: &'a Redlock,
    pub(crate) nodes: &'a [RedisBackend],
    /// The value for `REDLOCK_RESOURCES`, or `None` if the lock names are too long for an environment
    /// variable.
    pub(crate) names: Option<String>,
    /// The text of the note that is stored next to the lock.
    pub(crate) note: Option<String>,
    /// The time between SIGTERM and SIGKILL when the lock is about to expire.
    pub(crate) grace: Duration,
}

impl Supervisor<'_> {
    /// Runs the command, releases the lock, and returns how `redlock run` should exit.
    pub(crate) async fn run(&self, mut lock: Lock, signals: &mut Signals) -> Result<Exit, Failure> {
        let holder = lock.token().prefix().to_owned();
        let enclosing = env::var(HOLDERS_VARIABLE).unwrap_or_default();
        let holders: Vec<_> = enclosing.split_whitespace().chain([holder.as_str()]).collect();
        let holders = holders[holders.len().saturating_sub(MAX_HOLDERS)..].join(" ");
        let environment = [
            (RESOURCES_VARIABLE, self.names.clone()),
            ("REDLOCK_TTL_MS", Some(self.arguments.ttl().as_millis().to_string())),
            ("REDLOCK_HOLDER", Some(holder.clone())),
            (HOLDERS_VARIABLE, Some(holders)),
            // Without a fencing token, the variable is removed. A value inherited from an enclosing
            // `redlock run` would belong to a different lock.
            ("REDLOCK_FENCE", lock.fence().map(|fence| fence.to_string())),
        ];
        let (resources, token) = (lock.resources().clone(), lock.token().clone());
        let extendable = self.check_extension(&mut lock).await;
        let keep_alive = lock.keep_alive_eagerly();
        let lease = keep_alive.lease();
        let outcome = async {
            extendable?;
            let mut running = ChildProcess::prepare(self.arguments, environment, holder, self.output)?;
            let timeout = self.time_until_stop(lease.remaining()).min(WATCHDOG_START_TIMEOUT);
            let watchdog = Watchdog::start(self.grace, timeout);
            // Check the lock first, because a long pause also makes the watchdog's start time out.
            running.tree.valid_until = expiry_of(&lease).ok_or_else(child::expired_before_start)?;
            let mut watchdog = watchdog
                .map_err(|error| Failure::new(OS_ERROR, format!("cannot start the watchdog: {error}")))?;
            watchdog.protect(&mut running.tree);
            if let Err(error) = running.open_gate() {
                watchdog.dismiss();
                let message =
                    format!("cannot pass standard input to the command, so it was not started: {error}");
                return Err(Failure::new(OS_ERROR, message));
            }
            self.output.verbose(|| "started the command and its watchdog".to_owned());
            let ended = self.watch(&mut running, &lease, &mut watchdog, signals).await;
            watchdog.dismiss();
            survivors::report(&running, self.arguments, self.output).await;
            Ok((ended, running.exec_failed()))
        };
        let outcome: Result<_, Failure> = outcome.await;
        // If the command never started, ignore `--at-least` and release the lock at once, so that another
        // machine can run the job.
        let release_early = self.arguments.at_least.is_some() && !matches!(outcome, Ok((_, false)));
        let still_held = if release_early {
            self.release_ignoring_min_hold(keep_alive).await;
            true
        } else {
            self.release(keep_alive).await
        };
        let ended = outcome?.0;
        let code = ended.map_or_else(StopReason::exit_code, child::exit_code);
        if self.arguments.at_least.is_some() {
            self.record_exit_in_note(&resources, &token, code).await;
        }
        let Ok(status) = ended else { return Ok(Exit::Code(code)) };
        if still_held {
            let received = match status.signal() {
                Some(signal) => signals.wait_for_delivery(signal).await,
                None => None,
            };
            return Ok(received.map_or(Exit::Code(code), Exit::Signal));
        }
        let message = format!("the command exited with code {code}, but the lock had already been lost");
        Err(Failure::new(LOST, message))
    }

    /// Extends the lock once, so that the command is not started if it would have to be stopped halfway.
    ///
    /// A Redis user may be allowed to acquire a lock but not to extend it, for example if it may not run
    /// scripts. A missing quorum is not an error here, because a later extension may still succeed.
    async fn check_extension(&self, lock: &mut Lock) -> Result<(), Failure> {
        match lock.extend(self.arguments.ttl()).await {
            Err(error @ Error::Rejected(_)) => {
                let message = format!(
                    "the command was not started, because the lock cannot be extended: {error}\n\
                     grant +eval +get +pttl +pexpire to the Redis user"
                );
                Err(Failure::new(REJECTED, message))
            }
            Err(error @ Error::Lost(_)) => {
                Err(Failure::new(LOST, format!("the command was not started: {error}")))
            }
            _ => Ok(()),
        }
    }

    /// Monitors the command until it ends. Returns its exit status, or the reason if the command had to be
    /// stopped or the lock was lost.
    async fn watch(
        &self,
        running: &mut ChildProcess,
        lease: &Lease,
        watchdog: &mut Watchdog,
        signals: &mut Signals,
    ) -> Result<ExitStatus, StopReason> {
        let mut state = WatchState::new();
        loop {
            let (ended, received) = self.until_next_check(running, lease, signals, &state).await;
            let snapshot = self.take_snapshot(ended, running, lease, watchdog, &state);
            match (StopReason::from_snapshot(&snapshot), ended, received) {
                // The command has exited, so there is nothing to stop. The exception is a stall, which the
                // next arm handles: the watchdog may have been killed before it could send SIGKILL.
                (Some(reason @ StopReason::EndedTooLate), ..) if !snapshot.has_stalled => {
                    self.report(reason, running);
                    return Err(reason);
                }
                (Some(reason), ..) => {
                    return match self.stop(reason, running, lease, watchdog, state.terminated_at_limit).await
                    {
                        StopReason::Crashed(status) => state.outcome(status),
                        reason => Err(reason),
                    };
                }
                (None, Some(status), _) => return state.outcome(status),
                (None, None, Some(signal)) => self.forward_signal(signal, running, watchdog),
                (None, None, None) => {
                    self.terminate_at_time_limit(running, watchdog, &mut state);
                    self.do_housekeeping(running, lease, watchdog, &mut state);
                }
            }
        }
    }

    /// Passes the lock's expiry on to the watchdog, and returns the current state of the job and the lock.
    /// `ended` is the command's exit status, if it has exited.
    fn take_snapshot(
        &self,
        ended: Option<ExitStatus>,
        running: &mut ChildProcess,
        lease: &Lease,
        watchdog: &mut Watchdog,
        state: &WatchState,
    ) -> Snapshot {
        let validity = lease.remaining();
        // Once the lock is lost, keep the expiry time from the previous check. The deadline for SIGKILL is
        // based on that time.
        if let Some(expiry) = expiry_of(lease) {
            running.tree.valid_until = expiry;
            watchdog.valid_until(expiry);
        }
        let crash = ended.filter(|_| running.surviving_target().is_some());
        let ended = ended.filter(|_| crash.is_none());
        if let Some(status) = ended {
            self.output.verbose(|| format!("the command ended: {status}"));
            // Dismiss the watchdog now, so that it cannot start to act after `has_acted` is read below.
            if !watchdog.has_acted() {
                watchdog.dismiss();
            }
        }
        Snapshot {
            has_ended: ended.is_some(),
            crash,
            validity,
            stop_margin: self.stop_margin(),
            has_stalled: watchdog.has_acted(),
            time_limit_reached: self.has_reached_time_limit(state.elapsed(), true),
            waits_for_terminal: state.waits_for_terminal(self.arguments.ttl()),
        }
    }

    /// Sends the first SIGTERM once the command has reached `--at-most`.
    fn terminate_at_time_limit(
        &self,
        running: &mut ChildProcess,
        watchdog: &mut Watchdog,
        state: &mut WatchState,
    ) {
        if self.has_reached_time_limit(state.elapsed(), false)
            && !mem::replace(&mut state.terminated_at_limit, true)
        {
            record_members(running, watchdog);
            self.report(StopReason::AtMost, running);
            running.terminate();
        }
    }

    /// Stops the job before the lock expires, and returns the final stop reason.
    /// `is_reported` says whether the message about `--at-most` has already been printed.
    async fn stop(
        &self,
        reason: StopReason,
        running: &mut ChildProcess,
        lease: &Lease,
        watchdog: &mut Watchdog,
        is_reported: bool,
    ) -> StopReason {
        let latest = running.tree.valid_until.saturating_sub(self.arguments.ttl() / KILL_MARGIN_DIVISOR);
        // Compute the deadline before scanning the processes, because a scan can be slow on a busy machine.
        let mut deadline = latest.min(processes::now() + self.grace);
        record_members(running, watchdog);
        let had_acted = watchdog.has_acted();
        watchdog.kill_at(deadline);
        if !(is_reported && reason == StopReason::AtMost) {
            self.report(reason, running);
        }
        running.terminate();
        // The lock may be lost already, or an extension may find that out during the grace period.
        tokio::select! {
            biased;
            sooner = deadline_after_loss(lease, deadline) => {
                deadline = sooner;
                watchdog.kill_at(deadline);
            }
            _ = running.ends_within(deadline.saturating_sub(processes::now())) => {}
        }
        let has_ended = running.stop(deadline).await;
        if watchdog.has_acted() && !had_acted {
            // The watchdog backs up the SIGKILL at the deadline, and may have been first.
            running.tree.report_kill();
        }
        if has_ended { reason } else { self.hold_lock_for_survivors(running, lease, reason).await }
    }

    /// Returns whether a command that has run for `elapsed` has reached `time_limit`.
    fn has_reached_time_limit(&self, elapsed: Duration, after_sigterm: bool) -> bool {
        self.time_limit(after_sigterm).is_some_and(|limit| elapsed >= limit)
    }

    /// Returns the running time at which the next step of enforcing `--at-most` is due, or `None` without
    /// that option.
    ///
    /// The first step is SIGTERM, at `--at-most`. With `after_sigterm`, the result is the start of the last
    /// grace period before SIGKILL. That can be later, because the lock is still healthy and the command gets
    /// the whole `--kill-after` to exit, even if that exceeds the grace period.
    fn time_limit(&self, after_sigterm: bool) -> Option<Duration> {
        let extra_time = self.arguments.kill_after.unwrap_or_default().saturating_sub(self.grace);
        Some(self.arguments.at_most?.saturating_add(if after_sigterm { extra_time } else { Duration::ZERO }))
    }

    /// Waits until the command ends, a signal arrives, the lock is lost, or the next periodic check is due.
    /// Returns the exit status or the signal, if one of them ended the wait. A request to stop takes
    /// precedence if it arrives just after the command has exited and left processes in its group.
    async fn until_next_check(
        &self,
        running: &mut ChildProcess,
        lease: &Lease,
        signals: &mut Signals,
        state: &WatchState,
    ) -> (Option<ExitStatus>, Option<Signal>) {
        let until_limit = self
            .time_limit(state.terminated_at_limit)
            .map_or(MAX_SLEEP, |limit| limit.saturating_sub(state.elapsed()));
        let until_stop = self.time_until_stop(lease.remaining());
        let next_check =
            until_stop.min(self.arguments.ttl() / CHECKS_PER_TTL).min(MAX_SLEEP).min(until_limit);
        let timeout = self.arguments.kill_after.unwrap_or(self.grace);
        let (ended, received) = tokio::select! {
            biased;
            // Check for signals first. If a signal is sent to all processes at once and kills the command,
            // that exit must not be mistaken for a crash.
            signal = signals.next() => (None, Some(signal)),
            status = running.wait(timeout) => (Some(status), None),
            () = lease.lost() => (None, None),
            () = sleep(next_check) => (None, None),
        };
        // The command can also exit just before this process receives such a signal. Wait briefly for the
        // signal, because it decides what happens to the processes that the command has left. Wait at most
        // one check interval, because the watchdog does not learn about extensions in the meantime.
        if ended.is_some() && running.has_left_background_processes() {
            let limit = next_check.min(self.time_until_stop(lease.remaining()));
            if let Some(signal) = signals.wait_for_termination(limit).await {
                return (None, Some(signal));
            }
        }
        (ended, received)
    }

    /// Does the periodic housekeeping while the job is running. Reaps orphans, replaces a dead watchdog, and
    /// warns about a suspended command, failing nodes, and processes that outlive the command.
    fn do_housekeeping(
        &self,
        running: &mut ChildProcess,
        lease: &Lease,
        watchdog: &mut Watchdog,
        state: &mut WatchState,
    ) {
        watchdog.update(&running.tree);
        running.reap();
        let since = state.suspended.map_or(state.elapsed(), |(_, since)| since);
        state.suspended = running.stopped_by_terminal().map(|signal| (signal, since));
        if state.suspended.is_some() && !mem::replace(&mut state.reported_terminal, true) {
            self.output.print(
                "the command is suspended because it tried to use the terminal; run it with --foreground",
            );
        }
        if !state.explained_wait {
            state.explained_wait = survivors::explain_long_wait(running, self.arguments, self.output);
        }
        self.monitor.check_minority();
        if watchdog.is_dead() {
            self.replace_watchdog(watchdog, running, lease, &mut state.reported_watchdog_failure);
        }
        if let Some(survivor) = running.surviving_target()
            && !mem::replace(&mut state.reported_survivors, true)
        {
            self.output.print(format!(
                "the command has ended, but {survivor} is still running; holding the lock until it exits"
            ));
        }
    }

    /// Keeps holding the lock until the processes that survived SIGKILL have exited, and then returns
    /// `reason`.
    ///
    /// If the lock is lost first, this method returns `Lost` without waiting any longer. `redlock run` then
    /// exits, so that its parent, such as a service manager, can kill the remaining processes.
    async fn hold_lock_for_survivors(
        &self,
        running: &mut ChildProcess,
        lease: &Lease,
        reason: StopReason,
    ) -> StopReason {
        let Some(target) = running.tree.remaining() else { return reason };
        let resources = self.arguments.resources.join(", ");
        if lease.is_valid() {
            self.output.print(format!(
                "{target} survived SIGKILL and may belong to another user; holding the lock on {resources} \
                 until it exits"
            ));
            // Wait in short steps, because timers do not advance while the machine is suspended.
            while lease.is_valid() {
                if running.ends_within(MAX_SLEEP).await {
                    return reason;
                }
            }
        }
        self.output.print(format!("{target} is still running without the lock on {resources}"));
        StopReason::Lost
    }

    /// Returns how long the command may keep running before it must get SIGTERM, given the lock's remaining
    /// `validity`.
    fn time_until_stop(&self, validity: Duration) -> Duration {
        validity.saturating_sub(self.stop_margin())
    }

    /// Returns how long before the lock's expiry the command gets SIGTERM: the grace period, plus the margin
    /// after SIGKILL. Like the grace period, the result is at most a third of the TTL.
    fn stop_margin(&self) -> Duration {
        let ttl = self.arguments.ttl();
        (self.grace + ttl / KILL_MARGIN_DIVISOR).min(ttl / 3)
    }

    /// Starts a new watchdog in place of a dead one. If that fails, the next periodic check tries again, and
    /// `reported` ensures that the error is printed only once.
    fn replace_watchdog(
        &self,
        watchdog: &mut Watchdog,
        running: &mut ChildProcess,
        lease: &Lease,
        reported: &mut bool,
    ) {
        // Keep the timeout short, because starting a watchdog blocks the supervisor's loop.
        let timeout = (self.time_until_stop(lease.remaining()) / 2).min(WATCHDOG_RESTART_TIMEOUT);
        match Watchdog::start(self.grace, timeout) {
            Ok(replacement) => {
                *watchdog = replacement;
                watchdog.protect(&mut running.tree);
                *reported = false;
                self.output.print("the watchdog was killed, and has been replaced");
            }
            Err(error) if !*reported => {
                *reported = true;
                self.output.print(format!("the watchdog was killed, and cannot be replaced: {error}"));
            }
            Err(_) => {}
        }
    }

    /// Forwards a signal that this process has received to the command. SIGTSTP (Ctrl-Z) suspends both the
    /// command and this process.
    fn forward_signal(&self, signal: Signal, running: &mut ChildProcess, watchdog: &mut Watchdog) {
        if signal == Signal::TSTP {
            // While this process is suspended, the watchdog stops the command if the lock is about to expire.
            // The SIGCONT that resumes this process is forwarded only if the lock is still valid.
            let _ = running.signal(Signal::STOP);
            // Tell the watchdog about the job's processes, in case `redlock run` is killed while suspended.
            // The kernel then sends SIGHUP to the command's group. If that kills a parent, its children in
            // other sessions look like daemons.
            if self.arguments.orphans() == Orphans::Wait {
                let earlier = running.tree.members.clone();
                record_members(running, watchdog);
                // Only the watchdog keeps the new members. If the supervisor kept them, it would wait for a
                // daemon that still had its parent at Ctrl-Z.
                running.tree.members = earlier;
            }
            signals::suspend_self();
            return;
        }
        // Decide this before `request_stop` changes the answer.
        let is_for_orphans = running.only_orphans_run();
        if requests_termination(signal) {
            running.request_stop(signal);
        }
        if ![Signal::WINCH, Signal::CONT].contains(&signal) {
            record_members(running, watchdog);
        }
        // With `--foreground`, the command is in our process group. The terminal sends these signals to its
        // whole foreground group, so forwarding them would deliver them twice.
        let by_terminal =
            self.arguments.foreground && [Signal::INT, Signal::QUIT, Signal::WINCH].contains(&signal);
        if by_terminal && signals::is_foreground() {
            return;
        }
        let name = signals::name(signal.as_raw());
        self.output.verbose(|| format!("forwarding {name} to the command"));
        let sent = if is_for_orphans { running.tree.signal_orphans(signal) } else { running.signal(signal) };
        if let Err(error) = sent {
            self.output.print(format!("cannot forward {name} to the command: {error}"));
        }
        // Resume the command in case Ctrl-Z or an attempt to use the terminal has suspended it. A suspended
        // process would not handle the termination signal.
        if requests_termination(signal) {
            let _ = running.signal(Signal::CONT);
        }
    }

    fn report(&self, reason: StopReason, running: &ChildProcess) {
        if reason == StopReason::AtMost
            && let Some(message) = survivors::explain_wait(running)
        {
            self.output.print(message);
        }
        let resources = self.arguments.resources.join(", ");
        self.output.print(reason.message(&resources, || self.monitor.summary()));
    }
}

/// Waits until the lock is lost, and returns the time for SIGKILL that then replaces `deadline`.
async fn deadline_after_loss(lease: &Lease, deadline: Duration) -> Duration {
    lease.lost().await;
    deadline.min(processes::now() + MAX_GRACE_AFTER_LOSS)
}

/// Records the job's current processes, here and in the watchdog, before a signal can make them orphans.
fn record_members(running: &mut ChildProcess, watchdog: &mut Watchdog) {
    running.tree.scan();
    running.tree.remember_members();
    watchdog.update(&running.tree);
}

/// Returns the reading of [`processes::now`] at which the lock expires, or `None` if it is no longer valid.
fn expiry_of(lease: &Lease) -> Option<Duration> {
    // Read the clock first, so that a pause between the two readings cannot make the result too late.
    let (now, validity) = (processes::now(), lease.remaining());
    (!validity.is_zero()).then(|| now + validity)
}

/// The state that the supervisor keeps between checks, mainly so that it prints each warning only once.
#[derive(Default)]
struct WatchState {
    /// The reading of [`processes::now`] at which the command started. Unlike tokio's clock, that clock keeps
    /// counting while the machine is suspended.
    start: Duration,
    /// The signal and the running time at which the command was suspended for trying to use the terminal, if
    /// it is still suspended.
    suspended: Option<(Signal, Duration)>,
    reported_terminal: bool,
    /// Whether the job has been sent SIGTERM because it reached `--at-most`.
    terminated_at_limit: bool,
    reported_watchdog_failure: bool,
    reported_survivors: bool,
    explained_wait: bool,
}

impl WatchState {
    fn new() -> Self {
        Self { start: processes::now(), ..Self::default() }
    }

    /// Returns how long the command has been running.
    fn elapsed(&self) -> Duration {
        processes::now().saturating_sub(self.start)
    }

    /// Returns the result for a command that has ended with `status`. Reaching `--at-most` takes precedence.
    fn outcome(&self, status: ExitStatus) -> Result<ExitStatus, StopReason> {
        if self.terminated_at_limit { Err(StopReason::AtMost) } else { Ok(status) }
    }

    /// Returns the signal that suspended the command, if the command has been waiting for the terminal for at
    /// least `limit`.
    fn waits_for_terminal(&self, limit: Duration) -> Option<Signal> {
        let (signal, since) = self.suspended?;
        (self.elapsed().saturating_sub(since) >= limit).then_some(signal)
    }
}

/// The environment variable that tells the command which names are locked.
pub(crate) const RESOURCES_VARIABLE: &str = "REDLOCK_RESOURCES";
/// The maximum number of entries in `REDLOCK_HOLDERS`. Without a limit, the variable would grow forever if
/// each command started the next `redlock run` in the background.
const MAX_HOLDERS: usize = 16;
/// The minimum number of times per TTL that the supervisor checks the command and the lock.
const CHECKS_PER_TTL: u32 = 20;
/// The TTL divided by this number is the safety margin between SIGKILL and the lock's expiry. The margin is
/// needed because the signal may be late on a busy machine.
const KILL_MARGIN_DIVISOR: u32 = 30;
/// The longest time between a proven loss and SIGKILL. Another run may already hold the lock, for example
/// after a failover.
const MAX_GRACE_AFTER_LOSS: Duration = Duration::from_secs(20);
/// How long to wait for the first watchdog to become ready.
const WATCHDOG_START_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a replacement watchdog to become ready.
const WATCHDOG_RESTART_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest sleep between two checks. Timers do not advance while the machine is suspended, so a longer
/// sleep would delay noticing an expired lock after a resume.
const MAX_SLEEP: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests;
