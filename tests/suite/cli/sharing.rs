//! Tests the options of `redlock run` that let several commands run at once: `--any` (any one of several
//! names), `--permits` (a semaphore) and `--shared` (the readers of a read-write lock). The tests keep as
//! many commands running as the option allows, and check that a further command is refused.

use std::{collections::BTreeSet, fs};

use redlock_tests::harness::server::Server;

use crate::cli::process::{CommandLine, Process, soon};

/// A script that writes the name of its lock to the file `name`, and runs until the file `go` appears.
const HOLD_SCRIPT: &str = "echo $REDLOCK_RESOURCES >name; while [ ! -e go ]; do sleep 0.1; done";

/// Starts a command that holds a lock, and returns `redlock` and the name of the lock that it acquired.
fn start_holder(servers: &[Server], arguments: &str) -> (Process, String) {
    let mut process = CommandLine::new(servers, arguments).script(HOLD_SCRIPT).start();
    let name = process.wait_for("name");
    (process, name)
}

/// Tells the commands to exit, and asserts that each run succeeds.
fn finish_holders(processes: Vec<(Process, String)>) {
    for (process, name) in processes {
        fs::write(process.path("go"), "").unwrap();
        assert_eq!(process.finish().code, 0, "{name}");
    }
}

#[test]
fn commands_that_ask_for_any_resource_of_a_pool_each_lock_a_different_one() {
    let servers = Server::start_some(3);
    let line = "run --any gpu:0 gpu:1 gpu:2";
    let running = [(); 3].map(|()| start_holder(&servers, line));
    let names: BTreeSet<&str> = running.iter().map(|(_, name)| &**name).collect();
    assert_eq!(names, ["gpu:0", "gpu:1", "gpu:2"].into());
    let refused = CommandLine::new(&servers, &format!("{line} --no-wait")).script("true").finish();
    assert_eq!(refused.code, 75, "{}", refused.err);
    assert!(refused.err.contains(r#"all of "gpu:0", "gpu:1", "gpu:2" are held"#), "{}", refused.err);
    finish_holders(running.into());
}

#[test]
fn permits_option_limits_the_number_of_concurrent_commands() {
    let servers = Server::start_some(3);
    let line = "run --permits 2 exports";
    let running = [(); 2].map(|()| start_holder(&servers, line));
    let names: BTreeSet<&str> = running.iter().map(|(_, name)| &**name).collect();
    assert_eq!(names, ["exports:permit:1", "exports:permit:2"].into());
    let waiting = CommandLine::new(&servers, line).script("echo $REDLOCK_RESOURCES").start();
    let refused = CommandLine::new(&servers, &format!("{line} --no-wait")).script("true").finish();
    assert_eq!(refused.code, 75, "{}", refused.err);
    for (permits, code, free) in [(2, 75, 0), (3, 0, 1)] {
        let line = format!("status --timeout 20s --permits {permits} exports");
        let status = CommandLine::new(&servers, &line).finish();
        assert_eq!(status.code, code, "{}", status.out);
        assert_eq!(status.out.matches("\": free").count(), free, "{}", status.out);
    }
    finish_holders(running.into());
    let ended = waiting.finish();
    assert!(ended.code == 0 && ended.out.starts_with("exports:permit:"), "{ended:?}");
}

#[test]
fn commands_under_a_shared_lock_run_together_and_exclude_writers() {
    let servers = Server::start_some(3);
    let running = [(); 2].map(|()| start_holder(&servers, "run --shared index"));
    for line in ["run --no-wait index", "run --no-wait --fenced index"] {
        let refused = CommandLine::new(&servers, line).script("true").finish();
        assert_eq!(refused.code, 75, "{}", refused.err);
    }
    let status = CommandLine::new(&servers, "status --timeout 20s index").finish();
    assert!(status.code == 75 && status.out.contains("held by readers"), "{}", status.out);
    finish_holders(running.into());
    assert!(soon(|| servers.iter().all(|server| server.get("index").is_none())));
}

#[test]
fn invalid_sharing_options_are_usage_errors() {
    for (line, part) in [
        ("run --permits 2 a b", "--permits takes only one name, but \"b\" was also given"),
        ("run --permits 0 a", "0 is not in 1..=10000"),
        ("run --permits 2 --any a", "cannot be used with"),
        ("run --shared --fenced a", "cannot be used with"),
        ("run --shared --any a b", "cannot be used with"),
    ] {
        let ended = CommandLine::without_nodes(line).script("true").finish();
        assert!(ended.code == 64 && ended.err.contains(part), "{line}: {}", ended.err);
    }
}
