//! Tests that `redlock run` and `redlock status` agree about restarted servers and servers that evict keys,
//! and that their messages name the command's own options.

use std::slice;

use redlock_tests::harness::server::Server;
use rstest::rstest;
use rustix::process::Signal;

use crate::{
    cli::process::{CommandLine, Ended, UNTIL_GO, in_parallel, soon},
    servers::{eviction::EVICTS, info_permission::server_without_info},
};

/// Runs a job that does not wait, and then `status`, both with these options. Returns both results.
fn run_and_status(servers: &[Server], options: &str) -> [Ended; 2] {
    ["run --no-wait {} x -- true", "status --timeout 20s {} x"]
        .map(|line| CommandLine::new(servers, &line.replace("{} ", options)).finish())
}

fn codes(servers: &[Server], options: &str) -> [i32; 2] {
    run_and_status(servers, options).map(|ended| ended.code)
}

#[test]
fn evicting_server_is_rejected_unless_eviction_is_allowed() {
    let servers = [Server::start_with(&EVICTS)];
    let [run, status] = run_and_status(&servers, "");
    for (code, text) in [(run.code, &run.full_err), (status.code, &status.out)] {
        assert!(
            code == 78 && text.contains("volatile-lru") && text.contains("command's --allow-eviction"),
            "{text}"
        );
    }
    assert_eq!(codes(&servers, "--allow-eviction "), [0, 0]);
}

#[test]
fn user_without_info_is_rejected_unless_unknown_uptimes_vote() {
    let (_server, url) = server_without_info();
    let [run, status] = run_and_status(&[], &format!("--node {url} "));
    for (code, text) in [(run.code, &run.full_err), (status.code, &status.out)] {
        assert!(
            code == 78 && text.contains("add +info") && text.contains("--unknown-uptime-votes"),
            "{text}"
        );
    }
    for options in ["--unknown-uptime-votes", "--unknown-uptime-votes --max-ttl 1m"] {
        assert_eq!(codes(&[], &format!("--node {url} {options} ")), [0, 0], "{options}");
    }
}

/// Runs a job on three servers, and returns its warning about a minority. Server 0 evicts keys, and replies
/// before or after the quorum. If `kills_server` is set, server 1 then dies.
///
/// A pause controls the order of the replies. The run is repeated if any server except the
/// killed one times out.
fn warning_with_an_evicting_server(replies_late: bool, kills_server: bool) -> String {
    let mut messages = String::new();
    let has_run_without_timeout = soon(|| {
        let mut servers = [Server::start_with(&EVICTS), Server::start(), Server::start()];
        let evicting_reply = format!("{}: acquire: ", servers[0].address());
        // The first extension shows that the run has recorded its quorum.
        let (paused, resume_at) = if replies_late { (0, "extend: granted") } else { (1, &*evicting_reply) };
        servers[paused].pause();
        let process = CommandLine::new(&servers, "run --verbose --ttl 1m x").script(UNTIL_GO).start();
        let wait_for = |text: &str| assert!(soon(|| process.err().contains(text)), "{}", process.err());
        wait_for(resume_at);
        servers[paused].resume();
        wait_for(&evicting_reply);
        if kills_server {
            wait_for("started the command");
            servers[1].kill();
            wait_for("extend: no usable reply");
        }
        messages = process.finish_job();
        // A request to the killed server can time out before the client tries to reconnect.
        let is_about_killed_server = |line: &str| kills_server && line.contains(&servers[1].address());
        messages.lines().filter(|line| line.contains("no answer")).all(is_about_killed_server)
    });
    let warning = messages.lines().find(|line| line.contains("a minority of the servers is failing"));
    warning.filter(|_| has_run_without_timeout).unwrap_or_else(|| panic!("{messages}")).to_owned()
}

#[rstest]
fn run_warns_about_an_evicting_minority(#[values(false, true)] replies_late: bool) {
    let warning = warning_with_an_evicting_server(replies_late, false);
    assert!(warning.contains("can evict locks"), "{warning}");
}

#[test]
fn evicting_server_that_replies_late_does_not_hide_a_dead_server() {
    let warning = warning_with_an_evicting_server(true, true);
    assert!(warning.contains("no usable reply") && !warning.contains("evict"), "{warning}");
}

#[test]
fn waiting_run_explains_a_restart_and_starts_its_job_after_the_ttl() {
    let mut server = Server::start();
    server.command::<()>(&["SET", "x", "holder", "EX", "3600"]);
    let line = CommandLine::new(slice::from_ref(&server), "run --verbose --wait 1m --ttl 5s x");
    let process = line.script("echo ran").start();
    assert!(soon(|| process.err().contains("acquire: held")), "{}", process.err());

    server.restart_empty();

    let ended = process.finish();
    assert_eq!((ended.code, ended.out.as_str()), (0, "ran\n"), "{ended:?}");
    let message = ended.full_err.lines().find(|line| line.contains("no quorum of servers is available"));
    let parts = [&server.address(), "has just started", "in 5 s", "docs/restarts.md"];
    assert!(message.is_some_and(|message| parts.iter().all(|part| message.contains(part))), "{ended:?}");
}

#[rstest]
fn run_that_starts_after_a_crash_does_not_overlap_the_holder(
    #[values(Server::start_with, Server::start_elsewhere)] start: fn(&[&str]) -> Server,
) {
    let mut servers = [start(&[])];
    let line = CommandLine::new(&servers, "run --trust-restarted-servers --ttl 1h x");
    let holder = line.script("touch started; exec sleep 600").start();
    assert!(soon(|| holder.path("started").exists()), "{}", holder.err());
    // A holder that noticed the loss would exit, and the next run could then begin.
    holder.signal(Signal::STOP);
    servers[0].restart_empty();
    let [run, status] = run_and_status(&servers, "");
    assert!(run.code == 69 && run.full_err.contains("has just started"), "{run:?}");
    assert!(status.code == 69 && status.out.contains("votes in"), "{status:?}");
    holder.signal(Signal::TERM);
    holder.signal(Signal::CONT);
    holder.finish();
}

