//! These tests find out which changes to the list of servers are safe while clients with the old and the new
//! list run side by side. Two such clients repeatedly race for the same lock. Mutual exclusion holds only if
//! every quorum of the old list shares a server with every quorum of the new list.

use std::{future::IntoFuture as _, time::Duration};

use futures_util::future::join_all;
use redlock_redis_rs::Redlock;
use redlock_tests::{harness::adapter::Adapter, harness::server::Server};

const TTL: Duration = Duration::from_secs(60);
const RACES: usize = 200;
/// The number of races that run concurrently.
const CONCURRENT_RACES: usize = 20;

/// Lets a client with the `old` list race against a client with the `new` list, and returns the number of
/// races in which both acquired the lock. Each letter in a list stands for a server: `a` is `servers[0]`, `b`
/// is `servers[1]`, and so on.
async fn count_double_holds(servers: &[Server], old: &str, new: &str) -> usize {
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
    for first in (0..RACES).step_by(CONCURRENT_RACES) {
        both += join_all((first..first + CONCURRENT_RACES).map(&attempt)).await.into_iter().sum::<usize>();
    }
    both
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adding_or_removing_one_server_preserves_mutual_exclusion() {
    let servers = Server::start_some(5);
    // The first two steps replace `c` with `d` while `c` still works. The next two are the procedure for a
    // `c` that has failed. The last step adds a fifth server.
    let steps = [("abc", "abcd"), ("abcd", "abd"), ("abc", "ab"), ("ab", "abd"), ("abcd", "abcde")];
    for (old, new) in steps {
        assert_eq!(count_double_holds(&servers, old, new).await, 0, "{old} to {new}");
        servers.iter().for_each(|server| server.command::<()>(&["FLUSHALL"]));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn swapping_a_server_or_adding_two_breaks_mutual_exclusion() {
    let servers = Server::start_some(5);
    for new in ["abd", "abcde"] {
        assert!(count_double_holds(&servers, "abc", new).await > 0, "{new}");
    }
}
