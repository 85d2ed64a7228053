//! These tests find out which changes to the list of servers are safe while clients with the old and the new
//! list run side by side. Two such clients try to acquire the same lock. Mutual exclusion holds only if
//! every quorum of the old list shares a server with every quorum of the new list.

use std::time::Duration;

use redlock_tests::{harness::adapter::Adapter, harness::server::Server};

use crate::manual::{inline_code, is_step, paragraphs};

const PAGE: &str = include_str!("../../../docs/restarts.md");
const TTL: Duration = Duration::from_mins(1);

/// Returns the number of cases in which a client with the `old` list and a client with the `new` list both
/// acquire a lock. There is one case for each set of servers that the first client can miss. Each letter in a
/// list stands for a server: `a` is `servers[0]`, `b` is `servers[1]`, and so on.
async fn count_double_holds(servers: &[Server], old: &str, new: &str) -> usize {
    let server = |letter: u8| &servers[usize::from(letter - b'a')];
    let [first, second] = [old, new].map(|list| {
        Adapter::RedisRs.manager(list.bytes().map(server)).node_timeout(TTL).max_attempts(1).build().unwrap()
    });
    let mut both = 0;
    for set in 0..1 << old.len() {
        let name = format!("{old} {new} {set}");
        let missed = || old.bytes().map(server).enumerate().filter(|(bit, _)| set & (1 << bit) != 0);
        missed().for_each(|(_, server)| server.command(&["SET", &name, "another client"]));
        let Ok(_held) = first.try_lock(&name, TTL).await else { continue };
        first.idle().await;
        missed().for_each(|(_, server)| server.command(&["DEL", &name]));
        both += usize::from(second.try_lock(&name, TTL).await.is_ok());
    }
    both
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adding_or_removing_one_server_preserves_mutual_exclusion() {
    let servers = Server::start_some(5);
    let rows = PAGE.lines().filter(|line| line.starts_with("| Grow") || line.starts_with("| Replace"));
    let lists =
        |row: &str| inline_code(row.split('|').nth(2).unwrap()).map(|list| list.replace(' ', "")).collect();
    let changes: Vec<Vec<String>> = rows.map(lists).collect();
    assert_eq!(changes.len(), 3);
    for [old, new] in changes.iter().flat_map(|lists| lists.array_windows()) {
        assert_eq!(count_double_holds(&servers, old, new).await, 0, "{old} to {new}");
    }
    assert_eq!(count_double_holds(&servers, "abcd", "abcde").await, 0);
}

/// A lock from two lists ago must expire first, so the page's procedure ends with a wait.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn growing_from_one_server_to_three_needs_the_printed_wait() {
    assert!(count_double_holds(&Server::start_some(3), "a", "abc").await > 0);
    let section = paragraphs(PAGE, "Changing the server list");
    assert!(section.iter().any(|text| text.contains("steps for each new list")));
    assert!(section.iter().rfind(|text| is_step(text)).unwrap().contains("wait 62 s"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn swapping_a_server_or_adding_two_breaks_mutual_exclusion() {
    let servers = Server::start_some(5);
    for new in ["abd", "abcde"] {
        assert!(count_double_holds(&servers, "abc", new).await > 0, "{new}");
    }
}
