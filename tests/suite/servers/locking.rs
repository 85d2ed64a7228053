//! Tests the basic lock operations on healthy, real servers: acquiring, extending and releasing a lock. The
//! tests read the keys directly from the servers to check the effect of each operation. Some also use
//! `MONITOR` to check how many commands an operation sends.

use std::{assert_matches, time::Duration};

use redlock_core::{Error, Redlock, UnlockOutcome};
use redlock_tests::{
    harness::adapter::Adapter::{self, Fred, RedisRs},
    harness::confirmed,
    harness::server::{Monitor, Server, eventually, everywhere, manager},
};
use rstest::rstest;

use crate::servers::native_release::pass_trial;

/// A TTL that is long enough that no key expires during a test. The default node timeout is 5% of the TTL, so
/// requests do not time out either.
const TTL: Duration = Duration::from_mins(1);
/// The longest time that a test waits for background work, such as a release.
const SOON: Duration = Duration::from_secs(10);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_extend_and_unlock_work_with_one_to_five_nodes() {
    for nodes in 1..=5 {
        let servers = Server::start_some(nodes);
        let ours = manager(&servers).build().unwrap();
        let theirs = manager(&servers).build().unwrap();

        let mut lock = ours.lock("a", TTL).await.unwrap();
        let token = lock.token().as_str().to_owned();
        assert_eq!((lock.attempts(), lock.replies().len()), (1, nodes));
        assert!(lock.is_valid() && lock.remaining() < TTL);
        assert!(eventually(SOON, || everywhere(&servers, "a", Some(&token))).await, "{nodes} nodes");

        let refused = theirs.try_lock("a", TTL).await.unwrap_err();
        assert_matches!(refused, Error::Contended(_), "{nodes} nodes");
        assert!(everywhere(&servers, "a", Some(&token)), "{nodes} nodes");

        lock.extend(2 * TTL).await.unwrap();
        assert!(lock.remaining() > TTL);
        assert!(
            eventually(SOON, || servers.iter().all(|server| server.ttl("a") > Some(TTL))).await,
            "{nodes} nodes"
        );

        lock.extend(TTL).await.unwrap();
        assert!(
            servers.iter().all(|server| server.ttl("a") > Some(TTL)),
            "{nodes} nodes: the TTL was shortened"
        );

        assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released, "{nodes} nodes");
        assert!(eventually(SOON, || everywhere(&servers, "a", None)).await, "{nodes} nodes");
        let lock = theirs.try_lock("a", TTL).await.unwrap();
        assert_eq!(theirs.unlock(lock).await.unwrap(), UnlockOutcome::Released);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn multi_resource_lock_acquires_all_resources_or_none() {
    let servers = Server::start_some(3);
    let ours = manager(&servers).build().unwrap();
    let theirs = manager(&servers).build().unwrap();

    let lock = ours.lock(["a", "b"], TTL).await.unwrap();
    let token = lock.token().as_str();
    for name in ["a", "b"] {
        assert!(eventually(SOON, || everywhere(&servers, name, Some(token))).await, "{name}");
    }
    let changes = || {
        servers.iter().map(|server| server.info("persistence", "rdb_changes_since_last_save")).sum::<f64>()
    };
    let before = changes();
    for overlapping in [["b", "c"], ["c", "a"]] {
        let refused = theirs.try_lock(overlapping, TTL).await.unwrap_err();
        assert_matches!(refused, Error::Contended(_));
        assert!(everywhere(&servers, "c", None), "{overlapping:?}");
    }
    assert_eq!(changes(), before, "a refused attempt must not write a key");
    let beside = theirs.try_lock(["c", "d"], TTL).await.unwrap();

    assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
    for name in ["a", "b"] {
        assert!(eventually(SOON, || everywhere(&servers, name, None)).await, "{name}");
    }
    let again = theirs.try_lock(["b", "a"], TTL).await.unwrap();
    assert_eq!(again.unlock().await.unwrap(), UnlockOutcome::Released);
    assert_eq!(beside.unlock().await.unwrap(), UnlockOutcome::Released);
}

/// Records the commands that each server runs, using `MONITOR`.
///
/// To know where a recording ends, it locks a marker key through the manager under test. Each connection
/// delivers requests in order, so every earlier request appears before the marker.
struct Recording {
    redlock: Redlock,
    monitors: Vec<Monitor>,
    marks: u32,
}

impl Recording {
    async fn start(redlock: &Redlock, servers: &[Server]) -> Self {
        // Connect before recording, so that the commands that set up a connection are not recorded.
        redlock.lock("warm up", TTL).await.expect("healthy nodes").forget();
        assert!(eventually(SOON, || servers.iter().all(|server| server.get("warm up").is_some())).await);
        // Release a lock as well, so that every server has the release script cached.
        let lock = redlock.lock("released", TTL).await.expect("healthy nodes");
        assert!(eventually(SOON, || servers.iter().all(|server| server.get("released").is_some())).await);
        confirmed(lock.unlock().await).expect("healthy nodes");
        assert!(eventually(SOON, || everywhere(servers, "released", None)).await);
        for server in servers {
            pass_trial(redlock, server).await;
        }
        redlock.idle().await;
        let monitors = servers.iter().map(Server::monitor).collect();
        Self { redlock: redlock.clone(), monitors, marks: 0 }
    }

    /// Returns the names of the commands that each server has run since the previous call.
    async fn commands(&mut self) -> Vec<Vec<String>> {
        self.marks += 1;
        let mark = format!("mark {}.", self.marks);
        self.redlock.lock(&mark, TTL).await.expect("healthy nodes").forget();
        self.monitors.iter_mut().map(|monitor| monitor.until(&mark)).collect()
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_extend_and_unlock_each_send_one_command_per_node(#[values(RedisRs, Fred)] adapter: Adapter) {
    let servers = Server::start_some(3);
    let [acquire, by_hash] = servers[0].lock_commands();
    let release = servers[0].native_release_command().unwrap_or(by_hash);
    let redlock = adapter.manager(&servers).build().unwrap();
    let mut recording = Recording::start(&redlock, &servers).await;
    recording.commands().await;

    // The first use of each script sends its full text with `EVAL`. The second use calls the script by its
    // hash, if the server allows that.
    for script in ["EVAL", by_hash] {
        let mut lock = redlock.lock(["a", "b"], TTL).await.unwrap();
        assert_eq!(recording.commands().await, [[script]; 3]);
        lock.extend(TTL).await.unwrap();
        assert_eq!(recording.commands().await, [[script]; 3]);
        assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
        assert_eq!(recording.commands().await, [[script]; 3]);
        let mut lock = redlock.lock("c", TTL).await.unwrap();
        assert_eq!(recording.commands().await, [[acquire]; 3]);
        lock.extend(TTL).await.unwrap();
        assert_eq!(recording.commands().await, [[script]; 3]);
        drop(lock);
        assert!(eventually(SOON, || everywhere(&servers, "c", None)).await);
        let requests = |names: &Vec<String>| names.iter().filter(|name| **name == release).count();
        assert_eq!(recording.commands().await.iter().map(requests).collect::<Vec<_>>(), [1; 3]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unlocking_a_deleted_lock_reports_the_loss_with_one_command_per_node() {
    let servers = Server::start_some(3);
    let release = servers[0].native_release_command().unwrap_or(servers[0].lock_commands()[1]);
    let redlock = manager(&servers).build().unwrap();
    let mut recording = Recording::start(&redlock, &servers).await;

    let lock = redlock.lock("a", TTL).await.unwrap();
    for server in &servers {
        assert!(eventually(SOON, || server.get("a").is_some()).await);
        server.command::<()>(&["DEL", "a"]);
    }
    recording.commands().await;
    assert_matches!(lock.unlock().await, Err(Error::Lost(_)));
    assert_eq!(recording.commands().await, [[release]; 3]);
    assert_eq!(recording.commands().await, [[""; 0]; 3], "no release should be retried later");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unlock_succeeds_after_script_flush() {
    let servers = Server::start_some(3);
    let removal = servers[0].native_release_command().unwrap_or(servers[0].lock_commands()[1]);
    let redlock = manager(&servers).build().unwrap();
    let mut recording = Recording::start(&redlock, &servers).await;
    let lock = redlock.lock("a", TTL).await.unwrap();
    servers.iter().for_each(|server| server.command::<()>(&["SCRIPT", "FLUSH"]));
    recording.commands().await;
    assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
    assert!(eventually(SOON, || everywhere(&servers, "a", None)).await);
    let expected = if removal == "EVALSHA" { vec![removal, "EVAL"] } else { vec![removal] };
    for mut commands in recording.commands().await {
        // Ignore the commands that this test sent to check the keys.
        commands.retain(|name| name == removal || name == "EVAL");
        assert_eq!(commands, expected);
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resource_names_are_used_as_keys_byte_for_byte(#[values(RedisRs, Fred)] adapter: Adapter) {
    let servers = Server::start_some(3);
    let redlock = adapter.manager(&servers).build().unwrap();
    let long = "k".repeat(1024);
    let names = [
        " two  words ",
        "Zoë's 🔒 ключ",
        "nul\0byte",
        "\r\n*1\r\n$8\r\nFLUSHALL\r\n",
        "{a}:b",
        "\"'\\",
        &long,
    ];
    let lock = redlock.lock(&names[..], TTL).await.unwrap();
    let token = lock.token().as_str();
    for name in names {
        assert!(eventually(SOON, || everywhere(&servers, name, Some(token))).await, "{name:?}");
        assert_matches!(redlock.try_lock(name, TTL).await, Err(Error::Contended(_)), "{name:?}");
    }
    assert_eq!(servers[0].command::<usize>(&["DBSIZE"]), names.len());
    assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
    assert!(
        eventually(SOON, || servers.iter().all(|server| server.command::<usize>(&["DBSIZE"]) == 0)).await
    );
}

/// An acquire with `SET NX GET` returns the key's current value when it is refused. If that value is large
/// application data, the node must avoid downloading it again on every attempt.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_foreign_value_is_not_downloaded_on_every_refused_attempt() {
    const LENGTH: usize = 5_000_000;
    let server = Server::start();
    let redlock = manager(std::slice::from_ref(&server)).build().unwrap();
    for _ in 0..2 {
        redlock.lock("warm", TTL).await.unwrap().unlock().await.unwrap();
    }
    server.command::<()>(&["SETRANGE", "a", &LENGTH.to_string(), "x"]);
    let sent = || server.info("stats", "total_net_output_bytes") as usize;
    let before = sent();
    for _ in 0..5 {
        redlock.try_lock("a", TTL).await.unwrap_err();
    }
    assert!(sent() - before < 2 * LENGTH, "{} bytes", sent() - before);
}
