//! Runs a server process that cannot outlive the test process.
//!
//! A wrapper shell starts the server and waits on a pipe from the test process. When the pipe closes, the
//! shell kills the server. The kernel closes the pipe even if the test process is killed and no destructor
//! runs.

use std::{
    io::{BufRead, BufReader},
    path::Path,
    process::{Child, ChildStdin, Command, Stdio},
};

use rustix::process::Pid;

/// A running server and the wrapper shell that kills it when this value is dropped or the test process dies.
pub(super) struct Process {
    shell: Child,
    /// The pipe to the shell's standard input. Closing it makes the shell kill the server.
    pipe: Option<ChildStdin>,
    pid: Pid,
}

impl Process {
    /// Starts `program` in the directory `folder`. `command_prefix` is put in front of the command line, for
    /// example to run the server in a network namespace.
    pub(super) fn spawn(
        command_prefix: &[&str],
        program: &str,
        config_file: Option<&str>,
        listen_args: &[&str],
        options: &[String],
        folder: &Path,
    ) -> Self {
        let mut shell = Command::new("sh")
            .args(["-c", RUN_SERVER])
            .args(command_prefix)
            .arg(program)
            .args(config_file)
            .args(listen_args)
            .args(["--save", "", "--daemonize", "no"])
            .args(options)
            .current_dir(folder)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("a shell");
        let pipe = shell.stdin.take();
        let mut line = String::new();
        BufReader::new(shell.stdout.take().expect("piped"))
            .read_line(&mut line)
            .expect("a line from the shell");
        let pid = line.trim().parse().ok().and_then(Pid::from_raw);
        let pid = pid.unwrap_or_else(|| panic!("cannot run `{program}`: {HINT}"));
        Self { shell, pipe, pid }
    }

    pub(super) fn pid(&self) -> Pid {
        self.pid
    }

    pub(super) fn has_ended(&mut self) -> bool {
        !matches!(self.shell.try_wait(), Ok(None))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.pipe.take());
        // The shell exits only after the server has exited, so this also waits for the server.
        let _ = self.shell.wait();
    }
}

/// The wrapper shell's script. It starts the server, prints the server's PID, and kills the server when
/// standard input is closed. The script exits once the server has exited.
const RUN_SERVER: &str = r#"
command -v "$0" >/dev/null || { echo missing; exit 1; }
"$0" "$@" >>log 2>&1 </dev/null &
server=$!
echo "$server"
exec >/dev/null 3<&0
{ read -r _ <&3; kill -9 "$server"; } 2>/dev/null &
reader=$!
wait "$server" 2>/dev/null
kill "$reader" 2>/dev/null
"#;
const HINT: &str =
    "`./tests/run` installs redis-server, or you can set REDIS_SERVER to the path of a server binary";
