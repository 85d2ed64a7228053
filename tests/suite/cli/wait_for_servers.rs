//! Tests how long `redlock run --no-wait` retries while the servers are down.

use redlock_tests::harness::server::Server;

use crate::{
    cli::process::{CommandLine, Process, soon},
    manual::code_block,
};

/// Returns the options and the name in the recipe's crontab line.
fn recipe() -> &'static str {
    let line = code_block(include_str!("../../../docs/command-recipes.md"), "Waiting for the servers");
    line.split_once("/redlock ").unwrap().1.split_once(" -- ").unwrap().0
}

/// Starts three runs, and waits until each has found the servers down.
fn start_runs(servers: &[Server], arguments: &str) -> [Process; 3] {
    let runs = [(); 3]
        .map(|()| CommandLine::new(servers, &format!("{arguments} --verbose")).script("echo ran").start());
    assert!(soon(|| runs.iter().all(|run| run.err().contains("refused"))));
    runs
}

/// Starts three servers with persistence, and kills them.
fn dead_servers() -> [Server; 3] {
    let mut servers = [(); 3].map(|()| Server::start_durable());
    for server in &mut servers {
        server.command::<()>(&["SET", "data", "1"]);
        server.kill();
    }
    servers
}

#[test]
fn job_runs_once_after_an_outage_only_if_it_waits_for_the_servers() {
    let mut servers = dead_servers();
    let waiting = start_runs(&servers, recipe());
    let without = start_runs(&servers, &recipe().replace("--wait-for-servers 20m", ""));
    assert_eq!(
        without.map(Process::finish).map(|run| (run.code, run.out)),
        [69; 3].map(|it| (it, String::new()))
    );
    servers.iter_mut().for_each(Server::restart);
    let ended = waiting.map(Process::finish);
    assert!(ended.iter().all(|run| run.code == 0), "{ended:?}");
    assert_eq!(ended.iter().map(|run| &*run.out).collect::<String>(), "ran\n");
}

/// If both runs retried for 5 s, the earlier run would end first.
#[test]
fn short_minimum_hold_shortens_the_default_wait() {
    let servers = dead_servers();
    let mut earlier = CommandLine::new(&servers, "run --no-wait --verbose x -- true").start();
    assert!(soon(|| earlier.err().contains("refused")));
    let short = CommandLine::new(&servers, "run --no-wait --at-least 200ms x -- true").finish();
    assert!(short.code == 69 && !earlier.has_ended(), "{short:?}");
}
