//! Tests when `redlock` reads its certificate files. It must read a pipe only once, and must keep the last
//! certificates that loaded if a regular file becomes unusable.

use std::{
    fs::{self, OpenOptions},
    os::unix::fs::OpenOptionsExt as _,
    process::Command,
};

use redlock_tests::harness::server::Server;
use rustix::{fs::OFlags, process::Signal};
use tempfile::TempDir;

use super::{files, start, write_certificates};
use crate::cli::{
    process::{CommandLine, Process, in_parallel, is_extended, soon},
    secrets::assert_hides,
};

/// Three TLS servers, and a copy of their certificate files for the client.
struct Setup {
    servers: [Server; 3],
    nodes: String,
    /// The paths of the client's CA certificate, own certificate and key.
    client_files: [String; 3],
    folders: [TempDir; 2],
}

impl Setup {
    fn new() -> Self {
        let folders = [new_certificates(), TempDir::new().unwrap()];
        let (servers, addresses) = start(&files(&folders[0]));
        let nodes: Vec<_> = addresses.iter().map(|address| format!("rediss://{address}")).collect();
        let client_files = files(&folders[1]);
        copy(&files(&folders[0]), &client_files);
        Self { servers, nodes: nodes.join(","), client_files, folders }
    }

    /// Creates a command line that starts in a directory with links to the client's files. The shell script
    /// `wrapper` must run it as `"$@"`.
    fn line(&self, wrapper: &str, arguments: &str) -> CommandLine {
        CommandLine::without_nodes(arguments)
            .variable("REDLOCK_NODES", &self.nodes)
            // Replace the system's CAs, because parsing them is slow on a busy machine.
            .variable("SSL_CERT_FILE", &files(&self.folders[0])[0])
            .variable("SSL_CERT_DIR", self.folders[0].path().to_str().unwrap())
            .variable("FILES", self.folders[1].path().to_str().unwrap())
            .wrapped_in(&format!("ln -s \"$FILES\"/* .\n{wrapper}"))
    }

    /// Starts a job that runs until `finish_job` is called. With this TTL and `--kill-after`, a busy machine
    /// has several seconds for each reconnection.
    fn start_job(&self, wrapper: &str, options: &str) -> Process {
        self.line(wrapper, &format!("run --ttl 15s --kill-after 1s {options} x")).start_job()
    }

    fn close_connections(&self) {
        for server in &self.servers {
            server.command::<i64>(&["CLIENT", "KILL", "TYPE", "normal"]);
        }
    }

    /// Closes all connections, and waits until the job's lock has been extended over a new connection.
    fn assert_reconnects(&self, process: &Process) {
        assert!(soon(|| self.servers.iter().all(|server| server.get("x").is_some())), "{}", process.err());
        self.close_connections();
        assert!(is_extended(&self.servers[0]), "{}", process.err());
    }
}

fn new_certificates() -> TempDir {
    let folder = TempDir::new().unwrap();
    write_certificates(folder.path());
    folder
}

fn copy(from: &[String], to: &[String]) {
    for (from, to) in from.iter().zip(to) {
        fs::copy(from, to).unwrap();
    }
}

