//! Tests how the default restart guard protects locks whose TTL exceeds a minute.
//!
//! A server waits for the new lock's whole TTL, whatever the call, because a holder may never hear of the
//! restart.

use std::{
    cell::Cell,
    future::pending,
    time::{Duration, Instant},
};

use futures_util::future::join;
use redlock_core::{Error, LockRequest, MemoryBackend, Redlock};
use redlock_tests::harness::{Harness, ms, s};
use rstest::rstest;

const TTL: Duration = Duration::from_mins(10);

/// How a client acquires its lock and works under it.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Style {
    Using,
    KeepAlive,
    Plain,
    /// The calls of `redlock run`.
    Command,
}

impl Style {
    /// Waits for the lock, calls `begin`, and works for as long as this style of holder would.
    async fn work(self, redlock: &Redlock, begin: impl FnOnce()) {
        let request = || redlock.lock("x", TTL).retry_forever();
        match self {
            Self::Using => {
                let work = redlock.using("x", TTL, async |_| {
                    begin();
                    pending::<()>().await;
                });
                work.retry_forever().await.unwrap_err();
            }
            Self::KeepAlive => {
                let guard = request().await.unwrap().keep_alive();
                begin();
                guard.lost().await;
            }
            Self::Plain => {
                let lock = request().await.unwrap();
                begin();
                lock.lease().lost().await;
            }
            Self::Command => {
                let guard = request().await.unwrap().keep_alive_eagerly();
                begin();
                guard.lost().await;
            }
        }
    }
}

/// Restarts all servers without their data, and returns how long `request` then waits for its lock.
async fn wait_after_a_crash(harness: &Harness, request: LockRequest) -> u64 {
    harness.nodes.iter().for_each(MemoryBackend::restart_empty);
    let (lock, took) = harness.timed(request.retry_forever()).await;
    lock.unwrap().forget();
    took.as_secs()
}

#[rstest]
fn second_client_does_not_overlap_the_holder_after_a_crash(
    #[values(Style::Using, Style::KeepAlive, Style::Plain, Style::Command)] style: Style,
    #[values(1, 3)] nodes: usize,
    #[values(false, true)] is_cut_off: bool,
) {
    let cases = [0, 1_000, 19_000, 31_000, 200_000, 500_000].map(|it| [(it, style), (it, Style::Using)]);
    for (seed, (crash_after, second_style)) in (0..).zip(cases.concat()) {
        Harness::seeded(seed, nodes).test(async |harness| {
            let links: Vec<_> = harness.nodes.iter().map(MemoryBackend::connect).collect();
            let first = Redlock::builder(harness.runtime.clone()).nodes(links.clone()).build().unwrap();
            let (second, begun) = (harness.redlock(), Cell::new(None::<Instant>));
            let holder = async {
                style.work(&first, || ()).await;
                harness.now()
            };
            let competitor = async {
                harness.sleep(1 + crash_after).await;
                links.iter().filter(|_| is_cut_off).for_each(MemoryBackend::shut_down);
                harness.nodes.iter().for_each(MemoryBackend::restart_empty);
                let work = second_style.work(&second, || begun.set(Some(harness.now())));
                harness.cancel_after(TTL + s(1), work).await;
            };
            let (ended, ()) = join(holder, competitor).await;
            let begun = begun.get().expect("the second client should get the lock within its TTL");
            assert!(ended <= begun, "a crash after {crash_after} ms: an overlap of {:?}", ended - begun);
        });
    }
}

#[test]
fn plain_lock_waits_for_its_ttl_up_to_an_hour() {
    for (ttl, wait) in [(60, 60), (61, 61), (600, 600), (86_400, 3_600)] {
        Harness::new(1).test(async |harness| {
            assert_eq!(wait_after_a_crash(harness, harness.redlock().lock("x", s(ttl))).await, wait);
        });
    }
}

#[test]
fn every_kind_of_plain_lock_waits_for_its_ttl() {
    Harness::new(3).test(async |harness| {
        let (redlock, ttl) = (harness.redlock(), s(90));
        for request in [
            redlock.lock(["a", "b"], ttl),
            redlock.lock("c", ttl).fenced(),
            redlock.lock("d", ttl).shared(),
            redlock.lock("e", ttl).min_hold(s(86_400)),
            redlock.lock_any(["f", "g"], ttl),
            redlock.semaphore("h", 2).lock(ttl),
        ] {
            assert_eq!(wait_after_a_crash(harness, request).await, 90);
        }
    });
}

