//! Tests what `redlock run` tells the user about servers that are under the restart guard. The cases that
//! depend on exact timing are unit tests in `redlock-cli/src/run/node_health.rs`.

use std::{
    slice,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use redlock_tests::harness::{
    fake::{Fake, Reply},
    server::Server,
};

use crate::cli::process::{CommandLine, Process, soon};

#[test]
fn waiting_run_names_the_guard_and_starts_its_job_when_the_guard_ends() {
    let mut servers = Server::start_some(3);
    let line = CommandLine::new(&servers, "run --ttl 10s --max-ttl 10s x").script("echo ran");
    // Creating the command line may have built the binary, and the guard may have ended in that time.
    servers.iter_mut().for_each(Server::restart);

    let ended = line.finish();

    assert_eq!((ended.code, ended.out.as_str()), (0, "ran\n"), "{ended:?}");
    let messages = quorum_messages(&ended.err);
    let guard = "granted, under the restart guard until the server has run for 10s";
    assert!(messages.iter().any(|message| message.contains(guard)), "{ended:?}");
    assert_eq!(messages.last(), Some(&QUORUM_IS_BACK), "{ended:?}");
    // On a busy machine, timeouts can cause further messages.
    assert!(messages.len() == 2 || ended.err.contains("no answer within"), "{ended:?}");
}

/// A server reports its uptime in whole seconds, so the guard can end up to a second earlier than the run
/// estimated. The fake server exaggerates that difference.
#[test]
fn guard_label_disappears_when_the_server_votes_early() {
    let uptime = Arc::new(AtomicU32::new(1000));
    let reported_uptime = uptime.clone();
    let server = Fake::start(move |command| match &*command.words[0] {
        "EVAL" if !command.is_lock_request() => {
            Reply::say(format!("$22\r\nuptime_in_seconds:{}", reported_uptime.load(Ordering::SeqCst)))
        }
        _ => Reply::usual(command),
    });
    let line = "run --verbose --ttl 1m --max-ttl 1h x -- true";
    let process = CommandLine::without_nodes(line).variable("REDLOCK_NODES", &server.url()).start();
    wait_for_message(&process, |message| message.contains(GUARD));

    uptime.store(9000, Ordering::SeqCst);

    let ended = process.finish();
    assert_eq!(ended.code, 0, "{ended:?}");
    let (while_waiting, while_held) = ended.err.split_once("redlock: locked ").unwrap();
    assert!(!while_held.contains(GUARD), "{ended:?}");
    assert_eq!(quorum_messages(while_waiting).last(), Some(&QUORUM_IS_BACK), "{ended:?}");
}

#[test]
fn guard_is_reported_after_the_outage_if_the_servers_start_after_the_run() {
    let mut servers = Server::start_some(3);
    servers.iter_mut().for_each(Server::kill);
    let process = CommandLine::new(&servers, WAITS_FOR_AN_HOUR).start();
    wait_for_message(&process, |message| message.contains("Connection refused"));

    servers.iter_mut().for_each(Server::restart);

    wait_for_message(&process, names_a_guarded_majority);
    let attempts = servers[2].calls("set");
    assert!(soon(|| servers[2].calls("set") >= attempts + 4), "redlock did not retry");
    let err = process.err();
    let messages = quorum_messages(&err);
    assert!(messages.last().is_some_and(|message| names_a_guarded_majority(message)), "{err}");
    assert!(!messages.contains(&QUORUM_IS_BACK), "{err}");
}

#[test]
fn outage_is_reported_if_guarded_servers_die() {
    let mut servers = Server::start_some(3);
    let process = CommandLine::new(&servers, WAITS_FOR_AN_HOUR).start();
    wait_for_message(&process, names_a_guarded_majority);

    servers[..2].iter_mut().for_each(Server::kill);

    wait_for_message(&process, |message| servers_with(message, "connection failed") == 2);
    assert!(!process.err().contains(QUORUM_IS_BACK), "{}", process.err());
}

/// A waiter that only gets refusals must learn the uptime too.
#[test]
fn guard_is_reported_while_another_client_holds_the_lock() {
    let server = server_with_a_holder();
    let process = CommandLine::new(slice::from_ref(&server), WAITS_FOR_AN_HOUR).start();
    wait_for_message(&process, |message| message.contains("held, under the restart guard"));
}

/// The key may belong to a competitor's hopeless attempt, in which case no machine runs the job.
#[test]
fn quiet_run_that_does_not_wait_reports_no_quorum_if_only_guarded_servers_have_a_holder() {
    let server = server_with_a_holder();
    let line = "run --no-wait --quiet --ttl 1m --max-ttl 1h x -- true";
    let ended = CommandLine::new(slice::from_ref(&server), line).finish();
    assert!(ended.code == 69 && ended.full_err.contains("may have lost earlier locks"), "{ended:?}");
}

#[test]
fn holder_names_the_guard_in_replies_but_raises_no_alarm_while_its_votes_are_renewed() {
    let mut server = Server::start_durable();
    let line = "run --verbose --ttl 9s --max-ttl 9s --kill-after 100ms x";
    let mut process =
        CommandLine::new(slice::from_ref(&server), line).script("echo up >up; sleep 60").start();
    process.wait_for("up");

    server.restart();
    let renewal = "extend: granted, under the restart guard until the server has run for 9s";
    assert!(soon(|| process.err().contains(renewal)), "{}", process.err());
    server.restart_empty();

    let ended = process.wait();
    assert_eq!(ended.code, 79, "{ended:?}");
    let (_, while_held) = ended.err.split_once("redlock: locked ").unwrap();
    let (before_loss, loss) = while_held.split_once("the lock on x was lost").unwrap();
    assert!(!quorum_messages(before_loss).iter().any(|message| message.contains(GUARD)), "{ended:?}");
    assert!(loss.lines().next().unwrap().contains(GUARD), "{ended:?}");
}

/// Starts a server on which another client holds the lock `x`.
fn server_with_a_holder() -> Server {
    let server = Server::start();
    server.command::<()>(&["SET", "x", "another", "EX", "3600"]);
    server
}

/// Returns the lines of `err` that report a missing or restored quorum.
fn quorum_messages(err: &str) -> Vec<&str> {
    err.lines().filter(|line| line.contains("quorum of servers is available")).collect()
}

/// Waits until the run's latest message about the quorum satisfies `predicate`.
#[track_caller]
fn wait_for_message(process: &Process, predicate: impl Fn(&str) -> bool) {
    let is_printed = || quorum_messages(&process.err()).last().is_some_and(|message| predicate(message));
    assert!(soon(is_printed), "{}", process.err());
}

/// Returns whether `message` shows at least two of three servers under the guard.
fn names_a_guarded_majority(message: &str) -> bool {
    servers_with(message, GUARD) >= 2
}

/// Counts the servers whose reply in `message` contains `text`. Servers with the same reply are grouped.
fn servers_with(message: &str, text: &str) -> usize {
    message
        .split("; ")
        .filter(|group| group.contains(text))
        .map(|group| group.matches("127.0.0.1").count())
        .sum()
}

const WAITS_FOR_AN_HOUR: &str = "run --ttl 1m --max-ttl 1h x -- true";
const GUARD: &str = "under the restart guard";
const QUORUM_IS_BACK: &str = "redlock: a quorum of servers is available again";
