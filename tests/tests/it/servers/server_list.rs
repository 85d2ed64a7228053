//! A change of the list of servers, while instances with the old and the new list run side by side.

use std::{future::IntoFuture as _, time::Duration};

use futures_util::future::join_all;
use redlock_redis_rs::Redlock;
use redlock_tests::{adapter::Adapter, server::Server};

const TTL: Duration = Duration::from_secs(60);
const TRIES: usize = 200;
/// How many are under way at once.
const AT_ONCE: usize = 20;

/// How often an instance with the old list and one with the new list both get a lock for which they try at
/// the same time. A letter is a server.
async fn both_hold(servers: &[Server], old: &str, new: &str) -> usize {
    let manager = |list: &str| {
        let listed = list.bytes().map(|letter| &servers[usize::from(letter - b'a')]);
        Adapter::RedisRs.manager(listed).node_timeout(TTL).max_attempts(3).build().unwrap()
    };
    let (old, new) = (manager(old), manager(new));
    let attempt = async |number: usize| {
        let ask = |redlock: &Redlock| tokio::spawn(redlock.try_lock(format!("{number}"), TTL).into_future());
        let asked = if number.is_multiple_of(2) { [ask(&old), ask(&new)] } else { [ask(&new), ask(&old)] };
        let locks: Vec<_> = join_all(asked).await.into_iter().filter_map(|lock| lock.unwrap().ok()).collect();
        usize::from(locks.len() == 2 && locks.iter().all(|lock| lock.is_valid()))
    };
    let mut both = 0;
    for first in (0..TRIES).step_by(AT_ONCE) {
        both += join_all((first..first + AT_ONCE).map(&attempt)).await.into_iter().sum::<usize>();
    }
    both
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_list_that_changes_by_one_server_at_a_time_never_gives_two_clients_a_lock() {
    let servers = Server::start_some(5);
    // `c` is replaced by `d`, while it works and when it is dead; a fifth server follows.
    let steps = [("abc", "abcd"), ("abcd", "abd"), ("abc", "ab"), ("ab", "abd"), ("abcd", "abcde")];
    for (old, new) in steps {
        assert_eq!(both_hold(&servers, old, new).await, 0, "{old} to {new}");
        servers.iter().for_each(|server| server.command::<()>(&["FLUSHALL"]));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_list_in_which_a_server_is_swapped_gives_two_clients_a_lock() {
    let servers = Server::start_some(5);
    for new in ["abd", "abcde"] {
        assert!(both_hold(&servers, "abc", new).await > 0, "{new}");
    }
}
