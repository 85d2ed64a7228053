//! Checks that the adapters' `connections.md` correctly lists the commands that each lock operation sends to
//! a server. The test records the commands with `MONITOR`, and compares them with the rows of the page's
//! table.

use std::{future::IntoFuture, time::Duration};

use redlock_core::{Lock, LockRequest, Note, Redlock, UnlockOutcome};
use redlock_tests::harness::server::{Server, manager};

use crate::servers::native_release::pass_trial;

const TTL: Duration = Duration::from_mins(1);
const PAGE: &str = include_str!("../../../redlock-redis-rs/src/connections.md");

/// A function that turns a plain request into a request for a particular kind of lock.
type Kind = fn(LockRequest) -> LockRequest;

/// Releases the lock and waits for all background requests, because `unlock` returns without waiting for the
/// note to be removed.
async fn release(redlock: &Redlock, lock: Lock) {
    assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
    redlock.idle().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_sent_to_a_server_match_the_documentation() {
    let servers = Server::start_some(1);
    let [acquire, script] = servers[0].lock_commands();
    let removal = servers[0].native_release_command().unwrap_or(script);
    let [ours, theirs] = [(); 2].map(|()| manager(&servers).build().unwrap());
    pass_trial(&ours, &servers[0]).await;
    pass_trial(&theirs, &servers[0]).await;
    let mut marker_connection = servers[0].connection().unwrap();
    let mut monitor = servers[0].monitor();
    // Returns the commands that the server has received since the previous call. The `ECHO` marks the end of
    // those commands in the `MONITOR` output.
    let mut sent = || {
        redis::cmd("ECHO").arg("so far").exec(&mut marker_connection).unwrap();
        monitor.until("so far")
    };
    let assert_documented = |what: &str, names: &[String]| {
        let start = format!("| {what} | `");
        let row = PAGE.lines().find_map(|line| line.strip_circumfix(&start, "` |"));
        let row = row.unwrap_or_else(|| panic!("connections.md has no row for {what}"));
        // The page lists the commands for Redis 8.4 and later. Redis 6.2 gets `EVAL` instead of `SET` and
        // `EVALSHA`, and its `MONITOR` does not show `HELLO` and `CLIENT`.
        let for_this_server = |name| match name {
            "SET" => Some(acquire),
            "EVALSHA" => Some(script),
            "DELEX" => Some(removal),
            "HELLO" | "CLIENT" if script == "EVAL" => None,
            other => Some(other),
        };
        assert_eq!(names, row.split("`, `").filter_map(for_this_server).collect::<Vec<_>>(), "{what}");
    };
    let kinds: [(&str, Kind); 4] = [
        ("a lock and its release", |request| request),
        ("with a fencing token", LockRequest::fenced),
        ("shared", LockRequest::shared),
        ("with a note", |request| request.note(Note::of_process("deploy"))),
    ];
    // Warm up first. The client sends a script's full text on first use, but the page describes the steady
    // state, in which scripts are called by their hash.
    for _ in 0..2 {
        for (_, kind) in kinds {
            release(&ours, kind(ours.lock("a", TTL)).await.unwrap()).await;
        }
        let mut lock = theirs.lock("a", TTL).await.unwrap();
        lock.extend(TTL).await.unwrap();
        release(&theirs, lock).await;
    }
    sent();
    for (what, kind) in kinds {
        release(&ours, kind(ours.lock("a", TTL)).await.unwrap()).await;
        assert_documented(what, &sent());
    }
    let mut lock = theirs.lock("a", TTL).await.unwrap();
    sent();
    lock.extend(TTL).await.unwrap();
    assert_documented("an extension", &sent());
    assert!(ours.try_lock("a", TTL).await.is_err());
    assert_documented("an attempt that is refused", &sent());
    let waiting = tokio::spawn(ours.lock("a", TTL).retry_forever().into_future());
    let mut names = monitor.until("\"GET\" \"a\"");
    names.push("GET".to_owned());
    assert_documented("a call that begins to wait", &names);
    release(&theirs, lock).await;
    release(&ours, waiting.await.unwrap().unwrap()).await;
}
