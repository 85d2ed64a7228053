//! Starts a `redlock run` whose script can leave workers behind, and lets a test control those workers.

use std::fs;

use redlock_tests::harness::server::Server;
use rustix::process::Signal;

use crate::cli::process::{CommandLine, Process, is_extended, is_released, is_running, soon, state_of};

/// The source of the program `worker NAME [SIGNAL]...`, which writes its PID to the file NAME and runs until
/// that file is removed. The worker survives the listed signals, and logs them in the file NAME.signals.
/// `sleep` runs in the background, so that the shell handles each signal at once.
const WORKER: &str = r#"#!/bin/sh
exec 2>/dev/null
name=$1; shift
for signal; do trap "echo $signal >>$name.signals" $signal; done
echo $$ >$name
while [ -e $name ]; do sleep 0.1 & wait $!; done"#;

/// Creates `worker`, and defines shell functions that start a worker and wait until it is running. Each
/// function's name is also its worker's name. Unlike `daemon`, `other_session` belongs to the job, because it
/// keeps a subshell as its parent. The `true` stops that subshell from calling `exec`.
const PRELUDE: &str = r#"printf %s "$WORKER" >worker; chmod +x worker
started() { until [ -s $1 ]; do sleep 0.01; done; }
same_group() { ./worker same_group "$@" & started same_group; }
other_group() { bash -c "set -m; ./worker other_group $* &"; started other_group; }
other_session() { (setsid ./worker other_session "$@"; true) & started other_session; }
daemon() { setsid ./worker daemon & started daemon; }"#;

pub(super) const JOB_WORKERS: [&str; 3] = ["same_group", "other_group", "other_session"];
pub(super) const WAITING: &str = "redlock: the command has exited, but these processes are still running: ";

/// A `redlock run` that takes the lock `x` on a server that no other run uses.
pub(super) struct Run {
    pub(super) process: Process,
    pub(super) servers: Vec<Server>,
}

impl Run {
    /// Starts `redlock run` with `options`. The `script` can use the functions of `PRELUDE`.
    pub(super) fn start(options: &str, script: &str) -> Self {
        Self::start_with(options, script, |line| line)
    }

    /// Starts a run after passing its command line through `adapt`, which can add a wrapper, for example.
    pub(super) fn start_with(options: &str, script: &str, adapt: fn(CommandLine) -> CommandLine) -> Self {
        let servers = Server::start_some(1);
        let line = CommandLine::new(&servers, &format!("run {options} x")).variable("WORKER", WORKER);
        let process = adapt(line.script(&format!("{PRELUDE}\n{script}"))).with_default_signals().start();
        Self { process, servers }
    }

    /// Starts `script` with `--orphans wait`, and returns once `redlock` is waiting for the orphans.
    pub(super) fn start_waiting(options: &str, script: &str) -> Self {
        let mut run = Self::start(&format!("--orphans wait --verbose {options}"), script);
        run.wait_for_message(WAITING);
        run
    }

    pub(super) fn wait_for_message(&mut self, text: &str) {
        soon(|| self.process.err().contains(text) || self.process.has_ended());
        assert!(self.process.err().contains(text), "{text:?} is missing: {}", self.process.err());
    }

    /// Lets the worker `name` exit, and waits until its parent has reaped it.
    pub(super) fn finish_worker(&mut self, name: &str) {
        let pid = self.process.wait_for(name);
        assert!(is_running(&pid), "{name} has already exited: {}", self.process.err());
        fs::remove_file(self.process.path(name)).unwrap();
        assert!(soon(|| state_of(&pid).is_empty()), "{name} was not reaped: {}", self.process.err());
    }

    /// Sends the signal of Ctrl-Z, and waits until `redlock` has suspended itself.
    pub(super) fn suspend(&self) {
        self.process.signal(Signal::TSTP);
        let pid = self.process.pid().as_raw_pid().to_string();
        assert!(soon(|| state_of(&pid) == "T"), "{}", self.process.err());
    }

    pub(super) fn is_running(&mut self, name: &str) -> bool {
        is_running(&self.process.wait_for(name))
    }

    pub(super) fn signals_of(&self, name: &str) -> String {
        self.process.read(&format!("{name}.signals"))
    }

    pub(super) fn assert_lock_is_extended(&mut self) {
        assert!(is_extended(&self.servers[0]) && !self.process.has_ended(), "{}", self.process.err());
    }

    /// Waits for `redlock` to exit with `code` and to release the lock, and returns its messages.
    pub(super) fn assert_exits_with(&mut self, code: i32) -> String {
        let ended = self.process.wait();
        assert_eq!(ended.code, code, "{ended:?}");
        assert!(is_released(&self.servers, "x"), "{ended:?}");
        ended.err
    }
}
