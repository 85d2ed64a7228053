//! Runs the commands of "Force-releasing a lock" from docs/command-recipes.md beside waiting clients.

use std::{fs, process::Command};

use redlock_tests::harness::server::{Server, everywhere};

use crate::{
    cli::process::{CommandLine, Process, soon},
    manual::code_block,
};

#[test]
fn force_release_spares_a_client_that_acquires_the_lock_during_the_loop() {
    let servers = Server::start_some(3);
    let stuck = leave_stuck_lock(&servers[..2], "");
    let clients = start_waiting_clients(&servers);

    // The third server lacks the key, so the first deletion frees a majority.
    assert_eq!(force_release(&servers[..1], &stuck), "1\n");
    assert!(soon(|| clients.iter().any(has_started)));
    assert_eq!(force_release(&servers[1..], &stuck), "1\n0\n");
    assert_clients_take_turns(&servers, clients);
}

#[test]
fn force_release_deletes_nothing_after_the_lock_has_passed_to_a_new_holder() {
    let servers = Server::start_some(3);
    let stuck = leave_stuck_lock(&servers[..2], "");
    let clients = start_waiting_clients(&servers);

    servers[..2].iter().for_each(|server| server.command(&["PEXPIRE", KEY, "0"]));
    assert!(soon(|| clients.iter().any(has_started)));
    assert_eq!(force_release(&servers, &stuck), "0\n0\n0\n");
    assert_clients_take_turns(&servers, clients);
}

#[test]
fn force_release_removes_readers_while_a_server_is_down() {
    let mut servers = Server::start_some(3);
    servers[0].kill();
    for _ in 0..2 {
        assert_eq!(leave_stuck_lock(&servers, "--shared"), "readers ");
    }
    assert!(PAGE.contains("`holder='(shared)'`"));
    assert_eq!(force_release(&servers, "'(shared)'"), "1\n1\n");
    assert!(everywhere(&servers[1..], KEY, None));
}

/// Runs a job that fails and leaves its lock held. Returns the eight characters that `redlock status` then
/// shows after `held by`.
fn leave_stuck_lock(servers: &[Server], options: &str) -> String {
    let job = CommandLine::new(servers, &format!("run {options} --at-least 2h {KEY} -- false")).finish();
    assert_eq!(job.code, 1, "{job:?}");
    let status = CommandLine::new(servers, &format!("status --timeout 20s {KEY}")).finish();
    status.out.split_once("held by ").expect(&status.out).1[..8].to_owned()
}

/// Starts two clients, and returns once both wait for the lock. Their TTL is so long that no extension can
/// restore a deleted key during the test.
fn start_waiting_clients(servers: &[Server]) -> [Process; 2] {
    let job = "echo >started; until [ -e finish ]; do sleep 0.05; done";
    let clients =
        [(); 2].map(|()| CommandLine::new(servers, &format!("run --ttl 1h {KEY}")).script(job).start());
    assert!(soon(|| servers[0].info("clients", "tracking_clients") >= 2.0));
    assert!(!clients.iter().any(has_started));
    clients
}

/// Runs the page's commands with `holder` and the ports of `servers`, and returns their output.
fn force_release(servers: &[Server], holder: &str) -> String {
    let (commands, printed_ports) = (code_block(PAGE, "Force-releasing a lock"), "7001 7002 7003");
    assert!(commands.contains(printed_ports), "the commands would reach other servers");
    let ports: Vec<_> = servers.iter().map(|server| server.port().to_string()).collect();
    let commands = commands.replace(printed_ports, &ports.join(" ")).replace("ca9e7cb0", holder);
    let output = Command::new("sh").args(["-c", &commands]).output().unwrap();
    assert_ne!(output.status.code(), Some(127), "install redis-cli, which Debian has in redis-tools");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Checks that one client holds the lock on a majority, and that the other client runs only afterwards.
fn assert_clients_take_turns(servers: &[Server], mut clients: [Process; 2]) {
    let status = CommandLine::new(servers, &format!("status --timeout 20s {KEY}")).finish();
    assert_eq!(status.code, 75, "{status:?}");
    clients.sort_by_key(|client| !has_started(client));
    assert!(!has_started(&clients[1]), "the lock has two holders");
    for client in clients {
        fs::write(client.path("finish"), "").unwrap();
        let ended = client.finish();
        assert_eq!(ended.code, 0, "{ended:?}");
    }
}

fn has_started(client: &Process) -> bool {
    client.path("started").exists()
}

const PAGE: &str = include_str!("../../../docs/command-recipes.md");
const KEY: &str = "locks:nightly-report";
