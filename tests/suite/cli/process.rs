//! Helpers for running the `redlock` command as a child process. A test builds a `CommandLine`, starts it to
//! get a `Process`, and waits for an `Ended`, which holds the exit code and the output. Each process runs in
//! its own temporary directory. The test and the script that runs under the lock synchronize by writing files
//! in that directory.

use std::{
    ffi::OsString,
    fs::{self, File},
    io::Write,
    mem,
    os::unix::process::ExitStatusExt,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    sync::OnceLock,
    thread,
    time::{Duration, Instant},
};

use redlock_tests::harness::server::{Server, poll_interval};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::built::built;

/// A builder for one invocation of `redlock`.
pub(crate) struct CommandLine {
    command: Command,
    directory: TempDir,
    input: &'static str,
}

impl CommandLine {
    /// Creates a command line with `arguments`, split at whitespace, and lists `servers` in `REDLOCK_NODES`.
    pub(crate) fn new(servers: &[Server], arguments: &str) -> Self {
        let urls: Vec<String> = servers.iter().map(Server::url).collect();
        let mut line = Self::without_nodes(arguments);
        line.command.env("REDLOCK_NODES", urls.join(","));
        line
    }

    /// Creates a command line with `arguments`, split at whitespace, and leaves `REDLOCK_NODES` unset.
    pub(crate) fn without_nodes(arguments: &str) -> Self {
        let directory = TempDir::new().unwrap();
        let mut command = Command::new(binary());
        command.args(arguments.split_whitespace()).current_dir(directory.path()).env_remove("REDLOCK_NODES");
        Self { command, directory, input: "" }
    }

    /// Starts `redlock` through a wrapper script, which can prepare its environment. The script receives the
    /// `redlock` command line as `"$@"`, and is responsible for running it.
    pub(crate) fn wrapped_in(mut self, script: &str) -> Self {
        let mut shell = Command::new("sh");
        shell.args(["-c", script, "sh"]).arg(self.command.get_program()).args(self.command.get_args());
        for (name, value) in self.command.get_envs() {
            match value {
                Some(value) => shell.env(name, value),
                None => shell.env_remove(name),
            };
        }
        shell.current_dir(self.directory.path());
        self.command = shell;
        self
    }

