//! Tests the fred backend with Sentinels that are faulty or that refuse its login. `sentinel.rs` has the
//! tests for redis-rs.

use std::time::Duration;

use redlock_core::Error;
use redlock_tests::harness::{
    s,
    sentinel::{MASTER, fred_url},
    server::{Server, eventually},
};
use rstest::rstest;

const TTL: Duration = Duration::from_secs(600);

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
async fn faulty_first_sentinel_stops_neither_locks_nor_notifications(#[case] fault: fn(&mut Server)) {
    let primary = Server::start();
    let mut sentinels = [(); 2].map(|()| start_sentinel(&primary, ""));
    fault(&mut sentinels[0]);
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