#[test]
fn using_waits_for_its_ttl_but_a_minimum_hold_counts_for_at_most_a_minute() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        let using = || redlock.using("x", TTL, async |_| ()).retry_count(0);
        let daily = || redlock.try_lock("y", s(30)).min_hold(Duration::from_hours(23));
        harness.nodes.iter().for_each(MemoryBackend::restart_empty);
        harness.sleep(59_999).await;
        assert!(daily().await.is_err());
        harness.sleep(1).await;
        daily().await.unwrap().forget();
        harness.sleep(539_999).await;
        assert!(using().await.is_err());
        harness.sleep(1).await;
        using().await.unwrap();
    });
}

#[test]
fn error_explains_a_wait_of_over_a_minute() {
    Harness::new(1).test(async |harness| {
        harness.nodes[0].restart_empty();
        harness.sleep(50_000).await;
        let redlock = harness.redlock();
        let plain = redlock.try_lock("x", s(61)).await.unwrap_err();
        let using = redlock.using("x", s(61), async |_| ()).retry_count(0).await.unwrap_err();
        for error in [plain.to_string(), using.to_string()] {
            for part in
                ["in 11 s", "TTL sets this wait", "TTL of 30 s", "a failover", "all clients of this lock"]
            {
                assert!(error.contains(part), "{error}");
            }
        }
        let short = redlock.try_lock("x", s(60)).await.unwrap_err().to_string();
        assert!(!short.contains("`using`"), "{short}");
    });
}

#[test]
fn long_lock_is_extended_at_least_every_30_s_and_keeps_its_validity() {
    Harness::new(1).test(async |harness| {
        let guard = harness.redlock().lock("x", TTL).await.unwrap().keep_alive();
        for _ in 0..40 {
            let before = harness.nodes[0].requests();
            harness.sleep(30_001).await;
            assert!((1..=2).contains(&(harness.nodes[0].requests() - before)));
            assert!(guard.remaining() > s(560), "{:?}", guard.remaining());
        }
    });
}

#[test]
fn using_survives_nine_minutes_of_refused_connections() {
    for seed in 0..10 {
        Harness::seeded(seed, 3).test(async |harness| {
            let work = harness.redlock().using("x", TTL, async |_| {
                harness.sleep(100_000 + seed * 3_000).await;
                harness.nodes.iter().for_each(MemoryBackend::shut_down);
                harness.sleep(540_000).await;
                harness.nodes.iter().for_each(MemoryBackend::start);
                harness.sleep(1_200_000).await;
            });
            work.await.unwrap();
        });
    }
}

#[test]
fn using_survives_replies_that_take_10_s() {
    Harness::new(3).test(async |harness| {
        let work = harness.redlock().using("x", TTL, async |_| {
            harness.nodes.iter().for_each(|node| node.delay_requests(s(10)));
            harness.sleep(1_800_000).await;
        });
        work.await.unwrap();
    });
}

/// The second client's attempt has the vote of `b`, and is waiting for `a`. Then `b` restarts. If the
/// holder's failed extension wrote its key there, the next extension would get the vote of `b` too.
#[rstest]
fn failed_extension_writes_no_key_to_a_server_that_must_wait(#[values(false, true)] sets_max_ttl: bool) {
    Harness::new(3).test(async |harness| {
        let links = [(); 2].map(|()| harness.nodes.iter().map(MemoryBackend::connect).collect::<Vec<_>>());
        let [holder, second] = links.clone().map(|links| {
            let builder = Redlock::builder(harness.runtime.clone()).nodes(links);
            if sets_max_ttl { builder.max_ttl(s(10)) } else { builder }.build().unwrap()
        });
        let b = &harness.nodes[1];
        b.set("x", "leftover", s(5));
        let mut lock = holder.lock("x", s(10)).await.unwrap();
        harness.sleep(9_650).await;
        links[0][0].shut_down();
        links[1][0].delay_requests(ms(400));
        let (other, ()) = join(second.lock("x", s(10)).max_attempts(1).into_future(), async {
            harness.sleep(50).await;
            b.restart_empty();
            for _ in 0..2 {
                let extended = lock.extend(s(10)).await;
                harness.sleep(20).await;
                assert!(matches!(extended, Err(Error::NoQuorum(_))) && b.get("x").is_none(), "{extended:?}");
            }
        })
        .await;
        assert!(other.unwrap().is_valid() && !lock.is_valid());
    });
}
