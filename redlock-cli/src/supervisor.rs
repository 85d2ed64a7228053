//! What happens to the command while it runs under its lock.

use std::{env, mem, os::unix::process::ExitStatusExt, process::ExitStatus, time::Duration};

use futures_util::future::join_all;
use redlock_redis_rs::{
    Annotate, Error, KeepAlive, Lease, Lock, LockBackend, Note, RedisBackend, Redlock, Release, Resources,
    Runtime, Token, TokioRuntime, UnlockOutcome,
};
use rustix::process::Signal;
use tokio::time::sleep;

use crate::{
    arguments::Run,
    child::{self, Running},
    exit::{Exit, Failure, LOST, OS_ERROR, REJECTED},
    monitor::NodeMonitor,
    output::{Output, readable, time_of_day},
    process_tree::HOLDERS,
    processes::{self, reap_orphans},
    signals::{self, Signals, ends_a_wait},
    stop_reason::{Seen, StopReason},
    watchdog::Watchdog,
};

/// Runs a command under a lock that is held, and stops it when it has to.
pub(crate) struct Supervisor<'a> {
    pub(crate) arguments: &'a Run,
    pub(crate) output: &'a Output,
    pub(crate) monitor: &'a NodeMonitor,
    pub(crate) redlock: &'a Redlock,
    pub(crate) nodes: &'a [RedisBackend],
    /// The names of the resources for the command's environment, unless they are too long for it.
    pub(crate) names: Option<String>,
    /// What is stored beside the lock.
    pub(crate) note: Option<String>,
    /// Between SIGTERM and SIGKILL, at the end of the lock.
    pub(crate) grace: Duration,
}

