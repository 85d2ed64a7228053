//! Tests the advice in docs/restarts.md for a process that changes its server list without restarting.

use redlock_core::Redlock;
use redlock_tests::harness::{Harness, s};
use rstest::rstest;

/// The list grows from one server to three. A lock from the first list is extended only on the first server,
/// so the other two servers can grant it again.
#[rstest]
#[case::old_lock_is_released(true, 1)]
#[case::old_lock_is_kept(false, 2)]
fn changing_the_server_list_is_safe_only_if_the_old_managers_locks_end(
    #[case] releases_old_lock: bool,
    #[case] holders: usize,
) {
    Harness::new(3).test(async |harness| {
        let manager = |servers: usize| {
            let nodes = harness.nodes[..servers].iter().cloned();
            Redlock::builder(harness.runtime.clone())
                .nodes(nodes)
                .entropy(harness.sim.entropy())
                .build()
                .unwrap()
        };
        let mut leader = manager(1).lock("leader", s(10)).await.unwrap().keep_alive();
        for servers in [2, 3] {
            if releases_old_lock {
                leader.unlock().await.unwrap();
                leader = manager(servers).lock("leader", s(10)).await.unwrap().keep_alive();
            }
            harness.sleep(10_000).await;
        }
        let competitor = manager(3).try_lock("leader", s(10)).await;
        assert_eq!(usize::from(leader.is_valid()) + usize::from(competitor.is_ok()), holders);
    });
}
