//! The guard against servers that restart without their keys.

use std::{
    future::IntoFuture as _,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use redlock_redis_rs::{BackendErrorKind, Error, LockBackend, RedisBackend, Redlock};
use redlock_tests::{
    adapter::Adapter,
    fake::{self, Fake},
    proxy::Proxy,
    server::{Server, eventually, everywhere},
};

/// The server counts whole seconds, of which one is not sure.
const MAX_TTL: Duration = Duration::from_secs(3);
const SOON: Duration = Duration::from_secs(10);
const NODE_TIMEOUT: Duration = Duration::from_millis(500);
const BOTH: [Adapter; 2] = [Adapter::RedisRs, Adapter::Fred];

/// How many nodes are within their guard, by an error.
fn waiting(error: &Error) -> usize {
    error
        .to_string()
        .matches("s ago and may have lost earlier locks; it can vote once it has been running for 3000 ms")
        .count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_that_restarted_empty_have_no_vote_for_the_longest_ttl() {
    let mut servers = Server::start_some(3);
    let managers = BOTH.map(|adapter| {
        adapter.manager(&servers).max_ttl(MAX_TTL).node_timeout(SOON / 10).build().expect("nodes")
    });
    // They have just started, as far as anybody knows.
    for redlock in &managers {
        let lock = redlock.lock("a", MAX_TTL).retry_forever().acquire_timeout(SOON).await.unwrap();
        lock.unlock().await.unwrap();
    }
    let held = managers[0].lock("held", MAX_TTL).await.unwrap();
    let restarted = Instant::now();
    servers[0].restart_empty();
    servers[1].restart_empty();
    for redlock in &managers {
        // The first requests find their connections broken.
        let start = Instant::now();
        let why = loop {
            let error = redlock.try_lock("a", MAX_TTL).await.unwrap_err();
            if waiting(&error) > 0 || start.elapsed() > SOON {
                break error;
            }
        };
        assert!(matches!(why, Error::NoQuorum(_)) && waiting(&why) > 0, "{why}");
        assert!(held.is_valid() || restarted.elapsed() >= MAX_TTL / 2, "too slow to show anything");
    }
    let locks = managers.iter().map(|redlock| async {
        let lock = redlock.lock("held", MAX_TTL).retry_forever().acquire_timeout(SOON).await.unwrap();
        let took = restarted.elapsed();
        assert!(!held.is_valid() && took >= MAX_TTL, "after {took:?}");
        lock.unlock().await.unwrap();
    });
    join_all(locks).await;
}

/// Several first requests at once, over a connection that once takes nine tenths of the node timeout.
async fn burst(redlock: &Redlock, proxy: &Proxy) {
    proxy.hold();
    let locks = (0..5).map(|name| tokio::spawn(redlock.try_lock(format!("{name}"), MAX_TTL).into_future()));
    let locks: Vec<_> = locks.collect();
    tokio::time::sleep(NODE_TIMEOUT * 9 / 10).await;
    proxy.release();
    join_all(locks).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_whose_uptime_was_asked_too_late_keeps_its_vote() {
    let server = Server::start();
    let first = BOTH[0].manager([&server]).max_ttl(MAX_TTL).build().unwrap();
    first.lock("a", MAX_TTL).retry_forever().acquire_timeout(SOON).await.unwrap().unlock().await.unwrap();
    for adapter in BOTH {
        let proxy = Proxy::to(&server);
        let redlock = adapter.manager_of([proxy.url()]).max_ttl(MAX_TTL).node_timeout(NODE_TIMEOUT);
        let redlock = redlock.build().unwrap();
        burst(&redlock, &proxy).await;
        // Over each connection, the uptime is known to a second.
        let lock = redlock.lock("a", MAX_TTL).retry_forever().acquire_timeout(SOON).await.unwrap();
        lock.unlock().await.unwrap();
        assert_eq!(proxy.connections(), 1, "{adapter:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_whose_uptime_was_asked_too_late_keeps_its_guard_whatever_may_vote() {
    let run = async |adapter: Adapter| {
        let mut server = Server::start();
        let proxy = Proxy::to(&server);
        let [holder, other] = [(); 2].map(|()| {
            let manager = adapter.manager_of([proxy.url()]).max_ttl(MAX_TTL).node_timeout(NODE_TIMEOUT);
            manager.unknown_uptime_votes().build().unwrap()
        });
        let (start, mut tries) = (Instant::now(), 0);
        // A busy machine may take longer for the restart than the lock is valid, which shows nothing.
        while tries == 0 {
            assert!(start.elapsed() < 10 * SOON, "too slow to show anything");
            let held = holder.lock("a", MAX_TTL).retry_forever().acquire_timeout(3 * SOON).await.unwrap();
            server.restart_empty();
            burst(&other, &proxy).await;
            while held.is_valid() {
                let second = other.try_lock("a", MAX_TTL).await;
                assert!(second.is_err() || !held.is_valid(), "{adapter:?}: two clients hold the lock");
                tries += 1;
                tokio::time::sleep(NODE_TIMEOUT / 50).await;
            }
        }
        drop(other.lock("a", MAX_TTL).retry_forever().acquire_timeout(SOON).await.unwrap());
    };
    join_all([BOTH, BOTH].concat().into_iter().map(run)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_hides_its_uptime_is_rejected_unless_it_may_vote() {
    let servers = Server::start_some(3);
    let user = ["ACL", "SETUSER", "locker", "reset", "on", ">secret", "~*", "+eval", "+get", "+set", "+del"];
    servers.iter().for_each(|server| server.command::<()>(&user));
    for adapter in BOTH {
        let urls = || servers.iter().map(|server| format!("redis://locker:secret@{}", server.address()));
        let builder = || adapter.manager_of(urls()).max_ttl(MAX_TTL).node_timeout(SOON / 10);
        let error = builder().build().unwrap().lock("a", MAX_TTL).await.unwrap_err();
        assert!(matches!(error, Error::Rejected(_)), "{error}");
        let text = "rejected: cannot determine the server's uptime; grant +info to the Redis user; \
                    to let the server vote anyway, build the manager with `unknown_uptime_votes()`";
        assert!(error.to_string().contains(text), "{error}");
        assert!(eventually(SOON, || everywhere(&servers, "a", None)).await, "its keys are removed");
        let chosen = builder().unknown_uptime_votes().build().unwrap();
        chosen.lock("a", MAX_TTL).await.unwrap().unlock().await.unwrap();
        assert!(eventually(SOON, || everywhere(&servers, "a", None)).await);
    }
}

/// A server without `INFO` in scripts, as Redis Enterprise is one. It has been running for so many seconds.
fn without_info_in_scripts(uptime: &Arc<AtomicU64>) -> Fake {
    let uptime = uptime.clone();
    let say = |text: &str| fake::Reply::say(format!("${}\r\n{text}", text.len()));
    Fake::start(move |command| match &*command.words[0] {
        "INFO" => say(&format!("redis_version:7.4\r\nuptime_in_seconds:{}", uptime.load(Ordering::Relaxed))),
        "EVAL" if !command.is_request() => say("refused:ERR This Redis command is not allowed from script"),
        _ => fake::Reply::usual(command),
    })
}

/// Its proxy keeps the connections of clients while it restarts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_without_info_in_scripts_votes_and_has_a_guard_over_a_connection_that_outlives_it() {
    for adapter in BOTH {
        let uptime = Arc::new(AtomicU64::new(1_000));
        let server = without_info_in_scripts(&uptime);
        let builder = adapter.manager_of([server.url()]).max_ttl(MAX_TTL).node_timeout(SOON);
        let redlock = builder.unknown_uptime_votes().build().unwrap();
        for _ in 0..3 {
            redlock.try_lock("a", MAX_TTL).await.unwrap().unlock().await.unwrap();
        }
        uptime.store(0, Ordering::Relaxed);
        let error = redlock.try_lock("a", MAX_TTL).await.unwrap_err();
        assert_eq!(waiting(&error), 1, "{adapter:?}: {error}");
        assert_eq!(server.connections(), 1, "{adapter:?}");
    }
}

/// fred does not connect through such a proxy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proxy_that_closes_at_info_is_hardly_asked_where_nobody_needs_the_uptime() {
    let server = Fake::start(|command| match &*command.words[0] {
        "INFO" => fake::Reply::Close,
        "EVAL" if !command.is_request() => fake::Reply::say("$28\r\nrefused:ERR not from scripts"),
        _ => fake::Reply::usual(command),
    });
    let redlock = Adapter::RedisRs.manager_of([server.url()]).node_timeout(SOON).build().unwrap();
    for _ in 0..50 {
        redlock.try_lock("a", MAX_TTL).await.unwrap().unlock().await.unwrap();
    }
    // Each question costs a connection, and a request that was under way meanwhile is sent again.
    assert!((2..20).contains(&server.connections()), "{}", server.connections());
}

/// Only a refusal is an answer: see the replies of [`fake::Reply::usual`].
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reply_that_is_no_answer_does_not_hide_an_uptime() {
    for adapter in BOTH {
        let server = Fake::start(|command| match &*command.words[0] {
            "EVAL" if !command.is_request() => fake::Reply::say(":1"),
            _ => fake::Reply::usual(command),
        });
        let builder = adapter.manager_of([server.url()]).max_ttl(MAX_TTL).node_timeout(SOON);
        let redlock = builder.unknown_uptime_votes().build().unwrap();
        let error = redlock.try_lock("a", MAX_TTL).await.unwrap_err();
        // The reply may end the connection before that of the request has come.
        let expected = ["uptime is not known yet", "reply discarded"];
        let error = error.to_string();
        assert!(expected.iter().any(|text| error.contains(text)), "{adapter:?}: {error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn over_a_connection_of_the_user_the_uptime_is_unknown() {
    let server = Server::start();
    let connection = server.patient_connection().await;
    let error = RedisBackend::new(connection).uptime().unwrap_err();
    assert_eq!(error.kind(), BackendErrorKind::Rejected);
    assert!(error.message().contains("open the node by its URL"), "{error}");
    // Nothing has been asked yet.
    assert_eq!(Adapter::Fred.open(&server.url()).uptime().unwrap_err().kind(), BackendErrorKind::Transient);
}