#[test]
fn new_server_elsewhere_with_an_append_only_file_works_silently_if_it_is_the_only_server() {
    // Build the binary first, because the build can outlast the restart guard's wait of 30 s.
    drop(CommandLine::without_nodes(""));
    let servers = [(); 3].map(|()| Server::start_elsewhere(&["--appendonly", "yes"]));
    for options in ["", "--wait 1m "] {
        let run = CommandLine::new(&servers[..1], &format!("run {options}x -- true")).finish();
        assert_eq!((run.code, run.full_err.as_str()), (0, ""), "{options}");
    }
    assert_eq!([codes(&servers[..1], ""), codes(&servers, "")], [[0, 0], [69, 69]]);
}

#[test]
fn server_that_loaded_a_snapshot_waits_unless_it_is_trusted() {
    let mut servers = [Server::start()];
    assert_eq!(codes(&servers, ""), [0, 0]);
    servers[0].command::<()>(&["SET", "data", "1"]);
    servers[0].command::<()>(&["SAVE"]);
    servers[0].restart();
    // Redis 6.2 does not report a snapshot.
    let is_reported = servers[0].command::<String>(&["INFO", "persistence"]).contains("rdb_last_load_keys");
    assert_eq!(codes(&servers, ""), [if is_reported { 69 } else { 0 }; 2]);
    assert_eq!(codes(&servers, "--trust-restarted-servers "), [0, 0]);
    assert_eq!(codes(&servers, "--trust-restarted-servers --max-ttl 1m "), [64, 64]);
}

#[rstest]
fn status_agrees_with_a_run_that_has_its_ttl(#[values("no", "yes")] has_file: &str) {
    drop(CommandLine::without_nodes(""));
    let mut servers = [(); 3].map(|()| Server::start_elsewhere(&["--appendonly", has_file]));
    let codes_for = |servers: &[Server], ttl| {
        let run = format!("run --no-wait --wait-for-servers 0 --ttl {ttl} x -- true");
        let status = format!("status --timeout 20s --ttl {ttl}");
        [&run, &status, &format!("{status} --strict")]
            .map(|line| CommandLine::new(servers, line).finish().code)
    };
    // The short TTL has a short timeout, which a busy machine can exceed.
    assert!(soon(|| codes_for(&servers, "3s") == [0, 0, 0]), "{:?}", codes_for(&servers, "3s"));
    assert_eq!(codes_for(&servers, "30m"), [69, 69, 69]);
    servers[0].kill();
    assert!(soon(|| codes_for(&servers, "3s") == [0, 0, 2]), "{:?}", codes_for(&servers, "3s"));
    servers.iter_mut().for_each(Server::restart);
    assert_eq!(codes_for(&servers, "30m"), [if has_file == "yes" { 0 } else { 69 }; 3]);
}

#[test]
fn ttl_removes_the_warning_about_a_missing_file_only_where_the_guard_protects_the_lock() {
    let warning = |server: &Server, options: &str| {
        let line = format!("status --timeout 20s {options}");
        let status = CommandLine::new(slice::from_ref(server), &line).finish();
        status.out.lines().find(|line| line.contains("warning: the server has no append")).map(str::to_owned)
    };
    let (remote, local) = (Server::start_elsewhere(&[]), Server::start());
    assert!(warning(&remote, "").unwrap().contains("pass it as --ttl"));
    assert_eq!(warning(&remote, "--ttl 1h"), None);
    for options in ["--ttl 61m", "--ttl 30s --trust-restarted-servers"] {
        assert!(warning(&remote, options).is_some(), "{options}");
    }
    assert!(warning(&local, "--ttl 30s").is_some());

    local.command::<()>(&["REPLICAOF", "127.0.0.2", &remote.port().to_string()]);
    assert!(soon(|| remote.info("replication", "connected_slaves") == 1.0));
    assert!(warning(&remote, "--ttl 30s").is_some());
}

#[test]
fn status_refuses_a_ttl_above_max_ttl() {
    let status = CommandLine::new(&[Server::start()], "status --ttl 61s --max-ttl 1m").finish();
    assert!(status.code == 64 && status.err.contains("--ttl must not exceed --max-ttl"), "{status:?}");
}

#[test]
fn run_waits_for_its_ttl_but_a_minimum_hold_counts_for_at_most_a_minute() {
    in_parallel([("--ttl 30m", 1_700..=1_800), ("--at-least 23h", 31..=60)], |(options, expected)| {
        drop(CommandLine::without_nodes(""));
        let servers = [Server::start_elsewhere(&[])];
        let run =
            CommandLine::new(&servers, &format!("run --verbose --no-wait {options} x -- true")).finish();
        let waits = run.full_err.split("can vote on this lock in ").skip(1);
        let longest = waits.map(|rest| rest.split(' ').next().unwrap().parse::<u32>().unwrap()).max();
        assert!(run.code == 69 && longest.is_some_and(|wait| expected.contains(&wait)), "{run:?}");
    });
}

#[test]
fn status_assumes_no_ttl_above_max_ttl() {
    let servers = [Server::start_elsewhere(&[])];
    assert!(soon(|| servers[0].info("server", "uptime_in_seconds") >= 3.0));
    let status = CommandLine::new(&servers, "status --timeout 20s --max-ttl 1s").finish();
    assert_eq!(status.code, 0, "{status:?}");
}
