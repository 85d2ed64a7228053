//! Signals to this process.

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
    exit::of_signal,
    processes::{bit, own_program},
};

/// Unblocks all signals, for this process and those that it starts. Call it while there is only one thread:
/// others inherit the mask. It cannot fail, as its only argument is a valid address.
pub(crate) fn unblock() {
    let _ = nix::sys::signal::SigSet::empty().thread_set_mask();
}

/// The signals that this process receives. They no longer end it.
pub(crate) struct Signals {
    streams: Vec<(Signal, unix::Signal)>,
    came: Vec<Signal>,
}

impl Signals {
    /// Signals that are ignored stay so: whoever started this process (nohup, a shell in the background) does
    /// not want the command to get them.
    pub(crate) fn listen(signals: &[Signal]) -> io::Result<Self> {
        let ignored = ignored();
        let wanted = signals.iter().filter(|signal| ignored & bit(**signal) == 0);
        let listen = |signal: &Signal| Ok((*signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        // If SIGCHLD were still ignored, the system would not keep how a child ended. The command inherits
        // the default.
        let _ = unix::signal(SignalKind::child())?;
        Ok(Self { streams: wanted.map(listen).collect::<io::Result<_>>()?, came: Vec::new() })
    }

    /// The next signal.
    pub(crate) async fn next(&mut self) -> Signal {
        let next = poll_fn(|cx| {
            let came = |(signal, stream): &mut (Signal, unix::Signal)| {
                matches!(stream.poll_recv(cx), Poll::Ready(Some(()))).then_some(*signal)
            };
            self.streams.iter_mut().find_map(came).map_or(Poll::Pending, Poll::Ready)
        })
        .await;
        if !self.came.contains(&next) {
            self.came.push(next);
        }
        next
    }

    /// The signal of this number, if it has come. A terminal sends it to the command at the same time, which
    /// may end before it is here.
    pub(crate) async fn came(&mut self, number: i32) -> Option<Signal> {
        let signal =
            self.streams.iter().map(|(signal, _)| *signal).find(|signal| signal.as_raw() == number)?;
        let came = async { while !self.came.contains(&signal) && self.next().await != signal {} };
        timeout(ON_ITS_WAY, came).await.ok().map(|()| signal)
    }
}

/// Ends this process by a signal. It returns the exit code for when that is impossible, as for process 1.
///
/// Handlers cannot be removed without unsafe code, but a program that is executed anew begins without them.
pub(crate) fn end_by(signal: Signal) -> u8 {
    if let Ok(mut command) = own_program() {
        let _ = command.arg("raise").arg(signal.as_raw().to_string()).exec();
    }
    of_signal(signal.as_raw())
}

/// Sends a signal to this process, which has no handler for it.
pub(crate) fn raise(number: i32) -> u8 {
    // The command may have written a core file, of which this one would be no part.
    let _ = setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) });
    if let Some(signal) = Signal::from_named_raw(number) {
        let _ = kill_process(getpid(), signal);
    }
    of_signal(number)
}

/// The mask of ignored signals where the system has it in a file (Linux); elsewhere 0.
fn ignored() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0)
}

pub(crate) fn stop_myself() {
    let _ = kill_process(getpid(), Signal::STOP);
}

/// Whether the process group of this process is in the foreground of a terminal, and gets its Ctrl-C.
pub(crate) fn is_foreground() -> bool {
    let terminal = File::open("/dev/tty");
    terminal.is_ok_and(|terminal| tcgetpgrp(terminal).is_ok_and(|group| group == getpgrp()))
}

/// As `SIGTERM`.
pub(crate) fn name(signal: i32) -> String {
    nix::sys::signal::Signal::try_from(signal)
        .map_or_else(|_| format!("signal {signal}"), |signal| signal.as_str().to_owned())
}

/// The signals that are passed on to the command: all that a service manager or a container runtime may stop
/// it with, apart from those of faults and the real-time ones.
pub(crate) const PASSED_ON: &[Signal] = &[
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

/// Whether the signal ends the wait for a lock. By default, it ends a process.
pub(crate) fn ends_a_wait(signal: Signal) -> bool {
    ![Signal::USR1, Signal::USR2, Signal::WINCH, Signal::TSTP, Signal::CONT].contains(&signal)
}

const ON_ITS_WAY: Duration = Duration::from_millis(50);
