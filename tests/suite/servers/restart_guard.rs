//! Tests the restart guard that `max_ttl` turns on. A server that restarts may have lost keys of locks that
//! are still valid, so it must not vote until it has been running for `max_ttl`. The client learns the uptime
//! from a probe, which is a command that reads the server's `INFO`. The tests restart real servers, delay
//! probes with a proxy, and use fake servers that refuse probes.

use std::{
    assert_matches,
    future::IntoFuture as _,
    time::{Duration, Instant},
};

use futures_util::future::{FutureExt as _, join_all};
use redlock_redis_rs::{Error, Redlock};
use redlock_tests::{
    harness::adapter::Adapter,
    harness::fake::{self, Fake},
    harness::proxy::Proxy,
    harness::server::{Server, eventually, everywhere},
};
use tokio::runtime::Builder;

/// The longest TTL, and therefore the time for which a restarted server cannot vote. It has to be a few
/// seconds, because servers report their uptime in whole seconds and may overstate it by up to one.
const MAX_TTL: Duration = Duration::from_secs(3);
const SOON: Duration = Duration::from_secs(10);
const NODE_TIMEOUT: Duration = Duration::from_millis(500);
const ADAPTERS: [Adapter; 2] = [Adapter::RedisRs, Adapter::Fred];

/// Returns the number of nodes that, according to `error`, cannot vote yet because they started too recently.
fn guarded_nodes(error: &Error) -> usize {
    error
        .to_string()
        .matches("s ago and may have lost earlier locks; it can vote once it has been running for 3000 ms")
        .count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_servers_cannot_vote_until_max_ttl_has_passed() {
    let mut servers = Server::start_some(3);
    let managers = ADAPTERS
        .map(|adapter| adapter.manager(&servers).max_ttl(MAX_TTL).node_timeout(SOON).build().expect("nodes"));
    // The guard also applies to the first start of a server, so wait until the servers can vote.
    for redlock in &managers {
        let lock = redlock.lock("a", MAX_TTL).retry_forever().acquire_timeout(SOON).await.unwrap();
        lock.unlock().await.unwrap();
    }
    let held = managers[0].lock("held", MAX_TTL).await.unwrap();
    let restarted = Instant::now();
    servers[0].restart_empty();
    servers[1].restart_empty();
    for redlock in &managers {
        // The first attempts fail on the broken connections. Retry until an error mentions the guard.
        // On a busy machine, the guard can end first.
        while restarted.elapsed() < MAX_TTL {
            match redlock.try_lock("a", MAX_TTL).await {
                Ok(_) => assert!(restarted.elapsed() >= MAX_TTL, "a restarted server has voted"),
                Err(error) if guarded_nodes(&error) > 0 => {
                    assert_matches!(error, Error::NoQuorum(_));
                    break;
                }
                Err(_) => {}
            }
        }
    }
    let locks = managers.iter().map(|redlock| async {
        let lock = redlock.lock("held", MAX_TTL).retry_forever().acquire_timeout(SOON).await.unwrap();
        let took = restarted.elapsed();
        assert!(!held.is_valid() && took >= MAX_TTL, "after {took:?}");
        lock.unlock().await.unwrap();
    });
    join_all(locks).await;
}

/// Each runtime has its own connection. The idle runtime has not noticed the restart, so the uptime that it
/// knows must not be applied to a reply from the other runtime's connection.
#[test]
fn restarted_server_cannot_vote_for_a_call_that_moves_to_another_runtime() {
    let [first, idle] = [(); 2].map(|()| Builder::new_current_thread().enable_all().build().unwrap());
    let mut server = Server::start();
    let redlock = ADAPTERS[0].manager([&server]).max_ttl(MAX_TTL).node_timeout(SOON).build().unwrap();
    idle.block_on(redlock.lock("a", MAX_TTL).retry_forever().into_future()).unwrap().forget();
    server.restart_empty();
    let restarted = Instant::now();
    // The first attempt opens the connection, so that the next attempt needs only one poll to be sent.
    drop(first.block_on(redlock.try_lock("b", MAX_TTL).into_future()));
    let mut call = redlock.try_lock("a", MAX_TTL).into_future();
    let result = first.block_on(async {
        let early = (&mut call).now_or_never();
        assert!(early.is_none() && eventually(SOON, || server.get("a").is_some()).await);
        // Replies arrive in order, so the reply to `call` has arrived when this attempt ends.
        drop(redlock.try_lock("c", MAX_TTL).await);
        let _on_idle = idle.enter();
        (&mut call).now_or_never()
    });
    assert!(!matches!(result, Some(Ok(_))) || restarted.elapsed() >= MAX_TTL, "{result:?}");
}

/// Makes five concurrent attempts while the proxy delays all traffic for 90% of the node timeout. A probe may
/// take only 87.5% of that timeout, so any probe that is sent with these attempts times out.
async fn attempt_with_late_probe(redlock: &Redlock, proxy: &Proxy) {
    proxy.hold();
    let locks = (0..5).map(|name| tokio::spawn(redlock.try_lock(format!("{name}"), MAX_TTL).into_future()));
    let locks: Vec<_> = locks.collect();
    tokio::time::sleep(NODE_TIMEOUT * 9 / 10).await;
    proxy.release();
    join_all(locks).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_can_still_vote_after_a_query_for_its_uptime_times_out() {
    let server = Server::start();
    let first = ADAPTERS[0].manager([&server]).max_ttl(MAX_TTL).node_timeout(SOON).build().unwrap();
    first.lock("a", MAX_TTL).retry_forever().acquire_timeout(SOON).await.unwrap().unlock().await.unwrap();
    for adapter in ADAPTERS {
        let proxy = Proxy::to(&server);
        let redlock = adapter.manager_of([proxy.url()]).max_ttl(MAX_TTL).node_timeout(NODE_TIMEOUT);
        let redlock = redlock.build().unwrap();
        attempt_with_late_probe(&redlock, &proxy).await;
        // The uptime that a connection reports can be off by a second, so this manager may have to wait
        // although the first manager has already acquired the lock.
        let lock = redlock.lock("a", MAX_TTL).retry_forever().acquire_timeout(SOON).await.unwrap();
        // Ignore the result of `unlock`, which may exceed the short node timeout on a busy machine.
        drop(lock.unlock().await);
        assert_eq!(proxy.connections(), 1, "{adapter:?}");
    }
}

/// `unknown_uptime_votes` exempts servers that refuse to report their uptime. It must not exempt a server
/// whose reply to the probe was merely late.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recently_restarted_server_cannot_vote_even_if_its_uptime_query_times_out() {
    let run = async |adapter: Adapter| {
        let mut server = Server::start();
        let proxy = Proxy::to(&server);
        let [holder, other] = [(); 2].map(|()| {
            let manager = adapter.manager_of([proxy.url()]).max_ttl(MAX_TTL).node_timeout(NODE_TIMEOUT);
            manager.unknown_uptime_votes().build().unwrap()
        });
        let (start, mut tries) = (Instant::now(), 0);
        // On a busy machine, the lock may expire before the restart is complete, so that nothing is tested.
        // Repeat until the second client has made an attempt while the lock was still valid.
        while tries == 0 {
            assert!(start.elapsed() < 10 * SOON, "the restart took too long to test the guard");
            let held = holder.lock("a", MAX_TTL).retry_forever().acquire_timeout(3 * SOON).await.unwrap();
            server.restart_empty();
            attempt_with_late_probe(&other, &proxy).await;
            while held.is_valid() {
                let second = other.try_lock("a", MAX_TTL).await;
                assert!(second.is_err() || !held.is_valid(), "{adapter:?}: two clients hold the lock");
                tries += 1;
                tokio::time::sleep(NODE_TIMEOUT / 50).await;
            }
        }
        drop(other.lock("a", MAX_TTL).retry_forever().acquire_timeout(SOON).await.unwrap());
    };
    join_all([ADAPTERS, ADAPTERS].concat().into_iter().map(run)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_with_unknown_uptime_votes_only_if_explicitly_allowed() {
    let servers = Server::start_some(3);
    let user = ["ACL", "SETUSER", "locker", "reset", "on", ">secret", "~*", "+eval", "+get", "+set", "+del"];
    servers.iter().for_each(|server| server.command::<()>(&user));
    for adapter in ADAPTERS {
        let urls = || servers.iter().map(|server| format!("redis://locker:secret@{}", server.address()));
        let builder = || adapter.manager_of(urls()).max_ttl(MAX_TTL).node_timeout(SOON);
        let error = builder().build().unwrap().lock("a", MAX_TTL).await.unwrap_err();
        assert_matches!(error, Error::Rejected(_));
        let text = "or accept that risk with `unknown_uptime_votes()`";
        assert!(["add +info", text].iter().all(|part| error.to_string().contains(part)), "{error}");
        assert!(
            eventually(SOON, || everywhere(&servers, "a", None)).await,
            "the failed call left keys behind"
        );
        let permissive = builder().unknown_uptime_votes().build().unwrap();
        permissive.lock("a", MAX_TTL).await.unwrap().unlock().await.unwrap();
        assert!(eventually(SOON, || everywhere(&servers, "a", None)).await);
    }
}

/// The fake server behaves like Redis Cloud, whose proxy answers a plain `INFO` with an uptime of years.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uptime_is_unknown_if_the_server_forbids_info_in_scripts() {
    let say = |text: &str| fake::Reply::say(format!("${}\r\n{text}", text.len()));
    let server = Fake::start(move |command| match &*command.words[0] {
        "INFO" => say("redis_version:7.4\r\nuptime_in_seconds:244512000"),
        "EVAL" if !command.is_lock_request() => {
            say("refused:ERR This Redis command is not allowed from script")
        }
        _ => fake::Reply::usual(command),
    });
    for adapter in ADAPTERS {
        let builder = || adapter.manager_of([server.url()]).node_timeout(SOON);
        let error = builder().max_ttl(MAX_TTL).build().unwrap().try_lock("a", MAX_TTL).await.unwrap_err();
        let text = error.to_string();
        assert_matches!(error, Error::Rejected(_), "{adapter:?}");
        assert!(text.contains("forbids INFO in scripts") && !text.contains("+info"), "{adapter:?}: {error}");
        for builder in [builder(), builder().max_ttl(MAX_TTL).unknown_uptime_votes()] {
            builder.build().unwrap().try_lock("a", MAX_TTL).await.unwrap().unlock().await.unwrap();
        }
    }
}

/// Without `max_ttl`, the script's refusal lets the server vote, and the client then avoids `INFO`. Only
/// redis-rs is tested, because fred cannot connect through a proxy that closes the connection on `INFO`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn info_command_is_sent_less_often_if_it_makes_a_proxy_disconnect() {
    let server = Fake::start(|command| match &*command.words[0] {
        "INFO" => fake::Reply::Close,
        "EVAL" if !command.is_lock_request() => fake::Reply::say("$28\r\nrefused:ERR not from scripts"),
        _ => fake::Reply::usual(command),
    });
    let redlock = Adapter::RedisRs.manager_of([server.url()]).node_timeout(SOON).build().unwrap();
    drop(redlock.lock("first", MAX_TTL).retry_count(10).await.unwrap());
    for _ in 0..50 {
        redlock.try_lock("a", MAX_TTL).await.unwrap().unlock().await.unwrap();
    }
    // The only plain `INFO` has closed the first connection.
    assert_eq!(server.connections(), 2);
}

/// `unknown_uptime_votes` applies only if the server's reply shows that it does not report its uptime. Here
/// the probe gets an integer, which may be the reply to a different request, so the guard stays on.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_cannot_vote_after_an_unexpected_reply_to_its_uptime_query() {
    for adapter in ADAPTERS {
        let server = Fake::start(|command| match &*command.words[0] {
            "EVAL" if !command.is_lock_request() => fake::Reply::say(":1"),
            _ => fake::Reply::usual(command),
        });
        let builder = adapter.manager_of([server.url()]).max_ttl(MAX_TTL).node_timeout(SOON);
        let redlock = builder.unknown_uptime_votes().build().unwrap();
        let error = redlock.try_lock("a", MAX_TTL).await.unwrap_err();
        // The unexpected reply can make the client close the connection before the reply to the lock request
        // arrives, so either error is possible.
        let expected = ["has not reported its uptime yet", "reply discarded"];
        let error = error.to_string();
        assert!(expected.iter().any(|text| error.contains(text)), "{adapter:?}: {error}");
    }
}
