//! Tests the fred backend with Sentinels that are faulty or that refuse its login. `sentinel.rs` has the
//! tests for redis-rs.

use std::time::{Duration, Instant};

use redlock_core::Error;
use redlock_tests::harness::{
    s,
    sentinel::{MASTER, fred_url},
    server::{Server, eventually},
};
use rstest::rstest;

use crate::connections::requests::proxy_to;

const TTL: Duration = Duration::from_mins(10);

fn start_sentinel(primary: &Server, more_config: &str) -> Server {
    Server::start_sentinel(&format!(
        "sentinel monitor {MASTER} 127.0.0.1 {} 2\n{more_config}",
        primary.port()
    ))
}

#[rstest]
#[case::hung(|sentinel: &mut Server| sentinel.pause())]
#[case::dead(|sentinel: &mut Server| sentinel.kill())]
#[case::forgetful(|sentinel: &mut Server| sentinel.command(&["SENTINEL", "REMOVE", MASTER]))]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn faulty_sentinel_stops_neither_locks_nor_notifications(
    #[case] fault: fn(&mut Server),
    #[values(0, 1, 2)] faulty: usize,
) {
    let primary = Server::start();
    let mut sentinels = [(); 3].map(|()| start_sentinel(&primary, ""));
    fault(&mut sentinels[faulty]);
    let [holder, waiter] = [(); 2].map(|()| redlock_fred::open([fred_url(&sentinels)]).unwrap());
    let lock = holder.lock("a", TTL).acquire_timeout(s(30)).await.unwrap();
    drop(waiter.lock("b", TTL).acquire_timeout(s(30)).await.unwrap());

    // The retry delay is so long that only a release notification can end the wait.
    let waiting = tokio::spawn(waiter.lock("a", TTL).retry_delay(TTL).into_future());
    let is_watching = || primary.clients().iter().any(|client| client.contains(" flags=t "));
    assert!(eventually(s(30), is_watching).await, "the waiter gets no notifications");
    drop(lock);
    drop(tokio::time::timeout(s(30), waiting).await.unwrap().unwrap().unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_lookup_names_its_likely_cause() {
    let primary = Server::start();
    let sentinel = start_sentinel(&primary, "");
    let url = fred_url([&sentinel]);
    let error_of = async |url: String| {
        let redlock = redlock_fred::builder([url]).unwrap().node_timeout(s(10)).build().unwrap();
        redlock.try_lock("a", TTL).await.unwrap_err()
    };
    let error = error_of(url.replace(MASTER, "typo")).await;
    assert!(
        matches!(error, Error::NoQuorum(_)) && error.to_string().contains("sentinelServiceName"),
        "{error}"
    );

    sentinel.command::<()>(&["ACL", "SETUSER", "default", "resetpass", ">right"]);
    let error = error_of(format!("{url}&sentinelPassword=wrong")).await;
    assert!(error.to_string().contains("the Sentinels' password"), "{error}");
}

/// The error of a faulty Sentinel must not hide that the primary has refused the login.
#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_password_of_the_primary_is_rejected_despite_a_faulty_sentinel(#[values(0, 1)] faulty: usize) {
    let primary = Server::start_with_password("right");
    let sentinels = [(); 2].map(|()| start_sentinel(&primary, ""));
    sentinels[faulty].command::<()>(&["SENTINEL", "REMOVE", MASTER]);
    let builder = redlock_fred::builder([fred_url(&sentinels).replace("://", "://:wrong@")]).unwrap();
    let error = builder.node_timeout(s(10)).build().unwrap().lock("a", TTL).await.unwrap_err();
    assert!(matches!(error, Error::Rejected(_)) && error.to_string().contains("WRONGPASS"), "{error}");
}

/// fred treats a slow login like a slow DNS lookup: it gives up on that Sentinel, and tries the next one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_is_acquired_although_every_sentinel_is_slow_to_connect() {
    let primary = Server::start();
    let sentinel = start_sentinel(&primary, "");
    let proxies = [(); 3].map(|()| proxy_to(&sentinel));
    proxies.iter().for_each(|proxy| proxy.delay_logins(s(4)));
    let [a, b, c] = proxies.each_ref().map(|proxy| format!("127.0.0.1:{}", proxy.port()));
    let login = "sentinelUsername=default&sentinelPassword=any";
    let url = format!("redis-sentinel://{a}?sentinelServiceName={MASTER}&node={b}&node={c}&{login}");
    drop(redlock_fred::open([url]).unwrap().lock("a", TTL).acquire_timeout(s(40)).await.unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_sentinel_is_used_if_the_other_does_not_know_the_primary() {
    let primary = Server::start();
    let (forgetful, slow) = (Server::start_sentinel(""), start_sentinel(&primary, ""));
    let proxy = proxy_to(&slow);
    proxy.delay_logins(s(2));
    let url = format!("{}&node=127.0.0.1:{}", fred_url([&forgetful]), proxy.port());
    drop(redlock_fred::open([url]).unwrap().lock("a", TTL).acquire_timeout(s(40)).await.unwrap());
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mistyped_service_name_is_reported_despite_a_hung_sentinel(#[values(0, 1, 2)] hung: usize) {
    let primary = Server::start();
    let sentinels = [(); 3].map(|()| start_sentinel(&primary, ""));
    sentinels[hung].pause();
    let redlock = redlock_fred::open([fred_url(&sentinels).replace(MASTER, "typo")]).unwrap();
    // Some connection attempts wait longer for the hung Sentinel, and report only a timeout.
    let start = Instant::now();
    while let error = redlock.try_lock("a", TTL).await.unwrap_err()
        && !error.to_string().contains("sentinelServiceName")
    {
        assert!(start.elapsed() < s(30), "{error}");
    }
}
