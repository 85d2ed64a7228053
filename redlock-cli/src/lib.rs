#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

#[cfg(not(unix))]
compile_error!("the redlock command needs process groups and signals, so a Unix system");

mod arguments;
mod child;
mod exit;
#[cfg(fuzzing)]
#[doc(hidden)]
pub mod fuzzing;
mod generate;
mod help;
mod monitor;
mod node_report;
mod nodes;
mod output;
mod process_tree;
mod processes;
mod run;
mod signals;
mod status;
mod stop_reason;
mod stray_words;
mod supervisor;
#[cfg(feature = "tls")]
mod tls;
mod usage;
mod watchdog;

use std::{env, future::Future, io, process::ExitCode, sync::Mutex, thread};

use tokio::runtime::{Builder, Runtime};

use crate::{
    arguments::{Action, NotRun},
    exit::{Failure, OS_ERROR, SUCCESS},
    output::Output,
};

/// Runs the command `redlock` with the arguments and the environment of this process.
///
/// It is for the main thread, before there is another one: it changes which signals are blocked.
#[must_use]
pub fn main() -> ExitCode {
    signals::unblock();
    // A process that was started by way of `/proc` would be called `exe`.
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let _ = rustix::thread::set_name(c"redlock");
    let failure = match arguments::parse(env::args_os()) {
        Ok(action) => return perform(&action).into(),
        Err(NotRun::Help(text)) => match output::print(&text) {
            Ok(()) => return SUCCESS.into(),
            Err(failure) => failure,
        },
        Err(NotRun::Usage(failure)) => failure,
    };
    let output = Output::new(false);
    let code = output.failed(&failure);
    output.finish();
    code.into()
}

fn perform(action: &Action) -> u8 {
    let output = Output::new(matches!(action, Action::Run(run) if run.verbose));
    let code = match action {
        Action::Run(run) => on_threads(|| run::run(run, &output)),
        Action::Status(status) => on_threads(|| status::status(status, &output)),
        Action::Completions(completions) => {
            let script = generate::completions(&arguments::definitions(), completions.shell);
            output::print(&script).map(|()| SUCCESS)
        }
        Action::Man(man) => generate::page(&arguments::definitions(), man.subcommand.as_deref())
            .map_err(|error| Failure::new(OS_ERROR, format!("cannot generate the man page: {error}")))
            .and_then(|page| output::print(&page).map(|()| SUCCESS)),
        Action::Raise(raise) => return signals::raise(raise.signal),
        Action::Start(start) => Err(child::start(&start.command)),
        Action::Watchdog(watchdog) => Ok(watchdog::watch(watchdog.grace(), &output)),
    };
    let code = code.unwrap_or_else(|failure| output.failed(&failure));
    output.finish();
    code
}

/// Several threads: the lock is extended and watched whatever one of them waits for.
fn on_threads<F>(routine: impl FnOnce() -> F) -> Result<u8, Failure>
where
    F: Future<Output = Result<u8, Failure>>,
{
    let runtime = start_threads().and_then(|()| runtime());
    let runtime = runtime
        .map_err(|error| Failure::new(OS_ERROR, format!("cannot start the worker threads: {error}")))?;
    let code = runtime.block_on(routine());
    runtime.shutdown_background();
    code
}

fn runtime() -> io::Result<Runtime> {
    Builder::new_multi_thread().worker_threads(WORKERS).enable_all().build()
}

/// Starts as many threads as there will be, for a moment: where the system starts no more, tokio panics.
fn start_threads() -> io::Result<()> {
    let gate = Mutex::new(());
    thread::scope(|scope| {
        let closed = gate.lock();
        let start = |_| thread::Builder::new().spawn_scoped(scope, || drop(gate.lock())).map(drop);
        let started = (0..WORKERS + OTHERS).try_for_each(start);
        drop(closed);
        started
    })
}

const WORKERS: usize = 2;
/// For lookups, and to extend the lock.
const OTHERS: usize = 2;