impl Supervisor<'_> {
    pub(crate) async fn run(&self, mut lock: Lock, signals: &mut Signals) -> Result<Exit, Failure> {
        let holder = lock.token().prefix().to_owned();
        let around = env::var(HOLDERS).unwrap_or_default();
        let holders: Vec<_> = around.split_whitespace().chain([holder.as_str()]).collect();
        let holders = holders[holders.len().saturating_sub(MAX_HOLDERS)..].join(" ");
        let environment = [
            (RESOURCES, self.names.clone()),
            ("REDLOCK_TTL_MS", Some(self.arguments.ttl().as_millis().to_string())),
            ("REDLOCK_HOLDER", Some(holder.clone())),
            (HOLDERS, Some(holders)),
            // Removed without one: that of a command around this one is of another lock.
            ("REDLOCK_FENCE", lock.fence().map(|fence| fence.to_string())),
        ];
        let (resources, token) = (lock.resources().clone(), lock.token().clone());
        let extendable = self.check_extension(&mut lock).await;
        let kept = lock.keep_alive();
        let lease = kept.lease();
        let ran = async {
            extendable?;
            let mut running =
                Running::prepare(&self.arguments.command, environment, self.arguments.foreground, holder)?;
            let patience = self.spare(lease.remaining()).min(WATCHDOG_START);
            let mut watchdog = Watchdog::start(self.grace, patience)
                .map_err(|error| Failure::new(OS_ERROR, format!("cannot start the watchdog: {error}")))?;
            watchdog.valid_for(lease.remaining());
            watchdog.protect(&mut running.tree);
            running.go();
            self.output.verbose(|| "started the command and its watchdog".to_owned());
            let ended = self.watch(&mut running, &lease, &mut watchdog, signals).await;
            watchdog.dismiss();
            self.report_left_behind(&running).await;
            Ok((ended, running.has_not_begun()))
        };
        let ran: Result<_, Failure> = ran.await;
        // Where nothing has run, another machine may do the job, whatever `--at-least` says.
        let is_unused = self.arguments.at_least.is_some() && !matches!(ran, Ok((_, false)));
        let still_held = if is_unused {
            self.give_up(kept).await;
            true
        } else {
            self.release(kept).await
        };
        let ended = ran?.0;
        let code = ended.map_or_else(StopReason::exit_code, child::code);
        if self.arguments.at_least.is_some() {
            self.note_end(&resources, &token, code).await;
        }
        let Ok(status) = ended else { return Ok(Exit::Code(code)) };
        if still_held {
            let by = match status.signal() {
                Some(by) => signals.came(by).await,
                None => None,
            };
            return Ok(by.map_or(Exit::Code(code), Exit::Signal));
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

    /// Says beside a lock that stays how its job has ended.
    async fn note_end(&self, resources: &Resources, token: &Token, code: u8) {
        let Some(note) = &self.note else { return };
        let note = Note::of_process(format!("{note}, ended with {code} at {}", time_of_day()));
        let mut request = Annotate::new(resources, token, Some(note.as_str()), LAST_WORDS);
        request.shared = self.arguments.shared;
        join_all(self.nodes.iter().map(|node| node.annotate(request))).await;
    }

    /// Waits until the command has ended, and stops it when it has to: that is the error.
    async fn watch(
        &self,
        running: &mut Running,
        lease: &Lease,
        watchdog: &mut Watchdog,
        signals: &mut Signals,
    ) -> Result<ExitStatus, StopReason> {
        // Unlike tokio's, this clock counts the time in which the machine was suspended, as the lease does.
        let clock = TokioRuntime::current();
        let start = clock.now();
        // As of the last check: a lease that is over no longer says until when it was valid.
        let (mut valid_until, mut noticed) = (start + lease.remaining(), Noticed::default());
        loop {
            let ran = clock.now() - start;
            let (ended, received) =
                self.until_next_check(running, lease, signals, ran, noticed.is_over).await;
            let (now, left) = (clock.now(), lease.remaining());
            if !left.is_zero() {
                valid_until = now + left;
                watchdog.valid_for(left);
            }
            let crash = ended.filter(|_| running.outlived_by().is_some());
            let ended = ended.filter(|_| crash.is_none());
            if let Some(status) = ended {
                self.output.verbose(|| format!("the command ended: {status}"));
                // Once the watchdog is dismissed, it can no longer begin to act after the check below.
                if !watchdog.has_acted() {
                    watchdog.dismiss();
                }
            }
            let ran = now - start;
            let seen = Seen {
                has_ended: ended.is_some(),
                crash,
                left,
                grace: self.grace,
                has_stalled: watchdog.has_acted(),
                is_over: self.is_over(ran, true),
                waits_for_terminal: noticed.waits_for_terminal(now, self.arguments.ttl()),
            };
            match (StopReason::of(&seen), ended) {
                (None, Some(_)) if noticed.is_over => return Err(StopReason::AtMost),
                (None, Some(status)) => return Ok(status),
                (None, None) => {
                    if let Some(signal) = received {
                        if ![Signal::WINCH, Signal::TSTP, Signal::CONT].contains(&signal) {
                            running.tree.scan();
                            watchdog.update(&running.tree);
                        }
                        // It may stop this process for a while, so look again then.
                        self.pass_on(signal, running);
                        continue;
                    }
                    if self.is_over(ran, false) && !mem::replace(&mut noticed.is_over, true) {
                        running.tree.scan();
                        self.report(StopReason::AtMost);
                        watchdog.update(&running.tree);
                        running.terminate();
                    }
                    watchdog.update(&running.tree);
                    self.look_after(running, lease, watchdog, &mut noticed, now);
                    reap_orphans(&[Some(running.pid()), watchdog.pid()]);
                }
                // If the watchdog has acted, it may have been killed before it could send SIGKILL.
                (Some(why @ StopReason::EndedTooLate), _) if !seen.has_stalled => {
                    self.report(why);
                    return Err(why);
                }
                (Some(why), _) => {
                    let left = valid_until.saturating_duration_since(now);
                    return match self.stop(why, running, lease, watchdog, left, noticed.is_over).await {
                        StopReason::Crashed(_) if noticed.is_over => Err(StopReason::AtMost),
                        StopReason::Crashed(status) => Ok(status),
                        why => Err(why),
                    };
                }
            }
        }
    }

    /// Stops the command of a lock that is valid for another `left`.
    async fn stop(
        &self,
        why: StopReason,
        running: &mut Running,
        lease: &Lease,
        watchdog: &mut Watchdog,
        left: Duration,
        is_reported: bool,
    ) -> StopReason {
        let left = left.saturating_sub(self.arguments.ttl() / RESERVE);
        // The deadline is set first, because a scan takes a while on a busy machine.
        let deadline = processes::now() + left.min(self.grace);
        running.tree.scan();
        watchdog.update(&running.tree);
        watchdog.kill_at(deadline);
        if !(is_reported && why == StopReason::AtMost) {
            self.report(why);
        }
        if running.stop(deadline).await { why } else { self.outlast(running, lease, why).await }
    }

    fn is_over(&self, ran: Duration, told: bool) -> bool {
        self.over_after(told).is_some_and(|over| ran >= over)
    }

    /// After which time the command is told to end, or with `told`, has to be stopped within the grace
    /// period: with `--kill-after`, it may take longer to end than it could if the lock were lost.
    fn over_after(&self, told: bool) -> Option<Duration> {
        let longer = self.arguments.kill_after.unwrap_or_default().saturating_sub(self.grace);
        Some(self.arguments.at_most?.saturating_add(if told { longer } else { Duration::ZERO }))
    }

    /// Waits until the command ends, a signal comes, the lock is lost or it is time for a check.
    async fn until_next_check(
        &self,
        running: &mut Running,
        lease: &Lease,
        signals: &mut Signals,
        ran: Duration,
        told: bool,
    ) -> (Option<ExitStatus>, Option<Signal>) {
        let over = self.over_after(told).map_or(MAX_SLEEP, |over| over.saturating_sub(ran));
        let spare = self.spare(lease.remaining());
        let next_check = spare.min(self.arguments.ttl() / CHECKS_PER_TTL).min(MAX_SLEEP).min(over);
        let patience = self.arguments.kill_after.unwrap_or(self.grace);
        tokio::select! {
            biased;
            // Signals come first, so that one sent to all processes at once is not mistaken for a crash.
            signal = signals.next() => (None, Some(signal)),
            status = running.ended(patience) => (Some(status), None),
            () = lease.lost() => (None, None),
            () = sleep(next_check) => (None, None),
        }
    }

    /// The command goes on: says what keeps it from that, and replaces a watchdog that has died.
    fn look_after(
        &self,
        running: &mut Running,
        lease: &Lease,
        watchdog: &mut Watchdog,
        noticed: &mut Noticed,
        now: std::time::Instant,
    ) {
        let since = noticed.stopped.map_or(now, |(_, since)| since);
        noticed.stopped = running.stopped_by_terminal().map(|by| (by, since));
        if noticed.stopped.is_some() && !mem::replace(&mut noticed.terminal, true) {
            self.output.print(
                "the command is suspended because it tried to use the terminal; run it with --foreground",
            );
        }
        self.monitor.check_minority();
        if watchdog.is_dead() {
            self.replace(watchdog, running, lease, &mut noticed.watchdog);
        }
        if let Some(left) = running.outlived_by()
            && !mem::replace(&mut noticed.rest, true)
        {
            self.output.print(format!(
                "the command has ended, but {left} is still running; holding the lock until it exits"
            ));
        }
    }

    /// Keeps the lock while there is something that SIGKILL does not end. When the lock is lost, this process
    /// ends: then whoever has started it can end the rest.
    async fn outlast(&self, running: &mut Running, lease: &Lease, why: StopReason) -> StopReason {
        let Some(target) = running.tree.remaining() else { return why };
        let resources = self.arguments.resources.join(", ");
        if lease.is_valid() {
            self.output.print(format!(
                "{target} survived SIGKILL and may belong to another user; holding the lock on {resources} \
                 until it exits"
            ));
            // Timers stand still while the machine is suspended.
            while lease.is_valid() {
                if running.ends_within(MAX_SLEEP).await {
                    return why;
                }
            }
        }
        self.output.print(format!("{target} is still running without the lock on {resources}"));
        StopReason::Lost
    }

    /// Names the processes that outlive a stopped command, such as daemons.
    async fn report_left_behind(&self, running: &Running) {
        if !running.was_stopped() || running.left_behind().is_empty() {
            return;
        }
        // Some may be about to end.
        sleep(LAST_LOOK).await;
        let left = running.left_behind();
        if !left.is_empty() {
            self.output.print(format!(
                "these processes were not stopped, and keep running without the lock on {}: {}",
                self.arguments.resources.join(", "),
                left.join(", ")
            ));
        }
    }

    /// How long it is until the command has to be stopped.
    fn spare(&self, left: Duration) -> Duration {
        left.saturating_sub(self.grace)
    }

    /// Replaces a watchdog that has died. When no other one starts, the next check tries again.
    fn replace(&self, watchdog: &mut Watchdog, running: &mut Running, lease: &Lease, reported: &mut bool) {
        // Everything else waits meanwhile.
        let patience = (self.spare(lease.remaining()) / 2).min(WATCHDOG_RESTART);
        match Watchdog::start(self.grace, patience) {
            Ok(another) => {
                *watchdog = another;
                watchdog.valid_for(lease.remaining());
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

    fn pass_on(&self, signal: Signal, running: &mut Running) {
        if signal == Signal::TSTP {
            // While this process is stopped the watchdog looks after the command. SIGCONT follows, and is
            // passed on if the lock is still there.
            let _ = running.signal(Signal::STOP);
            signals::stop_myself();
            return;
        }
        if ends_a_wait(signal) {
            running.stop_signals.retain(|earlier| *earlier != signal);
            running.stop_signals.push(signal);
        }
        // The terminal has sent these to the whole group, if it can.
        let by_terminal =
            self.arguments.foreground && [Signal::INT, Signal::QUIT, Signal::WINCH].contains(&signal);
        if by_terminal && signals::is_foreground() {
            return;
        }
        let name = signals::name(signal.as_raw());
        self.output.verbose(|| format!("forwarding {name} to the command"));
        if let Err(error) = running.signal(signal) {
            self.output.print(format!("cannot forward {name} to the command: {error}"));
        }
        // A command that is stopped, by Ctrl-Z or because it wants the terminal, would not receive the signal
        // that ends it.
        if ends_a_wait(signal) {
            let _ = running.signal(Signal::CONT);
        }
    }

    fn report(&self, why: StopReason) {
        let resources = self.arguments.resources.join(", ");
        self.output.print(why.message(&resources, || self.monitor.summary()));
    }

    /// Releases the lock before its minimum has passed, as the parts of a lock can do without one.
    async fn give_up(&self, kept: KeepAlive) {
        let lock = kept.stop();
        let (resources, token) = (lock.resources().clone(), lock.token().clone());
        let mut parts = lock.into_parts();
        parts.min_hold = None;
        if let Ok(lock) = self.redlock.from_parts(&parts).await {
            self.release(lock.keep_alive()).await;
        } else {
            // A user that may not extend the lock cannot take it over either, but may still remove its keys.
            let mut request = Release::new(&resources, &token, LAST_WORDS);
            request.shared = self.arguments.shared;
            join_all(self.nodes.iter().map(|node| node.release(request))).await;
        }
    }

    /// Whether the lock was still held, as far as anybody knows.
    async fn release(&self, kept: KeepAlive) -> bool {
        let valid = kept.is_valid();
        match kept.unlock().await {
            Ok(UnlockOutcome::NotHeld) => false,
            Ok(UnlockOutcome::Kept { remaining, .. }) => {
                self.output.verbose(|| format!("the lock remains held for another {}", readable(remaining)));
                true
            }
            Ok(_) => {
                self.output.verbose(|| "released the lock".to_owned());
                true
            }
            Err(error) => {
                if valid {
                    self.output
                        .print(format!("cannot release the lock, so it will expire by itself: {error}"));
                }
                true
            }
        }
    }
}

/// What has been noticed of a command that runs. It is said once.
#[derive(Default)]
struct Noticed {
    /// Since when it is stopped, as it wants the terminal, and by which signal.
    stopped: Option<(Signal, std::time::Instant)>,
    terminal: bool,
    /// Whether it has been told to end, after `--at-most`.
    is_over: bool,
    watchdog: bool,
    rest: bool,
}

impl Noticed {
    fn waits_for_terminal(&self, now: std::time::Instant, longest: Duration) -> Option<Signal> {
        let (by, since) = self.stopped?;
        (now.saturating_duration_since(since) >= longest).then_some(by)
    }
}

/// The variable with the names.
pub(crate) const RESOURCES: &str = "REDLOCK_RESOURCES";
/// A command that starts its successor in the background would make the variable longer each time.
const MAX_HOLDERS: usize = 16;
const CHECKS_PER_TTL: u32 = 20;
/// SIGKILL is due this share of the TTL before the end of the lock, as it may come late on a busy machine.
const RESERVE: u32 = 30;
const LAST_LOOK: Duration = Duration::from_millis(100);
/// How long the nodes may take to store how a job has ended.
const LAST_WORDS: Duration = Duration::from_millis(500);
/// How long a watchdog may take to start.
const WATCHDOG_START: Duration = Duration::from_secs(5);
const WATCHDOG_RESTART: Duration = Duration::from_secs(1);
/// Timers stand still while the machine is suspended.
const MAX_SLEEP: Duration = Duration::from_secs(1);