#[test]
fn pipes_work_in_run_and_status_and_after_a_reconnection() {
    let named_pipes = r#"for file in ca.pem own.pem own.key; do
        mkfifo $file.pipe; timeout 30 cp $file $file.pipe &
    done; exec "$@""#;
    // The writer deletes the pipe as soon as it has written to it.
    let one_named_pipe =
        r#"mkfifo both; timeout 30 sh -c '{ cat own.pem own.key; rm both; } >both' & exec "$@""#;
    let cases = [
        (r#"cat ca.pem | "$@""#, "--cacert /dev/stdin --cert own.pem --key own.key"),
        (r#"cat own.key | "$@""#, "--cacert ca.pem --cert own.pem --key /dev/stdin"),
        (r#"cat own.pem own.key | "$@""#, "--cacert ca.pem --cert /dev/stdin --key /dev/fd/0"),
        (named_pipes, "--cacert ca.pem.pipe --cert own.pem.pipe --key own.key.pipe"),
        (one_named_pipe, "--cacert ca.pem --cert both --key both"),
    ];
    in_parallel(cases, |(wrapper, options)| {
        let setup = Setup::new();
        // `status` gives each connection only 2 s, which the TLS handshakes can exceed on a busy machine.
        let status_succeeds = || {
            let ended = setup.line(wrapper, &format!("status --timeout 20s {options}")).finish();
            assert!(ended.code == 0 || ended.out.contains("no answer within"), "{options}: {ended:?}");
            ended.code == 0
        };
        assert!(soon(status_succeeds), "{options}");
        let process = setup.start_job(wrapper, options);
        setup.assert_reconnects(&process);
        let messages = process.finish_job();
        assert!(!messages.contains(WARNING), "{options}: {messages}");
    });
}

#[test]
fn empty_pipe_is_a_usage_error() {
    let setup = Setup::new();
    let options = "--cacert ca.pem --cert own.pem --key /dev/stdin";
    for arguments in [format!("run {options} x -- true"), format!("status {options}")] {
        let ended = setup.line(r#"true | "$@""#, &arguments).finish();
        assert!(ended.code == 64 && ended.err.contains("contains no PRIVATE KEY"), "{ended:?}");
    }
}

#[test]
fn signal_ends_the_wait_for_a_named_pipe() {
    let setup = Setup::new();
    for signal in [Signal::TERM, Signal::INT] {
        let wrapper = r#"mkfifo pipe; exec env --default-signal "$@""#;
        let process = setup.line(wrapper, "run --cert own.pem --key pipe x -- true").start();
        // This call succeeds only once `redlock` is opening the other end.
        let flags = OFlags::NONBLOCK.bits().cast_signed();
        let open = || OpenOptions::new().write(true).custom_flags(flags).open(process.path("pipe"));
        let mut writer = None;
        assert!(soon(|| open().map(|file| writer = Some(file)).is_ok()), "{}", process.err());
        process.signal(signal);
        assert_eq!(process.finish().signal, Some(signal.as_raw()));
    }
}

#[test]
fn job_survives_files_that_become_unusable_and_warns_once() {
    let cases = [
        ("rm own.key", "own.key: cannot read the file: No such file"),
        (": >own.pem", "own.pem: the file contains no CERTIFICATE"),
        ("mkfifo pipe; mv pipe ca.pem", "ca.pem: cannot read the file: it is no longer a regular file"),
        ("truncate -s 100 ca.pem", "a file is incomplete or damaged"),
        // The parser's error would quote this line, which contains a part of the key.
        (r"sed -i '2s/^/-----BEGIN /' own.key", "a file is incomplete or damaged"),
        ("sed -i 3d own.pem", "--cert or --key is damaged or unsupported: invalid peer certificate"),
    ];
    in_parallel(cases, |(damage, cause)| {
        let setup = Setup::new();
        let key = fs::read_to_string(&setup.client_files[2]).unwrap();
        let process = setup.start_job(EXEC, REGULAR_FILES);
        let damaged = Command::new("sh").args(["-ec", damage]).current_dir(&setup.folders[1]).status();
        assert!(damaged.unwrap().success());
        setup.assert_reconnects(&process);
        let messages = process.finish_job();
        assert!(messages.matches(WARNING).count() == 1 && messages.contains(cause), "{damage}: {messages}");
        assert_hides(&key, &messages);
    });
}

/// After the renewal, the servers refuse the certificate that `redlock` read at startup.
#[test]
fn renewed_certificate_is_kept_after_its_files_are_deleted() {
    let (setup, renewed) = (Setup::new(), new_certificates());
    let process = setup.start_job(EXEC, REGULAR_FILES);
    copy(&files(&renewed)[1..], &setup.client_files[1..]);
    for server in &setup.servers {
        server.command::<()>(&["CONFIG", "SET", "tls-ca-cert-file", &files(&renewed)[0]]);
    }
    setup.assert_reconnects(&process);
    setup.client_files.iter().for_each(|file| fs::remove_file(file).unwrap());
    setup.assert_reconnects(&process);
    process.finish_job();
}

#[test]
fn previous_certificate_is_not_used_if_the_servers_refuse_the_new_one() {
    let (setup, untrusted) = (Setup::new(), new_certificates());
    let process = setup.start_job(EXEC, REGULAR_FILES);
    copy(&files(&untrusted)[1..], &setup.client_files[1..]);
    setup.close_connections();
    let ended = process.finish();
    assert!(ended.code == 79 && ended.err.contains("cannot extend the lock"), "{ended:?}");
}

#[test]
fn waiting_run_survives_a_certificate_that_is_renewed_before_its_key() {
    let (setup, renewed) = (Setup::new(), new_certificates());
    setup.servers.iter().for_each(|server| server.command::<()>(&["SET", "x", "holder", "EX", "600"]));
    let mut process = setup.line(EXEC, &format!("run {REGULAR_FILES} x -- true")).start();
    let has_attempted = |server: &Server| server.calls("set") + server.calls("eval") > 1;
    assert!(soon(|| setup.servers.iter().all(has_attempted)), "{}", process.err());
    // Replace the file in one step, so that `redlock` cannot warn about an empty file instead.
    fs::rename(&files(&renewed)[1], &setup.client_files[1]).unwrap();
    setup.close_connections();
    assert!(soon(|| process.err().contains(WARNING) || process.has_ended()));
    setup.servers.iter().for_each(|server| server.command::<()>(&["DEL", "x"]));
    let ended = process.finish();
    assert!(ended.code == 0 && ended.err.contains("--key does not match --cert"), "{ended:?}");
}

#[test]
fn key_that_does_not_match_at_startup_ends_the_run_without_a_warning() {
    let (setup, other) = (Setup::new(), new_certificates());
    copy(&files(&other)[2..], &setup.client_files[2..]);
    let ended = setup.line(EXEC, &format!("run {REGULAR_FILES} x -- true")).finish();
    assert!(ended.code == 78 && !ended.err.contains(WARNING), "{ended:?}");
}

const EXEC: &str = r#"exec "$@""#;
const REGULAR_FILES: &str = "--cacert ca.pem --cert own.pem --key own.key";
const WARNING: &str = "cannot reload the TLS files";