    /// Resets all signals to their default actions before `redlock` starts. If a shell script runs the tests
    /// in the background, `redlock` would otherwise inherit SIGINT and SIGQUIT as ignored.
    pub(crate) fn with_default_signals(self) -> Self {
        self.wrapped_in(r#"exec env --default-signal "$@""#)
    }

    pub(crate) fn arguments<A: Into<OsString>>(mut self, arguments: impl IntoIterator<Item = A>) -> Self {
        self.command.args(arguments.into_iter().map(Into::into));
        self
    }

    /// Appends `-- sh -c SCRIPT`, so that `script` is the command that runs under the lock.
    pub(crate) fn script(self, script: &str) -> Self {
        self.arguments(["--", "sh", "-c", script])
    }

    pub(crate) fn variable(mut self, name: &str, value: &str) -> Self {
        self.command.env(name, value);
        self
    }

    pub(crate) fn input(mut self, input: &'static str) -> Self {
        self.input = input;
        self
    }

    pub(crate) fn start(mut self) -> Process {
        let file = |name| File::create(self.directory.path().join(name)).unwrap();
        let (out, err) = (file(STDOUT_FILE), file(STDERR_FILE));
        // Start the clock before spawning, because `spawn` can take seconds to return if the machine has to
        // read the binary from disk first.
        let start = Instant::now();
        let mut process = self.command.stdin(Stdio::piped()).stdout(out).stderr(err).spawn().unwrap();
        process.stdin.take().unwrap().write_all(self.input.as_bytes()).unwrap();
        Process { process, directory: self.directory, start, status: None }
    }

    /// Starts a job that runs until [`Process::finish_job`] is called, and waits until the job is running.
    pub(crate) fn start_job(self) -> Process {
        let mut process = self.script(UNTIL_GO).start();
        process.wait_for("up");
        process
    }

    /// Starts `redlock`, and waits until it exits.
    pub(crate) fn finish(self) -> Ended {
        self.start().finish()
    }
}

/// A running `redlock` process. Dropping it kills `redlock`, whose watchdog then stops the command.
pub(crate) struct Process {
    process: Child,
    directory: TempDir,
    start: Instant,
    status: Option<ExitStatus>,
}

/// The exit status and the output of a `redlock` process that has exited.
#[derive(Debug)]
pub(crate) struct Ended {
    /// The exit code as a shell reports it, which is 128+N if signal N killed the process.
    pub(crate) code: i32,
    pub(crate) signal: Option<i32>,
    pub(crate) out: String,
    /// Standard error, without a warning that a minority of the servers has not replied in time. `redlock`
    /// waits only briefly for the last server before it exits, so a busy machine can cause that warning.
    pub(crate) err: String,
    /// All of standard error.
    pub(crate) full_err: String,
    pub(crate) took: Duration,
}

impl Process {
    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).unwrap();
    }

    pub(crate) fn pid(&self) -> Pid {
        Pid::from_child(&self.process)
    }

    /// Returns the path of the file `name` in the command's working directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub(crate) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    /// Returns what the process has written to standard error so far.
    pub(crate) fn err(&self) -> String {
        self.read(STDERR_FILE)
    }

    /// Waits until the command has written a line to a file, and returns the last line.
    pub(crate) fn wait_for(&mut self, name: &str) -> String {
        let written = soon(|| self.read(name).ends_with('\n') || self.has_ended());
        let text = self.read(name);
        assert!(
            written && !text.is_empty(),
            "the command did not write {name}: {:?}, {}",
            self.status,
            self.err()
        );
        text.lines().last().unwrap().to_owned()
    }

    pub(crate) fn has_ended(&mut self) -> bool {
        if self.status.is_none() {
            self.status = self.process.try_wait().unwrap();
        }
        self.status.is_some()
    }

    pub(crate) fn finish(mut self) -> Ended {
        self.wait()
    }

    /// Ends a job from [`CommandLine::start_job`], checks that the run succeeds, and returns its messages.
    pub(crate) fn finish_job(self) -> String {
        fs::write(self.path("go"), "").unwrap();
        let ended = self.finish();
        assert_eq!(ended.code, 0, "{}", ended.full_err);
        ended.full_err
    }

    pub(crate) fn wait(&mut self) -> Ended {
        assert!(soon(|| self.has_ended()), "redlock did not exit: {}\n{}", self.err(), process_listing());
        let took = self.start.elapsed();
        let status = self.status.unwrap();
        let (signal, out, full_err) = (status.signal(), self.read(STDOUT_FILE), self.err());
        let err = full_err.split_inclusive('\n').filter(|line| !is_slow_minority_warning(line)).collect();
        let code = status.code().or(signal.map(|signal| 128 + signal)).unwrap();
        Ended { code, signal, out, err, full_err, took }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if self.status.is_none() {
            let _ = self.process.kill();
            let _ = self.process.wait();
        }
    }
}

fn is_slow_minority_warning(line: &str) -> bool {
    let faults = line.strip_prefix("redlock: a minority of the servers is failing (");
    let faults = faults.and_then(|rest| rest.rsplit_once("); "));
    faults.is_some_and(|(faults, _)| faults.split("; ").all(|fault| fault.contains("no answer")))
}

/// Returns whether `messages` say that one of the `healthy` servers did not reply in time. The node timeout
/// is 5% of the TTL, which a busy machine can exceed, and `redlock` is then right to print more warnings.
pub(crate) fn reports_stall(messages: &str, healthy: [&Server; 2]) -> bool {
    let mut timeouts = messages.split([';', '\n']).filter(|reply| reply.contains("no answer"));
    timeouts.any(|reply| healthy.iter().any(|server| reply.contains(&server.address())))
}

