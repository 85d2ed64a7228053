//! Receives the signals that are sent to `redlock run`, so that it can forward them to the command and
//! release the lock before it exits. After that cleanup, this module can terminate the process with the
//! original signal, so that the parent process sees the real cause.

use std::{
    fs::{self, File},
    future::poll_fn,
    io,
    os::unix::process::CommandExt,
    task::Poll,
    time::Duration,
};

use rustix::{
    process::{Resource, Rlimit, Signal, getpgrp, getpid, kill_process, setrlimit},
    termios::tcgetpgrp,
};
use tokio::{
    signal::unix::{self, SignalKind},
    time::timeout,
};

use crate::{
    exit::for_signal,
    job::processes::{NAME, current_exe_command, signal_bit},
};

/// Unblocks all signals for this process and for the processes that it starts.
///
/// Call this before starting any thread, because the signal mask is per thread and new threads inherit it.
/// The system call cannot fail with valid arguments, so its result is ignored.
pub(crate) fn unblock() {
    let _ = nix::sys::signal::SigSet::empty().thread_set_mask();
}

/// A listener for signals. While a signal has a listener, it no longer terminates the process.
pub(crate) struct Signals {
    streams: Vec<(Signal, unix::Signal)>,
    /// The distinct signals that `next` has returned so far.
    received: Vec<Signal>,
}

impl Signals {
    /// Installs handlers for `signals`, except for signals that are currently ignored.
    ///
    /// A parent that ignores a signal, such as nohup or a shell that starts a background job, does not want
    /// the command to receive it.
    pub(crate) fn listen(signals: &[Signal]) -> io::Result<Self> {
        let ignored = ignored();
        let wanted = signals.iter().filter(|signal| ignored & signal_bit(**signal) == 0);
        let listen = |signal: &Signal| Ok((*signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        // Always handle SIGCHLD. If the parent left it ignored, the kernel would discard the exit status of
        // our children. As a side effect, the command starts with the default action for SIGCHLD.
        let _ = unix::signal(SignalKind::child())?;
        Ok(Self { streams: wanted.map(listen).collect::<io::Result<_>>()?, received: Vec::new() })
    }

    /// Waits for the next signal.
    pub(crate) async fn next(&mut self) -> Signal {
        let next = poll_fn(|cx| {
            let poll = |(signal, stream): &mut (Signal, unix::Signal)| {
                matches!(stream.poll_recv(cx), Poll::Ready(Some(()))).then_some(*signal)
            };
            self.streams.iter_mut().find_map(poll).map_or(Poll::Pending, Poll::Ready)
        })
        .await;
        if !self.received.contains(&next) {
            self.received.push(next);
        }
        next
    }

    /// Returns the signal with this number if this process has received it or receives it shortly.
    ///
    /// The short wait is needed because a terminal signals this process and the command together, and the
    /// command may exit before our own signal has been delivered.
    pub(crate) async fn wait_for_delivery(&mut self, number: i32) -> Option<Signal> {
        let signal =
            self.streams.iter().map(|(signal, _)| *signal).find(|signal| signal.as_raw() == number)?;
        let arrival = async { while !self.received.contains(&signal) && self.next().await != signal {} };
        timeout(DELIVERY_TIMEOUT, arrival).await.ok().map(|()| signal)
    }

    /// Waits for a request to stop, and discards other signals. Gives up after `limit` or `DELIVERY_TIMEOUT`,
    /// whichever is shorter.
    pub(crate) async fn wait_for_termination(&mut self, limit: Duration) -> Option<Signal> {
        let arrival = async {
            loop {
                let signal = self.next().await;
                if requests_termination(signal) {
                    return signal;
                }
            }
        };
        timeout(limit.min(DELIVERY_TIMEOUT), arrival).await.ok()
    }
}

/// Terminates this process with `signal`. If that is impossible, for example for PID 1, the result is the
/// exit code that stands for the signal.
///
/// Removing a signal handler needs unsafe code, but `exec` resets all handlers. This function therefore
/// executes the hidden subcommand `redlock raise`, which sends the signal to itself.
pub(crate) fn terminate_with(signal: Signal) -> u8 {
    if let Ok(mut command) = current_exe_command(NAME) {
        let _ = command.arg("raise").arg(signal.as_raw().to_string()).exec();
    }
    for_signal(signal.as_raw())
}

/// Implements `redlock raise`: sends the signal to this process, which has no handler for it. Returns the
/// exit code that stands for the signal if the process survives.
pub(crate) fn raise(number: i32) -> u8 {
    // Disable core dumps. The command may have written a core file, and a dump of this process would be
    // useless next to it.
    let _ = setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) });
    if let Some(signal) = Signal::from_named_raw(number) {
        let _ = kill_process(getpid(), signal);
    }
    for_signal(number)
}

/// Returns the mask of the signals that this process ignores. The mask comes from `/proc`, so it is 0 on
/// systems other than Linux.
fn ignored() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0)
}

/// Suspends this process until it receives SIGCONT.
pub(crate) fn suspend_self() {
    let _ = kill_process(getpid(), Signal::STOP);
}

/// Returns whether this process is in the terminal's foreground process group, which is the group that
/// receives Ctrl-C.
pub(crate) fn is_foreground() -> bool {
    let terminal = File::open("/dev/tty");
    terminal.is_ok_and(|terminal| tcgetpgrp(terminal).is_ok_and(|group| group == getpgrp()))
}

/// Returns the name of a signal, such as `SIGTERM`.
pub(crate) fn name(signal: i32) -> String {
    nix::sys::signal::Signal::try_from(signal)
        .map_or_else(|_| format!("signal {signal}"), |signal| signal.as_str().to_owned())
}

/// The signals that `redlock run` forwards to the command. The list covers the signals that a service manager
/// or a container runtime may use to stop a process, except for real-time signals and faults such as SIGSEGV.
pub(crate) const FORWARDED: &[Signal] = &[
    Signal::TERM,
    Signal::INT,
    Signal::HUP,
    Signal::QUIT,
    Signal::USR1,
    Signal::USR2,
    Signal::WINCH,
    Signal::ALARM,
    Signal::VTALARM,
    Signal::PROF,
    Signal::IO,
    #[cfg(any(target_os = "linux", target_os = "android"))]
    Signal::POWER,
];

/// Returns whether the signal asks `redlock run` to terminate. Such a signal aborts the wait for the lock, or
/// tells a running command to exit.
pub(crate) fn requests_termination(signal: Signal) -> bool {
    ![Signal::USR1, Signal::USR2, Signal::WINCH, Signal::TSTP, Signal::CONT].contains(&signal)
}

/// How long to wait for this process to receive the same signal that has ended the command.
const DELIVERY_TIMEOUT: Duration = Duration::from_millis(50);
