//! `redlock run` with one of several locks, permits, and readers.

use std::{collections::BTreeSet, fs};

use redlock_tests::server::Server;

use crate::cli::process::{CommandLine, Process, soon};

/// Runs until the file `go` is there, and writes which lock it has.
const HOLD: &str = "echo $REDLOCK_RESOURCES >name; while [ ! -e go ]; do sleep 0.1; done";

fn held(servers: &[Server], arguments: &str) -> (Process, String) {
    let mut process = CommandLine::new(servers, arguments).script(HOLD).start();
    let name = process.wait_for("name");
    (process, name)
}

fn end(processes: Vec<(Process, String)>) {
    for (process, name) in processes {
        fs::write(process.path("go"), "").unwrap();
        assert_eq!(process.finish().code, 0, "{name}");
    }
}

#[test]
fn each_command_gets_another_one_of_the_names_and_is_told_which() {
    let servers = Server::start_some(3);
    let line = "run --any gpu:0 gpu:1 gpu:2";
    let running = [(); 3].map(|()| held(&servers, line));
    let names: BTreeSet<&str> = running.iter().map(|(_, name)| &**name).collect();
    assert_eq!(names, ["gpu:0", "gpu:1", "gpu:2"].into());
    let refused = CommandLine::new(&servers, &format!("{line} --no-wait")).script("true").finish();
    assert_eq!(refused.code, 75, "{}", refused.err);
    assert!(refused.err.contains("\"gpu:0\", \"gpu:1\", \"gpu:2\" are held"), "{}", refused.err);
    end(running.into());
}

#[test]
fn no_more_commands_run_than_there_are_permits() {
    let servers = Server::start_some(3);
    let line = "run --permits 2 exports";
    let running = [(); 2].map(|()| held(&servers, line));
    let names: BTreeSet<&str> = running.iter().map(|(_, name)| &**name).collect();
    assert_eq!(names, ["exports:permit:1", "exports:permit:2"].into());
    let waiting = CommandLine::new(&servers, line).script("echo $REDLOCK_RESOURCES").start();
    let refused = CommandLine::new(&servers, &format!("{line} --no-wait")).script("true").finish();
    assert_eq!(refused.code, 75, "{}", refused.err);
    for (permits, code, free) in [(2, 75, 0), (3, 0, 1)] {
        let line = format!("status --permits {permits} exports");
        let status = CommandLine::new(&servers, &line).finish();
        assert_eq!(status.code, code, "{}", status.out);
        assert_eq!(status.out.matches("\": free").count(), free, "{}", status.out);
    }
    end(running.into());
    let ended = waiting.finish();
    assert!(ended.code == 0 && ended.out.starts_with("exports:permit:"), "{ended:?}");
}

#[test]
fn commands_that_share_a_lock_run_together_and_exclude_others() {
    let servers = Server::start_some(3);
    let running = [(); 2].map(|()| held(&servers, "run --shared index"));
    for line in ["run --no-wait index", "run --no-wait --fenced index"] {
        let refused = CommandLine::new(&servers, line).script("true").finish();
        assert_eq!(refused.code, 75, "{}", refused.err);
    }
    let status = CommandLine::new(&servers, "status index").finish();
    assert!(status.code == 75 && status.out.contains("held by readers"), "{}", status.out);
    end(running.into());
    assert!(soon(|| servers.iter().all(|server| server.get("index").is_none())));
}

#[test]
fn options_that_contradict_each_other_are_refused() {
    for (line, part) in [
        ("run --permits 2 a b", "--permits takes only one name, but \"b\" was also given"),
        ("run --permits 0 a", "0 is not in 1..=10000"),
        ("run --permits 2 --any a", "cannot be used with"),
        ("run --shared --fenced a", "cannot be used with"),
        ("run --shared --any a b", "cannot be used with"),
    ] {
        let ended = CommandLine::bare(line).script("true").finish();
        assert!(ended.code == 64 && ended.err.contains(part), "{line}: {}", ended.err);
    }
}