/// Returns a `ps` listing of all processes and what they are blocked on, to help debug a test that hangs.
/// The listing omits arguments, because another program's arguments may contain a password.
fn process_listing() -> String {
    let columns = "pid,ppid,pgid,sid,stat,wchan:20,pending,ignored,caught,comm";
    let output = Command::new("ps").args(["-e", "-o", columns]).output();
    output
        .map_or_else(|error| error.to_string(), |output| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Polls `condition` until it is true, and returns `false` if that takes longer than `POLL_TIMEOUT`.
pub(crate) fn soon(mut condition: impl FnMut() -> bool) -> bool {
    let start = Instant::now();
    while start.elapsed() < POLL_TIMEOUT {
        if condition() {
            return true;
        }
        thread::sleep(poll_interval(start.elapsed()));
    }
    false
}

pub(crate) fn send_signal(pid: &str, signal: Signal) {
    kill_process(Pid::from_raw(pid.parse().unwrap()).unwrap(), signal).unwrap();
}

/// Waits until the lock `x` is extended on `server`, and returns whether that happened in time. The function
/// detects an extension as an increase in the key's remaining TTL, which otherwise only falls.
pub(crate) fn is_extended(server: &Server) -> bool {
    let mut left = server.ttl("x");
    soon(|| {
        let before = mem::replace(&mut left, server.ttl("x"));
        left > before
    })
}

/// Follows the extensions of the lock `x` on `server`, and returns whether they continue for `duration`.
pub(crate) fn is_extended_for(server: &Server, duration: Duration) -> bool {
    let start = Instant::now();
    soon(|| is_extended(server) && start.elapsed() > duration)
}

/// Returns whether a `redlock` process that has exited released `key` on all `servers`. `redlock` waits for a
/// majority of the servers, so the key must already be gone from a majority, and soon from the rest.
pub(crate) fn is_released(servers: &[Server], key: &str) -> bool {
    let released = servers.iter().filter(|server| server.get(key).is_none()).count();
    released > servers.len() / 2 && servers.iter().all(|server| is_removed_soon(server, key))
}

/// Waits for a release that `redlock` sent but did not wait for, and returns whether it removed `key` from
/// `server`. A key that expires does not count, because `soon` can outlast the TTL.
pub(crate) fn is_removed_soon(server: &Server, key: &str) -> bool {
    let start = Instant::now();
    server.ttl(key).is_none_or(|ttl| soon(|| server.get(key).is_none()) && start.elapsed() < ttl)
}

/// Runs `test` for every case, each on its own thread. This saves time, because the cases mostly wait.
pub(crate) fn in_parallel<C: Send>(cases: impl IntoIterator<Item = C>, test: impl Fn(C) + Sync) {
    let test = &test;
    thread::scope(|scope| {
        for case in cases {
            scope.spawn(move || test(case));
        }
    });
}

/// Returns the PID of the child of `redlock run` that runs the hidden `subcommand`.
pub(crate) fn helper_of(process: &Process, subcommand: &str) -> Option<String> {
    let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", process.process.id())).unwrap();
    let runs_subcommand = |pid: &&str| {
        let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        line.split('\0').nth(1) == Some(subcommand)
    };
    children.split_whitespace().find(runs_subcommand).map(str::to_owned)
}

/// Returns whether the process `pid` still has a running thread.
///
/// The process state alone is not enough: once the main thread has exited, `/proc` shows the process as a
/// zombie even if other threads are still running.
pub(crate) fn is_running(pid: &str) -> bool {
    let state = state_of(pid);
    let threads = fs::read_dir(format!("/proc/{pid}/task")).map_or(0, Iterator::count);
    threads > 1 || !state.is_empty() && !state.starts_with(['Z', 'X'])
}

/// Returns the state letter of the process `pid`, such as `T` for suspended or `Z` for a zombie. Returns an
/// empty string if the process does not exist.
pub(crate) fn state_of(pid: &str) -> String {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").map_or("", |(_, fields)| &fields[..1]).to_owned()
}

/// Returns the path of the `redlock` binary. The first call builds it, so that it matches the current
/// sources.
fn binary() -> &'static Path {
    static BINARY: OnceLock<PathBuf> = OnceLock::new();
    BINARY.get_or_init(|| built("test --no-run --test it --test command_line").join("redlock"))
}

/// A script that writes the file `up`, and then runs until [`Process::finish_job`] is called.
pub(crate) const UNTIL_GO: &str = "echo up >up; while [ ! -e go ]; do sleep 0.1; done";
const STDOUT_FILE: &str = "out";
const STDERR_FILE: &str = "err";
/// How long `soon` waits for a condition. It is generous, so that tests also pass on a busy machine.
const POLL_TIMEOUT: Duration = Duration::from_secs(30);
